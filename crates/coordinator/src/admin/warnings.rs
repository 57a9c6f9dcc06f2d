//! Counts the messages that an admin operation leaves unread.
//!
//! The counts are taken after the operation, so a failure to count becomes a warning too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::{Storage, seek};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::controls::Position;
use rsc_protocol::keys::shard_key;
use rsc_protocol::lag::Backlog;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{GroupKey, shell_command};
use rsc_store::{MessageStore, ShardSample};

use super::placement;
use crate::stream::groups::load_stream_groups;
use crate::stream::samples::{backlog, sample_now};
use crate::stream::{history, managed_keys};

type Samples = BTreeMap<u32, ShardSample>;

/// Warns about the backlog of a deleted group that had `shard_count` shards.
pub(crate) async fn of_deletion(storage: &Storage, key: &GroupKey, shard_count: u32) -> Vec<String> {
    let name = key.consumer_group();
    let samples = sample_from(storage, key.stream_prefix(), 0..shard_count, &[name.to_owned()]).await;
    or_failure(samples.map(|samples| {
        let left = unread(&samples, name, |shard, exists| exists || shard < shard_count);
        Vec::from_iter(
            left.map(|left| format!("the group leaves {left}; create it again to process that backlog")),
        )
    }))
}

/// Warns about what the Redis consumer group of a deleted group holds back.
pub(crate) async fn of_kept_group(storage: &Storage, key: &GroupKey, is_resizing: bool) -> Option<String> {
    let settings = storage.store.stream_settings(key.stream_prefix()).await.ok().flatten();
    let has_retention = settings.is_some_and(|settings| settings.retention_window_ms.is_some());
    let effect = match (has_retention, is_resizing) {
        (false, false) => return None,
        (true, false) => "retention trims nothing that it has not read",
        (false, true) => "the running resize waits for its backlog in removed shards",
        (true, true) => "retention and the running resize wait for its backlog",
    };
    Some(format!(
        "the Redis consumer group stays, and {effect}; to give up its position and backlog on every \
         shard, run {}",
        shell_command("delete", &[key.stream_prefix(), key.consumer_group()], "--from-redis --reason TEXT")
    ))
}

/// Warns about the backlog that a group gives up when it is removed from `shards`.
pub(crate) async fn of_removal(
    messages: &dyn MessageStore,
    key: &GroupKey,
    shards: &ShardSet,
) -> Vec<String> {
    let name = key.consumer_group();
    let samples = sample_now(messages, key.stream_prefix(), shards, &[name.to_owned()]).await;
    let failed = |error| CoordinatorError::store_logged(&error, "count unread messages", key.stream_prefix());
    or_failure(samples.map_err(failed).map(|samples| {
        let left = unread(&samples, name, |_, exists| exists);
        Vec::from_iter(
            left.map(|left| {
                format!("the group gives up {left}, which retention or a scale-in can then delete")
            }),
        )
    }))
}

/// Warns about the messages that new `groups`, which share a stream, will not get.
/// The stream's first groups also get the warning about uneven shards, which later ones do not change.
pub(crate) async fn of_creation(
    storage: &Storage,
    groups: &[Group],
    are_first_groups: bool,
    start_position: Option<Position>,
) -> Vec<String> {
    let (mut warnings, missing_history, unsharded_key) = tokio::join!(
        Box::pin(of_further_shards(storage, groups)),
        Box::pin(of_missing_history(storage, groups, start_position)),
        Box::pin(of_unsharded_key(storage, groups))
    );
    warnings.extend(missing_history);
    warnings.extend(unsharded_key);
    if are_first_groups && let Some(group) = groups.first() {
        warnings.extend(placement::warning(storage, group.key.stream_prefix(), group.shard_count));
    }
    warnings
}

/// Warns about a Redis stream whose key is the stream name of new `groups`, if the ACL lets us see it.
async fn of_unsharded_key(storage: &Storage, groups: &[Group]) -> Option<String> {
    let name = groups.first()?.key.stream_prefix();
    let exists = storage.store.message_store()?.is_visible_stream(name).await.ok()?;
    exists.then(|| {
        format!(
            "the Redis stream {name:?} is not a shard, so rsc never reads it; publish with an rsc \
             client, or use one shard and point its writer at {:?}",
            shard_key(name, 0)
        )
    })
}

