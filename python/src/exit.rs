//! Releases the shards of handlers that are still running when the interpreter exits.
//!
//! A thread cannot be cancelled, so its shard has to stay with this process for as long as it may
//! run. That includes the time of the `atexit` handlers. Only when the interpreter destroys its
//! modules can no other thread execute Python code again.

use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use pyo3::prelude::*;
use rsc_client::consumer::Interrupted;
use tokio::sync::watch;

use crate::batch::Work;
use crate::process::Process;

/// How long the exit waits for the consumers to leave their groups.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The batches and consumers that the exit of a process has to end.
#[derive(Default)]
pub(crate) struct Exit {
    /// All batches that may be unsettled.
    batches: Mutex<Vec<Weak<Mutex<Option<Work>>>>>,
    has_python_ended: watch::Sender<bool>,
}

/// Delays the exit, by up to [`LEAVE_TIMEOUT`], until it is dropped.
pub(crate) struct ExitDelay(watch::Receiver<bool>);

impl ExitDelay {
    /// Waits until no handler or callback can run any more.
    pub(crate) async fn python_ended(mut self) {
        let _ = self.0.wait_for(|has_ended| *has_ended).await;
    }
}

impl Exit {
    /// Has the exit cancel `batch`, unless it is settled by then.
    pub(crate) fn add_batch(&self, batch: &Arc<Mutex<Option<Work>>>) {
        let mut batches = self.batches.lock();
        if batches.len() == batches.capacity() {
            batches.retain(|batch| batch.strong_count() > 0);
            // The free space spreads the cost of the next pass over as many calls.
            let remaining = batches.len();
            batches.reserve(remaining);
        }
        batches.push(Arc::downgrade(batch));
    }

    pub(crate) fn delay(&self) -> ExitDelay {
        ExitDelay(self.has_python_ended.subscribe())
    }

    async fn release_shards(&self) {
        self.has_python_ended.send_replace(true);
        let batches = std::mem::take(&mut *self.batches.lock());
        for batch in batches.iter().filter_map(Weak::upgrade) {
            let unsettled = batch.lock().take();
            if let Some(work) = unsettled {
                work.end(Err(Interrupted::Cancelled.into()));
            }
        }
        self.has_python_ended.closed().await;
    }
}

/// Releases the shards when it is destroyed, which blocks. Only the interpreter's exit may destroy it.
#[pyclass(frozen, module = "rsc._native")]
pub(crate) struct Finalizer;

#[pymethods]
impl Finalizer {
    #[new]
    fn new() -> Self {
        Finalizer
    }
}

impl Drop for Finalizer {
    fn drop(&mut self) {
        let Some(process) = Process::current() else { return };
        let (sender, released) = mpsc::channel();
        process.runtime.spawn(async move {
            process.exit.release_shards().await;
            let _ = sender.send(());
        });
        let _ = released.recv_timeout(LEAVE_TIMEOUT);
    }
}
