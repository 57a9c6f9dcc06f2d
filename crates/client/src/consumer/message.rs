//! The message passed to a handler, and the errors a handler can return.

use std::error::Error;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use rsc_consumer_core::Entry;
use rsc_protocol::{FencingToken, Timestamp, envelope};
use serde::de::DeserializeOwned;
use thiserror::Error;

use super::lease::ShardLease;
use crate::clock::{MAX_DURATION, system_time};
use crate::message_id;

/// A type-erased handler error.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// A type-erased handler that takes a `T`.
pub(crate) type Handler<T> = Arc<dyn Fn(T) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// An error chain is followed this far, in case it has a cycle.
const MAX_CHAIN_LENGTH: usize = 64;

/// Returns an error followed by its sources.
pub(super) fn chain(error: &BoxError) -> impl Iterator<Item = &(dyn Error + 'static)> {
    let first: &(dyn Error + 'static) = &**error;
    std::iter::successors(Some(first), |error| (*error).source()).take(MAX_CHAIN_LENGTH)
}

/// A handler error that no retry can fix. The message is dead-lettered immediately.
///
/// It has that effect anywhere in the chain of an error's sources, for example inside an `anyhow::Error`.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Permanent(#[source] PermanentMark);

/// The source of a [`Permanent`]. A transparent wrapper hides the error that it wraps, but not its source.
#[derive(Debug, Error)]
#[error(transparent)]
struct PermanentMark(BoxError);

impl Permanent {
    /// Marks `error` as permanent.
    pub fn new(error: impl Into<BoxError>) -> Self {
        Permanent(PermanentMark(error.into()))
    }

    pub(super) fn is_in(error: &BoxError) -> bool {
        chain(error).any(|link| link.is::<PermanentMark>())
    }
}

/// A handler error that has the message delivered again without counting a delivery.
///
/// Return `Declined` when the handler did not start on the message, for example during shutdown, or
/// [`Declined::after`] to choose when it comes back. Later messages with the same key wait, and the
/// handler is free for other keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{mark}")]
pub struct Declined {
    #[source]
    mark: DeclinedMark,
}

/// The source of a [`struct@Declined`]; see [`PermanentMark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the handler declined the message")]
struct DeclinedMark {
    delay: Duration,
}

/// Declines a message for 100 ms.
#[expect(non_upper_case_globals, reason = "it is used like a unit struct")]
pub const Declined: Declined = Declined { mark: DeclinedMark { delay: Duration::from_millis(100) } };

impl Declined {
    /// Declines a message for `delay`, which is limited to between 1 ms and ten years.
    ///
    /// The delay does not hold up a handoff or a shutdown. It is not stored in Redis, so the shard's
    /// next owner delivers the message immediately.
    #[must_use]
    pub fn after(delay: Duration) -> Self {
        let delay = delay.clamp(Duration::from_millis(1), MAX_DURATION);
        Declined { mark: DeclinedMark { delay } }
    }

    /// Returns the time until the message is delivered again.
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.mark.delay
    }

    pub(crate) fn find_in(error: &BoxError) -> Option<Self> {
        chain(error).find_map(|link| link.downcast_ref()).map(|mark| Declined { mark: *mark })
    }
}

/// A handler error that says that the handler's work may still be going on, as behind a proxy that has timed out.
///
/// Neither the retry nor any other message of the key starts for `remaining`, even if the shard moves.
#[doc(hidden)]
#[derive(Debug, Error)]
#[error("{error}")]
pub struct Unfinished {
    pub error: String,
    pub remaining: Duration,
    /// False if the message is not to blame.
    pub is_failure: bool,
}

/// An error decoding a message field.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// The field does not exist.
    #[error("message {id} in {stream_key} has no field {field:?}")]
    Missing {
        /// The shard's stream key.
        stream_key: String,
        /// The message ID.
        id: String,
        /// The field name.
        field: String,
    },
    /// The field's value has the wrong format.
    #[error("failed to decode field {field:?} of message {id} in {stream_key}: {cause}")]
    Malformed {
        /// The shard's stream key.
        stream_key: String,
        /// The message ID.
        id: String,
        /// The field name.
        field: String,
        /// The decoder's error.
        cause: BoxError,
    },
}

