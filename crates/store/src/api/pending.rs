//! A group's pending messages, and the requests to their owners (protocol: "Blocked keys").

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use rsc_protocol::GroupKey;
use rsc_protocol::key_list::ListedKey;
use rsc_protocol::key_requests::{BacklogRequest, KeyRequest};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::retained::{ExpiredRecord, RetainedKeys};

use crate::api::types::StoreError;

/// The operations on blocked keys.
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

    /// Reads the shard's last valid report, with the further messages of its key list.
    ///
    /// The author may be a former owner, and the messages may no longer be pending.
    async fn blocked(&self, group: &GroupKey, shard: u32) -> Result<Option<ShardReport>, StoreError>;

    /// Reads the shard's report, its requests and one key's page of its key list. Returns no payload.
    async fn key_view(&self, group: &GroupKey, shard: u32, key: &[u8]) -> Result<KeyView, StoreError>;

    /// Reads the shard's requests that have not ended, the oldest first.
    async fn open_requests(&self, group: &GroupKey, shard: u32) -> Result<Vec<KeyRequest>, StoreError>;

    /// Appends `requests` to the shard's list while it stays within `max_bytes`, also at `maxmemory`.
    ///
    /// Returns how many of them, from the first one on, are now in the list or have already ended. Also
    /// drops the stored requests that have ended.
    async fn add_requests(
        &self,
        group: &GroupKey,
        shard: u32,
        requests: &[KeyRequest],
        max_bytes: usize,
    ) -> Result<usize, StoreError>;

    /// Reads the report, the requests and the pages of the key list as they are stored.
    async fn mailbox(&self, group: &GroupKey, shard: u32) -> Result<Vec<MailboxField>, StoreError>;

    /// Makes each edit whose field is unchanged, also at `maxmemory`. Returns whether all of them were.
    async fn edit_mailbox(
        &self,
        group: &GroupKey,
        shard: u32,
        edits: &[MailboxEdit],
    ) -> Result<bool, StoreError>;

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
}

/// A field of a mailbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MailboxField {
    /// Its name.
    pub name: String,
    /// Its value, or an invalid one if that exceeds the field's limit.
    pub value: Vec<u8>,
}

/// A new value for a field of a mailbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MailboxEdit {
    /// The field as it was read.
    pub field: MailboxField,
    /// The new value.
    pub value: String,
}

/// An atomic view of a group's pending messages in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardPending {
    /// The time of the shard's server, in milliseconds since 1970.
    pub now_ms: u64,
    /// The number of all pending entries.
    pub count: u64,
    /// The delivery count of each requested entry that is pending.
    pub entries: BTreeMap<EntryId, u64>,
    /// The last valid report, which may be from a former owner.
    pub report: Option<ShardReport>,
    /// The messages that the shard's owner is asked to skip. They may no longer be pending.
    pub skips: BTreeSet<EntryId>,
}

/// An atomic view of one key in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyView {
    /// The last valid report, which may be from a former owner.
    pub report: Option<ShardReport>,
    /// The key's rows in the key list. A former owner may have stored them too.
    pub rows: Vec<ListedKey>,
    /// Whether the key's page may lack rows.
    pub is_cut_short: bool,
    /// The messages on that page that are still pending.
    pub pending: BTreeSet<EntryId>,
    /// The shard's newest pending message. It is not read if the page is empty.
    pub newest_pending: Option<EntryId>,
    /// The requests to skip the key's backlog that have not ended.
    pub backlog_requests: Vec<BacklogRequest>,
    /// A waiting message is [late](rsc_protocol::key_operations::LATE_AFTER_MS) if its ID has at most this time.
    pub late_until_ms: u64,
    /// The first message that the group has not read, if it is late.
    pub late_unread: Option<EntryId>,
}
