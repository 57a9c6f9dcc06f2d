//! What a handler is given.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use thiserror::Error;

use super::run::ShardSession;

/// What a handler returns that has done nothing with a record, because its process is about to end, say: the record stays pending and comes
/// again, and this was no delivery of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("declined: nothing was done with the record, which stays pending")]
pub struct Declined;

/// Why a record did not have the expected form. A handler that returns it leaves the record pending.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// There is no such field.
    #[error("record {id} of {stream_key} has no field {field:?}")]
    Missing {
        /// The shard's stream.
        stream_key: String,
        /// The record.
        id: String,
        /// The field that was asked for.
        field: String,
    },
    /// The field is there and is something else.
    #[error("field {field:?} of record {id} of {stream_key} cannot be read: {reason}")]
    Malformed {
        /// The shard's stream.
        stream_key: String,
        /// The record.
        id: String,
        /// The field that was asked for.
        field: String,
        /// What is wrong with it.
        reason: String,
    },
}

/// One record of a shard, and for how long this consumer may work on it.
#[derive(Clone)]
pub struct Message {
    pub(super) session: Arc<ShardSession>,
    pub(super) id: String,
    pub(super) fields: Fields,
    pub(super) delivery_count: u64,
}

/// Names and values in the order in which they were published.
pub type Fields = Arc<[(Vec<u8>, Vec<u8>)]>;

impl Message {
    /// The shard's index.
    #[must_use]
    pub fn shard(&self) -> u32 {
        self.session.index()
    }

    /// The shard's stream, e.g. `orders:3`.
    #[must_use]
    pub fn stream_key(&self) -> &str {
        &self.session.key
    }

    /// The record's id, `milliseconds-sequence`.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Which member of the consumer handles it.
    #[must_use]
    pub fn member_id(&self) -> &str {
        &self.session.member.id
    }

    /// How often a handler has got the record, this time included; 1 is the first time. Exact where records die of their count
    /// ([`dead_letters`](super::Builder::dead_letters)); elsewhere Redis counts, also what was read and lost on the way.
    #[must_use]
    pub fn delivery_count(&self) -> u64 {
        self.delivery_count
    }

    /// The token of the grant under which this record is read (protocol 4.2). It increases with every grant of the shard:
    /// write it beside what the handler stores, and let the store refuse a smaller one than it has seen. `None` where the
    /// coordinator gives none.
    #[must_use]
    pub fn fencing_token(&self) -> Option<u64> {
        self.session.fencing_token()
    }

    /// Every field.
    #[must_use]
    pub fn fields(&self) -> &[(Vec<u8>, Vec<u8>)] {
        &self.fields
    }

    /// The value of a field; the last one if the name occurs more than once.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&[u8]> {
        self.fields
            .iter()
            .rev()
            .find(|(field, _)| field == name.as_bytes())
            .map(|(_, value)| value.as_slice())
    }

    /// The value of a field as text.
    ///
    /// # Errors
    /// When there is no such field, or it is no UTF-8.
    pub fn text(&self, name: &str) -> Result<&str, DecodeError> {
        let value = self.required(name)?;
        std::str::from_utf8(value).map_err(|error| self.malformed(name, &error.to_string()))
    }

    /// The value of a field read as JSON.
    ///
    /// # Errors
    /// When there is no such field, or it does not hold a `T`.
    pub fn json<T: DeserializeOwned>(&self, name: &str) -> Result<T, DecodeError> {
        let value = self.required(name)?;
        serde_json::from_slice(value).map_err(|error| self.malformed(name, &error.to_string()))
    }

    /// Whether this consumer may still work on the record: the lease runs, and the shard was neither taken away nor given back.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.session.is_current()
    }

    /// How long the lease runs at least; it is renewed all the time, so that this is no limit for a handler.
    #[must_use]
    pub fn lease_remaining(&self) -> Duration {
        self.session.lease_left()
    }

    /// Ends when this consumer may no longer work on the record. The handler itself is dropped then; this is for tasks that it
    /// has started.
    pub async fn lost(&self) {
        self.session.invalidated().await;
    }

    fn required(&self, name: &str) -> Result<&[u8], DecodeError> {
        self.field(name).ok_or_else(|| DecodeError::Missing {
            stream_key: self.stream_key().to_owned(),
            id: self.id.clone(),
            field: name.to_owned(),
        })
    }

    fn malformed(&self, name: &str, reason: &str) -> DecodeError {
        DecodeError::Malformed {
            stream_key: self.stream_key().to_owned(),
            id: self.id.clone(),
            field: name.to_owned(),
            reason: reason.to_owned(),
        }
    }
}

/// Without the values, which are nobody's business in a log.
impl fmt::Debug for Message {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Message")
            .field("stream_key", &self.stream_key())
            .field("id", &self.id)
            .field("fields", &self.fields.len())
            .field("delivery_count", &self.delivery_count)
            .finish_non_exhaustive()
    }
}
