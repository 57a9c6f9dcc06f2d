//! Decides when a message is retried, and when it is dead-lettered (protocol: "Retries" and "Crashes").
//!
//! Everything here follows from a message's [`Attempts`], which Redis keeps in its pending entry. A
//! shard's next owner therefore comes to the same decisions as the previous one.
//!
//! A message is dead-lettered only when an attempt has just failed, or when it is blamed for crashes.
//! Only its own failures use up its deliveries, and only the time of failing uses up `retry_for`. A new
//! owner assumes no more of that time than Redis records.
//!
//! A [poison message](https://www.rabbitmq.com/docs/quorum-queues#poison-message-handling) can
//! crash every consumer that handles it. The usual test is a limit on its delivery count, but a
//! crash also raises the count of each message that runs beside it. So here they are all
//! *suspects*, and take turns to single out the cause. While other messages succeed, a prime
//! suspect's crashes are its own fault. Otherwise the cause may be an outage, so it is blamed only
//! once its waits or its crashes have reached the limit.

use std::num::NonZeroU16;
use std::time::Duration;

use rsc_protocol::backoff::Backoff;

/// A message waits for at least a lease once the process has crashed during this many of its attempts in a
/// row. Otherwise it would end one consumer after another, faster than they restart.
const CRASHES_UNTIL_WAIT: u16 = 2;
/// That wait doubles with each further crash, up to this.
const MAX_CRASH_WAIT: Duration = Duration::from_mins(5);
/// A message is a [prime suspect](Attempts::is_prime_suspect) after this many crashes in a row.
const CRASHES_UNTIL_PRIME_SUSPECT: u16 = 3;
/// A prime suspect is blamed after this many further crashes, so that one crash with another cause is not
/// enough.
const CRASHES_UNTIL_BLAME: u16 = 2;
/// Of the attempts in a row that a requested stop ends, this one and all later ones count as crashes. A
/// message can be the reason why a health check restarts its process.
const STOPS_UNTIL_CRASH: u16 = 10;
/// Further cancellations count as failures, because each value of [`Attempts::interrupted`] is a consumer
/// name in Redis. Crashes and stops need no such limit, because they are far apart.
const MAX_INTERRUPTED: u16 = 99;
/// For this long after they fall due, suspects run one at a time. The next crash then counts only for the
/// one that causes it, so the others need not wait for a lease.
///
/// The limit is short because most crashes are not caused by a message, and taking turns delays every key
/// that was running. Together with the takeover, that delay should stay under half a second.
const ONE_AT_A_TIME_FOR: Duration = Duration::from_millis(300);
/// A retry can come early by its delay divided by this number.
const STEPS_PER_DELAY: u32 = 5;

/// The way in which an attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptEnd {
    Succeeded,
    Failed,
    /// The handler was cancelled, for example because its shard was lost.
    Interrupted,
    Crashed,
    /// A requested stop has ended it, which does not count as a crash.
    Stopped,
}

/// The attempts to handle one message that have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attempts {
    pub(crate) count: u64,
    /// How many of them ended without a failure, because they were cancelled or the process ended.
    pub(crate) interrupted: u16,
    /// How many of the latest ones in a row ended with a crash.
    pub(crate) crashes: u16,
    /// The number of those crashes since which other messages have been succeeding. With `None`, the process
    /// may be crashing on every message, for example because its database is down.
    pub(crate) others_succeed_since: Option<NonZeroU16>,
    /// How many of the latest ones were ended by a requested stop. Crashes do not break that row.
    pub(crate) stops: u16,
    /// The time on the consumer's clock before which the next attempt must not start.
    pub(crate) retry_at: Duration,
    /// The least time for which the message will have been failing at `retry_at`.
    pub(crate) failing_at_retry: Duration,
}

impl Attempts {
    pub(crate) fn failures(&self) -> u64 {
        self.count.saturating_sub(self.interrupted.into())
    }

    /// Returns the least time for which the message has been failing.
    pub(crate) fn min_failing_time(&self, now: Duration) -> Duration {
        self.failing_at_retry.saturating_sub(self.retry_at.saturating_sub(now))
    }

