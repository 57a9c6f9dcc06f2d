//! A Rust future whose result Python collects.

use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use tokio::sync::oneshot;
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
    /// Appears in `take_completed` when the operation ends. Zero if it never had to wait.
    #[pyo3(get)]
    id: u64,
    state: Local<Mutex<State>>,
}

enum State {
    Running(oneshot::Receiver<Output>, #[expect(dead_code, reason = "acts on drop")] AbortOnDrop),
    Done(Output),
    Taken,
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Wakes Python when a task ends, even if it panics.
struct Completion {
    process: &'static Process,
    id: u64,
    sender: Option<oneshot::Sender<Output>>,
    output: Option<Output>,
}

impl Completion {
    fn finish(mut self, output: Output) {
        self.output = Some(output);
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        let output = self.output.take().unwrap_or_else(|| output(Err::<bool, _>(Failure::internal())));
        if self.sender.take().is_some_and(|sender| sender.send(output).is_ok()) {
            self.process.completed.update(|ids| ids.push(self.id));
        }
    }
}

impl Operation {
    /// Runs `future` on the process's runtime. Operations start in the order they are spawned.
    pub(crate) fn spawn<T: Value>(
        process: &'static Process,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self {
        let (id, (sender, receiver)) = (NEXT_ID.fetch_add(1, Ordering::Relaxed), oneshot::channel());
        let completion = Completion { process, id, sender: Some(sender), output: None };
        let task = process.runtime.spawn(async move {
            let result = future.await;
            completion.finish(output(result));
        });
        let state = State::Running(receiver, AbortOnDrop(task.abort_handle()));
        Operation { id, state: Local::new(process, Mutex::new(state)) }
    }

    /// Like [`Self::spawn`], but avoids the thread switches if `future` is ready immediately.
    pub(crate) fn poll_or_spawn<T: Value>(
        process: &'static Process,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self {
        let (mut future, _context) = (Box::pin(future), process.runtime.enter());
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => {
                Operation { id: 0, state: Local::new(process, Mutex::new(State::Done(output(result)))) }
            }
            Poll::Pending => Self::spawn(process, future),
        }
    }

    fn take(&self) -> Result<State, Failure> {
        Ok(std::mem::replace(&mut *self.state.get()?.lock(), State::Taken))
    }
}

#[pymethods]
impl Operation {
    fn is_done(&self) -> Result<bool, Failure> {
        let mut state = self.state.get()?.lock();
        if let State::Running(receiver, _) = &mut *state
            && let Ok(output) = receiver.try_recv()
        {
            *state = State::Done(output);
        }
        Ok(!matches!(*state, State::Running(..)))
    }

    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let State::Done(output) = self.take()? else { return Err(Failure::internal().into()) };
        output(py)
    }

    fn cancel(&self) {
        let _ = self.take();
    }
}

/// Returns the IDs of the operations that have ended since the last call.
#[pyfunction]
pub(crate) fn take_completed() -> Vec<u64> {
    Process::current().map(|process| process.completed.take()).unwrap_or_default()
}
