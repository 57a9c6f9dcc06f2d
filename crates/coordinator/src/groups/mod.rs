//! Admin operations on groups (protocol: "Group lifecycle", "Group controls").

pub(crate) mod controls;
mod create;
mod default_retention;
pub(crate) mod durability;
mod former_count;
mod give_up_order;
mod isolation;
mod reserve;
mod seek_plan;

use std::sync::Arc;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::{Actors, Reply, Request, Response};
use rsc_group_core::{Command, Evicted};
use rsc_protocol::admin::{
    CreateGroupRequest, CreateStreamRequest, CreateStreamResponse, DeleteGroupRequest, EvictRequest,
    EvictResponse, GroupResponse,
};
use rsc_protocol::controls::{Controls, ControlsResponse, Position};
use rsc_protocol::ordering::{GiveUpOrderRequest, GiveUpOrderResponse};
use rsc_protocol::plan::Confirmation;
use rsc_protocol::problems::Problem;
use rsc_protocol::requested_time::RequestedPosition;
use rsc_protocol::{GroupKey, ShardRef};
use rsc_store::Progress;

use self::controls::{ControlPlan, ControlRequest};
use self::create::{CreatePlan, Created};
use self::durability::creation_warnings;
use crate::admin::task::AdminTasks;
use crate::admin::validate::{check_request, require_reason};
use crate::admin::warnings;
use crate::data::DataOperations;
use crate::health::{Health, blocked};
use crate::monitoring::lag::sampler::Sampler;
use crate::query::streams::StreamReader;
use crate::stream::groups::load_group;
use crate::stream::groups::load_stream_groups;
use crate::stream::stream_lock::StreamLocks;
use crate::stream::{history, positions};

/// Creates, changes and deletes groups.
///
/// A request with `dry_run` has the same checks and errors, but changes nothing.
pub struct GroupAdmin {
    pub(crate) storage: Arc<Storage>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) actors: Actors,
    pub(crate) locks: StreamLocks,
    pub(crate) tasks: AdminTasks,
    pub(crate) health: Arc<Health>,
    pub(crate) reader: Arc<StreamReader>,
    pub(crate) data: Arc<DataOperations>,
    pub(crate) sampler: Arc<Sampler>,
}

impl GroupAdmin {
    /// Returns a warning if this instance's Redis login can reach another deployment in database 0.
    ///
    /// Returns `None` while Redis is unavailable, which [`Health::ready`] reports.
    pub async fn isolation_problem(&self) -> Option<Problem> {
        isolation::find_problem(&self.storage).await.ok().flatten()
    }

    /// Creates a stream and its initial groups.
    ///
    /// # Errors
    /// See protocol: "HTTP API". No group was created unless the error is in doubt.
    pub async fn create_stream(
        self: &Arc<Self>,
        stream_prefix: &str,
        request: CreateStreamRequest,
    ) -> Result<CreateStreamResponse> {
        let dry_run = request.dry_run;
        let start_position = self.resolve_start(stream_prefix, request.start_position).await?;
        let plan = CreatePlan::stream(&self.storage, stream_prefix, request, start_position)?;
        let Created { groups, are_first_groups, retention } = create::create(self, plan).await?;
        let mut warnings =
            warnings::of_creation(&self.storage, &groups, are_first_groups, start_position).await;
        warnings.extend(creation_warnings(&self.storage).await);
        Ok(CreateStreamResponse {
            stream_prefix: stream_prefix.to_owned(),
            shard_count: groups.first().map_or(0, |group| group.shard_count),
            metadata_version: groups.iter().map(|group| group.metadata_version).max().unwrap_or_default(),
            consumer_groups: groups.iter().map(|group| group.key.consumer_group().to_owned()).collect(),
            retention,
            warnings,
            dry_run,
            start_position,
            confirm_with: confirm_start(dry_run, start_position),
        })
    }

