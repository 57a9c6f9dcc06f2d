//! Reports the status of migrations and the drain progress of removed shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use moka::future::Cache;
use rsc_core::resharding::{DrainCheck, StreamView, plan_next};
use rsc_core::{Group, Migration, ShardSet};
use rsc_protocol::resharding::{DrainRow, DrainWait, MigrationResponse, MigrationsResponse, UnreadGroup};
use rsc_protocol::{ErrorCode, GroupKey, ShardRef};
use rsc_store::{DrainBlocker, DrainStatus};

use super::pass::{check_drained, redis_time, shard_state};
use super::requests::describe_next_step;
use crate::refusal::CoordinatorError;
use crate::shared::Services;
use crate::{reads, streams};

const CACHE_TTL: Duration = Duration::from_secs(1);
const MAX_CACHED_STREAMS: u64 = 1_000;

type DrainChecks = Arc<BTreeMap<u32, DrainStatus>>;

/// Caches drain checks per stream, so that dashboards do not overload Redis.
pub(crate) struct DrainCheckCache(Cache<String, DrainChecks>);

impl Default for DrainCheckCache {
    fn default() -> Self {
        DrainCheckCache(Cache::builder().max_capacity(MAX_CACHED_STREAMS).time_to_live(CACHE_TTL).build())
    }
}

impl DrainCheckCache {
    async fn get_or_fetch(
        &self,
        services: &Services,
        prefix: &str,
        shards: &ShardSet,
        groups: &[Group],
    ) -> Result<DrainChecks, CoordinatorError> {
        let fetch = async { check_drained(services, prefix, shards, groups).await.map(Arc::new) };
        self.0.try_get_with(prefix.to_owned(), fetch).await.map_err(|error| (*error).clone())
    }
}

/// Lists a group's migrations, oldest first.
pub(crate) async fn migrations(
    services: &Arc<Services>,
    key: &GroupKey,
) -> Result<MigrationsResponse, CoordinatorError> {
    let group = reads::group(services, key).await?;
    let mut rows: Vec<MigrationResponse> =
        group.migrations_by_age().into_iter().map(|migration| migration.response(key)).collect();
    if let Some(active) = group.active_migration()
        && let Some(row) = rows.iter_mut().find(|row| row.resharding_id == active.resharding_id)
    {
        explain(services, &group, active, row).await?;
    }
    Ok(MigrationsResponse { active_resharding_id: group.active_resharding_id.clone(), migrations: rows })
}

pub(crate) async fn migration(
    services: &Arc<Services>,
    key: &GroupKey,
    id: &str,
) -> Result<MigrationResponse, CoordinatorError> {
    let group = reads::group(services, key).await?;
    let Some(migration) = group.migration(id) else {
        let message =
            format!("group {key} has no migration {id}: GET …/migrations lists those that are remembered");
        return Err(CoordinatorError::new(ErrorCode::MigrationNotFound, message));
    };
    let mut row = migration.response(key);
    if !migration.state.is_terminal() {
        explain(services, &group, migration, &mut row).await?;
    }
    Ok(row)
}

/// Adds progress details to `row`, using the same planner that drives the migration.
async fn explain(
    services: &Services,
    group: &Group,
    migration: &Migration,
    row: &mut MigrationResponse,
) -> Result<(), CoordinatorError> {
    let prefix = group.key.stream_prefix();
    let groups = match streams::load_stream_groups(services, prefix).await {
        Ok(groups) => groups,
        Err(error) => {
            row.waits_for = error.message;
            return Ok(());
        }
    };
    let removed = migration.removed();
    let found = match removed.is_empty() {
        true => DrainChecks::default(),
        false => services.resharding.drain_checks.get_or_fetch(services, prefix, &removed, &groups).await?,
    };
    let shard_states: BTreeMap<u32, DrainCheck> =
        found.iter().map(|(shard, check)| (*shard, shard_state(check))).collect();
    let now = redis_time(services, prefix).await?;
    let view = StreamView {
        groups: &groups,
        now,
        settings: &services.settings.timing,
        checks: &shard_states,
        fresh_id: "",
    };
    let next = plan_next(&view);
    row.waits_for = describe_next_step(&next);
    // A step that is ready but not done may have failed in the last pass.
    let last_blocker = services.resharding.last_blocker(prefix);
    if !next.actions.is_empty() && !last_blocker.is_empty() {
        row.waits_for = format!("{}; last attempt: {last_blocker}", row.waits_for);
    }
    let holders = group.owners();
    // A drained shard is no longer assigned, but its owner may not have released it yet.
    let is_listed = |shard: &u32| migration.draining().contains(*shard) || holders.contains_key(shard);
    row.drain = removed
        .iter()
        .filter(is_listed)
        .filter_map(|shard| {
            let owner = holders.get(&shard).copied();
            Some(drain_row(group, &groups, shard, owner, found.get(&shard)?, migration.draining_since))
        })
        .collect();
    // Allow for a consumer that is processing one slow message.
    let timing = &services.settings.timing;
    let threshold = Duration::from_millis(timing.rebalance_timeout_ms.max(timing.member_lease_ttl_ms));
    for shard in row.drain.iter_mut().filter(|shard| shard.since.is_some()) {
        for wait in &mut shard.waits_for {
            let (index, name) = (shard.shard_index, wait.consumer_group.as_str());
            wait.still_since = services.resharding.stalls.stalled_since(prefix, index, name, threshold, now);
        }
    }
    let added = ShardSet::from(migration.from_shard_count..migration.to_shard_count);
    let can_roll_back = !migration.state.is_rollback() && row.can_be_rolled_back;
    // Only a group without members can block a rollback, so skip the check if there is none.
    if can_roll_back && !added.is_empty() && !groups.iter().all(has_active_members) {
        let found = services.resharding.drain_checks.get_or_fetch(services, prefix, &added, &groups).await?;
        row.way_back_held_up_by = unconsumed_groups(&groups, &found);
    }
    Ok(())
}

