//! The `--log` output: one JSON object per line.
//!
//! The output can block, for example on a pipe to `less` or an unopened FIFO. A dedicated thread
//! writes it, so only the tasks with a line to log have to wait. During shutdown, a write fails if
//! it makes no progress for [`STALL_TIMEOUT`].

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};

use crate::args::UsageError;
use crate::escape::json_escaped;

const QUEUE_CAPACITY: usize = 256;
/// `PIPE_BUF` on Linux. Writes of this size are atomic, and small enough to detect slow progress.
const PIPE_CHUNK_SIZE: usize = 4_096;
/// During a shutdown, a write fails after this long without progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the log's writer thread.
pub struct DeliveryLog {
    writes: Option<mpsc::Sender<Job>>,
    state: Arc<State>,
}

/// A write request.
struct Job {
    text: Vec<u8>,
    written: oneshot::Sender<Result<(), LogError>>,
}

/// State shared with the writer thread.
#[derive(Default)]
struct State {
    chunks_written: watch::Sender<u64>,
    is_shutting_down: watch::Sender<bool>,
    /// The first error. Nothing is written after it.
    error: watch::Sender<Option<LogError>>,
}

/// A partition key, logged as text or, if it is not UTF-8, as base64.
#[derive(Serialize)]
pub enum Key<'a> {
    /// A key that is valid UTF-8.
    #[serde(rename = "key")]
    Text(&'a str),
    /// Any other key, in base64.
    #[serde(rename = "keyBase64")]
    Bytes(String),
}

impl<'a> Key<'a> {
    /// Chooses the form in which `key` is logged.
    pub fn new(key: &'a [u8]) -> Self {
        match std::str::from_utf8(key) {
            Ok(text) => Key::Text(text),
            Err(_) => Key::Bytes(BASE64_STANDARD.encode(key)),
        }
    }
}

/// An error that leaves the log incomplete.
#[derive(Clone, Debug, Error)]
pub enum LogError {
    /// A write has failed.
    #[error("--log output is incomplete: {0}")]
    Failed(Arc<io::Error>),
    /// A write has made no progress for [`STALL_TIMEOUT`].
    #[error(
        "--log output is incomplete: the reader stalled for {} s during shutdown",
        STALL_TIMEOUT.as_secs()
    )]
    Stalled,
}

impl DeliveryLog {
    /// Opens `path` for appending. `-` is standard output and `None` disables the log.
    ///
    /// Opening a FIFO waits until it has a reader.
    pub async fn open(path: Option<&Path>) -> Result<Self, UsageError> {
        let state = Arc::<State>::default();
        let Some(path) = path else { return Ok(DeliveryLog { writes: None, state }) };
        let (writes, jobs) = mpsc::channel(QUEUE_CAPACITY);
        let (sender, opened) = oneshot::channel();
        let path = path.to_owned();
        let writer_state = Arc::clone(&state);
        // The thread is detached, so it cannot delay process exit.
        std::thread::Builder::new()
            .name("rsc-log".to_owned())
            .spawn(move || match open(&path) {
                Ok(file) => {
                    let _ = sender.send(Ok(()));
                    writer_state.run_writer(file, jobs);
                }
                Err(reason) => {
                    let _ = sender.send(Err(UsageError::new(format!("--log {}: {reason}", path.display()))));
                }
            })
            .map_err(|error| UsageError::new(format!("--log: failed to spawn the writer thread: {error}")))?;
        opened
            .await
            .unwrap_or_else(|_| Err(UsageError::new("--log: the writer thread exited".to_owned())))?;
        Ok(DeliveryLog { writes: Some(writes), state })
    }

    /// Returns whether lines are written, and therefore worth building.
    pub fn is_enabled(&self) -> bool {
        self.writes.is_some()
    }

    /// Writes one line, like [`Self::write_all`].
    pub async fn write(&self, line: &impl Serialize) -> Result<(), LogError> {
        self.write_all(std::slice::from_ref(line)).await
    }

