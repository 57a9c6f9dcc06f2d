//! Checks clock skew.
//!
//! Deadlines use Redis `TIME`, so skew between servers matters at a failover. Skew against the
//! local clock only affects how logs and timestamps compare. A clock that was once ahead leaves
//! message IDs in the future, because a shard's IDs never decrease.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use redis::Value;
use rsc_group_core::ShardSet;
use rsc_process::time::local_time;
use rsc_protocol::keys::shard_key;
use rsc_store::{StoreError, StreamAdmin};

use super::format::addresses;
use super::query::{Queried, ServerInfo, rejection_reason, text};
use super::report::Report;
use crate::commands::maintenance::RedisContext;

/// Smallest skew against the local clock that is reported.
const SKEW_THRESHOLD_MS: i64 = 1_000;
/// A shard's newest ID is reported if it is further ahead of its server's clock than this.
const MAX_ID_LEAD: Duration = Duration::from_mins(1);
const MAX_CONCURRENT_READS: usize = 8;

/// Bounds on how far a server's clock is ahead of the local one, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Skew {
    min: i64,
    max: i64,
}

impl Skew {
    /// Computes the bounds from the local send time, the round-trip time and the server's time.
    fn measure(before: i64, round_trip: i64, redis: i64) -> Self {
        Skew { min: redis - before - round_trip, max: redis - before }
    }

    /// Returns the value closest to zero within the bounds.
    fn lower_bound(self) -> i64 {
        0_i64.clamp(self.min, self.max)
    }

    /// Returns the smallest possible skew between two servers.
    fn between(self, other: Skew) -> i64 {
        let apart = Skew { min: self.min - other.max, max: self.max - other.min };
        apart.lower_bound().abs()
    }
}

/// Compares the clocks of servers with this machine's and with each other.
pub(super) async fn check(
    redis: &RedisContext,
    servers: &[ServerInfo],
    report: &mut Report,
) -> Result<(), StoreError> {
    let mark = report.mark();
    let mut skews = Vec::new();
    for server in servers {
        match measure_skew(redis, server).await? {
            Ok(skew) => skews.push((server.address(), skew)),
            Err(reason) => report.unknown("clock", server.address(), format!("TIME: {reason}")),
        }
    }
    let lease = i64::try_from(redis.config.coordination.member_lease_ttl.as_millis()).unwrap_or(i64::MAX);
    report_skews(&skews, lease, report);
    if report.is_clean_since(mark) {
        report.ok("clock", addresses(servers), "in sync with the local clock");
    }
    Ok(())
}

/// Warns about those of a stream's `shards` whose newest ID is ahead of their own server's clock.
pub(super) async fn check_ids(
    redis: &RedisContext,
    prefix: &str,
    shards: &ShardSet,
    report: &mut Report,
) -> Result<(), StoreError> {
    let read =
        async |shard| Ok::<_, StoreError>((shard, newest_id_time(redis, &shard_key(prefix, shard)).await?));
    let reads = stream::iter(shards.iter()).map(read).buffer_unordered(MAX_CONCURRENT_READS);
    let id_times: Vec<(u32, Option<u64>)> = reads.try_collect().await?;
    // The clocks are read last, so that a message that arrives meanwhile is not ahead of them.
    let clocks = redis.store.shard_times(prefix, shards).await?;
    let mut ahead = ShardSet::new();
    let mut longest = Duration::ZERO;
    for (shard, id_time) in id_times {
        let Some((id_time, now)) = id_time.zip(clocks.get(&shard)) else { continue };
        let lead = Duration::from_millis(id_time.saturating_sub(now.as_millis().unsigned_abs()));
        if lead > MAX_ID_LEAD {
            ahead.insert(shard);
            longest = longest.max(lead);
        }
    }
    if !ahead.is_empty() {
        let longest = rsc_protocol::duration::format(Duration::from_secs(longest.as_secs()));
        report.warning(
            "shard.clock",
            prefix,
            format!(
                "the newest ID in {} is up to {longest} ahead of its server's clock: until that time, new \
                 messages there have the age 0, so RscLagHigh cannot fire",
                ahead.describe()
            ),
            "keep the clock correct with NTP, and watch the number of waiting messages meanwhile; see \
             docs/operations/redis.md",
        );
    }
    Ok(())
}

