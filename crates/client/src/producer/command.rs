//! Builds `XADD` commands and interprets their replies.

use std::time::Duration;

use ::redis::{Cmd, Value, cmd};
use rsc_protocol::envelope;
use rsc_redis::{ServerError, text};

use super::error::PublishError;
use super::message::Message;
use crate::clock::wall_millis;

/// Atomically checks the stream length and adds an entry. Returns the new ID, the length if the
/// stream is full, or nil if it does not exist.
const BOUNDED_XADD_SCRIPT: &str = "\
if redis.call('EXISTS', KEYS[1]) == 0 then return false end
local length = redis.call('XLEN', KEYS[1])
if length >= tonumber(ARGV[1]) then return length end
return redis.pcall('XADD', KEYS[1], 'NOMKSTREAM', '*', unpack(ARGV, 2))";

/// Lua cannot unpack more than about 8,000 values.
const MAX_SCRIPT_FIELDS: usize = 3_900;

/// A policy for removing old messages from a shard on every publish.
///
/// **Trimming also removes unread messages.** Choose a limit well beyond the worst consumer lag, or
/// use [`capacity`](super::ProducerBuilder::capacity) to reject new messages instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trim {
    strategy: TrimStrategy,
    is_exact: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TrimStrategy {
    MaxLen(u64),
    MaxAge(Duration),
}

impl Trim {
    /// Keeps at least the newest `messages` in each shard (`MAXLEN ~`).
    #[must_use]
    pub fn max_len(messages: u64) -> Self {
        Trim { strategy: TrimStrategy::MaxLen(messages), is_exact: false }
    }

    /// Removes messages older than approximately `age` (`MINID ~`).
    ///
    /// The cutoff uses the local clock while IDs use the Redis clock, so clock skew shifts it.
    #[must_use]
    pub fn older_than(age: Duration) -> Self {
        Trim { strategy: TrimStrategy::MaxAge(age), is_exact: false }
    }

    pub(super) fn keeps_nothing(self) -> bool {
        self.strategy == TrimStrategy::MaxLen(0) || self.strategy == TrimStrategy::MaxAge(Duration::ZERO)
    }

    /// Redis parses the threshold as a signed integer.
    pub(super) fn exceeds_i64(self) -> bool {
        matches!(self.strategy, TrimStrategy::MaxLen(messages) if i64::try_from(messages).is_err())
    }

    /// Trims exactly (`=`) instead of approximately, which is more expensive for Redis.
    #[must_use]
    pub fn exactly(mut self) -> Self {
        self.is_exact = true;
        self
    }

    fn write(self, command: &mut Cmd) {
        let (keyword, threshold) = match self.strategy {
            TrimStrategy::MaxLen(messages) => ("MAXLEN", messages),
            TrimStrategy::MaxAge(age) => {
                let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                ("MINID", wall_millis().saturating_sub(age))
            }
        };
        command.arg(keyword).arg(if self.is_exact { "=" } else { "~" }).arg(threshold);
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct XaddOptions {
    pub(super) trim: Option<Trim>,
    pub(super) capacity: Option<u64>,
    /// In bytes, for all field names and values together.
    pub(super) max_message_size: usize,
}

pub(super) enum XaddReply {
    Added(String),
    NoStream,
    Failed(PublishError),
}

impl XaddOptions {
    /// Validates a message before it is sent.
    pub(super) fn check(&self, message: &Message) -> Result<(), PublishError> {
        if message.fields.is_empty() {
            return Err(PublishError::NoFields);
        }
        if let Some((name, _)) = message.fields.iter().find(|(name, _)| envelope::is_reserved(name)) {
            return Err(PublishError::ReservedField { name: String::from_utf8_lossy(name).into_owned() });
        }
        let too_large = |size, max, unit| Err(PublishError::TooLarge { size, max, unit });
        if message.size() > self.max_message_size {
            return too_large(message.size(), self.max_message_size, "bytes");
        }
        if self.capacity.is_some() && message.fields.len() > MAX_SCRIPT_FIELDS {
            return too_large(message.fields.len(), MAX_SCRIPT_FIELDS, "fields");
        }
        Ok(())
    }

    pub(super) fn command(&self, stream_key: &str, message: &Message) -> Cmd {
        let mut command = match self.capacity {
            Some(capacity) => {
                let mut script = cmd("EVAL");
                script.arg(BOUNDED_XADD_SCRIPT).arg(1).arg(stream_key).arg(capacity);
                script
            }
            None => {
                let mut add = cmd("XADD");
                add.arg(stream_key).arg("NOMKSTREAM");
                if let Some(trim) = self.trim {
                    trim.write(&mut add);
                }
                add.arg("*");
                add
            }
        };
        for (name, value) in message.stored_fields() {
            command.arg(name).arg(value);
        }
        command
    }

    pub(super) fn parse_reply(&self, stream_key: &str, reply: Value) -> XaddReply {
        match reply {
            Value::Nil => XaddReply::NoStream,
            Value::Int(length) => XaddReply::Failed(PublishError::StreamFull {
                stream_key: stream_key.to_owned(),
                length: u64::try_from(length).unwrap_or_default(),
                capacity: self.capacity.unwrap_or_default(),
            }),
            reply => match text(reply) {
                Ok(id) => XaddReply::Added(id),
                // The command ran, but its result is unknown.
                Err(error) => XaddReply::Failed(PublishError::Indeterminate {
                    stream_key: stream_key.to_owned(),
                    cause: error.into(),
                }),
            },
        }
    }
}

/// Converts a Redis error reply. The message was not written.
pub(super) fn rejected(stream_key: &str, server_error: ServerError) -> PublishError {
    let stream_key = stream_key.to_owned();
    if server_error.is_out_of_memory() {
        return PublishError::OutOfMemory { stream_key, cause: server_error.into() };
    }
    PublishError::Rejected { stream_key, cause: server_error.into() }
}
