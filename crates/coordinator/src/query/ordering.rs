//! Finds the shards that a group is waiting for after a resize (protocol: "Key order").

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_group_core::Group;
use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::{BlockingShard, OrderStatus};
use rsc_store::{CountRange, MessageStore, SampleOptions, ShardSample, StoreError};
use tokio::time::Instant;

const MAX_CONCURRENT_SHARDS: usize = 8;
/// The time for counting the pending messages of all shards.
const COUNT_BUDGET: Duration = Duration::from_millis(200);

/// Returns the `next_epoch` and `waiting_for` of a waiting group, without owners and pauses.
pub(super) async fn measure(messages: &dyn MessageStore, group: &Group) -> Result<OrderStatus, StoreError> {
    let key = &group.key;
    let ordering = &group.ordering;
    let read_set = group.read_set().to_set();
    let fences = messages.fences(key.stream_prefix(), &read_set, None, Some(key.consumer_group())).await?;
    let deadline = Instant::now() + COUNT_BUDGET;
    let count = |shard| {
        // The wait is for the messages before the first layout above the watermark.
        let boundary =
            fences.get(&shard).and_then(|fence| fence.boundaries.range(ordering.watermark + 1..).next());
        let until = boundary.map(|(_epoch, last_id)| *last_id);
        count_until(messages, key, shard, until, deadline)
    };
    let counts: Vec<_> = ordering.waiting_for(&fences).iter().map(count).collect();
    let waiting_for =
        stream::iter(counts).buffered(messages.concurrency(MAX_CONCURRENT_SHARDS)).try_collect().await?;
    Ok(OrderStatus { next_epoch: ordering.next_epoch(&fences), waiting_for, ..OrderStatus::default() })
}

/// Counts the group's undelivered and pending messages up to `until`, or all of them.
async fn count_until(
    messages: &dyn MessageStore,
    key: &GroupKey,
    shard_index: u32,
    until: Option<EntryId>,
    deadline: Instant,
) -> Result<BlockingShard, StoreError> {
    let name = key.consumer_group();
    let options = SampleOptions { until };
    let sample = messages.sample_shard(key.stream_prefix(), shard_index, &[name.to_owned()], options).await?;
    let row = |remaining, remaining_is_at_least| BlockingShard {
        shard_index,
        remaining,
        remaining_is_at_least,
        ..BlockingShard::default()
    };
    let ShardSample::Stream(stream) = sample else { return Ok(row(0, false)) };
    // A missing Redis consumer group would be recreated at the start of the shard.
    let Some(group) = stream.groups.get(name) else { return Ok(row(stream.length, true)) };
    let until = until.or(stream.last_generated_id).unwrap_or(EntryId::MAX);
    if group.cursor <= until {
        return Ok(row(group.unread.saturating_add(group.pending), group.unread_is_at_least));
    }
    // Later messages were delivered, and stay pending while they wait.
    let range = CountRange { after: EntryId::MIN, until, pending: true };
    let (counted, is_complete) = messages.count(key, shard_index, range, deadline).await?;
    Ok(row(counted, !is_complete))
}
