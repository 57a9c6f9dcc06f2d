//! Stop signals: SIGINT, SIGTERM, and the SIGHUP of a closed terminal.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals within this interval count as one, because signalling a process group can deliver two.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// A debounced stream of stop signals.
pub struct Signals {
    kinds: [Signal; 3],
    stops_on_hangup: bool,
    last_received: Option<Instant>,
}

impl Signals {
    /// Installs handlers, replacing the default of terminating the process.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
        let [interrupt, terminate, hangup] = kinds.map(signal);
        Ok(Signals { kinds: [interrupt?, terminate?, hangup?], stops_on_hangup: true, last_received: None })
    }

    /// Like [`Self::listen`], but ignores SIGHUP unless the process uses a terminal.
    ///
    /// A supervisor sends SIGHUP to reload a service, and may not restart one that then exits cleanly.
    pub fn listen_as_service() -> io::Result<Self> {
        let uses_terminal = io::stdin().is_terminal() || io::stderr().is_terminal();
        Ok(Signals { stops_on_hangup: uses_terminal, ..Self::listen()? })
    }

    /// Waits for the next signal. SIGHUP can only be the first, so it never aborts a shutdown.
    pub async fn next(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.kinds;
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv() => {
                    if !self.stops_on_hangup || self.last_received.is_some() {
                        tracing::info!("ignoring SIGHUP");
                        continue;
                    }
                }
            }
            let now = Instant::now();
            if self.last_received.is_none_or(|last_received| now.duration_since(last_received) >= DEBOUNCE) {
                self.last_received = Some(now);
                return;
            }
        }
    }
}
