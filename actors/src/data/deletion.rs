//! Deletes a stream (protocol: "Stream deletion").

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_core::{ShardSet, StoreVersion, lifecycle};
use rsc_protocol::admin::DeleteGroupRequest;
use rsc_protocol::keys::{dead_letter_key, fence_key, shard_key};
use rsc_protocol::streams::{DeleteStreamRequest, DeleteStreamResponse, UnreadMessages};
use rsc_protocol::{ErrorBody, ErrorCode, GroupKey};
use rsc_store::{MutexToken, ShardView, StreamDeletion, StreamSettings, StreamView};

use super::stream::{MAX_IN_FLIGHT, Stream, failed};
use crate::admin::task::run_detached;
use crate::admin::validate::check_reason;
use crate::dispatch::submit;
use crate::error::{CoordinatorError, InDoubt, Result};
use crate::message::Request;
use crate::metrics;
use crate::query::streams::with_unlisted_shards;
use crate::runtime::time::millis;
use crate::runtime::timeout::report_progress;
use crate::services::Services;
use crate::storage::stream_lock::{self, locked};

/// Implements [`Coordinator::delete_stream`](crate::Coordinator::delete_stream).
pub(crate) async fn delete(
    services: &Arc<Services>,
    prefix: &str,
    request: DeleteStreamRequest,
) -> Result<DeleteStreamResponse> {
    check_reason(&request.requested_by, &request.reason, "the stream is deleted")?;
    let (this, prefix) = (Arc::clone(services), prefix.to_owned());
    run_detached(services, (!request.dry_run).then(|| InDoubt::StreamDeletion(prefix.clone())), async move {
        let (services, prefix) = (&this, prefix.as_str());
        if request.dry_run {
            let stream = load(services, prefix, request.delete_data).await?;
            let rejection = check(&stream, request.force).err();
            let rejection = rejection.map(|error| ErrorBody::new(error.code, error.to_string()));
            return Ok(DeleteStreamResponse {
                rejection,
                ..plan(services, prefix, &stream, &request).await?.1
            });
        }
        let result = locked(services, prefix, |token| start(services, prefix, token, &request)).await;
        metrics::admin_operation("delete_stream", &result);
        result.inspect_err(|error| error.log_admin_failure("delete_stream", prefix, &request.requested_by))
    })
    .await
}

/// Loads the stream. With `delete_data`, it exists as long as its first shard does.
async fn load(services: &Services, prefix: &str, delete_data: bool) -> Result<Stream> {
    let first = services.store.existing_streams(prefix, 0..u32::from(delete_data)).await;
    if first.map_err(failed("inspect shards", prefix))?.is_empty() {
        return Stream::load_existing(services, prefix).await;
    }
    Stream::load(services, prefix).await
}

/// Applies the preconditions of group deletion to every group.
fn check(stream: &Stream, force: bool) -> Result<()> {
    stream.groups.values().try_for_each(|group| match group {
        Ok(group) => {
            Ok(lifecycle::delete(group, &StoreVersion::default(), group.updated_at, force).map(drop)?)
        }
        Err(error) if force || error.code == ErrorCode::GroupMetadataMissing => Ok(()),
        Err(error) => Err(error.clone()),
    })
}

async fn start(
    services: &Arc<Services>,
    prefix: &str,
    token: MutexToken,
    request: &DeleteStreamRequest,
) -> Result<DeleteStreamResponse> {
    let stream = load(services, prefix, request.delete_data).await?;
    check(&stream, request.force)?;
    let (deletion, response) = plan(services, prefix, &stream, request).await?;
    stream_lock::renew(services, prefix, &token).await?;
    let settings = StreamSettings { deletion: Some(deletion), ..StreamSettings::default() };
    let stored = services.store.set_stream_settings(prefix, Some(&settings)).await;
    let in_doubt = InDoubt::StreamDeletion(prefix.to_owned());
    stored.map_err(|error| in_doubt.clone().unless_rejected(&error))?;
    finish(services, prefix, token).await.map_err(|error| error.with_in_doubt(in_doubt))?;
    Ok(response)
}

