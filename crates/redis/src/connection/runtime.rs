//! Thread-local connections (ADR 0028).
//!
//! Passing a command to the I/O thread and back costs about as much as the command itself, so busy
//! threads drive their own connections.

use std::cell::RefCell;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::Handle;

static NEXT_THREAD_ID: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static LOCAL_RUNTIME: RefCell<Option<LocalRuntime>> = const { RefCell::new(None) };
}

/// The runtime of a thread that drives its own connections.
#[derive(Clone, Debug)]
pub(crate) struct LocalRuntime {
    /// Unique within the process.
    pub(crate) thread_id: usize,
    pub(crate) runtime: Handle,
}

/// Gives the calling thread its own [default](crate::ConnectionRole::Default) connections.
///
/// They close when the thread's runtime stops. Has no effect outside a tokio runtime.
pub fn use_thread_local_connections() {
    let Ok(runtime) = Handle::try_current() else { return };
    let local_runtime = LocalRuntime { thread_id: NEXT_THREAD_ID.fetch_add(1, Ordering::Relaxed), runtime };
    LOCAL_RUNTIME.with_borrow_mut(|slot| *slot = Some(local_runtime));
}

/// Returns the calling thread's runtime if it uses thread-local connections.
pub(crate) fn local_runtime() -> Option<LocalRuntime> {
    LOCAL_RUNTIME.with_borrow(Clone::clone)
}
