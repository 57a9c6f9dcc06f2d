//! The sampler's checks of key order (protocol: "Ordered streams").

use std::collections::BTreeMap;

use rsc_core::{KeyOrder, ShardSet};
use rsc_protocol::ordering::WaitCause;
use rsc_protocol::{GroupKey, pluralize};
use rsc_store::{MessageStore, ShardSample};

/// The shards that are involved in a group's wait for the watermark.
#[derive(Clone, Debug, Default)]
pub(super) struct Wait {
    /// Shards that hold back the watermark.
    pub(super) blocking: ShardSet,
    /// Shards whose oldest message waits for `blocking`.
    pub(super) delayed: ShardSet,
    pub(super) held_key_count: usize,
    /// Why the whole group waits, unless only its held keys do.
    pub(super) cause: Option<WaitCause>,
}

impl Wait {
    /// Reads a waiting group's position in its shards.
    ///
    /// The result is empty if that fails or no shard blocks the group. The watermark cannot be
    /// expected to rise then, so every shard without progress is reported.
    pub(super) async fn read(
        messages: &dyn MessageStore,
        key: &GroupKey,
        ordering: &KeyOrder,
        shards: &ShardSet,
    ) -> Self {
        let fences = messages.fences(key.stream_prefix(), shards, None, Some(key.consumer_group())).await;
        let fences = fences.unwrap_or_default();
        let blocking = ordering.waiting_for(&fences);
        let delayed = if blocking.is_empty() { ShardSet::new() } else { ordering.delayed(&fences) };
        Wait {
            blocking,
            delayed,
            held_key_count: ordering.held_keys().len(),
            cause: ordering.group_wait_cause(),
        }
    }

    /// Describes what waits for a blocking shard.
    pub(super) fn describe(&self) -> String {
        match self.cause {
            Some(cause) => format!(
                "this blocks the group, whose newer messages wait to keep key order, because {}",
                cause.describe()
            ),
            None => format!(
                "the newer messages of {} wait to keep key order; other keys continue, except in consumers \
                 that keep shard order or have a client without held keys",
                pluralize(self.held_key_count as u64, "key")
            ),
        }
    }
}

/// Returns whether Redis has lost a resize or the raise of a shard fence.
///
/// `groups` has the state and the read set of each group.
pub(super) fn has_lost_writes(
    groups: &[(&KeyOrder, &ShardSet)],
    samples: &BTreeMap<u32, ShardSample>,
) -> bool {
    let newest = groups.iter().map(|(ordering, _)| ordering.layout.epoch).max().unwrap_or(0);
    groups.iter().any(|(ordering, read_set)| {
        let mut epochs = read_set.iter().filter_map(|shard| match samples.get(&shard) {
            Some(ShardSample::Stream(stream)) => stream.fence_epoch,
            _ => None,
        });
        epochs.any(|epoch| epoch > newest || (ordering.fenced && epoch < ordering.layout.epoch))
    })
}
