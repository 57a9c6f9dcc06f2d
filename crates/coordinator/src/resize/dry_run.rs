//! Dry runs of scale requests, and what the plans of resizes and rollbacks cover.

use rsc_actors::error::Result;
use rsc_actors::storage::provision::check_provision;
use rsc_group_core::{Group, ShardSet, resize as planning};
use rsc_protocol::ShardRef;
use rsc_protocol::plan::Confirmation;
use rsc_protocol::resize::{MigrationKind, ScalePlan, ScaleRequest};
use serde_json::json;

use super::commands::{Decision, decide, new_migration};
use super::drain::group_names;
use super::{Resizes, key_order};
use crate::admin::plan::Coverage;

/// Describes the effect of a scale request, and lists the preconditions that would reject it.
pub(super) async fn plan(
    resizes: &Resizes,
    prefix: &str,
    groups: &[Group],
    target: u32,
    request: &ScaleRequest,
) -> Result<ScalePlan> {
    let now = resizes.storage.redis_time(prefix).await?;
    let decision = decide(resizes, prefix, groups, target, request, now);
    let continued = match &decision {
        Ok(Decision::Resume(running)) => Some(running),
        _ => None,
    };
    let from = match continued {
        Some(running) => running.from_shard_count,
        None => groups.first().map_or(0, |group| group.shard_count),
    };
    let kind = continued.map_or(MigrationKind::Resize, |running| running.kind());
    // Include shards that a replaced migration is still draining: consumers read them until they are empty.
    let mut read = ShardSet::from(0..from);
    if continued.is_none() {
        groups.iter().for_each(|group| read.extend(group.migration_read_set().iter()));
    }
    let wanted = ShardSet::from(0..target);
    if let Ok(Decision::Start) = decision {
        new_migration(resizes, prefix, groups, target, request).await?;
        check_shards(resizes, groups, &(0..from.max(target)).into()).await?;
    }
    let refs = |shards: ShardSet| shards.iter().map(|shard_index| ShardRef { shard_index }).collect();
    let to_drain = read.minus(&wanted);
    let routing_ttl_ms = groups.iter().map(|group| group.max_routing_cache_ttl_ms).max().unwrap_or(0);
    let deprecated_after = request.deprecated_after.map(|deadline| deadline.resolve(now));
    let plan = Some(scale_coverage(prefix, groups, request).plan(&resizes.storage).await?);
    Ok(ScalePlan {
        deprecated_after,
        confirm_with: Some(Box::new(Confirmation { plan, deprecated_after, ..Confirmation::default() })),
        dry_run: true,
        stream_prefix: prefix.to_owned(),
        kind,
        from_shard_count: from,
        target_shard_count: target,
        affected_consumer_groups: group_names(groups),
        added_shards: refs(wanted.minus(&read)),
        shards_to_drain: refs(to_drain),
        keys_changing_shard: planning::share_of_keys_moved(from, target),
        retire: request.retire.or(continued.map(|running| running.retire)).unwrap_or_default(),
        producer_cache_wait_ms: routing_ttl_ms
            .saturating_add(resizes.storage.settings.timing.publish_margin_ms),
        groups: groups.iter().map(|group| planning::plan_group(group, target)).collect(),
        warnings: if from == target { Vec::new() } else { key_order::warnings(groups) },
        group_problems: Vec::new(),
        refusals: decision.as_ref().err().into_iter().map(ToString::to_string).collect(),
    })
}

/// A resize loses no message, because it deletes a shard only once all groups have finished it.
pub(super) fn scale_coverage<'a>(
    prefix: &'a str,
    groups: &'a [Group],
    request: &ScaleRequest,
) -> Coverage<'a> {
    let operation = json!(["scale", request.target_shard_count, request.retire]);
    Coverage { prefix, groups: groups.iter().collect(), operation, removes_messages: false }
}

pub(super) fn rollback_coverage<'a>(prefix: &'a str, groups: &'a [Group]) -> Coverage<'a> {
    Coverage {
        prefix,
        groups: groups.iter().collect(),
        operation: json!("rollback"),
        removes_messages: false,
    }
}

/// Fails if the migration could not provision `shards`.
async fn check_shards(resizes: &Resizes, groups: &[Group], shards: &ShardSet) -> Result<()> {
    // The groups share their shards, so one check covers all of them.
    let Some(first) = groups.first() else { return Ok(()) };
    check_provision(&resizes.storage, &first.key, shards).await
}