/// Finds the stream's keys and counts their messages. Takes over an unfinished deletion.
async fn plan(
    services: &Services,
    prefix: &str,
    stream: &Stream,
    request: &DeleteStreamRequest,
) -> Result<(StreamDeletion, DeleteStreamResponse)> {
    let failed = failed("inspect shards and dead letters", prefix);
    let StreamDeletion { mut groups, shards, .. } = stream.settings.deletion.clone().unwrap_or_default();
    for (name, group) in &stream.groups {
        groups.insert(name.clone(), group.as_ref().ok().map(|group| group.created_at));
    }
    let mut listed = stream.shards();
    listed.extend(shards);
    let found = with_unlisted_shards(services, prefix, listed.clone(), 0).await.map_err(&failed)?;
    if stream.groups.is_empty() {
        // Deleting the last group leaves its shards, but no metadata that lists them.
        listed.extend((0..u32::MAX).take_while(|shard| found.contains(*shard)));
    }
    let mut readers = BTreeSet::<String>::new();
    let mut response = DeleteStreamResponse {
        dry_run: request.dry_run,
        delete_data: request.delete_data,
        consumer_groups: groups.keys().cloned().collect(),
        live_members: stream.readable_groups().map(|group| group.live_members().count() as u64).sum(),
        ..DeleteStreamResponse::default()
    };
    let (mut shards, mut unread) = (Vec::new(), BTreeMap::new());
    for batch in Vec::from_iter(found.iter()).chunks(MAX_IN_FLIGHT) {
        let batch: ShardSet = batch.iter().copied().collect();
        let name = groups.keys().next().map_or("", String::as_str);
        for (shard, view) in
            services.store.shard_views(prefix, name, &batch, &batch).await.map_err(&failed)?
        {
            let ShardView::Stream(view) = view else { continue };
            // An unlisted stream without any of the groups may belong to another application.
            let names = view.groups.iter().map(|it| &it.consumer_group);
            let is_known =
                |name: &String| groups.contains_key(name) || (groups.is_empty() && readers.contains(name));
            if listed.contains(shard) || names.clone().any(is_known) {
                readers.extend(names.cloned());
                shards.push(shard);
                response.messages += view.length;
                count_unread(&view, groups.keys().filter(|_| listed.contains(shard)), &mut unread);
            }
        }
        report_progress();
    }
    response.shard_keys = shards.len() as u64;
    response.unread = unread.into_values().filter(|it| it.undelivered + it.pending > 0).collect();
    if request.delete_data {
        // A group that was deleted earlier has left its Redis consumer group and its dead letters.
        for name in readers {
            let Ok(key) = GroupKey::new(prefix, &name) else { continue };
            // `a` with `b:c` has the same keys as `a:b` with `c`, which may be in use.
            if !services.store.index_contains(&key).await.map_err(&failed)? {
                groups.entry(name).or_insert(None);
            }
        }
        for key in dead_letter_keys(prefix, groups.keys()) {
            response.dead_letters += services.store.time_and_length(&key).await.map_err(&failed)?.1;
            report_progress();
        }
    }
    let DeleteStreamRequest { requested_by, reason, delete_data, .. } = request.clone();
    Ok((StreamDeletion { groups, shards, delete_data, requested_by, reason }, response))
}

