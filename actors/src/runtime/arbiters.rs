//! The fixed thread pool that runs actors and background tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use actix_rt::ArbiterHandle;

use super::threads::{Thread, Threads};
use super::watchdog::{Watchdog, monitor_arbiter};

/// A pool of actix arbiters (single-threaded runtimes). Dropping it stops them.
pub struct ArbiterPool {
    arbiters: Vec<Thread>,
    next: AtomicUsize,
}

impl ArbiterPool {
    /// Starts `count` arbiters, at least one, monitored by `watchdog`. Requires a running actix
    /// system.
    pub(crate) fn start(threads: Threads, count: usize, watchdog: &Arc<Watchdog>) -> Self {
        let arbiters: Vec<Thread> =
            (0..count.max(1)).map(|_| Thread::start_with_connection(threads)).collect();
        for (worker, arbiter) in arbiters.iter().enumerate() {
            arbiter.handle().spawn(monitor_arbiter(Arc::clone(watchdog), worker));
        }
        ArbiterPool { arbiters, next: AtomicUsize::new(0) }
    }

    /// Returns the next arbiter index, round robin.
    pub(crate) fn next(&self) -> usize {
        self.next.fetch_add(1, Ordering::Relaxed) % self.arbiters.len()
    }

    /// Returns the arbiter at `worker` modulo the pool size.
    pub fn arbiter(&self, worker: usize) -> ArbiterHandle {
        self.arbiters[worker % self.arbiters.len()].handle()
    }

    /// Runs a detached task on the next arbiter.
    pub fn spawn<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.arbiter(self.next()).spawn(future);
    }
}
