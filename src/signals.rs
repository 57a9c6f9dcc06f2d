//! Ctrl-C, `SIGTERM`, and the terminal that goes away.

use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Two signals within this time are one: whoever ends a whole group of processes tells each of them twice.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// What asks this process to end.
pub(crate) struct Signals {
    kinds: [Signal; 3],
    /// When the last one was taken.
    last_received: Option<Instant>,
}

impl Signals {
    /// From now on a signal no longer ends the process by itself.
    ///
    /// # Errors
    /// When signals cannot be listened for.
    pub(crate) fn listen() -> std::io::Result<Self> {
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
        let [interrupt, terminate, hangup] = kinds.map(signal);
        Ok(Signals { kinds: [interrupt?, terminate?, hangup?], last_received: None })
    }

    /// Resolves when somebody asks.
    pub(crate) async fn next(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.kinds;
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv() => {}
            }
            let now = Instant::now();
            if self.last_received.is_none_or(|last_received| now.duration_since(last_received) >= DEBOUNCE) {
                self.last_received = Some(now);
                return;
            }
        }
    }
}
