//! A log of what a client did, one JSON object per line.
//!
//! Whoever reads it may stop reading: a pipe to `less`, a fifo that nobody has opened yet. Then everything waits that has a line to
//! write, and nothing else does: lines go through a thread of their own, which alone is held up, and are waited for asynchronously.
//! Once the end was asked for, a reader that takes nothing for [`PATIENCE`] is given up.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cli::maintenance::UsageError;

/// Writes under way at most; whoever has another one waits.
const QUEUE_CAPACITY: usize = 256;
/// Bytes that are written to a pipe at once: so many still count as progress of a slow reader, and Linux does not tear them.
const PIPE_CHUNK_SIZE: usize = 4_096;
/// How long, once the end was asked for, a reader may take nothing.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the lines go.
pub(crate) struct DeliveryLog {
    writes: Option<mpsc::Sender<Job>>,
    state: Arc<State>,
}

/// Lines that are to be written, and who waits for it.
struct Job {
    text: Vec<u8>,
    written: oneshot::Sender<Result<(), LogError>>,
}

/// What the writing thread and those who wait for it share.
#[derive(Default)]
struct State {
    /// Pieces that were written.
    chunks_written: watch::Sender<u64>,
    /// The end was asked for.
    is_shutting_down: watch::Sender<bool>,
    /// Nothing is written any more, and why.
    error: watch::Sender<Option<LogError>>,
}

/// A record's key as a line tells it: as text, or as base64 where it is none.
#[derive(Serialize)]
pub(crate) enum Key<'a> {
    #[serde(rename = "key")]
    Text(&'a str),
    #[serde(rename = "keyBase64")]
    Bytes(String),
}

impl<'a> Key<'a> {
    pub(crate) fn new(key: &'a [u8]) -> Self {
        match std::str::from_utf8(key) {
            Ok(text) => Key::Text(text),
            Err(_) => Key::Bytes(BASE64_STANDARD.encode(key)),
        }
    }
}

/// A line could not be written: the log is not what it says any more.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum LogError {
    #[error("the log of --log cannot be written: {0}; it does not tell everything that was done")]
    Failed(String),
    #[error(
        "the log of --log was given up: nobody has read it for {} s since the end was asked for; it does not tell everything that was done",
        STALL_TIMEOUT.as_secs()
    )]
    Stalled,
}

impl DeliveryLog {
    /// Appends to a file; `-` is standard output, nothing is nowhere. Waits for as long as nobody opens the other end of a fifo.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub(crate) async fn open(path: Option<&Path>) -> Result<Self, UsageError> {
        let state = Arc::<State>::default();
        let Some(path) = path else { return Ok(DeliveryLog { writes: None, state }) };
        let (writes, jobs) = mpsc::channel(QUEUE_CAPACITY);
        let (sender, opened) = oneshot::channel();
        let (path, writing) = (path.to_owned(), Arc::clone(&state));
        let unusable = |error: &std::io::Error| UsageError::new(format!("--log: no thread: {error}"));
        // It ends with the process, which does not wait for it.
        std::thread::Builder::new()
            .name("rsc-log".to_owned())
            .spawn(move || match open(&path) {
                Ok(file) => {
                    let _ = sender.send(Ok(()));
                    writing.write_all(file, jobs);
                }
                Err(reason) => {
                    let _ = sender.send(Err(UsageError::new(format!("--log {}: {reason}", path.display()))));
                }
            })
            .map_err(|error| unusable(&error))?;
        opened.await.unwrap_or_else(|_| Err(UsageError::new("--log: its thread has ended".to_owned())))?;
        Ok(DeliveryLog { writes: Some(writes), state })
    }

    /// Writes a line, as [`DeliveryLog::write_all`].
    ///
    /// # Errors
    /// When it was not written.
    pub(crate) async fn write(&self, line: &impl Serialize) -> Result<(), LogError> {
        self.write_all(std::slice::from_ref(line)).await
    }

    /// Writes lines, and waits until they are out of the process: one that is killed has told everything it did.
    ///
    /// # Errors
    /// When not all of them were written.
    pub(crate) async fn write_all(&self, lines: &[impl Serialize]) -> Result<(), LogError> {
        let Some(writes) = &self.writes else { return Ok(()) };
        let mut text = Vec::new();
        for line in lines {
            serde_json::to_writer(&mut text, line)
                .map_err(|error| self.state.fail(LogError::Failed(error.to_string())))?;
            text.push(b'\n');
        }
        let (written, outcome) = oneshot::channel();
        let writing = async {
            let ended = || self.state.error_or(LogError::Failed("its thread has ended".to_owned()));
            writes.send(Job { text, written }).await.map_err(|_| ended())?;
            outcome.await.map_err(|_| ended())?
        };
        tokio::select! {
            biased;
            written = writing => written,
            error = self.state.failed_or_stalled() => Err(error),
        }
    }

    /// From now on a reader that takes nothing for [`PATIENCE`] is given up.
    pub(crate) fn begin_shutdown(&self) {
        self.state.is_shutting_down.send_replace(true);
    }

    /// Waits until a line could not be written, and says why.
    pub(crate) async fn failed(&self) -> LogError {
        self.state.failed().await
    }

    /// Why it does not tell everything; `None`: it does.
    pub(crate) fn error(&self) -> Option<LogError> {
        self.state.error.borrow().clone()
    }
}

