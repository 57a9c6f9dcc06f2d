//! A non-blocking log writer for standard error.
//!
//! Standard error may be a pipe that is never read, so only a dedicated thread writes to it. Lines
//! beyond `QUEUE_CAPACITY` are dropped and counted. Call [`flush`] before exiting.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{OnceLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

use crate::escape::{escaped_lines, json_escaped};

/// In lines; amounts to a few megabytes.
const QUEUE_CAPACITY: usize = 32_768;
/// How long [`flush`] waits without progress.
const FLUSH_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long [`print_line`] waits after a flush has already timed out.
const STALLED_WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// Total time limit of [`flush`].
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

struct LogQueue {
    submitted: AtomicU64,
    /// Lines whose write failed, for example on a closed pipe or a full disk.
    failed: AtomicU64,
    dropped: ErrorCounter,
    /// Lines that were written, or failed.
    done: Mutex<u64>,
    progress: Condvar,
    /// Never dropped: with a full queue, its destructor prints to standard output.
    _worker: WorkerGuard,
}

impl LogQueue {
    fn lost(&self) -> u64 {
        self.dropped.dropped_lines() as u64 + self.failed.load(Ordering::Relaxed)
    }

    /// Returns the number of queued lines, given the current value of `done`.
    fn pending(&self, done: u64) -> u64 {
        let dropped = self.dropped.dropped_lines() as u64;
        self.submitted.load(Ordering::Acquire).saturating_sub(dropped.saturating_add(done))
    }
}

/// A handle that enqueues log lines.
#[derive(Clone)]
pub struct LogWriter(NonBlocking);

impl LogWriter {
    /// Starts the writer thread.
    ///
    /// # Errors
    /// Fails if called twice.
    pub fn start() -> anyhow::Result<Self> {
        let builder = NonBlockingBuilder::default()
            .buffered_lines_limit(QUEUE_CAPACITY)
            .lossy(true)
            .thread_name("rsc-stderr");
        let (lines, worker) = builder.finish(StderrSink);
        let queue = LogQueue {
            submitted: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            dropped: lines.error_counter(),
            done: Mutex::new(0),
            progress: Condvar::new(),
            _worker: worker,
        };
        QUEUE.set(queue).map_err(|_| anyhow::anyhow!("logging is already initialized"))?;
        Ok(LogWriter(lines))
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(queue) = QUEUE.get() {
            queue.submitted.fetch_add(1, Ordering::Release);
        }
        self.0.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Escapes the control characters that JSON allows in a log line. Each write must be a whole line.
pub struct JsonLines(pub LogWriter);

impl Write for JsonLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write_all(json_escaped(&String::from_utf8_lossy(line)).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The blocking sink used by the writer thread.
struct StderrSink;

impl Write for StderrSink {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = io::stderr().write_all(line);
        if let Some(queue) = QUEUE.get() {
            queue.failed.fetch_add(u64::from(written.is_err()), Ordering::Relaxed);
            *queue.done.lock() += 1;
            queue.progress.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the number of lines that were dropped or failed to be written.
pub fn lost() -> u64 {
    QUEUE.get().map_or(0, LogQueue::lost)
}

/// Waits for all queued lines to be written. Returns `false` on timeout.
pub fn flush() -> bool {
    let Some(queue) = QUEUE.get() else { return true };
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let mut done = queue.done.lock();
    while queue.pending(*done) > 0 {
        let before = *done;
        let waited = queue.progress.wait_for(&mut done, FLUSH_IDLE_TIMEOUT);
        if (waited.timed_out() && *done == before) || Instant::now() > deadline {
            return false;
        }
    }
    true
}

/// Prints a plain line to standard error after all queued log lines, without blocking indefinitely.
pub fn print_line(text: &str) {
    let timeout = if flush() { FLUSH_IDLE_TIMEOUT } else { STALLED_WRITE_TIMEOUT };
    let (sender, written) = mpsc::channel();
    let text = escaped_lines(text) + "\n";
    let thread_text = text.clone();
    // The thread is detached, so a blocked write does not prevent exit.
    let writing = std::thread::Builder::new().name("rsc-print".to_owned()).spawn(move || {
        let _ = sender.send(io::stderr().write_all(thread_text.as_bytes()));
    });
    // There is nowhere left to report a failure.
    let _ = match writing {
        Ok(_) => written.recv_timeout(timeout).unwrap_or(Ok(())),
        Err(_) => io::stderr().write_all(text.as_bytes()),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_succeeds_before_start() {
        assert!(flush());
        assert_eq!(lost(), 0);
    }
}
