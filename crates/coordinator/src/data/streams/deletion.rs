//! Deletes a stream.
//!
//! The deletion is first committed to the stream's settings. From then on it cannot be cancelled, and
//! any instance finishes it: the groups, then any dead letters and shards, and last the settings. It is
//! abandoned if the stream has a newer group, or an unreadable one that the deletion did not list as
//! such.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::Request;
use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_actors::runtime::time::millis;
use rsc_actors::storage::Storage;
use rsc_group_core::{ShardSet, StoreVersion, check_bounds, lifecycle};
use rsc_protocol::admin::DeleteGroupRequest;
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::plan::PlanLimit;
use rsc_protocol::streams::{DeleteStreamRequest, DeleteStreamResponse, UnreadMessages};
use rsc_protocol::{ErrorBody, ErrorCode, GroupKey};
use rsc_store::{
    GroupView, MessageRange, MutexToken, ShardView, StreamDeletion, StreamSettings, StreamView,
    report_progress,
};
use serde_json::json;

use super::removal::reject_retained_jobs;
use crate::admin::plan::Coverage;
use crate::admin::validate::{check_request, require_reason};
use crate::data::DataOperations;
use crate::data::stream::{MAX_IN_FLIGHT, Stream, failed};
use crate::metrics;
use crate::stream::dead_letter::is_dead_letter_of;
use crate::stream::managed_keys::shard_hashes;
use crate::stream::stream_lock;

/// Dead letters read and deleted at a time.
const DEAD_LETTERS_PER_PAGE: usize = 500;
/// A stream counts as still being written for this long after a message, in milliseconds. If messages
/// are further apart, an operator has time to confirm a plan between two of them.
const RECENT_WRITE_MS: u64 = 10_000;

/// The groups and keys that a request would delete.
struct Plan {
    deletion: StreamDeletion,
    response: DeleteStreamResponse,
    /// The data that the deletion would destroy now.
    limit: PlanLimit,
    /// Why the request is not allowed.
    rejection: Option<CoordinatorError>,
}

impl DataOperations {
    /// Deletes a stream's groups and settings, and its messages if requested.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, or those of [`GroupAdmin::delete`](crate::GroupAdmin::delete). If the error is in doubt, the
    /// deletion may have started and will then continue in the background.
    pub async fn delete_stream(
        self: &Arc<Self>,
        prefix: &str,
        request: DeleteStreamRequest,
    ) -> Result<DeleteStreamResponse> {
        check_request(&request.requested_by, Some(&request.reason))?;
        if request.delete_data && !request.dry_run {
            require_reason(&request.reason, "the stream's messages are deleted")?;
        }
        if request.delete_data {
            self.storage.messages()?;
        }
        let in_doubt = (!request.dry_run).then(|| InDoubt::StreamDeletion(prefix.to_owned()));
        let data = Arc::clone(self);
        let prefix = prefix.to_owned();
        self.tasks.run_detached(in_doubt, async move { plan_or_delete(&data, &prefix, &request).await }).await
    }
}

async fn plan_or_delete(
    data: &DataOperations,
    prefix: &str,
    request: &DeleteStreamRequest,
) -> Result<DeleteStreamResponse> {
    if request.dry_run {
        let stream = Stream::load(&data.catalog, prefix).await?;
        let Plan { response, mut limit, rejection, .. } =
            plan(&data.storage, prefix, &stream, request).await?;
        let rejection = check(&stream, request.force).err().or(rejection);
        let rejection = rejection.map(|error| ErrorBody::new(error.code, error.to_string()));
        if response.is_being_written {
            limit.last_ids = None;
        }
        return Ok(DeleteStreamResponse { rejection, confirm_with: Some(limit.into()), ..response });
    }
    let result = data.locks.locked(prefix, |token| start(data, prefix, token, request)).await;
    metrics::admin_operation("delete_stream", &result);
    result.inspect_err(|error| error.log_admin_failure("delete_stream", prefix, &request.requested_by))
}

