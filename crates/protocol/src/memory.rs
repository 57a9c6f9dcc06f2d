//! Redis nodes that are close to `maxmemory`, and what fills them (protocol: "Redis memory").

use serde::{Deserialize, Serialize};

use crate::monitoring::FieldText;

/// A Redis master that uses at least 90% of its `maxmemory`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FillingNode {
    /// The node's address.
    pub node: String,
    /// The bytes that count towards `maxmemory`.
    pub used_bytes: u64,
    /// The value of `maxmemory`.
    pub max_bytes: u64,
    /// Human-readable summary.
    pub message: String,
    /// The five largest streams on the node, largest first, without those hidden from the caller.
    pub largest_streams: Vec<LargeStream>,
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
    /// Human-readable description.
    pub message: String,
    /// The remedy.
    pub hint: String,
}

/// The reason why a stream's messages stay in Redis.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