/// A stream entry delivered to a handler.
///
/// In a unit test, create one with [`Message::builder`].
#[derive(Clone)]
pub struct Message {
    pub(super) lease: Arc<ShardLease>,
    pub(super) entry: Arc<Entry>,
    /// Formatted on first use, because many handlers never read it.
    pub(super) id: OnceLock<String>,
    /// Fixed at the delivery, so that a handler that runs too long does not get a later token.
    pub(super) fencing_token: Option<FencingToken>,
    pub(super) delivery_count: u64,
    pub(super) last_error: Option<Arc<str>>,
}

impl Message {
    /// Returns the message as its next delivery would have it.
    #[cfg(feature = "testing")]
    pub(crate) fn redelivered(self) -> Self {
        Message { delivery_count: self.delivery_count + 1, last_error: None, ..self }
    }

    /// Returns the shard index.
    #[must_use]
    pub fn shard(&self) -> u32 {
        self.lease.index
    }

    /// Returns the shard's stream key, such as `order-events:3`.
    #[must_use]
    pub fn stream_key(&self) -> &str {
        &self.lease.stream_key
    }

    /// Returns the ID that identifies the message in its stream: `<entry ID>@<shard>`, such as
    /// `1796000000000-0@3`.
    ///
    /// A retry or a replay keeps it. A second publish or a redrive gets a new one.
    #[must_use]
    pub fn id(&self) -> &str {
        self.id.get_or_init(|| message_id::format(self.entry_id(), self.shard()))
    }

    /// Returns the ID that Redis and the log use, such as `1796000000000-0`.
    ///
    /// Messages in other shards can have the same one, so recognize a repeat by [`id`](Self::id).
    #[must_use]
    pub fn entry_id(&self) -> &str {
        self.entry.id()
    }

    /// Returns when Redis stored the message, which is the time in its [entry ID](Self::entry_id).
    ///
    /// A redriven message has the time of its redrive, so a handler that gives up on old messages
    /// handles it. A dead letter has the time of the message that failed.
    #[must_use]
    pub fn published_at(&self) -> SystemTime {
        let milliseconds = i64::try_from(self.entry.position.milliseconds).unwrap_or(i64::MAX);
        system_time(Timestamp::from_millis(milliseconds))
    }