/// Applies the preconditions of group deletion to every group.
fn check(stream: &Stream, force: bool) -> Result<()> {
    for metadata in stream.groups.values() {
        match metadata {
            Ok(group) => {
                let _tombstone = lifecycle::delete(group, &StoreVersion::default(), group.updated_at, force)?;
            }
            Err(error) if force || error.code == ErrorCode::GroupMetadataMissing => {}
            Err(error) => return Err(error.clone()),
        }
    }
    Ok(())
}

async fn start(
    data: &DataOperations,
    prefix: &str,
    token: MutexToken,
    request: &DeleteStreamRequest,
) -> Result<DeleteStreamResponse> {
    let stream = Stream::load(&data.catalog, prefix).await?;
    check(&stream, request.force)?;
    let Plan { deletion, response, rejection, .. } = plan(&data.storage, prefix, &stream, request).await?;
    if let Some(rejection) = rejection {
        return Err(rejection);
    }
    stream_lock::renew(&data.storage, prefix, &token).await?;
    let settings = StreamSettings { deletion: Some(deletion), ..StreamSettings::default() };
    let stored = data.storage.store.set_stream_settings(prefix, Some(&settings)).await;
    let in_doubt = InDoubt::StreamDeletion(prefix.to_owned());
    stored.map_err(|error| in_doubt.clone().unless_rejected(&error))?;
    finish(data, prefix, token).await.map_err(|error| error.with_in_doubt(in_doubt))?;
    Ok(response)
}

/// Finds the stream's keys and counts their messages. Takes over an unfinished deletion.
///
/// Fails with `STREAM_NOT_FOUND` if there is nothing to delete, and with `PLAN_OUTDATED` if the request
/// confirms a plan that no longer holds.
async fn plan(
    storage: &Storage,
    prefix: &str,
    stream: &Stream,
    request: &DeleteStreamRequest,
) -> Result<Plan> {
    if !stream.exists() && !request.delete_data {
        return Err(CoordinatorError::no_stream(prefix));
    }
    let coverage = coverage(prefix, stream, request.delete_data);
    let mut limit = if request.dry_run { coverage.plan(storage).await? } else { PlanLimit::default() };
    let mut groups = stream.settings.deletion.clone().unwrap_or_default().groups;
    for (name, group) in &stream.groups {
        groups.insert(name.clone(), group.as_ref().ok().map(|group| group.created_at));
    }
    let mut response = DeleteStreamResponse {
        dry_run: request.dry_run,
        delete_data: request.delete_data,
        consumer_groups: groups.keys().cloned().collect(),
        live_members: stream.readable_groups().map(|group| group.live_members().count() as u64).sum(),
        ..DeleteStreamResponse::default()
    };
    let shards = find_shards(storage, prefix, stream).await?;
    let mut unread = BTreeMap::new();
    for (shard, view) in &shards {
        response.messages += view.length;
        // A removed shard need not have the groups that were created after its removal.
        let required = if stream.keys.is_in_use(*shard) { groups.keys().collect() } else { Vec::new() };
        count_unread(view, required, &mut unread);
    }
    response.shard_keys = shards.len() as u64;
    response.unread = unread.into_values().filter(|total| total.undelivered + total.pending > 0).collect();
    let mut rejection = None;
    if request.delete_data {
        for key in group_keys(prefix, stream.keys.groups()) {
            // `a` with `b:c` has the same keys as `a:b` with `c`, which may be in use.
            let is_taken = storage.store.index_contains(&key).await;
            if !is_taken.map_err(failed("read the group index", prefix))? {
                groups.entry(key.consumer_group().to_owned()).or_insert(None);
            }
        }
        for group in group_keys(prefix, groups.keys()) {
            response.dead_letters += count_dead_letters(storage, &group).await?;
        }
        if !request.force {
            rejection = check_readers(prefix, stream, &shards).err();
            let all_shards = shards.keys().copied().collect();
            for group in group_keys(prefix, groups.keys()) {
                rejection = rejection.or(reject_retained_jobs(storage, &group, &all_shards).await?);
            }
        }
    }
    if !stream.exists() && shards.is_empty() && response.dead_letters == 0 {
        return Err(CoordinatorError::no_stream(prefix));
    }
    let DeleteStreamRequest { requested_by, reason, delete_data, .. } = request.clone();
    // A stored deletion is finished in any case, so its request can be repeated after a lost reply.
    let is_repeat = stream
        .settings
        .deletion
        .as_ref()
        .is_some_and(|stored| stored.delete_data == delete_data && !is_recreated(stream, stored));
    let confirmed = request.plan.as_ref().filter(|_| !request.dry_run && !is_repeat);
    coverage.check(storage, confirmed).await?;
    limit.has_members = response.live_members > 0;
    if delete_data {
        // Counting the dead letters can take long, and producers do not wait for the stream's mutex.
        let shards = find_shards(storage, prefix, stream).await?;
        response.messages = shards.values().map(|view| view.length).sum();
        response.is_being_written = is_being_written(storage, prefix, &shards).await?;
        limit = limit.up_to(shards.iter().map(|(shard, view)| (*shard, view.last_generated_id)));
    }
    check_bounds(confirmed, &limit, format!("stream {prefix}"))?;
    let shards = shards.into_keys().collect();
    let deletion = StreamDeletion { groups, shards, delete_data, requested_by, reason };
    Ok(Plan { deletion, response, limit, rejection })
}

