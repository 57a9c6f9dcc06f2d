//! Polls conditions with a deadline, so that tests need no fixed sleeps.

use std::time::{Duration, Instant};

/// The maximum time that a test waits for anything.
///
/// It is shorter than [`long_lease`](crate::DaemonBuilder::long_lease), so a test cannot pass
/// merely because a lease expired.
pub const DEADLINE: Duration = Duration::from_secs(55);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Polls less often as a wait goes on, because most polls are requests that use the CPU.
fn poll_interval(started: Instant) -> Duration {
    (started.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// Polls `condition` until it holds. Panics after [`DEADLINE`].
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < DEADLINE, "timed out waiting until {description}");
        tokio::time::sleep(poll_interval(started)).await;
    }
}

/// Blocks until `poll` returns a value. Panics after [`DEADLINE`].
pub fn wait_until_blocking<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    wait_for(description, || poll().ok_or_else(|| "condition not met".to_owned()))
}

/// Blocks until `poll` succeeds. Panics with its last error after [`DEADLINE`].
pub fn wait_for<T>(description: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match poll() {
            Ok(value) => return value,
            Err(error) => {
                assert!(started.elapsed() < DEADLINE, "timed out waiting until {description}: {error}")
            }
        }
        std::thread::sleep(poll_interval(started));
    }
}
