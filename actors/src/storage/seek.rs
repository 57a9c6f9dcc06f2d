//! Resolves, measures and moves the cursors of a seek (protocol: "Seek").
//!
//! A shard can be on another server than the metadata, so a move cannot check the seek atomically.
//! Instead it carries a deadline that was fixed before the seek was last confirmed, and the seek
//! ends only after every such deadline has passed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use rsc_core::{CURSOR_MOVE_WINDOW_MS, ControlChange, Group, ShardSet};
use rsc_protocol::controls::{Position, Seek, SeekImpact};
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{CountRange, CursorMove, ReadResult, ShardView, StoreError, StreamView};

use super::fences;
use crate::error::{CoordinatorError, Result};
use crate::runtime::time::millis;
use crate::runtime::timeout::report_progress;
use crate::services::Services;

const MOVE_WINDOW: Duration = Duration::from_millis(CURSOR_MOVE_WINDOW_MS);
/// The time for counting messages, once for the impact and once for `entries-read`.
const COUNT_BUDGET: Duration = Duration::from_secs(2);
/// The number of cursors moved after each confirmation of the seek.
const SHARDS_PER_STEP: usize = 32;

/// A view of each shard whose key is a stream.
pub(crate) type Streams = BTreeMap<u32, Box<StreamView>>;

fn store_error(group: &GroupKey) -> impl Fn(StoreError) -> CoordinatorError + Copy + '_ {
    move |error| CoordinatorError::store_logged(&error, "seek", &group.hash_tag())
}

async fn read_streams(services: &Services, group: &GroupKey, shards: &ShardSet) -> Result<Streams> {
    let (prefix, name) = (group.stream_prefix(), group.consumer_group());
    let views = services.store.shard_views(prefix, name, shards, &ShardSet::new()).await;
    let streams = views.map_err(store_error(group))?.into_iter().filter_map(|(shard, view)| match view {
        ShardView::Stream(stream) => Some((shard, stream)),
        ShardView::Absent | ShardView::OtherType { .. } => None,
    });
    Ok(streams.collect())
}

/// Returns the group's current cursor on a shard.
fn cursor_of(group: &GroupKey, shard: u32, streams: &Streams) -> Result<EntryId> {
    let name = group.consumer_group();
    let found = streams.get(&shard).and_then(|it| it.groups.iter().find(|it| it.consumer_group == name));
    found.map(|view| view.cursor).ok_or_else(|| {
        let key = shard_key(group.stream_prefix(), shard);
        CoordinatorError::new(ErrorCode::NotFound, format!("Redis has no consumer group {name} on {key}"))
            .with_hint("repair the shard, or seek only the other shards")
    })
}

/// Returns the removed shards of an ordered stream that still exist and have the group.
pub(crate) async fn kept_shards(services: &Services, group: &Group) -> Result<ShardSet> {
    let (prefix, groups) = (group.key.stream_prefix(), std::slice::from_ref(group));
    let kept = fences::kept_shards(services, prefix, groups, group.shard_count).await?;
    let streams = read_streams(services, &group.key, &kept).await?;
    Ok(kept.iter().filter(|shard| cursor_of(&group.key, *shard, &streams).is_ok()).collect())
}

/// Returns a seek of `shards` whose cursors are not resolved yet.
pub(crate) fn unresolved(to: Position, shards: &ShardSet) -> Seek {
    let cursors = shards.iter().map(|shard| (shard, EntryId::MIN)).collect();
    Seek { seek_id: format!("seek-{}", uuid::Uuid::new_v4()), to, cursors, moved_at: None, cancelled: false }
}

/// Sets the cursors of `seek` from the current ends of its shards, and returns what it read.
pub(crate) async fn resolve(services: &Services, group: &GroupKey, seek: &mut Seek) -> Result<Streams> {
    services.require_messages("move a group's cursors")?;
    if !services.store.may_move_cursors(group).await.map_err(store_error(group))? {
        let message = format!("the Redis user may not run XGROUP SETID on {}:*", group.stream_prefix());
        return Err(CoordinatorError::new(ErrorCode::RedisUnavailable, message)
            .with_hint("add +xgroup|setid to its permissions on the shards"));
    }
    let streams = read_streams(services, group, &seek.shards()).await?;
    reject_future(services, group, seek.to, &streams).await?;
    for (shard, stream) in &streams {
        seek.cursors.insert(*shard, seek.to.cursor(stream.last_generated_id));
    }
    Ok(streams)
}

/// Rejects a position in the future, unless it is an ID that every shard has reached.
async fn reject_future(services: &Services, group: &GroupKey, to: Position, streams: &Streams) -> Result<()> {
    let reached = streams.values().map(|stream| stream.last_generated_id).min();
    let time_ms = match to {
        Position::Time(time) => time.as_millis(),
        Position::Id(id) if Some(id) > reached => i64::try_from(id.milliseconds).unwrap_or(i64::MAX),
        Position::Id(_) | Position::Earliest | Position::Latest => return Ok(()),
    };
    let now = services.redis_time(&group.hash_tag()).await?;
    // Allow for the requester's clock.
    if time_ms > now.plus(60_000).as_millis() {
        return Err(CoordinatorError::invalid(format!("{to} is in the future: Redis time is {now}")));
    }
    Ok(())
}