/// Warns about messages in keys beyond the shard count of new `groups`, which share a stream.
async fn of_further_shards(storage: &Storage, groups: &[Group]) -> Vec<String> {
    let Some(first @ Group { key, shard_count, .. }) = groups.first() else { return Vec::new() };
    let names: Vec<String> = groups.iter().map(|group| group.key.consumer_group().to_owned()).collect();
    let samples = sample_from(storage, key.stream_prefix(), *shard_count..*shard_count, &names).await;
    or_failure(samples.map(|samples| {
        let needed = samples.keys().last().map_or(0, |last| last.saturating_add(1));
        let scale = shell_command("scale", &[key.stream_prefix(), &needed.to_string()], "");
        let warn = |name: &String| {
            let left = unread(&samples, name, |shard, _| !first.read_set().contains(shard))?;
            Some(format!(
                "group {name:?} will not read {left}, beyond its shard count; to read them, run {scale}"
            ))
        };
        names.iter().filter_map(warn).collect()
    }))
}

/// Warns if new `groups`, which share a stream, ask for messages that have been removed.
async fn of_missing_history(
    storage: &Storage,
    groups: &[Group],
    start_position: Option<Position>,
) -> Option<String> {
    let first = groups.first()?;
    // A failure to read the shards is among the warnings of `of_further_shards`.
    let streams = seek::read_streams(storage, &first.key, &first.read_set().to_set()).await.ok()?;
    let has_position = |group: &Group| {
        let cursor = |shard: &u32| seek::cursor_of(&group.key, *shard, &streams).ok();
        streams.keys().any(|shard| cursor(shard) > Some(EntryId::MIN))
    };
    // A group that continues where a deleted one stopped asks for no history.
    if start_position.is_none() && groups.iter().all(has_position) {
        return None;
    }
    let position = start_position.unwrap_or(Position::Earliest);
    let complete_from = history::complete_from(storage, first.key.stream_prefix(), &streams, position, true);
    let time = complete_from.await.ok()??;
    Some(format!(
        "the history is complete only from {time}: earlier messages have been removed, and are not delivered"
    ))
}

/// Warns about the streams of other applications that a scale-out to `target` would adopt as shards.
///
/// This must run before the scale-out, which reports any failure to read Redis itself.
pub(crate) async fn of_adoption(catalog: &Catalog, prefix: &str, target: u32) -> Option<String> {
    if target > catalog.storage.settings.max_shard_count {
        return None;
    }
    let groups = load_stream_groups(catalog, prefix).await.ok()?;
    let current = groups.first().map(|group| group.shard_count).filter(|current| *current < target)?;
    let messages = catalog.storage.store.message_store()?;
    let existing = messages.existing_streams(prefix, current..target).await.ok()?;
    let managed = managed_keys::without_foreign_keys(&catalog.storage, messages, prefix, &groups, &existing)
        .await
        .ok()?;
    let foreign = existing.minus(&managed);
    (!foreign.is_empty()).then(|| {
        format!(
            "the resize adopts existing Redis streams as {}: consumers read their messages, and \
             retention and stream deletion remove them; rename those that belong to another application",
            foreign.describe()
        )
    })
}

/// Warns if a resize to `target` that deletes the removed shards takes their messages out of a replay.
///
/// # Errors
/// Fails if the stream's settings cannot be read, so call it before the resize.
pub(crate) async fn of_shard_deletion(
    storage: &Storage,
    prefix: &str,
    groups: &[Group],
    target: u32,
) -> Result<Option<String>> {
    let removed = assigned_shards(groups).minus(&ShardSet::from(0..target));
    if removed.is_empty() {
        return Ok(None);
    }
    let failed = |error| CoordinatorError::store_logged(&error, "read the replay window", prefix);
    let settings = storage.store.stream_settings(prefix).await.map_err(failed)?;
    if settings.is_some_and(|settings| settings.has_operator_window()) {
        return Ok(None);
    }
    Ok(Some(format!(
        "deleting {} also deletes the acknowledged messages there, so a later seek or a new group gets \
         only part of a key's history; to keep them for a time, set a window with {}",
        removed.describe(),
        shell_command("retention", &[prefix], "--window DURATION")
    )))
}

/// Returns the shards that any of `groups` reads, including those that are still draining.
fn assigned_shards(groups: &[Group]) -> ShardSet {
    groups.iter().flat_map(|group| group.migration_read_set().iter().collect::<Vec<_>>()).collect()
}

/// Warns about the consumer groups that miss messages at the `planned` or the current shard count,
/// and about those that will not drain the removed shards.
pub(crate) async fn of_resize(catalog: &Catalog, prefix: &str, planned: Option<u32>) -> Vec<String> {
    or_failure(resize_warnings(catalog, prefix, planned).await)
}

