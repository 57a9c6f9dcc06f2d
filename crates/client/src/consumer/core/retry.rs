//! Decides when a message is retried, and when it is dead-lettered (protocol: "Retries").
//!
//! Everything here follows from a message's [`Attempts`], which Redis keeps in its pending entry. A
//! shard's next owner therefore comes to the same decisions as the previous one.

use std::time::Duration;

use rsc_protocol::backoff::Backoff;

/// A message waits for one lease once the process has crashed during this many of its attempts in a row.
/// Otherwise it would end one consumer after another, faster than they restart.
const CRASHES_UNTIL_WAIT: u8 = 2;
/// A message runs alone after this many.
const CRASHES_UNTIL_ALONE: u8 = 3;
/// With a limit, this many crashes in a row dead-letter a message. It ran alone in the last two, so
/// that one crash with another cause is not enough.
pub(crate) const MAX_CRASHES: u8 = CRASHES_UNTIL_ALONE + 2;
/// [`Attempts::interrupted`] stops at this number, because each value is a consumer name in Redis.
pub(crate) const MAX_INTERRUPTED: u8 = 99;
/// For this long after they fall due, suspects run one at a time. The next crash then counts only for the
/// one that causes it, so the others need not wait for a lease.
///
/// The limit is short because most crashes are not caused by a message, and taking turns delays every key
/// that was running. Together with the takeover, that delay should stay under half a second.
const ONE_AT_A_TIME_FOR: Duration = Duration::from_millis(300);
/// A retry can come early by its delay divided by this number.
const STEPS_PER_DELAY: u32 = 5;

/// The attempts to handle one message that have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attempts {
    pub(crate) count: u64,
    /// How many of them ended without a failure, because they were cancelled or the process crashed.
    pub(crate) interrupted: u8,
    /// How many of the latest ones in a row ended with a crash.
    pub(crate) crashes: u8,
    /// Whether other messages were last seen to succeed between those. Otherwise the process may be
    /// crashing on every message, for example because its database is down.
    pub(crate) others_succeed: bool,
    /// The time on the consumer's clock before which the next attempt must not start.
    pub(crate) retry_at: Duration,
}

impl Attempts {
    pub(crate) fn failures(&self) -> u64 {
        self.count.saturating_sub(self.interrupted.into())
    }

    pub(crate) fn add_failure(&mut self) {
        self.count = self.count.saturating_add(1);
        self.crashes = 0;
        self.others_succeed = false;
    }

    /// Counts an attempt that ended with neither a failure nor a crash.
    pub(crate) fn add_interruption(&mut self) {
        self.add_failure();
        self.interrupted = (self.interrupted + 1).min(MAX_INTERRUPTED);
    }

    pub(crate) fn add_crash(&mut self) {
        self.count = self.count.saturating_add(1);
        // Unless other messages succeed, the crashes stop one short of a dead letter. Further ones
        // count as failures, so that `retry_for` still ends them.
        if self.crashes >= MAX_CRASHES - 1 && !self.others_succeed {
            return;
        }
        self.interrupted = (self.interrupted + 1).min(MAX_INTERRUPTED);
        self.crashes = (self.crashes + 1).min(MAX_CRASHES);
    }

    /// Notes how other messages fare. Once they succeed, this one can be blamed after two more crashes.
    pub(crate) fn set_others_succeed(&mut self, others_succeed: bool) {
        let did_succeed = std::mem::replace(&mut self.others_succeed, others_succeed);
        if others_succeed && !did_succeed {
            self.crashes = self.crashes.min(CRASHES_UNTIL_ALONE);
        }
    }

    /// Returns for how much longer the message takes turns with other suspects, whose last attempts also
    /// ended with a crash. It is zero for all other messages.
    pub(crate) fn takes_turns_for(&self, now: Duration) -> Duration {
        if self.crashes == 0 {
            return Duration::ZERO;
        }
        self.retry_at.saturating_add(ONE_AT_A_TIME_FOR).saturating_sub(now)
    }
}

