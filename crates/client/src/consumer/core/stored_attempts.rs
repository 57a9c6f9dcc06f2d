//! Stores a message's attempts in its pending entry (protocol: "Retries").
//!
//! The entry has three values that `XCLAIM` can set, even while Redis is full. They disappear with the
//! acknowledgement, so nothing needs cleaning up.
//!
//! | Value | Meaning |
//! | --- | --- |
//! | Delivery count | The attempts that have started |
//! | Consumer name | Whether the last one is still running, and how many were interrupted |
//! | Idle time | The part of the retry delay that has passed |
//!
//! `XREADGROUP` sets the count to 1 even if the message never reaches a handler. With `max_deliveries`,
//! that 1 counts for nothing and every attempt is stored. Otherwise it stands for the first attempt,
//! which saves a healthy message a round trip.

use std::time::Duration;

use crate::consumer::core::retry::{Attempts, MAX_CRASHES, MAX_INTERRUPTED, RetryPolicy};
use crate::consumer::entries::PendingEntry;

const WAITING: &str = "waiting";
const RUNNING: &str = "running";

/// The values of a pending entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredAttempts {
    /// The delivery count.
    pub count: u64,
    /// `None` for a message that is stored as `XREADGROUP` leaves it.
    suffix: Option<Suffix>,
    pub idle_ms: u64,
}

/// The end of a consumer name, such as `:waiting` or `:running-2-1`. A further `-1` stands for
/// [`Attempts::others_succeed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Suffix {
    is_running: bool,
    interrupted: u8,
    crashes: u8,
    others_succeed: bool,
}

impl StoredAttempts {
    /// The stored attempts of a message that was just read for the first time.
    pub const READ: StoredAttempts = StoredAttempts { count: 1, suffix: None, idle_ms: 0 };

    /// Returns the stored attempts of a message that has no running attempt.
    pub(crate) fn waiting(attempts: &Attempts, policy: &RetryPolicy, now: Duration) -> Self {
        if attempts.count == 0 {
            return StoredAttempts { count: uncounted_reads(policy), ..StoredAttempts::READ };
        }
        let passed = policy.delay_after(attempts).saturating_sub(attempts.retry_at.saturating_sub(now));
        StoredAttempts {
            count: attempts.count,
            suffix: Some(Suffix::new(attempts, false)),
            idle_ms: u64::try_from(passed.as_millis()).unwrap_or(0),
        }
    }

    /// Returns the stored attempts of a message whose next attempt is about to start.
    pub(crate) fn running(attempts: &Attempts) -> Self {
        StoredAttempts {
            count: attempts.count.saturating_add(1),
            suffix: Some(Suffix::new(attempts, true)),
            idle_ms: 0,
        }
    }

    /// Returns the name under which the consumer `own_name` stores them.
    pub fn consumer_name(&self, own_name: &str) -> String {
        let Some(Suffix { is_running, interrupted, crashes, others_succeed }) = self.suffix else {
            return own_name.to_owned();
        };
        let state = if is_running { RUNNING } else { WAITING };
        if interrupted == 0 {
            format!("{own_name}:{state}")
        } else if others_succeed {
            format!("{own_name}:{state}-{interrupted}-{crashes}-1")
        } else {
            format!("{own_name}:{state}-{interrupted}-{crashes}")
        }
    }
}

impl Suffix {
    fn new(attempts: &Attempts, is_running: bool) -> Self {
        let Attempts { interrupted, crashes, others_succeed, .. } = *attempts;
        Suffix { is_running, interrupted, crashes, others_succeed }
    }

    fn parse(consumer_name: &str) -> Option<Self> {
        let (_, suffix) = consumer_name.rsplit_once(':')?;
        let (state, counts) = suffix.split_once('-').unwrap_or((suffix, "0-0"));
        let (interrupted, crashes) = counts.split_once('-')?;
        let (crashes, successes) = crashes.split_once('-').unwrap_or((crashes, "0"));
        [WAITING, RUNNING].contains(&state).then_some(Suffix {
            is_running: state == RUNNING,
            interrupted: interrupted.parse::<u8>().ok()?.min(MAX_INTERRUPTED),
            crashes: crashes.parse::<u8>().ok()?.min(MAX_CRASHES),
            others_succeed: successes == "1",
        })
    }
}