fn open(path: &PathBuf) -> Result<File, String> {
    if path == Path::new("-") {
        let cloned = std::io::stdout().as_fd().try_clone_to_owned();
        let file = File::from(cloned.map_err(|error| error.to_string())?);
        return if was_closed_at_startup(&file) { Err(STDOUT_CLOSED.to_owned()) } else { Ok(file) };
    }
    OpenOptions::new().create(true).append(true).open(path).map_err(|error| error.to_string())
}

const STDOUT_CLOSED: &str =
    "standard output is closed, every line would be lost: open it, name a file, or leave --log out";

/// Whether standard output was closed when the process began: then Rust has opened `/dev/null` in its place, for reading too, which a
/// shell's `>/dev/null` does not.
fn was_closed_at_startup(file: &File) -> bool {
    let device =
        |of: std::io::Result<std::fs::Metadata>| of.ok().map(|of| of.rdev()).filter(|rdev| *rdev != 0);
    let null = device(std::fs::metadata("/dev/null"));
    let is_null = null.is_some() && device(file.metadata()) == null;
    is_null && rustix::fs::fcntl_getfl(file).is_ok_and(|flags| flags.contains(rustix::fs::OFlags::RDWR))
}

/// In what pieces it is written. Several processes may append to one file: there whole lines go in one call, which the system does not
/// tear apart.
fn chunk_size(file: &File) -> usize {
    match file.metadata() {
        Ok(metadata) if metadata.is_file() => usize::MAX,
        _ => PIPE_CHUNK_SIZE,
    }
}

impl State {
    /// The writing thread, until nobody has anything to write any more, or nothing can be written.
    fn write_all(&self, mut file: File, mut jobs: mpsc::Receiver<Job>) {
        let size = chunk_size(&file);
        while let Some(Job { text, written }) = jobs.blocking_recv() {
            for chunk in text.chunks(size) {
                if let Err(error) = file.write_all(chunk) {
                    let _ = written.send(Err(self.fail(LogError::Failed(error.to_string()))));
                    return;
                }
                self.chunks_written
                    .send_modify(|chunks_written| *chunks_written = chunks_written.wrapping_add(1));
                // Whoever reads again too late is not told the rest: it was said that it is not there.
                if self.error.borrow().is_some() {
                    return;
                }
            }
            let _ = written.send(Ok(()));
        }
    }

    /// The first reason counts.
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

    /// For somebody who has something to write: waits until it is given up.
    async fn failed_or_stalled(&self) -> LogError {
        let stalls = async {
            let mut ending = self.is_shutting_down.subscribe();
            let _ = ending.wait_for(|is_shutting_down| *is_shutting_down).await;
            let mut chunks_written = self.chunks_written.subscribe();
            while tokio::time::timeout(STALL_TIMEOUT, chunks_written.changed())
                .await
                .is_ok_and(|changed| changed.is_ok())
            {}
        };
        tokio::select! {
            reason = self.failed() => reason,
            () = stalls => self.fail(LogError::Stalled),
        }
    }
}

/// Microseconds since 1970, by the wall clock.
pub(crate) fn now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or_default()
}
