//! Checks for stuck group and stream mutexes.

use std::collections::{BTreeMap, BTreeSet};

use redis::Value;
use rsc_protocol::redis_quote;
use rsc_store::StoreError;

use super::format::count;
use super::groups::Inventory;
use super::query::{FailureBudget, key_type, ttl_ms};
use super::report::Report;
use crate::commands::maintenance::{RedisContext, abbreviate_list};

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
            Err(error) => failed.entry(error.to_string()).or_default().push(key.clone()),
            Ok(kind) if kind == "none" => {}
            Ok(kind) if kind == "string" => match budget.run(mutex_ttl_ms(redis, key)).await {
                Err(error) => failed.entry(error.to_string()).or_default().push(key.clone()),
                Ok(Some(-1)) => report.error(
                    "mutex.ttl",
                    key,
                    "has no TTL: it blocks writers until a coordinator tries to lock it and caps \
                     the TTL at coordination.mutex-ttl",
                    format!("DEL {}", redis_quote(key)),
                ),
                Ok(Some(remaining)) if remaining > max_ttl => report.error(
                    "mutex.ttl",
                    key,
                    format!(
                        "expires in {remaining} ms, more than coordination.mutex-ttl ({max_ttl} \
                         ms): it blocks writers until it expires or a coordinator caps the TTL"
                    ),
                    format!(
                        "unless a coordinator is configured with a longer mutex-ttl: DEL {}",
                        redis_quote(key)
                    ),
                ),
                Ok(_) => {}
            },
            Ok(kind) => report.error(
                "mutex.type",
                key,
                format!("holds a {kind}, not a mutex: the lock cannot be acquired"),
                format!("find out what wrote the key, then DEL {}", redis_quote(key)),
            ),
        }
    }
    for (reason, keys) in failed {
        report.unknown("mutexes", abbreviate_list(&keys), reason);
    }
    if let Some(gap) = found.incomplete_reason() {
        report.unknown("mutexes", redis.key_pattern(), gap);
    }
    if report.is_clean_since(mark) {
        let message = format!("{} checked, none is stuck", count(mutexes.len(), "mutex key"));
        report.ok("mutexes", redis.key_pattern(), message);
    }
}

/// Returns the `PTTL` of a mutex, or `None` if it needs no TTL because its value has a deadline.
async fn mutex_ttl_ms(redis: &RedisContext, key: &str) -> Result<Option<i64>, StoreError> {
    let ttl = ttl_ms(redis, key).await?;
    let Value::BulkString(value) = redis.admin.send_by_key(key, redis::cmd("GET").arg(key)).await? else {
        return Ok(None);
    };
    let value = String::from_utf8_lossy(&value);
    let has_deadline = value.rsplit_once(" until ").is_some_and(|(_, time)| time.parse::<u64>().is_ok());
    Ok((!has_deadline).then_some(ttl))
}
