//! Measures how many messages a shard needs in flight, so that its handlers do not wait for the network.
//!
//! A message is in flight for at least three round trips: its read, its call and its acknowledgement. With 128
//! of them and a round trip of 10 ms, a shard delivers 4,000 a second, however many handlers are idle. As in
//! TCP's [dynamic right-sizing], the *demand* is therefore what the handlers have finished in the last few
//! round trips. It is small with slow handlers.
//!
//! [dynamic right-sizing]: https://doi.org/10.1109/ICCCN.2001.956233

use std::time::Duration;

/// The round trips in one period. A message is in flight for three, and each takes about three times as long
/// under load. With fewer than that, the demand would never exceed the window that limits it.
const ROUND_TRIPS_PER_PERIOD: u32 = 16;
/// With a shorter round trip, there is no demand. The script of a larger read costs Redis about as much time as
/// the trips that it would save, and a larger window would only repeat more messages after a crash.
const MIN_ROUND_TRIP: Duration = Duration::from_millis(1);
/// Being woken adds about one round trip to a message's wait. Polling adds an empty read if none has arrived.
const MAX_ROUND_TRIPS_TO_POLL: u32 = 4;
/// The highest demand. A crash repeats at most this many messages of a shard.
const MAX_DEMAND: usize = 2_048;

/// The shortest time that a consumer's reads take.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoundTrip(Option<Duration>);

impl RoundTrip {
    /// Notes the `time` of a read. `is_unloaded` says that it was the only one, and has found no backlog.
    ///
    /// Only such a read can show that Redis has become slower. Others also wait for the consumer's own work,
    /// and a larger window would make that wait longer still.
    pub(crate) fn record(&mut self, time: Duration, is_unloaded: bool) -> Duration {
        let shortest = self.0.filter(|_| !is_unloaded).map_or(time, |shortest| shortest.min(time));
        *self.0.insert(shortest)
    }

    /// Returns whether messages that are `gap` apart arrive sooner by reading again than by waiting to be woken.
    pub(crate) fn favors_polling(self, gap: Duration) -> bool {
        self.0.is_some_and(|shortest| gap < shortest * MAX_ROUND_TRIPS_TO_POLL)
    }
}

/// Counts messages in each period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    period: Duration,
    period_began_at: Duration,
    in_this_period: usize,
    in_last_period: usize,
}

impl Pace {
    pub(super) fn set_round_trip(&mut self, round_trip: Duration, now: Duration) {
        self.period =
            if round_trip < MIN_ROUND_TRIP { Duration::ZERO } else { round_trip * ROUND_TRIPS_PER_PERIOD };
        self.advance(now);
    }

    /// Counts a message whose call has taken `call_time`.
    ///
    /// Calls that outlast a period do not count, or slow batches that end together would look fast.
    pub(super) fn count(&mut self, call_time: Duration, now: Duration) {
        self.advance(now);
        self.in_this_period += usize::from(call_time < self.period);
    }

    /// Counts messages that have needed no call.
    pub(super) fn add(&mut self, messages: usize, now: Duration) {
        self.advance(now);
        if !self.period.is_zero() {
            self.in_this_period += messages;
        }
    }

    pub(super) fn demand(&self) -> usize {
        self.in_last_period.max(self.in_this_period).min(MAX_DEMAND)
    }

    fn advance(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.period_began_at);
        if elapsed >= self.period {
            self.in_last_period = if elapsed < self.period * 2 { self.in_this_period } else { 0 };
            self.in_this_period = 0;
            self.period_began_at = now;
        }
    }
}
