//! The crate's public API.

mod data;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_core::{Command, Group};
use rsc_protocol::admin::{
    CreateGroupRequest, CreateStreamRequest, CreateStreamResponse, DeleteGroupRequest, EvictRequest,
    EvictResponse, GroupResponse,
};
use rsc_protocol::controls::{Controls, ControlsResponse};
use rsc_protocol::lag::{GroupLag, LagList, RepairRequest, RepairResponse};
use rsc_protocol::monitoring::{EntryId, HistoryEntry, HistoryResponse, MessagesResponse, OffsetsResponse};
use rsc_protocol::ordering::{OrderStatus, SkipWaitRequest, SkipWaitResponse};
use rsc_protocol::resharding::{MigrationResponse, MigrationsResponse, RollbackRequest, ScaleRequest};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{GroupKey, HeartbeatRequest, HeartbeatResponse, ShardRef, Timestamp};
use rsc_store::{GroupStore, StoreError};
use tokio::sync::{Mutex, mpsc};

use crate::admin::controls::{self, ControlPlan, ControlRequest};
use crate::admin::create::{self, CreatePlan};
use crate::admin::skip_wait;
use crate::admin::validate::check_reason;
use crate::config::CoordinatorSettings;
use crate::data::repair;
use crate::dispatch::submit;
use crate::error::{CoordinatorError, Result};
use crate::handle::inbox;
use crate::handle::status::ActorStatus;
use crate::health::access::AccessProblem;
use crate::health::write_errors::Scope;
use crate::lag::sampler::Sampler;
use crate::lag::warnings;
use crate::message::{Reply, Request, Response};
use crate::query::group::GroupSnapshot;
use crate::query::health::{GroupHealth, GroupOverview};
use crate::query::list::{GroupList, GroupQuery};
use crate::query::lookup::StreamFilter;
use crate::query::presence::{Presence, presence};
use crate::query::streams::{MessagesQuery, StreamReader};
use crate::query::{group, health, list, routing};
use crate::resharding::commands::{RollbackOutcome, ScaleOutcome};
use crate::resharding::watcher::Resharder;
use crate::runtime::watchdog::monitor_request_thread;
use crate::services::Services;
use crate::supervisor::actor::Supervisor;
use crate::{metrics, resharding};

const PING_CACHE_TTL: Duration = Duration::from_millis(500);

/// A handle to the coordinator. Cheap to clone and usable from any thread.
#[derive(Clone)]
pub struct Coordinator {
    services: Arc<Services>,
    resharder: Arc<Resharder>,
    sampler: Arc<Sampler>,
    streams: Arc<StreamReader>,
    ping: Arc<Mutex<Option<Ping>>>,
}

/// The result of the most recent store ping.
struct Ping {
    at: Instant,
    result: Result<(), StoreError>,
}

impl std::fmt::Debug for Coordinator {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let instance_id = &self.services.settings.instance_id;
        formatter.debug_struct("Coordinator").field("instance_id", instance_id).finish_non_exhaustive()
    }
}

impl Coordinator {
    /// Starts the supervisor and the threads that run group actors.
    ///
    /// Must be called inside an actix system that keeps running until [`Coordinator::stopped`]
    /// resolves. The store does not have to be reachable.
    pub fn start(settings: CoordinatorSettings, store: Arc<dyn GroupStore>) -> Coordinator {
        let (watch_sender, watch_receiver) = mpsc::unbounded_channel();
        let services = Services::start(settings.clamped(), store, watch_sender);
        let resharder = Resharder::start(&services, watch_receiver);
        Supervisor::spawn(&services);
        let scanned = Arc::clone(&services);
        services.runtime.background.spawn(move || async move {
            tokio::select! {
                () = health::scan(&scanned) => {}
                () = scanned.runtime.shutdown.terminating() => {}
            }
        });
        let trimmed = Arc::clone(&services);
        services.runtime.background.spawn(move || crate::data::worker::run(trimmed));
        let sampler = Sampler::start(&services, &resharder);
        Coordinator { services, resharder, sampler, streams: Arc::default(), ping: Arc::default() }
    }

