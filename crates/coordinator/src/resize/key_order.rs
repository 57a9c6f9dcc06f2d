//! Describes how a scale request affects key order (protocol: "Key order").

use futures_util::TryStreamExt;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{Timestamp, envelope};
use rsc_store::StreamMessage;

use crate::stream::newest_messages;

/// A warning names at most this many members of a group.
const MAX_MEMBERS: usize = 10;

/// Names the members that can reorder keys in a resize. `groups` are from before it starts.
pub(super) fn warnings(groups: &[Group]) -> Vec<String> {
    groups.iter().filter_map(unordered_members).collect()
}

fn unordered_members(group: &Group) -> Option<String> {
    let mut members = group.unordered_members();
    let mut names: Vec<String> = members.by_ref().take(MAX_MEMBERS).map(|id| format!("{id:?}")).collect();
    let unnamed = members.count();
    if unnamed > 0 {
        names.push(format!("and {unnamed} more"));
    }
    (!names.is_empty()).then(|| {
        format!(
            "group {:?} has members whose client does not keep key order across a resize: {}; \
             producers cannot be listed, so check their clients too",
            group.key.consumer_group(),
            names.join(", ")
        )
    })
}

/// Warns if the newest messages of the stream of `groups` show a writer that may not keep key order.
pub(super) async fn other_writers(storage: &Storage, groups: &[Group]) -> Result<Option<String>> {
    let Some(group) = groups.first() else { return Ok(None) };
    let prefix = group.key.stream_prefix();
    let failed = |error| CoordinatorError::store_logged(&error, "read the newest messages", prefix);
    // A shortened message may have lost the field.
    let is_unstamped = |message: &&StreamMessage| {
        message.omitted_bytes.is_none() && envelope::field(&message.fields, envelope::EPOCH).is_none()
    };
    let mut written = ShardSet::new();
    let mut newest = EntryId::MIN;
    let mut shards = newest_messages::read(storage.messages()?, prefix, group.shard_count, EntryId::MIN);
    while let Some((shard, messages)) = shards.try_next().await.map_err(failed)? {
        if let Some(message) = messages.iter().find(is_unstamped) {
            written.insert(shard);
            newest = newest.max(message.id);
        }
    }
    let time = Timestamp::from_millis(i64::try_from(newest.milliseconds).unwrap_or(i64::MAX));
    Ok((!written.is_empty()).then(|| {
        format!(
            "another client has written to {}, last at {time} (its messages have no {} field); that \
             client's keys can lose their order in a resize, and can run twice at once; switch the writer to \
             an rsc client first",
            written.describe(),
            envelope::EPOCH
        )
    }))
}
