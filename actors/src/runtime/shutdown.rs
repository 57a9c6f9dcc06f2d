//! Graceful shutdown (protocol: "Shutdown").

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Publishes the supervisor's terminating mode, so that a request can check it without a message.
///
/// It also tracks the work that must finish before the process exits; actix does not wait for arbiters.
#[derive(Debug, Default)]
pub struct Shutdown {
    tasks: TaskTracker,
    signal: CancellationToken,
}

impl Shutdown {
    /// Starts the shutdown, which is the supervisor's job. Returns `false` if it had already started.
    pub(crate) fn start(&self) -> bool {
        let is_first = self.tasks.close();
        self.signal.cancel();
        is_first
    }

    /// Returns whether the shutdown has started.
    pub fn is_terminating(&self) -> bool {
        self.tasks.is_closed()
    }

    /// Resolves when the shutdown starts.
    pub fn terminating(&self) -> impl Future<Output = ()> + use<> {
        self.signal.clone().cancelled_owned()
    }

    /// Delays the end of the shutdown until the returned guard is dropped.
    pub(crate) fn guard(&self) -> TaskTrackerToken {
        self.tasks.token()
    }

    /// Returns a guard for new work, or `None` if the shutdown has started.
    pub fn try_guard(&self) -> Option<TaskTrackerToken> {
        // Take the guard first, so that a shutdown starting after the check waits for it.
        let guard = self.guard();
        (!self.is_terminating()).then_some(guard)
    }

    /// Resolves when the shutdown has started and all guards are dropped.
    pub(crate) fn finished(&self) -> impl Future<Output = ()> + use<> {
        let tasks = self.tasks.clone();
        async move { tasks.wait().await }
    }

    /// Returns the number of guards that have not been dropped.
    pub(crate) fn unfinished(&self) -> usize {
        self.tasks.len()
    }
}