    /// Returns the latest unresolved write error that Redis reported within the last lease period.
    #[must_use]
    pub fn recent_write_error(&self) -> Option<String> {
        self.services.health.write_errors.recent(self.services.settings.lease())
    }

    /// Returns why Redis rejects all writes, if it did so within the last lease period.
    #[must_use]
    pub fn global_write_error(&self) -> Option<String> {
        self.services.health.write_errors.get(&Scope::Global, self.services.settings.lease())
    }

    /// Checks that Redis accepts writes and grants access to the coordinator's keys and the shards
    /// of `groups`.
    ///
    /// Each call checks a bounded, rotating subset of the streams. The result is cached for one
    /// second unless `force_refresh` is set.
    pub async fn check_access(
        &self,
        groups: &BTreeSet<GroupKey>,
        force_refresh: bool,
    ) -> Option<AccessProblem> {
        self.services.health.access.check(groups, force_refresh).await
    }

    /// Returns why a reachable store cannot be used.
    ///
    /// The error may contain addresses. Show it only to callers with monitoring access.
    pub async fn store_error(&self) -> Option<StoreError> {
        match self.cached_ping().await {
            Err(error @ (StoreError::Misconfigured(_) | StoreError::Rejected(_))) => Some(error),
            Ok(())
            | Err(StoreError::Unavailable(_) | StoreError::Unexpected(_) | StoreError::WrongType(_)) => None,
        }
    }

    /// Returns the number of groups whose last commit reached fewer than `redis.wait-replicas`
    /// replicas.
    #[must_use]
    pub fn unreplicated_groups(&self) -> usize {
        self.services.health.replication.count(self.services.settings.lease())
    }

