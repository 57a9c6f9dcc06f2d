//! Stores a message's attempts in its pending entry (protocol: "Retries").
//!
//! The entry has three values that `XCLAIM` can set, even while Redis is full. They disappear with the
//! acknowledgement, so nothing needs cleaning up.
//!
//! | Value | Meaning |
//! | --- | --- |
//! | Delivery count | The attempts that have started |
//! | Consumer name | The [`AttemptStage`] of the last one, how the others ended, the time of failing, and any longer delay |
//! | Idle time | The part of the retry delay that has passed |
//!
//! `XREADGROUP` sets the count to 1 even if the message never reaches a handler. With `max_deliveries`,
//! that 1 counts for nothing and every attempt is stored. Otherwise it stands for the first attempt,
//! which saves a healthy message a round trip.

use std::fmt;
use std::num::NonZeroU16;
use std::time::Duration;

use super::entry::PendingEntry;
use super::retry::{AttemptEnd, Attempts, RetryPolicy};

/// The time of failing is rounded down to one of this many parts of `retry_for`, because each value is a
/// consumer name in Redis.
const FAILING_TIME_STEPS: u64 = 64;

/// The values of a pending entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredAttempts {
    /// The delivery count.
    pub count: u64,
    /// `None` for a message that is stored as `XREADGROUP` leaves it.
    suffix: Option<Suffix>,
    pub idle_ms: u64,
}

/// The end of a consumer name, such as `:waiting` or `:running-2-1`.
///
/// The numbers are in this order, and the first four are the fields of [`Attempts`] with the same names. Zeros
/// at the end are left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Suffix {
    stage: AttemptStage,
    interrupted: u16,
    crashes: u16,
    others_succeed_since: Option<NonZeroU16>,
    stops: u16,
    /// The least time for which the message had been failing when the entry's idle time was zero, or 0 if that is
    /// unknown. The number of failures proves no time, because delays can be ended or reconfigured.
    failing_seconds: u64,
    /// The length of the delay if it is longer than the retry policy's, or else 0. It is a power of two, because
    /// each value is a consumer name in Redis. The idle time makes up for the rounding.
    delay_seconds: u32,
}

/// How far a message's last attempt has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AttemptStage {
    Running,
    /// It is running in a consumer that has been asked to stop.
    Stopping,
    /// It has ended.
    Waiting,
}

impl StoredAttempts {
    /// The stored attempts of a message that was just read for the first time.
    pub const READ: StoredAttempts = StoredAttempts { count: 1, suffix: None, idle_ms: 0 };

    /// Returns the stored attempts of a message that has no running attempt.
    pub(crate) fn waiting(attempts: &Attempts, policy: &RetryPolicy, now: Duration) -> Self {
        if attempts.count == 0 {
            return StoredAttempts { count: uncounted_reads(policy), ..StoredAttempts::READ };
        }
        let remaining = attempts.retry_at.saturating_sub(now);
        let suffix = Suffix::new(attempts, AttemptStage::Waiting, remaining, policy);
        let passed = suffix.full_delay(attempts, policy).saturating_sub(remaining);
        StoredAttempts {
            count: attempts.count,
            suffix: Some(suffix),
            idle_ms: u64::try_from(passed.as_millis()).unwrap_or(0),
        }
    }

    /// Returns the stored attempts of a message whose next attempt is about to start.
    pub(crate) fn running(attempts: &Attempts, policy: &RetryPolicy) -> Self {
        StoredAttempts::started(attempts, AttemptStage::Running, policy)
    }

    /// Returns the stored attempts of a message whose attempt is running, after a stop was requested.
    pub(crate) fn stopping(attempts: &Attempts, policy: &RetryPolicy) -> Self {
        StoredAttempts::started(attempts, AttemptStage::Stopping, policy)
    }

    fn started(attempts: &Attempts, stage: AttemptStage, policy: &RetryPolicy) -> Self {
        let suffix = Some(Suffix::new(attempts, stage, Duration::ZERO, policy));
        StoredAttempts { count: attempts.count.saturating_add(1), suffix, idle_ms: 0 }
    }

    /// Returns the name under which the consumer `own_name` stores them.
    pub fn consumer_name(&self, own_name: &str) -> String {
        match self.suffix {
            Some(suffix) => format!("{own_name}:{suffix}"),
            None => own_name.to_owned(),
        }
    }
}

impl AttemptStage {
    const ALL: [AttemptStage; 3] = [AttemptStage::Running, AttemptStage::Stopping, AttemptStage::Waiting];

    fn name(self) -> &'static str {
        match self {
            AttemptStage::Running => "running",
            AttemptStage::Stopping => "stopping",
            AttemptStage::Waiting => "waiting",
        }
    }
}

