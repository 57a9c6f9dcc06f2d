//! Measures how far away Redis is, so that work on many shards does not wait for one reply after another.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The estimate covers the current period and the one before it.
const PERIOD: Duration = Duration::from_secs(10);

/// The shortest recent round trip. An average would mistake a busy Redis for a distant one.
#[derive(Debug, Default)]
pub(super) struct Distance(Mutex<Option<Shortest>>);

#[derive(Debug)]
struct Shortest {
    period_started: Instant,
    current: Duration,
    previous: Duration,
}

impl Distance {
    /// Adds a command that was sent at `sent` and whose reply has just arrived.
    pub(super) fn record(&self, sent: Instant) {
        let now = Instant::now();
        let round_trip = now - sent;
        let starting_after = |previous| Shortest { period_started: now, current: round_trip, previous };
        let mut shortest = self.0.lock();
        let shortest = shortest.get_or_insert_with(|| starting_after(round_trip));
        if now - shortest.period_started >= PERIOD {
            *shortest = starting_after(shortest.current);
        }
        shortest.current = shortest.current.min(round_trip);
    }

    /// Returns zero before the first reply.
    pub(super) fn round_trip(&self) -> Duration {
        self.0.lock().as_ref().map_or(Duration::ZERO, |shortest| shortest.current.min(shortest.previous))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_replies_count_only_once_there_is_no_recent_quick_one() {
        let distance = Distance::default();
        let record = |ms| distance.record(Instant::now() - Duration::from_millis(ms));
        let start_next_period = || distance.0.lock().as_mut().unwrap().period_started -= PERIOD;
        record(0);
        start_next_period();
        record(5_000);
        assert!(distance.round_trip() < Duration::from_secs(5));
        start_next_period();
        record(5_000);
        assert!(distance.round_trip() >= Duration::from_secs(5));
    }
}