fn coverage<'a>(prefix: &'a str, stream: &'a Stream, delete_data: bool) -> Coverage<'a> {
    // The deletion also takes the groups that are unreadable, and the dead letters of former ones.
    let names: BTreeSet<&String> = stream.keys.groups().collect();
    Coverage {
        prefix,
        groups: stream.readable_groups().collect(),
        operation: json!(["delete stream", names, delete_data]),
        removes_messages: delete_data,
    }
}

/// Returns whether the stream may have a group that is newer than its stored `deletion`.
///
/// Redis may have lost the end of the deletion, after which a group may have been created.
fn is_recreated(stream: &Stream, deletion: &StreamDeletion) -> bool {
    stream.groups.iter().any(|(name, group)| {
        let created_at = group.as_ref().ok().map(|group| group.created_at);
        deletion.groups.get(name) != Some(&created_at)
    })
}

/// Returns whether one of `shards` has just got a message, so that more are likely before a confirmation.
pub(super) async fn is_being_written(
    storage: &Storage,
    prefix: &str,
    shards: &BTreeMap<u32, Box<StreamView>>,
) -> Result<bool> {
    let now_ms = storage.redis_time(prefix).await?.as_millis().unsigned_abs();
    Ok(shards.values().any(|view| view.last_generated_id.milliseconds.abs_diff(now_ms) < RECENT_WRITE_MS))
}

/// Returns the shard keys that belong to the stream (protocol: "Managed keys").
///
/// A stream in the memory store has none.
pub(in crate::data) async fn find_shards(
    storage: &Storage,
    prefix: &str,
    stream: &Stream,
) -> Result<BTreeMap<u32, Box<StreamView>>> {
    let Some(messages) = storage.store.message_store() else { return Ok(BTreeMap::new()) };
    let failed = failed("inspect shards", prefix);
    let keys = &stream.keys;
    let mut candidates = keys.shards();
    let committed: ShardSet =
        stream.settings.deletion.iter().flat_map(|deletion| deletion.shards.iter().copied()).collect();
    let is_count_known = match stream.groups.is_empty() {
        true => candidates.contains(0),
        false => stream.readable_groups().next().is_some(),
    };
    if !is_count_known && keys.groups().next().is_some() {
        let unlisted = keys.find_unlisted(messages, prefix, 0, storage.settings.max_shard_count).await;
        candidates.extend(unlisted.map_err(&failed)?.iter());
    }
    candidates.extend(committed.iter());
    let mut shards = BTreeMap::new();
    let group = stream.groups.keys().next().map_or("", String::as_str);
    for batch in Vec::from_iter(candidates.iter()).chunks(storage.concurrency(MAX_IN_FLIGHT)) {
        let batch: ShardSet = batch.iter().copied().collect();
        let views = messages.shard_views(prefix, group, &batch, &batch).await.map_err(&failed)?;
        for (shard, view) in views {
            if let ShardView::Stream(view) = view
                && (committed.contains(shard) || keys.owns(shard, &view) || keys.has_group_on(&view))
            {
                shards.insert(shard, view);
            }
        }
        report_progress();
    }
    Ok(shards)
}

