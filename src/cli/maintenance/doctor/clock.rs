//! Clocks. Every deadline is computed from Redis `TIME`, so what matters is that a failover does not change it, and that
//! people and logs mean the same instant.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use redis::Value;
use rsc_store::StoreError;

use super::addresses;
use super::facts::{Queried, ServerInfo, rejection_reason, text};
use super::report::Report;
use crate::cli::maintenance::RedisContext;

/// How far this machine's clock may be from Redis' before it is worth telling, in milliseconds.
const SKEW_THRESHOLD_MS: i64 = 1_000;

/// How far a server's clock is ahead of this machine's, in milliseconds: somewhere from the one to the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Skew {
    min: i64,
    max: i64,
}

impl Skew {
    /// The server said `redis`; this machine's clock showed `before` when it was asked, and the answer came `took`
    /// later.
    fn measure(before: i64, round_trip: i64, redis: i64) -> Self {
        Skew { min: redis - before - round_trip, max: redis - before }
    }

    /// The least distance that explains what was seen; 0 where the clocks may agree.
    fn lower_bound(self) -> i64 {
        if self.min > 0 {
            self.min
        } else if self.max < 0 {
            self.max
        } else {
            0
        }
    }

    /// The least distance of two servers from each other.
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
        report.ok("clock", addresses(servers), "agrees with this machine's");
    }
    Ok(())
}

async fn measure_skew(redis: &RedisContext, server: &ServerInfo) -> Result<Queried<Skew>, StoreError> {
    // The first question may have to connect first.
    let mut best: Option<(i64, Skew)> = None;
    for _ in 0..3 {
        let (before, sent_at) = (now(), Instant::now());
        let reply = match redis.admin.send_to_node(&server.node, &redis::cmd("TIME")).await {
            Ok(reply) => reply,
            Err(error) => return Ok(Err(rejection_reason(error)?)),
        };
        // Rounded up, and a whole millisecond that Redis' own time is cut to.
        let round_trip = i64::try_from(sent_at.elapsed().as_millis()).unwrap_or(i64::MAX).saturating_add(2);
        let Some(time) = parse_time(reply) else { return Ok(Err("is answered with no time".to_owned())) };
        if best.is_none_or(|(best, _)| round_trip < best) {
            best = Some((round_trip, Skew::measure(before, round_trip, time)));
        }
    }
    Ok(best.map(|(_, skew)| skew).ok_or("was not asked for".to_owned()))
}

fn now() -> i64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
}

fn parse_time(reply: Value) -> Option<i64> {
    let [seconds, microseconds]: [Value; 2] = reply.into_sequence().ok()?.try_into().ok()?;
    let number = |value: &Value| text(value)?.parse::<i64>().ok();
    number(&seconds)?.checked_mul(1_000)?.checked_add(number(&microseconds)? / 1_000)
}

fn report_skews(skews: &[(&str, Skew)], lease_ms: i64, report: &mut Report) {
    let hint = "let NTP set the clocks of all these machines";
    for (address, skew) in skews {
        let ahead = skew.lower_bound();
        if ahead.abs() >= SKEW_THRESHOLD_MS {
            let relation = if ahead > 0 { "ahead of" } else { "behind" };
            let by = ahead.abs();
            report.warning(
                "clock",
                *address,
                format!(
                    "is at least {by} ms {relation} this machine's clock: leases are not touched by that, logs and times that people write are"
                ),
                hint,
            );
        }
    }
    for (at, (address, skew)) in skews.iter().enumerate() {
        for (other, other_skew) in &skews[at + 1..] {
            let apart = skew.between(*other_skew);
            // A jump of more than a tenth of a lease takes instances out of service (protocol 2).
            if apart > lease_ms / 10 {
                report.warning(
                    "clock.nodes",
                    format!("{address}, {other}"),
                    format!(
                        "their clocks are at least {apart} ms apart, more than a tenth of a lease: a failover from one to the other stops grants or expiry for a while"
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
    fn the_round_trip_is_not_taken_for_a_distance() {
        // Asked at 1000, answered 50 later.
        assert_eq!(Skew::measure(1_000, 50, 1_000).lower_bound(), 0);
        assert_eq!(Skew::measure(1_000, 50, 1_050).lower_bound(), 0);
        assert_eq!(Skew::measure(1_000, 50, 1_060).lower_bound(), 10);
        assert_eq!(Skew::measure(1_000, 50, 990).lower_bound(), -10);
        let (one, other) = (Skew::measure(0, 10, 100), Skew::measure(5_000, 10, 5_000));
        assert_eq!((one.between(other), other.between(one)), (90, 90));
        assert_eq!(one.between(Skew::measure(7, 10, 112)), 0);
    }

    #[test]
    fn servers_whose_clocks_differ_by_more_than_a_tenth_of_a_lease_are_named() {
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
