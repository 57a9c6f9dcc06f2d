//! Builds API responses from group metadata and store replies. Performs no I/O.

use std::collections::BTreeMap;

use rsc_actors::error::CoordinatorError;
use rsc_actors::unhealthy_response;
use rsc_group_core::Group;
use rsc_protocol::ShardRef;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::hash::redis_slot;
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::{EntryId, GroupOffsets, HistoryEntry, OffsetsResponse, ShardOffsets};
use rsc_protocol::resize::DrainWait;
use rsc_store::{DrainBlocker, GroupView, ShardView, StreamView};

/// Returns whether any shard outside the producer routing has a backlog.
pub(crate) fn any_backlog(views: &BTreeMap<u32, ShardView>) -> bool {
    views.values().any(|view| match view {
        ShardView::Stream(stream) => stream.backlog.iter().any(DrainBlocker::has_backlog),
        ShardView::Absent | ShardView::OtherType { .. } => false,
    })
}

/// Builds the `/offsets` response. `groups` are the stream's coordinated groups, if known.
pub(crate) fn offsets(group: &Group, groups: &[Group], views: &BTreeMap<u32, ShardView>) -> OffsetsResponse {
    let read_set = group.read_set();
    let owners = group.owners();
    let row = |(&shard_index, view): (&u32, &ShardView)| {
        let stream_key = shard_key(group.key.stream_prefix(), shard_index);
        let mut row = ShardOffsets {
            shard_index,
            redis_slot: redis_slot(&stream_key),
            stream_key,
            routed: shard_index < group.shard_count,
            consumed: read_set.contains(shard_index),
            owner: owners.get(&shard_index).map(|owner| (*owner).to_owned()),
            ..ShardOffsets::default()
        };
        match view {
            ShardView::Absent => {}
            ShardView::OtherType { found } => {
                row.exists = true;
                row.key_type = Some(found.clone());
            }
            ShardView::Stream(view) => fill_offsets(&mut row, view, group.key.consumer_group(), groups),
        }
        row
    };
    let shards: Vec<ShardOffsets> = views.iter().map(row).collect();
    let has_backlog = |row: &&ShardOffsets| {
        let is_replaying = |name| {
            groups
                .iter()
                .any(|other| other.key.consumer_group() == name && other.is_replaying(row.shard_index))
        };
        !row.consumed && !row.unread.iter().all(|wait| is_replaying(wait.consumer_group.as_str()))
    };
    let unread = shards.iter().filter(has_backlog).map(|row| ShardRef { shard_index: row.shard_index });
    OffsetsResponse {
        stream_prefix: group.key.stream_prefix().to_owned(),
        consumer_group: group.key.consumer_group().to_owned(),
        metadata_version: group.metadata_version,
        shard_count: group.shard_count,
        unread_deprecated_shards: unread.collect(),
        shards,
    }
}

fn fill_offsets(row: &mut ShardOffsets, view: &StreamView, name: &str, groups: &[Group]) {
    row.exists = true;
    row.key_type = Some("stream".to_owned());
    row.length = Some(view.length);
    row.first_id = view.first_id;
    row.last_id = view.last_id;
    row.last_generated_id = Some(view.last_generated_id);
    row.entries_added = view.entries_added;
    row.memory_bytes = view.memory_bytes;
    let lag = |group: &GroupView| group.undelivered.map(|unread| unread.count.saturating_add(group.pending));
    if let Some(own) = view.groups.iter().find(|own| own.consumer_group == name)
        && let Some(undelivered) = own.undelivered
    {
        row.cursor = Some(own.cursor);
        row.pending = Some(own.pending);
        row.lag = lag(own);
        row.lag_is_at_least = undelivered.is_at_least;
        row.entries_read = own.entries_read;
        row.undelivered = Some(undelivered.count);
    }
    let group_row = |group: &GroupView| GroupOffsets {
        consumer_group: group.consumer_group.clone(),
        cursor: group.cursor,
        pending: group.pending,
        lag: lag(group),
        consumers: group.consumers,
    };
    row.groups = view.groups.iter().map(group_row).collect();
    let unread = view.backlog.iter().filter(|blocker| blocker.has_backlog());
    row.unread = unread.map(|blocker| drain_wait(groups, blocker)).collect();
}

/// Summarizes a group, marking it unhealthy if writes are `blocked`.
pub(crate) fn group_response(group: &Group, blocked: Option<CoordinatorError>) -> GroupResponse {
    let group_response = group.response();
    match blocked {
        Some(error) => unhealthy_response(&group.key, Some(group_response), &error),
        None => group_response,
    }
}

/// Converts a consumer group's backlog to its API representation.
pub(crate) fn drain_wait(groups: &[Group], blocker: &DrainBlocker) -> DrainWait {
    DrainWait {
        consumer_group: blocker.consumer_group.clone(),
        coordinated: groups.iter().any(|group| group.key.consumer_group() == blocker.consumer_group),
        reason: blocker.reason,
        undelivered: blocker.undelivered,
        undelivered_is_at_least: blocker.undelivered_is_lower_bound,
        pending: blocker.pending,
        pending_is_at_most: blocker.pending_is_upper_bound,
        pending_deleted: blocker.dangling,
    }
}

/// Parses a history entry. Invalid JSON is returned as a string.
pub(super) fn history_entry((id, text): &(EntryId, String)) -> HistoryEntry {
    HistoryEntry { id: *id, entry: serde_json::from_str(text).unwrap_or_else(|_| text.as_str().into()) }
}