impl Suffix {
    /// `remaining` is the time until the next attempt may start.
    fn new(attempts: &Attempts, stage: AttemptStage, remaining: Duration, policy: &RetryPolicy) -> Self {
        let Attempts { interrupted, crashes, others_succeed_since, stops, .. } = *attempts;
        // Each owner works out the wait after a crash from its own lease.
        let is_extended = crashes == 0 && remaining > policy.delay_after(attempts);
        let delay_seconds = if is_extended { seconds_as_power_of_two(remaining) } else { 0 };
        let suffix = Suffix {
            stage,
            interrupted,
            crashes,
            others_succeed_since,
            stops,
            failing_seconds: 0,
            delay_seconds,
        };
        let failing_time = attempts.failing_at_retry.saturating_sub(suffix.failing_delay(attempts, policy));
        let limit = policy.retry_for.unwrap_or_default().as_secs();
        let step = limit.div_ceil(FAILING_TIME_STEPS).max(1);
        let failing_seconds = limit.min(failing_time.as_secs() / step * step);
        Suffix { failing_seconds, ..suffix }
    }

    /// Returns the time between an idle time of zero and the next attempt of a waiting message.
    fn full_delay(&self, attempts: &Attempts, policy: &RetryPolicy) -> Duration {
        match self.delay_seconds {
            0 => policy.delay_after(attempts),
            seconds => Duration::from_secs(seconds.into()),
        }
    }

    /// Returns the time of failing that passes between an idle time of zero and the next attempt.
    fn failing_delay(&self, attempts: &Attempts, policy: &RetryPolicy) -> Duration {
        let follows_failure = self.stage == AttemptStage::Waiting && attempts.crashes == 0;
        if follows_failure { self.full_delay(attempts, policy) } else { Duration::ZERO }
    }

    fn parse(consumer_name: &str) -> Option<Self> {
        let (_, suffix) = consumer_name.rsplit_once(':')?;
        let mut parts = suffix.split('-');
        let stage_name = parts.next()?;
        let mut next_number = || parts.next().unwrap_or("0").parse::<u16>().ok();
        Some(Suffix {
            stage: AttemptStage::ALL.into_iter().find(|stage| stage.name() == stage_name)?,
            interrupted: next_number()?,
            crashes: next_number()?,
            others_succeed_since: NonZeroU16::new(next_number()?),
            stops: next_number()?,
            failing_seconds: parts.next().unwrap_or("0").parse().ok()?,
            delay_seconds: parts.next().unwrap_or("0").parse().ok()?,
        })
    }
}

/// Rounds a time up to a number of seconds that is a power of two.
fn seconds_as_power_of_two(time: Duration) -> u32 {
    let seconds = u32::try_from(time.as_nanos().div_ceil(1_000_000_000)).ok();
    seconds.and_then(u32::checked_next_power_of_two).unwrap_or(u32::MAX)
}

impl fmt::Display for Suffix {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.stage.name())?;
        let others_succeed_since = self.others_succeed_since.map_or(0, NonZeroU16::get);
        let numbers = [
            self.interrupted.into(),
            self.crashes.into(),
            others_succeed_since.into(),
            self.stops.into(),
            self.failing_seconds,
            self.delay_seconds.into(),
        ];
        let length = numbers.iter().rposition(|number| *number > 0).map_or(0, |last| last + 1);
        numbers[..length].iter().try_for_each(|number| write!(formatter, "-{number}"))
    }
}

/// Returns the attempts of a message that is pending but not in the session of the consumer `own_name`.
///
/// An attempt that is stored as running has ended with a crash, unless it ran in this very consumer or
/// that consumer had been asked to stop.
pub(crate) fn attempts_of(
    row: &PendingEntry,
    own_name: &str,
    policy: &RetryPolicy,
    now: Duration,
) -> Attempts {
    let (count, suffix) = match Suffix::parse(&row.consumer) {
        Some(suffix) => (row.count, suffix),
        // Another client's `XNACK` removes the name after a failure, and the idle time with it.
        None if row.consumer.is_empty() => return Attempts { count: row.count, ..Attempts::default() },
        None => (
            row.count.saturating_sub(uncounted_reads(policy)),
            Suffix::new(&Attempts::default(), AttemptStage::Running, Duration::ZERO, policy),
        ),
    };
    if count == 0 {
        return Attempts::default();
    }
    let mut attempts = Attempts {
        count: count - u64::from(suffix.stage != AttemptStage::Waiting),
        interrupted: suffix.interrupted,
        crashes: suffix.crashes,
        others_succeed_since: suffix.others_succeed_since,
        stops: suffix.stops,
        ..Attempts::default()
    };
    if suffix.failing_seconds > 0 {
        let delay = suffix.failing_delay(&attempts, policy);
        attempts.failing_at_retry = Duration::from_secs(suffix.failing_seconds).saturating_add(delay);
    }
    if suffix.stage == AttemptStage::Waiting {
        // The idle time is negative if the Redis clock went back.
        let idle = Duration::from_millis(u64::try_from(row.idle).unwrap_or(0));
        attempts.retry_at = now + suffix.full_delay(&attempts, policy).saturating_sub(idle);
    } else if is_own(row, own_name) {
        attempts.record(AttemptEnd::Interrupted);
    } else if suffix.stage == AttemptStage::Stopping && !attempts.is_next_stop_a_crash() {
        attempts.record(AttemptEnd::Stopped);
        attempts.retry_at = now;
    } else if mutant!(CrashCountsAsFailure) {
        attempts.record(AttemptEnd::Failed);
    } else {
        attempts.record(AttemptEnd::Crashed);
        attempts.retry_at = now + policy.delay_after(&attempts);
    }
    attempts
}

