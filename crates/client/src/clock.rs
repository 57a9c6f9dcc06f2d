//! The clock of leases: monotonic, and it goes on while the machine sleeps.

use std::time::Duration;

/// Longer than anybody waits, and short enough to be added to a clock: what longer durations are cut to.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A clock that never goes back and counts the time during which the machine was suspended, which [`std::time::Instant`]
/// does not on Linux: a lease must not survive a closed lid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    origin: Duration,
}

impl Clock {
    /// A clock that shows zero now.
    pub(crate) fn new() -> Self {
        Clock { origin: monotonic_now() }
    }

    /// Time since it was made.
    pub(crate) fn now(&self) -> Duration {
        monotonic_now().saturating_sub(self.origin)
    }
}

#[cfg(target_os = "linux")]
fn monotonic_now() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or_default())
}

#[cfg(not(target_os = "linux"))]
fn reading() -> Duration {
    static ORIGIN: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    ORIGIN.get_or_init(std::time::Instant::now).elapsed()
}

/// Wall-clock milliseconds, where a `sequence` begins.
pub(crate) fn wall_millis() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or_default()
}