fn has_active_members(group: &Group) -> bool {
    group.live_members().next().is_some()
}

/// Returns the consumer groups that have a backlog in the checked shards but no active members.
pub(super) fn unconsumed_groups(groups: &[Group], found: &BTreeMap<u32, DrainStatus>) -> Vec<UnreadGroup> {
    let mut unconsumed_groups: BTreeMap<&str, UnreadGroup> = BTreeMap::new();
    for (shard, check) in found {
        let DrainStatus::NotEmpty { blockers: waits } = check else { continue };
        for wait in waits.iter().filter(|wait| wait.undelivered > 0 || wait.pending > 0) {
            let coordinated = groups.iter().find(|group| group.key.consumer_group() == wait.consumer_group);
            if coordinated.is_some_and(has_active_members) {
                continue;
            }
            let row = unconsumed_groups.entry(&wait.consumer_group).or_insert_with(|| UnreadGroup {
                consumer_group: wait.consumer_group.clone(),
                coordinated: coordinated.is_some(),
                shards: Vec::new(),
                records: 0,
                records_is_at_least: false,
            });
            row.shards.push(ShardRef { shard_index: *shard });
            row.records = row.records.saturating_add(wait.undelivered).saturating_add(wait.pending);
            row.records_is_at_least |= wait.undelivered_is_lower_bound;
        }
    }
    unconsumed_groups.into_values().collect()
}

fn drain_row(
    group: &Group,
    groups: &[Group],
    shard_index: u32,
    owner: Option<&str>,
    check: &DrainStatus,
    since: Option<rsc_protocol::Timestamp>,
) -> DrainRow {
    let next = group.targets.iter().find(|(_, target)| target.contains(shard_index));
    let next = next.map(|(id, _)| id.as_str()).filter(|id| Some(*id) != owner);
    let shard_states = shard_state(check);
    let waits_for = match check {
        DrainStatus::Empty { .. } => Vec::new(),
        DrainStatus::NotEmpty { blockers: waits } => {
            waits.iter().map(|wait| drain_wait(groups, wait)).collect()
        }
    };
    DrainRow {
        shard_index,
        stream_key: rsc_protocol::keys::shard_key(group.key.stream_prefix(), shard_index),
        empty: shard_states.is_empty,
        exists: shard_states.exists,
        owner: owner.map(str::to_owned),
        next_owner: next.map(str::to_owned),
        since,
        waits_for,
    }
}

/// Converts a consumer group's backlog to its API representation.
pub(crate) fn drain_wait(groups: &[Group], wait: &DrainBlocker) -> DrainWait {
    DrainWait {
        consumer_group: wait.consumer_group.clone(),
        coordinated: groups.iter().any(|group| group.key.consumer_group() == wait.consumer_group),
        reason: wait.reason.as_str().to_owned(),
        undelivered: wait.undelivered,
        undelivered_is_at_least: wait.undelivered_is_lower_bound,
        pending: wait.pending,
        pending_is_at_most: wait.pending_is_upper_bound,
        pending_without_record: wait.dangling,
        still_since: None,
    }
}
