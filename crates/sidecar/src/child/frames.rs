//! The frames that the child and its parent exchange (`docs/internals/child-process.md`).

use std::collections::BTreeSet;

use rsc_client::Failure;
use rsc_client::consumer::Message;
use rsc_client::producer::{self, CallStamp, FailureCount, PublishError, Published};
use serde::Serialize;
use serde_json::Value;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::json::{Event, Request};
use crate::trace_context;

const JSON: u8 = 0;
const CALL: u8 = 1;
const DONE: u8 = 2;
const PUBLISH: u8 = 3;
const PUBLISHED: u8 = 4;
const DEAD_LETTERS: u8 = 5;

const RESULT_PUBLISHED: u8 = 0;
const RESULT_FAILED: u8 = 1;

/// The length that stands for a missing value.
const ABSENT: u32 = u32::MAX;
const HEADER_BYTES: usize = 5;
const MAX_INCOMING_BYTES: usize = 1 << 30;
/// Some runtimes cannot hold a text of 512 MiB.
const MAX_OUTGOING_BYTES: usize = 500 << 20;

/// A frame from the parent.
pub(super) enum Incoming {
    Request(Box<Request>),
    /// The handler has succeeded.
    Done {
        call: u64,
    },
    /// Makes one call of a producer, which validates the messages, so that an invalid one stops its key.
    Publish {
        id: u64,
        client: u64,
        stamp: CallStamp,
        messages: Vec<producer::Message>,
    },
}

/// A frame to the parent.
pub(super) enum Outgoing<'a> {
    Event(Event<'a>),
    /// Asks for a call of the consumer's handler, which [`Incoming::Done`] or [`Request::Ended`] answers.
    Call {
        call: u64,
        client: u64,
        /// The time on the clock of [`Request::Pong`] from which the call's shard may have moved.
        start_by: Option<i64>,
        messages: &'a [Message],
    },
    Answer {
        id: u64,
        answer: &'a Answer,
    },
}

/// The result of a request that has not failed as a whole.
pub(super) enum Answer {
    Value(Value),
    Published {
        /// The parent stamps its next calls with it.
        failure_count: FailureCount,
        results: Vec<Result<Published, PublishError>>,
    },
    DeadLetters(Vec<Message>),
}

impl From<Value> for Answer {
    fn from(value: Value) -> Self {
        Answer::Value(value)
    }
}

/// Why a frame from the parent cannot be read. It quotes no content, which may be a password.
#[derive(Debug, Error, PartialEq, Eq)]
pub(super) enum InvalidFrame {
    #[error("it has {0} bytes, which exceeds the limit")]
    TooLong(usize),
    #[error("its kind {0} is unknown")]
    UnknownKind(u8),
    #[error("its length does not match its content")]
    WrongLength,
    #[error("a text is not UTF-8")]
    NotText,
    #[error("its JSON is invalid at column {0}")]
    Json(usize),
}

/// The length of a frame that the parent could not read.
pub(super) struct TooLong {
    pub(super) bytes: usize,
}

impl Incoming {
    /// Returns `None` once the parent has ended. One that dies can also reset the socket, or leave half a frame.
    pub(super) async fn read(input: &mut (impl AsyncRead + Unpin)) -> Result<Option<Self>, InvalidFrame> {
        let mut header = [0; HEADER_BYTES];
        let Ok(_) = input.read_exact(&mut header).await else { return Ok(None) };
        let [length @ .., kind] = header;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_INCOMING_BYTES {
            return Err(InvalidFrame::TooLong(length));
        }
        let mut body = vec![0; length];
        let Ok(_) = input.read_exact(&mut body).await else { return Ok(None) };
        Incoming::parse(kind, &body).map(Some)
    }

    fn parse(kind: u8, body: &[u8]) -> Result<Self, InvalidFrame> {
        let mut reader = Reader(body);
        let frame = match kind {
            JSON => {
                let request = serde_json::from_slice(body);
                return request.map(Incoming::Request).map_err(|error| InvalidFrame::Json(error.column()));
            }
            DONE => Incoming::Done { call: reader.u64()? },
            PUBLISH => Incoming::Publish {
                id: reader.u64()?,
                client: reader.u64()?,
                stamp: reader.stamp()?,
                messages: reader.messages()?,
            },
            _ => return Err(InvalidFrame::UnknownKind(kind)),
        };
        if reader.0.is_empty() { Ok(frame) } else { Err(InvalidFrame::WrongLength) }
    }
}

