//! Stop signals for interactive commands: SIGINT, SIGTERM and SIGHUP.

use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals within this interval count as one, because signalling a process group can deliver two.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// A debounced stream of stop signals.
pub struct Signals {
    kinds: [Signal; 3],
    last_received: Option<Instant>,
}

impl Signals {
    /// Installs handlers, replacing the default of terminating the process.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn listen() -> std::io::Result<Self> {
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
        let [interrupt, terminate, hangup] = kinds.map(signal);
        Ok(Signals { kinds: [interrupt?, terminate?, hangup?], last_received: None })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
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