async fn resize_warnings(catalog: &Catalog, prefix: &str, planned: Option<u32>) -> Result<Vec<String>> {
    let groups = load_stream_groups(catalog, prefix).await?;
    let target = planned.or(groups.first().map(|group| group.shard_count)).unwrap_or(0);
    let assigned = assigned_shards(&groups);
    let assigned_limit = assigned.last().map_or(0, |last| last.saturating_add(1));
    let samples = sample_from(&catalog.storage, prefix, 0..assigned_limit, &[]).await?;
    // The resize creates these in the shards that it adds.
    let failed = |error| CoordinatorError::store_logged(&error, "read a manifest", prefix);
    let deleted = catalog.storage.store.manifest(prefix).await.map_err(failed)?.groups;
    let groups_on = |shard: u32| match samples.get(&shard) {
        Some(ShardSample::Stream(stream)) => Some(&stream.groups),
        _ => None,
    };
    let names: BTreeSet<&String> = assigned.iter().filter_map(groups_on).flat_map(BTreeMap::keys).collect();
    let is_removed = |shard: u32| shard >= target && assigned.contains(shard);
    let mut warnings = Vec::new();
    for name in names {
        let group = groups.iter().find(|group| group.key.consumer_group() == name);
        let is_paused = |shard| group.is_some_and(|group| group.controls.is_paused(shard));
        if let Some(left) = unread(&samples, name, |shard, _| is_removed(shard) && is_paused(shard)) {
            warnings.push(format!(
                "the resize waits for group {name:?}, which is paused, to finish {left}; \
                     to continue, run {}",
                shell_command("resume", &[prefix, name], "")
            ));
        }
        if group.is_none_or(|group| group.live_members().next().is_none())
            && let Some(left) =
                unread(&samples, name, |shard, exists| exists && is_removed(shard) && !is_paused(shard))
        {
            let (state, remedy, flags) = match group {
                Some(_) => ("has no consumers", "start a consumer", "--from-redis --force"),
                None => ("is unmanaged", "let its consumers finish", "--from-redis"),
            };
            warnings.push(format!(
                "the resize waits for group {name:?}, which {state}, to finish {left}; {remedy}, or give \
                 up its position and backlog on every shard with rsc delete {flags}"
            ));
        }
        if group.is_some() {
            continue;
        }
        if let Some(left) = unread(&samples, name, |shard, exists| !exists && is_removed(shard)) {
            warnings.push(format!(
                "unmanaged consumer group {name:?} will never read {left}, where it does not exist; \
                     create it there with XGROUP CREATE to make the resize wait"
            ));
        }
        let absent: ShardSet =
            (0..target).filter(|shard| groups_on(*shard).is_none_or(|on| !on.contains_key(name))).collect();
        if !absent.is_empty() && !deleted.contains(name) {
            warnings.push(format!(
                "unmanaged consumer group {name:?} does not exist on {}, and misses the messages in {} of \
                     {target} shards; create it there with XGROUP CREATE at ID 0, and update its consumers, \
                     or remove it with rsc delete --from-redis",
                absent.describe(),
                absent.len()
            ));
        }
    }
    Ok(warnings)
}

/// Samples the `listed` shards and any streams that exist above them.
async fn sample_from(
    storage: &Storage,
    prefix: &str,
    listed: Range<u32>,
    groups: &[String],
) -> Result<Samples> {
    let messages = storage.messages()?;
    let failed = |error| CoordinatorError::store_logged(&error, "count unread messages", prefix);
    let mut shards = ShardSet::from(listed.clone());
    let limit = storage.settings.max_shard_count;
    let above = messages.find_shards(prefix, listed.end, shards.last(), limit).await.map_err(failed)?;
    shards.extend(above.iter());
    sample_now(messages, prefix, &shards, groups).await.map_err(failed)
}

/// Describes a group's backlog, if any. `includes` gets a shard and whether the group exists on it.
fn unread(samples: &Samples, name: &str, includes: impl Fn(u32, bool) -> bool) -> Option<String> {
    let mut shards = ShardSet::new();
    let mut backlogs = Vec::new();
    for (shard, sample) in samples {
        let ShardSample::Stream(stream) = sample else { continue };
        let left = backlog(stream, name);
        if left.lag > 0 && includes(*shard, stream.groups.contains_key(name)) {
            shards.insert(*shard);
            backlogs.push(left);
        }
    }
    (!shards.is_empty()).then(|| format!("{} in {}", Backlog::sum(backlogs).describe(), shards.describe()))
}

fn or_failure(warnings: Result<Vec<String>>) -> Vec<String> {
    warnings.unwrap_or_else(|error| vec![format!("could not check for unread messages: {error}")])
}
