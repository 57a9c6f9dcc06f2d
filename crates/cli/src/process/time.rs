//! Reads the local clock and formats times relative to another.

use std::time::Duration;

use rsc_protocol::Timestamp;

/// Returns the time on this machine, which may differ from Redis time.
pub fn local_time() -> Timestamp {
    Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}

/// Formats a deadline as "in 36s", rounded up.
pub fn due(at: Timestamp, now: Timestamp) -> String {
    let seconds = u64::try_from(at.since(now)).unwrap_or(0).div_ceil(1_000);
    format!("in {}", humantime::format_duration(Duration::from_secs(seconds)))
}

/// Formats a past time as "12s ago", rounded down.
pub fn ago(at: Timestamp, now: Timestamp) -> String {
    let seconds = u64::try_from(now.since(at)).unwrap_or(0) / 1_000;
    format!("{} ago", humantime::format_duration(Duration::from_secs(seconds)))
}
