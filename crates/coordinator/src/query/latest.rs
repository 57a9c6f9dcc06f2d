//! Lists the newest messages of all shards of a stream.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rsc_protocol::keys::shard_key;
use rsc_protocol::search::{KeyMessage, MessageStatus, SearchResponse};
use rsc_store::{MessageRange, MessageStore, ShardView, StoreError};

use super::streams::to_api_message;

/// Older messages are left out once the newer ones take this much memory.
const MAX_BYTES: usize = 4 << 20;

/// Returns the newest messages in `range`, newest first. `views` has the stream's shards.
pub(super) async fn list(
    messages: &dyn MessageStore,
    prefix: &str,
    views: &BTreeMap<u32, ShardView>,
    mut range: MessageRange,
) -> Result<SearchResponse, StoreError> {
    let mut shards = Vec::new();
    for (shard, view) in views {
        if let ShardView::Stream(stream) = view {
            shards.push((*shard, stream));
        }
    }
    shards.sort_by_key(|(_, stream)| Reverse(stream.last_id));
    let mut newest: Vec<KeyMessage> = Vec::new();
    let mut scanned = 0;
    for (shard, _) in &shards {
        let page = messages.messages(prefix, *shard, &range).await?;
        scanned += page.messages.len() as u64;
        newest.extend(page.messages.iter().map(|message| KeyMessage {
            shard_index: *shard,
            stream_key: shard_key(prefix, *shard),
            message: to_api_message(message),
            redriven_from: None,
            status: MessageStatus::default(),
        }));
        // Nothing older than a message that was left out may be listed, or the list would have a gap.
        if let Some(last) = page.messages.last().filter(|_| page.more) {
            range.lowest = last.id;
        }
        newest.retain(|row| row.message.id >= range.lowest);
        newest.sort_by_key(|row| Reverse(row.location()));
        let length = fitting_length(&newest).min(range.limit);
        if length < newest.len() {
            newest.truncate(length);
            range.lowest = newest.last().map_or(range.lowest, |oldest| oldest.message.id);
        }
    }
    let total = shards.iter().map(|(_, stream)| stream.length).sum();
    Ok(SearchResponse {
        messages: newest,
        shards: shards.iter().map(|(shard, _)| *shard).collect(),
        scanned: scanned.min(total),
        total,
        next: None,
        follow: String::new(),
        from_time: None,
        to_time: None,
    })
}

/// Returns how many of the first `rows` fit into [`MAX_BYTES`], and at least 1.
fn fitting_length(rows: &[KeyMessage]) -> usize {
    let mut bytes = 0;
    let fits = |row: &&KeyMessage| {
        bytes += row.message.memory_size();
        bytes <= MAX_BYTES
    };
    rows.iter().take_while(fits).count().max(1)
}
