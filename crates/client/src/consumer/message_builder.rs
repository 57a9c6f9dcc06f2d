//! Builds messages for the unit tests of a handler.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use rsc_consumer_core::{Entry, Field, Lease, Phase};
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{FencingToken, envelope};
use serde::Serialize;

use super::lease::{MemberLease, ShardLease};
use super::message::Message;
use crate::clock::wall_millis;

/// Builds a [`Message`] for a unit test. Created by [`Message::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct MessageBuilder {
    fields: Vec<Field>,
    entry_id: Option<EntryId>,
    stream: String,
    shard: u32,
    member_id: String,
    delivery_count: u64,
    last_error: Option<Arc<str>>,
    fencing_token: Option<FencingToken>,
    is_lost: bool,
}

impl Message {
    /// Creates a builder of a message, to test a handler without Redis, a consumer or a runtime.
    ///
    /// By default the message is a first delivery from `test:0`, and stays current for ten years.
    ///
    /// ```
    /// use rsc_client::consumer::{BoxError, Message, Permanent};
    ///
    /// fn amount(message: &Message) -> Result<u64, BoxError> {
    ///     Ok(message.parse().map_err(Permanent::new)?)
    /// }
    ///
    /// let message = Message::builder().key("customer-7").data(&12)?.build();
    /// assert_eq!(amount(&message).unwrap(), 12);
    ///
    /// let malformed = Message::builder().data("twelve")?.build();
    /// assert!(amount(&malformed).unwrap_err().is::<Permanent>());
    /// # Ok::<(), BoxError>(())
    /// ```
    pub fn builder() -> MessageBuilder {
        MessageBuilder {
            fields: Vec::new(),
            entry_id: None,
            stream: "test".to_owned(),
            shard: 0,
            member_id: "test".to_owned(),
            delivery_count: 1,
            last_error: None,
            fencing_token: Some(FencingToken(1)),
            is_lost: false,
        }
    }
}

impl MessageBuilder {
    /// Sets the partition key. Default: none.
    pub fn key(self, key: impl AsRef<[u8]>) -> Self {
        self.field(envelope::KEY, key)
    }

    /// Appends the field `data`, with `data` as a JSON document.
    ///
    /// # Errors
    /// Fails if JSON cannot express the value.
    pub fn data<T: Serialize + ?Sized>(self, data: &T) -> serde_json::Result<Self> {
        Ok(self.field(envelope::DATA, serde_json::to_vec(data)?))
    }

    /// Appends a field. Names may repeat.
    ///
    /// A reserved field, such as `rsc-traceparent`, becomes part of the envelope (protocol: "Message
    /// envelope").
    pub fn field(mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.fields.push((name.as_ref().to_vec(), value.as_ref().to_vec()));
        self
    }

    /// Sets the entry ID to `milliseconds-sequence`, and with it [`Message::published_at`]. Together
    /// with the shard, it makes up [`Message::id`].
    ///
    /// By default each message has the current time and a sequence number of its own.
    pub fn entry_id(mut self, milliseconds: u64, sequence: u64) -> Self {
        self.entry_id = Some(EntryId { milliseconds, sequence });
        self
    }

    /// Sets the stream prefix. Default: `test`.
    pub fn stream(mut self, stream_prefix: impl Into<String>) -> Self {
        self.stream = stream_prefix.into();
        self
    }

    /// Sets the shard index. Default: 0.
    pub fn shard(mut self, index: u32) -> Self {
        self.shard = index;
        self
    }

    /// Sets the ID of the consumer that handles the message. Default: `test`.
    pub fn member_id(mut self, id: impl Into<String>) -> Self {
        self.member_id = id.into();
        self
    }

    /// Sets the number of deliveries, including this one. Default: 1.
    pub fn delivery_count(mut self, count: u64) -> Self {
        self.delivery_count = count;
        self
    }

    /// Sets the error of the previous attempt. Default: none.
    pub fn last_error(mut self, error: impl Into<String>) -> Self {
        self.last_error = Some(error.into().into());
        self
    }

    /// Sets the fencing token, or removes it with `None`. Default: 1.
    pub fn fencing_token(mut self, token: impl Into<Option<FencingToken>>) -> Self {
        self.fencing_token = token.into();
        self
    }

    /// Marks the shard as lost: [`Message::is_current`] is false, and [`Message::lost`] returns at once.
    pub fn lost(mut self) -> Self {
        self.is_lost = true;
        self
    }

    /// Builds the message.
    #[must_use]
    pub fn build(self) -> Message {
        let member = Arc::new(MemberLease::unexpiring(self.member_id));
        let mut lease = Lease::new(self.fencing_token);
        if self.is_lost {
            lease.phase = Phase::Lost;
        }
        let lease = ShardLease::new(member, self.shard, shard_key(&self.stream, self.shard), lease);
        let entry_id = self.entry_id.unwrap_or_else(unique_entry_id);
        Message {
            lease: Arc::new(lease),
            entry: Arc::new(Entry::new(entry_id, &self.fields)),
            id: OnceLock::new(),
            fencing_token: self.fencing_token,
            delivery_count: self.delivery_count,
            last_error: self.last_error,
        }
    }
}

/// Returns a new entry ID, because an idempotent handler would skip a second message with the same one.
fn unique_entry_id() -> EntryId {
    static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(0);
    EntryId { milliseconds: wall_millis(), sequence: NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed) }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn default_message_is_a_current_first_delivery() {
        let builder = Message::builder().key("customer-7").field("amount", "12");
        let message = builder.clone().build();
        assert_eq!(message.key(), Some(b"customer-7".as_slice()));
        assert_eq!(Vec::from_iter(message.fields()), [(&b"amount"[..], &b"12"[..])]);
        assert_eq!(message.delivery_count(), 1);
        assert_eq!(message.fencing_token(), Some(FencingToken(1)));
        assert!(message.is_current());
        assert!(message.lost().now_or_never().is_none());
        assert_ne!(message.id(), builder.build().id());
    }

    #[test]
    fn message_has_the_given_values() {
        let message = Message::builder()
            .field(envelope::TRACEPARENT, "parent")
            .entry_id(5, 6)
            .stream("orders")
            .shard(3)
            .member_id("worker-1")
            .delivery_count(4)
            .last_error("out of stock")
            .fencing_token(FencingToken(9))
            .build();
        assert_eq!(message.key(), None);
        assert_eq!(message.traceparent(), Some("parent"));
        assert_eq!((message.id(), message.entry_id()), ("5-6@3", "5-6"));
        assert_eq!(message.published_at(), UNIX_EPOCH + Duration::from_millis(5));
        assert_eq!(message.stream_key(), "orders:3");
        assert_eq!(message.shard(), 3);
        assert_eq!(message.member_id(), "worker-1");
        assert_eq!(message.delivery_count(), 4);
        assert_eq!(message.last_error(), Some("out of stock"));
        assert_eq!(message.fencing_token(), Some(FencingToken(9)));
    }

    #[test]
    fn lost_message_is_not_current() {
        let message = Message::builder().lost().build();
        assert!(!message.is_current());
        assert!(message.lease_remaining().is_zero());
        assert!(message.lost().now_or_never().is_some());
    }
}
