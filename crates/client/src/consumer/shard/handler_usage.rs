//! Finds the keys that take much of a handler's time, however few messages they have (ADR 0051).

use std::time::Duration;

/// A key is heavy if it has kept a handler busy for this share of the time.
const HEAVY_SHARE: f64 = 0.1;
/// A measurement lasts at least this long, so that a short burst changes nothing.
const MIN_PERIOD: Duration = Duration::from_secs(1);
/// It also covers at least this many handler calls, so that one long job changes nothing.
const MIN_CALLS: u32 = 4;

/// The handler time of one key, for as long as its queue is not empty.
#[derive(Debug, Default)]
pub(super) struct HandlerUsage {
    /// The start of the current measurement.
    since: Option<Duration>,
    handler_time: Duration,
    calls: u32,
    /// The result of the last measurement.
    is_heavy: bool,
}

impl HandlerUsage {
    /// Adds a handler call that ends `now`.
    pub(super) fn record(&mut self, started_at: Duration, now: Duration) {
        let period = now.saturating_sub(*self.since.get_or_insert(started_at));
        self.handler_time += now.saturating_sub(started_at);
        self.calls = self.calls.saturating_add(1);
        if period < MIN_PERIOD {
            return;
        }
        let is_heavy = self.handler_time >= period.mul_f64(HEAVY_SHARE);
        // A key that now gets few turns must not have to wait for several more to regain its place.
        if self.calls >= MIN_CALLS || !is_heavy {
            *self = HandlerUsage { since: Some(now), is_heavy, ..HandlerUsage::default() };
        }
    }

    pub(super) fn is_heavy(&self) -> bool {
        self.is_heavy
    }
}
