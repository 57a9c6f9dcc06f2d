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
            Threads::Dedicated => Thread::Dedicated(Arbiter::new()),
            Threads::Current => Thread::Current(Arbiter::current()),
        }
    }

    /// Like [`Self::start`], but a dedicated thread gets its own connection to Redis.
    ///
    /// Round trips dominate a transaction's cost, so this avoids a thread switch for each.
    pub(super) fn start_with_connection(threads: Threads) -> Self {
        let thread = Self::start(threads);
        if let Thread::Dedicated(arbiter) = &thread {
            arbiter.spawn_fn(rsc_store::use_thread_local_connections);
        }
        thread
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
