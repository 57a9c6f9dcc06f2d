//! The runtime and queues of one process. A forked child gets its own.

use std::io::{self, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;

use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};

use crate::error::Failure;
use crate::exit::Exit;
use crate::metrics::Registry;

/// The head of a list with one element per generation of forks. Unlike a mutex, the list cannot be
/// inherited in a locked state.
static FIRST: OnceLock<Box<Process>> = OnceLock::new();

pub(crate) struct Process {
    pid: u32,
    /// Detects any `fork` of the C library, without the system call that comparing `pid` would need.
    forks: forkguard::Guard,
    /// Runs operations and callbacks. Each client has another thread for its heartbeats.
    pub(crate) runtime: Handle,
    /// The IDs of the operations that Python should poll again.
    pub(crate) woken: Channel<Vec<u64>>,
    /// Wakes the one Python thread that waits with `poll_directly`.
    pub(crate) direct: Notifier,
    pub(crate) logs: Channel<Logs>,
    pub(crate) metrics: Registry,
    pub(crate) exit: Exit,
    child: OnceLock<Box<Process>>,
}

impl Process {
    fn newest() -> Option<&'static Process> {
        std::iter::successors(FIRST.get(), |process| process.child.get()).last().map(Box::as_ref)
    }

    /// Returns the state of this process, if it has been created.
    pub(crate) fn current() -> Option<&'static Process> {
        Self::newest().filter(|process| process.is_current())
    }

    /// Returns the state of this process, and creates it on first use.
    pub(crate) fn get(_: Python<'_>) -> io::Result<&'static Process> {
        if let Some(process) = Self::current() {
            return Ok(process);
        }
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let process = Box::new(Process {
            pid: std::process::id(),
            forks: forkguard::Guard::try_new().map_err(io::Error::other)?,
            runtime: runtime.handle().clone(),
            woken: Channel::new()?,
            direct: Notifier::new()?,
            logs: Channel::new()?,
            metrics: Registry::default(),
            exit: Exit::default(),
            child: OnceLock::new(),
        });
        let thread = std::thread::Builder::new().name("rsc-python".to_owned());
        thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(Self::newest().map_or(&FIRST, |parent| &parent.child).get_or_init(|| process))
    }

    fn is_current(&self) -> bool {
        // A guard reports a fork only once, so the original must not be asked.
        !self.forks.clone().detected_fork()
    }

    /// Fails in a forked child, which has none of this process's threads.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.is_current() {
            return Ok(());
        }
        let message = format!(
            "this object belongs to process {} and cannot be used after fork; create a new one in the child process",
            self.pid
        );
        Err(Failure::new("ForkError", message))
    }
}

/// Returns the sockets that signal `take_woken`, `take_logs` and `poll_directly`.
#[pyfunction]
pub(crate) fn wakeup_sockets(py: Python<'_>) -> io::Result<(RawFd, RawFd, RawFd)> {
    let process = Process::get(py)?;
    Ok((process.woken.notifier.socket(), process.logs.notifier.socket(), process.direct.socket()))
}

/// A logger name, a `logging` level and the fields, which include `message`.
pub(crate) type LogEntry = (&'static str, u8, Vec<(&'static str, String)>);

/// The log events that Python has not taken yet.
#[derive(Default)]
pub(crate) struct Logs {
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) dropped: u64,
}

/// A socket that Python waits for.
pub(crate) struct Notifier {
    reader: UnixStream,
    writer: UnixStream,
}

impl Notifier {
    fn new() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        writer.set_nonblocking(true)?;
        Ok(Notifier { reader, writer })
    }

    fn socket(&self) -> RawFd {
        self.reader.as_raw_fd()
    }

    /// Makes the socket readable.
    pub(crate) fn notify(&self) {
        // If the socket is full, it is readable already.
        let _ = (&self.writer).write(&[0]);
    }
}

/// Data for Python, and a socket that becomes readable when there is some.
pub(crate) struct Channel<T> {
    contents: Mutex<Option<T>>,
    notifier: Notifier,
}

impl<T: Default> Channel<T> {
    fn new() -> io::Result<Self> {
        Ok(Channel { contents: Mutex::new(None), notifier: Notifier::new()? })
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut T)) {
        let mut contents = self.contents.lock();
        let was_empty = contents.is_none();
        change(contents.get_or_insert_default());
        drop(contents);
        if was_empty {
            self.notifier.notify();
        }
    }

    pub(crate) fn take(&self) -> T {
        self.contents.lock().take().unwrap_or_default()
    }
}

/// A value that a forked child can neither use nor drop, because both may need locks or threads
/// of the parent.
pub(crate) struct Local<T> {
    pub(crate) process: &'static Process,
    /// Taken on drop.
    value: Option<T>,
}

impl<T> Local<T> {
    pub(crate) fn new(process: &'static Process, value: T) -> Self {
        Local { process, value: Some(value) }
    }

    pub(crate) fn get(&self) -> Result<&T, Failure> {
        self.process.check()?;
        self.value.as_ref().ok_or_else(Failure::internal)
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if !self.process.is_current() {
            std::mem::forget(self.value.take());
        }
    }
}
