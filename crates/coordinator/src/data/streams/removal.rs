//! Deletes a group together with its Redis consumer group.
//!
//! The metadata goes first, so that no shard is assigned without its consumer group. An interrupted
//! removal therefore leaves what a plain deletion leaves, and the same request finishes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_actors::storage::{Storage, retained};
use rsc_actors::{Request, Response};
use rsc_group_core::{check_bounds, check_plan, plan_covering, plan_of_deletion};
use rsc_protocol::admin::{DeleteGroupRequest, GroupRemoval, GroupResponse};
use rsc_protocol::keys::shard_key;
use rsc_protocol::plan::PlanLimit;
use rsc_protocol::streams::UnreadMessages;
use rsc_protocol::{ErrorCode, GroupKey, ShardSet, Timestamp};
use rsc_store::{MutexToken, StreamView};

use super::deletion::{count_unread, find_shards, is_being_written};
use crate::admin::plan::{check_marks, read_marks};
use crate::admin::warnings;
use crate::data::DataOperations;
use crate::data::stream::{MAX_IN_FLIGHT, Stream, failed};
use crate::stream::stream_lock;

/// Shards that share one deadline.
const SHARDS_PER_BATCH: usize = 256;

impl DataOperations {
    /// Deletes a group, if the coordinator has it, and removes its Redis consumer group from the shards.
    pub(crate) async fn remove_group(
        self: &Arc<Self>,
        group: &GroupKey,
        request: DeleteGroupRequest,
    ) -> Result<GroupResponse> {
        self.storage.messages()?;
        let in_doubt = (!request.dry_run).then(|| InDoubt::Removal(group.clone()));
        let data = Arc::clone(self);
        let group = group.clone();
        let operation = async move {
            data.locks.locked(group.stream_prefix(), |token| remove(&data, &group, &request, token)).await
        };
        self.tasks.run_detached(in_doubt, operation).await
    }
}

async fn remove(
    data: &DataOperations,
    group: &GroupKey,
    request: &DeleteGroupRequest,
    token: MutexToken,
) -> Result<GroupResponse> {
    let storage = &data.storage;
    let prefix = group.stream_prefix();
    let stream = Stream::load(&data.catalog, prefix).await?;
    let now = storage.redis_time(prefix).await?;
    let metadata = stream.groups.get(group.consumer_group()).and_then(|metadata| metadata.as_ref().ok());
    let confirmed = request.plan.as_ref().filter(|_| !request.dry_run);
    let mut marks = BTreeMap::new();
    if request.dry_run {
        marks = read_marks(storage, metadata.as_slice()).await?;
    }
    if let Some(confirmed) = confirmed {
        check_marks(storage, metadata.as_slice(), confirmed).await?;
    }
    let views = find_shards(storage, prefix, &stream).await?;
    let shards = shards_with_group(&stream, &views, group, request.force)?;
    check_permission(storage, prefix, &shards).await?;
    if !request.force
        && let Some(rejection) = reject_retained_jobs(storage, group, &shards).await?
    {
        return Err(rejection);
    }
    let discarded = warnings::of_removal(storage.messages()?, group, &shards).await;

    let backlog = count_backlog(&views, &shards, group);
    let is_being_written = is_being_written(storage, prefix, &views).await?;
    // The actor checks the rest of the plan, which concerns the group's metadata.
    let with_backlog = |limit: PlanLimit| {
        let ends = views.iter().filter(|(shard, _)| shards.contains(**shard));
        let limit = limit.up_to(ends.map(|(shard, view)| (*shard, view.last_generated_id)));
        PlanLimit { max_messages: Some(backlog.undelivered + backlog.pending), ..limit }
    };
    check_bounds(confirmed, &with_backlog(PlanLimit::default()), format!("group {group}"))?;

    // Only the actor can tell that there is no such group, because the index may lack it.
    let deleted = match data.actors.submit(group, Request::Delete(request.clone())).await {
        Ok(Response::Deleted(response)) => Some(*response),
        Ok(_) => return Err(CoordinatorError::internal()),
        Err(error) if error.code == ErrorCode::GroupNotFound && !shards.is_empty() => None,
        Err(error) => return Err(error),
    };
    let without_metadata = plan_covering(&[], &"remove unmanaged", now);
    if deleted.is_none() {
        check_plan(confirmed, &without_metadata, format!("group {group}"))?;
    }
    let confirm_with = request.dry_run.then(|| {
        let of_metadata = deleted.as_ref().and_then(|deleted| deleted.confirm_with.as_ref()?.plan.clone());
        let mut limit = of_metadata.unwrap_or(without_metadata);
        if metadata.is_some() {
            // The actor has read the group after the count, and may have seen a seek that the count has not.
            limit.state = plan_of_deletion(metadata, true, now).state;
        }
        limit.state.marks = marks;
        limit = limit.with_expiry(is_being_written);
        if !is_being_written {
            limit = with_backlog(limit);
            limit.max_messages = limit.max_messages.filter(|_| !backlog.undelivered_is_at_least);
        }
        limit.into()
    });
    if !request.dry_run {
        let destroyed = destroy(storage, group, views.into_keys().collect(), &token).await;
        destroyed.map_err(|error| error.with_in_doubt(InDoubt::Removal(group.clone())))?;
        let DeleteGroupRequest { requested_by, reason, .. } = request;
        tracing::info!(%group, %shards, requested_by, reason, "group removed from Redis");
        data.retention_changed.notify_one();
    }

    let removal = Some(Box::new(GroupRemoval { shards, unmanaged: deleted.is_none(), is_being_written }));
    let mut response = deleted.unwrap_or_else(|| GroupResponse {
        stream_prefix: prefix.to_owned(),
        consumer_group: group.consumer_group().to_owned(),
        healthy: true,
        ..GroupResponse::default()
    });
    response.warnings.extend(discarded);
    if request.dry_run && is_being_written {
        let warning = "the stream is still being written: the group also gives up the messages that arrive \
                       until it is removed";
        response.warnings.push(warning.to_owned());
    }
    Ok(GroupResponse { removal, confirm_with, ..response })
}