/// Adds the backlog of one shard to `totals`. A `required` group that is missing has read nothing.
fn count_unread<'a>(
    view: &'a StreamView,
    required: impl Iterator<Item = &'a String>,
    totals: &mut BTreeMap<String, UnreadMessages>,
) {
    let mut groups: BTreeMap<_, _> = required.map(|name| (name, None)).collect();
    groups.extend(view.groups.iter().map(|group| (&group.consumer_group, Some(group))));
    for (name, group) in groups {
        let total = totals.entry(name.clone()).or_default();
        total.consumer_group.clone_from(name);
        let counted = view.backlog.iter().find(|row| row.consumer_group == *name);
        total.pending += counted.map_or(0, |row| row.pending);
        let group = group.filter(|group| view.first_id.is_some_and(|first| first <= group.cursor));
        total.undelivered += match (group, counted) {
            (None, _) => view.length,
            (Some(_), None) => 0,
            (Some(group), Some(row)) if row.undelivered_is_lower_bound => {
                let lag = group.lag.filter(|lag| (row.undelivered..view.length).contains(lag));
                total.undelivered_is_at_least |= lag.is_none();
                lag.unwrap_or(row.undelivered)
            }
            (Some(_), Some(row)) => row.undelivered,
        };
    }
}

fn dead_letter_keys<'a>(prefix: &str, groups: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    groups.into_iter().filter_map(|name| Some(dead_letter_key(&GroupKey::new(prefix, name).ok()?))).collect()
}

/// Completes the stored deletion, if there is one. Every step is idempotent.
pub(super) async fn finish(services: &Arc<Services>, prefix: &str, token: MutexToken) -> Result<()> {
    let stream = Stream::load(services, prefix).await?;
    let Some(deletion) = &stream.settings.deletion else { return Ok(()) };
    let StreamDeletion { requested_by, reason, delete_data, .. } = deletion;
    // Redis may have lost the end of the deletion, or an older coordinator may have added a group.
    let is_recreated = stream.groups.iter().any(|(name, group)| {
        deletion.groups.get(name) != Some(&group.as_ref().ok().map(|group| group.created_at))
    });
    if is_recreated {
        tracing::warn!(prefix, "abandoning stream deletion: the stream may have a newer group");
    } else {
        for name in stream.groups.keys() {
            let group = GroupKey::new(prefix, name).map_err(CoordinatorError::from_validation)?;
            let request = DeleteGroupRequest {
                requested_by: requested_by.clone(),
                reason: reason.clone(),
                force: true,
            };
            stream_lock::renew(services, prefix, &token).await?;
            match submit(services, &group, Request::Delete(request)).await {
                Err(error) if error.code != ErrorCode::GroupNotFound => return Err(error),
                _ => report_progress(),
            }
        }
        if *delete_data {
            let dead_letters =
                dead_letter_keys(prefix, deletion.groups.keys()).into_iter().map(|key| (key, None));
            let shards = deletion
                .shards
                .clone()
                .into_iter()
                .map(|at| (shard_key(prefix, at), Some(fence_key(prefix, at))));
            let deletions = dead_letters.chain(shards).map(|keys| delete_key(services, prefix, &token, keys));
            stream::iter(deletions).buffer_unordered(MAX_IN_FLIGHT).try_collect::<()>().await?;
        }
        tracing::info!(prefix, delete_data, requested_by, reason, "stream deleted");
    }
    stream_lock::renew(services, prefix, &token).await?;
    services.store.set_stream_settings(prefix, None).await.map_err(failed("finish a deletion", prefix))
}

/// Deletes a key and its fence while the stream mutex is certainly held, as in
/// [`stream_lock::shard_deadlines`].
async fn delete_key(
    services: &Services,
    prefix: &str,
    token: &MutexToken,
    (key, fence): (String, Option<String>),
) -> Result<()> {
    let failed = failed("delete a key with UNLINK", &key);
    let (now, _) = services.store.time_and_length(&key).await.map_err(&failed)?;
    stream_lock::renew(services, prefix, token).await?;
    let not_after = now.plus(millis(services.settings.mutex_ttl));
    let in_time =
        services.store.delete_stream_key(&key, fence.as_deref(), not_after).await.map_err(&failed)?;
    report_progress();
    in_time.then_some(()).ok_or_else(CoordinatorError::store_timeout)
}
