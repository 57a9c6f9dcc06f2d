//! Finds deleted and unmanaged consumer groups that hold back retention.

use std::collections::BTreeMap;
use std::time::Duration;

use humantime::format_duration;
use rsc_core::{Group, ShardSet};
use rsc_protocol::keys::shard_key;
use rsc_protocol::shell_quote;
use rsc_store::{StoreError, StreamData};

use super::groups::Inventory;
use super::query::FailureBudget;
use super::report::Report;
use crate::cli::maintenance::RedisContext;

/// An unmanaged group that is read can be this far behind the window.
const TOLERATED_MS: u64 = 60_000;

pub(super) async fn check(
    redis: &RedisContext,
    found: &Inventory,
    budget: &mut FailureBudget,
    report: &mut Report,
) {
    // The other checks report why Redis or these settings cannot be read.
    let Ok(streams) = budget.run(redis.store.all_stream_settings()).await else { return };
    for (prefix, settings) in streams {
        let Some(window_ms) = settings.retention_window_ms else { continue };
        let groups: Vec<&Group> =
            found.groups.iter().filter(|group| group.key.stream_prefix() == prefix).collect();
        match budget.run(unmanaged_holders(redis, &prefix, window_ms, &groups)).await {
            Ok(holders) => {
                for (name, overdue_ms) in holders {
                    report_holder(&prefix, &name, overdue_ms, report);
                }
            }
            Err(error) => report.unknown("retention", prefix, format!("could not be checked: {error}")),
        }
    }
}

/// Returns for how many milliseconds each holder that is not among `groups` has held back a shard.
async fn unmanaged_holders(
    redis: &RedisContext,
    prefix: &str,
    window_ms: u64,
    groups: &[&Group],
) -> Result<BTreeMap<String, u64>, StoreError> {
    let mut shards = ShardSet::new();
    for group in groups {
        shards.extend(group.read_set().iter());
    }
    let mut holders = BTreeMap::new();
    for shard in shards.iter() {
        let counted = redis.store.trim(&shard_key(prefix, shard), window_ms, &[], None, None).await?;
        let Some(holder) = counted.holder else { continue };
        let is_managed = groups.iter().any(|group| group.key.consumer_group() == holder.consumer_group);
        if !is_managed && holder.overdue_ms > TOLERATED_MS {
            let longest = holders.entry(holder.consumer_group).or_default();
            *longest = holder.overdue_ms.max(*longest);
        }
    }
    Ok(holders)
}

fn report_holder(prefix: &str, name: &str, overdue_ms: u64, report: &mut Report) {
    let overdue = format_duration(Duration::from_secs(overdue_ms / 1_000));
    report.warning(
        "retention",
        prefix,
        format!(
            "the deleted or unmanaged consumer group {name:?} keeps messages {overdue} beyond the window"
        ),
        format!(
            "if nothing reads it, run rsc delete {} {} --from-redis --reason TEXT",
            shell_quote(prefix),
            shell_quote(name)
        ),
    );
}
