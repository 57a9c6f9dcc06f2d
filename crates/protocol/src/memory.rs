//! Redis nodes whose memory puts messages at risk, and what fills them.

use serde::{Deserialize, Serialize};

use crate::monitoring::FieldText;
use crate::open_enum::open_enum;
use crate::problems::{NextStep, Problem};

/// The memory use of one Redis master.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeUsage {
    /// The node's address.
    pub node: String,
    /// The bytes that count towards its limit.
    pub used_bytes: u64,
    /// Its `maxmemory`, or `null` if it has none.
    pub max_bytes: Option<u64>,
}

/// A problem with the memory of one Redis master.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemoryProblem {
    /// The node's address.
    pub node: String,
    /// The kind of memory problem.
    pub condition: MemoryCondition,
    /// The description, of kind `REDIS_MEMORY`.
    pub problem: Problem,
    /// The five largest streams on the node, largest first, without those hidden from the caller. Empty
    /// for `MAY_EVICT` and `NO_LIMIT`.
    pub largest_streams: Vec<LargeStream>,
}

open_enum! {
    /// The kinds of [`MemoryProblem`], most serious first.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum MemoryCondition {
        /// The node rejects new messages.
        Full,
        /// The node uses at least 90% of its `maxmemory`, or has backlogs that would fill it.
        Filling,
        /// The node's `maxmemory-policy` lets it evict keys without a TTL, such as shards.
        MayEvict,
        /// The node has no `maxmemory`, so nothing is trimmed early or refused.
        NoLimit,
    }
}

/// The shards that a stream has on one node, or the dead letters of one of its groups.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LargeStream {
    /// The stream prefix.
    pub stream_prefix: String,
    /// Messages stored on the node.
    pub length: u64,
    /// Redis's estimate of the memory that they take; `null` if `MEMORY USAGE` is denied.
    pub memory_bytes: Option<u64>,
    /// The main reason why they are not removed.
    pub held_by: MemoryHolder,
    /// The group whose backlog or dead letters they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer_group: Option<String>,
    /// The first 256 bytes of the key that has most of that backlog. It needs the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<FieldText>,
    /// One sentence about the stream's size and its cause.
    pub detail: String,
    /// The first thing to do. Its action applies to this stream and `consumerGroup`.
    pub next_step: NextStep,
}

open_enum! {
    /// The reason why a stream's messages stay in Redis.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum MemoryHolder {
        /// A group has not acknowledged them, or an older message.
        Backlog,
        /// An operator has set a retention window, which is never shortened.
        RetentionWindow,
        /// The stream has no retention.
        NoRetention,
        /// They are dead letters.
        DeadLetters,
        /// Nothing is known to hold them, so default retention removes them.
        Nothing,
    }
}