    /// Returns the partition key, if the producer stored it (protocol: "Message envelope") or the message
    /// has the consumer's [`key_field`](super::ConsumerBuilder::key_field).
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.entry.key()
    }

    /// Returns the [partition key](Self::key) as text, or `None` if there is none or it is not UTF-8.
    #[must_use]
    pub fn key_text(&self) -> Option<&str> {
        std::str::from_utf8(self.key()?).ok()
    }

    /// Deserializes the JSON document in the field `data` (protocol: "Typed messages").
    ///
    /// # Errors
    /// Fails if the field is missing or is not a valid `T`. The error has the path to the invalid value,
    /// such as `items[2].price`. A handler that returns it is retried, which gives a deploy time to fix
    /// the handler; wrap it in [`Permanent`] to dead-letter the message at once.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        self.json(envelope::DATA)
    }

    /// Returns the W3C `traceparent` of the span that published the message, if any.
    #[must_use]
    pub fn traceparent(&self) -> Option<&str> {
        std::str::from_utf8(self.entry.reserved(envelope::TRACEPARENT)?).ok()
    }

    /// Returns the W3C `tracestate` of the span that published the message, if any.
    #[must_use]
    pub fn tracestate(&self) -> Option<&str> {
        std::str::from_utf8(self.entry.reserved(envelope::TRACESTATE)?).ok()
    }

    /// Returns the error of the previous attempt. After a shard has moved, it can be shortened or missing.
    #[must_use]
    pub fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }

    /// Returns the start of the key as text, for a log line. It may contain control characters.
    #[doc(hidden)]
    #[must_use]
    pub fn printable_key(&self) -> Option<String> {
        super::failure_log::printable_key(&self.entry)
    }

    /// Returns the ID of the consumer handling the message.
    #[must_use]
    pub fn member_id(&self) -> &str {
        &self.lease.member.member_id
    }

    /// Returns the number of deliveries, including this one.
    ///
    /// The count is exact with [`max_deliveries`](super::ConsumerBuilder::max_deliveries). Otherwise,
    /// after a crash, it can include a read that never reached a handler.
    #[must_use]
    pub fn delivery_count(&self) -> u64 {
        self.delivery_count
    }

    /// Returns the fencing token of this delivery, if the coordinator provides one.
    ///
    /// The token of a key never falls, and a former owner's is always lower, also across resizes and
    /// seeks of all shards, unless key order is given up (protocol: "Fencing tokens"). To block a former
    /// owner's writes, store the token in the key's row and update that row only `WHERE token <= :token`.
    #[must_use]
    pub fn fencing_token(&self) -> Option<FencingToken> {
        self.fencing_token
    }

    /// Returns the names and values of the fields in the order they were published, without the envelope.
    pub fn fields(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> {
        self.entry.fields()
    }

    /// Returns a field's value. If the name is repeated, the last value wins.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&[u8]> {
        self.entry.field(name)
    }

    /// Returns a field's value as text.
    ///
    /// # Errors
    /// Fails if the field is missing or is not UTF-8.
    pub fn text(&self, name: &str) -> Result<&str, DecodeError> {
        let value = self.required(name)?;
        std::str::from_utf8(value).map_err(|error| self.malformed(name, error.into()))
    }

    /// Deserializes a field's value from JSON.
    ///
    /// # Errors
    /// Fails if the field is missing or is not a valid `T`.
    pub fn json<T: DeserializeOwned>(&self, name: &str) -> Result<T, DecodeError> {
        let value = self.required(name)?;
        from_json(value).map_err(|error| self.malformed(name, error))
    }

    /// Returns whether this consumer may still process the message: it owns the shard, or has
    /// kept the key after [`handoff_wait`](super::ConsumerBuilder::handoff_wait).
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.lease.is_current(self.entry.position)
    }

    /// Returns the time until the consumer times out and loses the message.
    ///
    /// Every heartbeat extends it, so this is not a handler deadline.
    #[must_use]
    pub fn lease_remaining(&self) -> Duration {
        self.lease.remaining(self.entry.position)
    }

    /// Waits until this consumer may no longer process the message.
    ///
    /// The handler is cancelled automatically. Use this to stop tasks that it spawned.
    pub async fn lost(&self) {
        self.lease.cancelled(self.entry.position).await;
    }

    fn required(&self, name: &str) -> Result<&[u8], DecodeError> {
        self.field(name).ok_or_else(|| DecodeError::Missing {
            stream_key: self.stream_key().to_owned(),
            id: self.id().to_owned(),
            field: name.to_owned(),
        })
    }

    fn malformed(&self, name: &str, cause: BoxError) -> DecodeError {
        DecodeError::Malformed {
            stream_key: self.stream_key().to_owned(),
            id: self.id().to_owned(),
            field: name.to_owned(),
            cause,
        }
    }
}

/// Like [`serde_json::from_slice`], but an error starts with the path to the invalid value.
fn from_json<T: DeserializeOwned>(document: &[u8]) -> Result<T, BoxError> {
    let mut deserializer = serde_json::Deserializer::from_slice(document);
    let value = serde_path_to_error::deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(value)
}

/// Omits field values, which may be sensitive.
impl fmt::Debug for Message {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Message")
            .field("stream_key", &self.stream_key())
            .field("id", &self.id())
            .field("fields", &self.fields().len())
            .field("delivery_count", &self.delivery_count)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct Order {
        id: u128,
        items: Vec<Item>,
    }

    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct Item {
        price: u32,
    }

    fn parse_error(field: &str, document: &str) -> String {
        let message = Message::builder().entry_id(5, 0).field(field, document).build();
        message.parse::<Order>().unwrap_err().to_string()
    }

    #[test]
    fn parses_data_with_large_integers() {
        let order = Order { id: u128::MAX, items: vec![Item { price: 3 }] };
        let message = Message::builder().data(&order).unwrap().build();
        assert_eq!(message.parse::<Order>().unwrap(), order);
    }

    #[test]
    fn parse_error_names_the_field() {
        assert_eq!(
            parse_error("data", r#"{"id":1,"items":[{"price":1},{"price":null}]}"#),
            "failed to decode field \"data\" of message 5-0@0 in test:0: items[1].price: invalid type: null, \
             expected u32 at line 1 column 42"
        );
        assert!(parse_error("data", r#"{"id":1}"#).contains("missing field `items`"));
        assert!(parse_error("data", r#"{"id":1,"items":[]} x"#).contains("trailing characters"));
        assert!(parse_error("amount", "12").ends_with("has no field \"data\""));
    }
}
