//! Resolves the cursors of a requested seek and counts its impact (protocol: "Seek").

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_actors::storage::seek::{self, CONCURRENT_COUNTS, COUNT_BUDGET, Streams};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::controls::{Position, Seek, SeekImpact};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::plan::PlanLimit;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::CountRange;
use tokio::time::Instant;

use crate::stream::{layouts, positions};

/// Returns the removed shards that still exist and have the group.
pub(crate) async fn kept_shards(storage: &Storage, group: &Group) -> Result<ShardSet> {
    let prefix = group.key.stream_prefix();
    let groups = std::slice::from_ref(group);
    let kept = layouts::kept_shards(storage, prefix, groups, group.shard_count).await?;
    let streams = seek::read_streams(storage, &group.key, &kept).await?;
    Ok(kept.iter().filter(|shard| seek::cursor_of(&group.key, *shard, &streams).is_ok()).collect())
}

/// Returns a seek of `shards` whose cursors are not resolved yet.
pub(crate) fn unresolved(to: Position, shards: &ShardSet) -> Seek {
    let cursors = shards.iter().map(|shard| (shard, EntryId::MIN)).collect();
    Seek { seek_id: format!("seek-{}", uuid::Uuid::new_v4()), to, cursors, moved_at: None, cancelled: false }
}

/// Sets the cursors of `seek` from the current ends of its shards, and returns what it read.
pub(crate) async fn resolve(storage: &Storage, group: &GroupKey, seek: &mut Seek) -> Result<Streams> {
    if !storage.messages()?.may_move_cursors(group).await.map_err(seek::store_error(group))? {
        let message = format!("the Redis user may not run XGROUP SETID on {}:*", group.stream_prefix());
        return Err(CoordinatorError::new(ErrorCode::RedisCommandDenied, message)
            .with_hint("add +xgroup|setid to its permissions on the shards"));
    }
    let streams = seek::read_streams(storage, group, &seek.shards()).await?;
    reject_future(storage, group, seek.to, &streams).await?;
    if let Some(id) = positions::small_id(seek.to) {
        positions::check_small_id(id, streams.values().map(|stream| &**stream))?;
    }
    for (shard, stream) in &streams {
        seek.cursors.insert(*shard, seek.to.cursor(stream.last_generated_id));
    }
    Ok(streams)
}

/// Moves the cursors of `seek` back to those of a `confirmed` plan, which later messages have passed.
pub(crate) fn keep_within(seek: &mut Seek, confirmed: &PlanLimit) {
    for (shard, last_id) in confirmed.last_id_by_shard() {
        seek.cursors.entry(shard).and_modify(|cursor| *cursor = last_id.min(*cursor));
    }
}

/// Rejects a position in the future, unless it is an ID that every shard has reached.
async fn reject_future(storage: &Storage, group: &GroupKey, to: Position, streams: &Streams) -> Result<()> {
    let reached = streams.values().map(|stream| stream.last_generated_id).min();
    let time_ms = match to {
        Position::Time(time) => time.as_millis(),
        Position::Id(id) if Some(id) > reached => i64::try_from(id.milliseconds).unwrap_or(i64::MAX),
        Position::Id(_) | Position::Earliest | Position::Latest => return Ok(()),
    };
    let now = storage.redis_time(&group.hash_tag()).await?;
    // Allow for the requester's clock.
    if time_ms > now.plus(60_000).as_millis() {
        return Err(CoordinatorError::invalid(format!("{to} is in the future: Redis time is {now}")));
    }
    Ok(())
}

/// Counts the messages that `seek` would skip and replay. Fails if a shard lacks the Redis group.
pub(crate) async fn impact(
    storage: &Storage,
    group: &GroupKey,
    seek: &Seek,
    streams: &Streams,
) -> Result<SeekImpact> {
    let mut skipped = Vec::new();
    let mut replayed = Vec::new();
    for (&shard, &new) in &seek.cursors {
        let old = seek::cursor_of(group, shard, streams)?;
        let Some(stream) = streams.get(&shard) else { continue };
        let between = CountRange { after: old.min(new), until: old.max(new), pending: false };
        if new >= old {
            skipped.push((shard, stream, between));
        } else if seek.to != Position::Latest {
            replayed.push((shard, stream, between));
        }
        if stream.groups.iter().any(|view| view.pending > 0) {
            // The seek drops the pending messages before the new cursor. Those that are delivered while
            // we count are in `between` already.
            let until = old.min(new);
            skipped.push((shard, stream, CountRange { after: EntryId::MIN, until, pending: true }));
        }
    }

    // A long replay must not use up the time and so hide a skip, about which the operator is asked.
    let mut impact = SeekImpact::default();
    let deadline = Instant::now() + COUNT_BUDGET;
    for (total, ranges) in [(&mut impact.skipped, skipped), (&mut impact.replayed, replayed)] {
        let mut counts = Vec::new();
        for (shard, stream, range) in ranges {
            counts.push(seek::count(storage, group, shard, stream, range, deadline));
        }
        let mut counts = stream::iter(counts).buffer_unordered(storage.concurrency(CONCURRENT_COUNTS));
        while let Some((entries, is_complete)) = counts.try_next().await? {
            *total += entries;
            impact.is_at_least |= !is_complete;
        }
    }
    Ok(impact)
}
