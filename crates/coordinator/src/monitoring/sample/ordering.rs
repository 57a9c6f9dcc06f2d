//! Finds the shards that take part in a wait for key order (protocol: "Key order").

use rsc_group_core::{KeyOrder, ShardSet};
use rsc_protocol::GroupKey;
use rsc_store::MessageStore;

/// The shards that are involved in a group's wait for the watermark.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wait {
    /// Shards that hold back the watermark.
    pub(crate) blocking: ShardSet,
    /// Shards whose oldest message waits for `blocking`.
    pub(crate) delayed: ShardSet,
}

impl Wait {
    /// Reads a waiting group's position in its shards.
    ///
    /// The result is empty if that fails or no shard blocks the group. The watermark cannot be
    /// expected to rise then, so every shard without progress is reported.
    pub(crate) async fn read(
        messages: &dyn MessageStore,
        key: &GroupKey,
        ordering: &KeyOrder,
        shards: &ShardSet,
    ) -> Self {
        let fences = messages.fences(key.stream_prefix(), shards, None, Some(key.consumer_group())).await;
        let fences = fences.unwrap_or_default();
        let blocking = ordering.waiting_for(&fences);
        let delayed = if blocking.is_empty() { ShardSet::new() } else { ordering.delayed(&fences) };
        Wait { blocking, delayed }
    }
}