    /// Writes lines and waits until the OS has them, so that they survive a `kill -9`.
    pub async fn write_all(&self, lines: &[impl Serialize]) -> Result<(), LogError> {
        let Some(writes) = &self.writes else { return Ok(()) };
        let mut text = Vec::new();
        for line in lines {
            let json = serde_json::to_string(line)
                .map_err(|error| self.state.fail(LogError::Failed(Arc::new(error.into()))))?;
            text.extend_from_slice(json_escaped(&json).as_bytes());
            text.push(b'\n');
        }
        let (written, outcome) = oneshot::channel();
        let writing = async {
            let ended = || self.state.error_or(LogError::Failed(Arc::new(io::ErrorKind::BrokenPipe.into())));
            writes.send(Job { text, written }).await.map_err(|_| ended())?;
            outcome.await.map_err(|_| ended())?
        };
        tokio::select! {
            biased;
            written = writing => written,
            error = self.state.failed_or_stalled() => Err(error),
        }
    }

    /// Enables [`STALL_TIMEOUT`].
    pub fn begin_shutdown(&self) {
        self.state.is_shutting_down.send_replace(true);
    }

    /// Waits until a write fails.
    pub async fn failed(&self) -> LogError {
        self.state.failed().await
    }

    /// Returns the first error, if a write has failed.
    pub fn error(&self) -> Option<LogError> {
        self.state.error.borrow().clone()
    }
}

fn open(path: &Path) -> io::Result<File> {
    if path == Path::new("-") {
        let cloned = io::stdout().as_fd().try_clone_to_owned();
        let file = File::from(cloned?);
        return if was_closed_at_startup(&file) {
            Err(io::Error::other("standard output is closed"))
        } else {
            Ok(file)
        };
    }
    OpenOptions::new().create(true).append(true).open(path)
}

/// Detects a standard output that was closed at startup. The Rust runtime replaces it with
/// `/dev/null` opened read-write, whereas a shell's `>/dev/null` is write-only.
fn was_closed_at_startup(file: &File) -> bool {
    let (Ok(null), Ok(output)) = (std::fs::metadata("/dev/null"), file.metadata()) else { return false };
    // Files that are not devices have the device number 0.
    let is_null = null.rdev() != 0 && output.rdev() == null.rdev();
    is_null && rustix::fs::fcntl_getfl(file).is_ok_and(|flags| flags.contains(rustix::fs::OFlags::RDWR))
}

/// Regular files get a single write, so that lines appended by several processes do not interleave.
fn chunk_size(file: &File) -> usize {
    match file.metadata() {
        Ok(metadata) if metadata.is_file() => usize::MAX,
        _ => PIPE_CHUNK_SIZE,
    }
}

impl State {
    /// Runs the writer thread until the channel closes or a write fails.
    fn run_writer(&self, mut file: File, mut jobs: mpsc::Receiver<Job>) {
        let size = chunk_size(&file);
        while let Some(Job { text, written }) = jobs.blocking_recv() {
            for chunk in text.chunks(size) {
                if let Err(error) = file.write_all(chunk) {
                    let _ = written.send(Err(self.fail(LogError::Failed(Arc::new(error)))));
                    return;
                }
                self.chunks_written
                    .send_modify(|chunks_written| *chunks_written = chunks_written.wrapping_add(1));
                // The write has already been reported as stalled, so do not complete it.
                if self.error.borrow().is_some() {
                    return;
                }
            }
            let _ = written.send(Ok(()));
        }
    }

    /// Records an error unless there already is one, and returns the first.
    fn fail(&self, reason: LogError) -> LogError {
        self.error.send_if_modified(|error| {
            let is_first = error.is_none();
            error.get_or_insert_with(|| reason.clone());
            is_first
        });
        self.error_or(reason)
    }

    fn error_or(&self, otherwise: LogError) -> LogError {
        self.error.borrow().clone().unwrap_or(otherwise)
    }

    async fn failed(&self) -> LogError {
        let mut error = self.error.subscribe();
        let reason = error.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        reason.unwrap_or(LogError::Stalled)
    }

    /// Waits until a write fails, or until no chunk is written for [`STALL_TIMEOUT`] during shutdown.
    async fn failed_or_stalled(&self) -> LogError {
        let stalls = async {
            let mut ending = self.is_shutting_down.subscribe();
            let _ = ending.wait_for(|is_shutting_down| *is_shutting_down).await;
            let mut chunks_written = self.chunks_written.subscribe();
            while let Ok(Ok(())) = tokio::time::timeout(STALL_TIMEOUT, chunks_written.changed()).await {}
        };
        tokio::select! {
            reason = self.failed() => reason,
            () = stalls => self.fail(LogError::Stalled),
        }
    }
}

/// Returns the wall-clock time in microseconds since the Unix epoch.
pub fn now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or_default()
}