/// The options that concern retries. See their [`ConsumerBuilder`](crate::consumer::ConsumerBuilder) methods.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryPolicy {
    /// The delay after the first failure.
    pub(crate) first_delay: Duration,
    pub(crate) max_delay: Duration,
    pub(crate) retry_for: Option<Duration>,
    pub(crate) max_deliveries: Option<u64>,
    /// The length of the member's lease.
    pub(crate) lease: Duration,
}

impl RetryPolicy {
    /// Returns the full delay after a message has failed this many times.
    pub(crate) fn delay(&self, failures: u64) -> Duration {
        let Some(retries) = failures.checked_sub(1) else { return Duration::ZERO };
        Backoff::new(self.first_delay, self.max_delay).delay_after(retries.try_into().unwrap_or(u32::MAX))
    }

    /// Returns the sum of the full delays after this many failures.
    pub(crate) fn total_delay(&self, failures: u64) -> Duration {
        let mut total = Duration::ZERO;
        for failure in 1..=failures {
            let delay = self.delay(failure);
            if delay == self.max_delay {
                let remaining = u32::try_from(failures - failure + 1).unwrap_or(u32::MAX);
                return total.saturating_add(delay.saturating_mul(remaining));
            }
            total += delay;
        }
        total
    }

    /// Returns the time of the retry after a failure at `now`.
    ///
    /// It is rounded down to a step, so that keys that failed at about the same time are retried
    /// together and fill a batch. The clocks of two consumers have different steps.
    pub(crate) fn retry_at(&self, failures: u64, now: Duration) -> Duration {
        let delay = self.delay(failures);
        let due = now.saturating_add(delay);
        let step = (delay / STEPS_PER_DELAY).as_nanos().max(1);
        let excess = u64::try_from(due.as_nanos() % step).unwrap_or(0);
        due - Duration::from_nanos(excess)
    }

    /// Returns the full delay after the last of these attempts.
    pub(crate) fn delay_after(&self, attempts: &Attempts) -> Duration {
        let delay = self.delay(attempts.failures());
        if attempts.crashes == 0 {
            delay
        } else if attempts.crashes < CRASHES_UNTIL_WAIT || self.gives_up_after_crash(attempts) {
            Duration::ZERO
        } else {
            delay.max(self.lease)
        }
    }

    /// Returns the least time that a message has been failing once it has waited after each failure.
    ///
    /// It replaces a measurement for the failures that another session has seen.
    pub(crate) fn min_failing_time(&self, failures: u64) -> Duration {
        self.total_delay(failures) / STEPS_PER_DELAY * (STEPS_PER_DELAY - 1)
    }

    /// Returns whether to dead-letter a message whose attempt has just failed.
    pub(crate) fn gives_up_after_failure(&self, attempts: &Attempts, failing_for: Duration) -> bool {
        self.max_deliveries.is_some_and(|max| attempts.count >= max)
            || self.retry_for.is_some_and(|max| failing_for >= max)
    }

    /// Returns whether to dead-letter a message because of its crashes.
    ///
    /// That implies that [`must_run_alone`](Self::must_run_alone) held for the last of them.
    pub(crate) fn gives_up_after_crash(&self, attempts: &Attempts) -> bool {
        let has_limit = self.max_deliveries.is_some() || self.retry_for.is_some();
        let has_used_deliveries = self.max_deliveries.is_some_and(|max| attempts.count >= max);
        let ran_alone = attempts.crashes > CRASHES_UNTIL_ALONE;
        let has_used_time =
            || self.retry_for.is_some_and(|max| self.min_failing_time(attempts.failures()) >= max);
        (has_limit && attempts.crashes >= MAX_CRASHES)
            || (has_used_deliveries && attempts.crashes >= 2)
            || (ran_alone && has_used_time())
    }

