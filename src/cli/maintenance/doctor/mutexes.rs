//! Mutexes that nobody ever gives back.

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::shell_quote;

use super::count;
use super::facts::FailureBudget;
use super::groups::{Inventory, key_type, ttl_ms};
use super::report::Report;
use crate::cli::maintenance::{RedisContext, abbreviate_list};

/// Looks at the mutex of every group and of every stream.
pub(super) async fn check(
    redis: &RedisContext,
    found: &Inventory,
    budget: &mut FailureBudget,
    report: &mut Report,
) {
    let group_keys = found
        .groups
        .iter()
        .flat_map(|group| [redis.keys.mutex(&group.key), redis.keys.stream_mutex(group.key.stream_prefix())]);
    let is_mutex = |key: &&String| key.ends_with("}:mutex") || key.ends_with("}:stream-mutex");
    let scanned = found.keys.iter().flatten().filter(is_mutex).cloned();
    let mutexes: BTreeSet<String> = group_keys.chain(scanned).collect();
    let mutex_ttl = redis.config.coordination.mutex_ttl;
    let max_ttl = i64::try_from(mutex_ttl.as_millis()).unwrap_or(i64::MAX);
    let mark = report.mark();
    let mut failed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for key in &mutexes {
        match budget.run(key_type(redis, key)).await {
            Err(reason) => failed.entry(reason).or_default().push(key.clone()),
            Ok(kind) if kind == "none" => {}
            Ok(kind) if kind == "string" => match budget.run(ttl_ms(redis, key)).await {
                Err(reason) => failed.entry(reason).or_default().push(key.clone()),
                Ok(-1) => report.error(
                    "mutex.ttl",
                    key,
                    "has no TTL: a coordinator that comes by ends it within coordination.mutex-ttl; who does not know that is blocked for ever",
                    format!("DEL {}", shell_quote(key)),
                ),
                Ok(remaining) if remaining > max_ttl => report.error(
                    "mutex.ttl",
                    key,
                    format!(
                        "lasts {remaining} ms more, longer than coordination.mutex-ttl ({max_ttl} ms), so no coordinator of this configuration \
                         set it: one that comes by cuts it to that; who does not is blocked until then"
                    ),
                    format!("if the coordinators have no longer mutex-ttl than this configuration: DEL {}", shell_quote(key)),
                ),
                Ok(_) => {}
            },
            Ok(kind) => report.error(
                "mutex.type",
                key,
                format!("holds a {kind}, not a mutex: whoever it belongs to is blocked"),
                format!("find out who put it there, then DEL {}", shell_quote(key)),
            ),
        }
    }
    for (reason, keys) in failed {
        report.unknown("mutexes", abbreviate_list(&keys), reason);
    }
    if let Some(gap) = found.incomplete_reason() {
        report.unknown("mutexes", format!("{}:*", redis.keys.prefix()), gap);
    }
    if report.is_clean_since(mark) {
        let message = format!("{} looked at, none is stuck", count(mutexes.len(), "mutex key"));
        report.ok("mutexes", format!("{}:*", redis.keys.prefix()), message);
    }
}
