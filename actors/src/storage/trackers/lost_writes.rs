//! Remembers that Redis has lost metadata, for longer than its correction takes.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// When this instance last found that Redis had lost writes to the metadata of any group.
#[derive(Debug, Default)]
pub struct LostWritesTracker(Mutex<Option<Instant>>);

impl LostWritesTracker {
    /// How long a loss counts as recent. The alert `RscWritesLost` lasts as long.
    pub const MEMORY: Duration = Duration::from_mins(10);

    pub(crate) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns whether a loss was found within [`Self::MEMORY`].
    pub fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|found_at| found_at.elapsed() < Self::MEMORY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn loss_is_recent_for_ten_minutes() {
        let tracker = LostWritesTracker::default();
        assert!(!tracker.is_recent());

        tracker.record();

        tokio::time::advance(Duration::from_mins(9)).await;
        assert!(tracker.is_recent());
        tokio::time::advance(Duration::from_mins(1)).await;
        assert!(!tracker.is_recent());
    }
}
