//! Reads the newest messages of a stream's shards, which show what its producers write.

use futures_util::{Stream, StreamExt, stream};
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::EntryId;
use rsc_store::{MessageRange, MessageStore, StoreError, StreamMessage};

/// The number of messages that are read from all shards together, and at most from one.
const MAX_MESSAGES: usize = 32_000;
const MAX_MESSAGES_PER_SHARD: usize = 1_000;
const CONCURRENT_READS: usize = 4;

/// Returns each shard below `shard_count` with its newest messages from the ID `lowest` on, newest first.
pub(crate) fn read<'a>(
    store: &'a dyn MessageStore,
    prefix: &'a str,
    shard_count: u32,
    lowest: EntryId,
) -> impl Stream<Item = Result<(u32, Vec<StreamMessage>), StoreError>> + 'a {
    let limit = (MAX_MESSAGES / shard_count.max(1) as usize).clamp(1, MAX_MESSAGES_PER_SHARD);
    let range = MessageRange { lowest, highest: EntryId::MAX, newest_first: true, limit };
    let read_shard = move |shard: u32| async move {
        let page = store.preview_stream(&shard_key(prefix, shard), &range).await?;
        Ok((shard, page.messages))
    };
    stream::iter(0..shard_count).map(read_shard).buffered(store.concurrency(CONCURRENT_READS))
}
