//! The clock used to measure leases.

use std::time::{Duration, SystemTime};

use rsc_protocol::Timestamp;

/// Upper bound on configured durations, so that adding one to an instant cannot overflow.
pub(crate) const MAX_DURATION: Duration = Duration::from_hours(10 * 365 * 24);

/// Converts a time from the protocol.
pub(crate) fn system_time(timestamp: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(timestamp.as_millis().unsigned_abs())
}

/// A monotonic clock that keeps running while a Linux or macOS machine is suspended.
///
/// [`std::time::Instant`] stops during suspend, which would make an expired lease appear valid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    origin: Duration,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Clock { origin: monotonic_now() }
    }

    /// Returns the time since the clock was created.
    pub(crate) fn now(&self) -> Duration {
        monotonic_now().saturating_sub(self.origin)
    }
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn monotonic_now() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = rustix::time::ClockId::Boottime;
    // On macOS, this clock advances during sleep, and the one behind `Instant` does not.
    #[cfg(target_os = "macos")]
    let clock = rustix::time::ClockId::Monotonic;
    let time = rustix::time::clock_gettime(clock);
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or_default())
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn monotonic_now() -> Duration {
    static ORIGIN: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    ORIGIN.get_or_init(std::time::Instant::now).elapsed()
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub(crate) fn wall_millis() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or_default()
}
