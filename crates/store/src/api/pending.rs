//! A group's pending messages, and skipping one of them (protocol: "Blocked keys").

use std::collections::BTreeMap;

use async_trait::async_trait;
use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::retained::{ExpiredRecord, RetainedKeys};

use crate::api::stream_data::NewMessage;
use crate::api::types::StoreError;

/// The operations of a skip.
#[async_trait]
pub trait PendingMessages: Send + Sync + 'static {
    /// Reads those of `ids` that are pending, or the ten oldest pending entries if `ids` is empty.
    ///
    /// Copies no payload. A missing shard or consumer group has no pending entries.
    async fn pending(
        &self,
        group: &GroupKey,
        shard: u32,
        ids: &[EntryId],
    ) -> Result<ShardPending, StoreError>;

    /// Reads the shard's last valid report, with the further messages of its author's failure list.
    ///
    /// The author may be a former owner, and the messages may no longer be pending.
    async fn blocked(&self, group: &GroupKey, shard: u32) -> Result<Option<ShardReport>, StoreError>;

    /// Reads the records of the shard's retained keys. A field above 8 MiB is an error.
    async fn retained(&self, group: &GroupKey, shard: u32) -> Result<RetainedKeys, StoreError>;

    /// Removes the `expired` records whose stamp is unchanged, and returns all others.
    ///
    /// Fails if the shard lacks the consumer group.
    async fn remove_expired(
        &self,
        group: &GroupKey,
        shard: u32,
        expired: &[ExpiredRecord],
    ) -> Result<RetainedKeys, StoreError>;

    /// Appends a dead letter to the stream at `key`, and returns its ID. Also works while Redis is at
    /// `maxmemory`, so the caller must limit how many it adds.
    async fn add_dead_letter(&self, key: &str, fields: NewMessage) -> Result<EntryId, StoreError>;

    /// Takes one step in skipping the pending message `id`.
    async fn skip(
        &self,
        group: &GroupKey,
        shard: u32,
        id: EntryId,
        step: SkipStep,
    ) -> Result<SkipOutcome, StoreError>;
}

/// An atomic view of a group's pending messages in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardPending {
    /// The time of the shard's server, in milliseconds since 1970.
    pub now_ms: u64,
    /// The number of all pending entries.
    pub count: u64,
    /// The requested entries.
    pub entries: BTreeMap<EntryId, PendingEntry>,
    /// The last valid report, which may be from a former owner.
    pub report: Option<ShardReport>,
    /// The dead letter of each pending message that is skipped, or [`EntryId::MIN`] if it has none.
    pub skips: BTreeMap<EntryId, EntryId>,
}

/// One row of `XPENDING`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    /// Milliseconds since it was delivered or claimed. `None` if a client has released it with `XNACK`.
    pub idle_ms: Option<u64>,
    /// The delivery count.
    pub deliveries: u64,
}

/// A write of a skip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipStep {
    /// Adds the message to the shard's list of skipped messages.
    Record {
        /// Its dead letter, or [`EntryId::MIN`] if it has none.
        dead_letter: EntryId,
        /// The dead letter that the list has for it so far.
        replaces: Option<EntryId>,
    },
    /// Acknowledges the message, if it has this delivery count and at least this idle time.
    Acknowledge(PendingEntry),
}

/// The result of a [`SkipStep`]. Only `Done` has changed anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipOutcome {
    /// The step was applied.
    Done,
    /// The message is not pending.
    NotPending,
    /// Another request has recorded the skip, or a consumer has claimed the message.
    Changed,
    /// The list of skipped messages is full.
    Full,
}
