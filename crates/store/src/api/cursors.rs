//! Counts messages and moves consumer group cursors (protocol: "Seek").

use async_trait::async_trait;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{GroupKey, Timestamp};
use tokio::time::Instant;

use crate::api::types::StoreError;

/// The operations of a seek.
#[async_trait]
pub trait Cursors: Send + Sync + 'static {
    /// Counts the entries of `range` in a shard, in bounded steps.
    ///
    /// Also returns whether the count is complete. It is not if `deadline` passed first.
    async fn count(
        &self,
        group: &GroupKey,
        shard: u32,
        range: CountRange,
        deadline: Instant,
    ) -> Result<(u64, bool), StoreError>;

    /// Returns whether the Redis user may run `XGROUP SETID` on the stream's shards.
    async fn may_move_cursors(&self, group: &GroupKey) -> Result<bool, StoreError>;

    /// Sets the group's cursor on a shard and removes pending entries. Idempotent.
    ///
    /// Returns `false` if `not_after`, a time of the shard's server, passed before it was done.
    async fn move_cursor(
        &self,
        group: &GroupKey,
        shard: u32,
        to: CursorMove,
        not_after: Timestamp,
    ) -> Result<bool, StoreError>;
}

/// The entries with an ID above `after`, up to and including `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountRange {
    /// The exclusive start.
    pub after: EntryId,
    /// The inclusive end.
    pub until: EntryId,
    /// Count the group's pending entries instead of messages.
    pub pending: bool,
}

/// The new state of a consumer group on one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CursorMove {
    /// The new `last-delivered-id`.
    pub cursor: EntryId,
    /// The new `entries-read`, from which Redis computes `lag`. Requires Redis 7.
    pub entries_read: Option<u64>,
    /// Pending entries up to and including this ID are removed.
    pub settle_until: EntryId,
}
