//! Input for `rsc produce`.

use std::io;
use std::sync::Arc;

use anyhow::Context;
use rsc_io::text_input::{self, Line};
use rsc_process::client::delivery_log::now_us;
use rsc_protocol::{envelope, first_chars};
use serde::de::IgnoredAny;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The maximum number of buffered lines.
const READ_AHEAD: usize = 10_000;
/// The maximum total size of buffered lines.
const READ_AHEAD_BYTES: usize = 64 << 20;
const MAX_LINE_BYTES: usize = READ_AHEAD_BYTES;
/// How an object, a list of objects, and an object that a spreadsheet has quoted begin.
const JSON_PREFIXES: [&str; 3] = ["{", "[{", "\"{"];

/// The key and payload of a message.
pub(crate) struct Input {
    pub(crate) key: Vec<u8>,
    /// The value of the field `data`.
    pub(crate) data: Vec<u8>,
    /// The line of standard input, unless the message is generated.
    pub(crate) line: Option<u64>,
}

impl Input {
    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.data.len()
    }

    /// Returns the names and the values of the fields that precede `data`.
    pub(crate) fn metadata<'a>(
        &'a self,
        sequence: &'a str,
        sent_at: &'a str,
    ) -> [(&'static str, &'a [u8]); 3] {
        [("key", self.key.as_slice()), ("sequence", sequence.as_bytes()), ("sent_at", sent_at.as_bytes())]
    }

    /// Returns the size that `--max-message-size` limits.
    fn message_size(&self, sequence: u64) -> usize {
        let sequence = sequence.to_string();
        let sent_at = now_us().to_string();
        let fields = self.metadata(&sequence, &sent_at).into_iter().chain([(envelope::DATA, &*self.data)]);
        fields.map(|(name, value)| name.len() + value.len()).sum()
    }
}

/// A line that ends the input.
#[derive(Debug, Error)]
pub(crate) enum InputError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("line {number}: the message has {size} bytes, but --max-message-size is {max}")]
    TooLarge { number: u64, size: usize, max: usize },
    #[error("line {number}: no tab between key and value in {excerpt:?} ({length} bytes)")]
    NoTab { number: u64, excerpt: String, length: usize },
    #[error("line {number}: the key is in quotes, which would become part of it; export it without them")]
    QuotedKey { number: u64 },
    #[error("line {number}: the value starts with {prefix} but is not valid JSON: {cause}")]
    InvalidJson { number: u64, prefix: &'static str, cause: serde_json::Error },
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

    /// Reads a tab-separated key and value from each line of standard input that is not blank.
    pub(crate) fn standard_input(
        first_sequence: u64,
        max_message_size: Option<usize>,
    ) -> anyhow::Result<Self> {
        let (send, lines) = mpsc::channel(READ_AHEAD);
        let budget = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
        let runtime = Handle::current();
        // Reads block, so they run on a detached thread.
        let read = move || {
            for item in parse_input(io::stdin(), first_sequence, max_message_size) {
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
                    line: None,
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

/// Returns the message of each line that is not blank.
fn parse_input<'a>(
    input: impl io::Read + 'a,
    first_sequence: u64,
    max_message_size: Option<usize>,
) -> impl Iterator<Item = Result<Input, InputError>> + 'a {
    let lines =
        text_input::lines(input, MAX_LINE_BYTES).filter(|line| !line.as_ref().is_ok_and(Line::is_blank));
    lines.zip(first_sequence..).map(move |(line, sequence)| {
        let line = line?;
        let message = parse_line(&line)?;
        // The producer would refuse only this message, and publish those after it.
        if let Some(max) = max_message_size {
            let size = message.message_size(sequence);
            if size > max {
                return Err(InputError::TooLarge { number: line.number, size, max });
            }
        }
        Ok(message)
    })
}

/// The length of an invalid line quoted in an error.
const MAX_EXCERPT_CHARS: usize = 80;

fn parse_line(line: &Line) -> Result<Input, InputError> {
    let number = line.number;
    let Some(tab) = line.bytes.iter().position(|byte| *byte == b'\t') else {
        let excerpt = first_chars(line.text()?, MAX_EXCERPT_CHARS).to_owned();
        return Err(InputError::NoTab { number, excerpt, length: line.bytes.len() });
    };
    let key = &line.bytes[..tab];
    if let [b'"', .., b'"'] = key.trim_ascii() {
        return Err(InputError::QuotedKey { number });
    }
    let data = to_json(line.text_from(tab + 1)?, number)?;
    Ok(Input { key: key.to_vec(), data, line: Some(number) })
}

/// Turns text that is not a JSON document into a JSON string.
///
/// Fails for a mistyped object, which as a string would fail in every handler.
fn to_json(value: &str, number: u64) -> Result<Vec<u8>, InputError> {
    let Err(cause) = serde_json::from_str::<IgnoredAny>(value) else { return Ok(value.into()) };
    match JSON_PREFIXES.into_iter().find(|prefix| value.trim_start().starts_with(prefix)) {
        Some(prefix) => Err(InputError::InvalidJson { number, prefix, cause }),
        None => Ok(serde_json::Value::from(value).to_string().into_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stay_bytes_and_blank_lines_are_skipped() {
        let saved = b"\xef\xbb\xbfa\t[draft]\r\n\r\n\t\r\n\xff\x00\t[{}]\r\n\r\n";
        let messages: Vec<_> = parse_input(&saved[..], 0, None)
            .map(Result::unwrap)
            .map(|message| (message.line, message.key, String::from_utf8(message.data).unwrap()))
            .collect();
        let expected =
            [(Some(1), b"a".to_vec(), r#""[draft]""#.to_owned()), (Some(4), vec![255, 0], "[{}]".to_owned())];
        assert_eq!(messages, expected);
    }

    #[test]
    fn a_key_in_quotes_is_refused_despite_spaces_around_it() {
        for key in [r#" "a""#, r#""a" "#] {
            let saved = format!("{key}\tx");
            let error = parse_input(saved.as_bytes(), 0, None).find_map(Result::err).unwrap().to_string();
            assert!(error.starts_with("line 1: the key is in quotes"), "{error}");
        }
    }

    #[test]
    fn a_value_that_handlers_would_misread_is_refused() {
        for (value, expected) in [
            (&br#"[{"n":1},]"#[..], "line 2: the value starts with [{ but"),
            (&br#""{""n"":1}""#[..], "line 2: the value starts with \"{ but"),
            (&b"caf\xe9"[..], "line 2: not UTF-8"),
            (&b"1\rb\t2"[..], "line 2: has a carriage return"),
        ] {
            let saved = [&b"\na\t"[..], value].concat();
            let error = parse_input(saved.as_slice(), 0, None).find_map(Result::err).unwrap().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
