//! Finds the *heavy* keys, which take much of the handlers' time, however few messages they have
//! (ADR 0051).

use std::time::Duration;

/// A key is heavy if it has had this share of the running handlers.
const HEAVY_SHARE: f64 = 0.1;
/// A measurement lasts at least this long, so that a short burst changes nothing.
const MIN_PERIOD: Duration = Duration::from_secs(1);
/// A key becomes heavy only after this many handler calls, so that one long job changes nothing.
const MIN_CALLS: u32 = 4;

/// The handler time of one key, for as long as its queue is not empty.
#[derive(Debug, Default)]
pub(super) struct HandlerUsage {
    /// The start of the current measurement.
    since: Option<Duration>,
    shared_time: Duration,
    calls: u32,
    /// The result of the last measurement.
    is_heavy: bool,
    has_been_heavy: bool,
    last_call: Duration,
}

impl HandlerUsage {
    /// Adds the [shared time](super::turns::Turn::shared_time) of one message.
    pub(super) fn add_message(&mut self, shared_time: Duration) {
        self.shared_time += shared_time;
    }

    /// Counts a handler call whose messages have all been added.
    pub(super) fn end_call(&mut self, started_at: Duration, now: Duration) {
        self.last_call = now.saturating_sub(started_at);
        let period = now.saturating_sub(*self.since.get_or_insert(started_at));
        self.calls = self.calls.saturating_add(1);
        if period < MIN_PERIOD {
            return;
        }
        let is_heavy = self.shared_time >= period.mul_f64(HEAVY_SHARE);
        // A key stops being heavy without `MIN_CALLS`, because it may get few turns while it is.
        if self.calls >= MIN_CALLS || !is_heavy {
            self.has_been_heavy |= is_heavy;
            *self =
                HandlerUsage { since: Some(now), shared_time: Duration::ZERO, calls: 0, is_heavy, ..*self };
        }
    }

    /// Returns the length of the last handler call, or zero before the first.
    pub(super) fn last_call(&self) -> Duration {
        self.last_call
    }

    /// Unlike [`Self::is_heavy`], this stays true when yielding to others lowers the key's share.
    pub(super) fn has_been_heavy(&self) -> bool {
        self.has_been_heavy
    }

    pub(super) fn is_heavy(&self) -> bool {
        self.is_heavy
    }
}