/// Rejects deleting shards that another application or deployment appears to be using.
fn check_readers(prefix: &str, stream: &Stream, shards: &BTreeMap<u32, Box<StreamView>>) -> Result<()> {
    for (shard, view) in shards {
        if let Some(reader) = view.groups.iter().find(|group| stream.may_be_foreign(group)) {
            let key = shard_key(prefix, *shard);
            let message = format!(
                "cannot delete {key}: it has the unmanaged consumer group {:?}",
                reader.consumer_group
            );
            return Err(CoordinatorError::new(ErrorCode::UnmanagedConsumerGroup, message)
                .with_hint("keep the data if that group needs it, or force the deletion"));
        }
    }
    Ok(())
}

/// Adds the backlog of one shard to `totals`. A `required` group that is missing has read nothing.
pub(super) fn count_unread<'a>(
    view: &'a StreamView,
    required: Vec<&'a String>,
    totals: &mut BTreeMap<String, UnreadMessages>,
) {
    let mut groups: BTreeMap<_, _> = required.into_iter().map(|name| (name, None)).collect();
    groups.extend(view.groups.iter().map(|group| (&group.consumer_group, Some(group))));
    for (name, group) in groups {
        let total = totals.entry(name.clone()).or_default();
        total.consumer_group.clone_from(name);
        let counted = view.backlog.iter().find(|row| row.consumer_group == *name);
        total.pending += counted.map_or(0, |row| row.pending);
        let has_read_first = |group: &&GroupView| view.first_id.is_some_and(|first| first <= group.cursor);
        let Some(group) = group.filter(has_read_first) else {
            total.undelivered += view.length;
            continue;
        };
        let Some(counted) = counted else { continue };
        let mut undelivered = counted.undelivered;
        if counted.undelivered_is_lower_bound {
            match group.undelivered {
                Some(measured) if !measured.is_at_least => undelivered = measured.count,
                _ => total.undelivered_is_at_least = true,
            }
        }
        total.undelivered += undelivered;
    }
}

fn group_keys<'a>(prefix: &str, names: impl IntoIterator<Item = &'a String>) -> Vec<GroupKey> {
    names.into_iter().filter_map(|name| GroupKey::new(prefix, name).ok()).collect()
}

/// One page of a group's dead-letter stream.
struct DeadLetterPage {
    /// The group's dead letters.
    own: Vec<EntryId>,
    /// Whether there are other entries, such as those of a group that shares the key.
    has_others: bool,
    /// The start of the next page.
    next: Option<EntryId>,
}

async fn read_dead_letters(storage: &Storage, group: &GroupKey, lowest: EntryId) -> Result<DeadLetterPage> {
    let key = dead_letter_key(group);
    let range =
        MessageRange { lowest, highest: EntryId::MAX, newest_first: false, limit: DEAD_LETTERS_PER_PAGE };
    let page =
        storage.messages()?.preview_stream(&key, &range).await.map_err(failed("read dead letters", &key))?;
    report_progress();
    let own = page.messages.iter().filter(|message| is_dead_letter_of(group, message));
    let own: Vec<EntryId> = own.map(|message| message.id).collect();
    let next = page.messages.last().filter(|_| page.more).and_then(|last| last.id.next());
    Ok(DeadLetterPage { has_others: own.len() < page.messages.len(), own, next })
}

async fn count_dead_letters(storage: &Storage, group: &GroupKey) -> Result<u64> {
    let mut count = 0;
    let mut next = Some(EntryId::MIN);
    while let Some(lowest) = next {
        let page = read_dead_letters(storage, group, lowest).await?;
        count += page.own.len() as u64;
        next = page.next;
    }
    Ok(count)
}

