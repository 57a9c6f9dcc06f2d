//! Warns if failing messages make Redis slow to load a snapshot.
//!
//! Since 8.6, Redis keeps a group's pending entries in a list that is sorted by delivery time. It loads them
//! in the order of their IDs, and walks that list for each. A retry gives an old ID a new delivery time, so
//! every message that waits behind it costs a step. Consumers cannot avoid that, because the delivery time
//! holds the retry delay (protocol: "Retries").

use redis::Value;
use rsc_protocol::keys::shard_key;
use rsc_store::StoreError;

use super::groups::Inventory;
use super::query::{FailureBudget, Info, ServerInfo};
use super::report::Report;
use crate::commands::maintenance::RedisContext;

/// The first version of Redis with the sorted list. Valkey reports itself as 7.2.
const FIRST_SLOW_VERSION: (u32, u32) = (8, 6);
/// Redis 8.8 takes about two seconds for so many steps, and more than proportionally longer beyond.
const MAX_STEPS: u64 = 1_000_000_000;
/// The last part of the consumer name of a message that has failed starts with one of these.
const ATTEMPT_STAGES: [&str; 3] = ["waiting", "running", "stopping"];

/// The pending messages of one group in one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pending {
    total: u64,
    retried: u64,
}

pub(super) async fn check(
    redis: &RedisContext,
    servers: &[ServerInfo],
    found: &Inventory,
    budget: &mut FailureBudget,
    report: &mut Report,
) {
    if !servers.iter().any(|server| server.info.as_ref().is_ok_and(sorts_pending_entries)) {
        return;
    }
    for group in &found.groups {
        let mut sum = Pending::default();
        let mut steps: u64 = 0;
        for shard in group.known_shards().iter() {
            let key = shard_key(group.key.stream_prefix(), shard);
            // The `shards` check reports a shard that cannot be read.
            let Ok(pending) = budget.run(count_pending(redis, &key, group.key.consumer_group())).await else {
                continue;
            };
            steps = steps.saturating_add(pending.retried.saturating_mul(pending.total));
            sum.total += pending.total;
            sum.retried += pending.retried;
        }
        if steps >= MAX_STEPS {
            report.warning(
                "load-time",
                format!("{}/{}", group.key.stream_prefix(), group.key.consumer_group()),
                format!(
                    "{} of its {} pending messages are being retried, so this version of Redis is slow \
                     to restart or to start a replica",
                    sum.retried, sum.total
                ),
                "before you restart Redis, fix or skip the failing keys that rsc pending lists",
            );
        }
    }
}

fn sorts_pending_entries(info: &Info) -> bool {
    let version = info.get("redis_version").unwrap_or_default();
    let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
    numbers.next().zip(numbers.next()).is_some_and(|version| version >= FIRST_SLOW_VERSION)
}

async fn count_pending(redis: &RedisContext, key: &str, group: &str) -> Result<Pending, StoreError> {
    let reply = redis.admin.send_by_key(key, redis::cmd("XPENDING").arg(key).arg(group)).await?;
    let (total, _first, _last, consumers): (u64, Value, Value, Vec<Value>) =
        redis::from_redis_value(reply)
            .map_err(|_| StoreError::Unexpected("expected a summary from XPENDING".to_owned()))?;
    let consumers =
        consumers.into_iter().filter_map(|row| redis::from_redis_value::<(String, u64)>(row).ok());
    let retried = consumers.filter(|(name, _)| holds_retries(name)).map(|(_, count)| count).sum();
    Ok(Pending { total, retried })
}

fn holds_retries(consumer_name: &str) -> bool {
    let suffix = consumer_name.rsplit(':').next().unwrap_or_default();
    ATTEMPT_STAGES.iter().any(|stage| suffix.starts_with(stage))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concerns_redis_from_8_6() {
        for (version, expected) in [("7.2.4", false), ("8.4.0", false), ("8.6.0", true), ("8.10.1", true)] {
            let info = Info::parse(&format!("redis_version:{version}"));
            assert_eq!(sorts_pending_entries(&info), expected, "{version}");
        }
    }

    #[test]
    fn tells_retried_messages_by_their_consumer() {
        assert!(holds_retries("web-1:5f:waiting-0-0-0-0-60") && holds_retries("web-1:5f:running"));
        assert!(!holds_retries("waiting-room:5f"));
    }
}
