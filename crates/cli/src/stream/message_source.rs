//! Input for `rsc produce`.

use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;

use anyhow::Context;
use serde::de::IgnoredAny;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The maximum number of buffered lines.
const READ_AHEAD: usize = 10_000;
/// The maximum total size of buffered lines.
const READ_AHEAD_BYTES: usize = 64 << 20;
/// The size of one read, which is that of a pipe's buffer.
const READ_BYTES: usize = 64 << 10;
const MAX_LINE_BYTES: usize = READ_AHEAD_BYTES;

/// The key and payload of a message.
pub(crate) struct Input {
    pub(crate) key: Vec<u8>,
    /// The value of the field `data`.
    pub(crate) data: Vec<u8>,
}

impl Input {
    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.data.len()
    }
}

/// A line that ends the input.
#[derive(Debug, Error)]
pub(crate) enum InputError {
    #[error("{0}")]
    Io(io::Error),
    #[error("line {number}: longer than {} MiB", MAX_LINE_BYTES >> 20)]
    TooLong { number: u64 },
    #[error("line {number}: no tab between key and value in {excerpt:?} ({length} bytes)")]
    NoTab { number: u64, excerpt: String, length: usize },
    #[error("line {number}: the value starts with {{ but is not valid JSON: {cause}")]
    InvalidJson { number: u64, cause: serde_json::Error },
}

/// The result of [`MessageSource::next`].
pub(crate) enum Next {
    /// A non-empty batch.
    Lines(Vec<Input>),
    End,
    /// The input is invalid or unreadable. No further messages follow.
    Failed(InputError),
}

pub(crate) enum MessageSource {
    Generated {
        next: u64,
        count: u64,
        keys: u64,
        value: Vec<u8>,
    },
    Stdin {
        /// Each line holds its share of [`READ_AHEAD_BYTES`] until it is received.
        lines: mpsc::Receiver<(Result<Input, InputError>, OwnedSemaphorePermit)>,
        error: Option<InputError>,
    },
}

impl MessageSource {
    /// Generates `count` messages with a JSON string of `size` bytes, cycling through `keys` keys.
    pub(crate) fn generated(count: u64, keys: u64, size: usize) -> Self {
        let value = format!("\"{}\"", "x".repeat(size.saturating_sub(2))).into_bytes();
        MessageSource::Generated { next: 0, count, keys, value }
    }

    /// Reads a tab-separated key and value from each line of standard input.
    pub(crate) fn standard_input() -> anyhow::Result<Self> {
        let (send, lines) = mpsc::channel(READ_AHEAD);
        let budget = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
        let runtime = Handle::current();
        // Reads block, so they run on a detached thread.
        let read = move || {
            let mut input = BufReader::with_capacity(READ_BYTES, io::stdin());
            for number in 1_u64.. {
                let item = match read_line(&mut input, number) {
                    Ok(None) => return,
                    Ok(Some(line)) => parse_line(&line, number),
                    Err(reason) => Err(reason),
                };
                let bytes = item.as_ref().map_or(0, Input::bytes).min(READ_AHEAD_BYTES);
                let share = Arc::clone(&budget).acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX));
                let Ok(share) = runtime.block_on(share) else { return };
                let is_ok = item.is_ok();
                if send.blocking_send((item, share)).is_err() || !is_ok {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("rsc-stdin".to_owned());
        thread.spawn(read).context("failed to spawn the input thread")?;
        Ok(MessageSource::Stdin { lines, error: None })
    }

    /// Returns whether no generated or buffered messages remain.
    pub(crate) fn is_exhausted(&self) -> bool {
        match self {
            MessageSource::Generated { next, count, .. } => next >= count,
            MessageSource::Stdin { lines, error } => error.is_none() && lines.is_empty(),
        }
    }

    /// Waits for one message, then returns up to `max` that are ready. Cancel safe.
    ///
    /// The batch also ends once it has about `max_bytes`.
    pub(crate) async fn next(&mut self, max: usize, max_bytes: usize) -> Next {
        match self {
            MessageSource::Generated { next, count, keys, value } => {
                let max = max.min((max_bytes / value.len()).max(1));
                let numbers = *next..(*next).saturating_add(max as u64).min(*count);
                *next = numbers.end;
                let item = |number: u64| Input {
                    key: format!("key-{}", number % *keys).into_bytes(),
                    data: value.clone(),
                };
                let lines: Vec<Input> = numbers.map(item).collect();
                if lines.is_empty() { Next::End } else { Next::Lines(lines) }
            }
            MessageSource::Stdin { lines, error } => {
                if let Some(reason) = error.take() {
                    return Next::Failed(reason);
                }
                let mut batch = Vec::new();
                let mut bytes = 0;
                let Some(first) = lines.recv().await else { return Next::End };
                let mut next = Some(first);
                while let Some((line, _share)) = next {
                    match line {
                        Ok(item) => {
                            bytes += item.bytes();
                            batch.push(item);
                        }
                        Err(reason) if batch.is_empty() => return Next::Failed(reason),
                        Err(reason) => *error = Some(reason),
                    }
                    let has_capacity = batch.len() < max && bytes < max_bytes;
                    next = if has_capacity { lines.try_recv().ok() } else { None };
                }
                Next::Lines(batch)
            }
        }
    }
}

/// Reads a line without its newline. Returns `None` at the end of the input.
fn read_line(input: &mut impl BufRead, number: u64) -> Result<Option<Vec<u8>>, InputError> {
    let mut line = Vec::new();
    // Allow for the newline, plus one byte to detect an overlong line.
    let read = input.take(MAX_LINE_BYTES as u64 + 2).read_until(b'\n', &mut line);
    if read.map_err(InputError::Io)? == 0 {
        return Ok(None);
    }
    line.pop_if(|last| *last == b'\n');
    if line.len() > MAX_LINE_BYTES {
        return Err(InputError::TooLong { number });
    }
    Ok(Some(line))
}

/// The length of an invalid line quoted in an error.
const MAX_EXCERPT_BYTES: usize = 80;

fn parse_line(line: &[u8], number: u64) -> Result<Input, InputError> {
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let Some(tab) = line.iter().position(|byte| *byte == b'\t') else {
        let excerpt = String::from_utf8_lossy(&line[..line.len().min(MAX_EXCERPT_BYTES)]).into_owned();
        return Err(InputError::NoTab { number, excerpt, length: line.len() });
    };
    let data = to_json(&line[tab + 1..]).map_err(|cause| InputError::InvalidJson { number, cause })?;
    Ok(Input { key: line[..tab].to_vec(), data })
}

/// Turns text that is not a JSON document into a JSON string. Bytes that are not text stay as they are.
///
/// Fails for a mistyped object, which as a string would fail in every handler.
fn to_json(value: &[u8]) -> serde_json::Result<Vec<u8>> {
    let Ok(text) = str::from_utf8(value) else { return Ok(value.to_vec()) };
    match serde_json::from_str::<IgnoredAny>(text) {
        Ok(_) => Ok(value.to_vec()),
        Err(error) if text.trim_start().starts_with('{') => Err(error),
        Err(_) => serde_json::to_vec(text),
    }
}
