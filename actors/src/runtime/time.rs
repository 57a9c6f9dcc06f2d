//! Saturating conversions between durations and millisecond timestamps.

use std::time::Duration;

use rsc_protocol::Timestamp;

/// Returns `duration` in milliseconds.
pub fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Returns zero if `end` is before `start`.
pub fn duration_between(start: Timestamp, end: Timestamp) -> Duration {
    Duration::from_millis(u64::try_from(end.since(start)).unwrap_or(0))
}
