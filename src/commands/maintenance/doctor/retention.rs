//! Finds what holds back retention: unreadable settings, and deleted or unmanaged consumer groups.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_group_core::ShardSet;
use rsc_protocol::duration;
use rsc_protocol::{GroupKey, redis_quote, shell_command};
use rsc_store::{StoreError, StreamData, StreamMetadata, TrimScope};

use super::groups::Inventory;
use super::query::FailureBudget;
use super::report::Report;
use crate::commands::maintenance::RedisContext;

/// An unmanaged group that is read can be this far behind the window.
const TOLERATED_MS: u64 = 60_000;

pub(super) async fn check(
    redis: &RedisContext,
    found: &Inventory,
    budget: &mut FailureBudget,
    report: &mut Report,
) {
    // The other checks report why Redis or these settings cannot be read.
    let Ok(streams) = budget.run(redis.store.decode_stream_settings()).await else { return };
    for (prefix, settings) in streams {
        let settings = match settings {
            Ok(settings) => settings,
            Err(error) => {
                report_unreadable(redis, &prefix, &error, report);
                continue;
            }
        };
        let Some(window_ms) = settings.retention_window_ms else { continue };
        // A group that could not be read would look unmanaged.
        if let Some(reason) = found.incomplete_reason() {
            report.unknown("retention", prefix, reason);
            continue;
        }
        match budget.run(unmanaged_holders(redis, &prefix, window_ms, found)).await {
            Ok(holders) => {
                for (name, overdue_ms) in holders {
                    report_holder(&prefix, &name, overdue_ms, report);
                }
            }
            Err(error) => report.unknown("retention", prefix, format!("could not be checked: {error}")),
        }
    }
}

/// Returns for how many milliseconds each holder without metadata has held back a shard.
async fn unmanaged_holders(
    redis: &RedisContext,
    prefix: &str,
    window_ms: u64,
    found: &Inventory,
) -> Result<BTreeMap<String, u64>, StoreError> {
    let mut shards = ShardSet::new();
    for group in found.groups.iter().filter(|group| group.key.stream_prefix() == prefix) {
        shards.extend(group.read_set().iter());
    }
    let mut holders = BTreeMap::new();
    for shard in shards.iter() {
        let scope = TrimScope { prefix: prefix.to_owned(), shard, window_ms, ..TrimScope::default() };
        let counted = redis.store.trim(&scope, u64::MAX, None).await?;
        let Some(holder) = counted.holder else { continue };
        if holder.overdue_ms > TOLERATED_MS && !may_be_managed(redis, found, prefix, &holder.consumer_group) {
            let longest = holders.entry(holder.consumer_group).or_default();
            *longest = holder.overdue_ms.max(*longest);
        }
    }
    Ok(holders)
}

/// Returns whether the group has a metadata key, even a corrupt one, or whether that is unknown.
fn may_be_managed(redis: &RedisContext, found: &Inventory, prefix: &str, name: &str) -> bool {
    let Ok(group) = GroupKey::new(prefix, name) else { return false };
    found.groups.iter().any(|valid| valid.key == group)
        || found.keys.as_ref().is_none_or(|keys| keys.contains(&redis.keys.metadata(&group)))
}

fn report_unreadable(redis: &RedisContext, prefix: &str, error: &StoreError, report: &mut Report) {
    let hint = format!(
        "run the version that has written them; or remove them with HDEL {} {}, and set rsc retention again",
        redis_quote(&redis.keys.streams()),
        redis_quote(prefix)
    );
    report.warning("retention", prefix, format!("{error}, so nothing is trimmed"), hint);
}

fn report_holder(prefix: &str, name: &str, overdue_ms: u64, report: &mut Report) {
    let overdue = duration::format(Duration::from_secs(overdue_ms / 1_000));
    let delete = shell_command("delete", &[prefix, name], "--from-redis --reason TEXT");
    report.warning(
        "retention",
        prefix,
        format!(
            "the deleted or unmanaged consumer group {name:?} keeps messages {overdue} beyond the window"
        ),
        format!("if nothing reads it, run {delete}"),
    );
}