/// The unread part of a body.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], InvalidFrame> {
        let (array, rest) = self.0.split_first_chunk().ok_or(InvalidFrame::WrongLength)?;
        self.0 = rest;
        Ok(*array)
    }

    fn u32(&mut self) -> Result<u32, InvalidFrame> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, InvalidFrame> {
        self.array().map(u64::from_le_bytes)
    }

    fn bytes(&mut self) -> Result<&'a [u8], InvalidFrame> {
        let length = self.u32()? as usize;
        self.0.split_off(..length).ok_or(InvalidFrame::WrongLength)
    }

    fn text(&mut self) -> Result<&'a str, InvalidFrame> {
        str::from_utf8(self.bytes()?).map_err(|_| InvalidFrame::NotText)
    }

    fn optional_text(&mut self) -> Result<Option<&'a str>, InvalidFrame> {
        let Some(rest) = self.0.strip_prefix(&ABSENT.to_le_bytes()) else { return self.text().map(Some) };
        self.0 = rest;
        Ok(None)
    }

    fn stamp(&mut self) -> Result<CallStamp, InvalidFrame> {
        Ok(CallStamp { seen: FailureCount(self.u64()?), seen_by_all: FailureCount(self.u64()?) })
    }

    /// Reads a trace context, and the messages that share it.
    fn messages(&mut self) -> Result<Vec<producer::Message>, InvalidFrame> {
        let traceparent = self.optional_text()?;
        let tracestate = self.optional_text()?;
        let mut messages = Vec::new();
        for _ in 0..self.u32()? {
            let mut message = producer::Message::new(self.bytes()?);
            for _ in 0..self.u32()? {
                message = message.field(self.text()?, self.bytes()?);
            }
            if let Some(traceparent) = traceparent {
                message = message.trace_context(traceparent, tracestate.map(str::to_owned));
            }
            messages.push(message);
        }
        Ok(messages)
    }
}

impl Outgoing<'_> {
    /// Adds the frame to `frames`, unless it is too long.
    pub(super) fn append_to(&self, frames: &mut Vec<u8>) -> Result<(), TooLong> {
        let start = frames.len();
        frames.extend_from_slice(&[0; HEADER_BYTES]);
        let kind = self.write_body(&mut Writer(frames));
        let bytes = frames.len() - start - HEADER_BYTES;
        if bytes > MAX_OUTGOING_BYTES {
            frames.truncate(start);
            return Err(TooLong { bytes });
        }
        frames[start..][..size_of::<u32>()].copy_from_slice(&(bytes as u32).to_le_bytes());
        frames[start + size_of::<u32>()] = kind;
        Ok(())
    }

    /// Returns the frame's kind.
    fn write_body(&self, writer: &mut Writer<'_>) -> u8 {
        match *self {
            Outgoing::Event(ref event) => {
                writer.json(event);
                JSON
            }
            Outgoing::Call { call, client, start_by, messages } => {
                writer.u64(call);
                writer.u64(client);
                writer.i64(start_by.unwrap_or(i64::MAX));
                writer.deliveries(messages);
                CALL
            }
            Outgoing::Answer { id, answer: Answer::Value(value) } => {
                writer.json(&Event::Reply { id, value: Some(value), failure: None });
                JSON
            }
            Outgoing::Answer { id, answer: Answer::Published { failure_count, results } } => {
                writer.u64(id);
                writer.u64(failure_count.0);
                writer.results(results);
                PUBLISHED
            }
            Outgoing::Answer { id, answer: Answer::DeadLetters(messages) } => {
                writer.u64(id);
                writer.deliveries(messages);
                DEAD_LETTERS
            }
        }
    }
}

/// Appends the values of a body.
struct Writer<'a>(&'a mut Vec<u8>);