    /// Returns whether nothing else may run beside the next attempt, so that a crash can be blamed on it.
    pub(crate) fn must_run_alone(&self, attempts: &Attempts) -> bool {
        let is_last_delivery = self.max_deliveries.is_some_and(|max| attempts.count.saturating_add(1) >= max);
        attempts.crashes >= CRASHES_UNTIL_ALONE || (attempts.crashes > 0 && is_last_delivery)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULTS: RetryPolicy = RetryPolicy {
        first_delay: Duration::from_millis(250),
        max_delay: Duration::from_secs(30),
        retry_for: None,
        max_deliveries: None,
        lease: Duration::from_millis(13_500),
    };

    #[test]
    fn next_owner_never_overestimates_the_failing_time() {
        for start in (0..100).map(|step| Duration::from_millis(step * 317)) {
            let mut now = start;
            for failures in 1..200 {
                now = DEFAULTS.retry_at(failures, now);
                assert!(DEFAULTS.min_failing_time(failures) <= now - start);
                assert!(now - start <= DEFAULTS.total_delay(failures));
            }
        }
        assert_eq!(DEFAULTS.total_delay(9), Duration::from_millis(91_750));
        assert!(DEFAULTS.total_delay(u64::MAX) > Duration::from_secs(1 << 32));
    }

    #[test]
    fn suspects_stop_taking_turns_300_ms_after_they_fall_due() {
        let failed = Attempts { count: 1, retry_at: Duration::from_secs(1), ..Attempts::default() };
        let suspect = Attempts { interrupted: 1, crashes: 1, ..failed };
        assert_eq!(suspect.takes_turns_for(Duration::from_millis(1_299)), Duration::from_millis(1));
        assert_eq!(suspect.takes_turns_for(Duration::from_millis(1_300)), Duration::ZERO);
        assert_eq!(failed.takes_turns_for(failed.retry_at), Duration::ZERO);
    }

    #[test]
    fn gives_up_only_after_a_crash_while_running_alone() {
        let hour = Some(Duration::from_secs(3_600));
        for (retry_for, max_deliveries, earlier_failures, expected_crashes) in [
            (None, None, 0, None),
            (hour, None, 0, Some(5)),
            (hour, None, 50, Some(5)),
            (None, Some(1), 0, Some(2)),
            (None, Some(3), 0, Some(3)),
            (None, Some(3), 2, Some(2)),
            (None, Some(100), 0, Some(5)),
        ] {
            let policy = RetryPolicy { retry_for, max_deliveries, ..DEFAULTS };
            let mut attempts = Attempts { count: earlier_failures, ..Attempts::default() };
            let crashes = (1..200).find(|_| {
                let ran_alone = policy.must_run_alone(&attempts);
                attempts.others_succeed = attempts.crashes > 0;
                attempts.add_crash();
                let gives_up = policy.gives_up_after_crash(&attempts);
                assert!(ran_alone || !gives_up, "{policy:?}: {attempts:?}");
                gives_up
            });
            assert_eq!(crashes, expected_crashes, "{policy:?}");
        }
    }

    #[test]
    fn process_that_crashes_on_every_message_dead_letters_none_before_retry_for() {
        for retry_for in [60, 600, 3_600, 36_000].map(Duration::from_secs) {
            let policy = RetryPolicy { retry_for: Some(retry_for), ..DEFAULTS };
            let mut attempts = Attempts::default();
            let mut waited = Duration::ZERO;
            while !policy.gives_up_after_crash(&attempts) {
                waited += policy.delay_after(&attempts);
                assert!(waited < retry_for * 2 + Duration::from_secs(120), "{retry_for:?}");
                attempts.add_crash();
            }
            assert!(waited >= retry_for, "{waited:?} of {retry_for:?}");
        }
    }

    #[test]
    fn one_crash_after_an_outage_is_not_enough() {
        let policy = RetryPolicy { retry_for: Some(Duration::from_secs(3_600)), ..DEFAULTS };
        let mut attempts = Attempts::default();
        (0..10).for_each(|_| attempts.add_crash());
        let gives_up = [(); 2].map(|()| {
            attempts.set_others_succeed(true);
            attempts.add_crash();
            policy.gives_up_after_crash(&attempts)
        });
        assert_eq!(gives_up, [false, true]);
    }
}
