//! The runtimes that drive connections: a shared I/O thread, or the calling thread.
//!
//! Passing a command to the I/O thread and back costs two thread switches, so busy threads drive
//! their own connections.

use std::cell::RefCell;
use std::io;
use std::panic::catch_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::{Builder, Handle, Runtime};

use crate::error::SettingsError;

/// The dedicated runtime that drives shared connections.
///
/// A connection driven by its first caller's runtime would stall while that caller is busy, and
/// would close when that runtime stops, even with another thread's commit in flight.
#[derive(Debug)]
pub struct IoRuntime {
    /// Taken on drop.
    runtime: Option<Runtime>,
    handle: Handle,
}

impl IoRuntime {
    /// Starts a runtime whose one thread has this name.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(thread_name: &str) -> Result<Self, SettingsError> {
        let build =
            || Builder::new_multi_thread().worker_threads(1).thread_name(thread_name).enable_all().build();
        // tokio panics if it cannot start the thread.
        let runtime = catch_unwind(build)
            .unwrap_or_else(|_| {
                Err(io::Error::other("the process has reached its limit on threads or memory"))
            })
            .map_err(|error| SettingsError::Thread(Arc::new(error)))?;
        Ok(IoRuntime { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// Returns a handle to the runtime. Tasks on it send commands without changing threads.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for IoRuntime {
    fn drop(&mut self) {
        // A blocking shutdown would panic in an async context.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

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
