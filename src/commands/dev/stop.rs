//! The requests to stop `rsc dev`: signals, and the end of `--seconds`.

use std::io;
use std::time::Duration;

use futures_util::FutureExt;
use rsc_process::signals::Signals;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep_until};

pub(super) struct StopRequests {
    signals: Signals,
    /// Tells SIGINT from the other `signals`.
    interrupts: unix::Signal,
    deadline: Option<Instant>,
}

impl StopRequests {
    pub(super) fn listen(time_limit: Option<Duration>) -> io::Result<Self> {
        Ok(StopRequests {
            signals: Signals::listen()?,
            interrupts: unix::signal(SignalKind::interrupt())?,
            deadline: time_limit.and_then(|limit| Instant::now().checked_add(limit)),
        })
    }

    /// Waits for the next request, and returns the signal that passes it on to a command.
    pub(super) async fn next(&mut self) -> Signal {
        tokio::select! {
            () = self.signals.next() => {}
            () = wait_for(self.deadline) => {}
        }
        // The time limit must not cut a shutdown short.
        self.deadline = None;
        let is_interrupt = self.interrupts.recv().now_or_never().is_some();
        if is_interrupt { Signal::INT } else { Signal::TERM }
    }
}

async fn wait_for(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
