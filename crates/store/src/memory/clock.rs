//! The time of the memory store.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use rsc_protocol::Timestamp;
use tokio::time::Instant;

/// Starts at the system's time and then follows tokio's clock, which a test can pause.
///
/// Clones share the same time.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    origin: Instant,
    /// The Unix time at `origin`, in milliseconds.
    origin_ms: Arc<AtomicI64>,
}

impl Clock {
    pub(super) fn start() -> Self {
        let origin_ms = millis(UNIX_EPOCH.elapsed().unwrap_or_default());
        Clock { origin: Instant::now(), origin_ms: Arc::new(AtomicI64::new(origin_ms)) }
    }

    pub(super) fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.origin_ms.load(Ordering::SeqCst)).plus(millis(self.origin.elapsed()))
    }

    pub(super) fn jump(&self, by: Duration) {
        self.origin_ms.fetch_add(millis(by), Ordering::SeqCst);
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