    /// Lets the next attempt start from `now` on. The time that this saves does not count towards `retry_for`.
    pub(crate) fn make_due(&mut self, now: Duration) {
        if self.retry_at <= now {
            return;
        }
        self.failing_at_retry = self.min_failing_time(now);
        self.retry_at = now;
        // During an outage, each crash stands for the wait that follows it.
        if self.crashes > CRASHES_UNTIL_PRIME_SUSPECT && self.others_succeed_since.is_none() {
            self.crashes -= 1;
        }
    }

    /// Counts an attempt that has ended.
    pub(crate) fn record(&mut self, end: AttemptEnd) {
        self.count = self.count.saturating_add(1);
        match end {
            AttemptEnd::Failed => self.forget_crashes_and_stops(),
            // If a crash prevents its acknowledgement, a success must count as neither a failure nor the cause.
            AttemptEnd::Succeeded | AttemptEnd::Interrupted => {
                self.forget_crashes_and_stops();
                if self.interrupted < MAX_INTERRUPTED {
                    self.interrupted += 1;
                }
            }
            AttemptEnd::Crashed => {
                self.interrupted = self.interrupted.saturating_add(1);
                self.crashes = self.crashes.saturating_add(1);
            }
            AttemptEnd::Stopped => {
                self.interrupted = self.interrupted.saturating_add(1);
                self.stops = self.stops.saturating_add(1);
            }
        }
    }

    fn forget_crashes_and_stops(&mut self) {
        self.crashes = 0;
        self.others_succeed_since = None;
        self.stops = 0;
    }

    /// Returns whether the next attempt counts as a crash even if a requested stop ends it.
    pub(crate) fn is_next_stop_a_crash(&self) -> bool {
        self.stops >= STOPS_UNTIL_CRASH - 1
    }

    /// Notes how other messages have fared since the last crash.
    pub(crate) fn set_others_succeed(&mut self, others_succeed: bool) {
        if !others_succeed {
            self.others_succeed_since = None;
        } else if self.others_succeed_since.is_none() {
            self.others_succeed_since = NonZeroU16::new(self.crashes);
        }
    }

    /// Returns whether the message's further crashes count towards its blame.
    ///
    /// A process runs one such message at a time. A message that crashes every attempt has been in at least
    /// as many crashes as any bystander, so a bystander that has become a prime suspect is safe from it.
    pub(crate) fn is_prime_suspect(&self) -> bool {
        self.crashes >= CRASHES_UNTIL_PRIME_SUSPECT
    }

    /// Keeps a crash of the next attempt from counting towards the message's blame.
    pub(crate) fn forget_crashes_as_prime_suspect(&mut self) {
        self.crashes = self.crashes.min(CRASHES_UNTIL_PRIME_SUSPECT - 1);
        self.others_succeed_since = None;
    }

    /// Returns whether the message has crashed the process often enough to be blamed, as a prime suspect and
    /// after its first `earlier_crashes`.
    fn is_to_blame_since(&self, earlier_crashes: u16) -> bool {
        self.crashes.saturating_sub(earlier_crashes.max(CRASHES_UNTIL_PRIME_SUSPECT)) >= CRASHES_UNTIL_BLAME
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

/// The options that concern retries. See [`Settings`](crate::Settings).
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// The delay after the first failure.
    pub first_delay: Duration,
    pub max_delay: Duration,
    pub retry_for: Option<Duration>,
    pub max_deliveries: Option<u64>,
    /// The length of the member's lease.
    pub(crate) lease: Duration,
}

impl RetryPolicy {
    fn failure_delays(&self) -> Backoff {
        Backoff::new(self.first_delay, self.max_delay)
    }

    fn crash_waits(&self) -> Backoff {
        Backoff::new(self.lease, MAX_CRASH_WAIT.max(self.lease))
    }

    /// Returns the full delay after a message has failed this many times.
    pub(crate) fn delay(&self, failures: u64) -> Duration {
        let Some(retries) = failures.checked_sub(1) else { return Duration::ZERO };
        self.failure_delays().delay_after(retries.try_into().unwrap_or(u32::MAX))
    }

