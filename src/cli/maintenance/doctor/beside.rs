//! What stands beside the records: histories and tombstones, and whether their keys hold such.

use std::collections::{BTreeMap, BTreeSet};

use rsc_core::Group;
use rsc_protocol::shell_quote;

use super::facts::FailureBudget;
use super::groups::key_type;
use super::report::Report;
use crate::cli::maintenance::{RedisContext, abbreviate_list};

/// Looks at the history and the tombstone key of every group, and at those that a scan has found.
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
    // A scan has found what there is.
    let keys: BTreeSet<String> = match scanned {
        Some(scanned) => scanned.iter().filter(is_auxiliary).cloned().collect(),
        None => group_keys.collect(),
    };
    let mut failed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for key in keys {
        let is_history = key.ends_with("}:history");
        match budget.run(key_type(redis, &key)).await {
            Err(reason) => failed.entry(reason).or_default().push(key),
            Ok(kind) if kind == "none" || kind == if is_history { "stream" } else { "hash" } => {}
            Ok(kind) if is_history => {
                let hint =
                    format!("find out who put it there, and move it away: RENAME {} …", shell_quote(&key));
                let message = format!(
                    "holds a {kind}, not a history: nothing of what happens to the group is remembered"
                );
                report.error("history.type", key, message, hint);
            }
            Ok(kind) => {
                let hint = format!("find out who put it there, then DEL {}", shell_quote(&key));
                let message = format!(
                    "holds a {kind}, not a tombstone: if the group was deleted, its key in the index passes for a lost record"
                );
                report.warning("record.tombstone", key, message, hint);
            }
        }
    }
    // Why records could not be read has been said.
    if has_read_failures {
        return;
    }
    for (reason, keys) in failed {
        report.unknown("records", abbreviate_list(&keys), reason);
    }
}
