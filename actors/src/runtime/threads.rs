//! Chooses the threads that the actors and the background work run on.

use actix::Arbiter;
use actix_rt::ArbiterHandle;

/// Where the actors and the background work run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threads {
    /// On threads of their own.
    Dedicated,
    /// On the caller's thread. Each thread has its own tokio clock, so a test that pauses it needs this.
    Current,
}

/// An actix arbiter: a thread with a single-threaded runtime. Dropping a dedicated one stops it.
pub(super) enum Thread {
    Dedicated(Arbiter),
    Current(ArbiterHandle),
}

impl Thread {
    /// Requires a running actix system.
    pub(super) fn start(threads: Threads) -> Self {
        match threads {
            Threads::Dedicated => {
                let arbiter = Arbiter::new();
                // Round trips dominate a transaction's cost, so avoid a thread switch for each.
                arbiter.spawn_fn(rsc_store::use_thread_local_connections);
                Thread::Dedicated(arbiter)
            }
            Threads::Current => Thread::Current(Arbiter::current()),
        }
    }

    pub(super) fn handle(&self) -> ArbiterHandle {
        match self {
            Thread::Dedicated(arbiter) => arbiter.handle(),
            Thread::Current(handle) => handle.clone(),
        }
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        if let Thread::Dedicated(arbiter) = self {
            let _was_running = arbiter.stop();
        }
    }
}
