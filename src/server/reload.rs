//! Reloads files when they change, and at SIGHUP.
//!
//! The files are polled by path and compared by content, so that a rename or a swapped symbolic link
//! is noticed like a write.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time within which a change takes effect: at the second poll that sees it, with a second to spare.
pub(crate) const RELOAD_TIME: Duration = Duration::from_secs(2 * POLL_INTERVAL.as_secs() + 1);

/// A part of the server that is loaded from files.
pub(super) trait Reloadable: Send + Sync + 'static {
    /// Names the part in the log.
    const NAME: &'static str;

    /// The contents of the files.
    type Contents: Clone + PartialEq + Send;

    /// Reads the files. May block.
    fn read(&self) -> anyhow::Result<Self::Contents>;

    /// Puts `contents` into effect, or fails and changes nothing.
    fn apply(&self, contents: &Self::Contents) -> anyhow::Result<()>;
}

/// Listens for SIGHUP, which no longer ends the process from then on.
pub(super) fn hangups() -> anyhow::Result<Signal> {
    signal(SignalKind::hangup()).context("failed to install the SIGHUP handler")
}

/// Starts a task that keeps `part` up to date. `loaded` is what it was created from.
pub(super) fn spawn<R: Reloadable>(part: Arc<R>, loaded: R::Contents) -> anyhow::Result<JoinHandle<()>> {
    Ok(tokio::spawn(watch(part, loaded, hangups()?)))
}

async fn watch<R: Reloadable>(part: Arc<R>, loaded: R::Contents, mut hangups: Signal) {
    let mut changes = Changes::new(Ok(loaded));
    loop {
        let is_requested = tokio::time::timeout(POLL_INTERVAL, hangups.recv()).await.is_ok();
        let reader = Arc::clone(&part);
        let Ok(read) = tokio::task::spawn_blocking(move || reader.read()).await else { continue };
        let read = read.map_err(|error| format!("{error:#}"));
        if !changes.should_handle(&read, is_requested) {
            continue;
        }
        match read.and_then(|contents| part.apply(&contents).map_err(|error| format!("{error:#}"))) {
            Ok(()) => tracing::info!(part = R::NAME, "reloaded"),
            Err(error) => tracing::error!(part = R::NAME, error, "failed to reload; nothing was changed"),
        }
    }
}

/// Selects the reads to act on, so that each change is applied or logged once.
struct Changes<T> {
    handled: T,
    previous: T,
}

impl<T: Clone + PartialEq> Changes<T> {
    fn new(loaded: T) -> Self {
        Changes { handled: loaded.clone(), previous: loaded }
    }

    fn should_handle(&mut self, read: &T, is_requested: bool) -> bool {
        // The first half of a file can be valid, such as a user without its list of streams.
        let has_settled = *read == self.previous;
        self.previous = read.clone();
        let should_handle = is_requested || (has_settled && *read != self.handled);
        if should_handle {
            self.handled = read.clone();
        }
        should_handle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_a_change_once_after_it_settles() {
        let mut changes = Changes::new("old");
        let polls = ["old", "ne", "new", "new", "new"].map(|read| changes.should_handle(&read, false));
        assert_eq!(polls, [false, false, false, true, false]);
        assert!(changes.should_handle(&"newer", true));
        assert!(!changes.should_handle(&"newer", false));
    }
}