impl Writer<'_> {
    fn u32(&mut self, number: u32) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    fn u64(&mut self, number: u64) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    fn i64(&mut self, number: i64) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    /// A frame with a length that does not fit is too long to be sent.
    fn length(&mut self, length: usize) {
        self.u32(length as u32);
    }

    fn bytes(&mut self, bytes: impl AsRef<[u8]>) {
        self.length(bytes.as_ref().len());
        self.0.extend_from_slice(bytes.as_ref());
    }

    fn optional(&mut self, bytes: Option<impl AsRef<[u8]>>) {
        match bytes {
            Some(bytes) => self.bytes(bytes),
            None => self.u32(ABSENT),
        }
    }

    fn json(&mut self, value: &impl Serialize) {
        // It cannot fail: memory takes every write, and the keys of all maps are text.
        let _ = serde_json::to_writer(&mut *self.0, value);
    }

    fn deliveries(&mut self, messages: &[Message]) {
        self.length(messages.len());
        messages.iter().for_each(|message| self.delivery(message));
    }

    fn delivery(&mut self, message: &Message) {
        let trace = trace_context::validate(message.traceparent(), message.tracestate());
        self.bytes(message.id());
        self.u32(message.shard());
        self.u64(message.delivery_count());
        self.i64(message.fencing_token().map_or(-1, |token| token.0.cast_signed()));
        self.optional(message.key());
        self.optional(message.last_error());
        self.optional(trace.as_ref().map(|trace| trace.parent));
        self.optional(trace.and_then(|trace| trace.state));
        self.length(message.fields().len());
        for (name, value) in message.fields() {
            match str::from_utf8(name) {
                Ok(name) => self.bytes(name),
                Err(_) => self.bytes(name.escape_ascii().to_string()),
            }
            self.bytes(value);
        }
    }

    fn results(&mut self, results: &[Result<Published, PublishError>]) {
        let mut named_shards = BTreeSet::new();
        self.length(results.len());
        for result in results {
            match result {
                Ok(Published { shard, stream_key, id, .. }) => {
                    self.0.push(RESULT_PUBLISHED);
                    self.bytes(id);
                    self.u32(*shard);
                    self.optional(named_shards.insert(shard).then_some(stream_key));
                }
                Err(error) => {
                    self.0.push(RESULT_FAILED);
                    self.bytes(serde_json::to_vec(&Failure::of(error)).unwrap_or_default());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use futures_util::FutureExt;

    use super::*;

    const NONE: &[u8] = b"\xff\xff\xff\xff";

    fn frame(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
        let body = parts.concat();
        [&(body.len() as u32).to_le_bytes()[..], &[kind], &body].concat()
    }

    fn read(mut input: &[u8]) -> Result<Option<Incoming>, InvalidFrame> {
        Incoming::read(&mut input).now_or_never().unwrap()
    }

    fn written(frame: &Outgoing<'_>) -> Vec<u8> {
        let mut frames = Vec::new();
        assert!(frame.append_to(&mut frames).is_ok());
        frames
    }

    fn publish_with_name(name: &[u8; 1]) -> Vec<u8> {
        let ids_and_stamp = [7, 2, 5, 4].map(u64::to_le_bytes).concat();
        let message = [b"\x01\0\0\0\xfe", &b"\x01\0\0\0\x01\0\0\0"[..], name, b"\0\0\0\0"].concat();
        frame(PUBLISH, &[&ids_and_stamp, b"\x01\0\0\0p", NONE, b"\x01\0\0\0", &message])
    }

    #[test]
    fn reads_a_publish() {
        let Ok(Some(Incoming::Publish { id: 7, client: 2, stamp, messages })) =
            read(&publish_with_name(b"n"))
        else {
            panic!("expected a publish");
        };
        assert_eq!(stamp, CallStamp { seen: FailureCount(5), seen_by_all: FailureCount(4) });
        assert_eq!(messages, [producer::Message::new(b"\xfe").field("n", "").trace_context("p", None)]);
    }

    #[test]
    fn takes_half_a_frame_for_the_end_of_the_parent() {
        let whole = publish_with_name(b"n");
        for length in 0..whole.len() {
            assert!(matches!(read(&whole[..length]), Ok(None)), "{length}");
        }
    }

    #[test]
    fn refuses_an_invalid_frame() {
        let cases = [
            (b"\x01\0\0\x40\x03".to_vec(), InvalidFrame::TooLong(MAX_INCOMING_BYTES + 1)),
            (frame(CALL, &[]), InvalidFrame::UnknownKind(CALL)),
            (frame(DONE, &[&[0; 7]]), InvalidFrame::WrongLength),
            (frame(DONE, &[&[0; 9]]), InvalidFrame::WrongLength),
            (frame(PUBLISH, &[&[0; 32], NONE, NONE, NONE]), InvalidFrame::WrongLength),
            (publish_with_name(b"\xff"), InvalidFrame::NotText),
            (frame(JSON, &[b"{"]), InvalidFrame::Json(1)),
        ];
        for (input, expected) in cases {
            assert_eq!(read(&input).err(), Some(expected));
        }
    }

    #[test]
    fn writes_a_call_and_escapes_a_binary_name() {
        let message = Message::builder().entry_id(5, 0).field(b"\xff", b"\xfe").build();
        let token = message.fencing_token().map_or(-1, |token| token.0.cast_signed());
        let call = Outgoing::Call { call: 7, client: 2, start_by: None, messages: &[message] };
        let head = [7, 2, i64::MAX].map(i64::to_le_bytes).concat();
        let numbers = [&0_u32.to_le_bytes()[..], &1_u64.to_le_bytes(), &token.to_le_bytes()].concat();
        let fields = b"\x01\0\0\0\x04\0\0\0\\xff\x01\0\0\0\xfe";
        let parts: [&[u8]; _] =
            [&head, b"\x01\0\0\0", b"\x05\0\0\x005-0@0", &numbers, &NONE.repeat(4), fields];
        assert_eq!(written(&call), frame(CALL, &parts));
    }

    #[test]
    fn names_the_stream_key_of_a_shard_once() {
        let published = Published { shard: 3, stream_key: "s".into(), id: "i".into(), entry_id: "e".into() };
        let results = vec![Ok(published.clone()), Ok(published)];
        let answer = Answer::Published { failure_count: FailureCount(5), results };
        let head = [7, 5].map(u64::to_le_bytes).concat();
        let result = b"\0\x01\0\0\0i\x03\0\0\0";
        let parts: [&[u8]; _] = [&head, b"\x02\0\0\0", result, b"\x01\0\0\0s", result, NONE];
        assert_eq!(written(&Outgoing::Answer { id: 7, answer: &answer }), frame(PUBLISHED, &parts));
    }
}
