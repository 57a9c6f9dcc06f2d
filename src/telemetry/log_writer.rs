//! Lines on their way to standard error, which may be a pipe that nobody reads.
//!
//! Nothing of this process waits for its reader: a thread of its own writes, and alone is held up. So many lines as [`MOST_WAITING`] wait for it; what
//! comes beyond that is dropped and counted. At the end the reader is waited for, as long as it takes anything ([`flush`]).

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::MakeWriter;

/// Lines that wait at most: some megabytes.
const QUEUE_CAPACITY: usize = 32_768;
/// How long, at the end, a reader may take nothing.
const FLUSH_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The same, once it has taken nothing for so long.
const STALLED_WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a reader that takes something is waited for at the end.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The one way to standard error.
static QUEUE: OnceLock<LogQueue> = OnceLock::new();

struct LogQueue {
    submitted: AtomicU64,
    /// Lines that standard error refused: it is closed, or its disk is full.
    failed: AtomicU64,
    dropped: ErrorCounter,
    /// Lines that were written, or failed.
    done: Mutex<u64>,
    progress: Condvar,
    /// Kept, and never dropped: with a full queue that would write to standard output.
    _worker: WorkerGuard,
}

impl LogQueue {
    fn lost(&self) -> u64 {
        self.dropped.dropped_lines() as u64 + self.failed.load(Ordering::Relaxed)
    }

    /// Lines that are not done, when so many are.
    fn pending(&self, done: u64) -> u64 {
        let dropped = self.dropped.dropped_lines() as u64;
        self.submitted.load(Ordering::Acquire).saturating_sub(dropped.saturating_add(done))
    }
}

/// Hands lines over; made for each of them.
#[derive(Clone)]
pub(crate) struct LogWriter(NonBlocking);

impl LogWriter {
    /// The way to standard error, from now on; once in a process.
    ///
    /// # Errors
    /// When there is one already.
    pub(crate) fn start() -> anyhow::Result<Self> {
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
        QUEUE.set(queue).map_err(|_| anyhow::anyhow!("logging has been started already"))?;
        Ok(LogWriter(lines))
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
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

/// The end of the way, used by its thread alone.
struct StderrSink;

impl Write for StderrSink {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = io::stderr().write_all(line);
        if let Some(queue) = QUEUE.get() {
            queue.failed.fetch_add(u64::from(written.is_err()), Ordering::Relaxed);
            *queue.done.lock().unwrap_or_else(PoisonError::into_inner) += 1;
            queue.progress.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Log lines that were lost so far: dropped because nobody read standard error, or refused by it.
pub(crate) fn lost() -> u64 {
    QUEUE.get().map_or(0, LogQueue::lost)
}

/// Waits until every line is out. `false`: the reader took nothing for [`PATIENCE`], or was not done after [`MOST_PATIENCE`]. To be called before every
/// end of the process.
pub(crate) fn flush() -> bool {
    let Some(queue) = QUEUE.get() else { return true };
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let mut done = queue.done.lock().unwrap_or_else(PoisonError::into_inner);
    while queue.pending(*done) > 0 {
        let before = *done;
        let waited =
            queue.progress.wait_timeout(done, FLUSH_IDLE_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
        done = waited.0;
        if (waited.1.timed_out() && *done == before) || Instant::now() > deadline {
            return false;
        }
    }
    true
}

/// Writes to standard error what belongs to no log, behind all lines of the log. Does not wait for a reader that takes nothing.
pub(crate) fn print_line(text: &str) {
    let timeout = if flush() { FLUSH_IDLE_TIMEOUT } else { STALLED_WRITE_TIMEOUT };
    let (sender, written) = mpsc::channel();
    let text = format!("{text}\n");
    let thread_text = text.clone();
    // It ends with the process, which does not wait for it.
    let writing = std::thread::Builder::new().name("rsc-say".to_owned()).spawn(move || {
        let _ = sender.send(io::stderr().write_all(thread_text.as_bytes()));
    });
    // When even this fails, the exit code remains.
    let _ = match writing {
        Ok(_) => written.recv_timeout(timeout).unwrap_or(Ok(())),
        Err(_) => io::stderr().write_all(text.as_bytes()),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_log_there_is_nothing_to_wait_for() {
        assert!(flush());
        assert_eq!(lost(), 0);
    }
}
