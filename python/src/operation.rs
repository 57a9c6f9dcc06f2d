//! A Rust future that Python polls, and whose result it collects.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use tokio::task::AbortHandle;

use crate::error::Failure;
use crate::process::{Local, Process};

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// A result that Python's thread converts when it collects it.
type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// A value that a Rust thread can create and Python can receive.
pub(crate) trait Value: for<'py> IntoPyObject<'py> + Send + 'static {}

impl<T: for<'py> IntoPyObject<'py> + Send + 'static> Value for T {}

fn output(result: Result<impl Value, Failure>) -> Output {
    Box::new(move |py| result?.into_py_any(py))
}

#[pyclass(frozen, generic, module = "rsc._native")]
pub(crate) struct Operation {
    /// Appears in `take_woken` when the operation needs another `poll`.
    #[pyo3(get)]
    id: u64,
    state: Local<Mutex<State>>,
}

enum State {
    Running(Pin<Box<dyn Future<Output = Output> + Send>>),
    Done(Output),
    Taken,
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Tells Python to poll an operation again.
enum Wakeup {
    /// Through the Python thread that wakes any number of threads and tasks.
    Relayed { process: &'static Process, id: u64 },
    /// Through the socket that the waiting thread reads itself.
    Direct(&'static Process),
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        match *self {
            Wakeup::Relayed { process, id } => process.woken.update(|ids| ids.push(id)),
            Wakeup::Direct(process) => process.direct.notify(),
        }
    }
}

impl Operation {
    fn new(process: &'static Process, state: State) -> Self {
        Operation {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            state: Local::new(process, Mutex::new(state)),
        }
    }

    /// Runs `future` on the process's runtime, where it proceeds whatever Python does.
    pub(crate) fn spawn<T: Value>(
        process: &'static Process,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self {
        let task = process.runtime.spawn(future);
        let abort = AbortOnDrop(task.abort_handle());
        let joined = async move {
            let _abort = abort;
            output(task.await.unwrap_or_else(|_| Err(Failure::internal())))
        };
        Self::new(process, State::Running(Box::pin(joined)))
    }

    /// Like [`Self::spawn`], but avoids the thread switches if `future` is ready immediately.
    pub(crate) fn poll_or_spawn<T: Value>(
        process: &'static Process,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self {
        let mut future = Box::pin(future);
        match poll_once(process, future.as_mut(), Waker::noop()) {
            Poll::Ready(result) => Self::new(process, State::Done(output(result))),
            Poll::Pending => Self::spawn(process, future),
        }
    }

    /// Starts `future` on the calling thread, and leaves the further polls to Python.
    ///
    /// This saves two thread switches. Nothing else may wait for `future`, because Python can be late.
    pub(crate) fn without_task<T: Value>(
        process: &'static Process,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self {
        let mut future = Box::pin(async move { output(future.await) });
        match poll_once(process, future.as_mut(), Waker::noop()) {
            Poll::Ready(output) => Self::new(process, State::Done(output)),
            Poll::Pending => Self::new(process, State::Running(future)),
        }
    }

    fn poll_with(&self, wakeup: Wakeup) -> Result<bool, Failure> {
        let mut state = self.state.get()?.lock();
        let State::Running(future) = &mut *state else { return Ok(true) };
        let waker = Waker::from(Arc::new(wakeup));
        let Poll::Ready(output) = poll_once(self.state.process, future.as_mut(), &waker) else {
            return Ok(false);
        };
        *state = State::Done(output);
        Ok(true)
    }

    fn take(&self) -> Result<State, Failure> {
        Ok(std::mem::replace(&mut *self.state.get()?.lock(), State::Taken))
    }
}

/// Polls `future` on the calling thread, with the timers of the process's runtime.
fn poll_once<F: Future + ?Sized>(process: &Process, future: Pin<&mut F>, waker: &Waker) -> Poll<F::Output> {
    let _context = process.runtime.enter();
    future.poll(&mut Context::from_waker(waker))
}

#[pymethods]
impl Operation {
    fn poll(&self) -> Result<bool, Failure> {
        self.poll_with(Wakeup::Relayed { process: self.state.process, id: self.id })
    }

    fn poll_directly(&self) -> Result<bool, Failure> {
        self.poll_with(Wakeup::Direct(self.state.process))
    }

    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let State::Done(output) = self.take()? else { return Err(Failure::internal().into()) };
        output(py)
    }

    fn cancel(&self) {
        let _ = self.take();
    }
}

/// Returns the IDs of the operations that have been woken since the last call.
#[pyfunction]
pub(crate) fn take_woken() -> Vec<u64> {
    Process::current().map(|process| process.woken.take()).unwrap_or_default()
}
