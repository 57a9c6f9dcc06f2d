//! Threads with connections of their own (ADR 0028). A command that crosses to another thread and its answer that comes back cost as much as the
//! command does; whoever sends thousands a second keeps its connections on its own thread.

use std::cell::RefCell;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::Handle;

static NEXT_THREAD_ID: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static LOCAL_RUNTIME: RefCell<Option<LocalRuntime>> = const { RefCell::new(None) };
}

/// A thread that keeps connections.
#[derive(Clone, Debug)]
pub(crate) struct LocalRuntime {
    /// No other thread of this process has it.
    pub(crate) thread_id: usize,
    pub(crate) runtime: Handle,
}

/// From now on what this thread sends through [`Lane::Work`](crate::Lane::Work) goes over connections that live on it, and end with
/// its runtime. Does nothing outside of a runtime.
pub fn use_thread_local_connections() {
    let Ok(runtime) = Handle::try_current() else { return };
    let local_runtime = LocalRuntime { thread_id: NEXT_THREAD_ID.fetch_add(1, Ordering::Relaxed), runtime };
    LOCAL_RUNTIME.with_borrow_mut(|slot| *slot = Some(local_runtime));
}

/// This thread, if it keeps connections.
pub(crate) fn local_runtime() -> Option<LocalRuntime> {
    LOCAL_RUNTIME.with_borrow(Clone::clone)
}
