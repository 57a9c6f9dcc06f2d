//! Limits how often a lasting fault is logged.

use std::time::Duration;

use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(10);

/// The rate limit of one kind of warning.
#[derive(Default)]
pub(crate) struct WarningLimit {
    last_warning: Option<Instant>,
    /// Whether the current fault has been logged.
    has_warned: bool,
}

impl WarningLimit {
    /// Returns whether to log now, which is true at most once in 10 s.
    pub(crate) fn allows(&mut self) -> bool {
        let is_due = self.last_warning.is_none_or(|last_warning| last_warning.elapsed() >= INTERVAL);
        if is_due {
            self.last_warning = Some(Instant::now());
            self.has_warned = true;
        }
        is_due
    }

    /// Notes that the fault has ended, and returns whether it was logged.
    pub(crate) fn end(&mut self) -> bool {
        std::mem::take(&mut self.has_warned)
    }
}