/// Returns the time in the highest ID that the shard `key` has ever had, in Unix milliseconds.
async fn newest_id_time(redis: &RedisContext, key: &str) -> Result<Option<u64>, StoreError> {
    let reply = match redis.admin.send_by_key(key, redis::cmd("XINFO").arg("STREAM").arg(key)).await {
        Ok(reply) => reply,
        // A missing shard and a denied command have findings of their own.
        Err(StoreError::Rejected(_) | StoreError::WrongType(_)) => return Ok(None),
        Err(error) => return Err(error),
    };
    let is_wanted = |(name, _): &(&Value, &Value)| text(name).as_deref() == Some("last-generated-id");
    let id = reply.as_map_iter().and_then(|mut fields| text(fields.find(is_wanted)?.1));
    Ok(id.and_then(|id| id.split_once('-')?.0.parse().ok()))
}

async fn measure_skew(redis: &RedisContext, server: &ServerInfo) -> Result<Queried<Skew>, StoreError> {
    // Use the fastest of three samples, because the first may include connecting.
    let mut best: Option<(i64, Skew)> = None;
    for _ in 0..3 {
        let before = local_time().as_millis();
        let sent_at = Instant::now();
        let reply = match redis.admin.send_to_node(&server.node, &redis::cmd("TIME")).await {
            Ok(reply) => reply,
            Err(error) => return Ok(Err(rejection_reason(error)?)),
        };
        // Add 1 ms each for the truncation of the elapsed time and of the server's time.
        let round_trip = i64::try_from(sent_at.elapsed().as_millis()).unwrap_or(i64::MAX).saturating_add(2);
        let Some(time) = parse_time(reply) else { return Ok(Err("invalid reply".to_owned())) };
        if best.is_none_or(|(best, _)| round_trip < best) {
            best = Some((round_trip, Skew::measure(before, round_trip, time)));
        }
    }
    Ok(best.map(|(_, skew)| skew).ok_or("not measured".to_owned()))
}

fn parse_time(reply: Value) -> Option<i64> {
    let [seconds, microseconds]: [Value; 2] = reply.into_sequence().ok()?.try_into().ok()?;
    let number = |value: &Value| text(value)?.parse::<i64>().ok();
    number(&seconds)?.checked_mul(1_000)?.checked_add(number(&microseconds)? / 1_000)
}

fn report_skews(skews: &[(&str, Skew)], lease_ms: i64, report: &mut Report) {
    let hint = "synchronize the clocks with NTP";
    for (address, skew) in skews {
        let ahead = skew.lower_bound();
        if ahead.abs() >= SKEW_THRESHOLD_MS {
            let relation = if ahead > 0 { "ahead of" } else { "behind" };
            let by = ahead.abs();
            report.warning(
                "clock",
                *address,
                format!(
                    "is at least {by} ms {relation} the local clock: leases are unaffected, but \
                     log timestamps will not match"
                ),
                hint,
            );
        }
    }
    for (at, (address, skew)) in skews.iter().enumerate() {
        for (other, other_skew) in &skews[at + 1..] {
            let apart = skew.between(*other_skew);
            // A clock jump of this size starts an expiry grace period.
            if apart > lease_ms / 10 {
                report.warning(
                    "clock.nodes",
                    format!("{address}, {other}"),
                    format!(
                        "clocks differ by at least {apart} ms, more than a tenth of a lease: a \
                         failover would temporarily suspend grants or expiry"
                    ),
                    hint,
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_time_is_not_skew() {
        // Sent at 1000, with a 50 ms round trip.
        assert_eq!(Skew::measure(1_000, 50, 1_000).lower_bound(), 0);
        assert_eq!(Skew::measure(1_000, 50, 1_050).lower_bound(), 0);
        assert_eq!(Skew::measure(1_000, 50, 1_060).lower_bound(), 10);
        assert_eq!(Skew::measure(1_000, 50, 990).lower_bound(), -10);
        let one = Skew::measure(0, 10, 100);
        let other = Skew::measure(5_000, 10, 5_000);
        assert_eq!((one.between(other), other.between(one)), (90, 90));
        assert_eq!(one.between(Skew::measure(7, 10, 112)), 0);
    }

    #[test]
    fn reports_skew_above_a_tenth_of_a_lease() {
        let findings = |apart: i64| {
            let mut report = Report::default();
            let skews = [("a:1", Skew::measure(0, 2, 1)), ("b:2", Skew::measure(0, 2, apart))];
            report_skews(&skews, 5_000, &mut report);
            report.findings.into_iter().map(|finding| (finding.id, finding.subject)).collect::<Vec<_>>()
        };
        assert_eq!(findings(502), []);
        assert_eq!(findings(504), [("clock.nodes".into(), "a:1, b:2".to_owned())]);
        let both = findings(60_000);
        assert_eq!(both[0], ("clock".into(), "b:2".to_owned()));
        assert_eq!(both.len(), 2);
    }
}