/// Returns the attempts of a message that is pending but not in the session of the consumer `own_name`.
///
/// An attempt that is stored as running has ended with a crash, unless it ran in this very consumer.
pub(super) fn attempts_of(
    row: &PendingEntry,
    own_name: &str,
    policy: &RetryPolicy,
    now: Duration,
) -> Attempts {
    let (count, suffix) = match Suffix::parse(&row.consumer) {
        Some(suffix) => (row.count, suffix),
        // Another client's `XNACK` removes the name after a failure, and the idle time with it.
        None if row.consumer.is_empty() => return Attempts { count: row.count, ..Attempts::default() },
        None => (row.count.saturating_sub(uncounted_reads(policy)), Suffix::new(&Attempts::default(), true)),
    };
    if count == 0 {
        return Attempts::default();
    }
    let mut attempts = Attempts {
        count: count - u64::from(suffix.is_running),
        interrupted: suffix.interrupted,
        crashes: suffix.crashes,
        others_succeed: suffix.others_succeed,
        retry_at: Duration::ZERO,
    };
    if !suffix.is_running {
        // The idle time is negative if the Redis clock went back.
        let idle = Duration::from_millis(u64::try_from(row.idle).unwrap_or(0));
        attempts.retry_at = now + policy.delay_after(&attempts).saturating_sub(idle);
    } else if is_own(row, own_name) {
        attempts.add_interruption();
    } else if mutant!(CrashCountsAsFailure) {
        attempts.add_failure();
    } else {
        attempts.add_crash();
        attempts.retry_at = now + policy.delay_after(&attempts);
    }
    attempts
}

/// Returns whether the consumer `own_name` has written the entry.
pub(super) fn is_own(row: &PendingEntry, own_name: &str) -> bool {
    row.consumer.starts_with(own_name)
}

/// Returns the delivery count of a message that is known to have had no attempt.
fn uncounted_reads(policy: &RetryPolicy) -> u64 {
    u64::from(policy.max_deliveries.is_some())
}

#[cfg(test)]
mod tests {
    use rsc_protocol::monitoring::EntryId;

    use super::*;

    const POLICY: RetryPolicy = RetryPolicy {
        first_delay: Duration::from_secs(1),
        max_delay: Duration::from_secs(30),
        retry_for: None,
        max_deliveries: None,
        lease: Duration::from_secs(10),
    };

    /// Returns what the consumer `reader` finds at the time 0, a second after `a:1` stored `stored`.
    fn read_back(stored: StoredAttempts, reader: &str, policy: &RetryPolicy) -> Attempts {
        let consumer = stored.consumer_name("a:1");
        let row = PendingEntry {
            id: EntryId::MIN,
            consumer,
            idle: stored.idle_ms as i64 + 1_000,
            count: stored.count,
        };
        attempts_of(&row, reader, policy, Duration::ZERO)
    }

    #[test]
    fn next_owner_continues_the_delay_and_tells_a_failure_from_a_crash() {
        let now = Duration::from_secs(100);
        let failed = Attempts {
            count: 5,
            interrupted: 1,
            retry_at: now + Duration::from_secs(6),
            ..Attempts::default()
        };
        let waiting = read_back(StoredAttempts::waiting(&failed, &POLICY, now), "b:2", &POLICY);
        assert_eq!(waiting, Attempts { retry_at: Duration::from_secs(5), ..failed });

        let crashed = read_back(StoredAttempts::running(&failed), "b:2", &POLICY);
        assert_eq!(crashed, Attempts { count: 6, interrupted: 2, crashes: 1, ..Attempts::default() });
        assert_eq!(read_back(StoredAttempts::waiting(&crashed, &POLICY, now), "b:2", &POLICY), crashed);
        assert_eq!(
            read_back(StoredAttempts::running(&failed), "a:1", &POLICY),
            Attempts { crashes: 0, ..crashed }
        );
    }

    #[test]
    fn second_crash_starts_a_wait_of_one_lease_that_the_next_owner_continues() {
        let once =
            Attempts { count: 1, interrupted: 1, crashes: 1, others_succeed: true, ..Attempts::default() };
        let twice = read_back(StoredAttempts::running(&once), "b:2", &POLICY);
        assert_eq!(twice, Attempts { count: 2, interrupted: 2, crashes: 2, retry_at: POLICY.lease, ..once });
        let handed_off =
            read_back(StoredAttempts::waiting(&twice, &POLICY, Duration::from_secs(3)), "c:3", &POLICY);
        assert_eq!(handed_off, Attempts { retry_at: Duration::from_secs(6), ..twice });
    }

    #[test]
    fn read_counts_as_an_attempt_only_without_a_delivery_limit() {
        let limited = RetryPolicy { max_deliveries: Some(3), ..POLICY };
        assert_eq!(read_back(StoredAttempts::READ, "b:2", &POLICY).count, 1);
        assert_eq!(read_back(StoredAttempts::READ, "b:2", &limited).count, 0);
        for policy in [POLICY, limited] {
            let unstarted = StoredAttempts::waiting(&Attempts::default(), &policy, Duration::ZERO);
            assert_eq!(read_back(unstarted, "b:2", &policy), Attempts::default());
        }
    }
}
