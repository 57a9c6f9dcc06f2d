//! Results of checking whether a removed shard is drained (protocol: "Resizing").
//!
//! A *dangling* entry is a pending entry whose message was deleted or trimmed.

use rsc_protocol::resize::BlockReason;

/// The result of a drain check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrainStatus {
    /// No consumer group has undelivered or unacknowledged messages.
    Empty {
        /// Whether the stream exists. A missing stream counts as drained.
        key_exists: bool,
        /// Number of dangling entries in all groups. They do not block the drain.
        dangling: u64,
    },
    /// Messages remain, or the check was inconclusive.
    NotEmpty {
        /// At least one blocker, in `XINFO GROUPS` order with missing groups last.
        blockers: Vec<DrainBlocker>,
    },
}

/// The result of deleting a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardDeletion {
    /// The shard was drained and has been deleted.
    Deleted,
    /// The stream did not exist.
    Absent,
    /// The command arrived after its deadline and had no effect.
    TooLate,
    /// The shard is not drained and was kept.
    NotEmpty {
        /// At least one blocker.
        blockers: Vec<DrainBlocker>,
    },
}

/// A consumer group that has not finished consuming a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainBlocker {
    /// The Redis consumer group, coordinated or not. Empty for [`BlockReason::WrongType`].
    pub consumer_group: String,
    /// The first reason found.
    pub reason: BlockReason,
    /// Messages after the group's last delivered ID, or all messages if the group is missing.
    /// Counting stops at 100 messages or 256 KiB.
    pub undelivered: u64,
    /// Counting stopped early.
    pub undelivered_is_lower_bound: bool,
    /// Pending entries whose message still exists.
    pub pending: u64,
    /// Not all pending entries were inspected, so `pending` may include dangling ones.
    pub pending_is_upper_bound: bool,
    /// Dangling entries, or 0 if not all pending entries were inspected.
    pub dangling: u64,
    /// The oldest undelivered message, or the oldest pending one for [`BlockReason::Pending`].
    pub oldest_id: Option<String>,
}

impl DrainBlocker {
    /// Returns `false` if the only problem is a consumer group missing from an empty stream.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.reason != BlockReason::GroupMissing || self.undelivered > 0
    }

    pub(crate) fn wrong_type() -> Self {
        DrainBlocker {
            consumer_group: String::new(),
            reason: BlockReason::WrongType,
            undelivered: 0,
            undelivered_is_lower_bound: false,
            pending: 0,
            pending_is_upper_bound: false,
            dangling: 0,
            oldest_id: None,
        }
    }
}