/// Returns whether the consumer `own_name` has written the entry.
pub(crate) fn is_own(row: &PendingEntry, own_name: &str) -> bool {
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

    const WRITER: &str = "a:1";
    const NEXT_OWNER: &str = "b:2";
    const THIRD_OWNER: &str = "c:3";

    /// Returns what `reader` finds at the time 0, a second after [`WRITER`] stored `stored`.
    fn read_back(stored: StoredAttempts, reader: &str, policy: &RetryPolicy) -> Attempts {
        let consumer = stored.consumer_name(WRITER);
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
        let waiting = read_back(StoredAttempts::waiting(&failed, &POLICY, now), NEXT_OWNER, &POLICY);
        assert_eq!(waiting, Attempts { retry_at: Duration::from_secs(5), ..failed });

        let crashed = read_back(StoredAttempts::running(&failed, &POLICY), NEXT_OWNER, &POLICY);
        assert_eq!(crashed, Attempts { count: 6, interrupted: 2, crashes: 1, ..Attempts::default() });
        assert_eq!(read_back(StoredAttempts::waiting(&crashed, &POLICY, now), NEXT_OWNER, &POLICY), crashed);
        assert_eq!(
            read_back(StoredAttempts::running(&failed, &POLICY), WRITER, &POLICY),
            Attempts { crashes: 0, ..crashed }
        );
    }

    #[test]
    fn next_owners_continue_a_delay_that_is_longer_than_their_own() {
        let failed = Attempts { count: 1, retry_at: Duration::from_millis(240_500), ..Attempts::default() };
        let stored = StoredAttempts::waiting(&failed, &POLICY, Duration::ZERO);
        assert_eq!(stored.consumer_name(WRITER), "a:1:waiting-0-0-0-0-0-256");

        let second = read_back(stored, NEXT_OWNER, &POLICY);
        assert_eq!(second, Attempts { retry_at: Duration::from_millis(239_500), ..failed });
        let stored = StoredAttempts::waiting(&second, &POLICY, Duration::from_secs(200));
        assert_eq!(read_back(stored, THIRD_OWNER, &POLICY).retry_at, Duration::from_millis(38_500));
        assert_eq!(StoredAttempts::running(&failed, &POLICY).consumer_name(WRITER), "a:1:running");
    }

    #[test]
    fn second_crash_starts_a_wait_of_one_lease_that_the_next_owner_continues() {
        let mut once = Attempts::default();
        once.record(AttemptEnd::Crashed);
        once.set_others_succeed(true);
        let twice = read_back(StoredAttempts::running(&once, &POLICY), NEXT_OWNER, &POLICY);
        assert_eq!(twice, Attempts { count: 2, interrupted: 2, crashes: 2, retry_at: POLICY.lease, ..once });
        let handed_off =
            read_back(StoredAttempts::waiting(&twice, &POLICY, Duration::from_secs(3)), THIRD_OWNER, &POLICY);
        assert_eq!(handed_off, Attempts { retry_at: Duration::from_secs(6), ..twice });
    }

    #[test]
    fn stops_leave_the_crashes_alone_until_the_tenth_in_a_row() {
        #[derive(Debug, PartialEq)]
        struct AfterStop {
            crashes: u16,
            wait_seconds: u64,
        }

        let mut attempts = Attempts::default();
        attempts.record(AttemptEnd::Crashed);
        attempts.record(AttemptEnd::Crashed);
        let mut stop = || {
            attempts = read_back(StoredAttempts::stopping(&attempts, &POLICY), NEXT_OWNER, &POLICY);
            assert_eq!(attempts.failures(), 0);
            AfterStop { crashes: attempts.crashes, wait_seconds: attempts.retry_at.as_secs() }
        };
        for _ in 1..10 {
            assert_eq!(stop(), AfterStop { crashes: 2, wait_seconds: 0 });
        }
        assert_eq!(stop(), AfterStop { crashes: 3, wait_seconds: 20 });
        assert_eq!(stop(), AfterStop { crashes: 4, wait_seconds: 40 });

        attempts.record(AttemptEnd::Failed);
        assert_eq!(read_back(StoredAttempts::stopping(&attempts, &POLICY), NEXT_OWNER, &POLICY).crashes, 0);
    }

    #[test]
    fn read_counts_as_an_attempt_only_without_a_delivery_limit() {
        let limited = RetryPolicy { max_deliveries: Some(3), ..POLICY };
        assert_eq!(read_back(StoredAttempts::READ, NEXT_OWNER, &POLICY).count, 1);
        assert_eq!(read_back(StoredAttempts::READ, NEXT_OWNER, &limited).count, 0);
        for policy in [POLICY, limited] {
            let unstarted = StoredAttempts::waiting(&Attempts::default(), &policy, Duration::ZERO);
            assert_eq!(read_back(unstarted, NEXT_OWNER, &policy), Attempts::default());
        }
    }
}