/// Counts a range of a shard, without reading it if it contains the whole stream.
async fn count(
    services: &Services,
    group: &GroupKey,
    (shard, stream): (u32, &StreamView),
    range: CountRange,
    deadline: Instant,
) -> Result<(u64, bool)> {
    if !range.pending && stream.first_id > Some(range.after) && stream.last_id <= Some(range.until) {
        return Ok((stream.length, true));
    }
    services.store.count(group, shard, range, deadline).await.map_err(store_error(group))
}

/// Counts the messages that `seek` would skip and replay. Fails if a shard lacks the Redis group.
pub(crate) async fn impact(
    services: &Services,
    group: &GroupKey,
    seek: &Seek,
    streams: &Streams,
) -> Result<SeekImpact> {
    if services.store.kind() == "memory" {
        return Ok(SeekImpact::default());
    }
    let (mut impact, deadline) = (SeekImpact::default(), Instant::now() + COUNT_BUDGET);
    for (&shard, &new) in &seek.cursors {
        let old = cursor_of(group, shard, streams)?;
        let Some(stream) = streams.get(&shard) else { continue };
        let has_pending = stream.groups.iter().any(|view| view.pending > 0);
        let between = CountRange { after: old.min(new), until: old.max(new), pending: false };
        let pending = CountRange { after: EntryId::MIN, until: new, pending: true };
        for range in [between].into_iter().chain(has_pending.then_some(pending)) {
            let (entries, is_complete) = count(services, group, (shard, stream), range, deadline).await?;
            let is_replayed = new < old && !range.pending;
            *(if is_replayed { &mut impact.replayed } else { &mut impact.skipped }) += entries;
            impact.is_at_least |= !is_complete;
        }
    }
    Ok(impact)
}

/// Runs the next phase of a seek that is ready, and returns the change that commits it.
///
/// Returns `None` if the stored seek has moved on or a move was too late.
pub(crate) async fn advance(
    services: &Services,
    group: &GroupKey,
    seek: Seek,
) -> Result<Option<ControlChange>> {
    if seek.moved_at.is_some() {
        // The extra tenth covers the drift of the shards' clocks.
        tokio::time::sleep(MOVE_WINDOW + MOVE_WINDOW / 10).await;
        return Ok(Some(ControlChange::FinishSeek(seek)));
    }
    let shards: Vec<u32> =
        seek.cursors.keys().copied().filter(|_| services.store.kind() != "memory").collect();
    let mut count_budget = COUNT_BUDGET;
    for step in shards.chunks(SHARDS_PER_STEP) {
        let (step, started) = (step.iter().copied().collect(), Instant::now());
        let mut moves = plan_moves(services, group, &seek, &step, started + count_budget).await?;
        count_budget = count_budget.saturating_sub(started.elapsed());
        // The order matters: deadlines first, then the confirmation, then the moves.
        let times = services.store.shard_times(group.stream_prefix(), &step).await;
        let times = times.map_err(store_error(group))?;
        if !is_still_ready(services, group, &seek).await? {
            return Ok(None);
        }
        let moves = times.into_iter().filter_map(|(shard, time)| {
            let to = moves.remove(&shard)?;
            Some(services.store.move_cursor(group, shard, to, time.plus(millis(MOVE_WINDOW))))
        });
        if try_join_all(moves).await.map_err(store_error(group))?.contains(&false) {
            tracing::info!(%group, seek_id = seek.seek_id, "cursor move missed its deadline");
            return Ok(None);
        }
        report_progress();
    }
    Ok(Some(ControlChange::CursorsMoved(seek.seek_id)))
}

/// Returns the move of each of `shards` that has a cursor to move.
async fn plan_moves(
    services: &Services,
    group: &GroupKey,
    seek: &Seek,
    shards: &ShardSet,
    deadline: Instant,
) -> Result<BTreeMap<u32, CursorMove>> {
    let streams = read_streams(services, group, shards).await?;
    let mut moves = BTreeMap::new();
    for (&shard, &resolved) in seek.cursors.iter().filter(|(shard, _)| shards.contains(**shard)) {
        // Retention may have deleted a removed shard just before the seek was stored.
        if !streams.contains_key(&shard)
            && stored_group(services, group).await?.is_some_and(|group| shard >= group.shard_count)
        {
            continue;
        }
        let current = cursor_of(group, shard, &streams)?;
        let (cursor, settle_until) = match seek.to {
            // Members may have read newer messages before they released the shard.
            Position::Latest => (resolved.max(current), resolved),
            _ => (resolved, EntryId::MAX),
        };
        let mut entries_read = None;
        if let Some(stream) = streams.get(&shard)
            && let Some(added) = stream.entries_added
        {
            let unread = CountRange { after: cursor, until: stream.last_generated_id, pending: false };
            let (unread, is_complete) = count(services, group, (shard, stream), unread, deadline).await?;
            entries_read = is_complete.then(|| added.saturating_sub(unread));
        }
        moves.insert(shard, CursorMove { cursor, entries_read, settle_until });
        report_progress();
    }
    Ok(moves)
}

async fn is_still_ready(services: &Services, group: &GroupKey, seek: &Seek) -> Result<bool> {
    Ok(stored_group(services, group).await?.is_some_and(|group| group.ready_seek() == Some(seek)))
}

async fn stored_group(services: &Services, group: &GroupKey) -> Result<Option<Group>> {
    let ReadResult::Metadata { fields, .. } = services.store.read(group).await.map_err(store_error(group))?
    else {
        return Ok(None);
    };
    let loaded = rsc_core::load(group, &fields, &services.settings.timing);
    Ok(loaded.ok().map(|loaded| loaded.group))
}