    /// Creates a group, and its stream if this is the stream's first group.
    ///
    /// # Errors
    /// See protocol: "HTTP API". The group was not created unless the error is in doubt.
    pub async fn create(
        self: &Arc<Self>,
        group: &GroupKey,
        request: CreateGroupRequest,
    ) -> Result<GroupResponse> {
        let dry_run = request.dry_run;
        let start_position = self.resolve_start(group.stream_prefix(), request.start_position).await?;
        let plan = CreatePlan::group(&self.storage, group, request, start_position)?;
        let Created { groups, are_first_groups, retention } = create::create(self, plan).await?;
        let mut warnings =
            warnings::of_creation(&self.storage, &groups, are_first_groups, start_position).await;
        warnings.extend(creation_warnings(&self.storage).await);
        let created = groups.first().ok_or_else(CoordinatorError::internal)?;
        let confirm_with = confirm_start(dry_run, start_position);
        Ok(GroupResponse { dry_run, warnings, retention, start_position, confirm_with, ..created.response() })
    }

    /// Returns whether a stream has a group, or a first shard that its groups have left behind.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`, or the error of a group whose metadata is missing or corrupt.
    pub async fn has_stream(&self, prefix: &str) -> Result<bool> {
        if let Some(messages) = self.storage.store.message_store() {
            let first = messages.existing_streams(prefix, 0..1).await;
            let failed = |error| CoordinatorError::store_logged(&error, "look for existing shards", prefix);
            if !first.map_err(failed)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(!load_stream_groups(&self.catalog, prefix).await?.is_empty())
    }

    async fn resolve_start(
        &self,
        prefix: &str,
        start: Option<RequestedPosition>,
    ) -> Result<Option<Position>> {
        let Some(start) = start else { return Ok(None) };
        Ok(Some(positions::resolve(&self.storage, prefix, start).await?))
    }

    /// Deletes a group and returns its final state. With `from_redis`, also removes its Redis consumer
    /// group, even if the group was deleted before.
    ///
    /// # Errors
    /// `GROUP_HAS_ACTIVE_MEMBERS` or `GROUP_METADATA_CORRUPT` unless forced. See also protocol:
    /// "HTTP API".
    pub async fn delete(&self, group: &GroupKey, request: DeleteGroupRequest) -> Result<GroupResponse> {
        check_request(&request.requested_by, Some(&request.reason))?;
        if request.from_redis && !request.dry_run {
            require_reason(&request.reason, "the group gives up its unprocessed messages")?;
        }
        let dry_run = request.dry_run;
        let response = if request.from_redis {
            self.data.remove_group(group, request).await?
        } else {
            self.delete_metadata(group, request).await?
        };
        if !dry_run {
            self.sampler.forget(group);
        }
        Ok(GroupResponse { dry_run, ..response })
    }

    async fn delete_metadata(&self, group: &GroupKey, request: DeleteGroupRequest) -> Result<GroupResponse> {
        let Response::Deleted(mut response) = self.submit_admin(group, Request::Delete(request)).await?
        else {
            return Err(CoordinatorError::internal());
        };
        response.warnings.extend(warnings::of_deletion(&self.storage, group, response.shard_count).await);
        let is_resizing = response.active_migration.is_some();
        response.warnings.extend(warnings::of_kept_group(&self.storage, group, is_resizing).await);
        Ok(*response)
    }

    /// Fences a member. Its shards stay on hold until its lease would have expired.
    ///
    /// # Errors
    /// `NOT_FOUND` for an unknown member, or `METADATA_SYNC_IN_PROGRESS`. See also protocol: "HTTP
    /// API".
    pub async fn evict(
        &self,
        group: &GroupKey,
        member_id: &str,
        request: EvictRequest,
    ) -> Result<EvictResponse> {
        check_request(&request.requested_by, Some(&request.reason))?;
        let command = Command::Evict { member_id: member_id.to_owned() };
        if request.dry_run {
            return self.preview_eviction(group, member_id, &command).await;
        }
        match self.submit_admin(group, Request::Command(command.limited_to(request.plan))).await? {
            Response::Evicted(evicted) => Ok(evict_response(group, member_id, &evicted)),
            _ => Err(CoordinatorError::internal()),
        }
    }

    async fn preview_eviction(
        &self,
        key: &GroupKey,
        member_id: &str,
        command: &Command,
    ) -> Result<EvictResponse> {
        let group = load_group(&self.catalog, key).await?;
        blocked::ensure_writable(&self.health, std::slice::from_ref(&group)).await?;
        let evicted = Evicted::preview(&group, member_id)?;
        let now = self.storage.redis_time(&key.hash_tag()).await?;
        let warnings = group.warnings.iter().filter(|warning| warning.member_id == member_id);
        Ok(EvictResponse {
            warnings: warnings
                .map(|warning| format!("{}; {}", warning.message(&group), warning.hint()))
                .collect(),
            dry_run: true,
            confirm_with: Some(command.plan_limit(&group, now).into()),
            ..evict_response(key, member_id, &evicted)
        })
    }

    /// Returns a group's controls and the timing that results from them.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata).
    pub async fn controls(&self, group: &GroupKey) -> Result<ControlsResponse> {
        let settings = &self.storage.settings;
        let response = controls::response(settings, load_group(&self.catalog, group).await?.controls);
        Ok(ControlsResponse { limits: Some(controls::limits(settings)), ..response })
    }

    /// Changes a group's timing, pauses or seek (protocol: "Group controls"). Returns the former
    /// controls and the result. A seek continues in the background.
    ///
    /// # Errors
    /// `INVALID_REQUEST`, `NOT_FOUND` for a shard, `SEEK_IN_PROGRESS`, `ACTIVE_MIGRATION_EXISTS` or
    /// `METADATA_SYNC_IN_PROGRESS`. Nothing has changed unless the error is in doubt.
    pub async fn control(
        &self,
        group: &GroupKey,
        request: ControlRequest,
    ) -> Result<(Controls, ControlsResponse)> {
        let ControlPlan { command, before, mut response, is_whole_stream } =
            controls::plan(self, group, request).await?;
        if !response.dry_run {
            self.submit_admin(group, Request::Command(command)).await?;
            if let Some((seek, impact)) = response.controls.seek.as_ref().zip(response.impact.as_mut()) {
                let complete_from = history::of_stored_seek(&self.locks, group, seek, is_whole_stream).await;
                impact.history_complete_from = impact.history_complete_from.max(complete_from);
            }
        }
        Ok((before, response))
    }

    /// Gives up key order for the oldest resize that a group is waiting for.
    ///
    /// # Errors
    /// `INVALID_REQUEST`, `GROUP_NOT_WAITING` or `METADATA_SYNC_IN_PROGRESS`, and those of
    /// [`StreamReader::ordering`]. Nothing has changed unless the error is in doubt.
    pub async fn give_up_order(
        &self,
        group: &GroupKey,
        request: GiveUpOrderRequest,
    ) -> Result<GiveUpOrderResponse> {
        let (raise, response) = give_up_order::plan(self, group, &request).await?;
        if !request.dry_run {
            self.submit_admin(group, Request::Command(Command::RaiseWatermark(Box::new(raise)))).await?;
        }
        Ok(response)
    }

    /// Submits an admin request to the group actor. After a timeout the request may still be
    /// applied.
    async fn submit_admin(&self, group: &GroupKey, request: Request) -> Reply {
        let in_doubt = request.in_doubt(group);
        let progress = Progress::start();
        let reply = progress.clone().track(self.actors.submit(group, request));
        let reply = progress.with_idle_timeout(self.storage.settings.admin_idle_timeout(), reply).await;
        reply.unwrap_or_else(|| Err(CoordinatorError::store_timeout().with_in_doubt(in_doubt)))
    }
}

/// A creation destroys nothing, so its plan only fixes the time that an age stands for.
fn confirm_start(dry_run: bool, start_position: Option<Position>) -> Option<Box<Confirmation>> {
    let is_needed = dry_run && start_position.is_some();
    is_needed.then(|| Box::new(Confirmation { start_position, ..Confirmation::default() }))
}

fn evict_response(group: &GroupKey, member_id: &str, evicted: &Evicted) -> EvictResponse {
    EvictResponse {
        stream_prefix: group.stream_prefix().to_owned(),
        consumer_group: group.consumer_group().to_owned(),
        member_id: member_id.to_owned(),
        previous_state: evicted.previous_state,
        state: evicted.state,
        held_shards: evicted.held.iter().map(|shard_index| ShardRef { shard_index }).collect(),
        remaining_members: Some(evicted.remaining_members),
        warnings: Vec::new(),
        dry_run: false,
        confirm_with: None,
    }
}