    /// Processes a member's heartbeat (protocol: "Heartbeats").
    ///
    /// # Errors
    /// `INVALID_REQUEST` if the request violates the schema, or the reason why the group cannot be
    /// served. Heartbeat statuses such as `FENCED_MEMBER_EPOCH` are responses, not errors.
    pub async fn heartbeat(
        &self,
        group: &GroupKey,
        path_member_id: &str,
        request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse> {
        request.check().map_err(CoordinatorError::from_validation)?;
        let request = Arc::new(request);
        let command = Command::Heartbeat { path_member_id: path_member_id.to_owned(), request };
        match submit(&self.services, group, Request::Command(command)).await? {
            Response::Heartbeat(response) => Ok(*response),
            _ => Err(CoordinatorError::internal()),
        }
    }

    /// Registers the current thread as a caller of [`Coordinator::heartbeat`]. Call once per
    /// thread.
    ///
    /// A pause of the thread delays heartbeats, so it starts an expiry grace period (protocol:
    /// "Heartbeat processing"). Actor wake-ups from the thread are coalesced.
    pub fn register_request_thread(&self) {
        inbox::enable_wake_coalescing();
        actix_rt::spawn(monitor_request_thread(Arc::clone(&self.services.runtime.watchdog)));
    }

    /// Creates a stream and its initial groups.
    ///
    /// # Errors
    /// See protocol: "HTTP API". No group was created unless the error is in doubt.
    pub async fn create_stream(
        &self,
        stream_prefix: &str,
        request: CreateStreamRequest,
    ) -> Result<CreateStreamResponse> {
        let plan = CreatePlan::stream(&self.services, stream_prefix, request)?;
        let groups = create::create(&self.services, plan).await?;
        Ok(create::stream_response(
            stream_prefix,
            &groups,
            warnings::of_creation(&self.services, &groups).await,
        ))
    }

    /// Creates a group, and its stream if this is the stream's first group.
    ///
    /// # Errors
    /// See protocol: "HTTP API". The group was not created unless the error is in doubt.
    pub async fn create_group(&self, group: &GroupKey, request: CreateGroupRequest) -> Result<GroupResponse> {
        let plan = CreatePlan::group(&self.services, group, request)?;
        let groups = create::create(&self.services, plan).await?;
        create::group_response(&groups, warnings::of_creation(&self.services, &groups).await)
    }

    /// Deletes a group and returns its final state.
    ///
    /// # Errors
    /// `GROUP_HAS_ACTIVE_MEMBERS` or `GROUP_METADATA_CORRUPT` unless forced. See also protocol:
    /// "HTTP API".
    pub async fn delete_group(&self, group: &GroupKey, request: DeleteGroupRequest) -> Result<GroupResponse> {
        check_reason(&request.requested_by, &request.reason, "the group is deleted")?;
        match self.submit_admin(group, Request::Delete(request)).await? {
            Response::Deleted(mut response) => {
                self.sampler.forget(group);
                response
                    .warnings
                    .extend(warnings::of_deletion(&self.services, group, response.shard_count).await);
                Ok(*response)
            }
            _ => Err(CoordinatorError::internal()),
        }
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
        check_reason(&request.requested_by, &request.reason, "the member is evicted")?;
        let command = Command::Evict { member_id: member_id.to_owned() };
        match self.submit_admin(group, Request::Command(command)).await? {
            Response::Evicted(evicted) => Ok(EvictResponse {
                stream_prefix: group.stream_prefix().to_owned(),
                consumer_group: group.consumer_group().to_owned(),
                member_id: member_id.to_owned(),
                previous_state: evicted.previous_state,
                state: evicted.state,
                held_shards: evicted.held.iter().map(|shard_index| ShardRef { shard_index }).collect(),
                remaining_members: Some(evicted.remaining_members),
            }),
            _ => Err(CoordinatorError::internal()),
        }
    }

    /// Returns a group's controls and the timing that results from them.
    ///
    /// # Errors
    /// Same as [`Coordinator::group`].
    pub async fn controls(&self, group: &GroupKey) -> Result<ControlsResponse> {
        Ok(controls::response(&self.services.settings, self.group(group).await?.controls))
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
        let ControlPlan { change, before, response } = controls::plan(&self.services, group, request).await?;
        if !response.dry_run {
            self.submit_admin(group, Request::Command(Command::Control(Box::new(change)))).await?;
        }
        Ok((before, response))
    }

    /// Returns the shards that a group is waiting for after a resize (protocol: "Ordered streams").
    ///
    /// # Errors
    /// Same as [`Coordinator::group`], plus `COORDINATOR_OVERLOADED`.
    pub async fn ordering(&self, group: &GroupKey) -> Result<OrderStatus> {
        self.streams.ordering(&self.services, &self.group(group).await?).await
    }

    /// Gives up key order for the oldest resize that a group is waiting for.
    ///
    /// # Errors
    /// `INVALID_REQUEST`, `GROUP_NOT_WAITING` or `METADATA_SYNC_IN_PROGRESS`, and those of
    /// [`Coordinator::ordering`]. Nothing has changed unless the error is in doubt.
    pub async fn skip_wait(&self, group: &GroupKey, request: SkipWaitRequest) -> Result<SkipWaitResponse> {
        let (raise, response) = skip_wait::plan(&self.services, &self.streams, group, &request).await?;
        if !request.dry_run {
            self.submit_admin(group, Request::Command(Command::RaiseWatermark(raise))).await?;
        }
        Ok(response)
    }

    /// Submits an admin request to the group actor. After a timeout the request may still be
    /// applied.
    async fn submit_admin(&self, group: &GroupKey, request: Request) -> Reply {
        let in_doubt = request.in_doubt(group);
        let reply = submit(&self.services, group, request);
        tokio::time::timeout(self.services.settings.admin_idle_timeout(), reply)
            .await
            .unwrap_or_else(|_| Err(CoordinatorError::store_timeout().with_in_doubt(in_doubt)))
    }

    /// Changes the shard count of a stream in all of its groups (protocol: "Resharding").
    ///
    /// If `only_group` is set, it must be the stream's only group.
    ///
    /// # Errors
    /// `ACTIVE_MIGRATION_EXISTS`; see also protocol: "HTTP API". If the error is in doubt, the
    /// migration may have started and will then continue in the background.
    pub async fn scale(
        &self,
        stream_prefix: &str,
        only_group: Option<&GroupKey>,
        request: ScaleRequest,
    ) -> Result<ScaleOutcome> {
        let adoption = match request.target_shard_count.and_then(|target| u32::try_from(target).ok()) {
            Some(target) => warnings::of_adoption(&self.services, stream_prefix, target).await,
            None => None,
        };
        let mut outcome =
            resharding::commands::scale(&self.resharder, stream_prefix, only_group, request).await?;
        let (planned, found) = match &mut outcome {
            ScaleOutcome::Done(done) => (None, &mut done.warnings),
            ScaleOutcome::Planned(plan) => (Some(plan.target_shard_count), &mut plan.warnings),
        };
        found.extend(adoption);
        found.extend(warnings::of_resharding(&self.services, stream_prefix, planned).await);
        Ok(outcome)
    }

    /// Rolls back a migration in all groups of the stream (protocol: "Resharding").
    ///
    /// # Errors
    /// `MIGRATION_NOT_FOUND` or `ROLLBACK_NOT_ALLOWED`. See also protocol: "HTTP API".
    pub async fn roll_back(
        &self,
        group: &GroupKey,
        resharding_id: &str,
        request: RollbackRequest,
    ) -> Result<RollbackOutcome> {
        let mut outcome =
            resharding::commands::roll_back(&self.resharder, group, resharding_id, request).await?;
        outcome.migration.warnings =
            warnings::of_resharding(&self.services, group.stream_prefix(), None).await;
        Ok(outcome)
    }

    /// Recreates a stream's missing shard keys and Redis consumer groups, starting at ID 0.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, or `REDIS_STREAM_PROVISIONING_FAILED` if a key is not a stream. See also
    /// protocol: "HTTP API".
    pub async fn repair_shards(&self, prefix: &str, request: RepairRequest) -> Result<RepairResponse> {
        repair::repair(&self.services, prefix, request).await
    }

    /// Returns a group's latest lag sample from memory (protocol: "Lag and message flow").
    #[must_use]
    pub fn lag(&self, group: &GroupKey) -> GroupLag {
        self.sampler.group(group, true)
    }

    /// Like [`Coordinator::lag`], without the shards.
    #[must_use]
    pub fn lag_summary(&self, group: &GroupKey) -> GroupLag {
        self.sampler.group(group, false)
    }

    /// Summarizes the `limit` worst groups among the streams that `includes` accepts, from memory.
    pub fn lag_list(&self, includes: impl Fn(&str) -> bool, limit: usize) -> LagList {
        self.sampler.list(includes, limit)
    }

    /// Lists a group's migrations, including the progress of the active one.
    ///
    /// # Errors
    /// Same as [`Coordinator::group`].
    pub async fn migrations(&self, group: &GroupKey) -> Result<MigrationsResponse> {
        resharding::status::migrations(&self.resharder, group).await
    }

    /// Returns one migration and its progress.
    ///
    /// # Errors
    /// Same as [`Coordinator::group`], plus `MIGRATION_NOT_FOUND`.
    pub async fn migration(&self, group: &GroupKey, resharding_id: &str) -> Result<MigrationResponse> {
        resharding::status::migration(&self.resharder, group, resharding_id).await
    }

    /// Reads a group's current metadata from the store, without locking or writing.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`, `GROUP_METADATA_MISSING`, `GROUP_METADATA_CORRUPT`, `REDIS_UNAVAILABLE`.
    pub async fn group(&self, group: &GroupKey) -> Result<Group> {
        group::metadata(&self.services, group).await
    }

    /// Reads a group's metadata and the context needed to interpret its deadlines.
    ///
    /// # Errors
    /// Same as [`Coordinator::group`].
    pub async fn snapshot(&self, group: &GroupKey) -> Result<GroupSnapshot> {
        group::snapshot(&self.services, group).await
    }

    /// Summarizes a group. Missing or corrupt metadata is reported as an unhealthy group.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`, `REDIS_UNAVAILABLE`.
    pub async fn group_summary(&self, group: &GroupKey) -> Result<GroupResponse> {
        group::group_summary(&self.services, group).await
    }

    /// Runs `task` on a thread that serves no heartbeats. Dropping the future cancels it.
    ///
    /// Use this for any work that grows with the number of groups, including serialization.
    ///
    /// # Errors
    /// An internal error if the task panics.
    pub async fn in_background<F>(
        &self,
        task: impl FnOnce(Coordinator) -> F + Send + 'static,
    ) -> Result<F::Output>
    where
        F: Future<Output: Send> + 'static,
    {
        let coordinator = self.clone();
        self.services.runtime.background.run(move || task(coordinator)).await
    }

    /// Summarizes the groups that match `query`, in the streams that `allows` accepts.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn list_groups(&self, query: &GroupQuery, allows: StreamFilter<'_>) -> Result<GroupList> {
        list::groups(&self.services, query, allows).await
    }

