//! Checks the types of history and tombstone keys.

use std::collections::{BTreeMap, BTreeSet};

use rsc_group_core::Group;
use rsc_protocol::redis_quote;

use super::query::{FailureBudget, key_type};
use super::report::Report;
use crate::commands::maintenance::{RedisContext, abbreviate_list};

/// Checks the scanned keys, or the keys of `groups` if the scan failed.
pub(super) async fn check(
    redis: &RedisContext,
    groups: &[Group],
    scanned: Option<&BTreeSet<String>>,
    has_read_failures: bool,
    budget: &mut FailureBudget,
    report: &mut Report,
) {
    let group_keys =
        groups.iter().flat_map(|group| [redis.keys.history(&group.key), redis.keys.tombstone(&group.key)]);
    let is_auxiliary = |key: &&String| key.ends_with("}:history") || key.ends_with("}:tombstone");
    let keys: BTreeSet<String> = match scanned {
        Some(scanned) => scanned.iter().filter(is_auxiliary).cloned().collect(),
        None => group_keys.collect(),
    };
    let mut failed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for key in keys {
        let is_history = key.ends_with("}:history");
        match budget.run(key_type(redis, &key)).await {
            Err(error) => failed.entry(error.to_string()).or_default().push(key),
            Ok(kind) if kind == "none" || kind == if is_history { "stream" } else { "hash" } => {}
            Ok(kind) if is_history => {
                let hint = format!(
                    "find out what wrote the key, then move it: RENAME {} <new-key>",
                    redis_quote(&key)
                );
                let message = format!("holds a {kind}, not a history: group events are not recorded");
                report.error("history.type", key, message, hint);
            }
            Ok(kind) => {
                let hint = format!("find out what wrote the key, then DEL {}", redis_quote(&key));
                let message = format!(
                    "holds a {kind}, not a tombstone: a deletion of the group would look like metadata loss"
                );
                report.warning("metadata.tombstone", key, message, hint);
            }
        }
    }
    // The metadata check has already reported the cause.
    if has_read_failures {
        return;
    }
    for (reason, keys) in failed {
        report.unknown("records", abbreviate_list(&keys), reason);
    }
}