/// Counts the messages in `shards` that the Redis consumer group has not acknowledged.
fn count_backlog(
    views: &BTreeMap<u32, Box<StreamView>>,
    shards: &ShardSet,
    group: &GroupKey,
) -> UnreadMessages {
    let mut totals = BTreeMap::new();
    for view in shards.iter().filter_map(|shard| views.get(&shard)) {
        count_unread(view, Vec::new(), &mut totals);
    }
    totals.remove(group.consumer_group()).unwrap_or_default()
}

/// Returns the shards that have the Redis consumer group. Fails if it may be someone else's.
fn shards_with_group(
    stream: &Stream,
    views: &BTreeMap<u32, Box<StreamView>>,
    group: &GroupKey,
    force: bool,
) -> Result<ShardSet> {
    let name = group.consumer_group();
    let mut shards = ShardSet::new();
    for (shard, view) in views {
        let Some(found) = view.groups.iter().find(|found| found.consumer_group == name) else { continue };
        if !force && stream.may_be_foreign(found) {
            let key = shard_key(group.stream_prefix(), *shard);
            let message = format!("consumer group {name:?} on {key} may belong to another application");
            return Err(CoordinatorError::new(ErrorCode::UnmanagedConsumerGroup, message)
                .with_hint("check that nothing reads it any more"));
        }
        shards.insert(*shard);
    }
    Ok(shards)
}

/// Returns the error for deleting records whose handlers are running, which would cancel those.
pub(super) async fn reject_retained_jobs(
    storage: &Storage,
    group: &GroupKey,
    shards: &ShardSet,
) -> Result<Option<CoordinatorError>> {
    let records = retained::poll_all(storage, group, shards).await;
    let records = records.map_err(failed("read retained keys", group.stream_prefix()))?;
    Ok(retained::describe(&records, shards).map(|jobs| {
        CoordinatorError::new(ErrorCode::GroupHasActiveMembers, format!("group {group} has {jobs}"))
            .with_hint("wait until rsc pending shows none, or force the deletion")
    }))
}

/// Fails if Redis would deny the removal, by removing a consumer group that does not exist.
async fn check_permission(storage: &Storage, prefix: &str, shards: &ShardSet) -> Result<()> {
    let Some(shard) = shards.last() else { return Ok(()) };
    destroy_on(storage, prefix, shard, &uuid::Uuid::new_v4().to_string(), Timestamp::MAX).await
}

/// Removes the consumer group from `shards` while `token` certainly holds the stream mutex.
async fn destroy(storage: &Storage, group: &GroupKey, shards: Vec<u32>, token: &MutexToken) -> Result<()> {
    let prefix = group.stream_prefix();
    for batch in shards.chunks(SHARDS_PER_BATCH) {
        let batch: ShardSet = batch.iter().copied().collect();
        let deadlines = stream_lock::shard_deadlines(storage, prefix, token, &batch).await?;
        let removals = deadlines.into_iter().map(|(shard, not_after)| async move {
            destroy_on(storage, prefix, shard, group.consumer_group(), not_after).await
        });
        stream::iter(removals)
            .buffer_unordered(storage.concurrency(MAX_IN_FLIGHT))
            .try_collect::<()>()
            .await?;
    }
    Ok(())
}

async fn destroy_on(
    storage: &Storage,
    prefix: &str,
    shard: u32,
    name: &str,
    not_after: Timestamp,
) -> Result<()> {
    let key = shard_key(prefix, shard);
    let in_time = storage.messages()?.destroy_group(prefix, shard, name, not_after).await;
    let in_time = in_time.map_err(failed("remove a consumer group with XGROUP DESTROY", &key))?;
    if in_time { Ok(()) } else { Err(CoordinatorError::store_timeout()) }
}