    /// Returns the sum of the full delays after this many failures.
    pub fn total_delay(&self, failures: u64) -> Duration {
        self.failure_delays().total(failures)
    }

    /// Returns the time of the retry after a failure at `now`.
    ///
    /// The exponential backoff has no jitter. It is rounded down to a step instead, so that keys
    /// that failed at about the same time are retried together and fill a batch. The clocks of two
    /// consumers have different steps.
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
        } else if self.has_limit() && attempts.others_succeed_since.is_some() {
            // The next crashes lead to a dead letter, so a longer wait would prevent none of them.
            delay.max(self.lease)
        } else {
            delay.max(self.crash_waits().delay_after((attempts.crashes - CRASHES_UNTIL_WAIT).into()))
        }
    }

    fn has_limit(&self) -> bool {
        self.max_deliveries.is_some() || self.retry_for.is_some()
    }

    /// Returns whether to dead-letter a message whose attempt has just failed.
    pub(crate) fn gives_up_after_failure(&self, attempts: &Attempts, failing_for: Duration) -> bool {
        self.max_deliveries.is_some_and(|max| attempts.failures() >= max)
            || self.retry_for.is_some_and(|max| failing_for >= max)
    }

    /// Returns whether to dead-letter a message because of its crashes.
    ///
    /// That implies that it was a [prime suspect](Attempts::is_prime_suspect) in the last of them.
    pub(crate) fn gives_up_after_crash(&self, attempts: &Attempts) -> bool {
        if !attempts.is_to_blame_since(0) {
            return false;
        }
        if attempts.others_succeed_since.is_some_and(|since| attempts.is_to_blame_since(since.get())) {
            return self.has_limit();
        }
        // The cause may be an outage, which `retry_for` is there to outlast.
        if let Some(retry_for) = self.retry_for {
            let waited = self.proven_crash_waits(attempts.crashes);
            return attempts.failing_at_retry.saturating_add(waited) >= retry_for;
        }
        let own_attempts = attempts.failures().saturating_add(attempts.crashes.into());
        self.max_deliveries.is_some_and(|max| own_attempts >= max)
    }

    /// Returns the time that a prime suspect is known to have waited before the last of its `crashes`.
    ///
    /// Its first waits do not count, because [`Attempts::make_due`] can end them without taking back a crash.
    fn proven_crash_waits(&self, crashes: u16) -> Duration {
        let waits_before = |crash: u16| self.crash_waits().total((crash - CRASHES_UNTIL_WAIT).into());
        waits_before(crashes).saturating_sub(waits_before(CRASHES_UNTIL_PRIME_SUSPECT + 1))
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
    fn retry_comes_early_by_at_most_a_fifth_of_its_delay() {
        for start in (0..100).map(|step| Duration::from_millis(step * 317)) {
            let mut now = start;
            for failures in 1..200 {
                now = DEFAULTS.retry_at(failures, now);
                assert!(DEFAULTS.total_delay(failures) * 4 / 5 <= now - start);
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

    const HOUR: Duration = Duration::from_hours(1);

    const MAX_CRASHES: usize = 500;

    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Others {
        Succeed,
        CrashToo,
    }

    /// Returns the wait after each crash of a poison message, until it is dead-lettered or has
    /// crashed [`MAX_CRASHES`] times.
    fn crash_waits(policy: &RetryPolicy, mut attempts: Attempts, others: Others) -> Vec<Duration> {
        let mut waits = Vec::new();
        while waits.len() < MAX_CRASHES && !policy.gives_up_after_crash(&attempts) {
            let was_prime_suspect = attempts.is_prime_suspect();
            attempts.set_others_succeed(others == Others::Succeed);
            attempts.record(AttemptEnd::Crashed);
            assert!(was_prime_suspect || !policy.gives_up_after_crash(&attempts), "{policy:?}: {attempts:?}");
            waits.push(policy.delay_after(&attempts));
        }
        waits
    }

    #[test]
    fn either_limit_gives_up_after_five_crashes_while_others_succeed() {
        for (retry_for, max_deliveries, earlier_failures) in
            [(Some(HOUR), None, 0), (Some(HOUR), None, 3), (None, Some(1), 0), (None, Some(100), 2)]
        {
            let policy = RetryPolicy { retry_for, max_deliveries, ..DEFAULTS };
            let attempts = Attempts { count: earlier_failures, ..Attempts::default() };
            let expected = [Duration::ZERO, DEFAULTS.lease, DEFAULTS.lease, DEFAULTS.lease, Duration::ZERO];
            assert_eq!(crash_waits(&policy, attempts, Others::Succeed), expected, "{policy:?}");
        }
    }

    #[test]
    fn wait_doubles_up_to_five_minutes_unless_a_dead_letter_is_near() {
        for (retry_for, others) in
            [(None, Others::Succeed), (None, Others::CrashToo), (Some(HOUR), Others::CrashToo)]
        {
            let policy = RetryPolicy { retry_for, ..DEFAULTS };
            let waits = crash_waits(&policy, Attempts::default(), others);
            let expected = [0, 13_500, 27_000, 54_000, 108_000, 216_000, 300_000, 300_000];
            assert_eq!(waits[..8], expected.map(Duration::from_millis), "{policy:?}");
            assert_eq!(waits.len() == MAX_CRASHES, retry_for.is_none());
        }
    }

    #[test]
    fn process_that_crashes_on_every_message_dead_letters_none_before_retry_for() {
        for retry_for in [60, 600, 3_600, 86_400].map(Duration::from_secs) {
            for max_deliveries in [None, Some(1)] {
                let policy = RetryPolicy { retry_for: Some(retry_for), max_deliveries, ..DEFAULTS };
                let waited: Duration =
                    crash_waits(&policy, Attempts::default(), Others::CrashToo).into_iter().sum();
                assert!((retry_for..retry_for + MAX_CRASH_WAIT).contains(&waited), "{waited:?}: {policy:?}");
            }
        }
    }

    #[test]
    fn crashes_use_up_max_deliveries_only_once_they_are_the_messages_own() {
        for (max_deliveries, crashes) in [(1, 5), (3, 5), (8, 8)] {
            let policy = RetryPolicy { max_deliveries: Some(max_deliveries), ..DEFAULTS };
            assert_eq!(crash_waits(&policy, Attempts::default(), Others::CrashToo).len(), crashes);
        }

        let policy = RetryPolicy { max_deliveries: Some(2), ..DEFAULTS };
        let mut attempts = Attempts::default();
        attempts.record(AttemptEnd::Crashed);
        attempts.record(AttemptEnd::Stopped);
        attempts.record(AttemptEnd::Interrupted);
        let gives_up = [(); 2].map(|()| {
            attempts.record(AttemptEnd::Failed);
            policy.gives_up_after_failure(&attempts, Duration::ZERO)
        });
        assert_eq!(gives_up, [false, true]);
    }

    #[test]
    fn waits_that_an_operator_ends_do_not_use_up_retry_for() {
        for retry_for in (1..100).map(|step| Duration::from_secs(step * 10)) {
            let policy = RetryPolicy { retry_for: Some(retry_for), ..DEFAULTS };
            let mut attempts = Attempts::default();
            let mut now = Duration::ZERO;
            while !policy.gives_up_after_crash(&attempts) {
                attempts.retry_at = now + policy.delay_after(&attempts);
                if attempts.count < 100 {
                    attempts.make_due(now);
                }
                now = attempts.retry_at;
                attempts.record(AttemptEnd::Crashed);
            }
            assert!(now >= retry_for, "{now:?} of {retry_for:?}");
        }
    }

    #[test]
    fn one_crash_after_an_outage_is_not_enough() {
        let policy = RetryPolicy { retry_for: Some(HOUR), ..DEFAULTS };
        let mut attempts = Attempts::default();
        (0..10).for_each(|_| attempts.record(AttemptEnd::Crashed));
        assert_eq!(crash_waits(&policy, attempts, Others::Succeed).len(), 2);
    }
}