    /// Counts the groups in the streams that `allows` accepts, and reports the unhealthy ones.
    ///
    /// Reads at most 32 groups. The state of the others comes from a background scan.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn group_health(&self, allows: StreamFilter<'_>) -> Result<GroupHealth> {
        health::check(&self.services, allows).await
    }

    /// Passes the metadata and actor status of up to `limit` groups to `visit`, those that most
    /// need attention first. Returns the number of groups left out.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn overviews(&self, limit: usize, visit: impl FnMut(GroupOverview)) -> Result<usize> {
        health::overviews(&self.services, limit, |group| self.sampler.flow(group), visit).await
    }

    /// Updates `known`, a map from index entry to group, to match the group index.
    ///
    /// Reads metadata only for new entries whose group name is ambiguous.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn refresh_group_names(&self, known: &mut BTreeMap<String, GroupKey>) -> Result<()> {
        list::refresh_names(&self.services, known).await
    }

    /// Returns up to `limit` history entries after the given ID for each group, oldest first.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn history_since(
        &self,
        groups: &[(GroupKey, EntryId)],
        limit: usize,
    ) -> Result<Vec<Vec<HistoryEntry>>> {
        group::history_since(&self.services, groups, limit).await
    }

    /// Returns when a group was deleted, or `None` if it has no tombstone.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn deleted_at(&self, group: &GroupKey) -> Result<Option<Timestamp>> {
        group::deleted_at(&self.services, group).await
    }

    /// Returns the store's current time.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn store_time(&self) -> Result<Timestamp> {
        self.services.redis_time("").await
    }

    /// Reads a stream's current routing from the store (protocol: "Producer routing").
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, `REDIS_UNAVAILABLE`, `COORDINATOR_STATE_MUTEX_UNAVAILABLE` while the
    /// stream is being created, or a metadata error if none of its groups is usable.
    pub async fn stream_routing(&self, prefix: &str) -> Result<ProducerRouting> {
        routing::of_stream(&self.services, prefix).await
    }

    /// Like [`Coordinator::stream_routing`], for a producer that names a group.
    ///
    /// # Errors
    /// Also fails if that group's metadata is unusable. An unknown stream is `GROUP_NOT_FOUND`.
    pub async fn routing(&self, group: &GroupKey) -> Result<ProducerRouting> {
        routing::through_group(&self.services, group).await
    }

    /// Returns the read position and lag of each shard.
    ///
    /// # Errors
    /// Same as [`Coordinator::group`], plus `COORDINATOR_OVERLOADED`.
    pub async fn offsets(&self, key: &GroupKey) -> Result<OffsetsResponse> {
        self.streams.offsets(&self.services, key).await
    }

    /// Reads messages from one shard.
    ///
    /// # Errors
    /// Same as [`Coordinator::group`], plus `COORDINATOR_OVERLOADED`, and `NOT_FOUND` for a shard
    /// that the stream does not manage.
    pub async fn messages(&self, key: &GroupKey, query: &MessagesQuery) -> Result<MessagesResponse> {
        self.streams.messages(&self.services, key, query).await
    }

    /// Returns up to `limit` history entries older than `before`, newest first.
    ///
    /// Works even if the group's metadata is missing or corrupt.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`, `REDIS_UNAVAILABLE`, `COORDINATOR_OVERLOADED`.
    pub async fn history(
        &self,
        key: &GroupKey,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryResponse> {
        self.streams.history(&self.services, key, before, limit).await
    }

    /// Returns the status of the group's actor in this process.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND` or `REDIS_UNAVAILABLE`, only if no actor is running.
    pub async fn actor(&self, group: &GroupKey) -> Result<ActorStatus> {
        let instance_id = &self.services.settings.instance_id;
        if let Some(handle) = self.services.registry.get(group) {
            return Ok(handle.status.status(group, instance_id, handle.inbox.depth()));
        }
        match presence(&self.services, group).await? {
            Presence::Healthy(..) => Ok(ActorStatus::not_running(group, instance_id)),
            Presence::Unhealthy(error) => Ok(ActorStatus {
                error_code: Some(error.code),
                message: Some(error.to_string()),
                ..ActorStatus::not_running(group, instance_id)
            }),
            Presence::Absent(_) => Err(CoordinatorError::not_found(group)),
        }
    }

    /// Returns whether shutdown has started.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        self.services.runtime.shutdown.is_terminating()
    }

    /// Resolves when shutdown starts.
    pub async fn terminating(&self) {
        self.services.runtime.shutdown.terminating().await;
    }

    /// Checks that shutdown has not started and that the store replied to a ping in the last 500
    /// ms.
    ///
    /// # Errors
    /// `COORDINATOR_TERMINATING`, `REDIS_UNAVAILABLE`.
    pub async fn ready(&self) -> Result<()> {
        if self.is_terminating() {
            return Err(CoordinatorError::terminating());
        }
        self.cached_ping().await.map_err(|error| CoordinatorError::store(&error))
    }

    async fn cached_ping(&self) -> Result<(), StoreError> {
        let mut cached = self.ping.lock().await;
        if let Some(ping) = &*cached
            && ping.at.elapsed() < PING_CACHE_TTL
        {
            return ping.result.clone();
        }
        let result = self.services.store.ping().await.map(|_| ());
        if let Err(error) = &result {
            tracing::debug!(%error, "store ping failed");
        }
        *cached = Some(Ping { at: Instant::now(), result: result.clone() });
        result
    }

    /// Starts a graceful shutdown (protocol: "Shutdown").
    ///
    /// Running transactions finish. New and queued heartbeats and changes are rejected, and
    /// maintenance ticks stop.
    pub fn begin_termination(&self) {
        if !self.services.runtime.shutdown.start() {
            return;
        }
        metrics::terminating();
        tracing::info!("terminating; waiting for running transactions");
        // Wake the actors so that they notice the shutdown.
        for group in self.services.registry.groups() {
            self.services.registry.request_tick(&group);
        }
    }

    /// Waits until all actors and admin operations have finished after shutdown started.
    ///
    /// # Errors
    /// Returns the number still running after `timeout`.
    pub async fn stopped(&self, timeout: Duration) -> Result<(), usize> {
        self.services.runtime.shutdown.stopped(timeout).await
    }

    /// Returns the default and the maximum shard count of a stream.
    #[must_use]
    pub fn shard_counts(&self) -> (u32, u32) {
        (self.services.settings.default_shard_count, self.services.settings.max_shard_count)
    }

    /// `redis` or `memory`.
    #[must_use]
    pub fn store_kind(&self) -> &'static str {
        self.services.store.kind()
    }

    #[cfg(test)]
    pub(crate) fn services(&self) -> &Arc<Services> {
        &self.services
    }
}
