//! The monotonic clock of a simulated process.

use std::time::Duration;

/// A clock that reads zero when its process starts, and drifts from then on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    pub(crate) started_at: i64,
    /// The drift in parts per million.
    pub(crate) fast_ppm: i64,
}

impl Clock {
    /// Returns the local time in microseconds.
    pub(crate) fn micros(self, at: i64) -> i64 {
        (at - self.started_at) * (1_000_000 + self.fast_ppm) / 1_000
    }

    /// Returns the local time.
    pub(crate) fn read(self, at: i64) -> Duration {
        Duration::from_micros(u64::try_from(self.micros(at)).unwrap_or(0))
    }

    /// Converts local microseconds to simulated time, rounding up.
    pub(crate) fn instant(self, micros: i64) -> i64 {
        self.started_at + micros * 1_000 / (1_000_000 + self.fast_ppm) + 1
    }

    /// Returns the simulated time at which the clock reaches `due`.
    ///
    /// Must round up: a process woken too early would request the same wake-up forever.
    pub(crate) fn reaches(self, due: Duration) -> i64 {
        self.instant(i64::try_from(due.as_nanos().div_ceil(1_000)).unwrap_or(i64::MAX / 2_000))
    }
}

/// Converts simulated milliseconds to a duration. A negative number becomes zero.
pub(crate) fn millis(millis: i64) -> Duration {
    Duration::from_millis(u64::try_from(millis).unwrap_or(0))
}

/// Converts a duration to simulated milliseconds, rounding down.
pub(crate) fn to_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_wakes_before_timer_is_due() {
        for fast_ppm in -50..5_000 {
            let clock = Clock { started_at: 7, fast_ppm };
            for at in (1_000..1_100).map(|at| clock.read(at)) {
                for due in [at, at + Duration::from_nanos(1), at + Duration::from_nanos(999)] {
                    assert!(clock.read(clock.reaches(due)) >= due, "{fast_ppm} ppm, {due:?}");
                }
            }
        }
    }
}