/// Deletes a group's dead letters from its default key, and the key unless it has other entries.
async fn delete_dead_letters(storage: &Storage, group: &GroupKey, token: &MutexToken) -> Result<()> {
    let prefix = group.stream_prefix();
    let key = dead_letter_key(group);
    let mut is_shared = false;
    let mut next = Some(EntryId::MIN);
    while let Some(lowest) = next {
        let page = read_dead_letters(storage, group, lowest).await?;
        if !page.own.is_empty() {
            stream_lock::renew(storage, prefix, token).await?;
            let deleted = storage.messages()?.delete_messages(&key, &page.own).await;
            deleted.map_err(failed("delete dead letters with XDEL", &key))?;
        }
        is_shared |= page.has_others;
        next = page.next;
    }
    if is_shared {
        return Ok(());
    }
    delete_key(storage, prefix, token, key, Vec::new()).await
}

/// Completes the stored deletion, if there is one. Every step is idempotent.
pub(crate) async fn finish(data: &DataOperations, prefix: &str, token: MutexToken) -> Result<()> {
    let stream = Stream::load(&data.catalog, prefix).await?;
    let Some(deletion) = &stream.settings.deletion else { return Ok(()) };
    let StreamDeletion { requested_by, reason, delete_data, .. } = deletion;
    if is_recreated(&stream, deletion) {
        tracing::warn!(prefix, "abandoning stream deletion: the stream may have a newer group");
    } else {
        for name in stream.groups.keys() {
            let group = GroupKey::new(prefix, name).map_err(CoordinatorError::from_validation)?;
            let request = DeleteGroupRequest {
                dry_run: false,
                requested_by: requested_by.clone(),
                reason: reason.clone(),
                force: true,
                from_redis: false,
                plan: None,
            };
            stream_lock::renew(&data.storage, prefix, &token).await?;
            match data.actors.submit(&group, Request::Delete(request)).await {
                Err(error) if error.code != ErrorCode::GroupNotFound => return Err(error),
                _ => report_progress(),
            }
        }
        if *delete_data {
            for group in group_keys(prefix, deletion.groups.keys()) {
                delete_dead_letters(&data.storage, &group, &token).await?;
            }
            let shards = deletion.shards.clone().into_iter();
            let deletions = shards.map(|shard| {
                let hashes = shard_hashes(prefix, shard, stream.keys.groups().chain(deletion.groups.keys()));
                delete_key(&data.storage, prefix, &token, shard_key(prefix, shard), hashes)
            });
            stream::iter(deletions)
                .buffer_unordered(data.storage.concurrency(MAX_IN_FLIGHT))
                .try_collect::<()>()
                .await?;
            stream_lock::renew(&data.storage, prefix, &token).await?;
            data.storage.store.delete_manifest(prefix).await.map_err(failed("delete a manifest", prefix))?;
        }
        tracing::info!(prefix, delete_data, requested_by, reason, "stream deleted");
    }
    stream_lock::renew(&data.storage, prefix, &token).await?;
    data.storage.store.set_stream_settings(prefix, None).await.map_err(failed("finish a deletion", prefix))
}

/// Deletes a key and the `hashes` in its slot while the stream mutex is certainly held, as in
/// [`stream_lock::shard_deadlines`].
async fn delete_key(
    storage: &Storage,
    prefix: &str,
    token: &MutexToken,
    key: String,
    hashes: Vec<String>,
) -> Result<()> {
    let failed = failed("delete a key with UNLINK", &key);
    let (now, _) = storage.messages()?.time_and_length(&key).await.map_err(&failed)?;
    stream_lock::renew(storage, prefix, token).await?;
    let not_after = now.plus(millis(storage.settings.mutex_ttl));
    let in_time = storage.messages()?.delete_stream_key(&key, &hashes, not_after).await.map_err(&failed)?;
    report_progress();
    if in_time { Ok(()) } else { Err(CoordinatorError::store_timeout()) }
}
