//! The handle through which everything outside talks to the actors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_core::{Command, Group};
use rsc_protocol::admin::{
    CreateGroupRequest, CreateStreamRequest, CreateStreamResponse, DeleteGroupRequest, EvictRequest,
    EvictResponse, GroupResponse,
};
use rsc_protocol::monitoring::{EntryId, HistoryEntry};
use rsc_protocol::resharding::{MigrationResponse, MigrationsResponse, RollbackRequest, ScaleRequest};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{GroupKey, HeartbeatRequest, HeartbeatResponse, ShardRef, Timestamp};
use rsc_store::{GroupStore, StoreError};
use tokio::sync::Mutex;

use crate::creation::{self, CreatePlan, check_reason};
use crate::doubt::{self, Progress};
use crate::former_readers::OrphanedLeases;
use crate::gate::Shutdown;
use crate::inbox::{Reply, Request, Response};
use crate::listing::{self, GroupList, GroupOverview};
use crate::meter;
use crate::reads::{self, GroupSnapshot, Presence};
use crate::refusal::CoordinatorError;
use crate::registry::Registry;
use crate::replication::ReplicationTracker;
use crate::resharding::{self, Resharder, ScaleOutcome};
use crate::rights::AccessProblem;
use crate::settings::CoordinatorSettings;
use crate::shared::Services;
use crate::status::ActorStatus;
use crate::stream_reads::StreamReader;
use crate::submit::submit;
use crate::supervisor::{Supervisor, SupervisorLink};
use crate::watchdog::{Watchdog, monitor_request_thread};
use crate::workers::ArbiterPool;
use crate::write_trouble::{Scope, WriteErrorTracker};

/// How long the answer of a ping is good for.
const PING_CACHE_TTL: Duration = Duration::from_millis(500);

/// The coordinator. Cheap to clone, usable from any thread.
#[derive(Clone)]
pub struct Coordinator {
    services: Arc<Services>,
    ping: Arc<Mutex<Option<Ping>>>,
}

/// When the store was last asked whether it is there, and what came of it.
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
    /// Starts the supervisor and the threads of the group actors. Must be called inside a running actix
    /// system, which must run on until [`Coordinator::stopped`] has resolved. The store need not be
    /// reachable.
    pub fn start(settings: CoordinatorSettings, store: Arc<dyn GroupStore>) -> Coordinator {
        let settings = settings.clamped();
        let now = Instant::now();
        let watchdog = Arc::new(Watchdog::new(settings.lease(), settings.workers, now));
        let services = Arc::new(Services {
            arbiters: ArbiterPool::start(settings.workers, &watchdog),
            settings,
            store,
            shutdown: Arc::new(Shutdown::default()),
            registry: Registry::default(),
            watchdog,
            supervisor: SupervisorLink::default(),
            resharding: Resharder::default(),
            stream_reads: StreamReader::default(),
            replication: ReplicationTracker::default(),
            write_errors: WriteErrorTracker::default(),
            orphaned_leases: OrphanedLeases::default(),
            access: crate::rights::AccessChecker::default(),
            started: now,
            #[cfg(test)]
            hooks: crate::tests::Hooks::default(),
        });
        Supervisor::start_on(&services);
        Coordinator { services, ping: Arc::default() }
    }

    /// What redis refused the last commit of this process with; `None`: it did not, or nothing was tried for a lease.
    #[must_use]
    pub fn recent_write_error(&self) -> Option<String> {
        self.services.write_errors.recent(self.services.lease())
    }

    /// With what redis refuses everybody's writes, and what to do, as far as the last lease tells.
    #[must_use]
    pub fn global_write_error(&self) -> Option<String> {
        self.services.write_errors.get(&Scope::Global, self.services.lease())
    }

    /// What the redis user may not do and has to, or else what keeps the servers from writing: on the coordinator's own keys and on the shards of these groups' streams, in a
    /// sentence with the remedy; `None`: nothing that is known. The store is asked at most once a second unless
    /// `afresh`, about some streams at a time.
    pub async fn check_access(
        &self,
        groups: &std::collections::BTreeSet<GroupKey>,
        force_refresh: bool,
    ) -> Option<AccessProblem> {
        self.services.access.check(&self.services, groups, force_refresh).await
    }

    /// Why a store that is there cannot be used: for whoever may read monitoring, since it may name addresses.
    pub async fn store_error(&self) -> Option<StoreError> {
        match self.cached_ping().await {
            Err(error @ (StoreError::Misconfigured(_) | StoreError::Rejected(_))) => Some(error),
            Ok(())
            | Err(StoreError::Unavailable(_) | StoreError::Unexpected(_) | StoreError::WrongType(_)) => None,
        }
    }

    /// How many groups of this process have commits that too few replicas have (`redis.wait-replicas`).
    #[must_use]
    pub fn unreplicated_groups(&self) -> usize {
        self.services.replication.count(self.services.lease())
    }

    /// A member's heartbeat (protocol 4).
    ///
    /// # Errors
    /// Only what is answered with an HTTP error; every status of protocol 4 is a response. A body that breaks
    /// the schema is `INVALID_REQUEST`.
    pub async fn heartbeat(
        &self,
        group: &GroupKey,
        path_member_id: &str,
        request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse, CoordinatorError> {
        request.check().map_err(|error| CoordinatorError::invalid(error.to_string()))?;
        let request = Arc::new(request);
        let command = Command::Heartbeat { path_member_id: path_member_id.to_owned(), request };
        match submit(&self.services, group, Request::Command(command)).await? {
            Response::Heartbeat(response) => Ok(*response),
            Response::Deleted(_) | Response::Evicted(_) | Response::Done => Err(CoordinatorError::internal()),
        }
    }

    /// Watches over the calling thread for as long as its actix system runs: whoever brings heartbeats to [`Coordinator::heartbeat`] calls
    /// this once on each thread that does. While such a thread stands still members go unheard, and must not lose their place for it
    /// (protocol 4.1 rule 1). What the thread brings at the same time is handed to the actors together.
    pub fn register_request_thread(&self) {
        crate::gathering::enable_on_this_thread();
        actix_rt::spawn(monitor_request_thread(Arc::clone(&self.services.watchdog)));
    }

    /// Creates a stream with its first groups.
    ///
    /// # Errors
    /// See protocol 8; nothing is left behind then, or the refusal says that it may be, or is completed by itself.
    pub async fn create_stream(
        &self,
        stream_prefix: &str,
        request: CreateStreamRequest,
    ) -> Result<CreateStreamResponse, CoordinatorError> {
        let plan = CreatePlan::stream(&self.services, stream_prefix, request)?;
        let groups = creation::create(&self.services, plan).await?;
        Ok(creation::stream_response(stream_prefix, &groups))
    }

    /// Creates one group; the first of a prefix makes the stream.
    ///
    /// # Errors
    /// See protocol 8; nothing is left behind then, or the refusal says that it may be, or is completed by itself.
    pub async fn create_group(
        &self,
        group: &GroupKey,
        request: CreateGroupRequest,
    ) -> Result<GroupResponse, CoordinatorError> {
        let plan = CreatePlan::group(&self.services, group, request)?;
        let groups = creation::create(&self.services, plan).await?;
        creation::group_response(&groups)
    }

    /// Deletes a group; returns it as it was.
    ///
    /// # Errors
    /// `GROUP_HAS_ACTIVE_MEMBERS` and `GROUP_METADATA_CORRUPT` unless forced; see protocol 8 for the rest.
    pub async fn delete_group(
        &self,
        group: &GroupKey,
        request: DeleteGroupRequest,
    ) -> Result<GroupResponse, CoordinatorError> {
        check_reason(&request.requested_by, &request.reason, "the group is deleted")?;
        match self.submit_admin(group, Request::Delete(request)).await? {
            Response::Deleted(response) => Ok(*response),
            Response::Heartbeat(_) | Response::Evicted(_) | Response::Done => {
                Err(CoordinatorError::internal())
            }
        }
    }

    /// Ends a membership: the member is fenced at once, and what it holds is on hold until its lease would have run out.
    ///
    /// # Errors
    /// `NOT_FOUND` for a member that the group does not know, `METADATA_SYNC_IN_PROGRESS`; see protocol 8 for the rest.
    pub async fn evict(
        &self,
        group: &GroupKey,
        member_id: &str,
        request: EvictRequest,
    ) -> Result<EvictResponse, CoordinatorError> {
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
                readers_left: Some(evicted.remaining_members),
            }),
            Response::Heartbeat(_) | Response::Deleted(_) | Response::Done => {
                Err(CoordinatorError::internal())
            }
        }
    }

    /// What an operator asks of a group's actor, answered while it still works on it if Redis is silent for long.
    async fn submit_admin(&self, group: &GroupKey, request: Request) -> Reply {
        let in_doubt = doubt::of(&request, group);
        let late = || Err(doubt::silent().in_doubt(in_doubt.as_deref()));
        let answer = submit(&self.services, group, request);
        doubt::patiently(self.services.lease(), &Progress::new(), answer, late).await
    }

    /// Changes a stream's shard count in all of its groups (protocol 6). `only_group`: asked for through one group, which
    /// must be the stream's only one.
    ///
    /// # Errors
    /// See protocol 8. `ACTIVE_MIGRATION_EXISTS` names the one that runs; after any 503 the migration may be on
    /// record, and goes on by itself then.
    pub async fn scale(
        &self,
        stream_prefix: &str,
        only_group: Option<&GroupKey>,
        request: ScaleRequest,
    ) -> Result<ScaleOutcome, CoordinatorError> {
        resharding::scale(&self.services, stream_prefix, only_group, request).await
    }

    /// Takes a migration back in all groups of the stream (protocol 6).
    ///
    /// # Errors
    /// `MIGRATION_NOT_FOUND`, `ROLLBACK_NOT_ALLOWED` with the reason; see protocol 8 for the rest.
    pub async fn roll_back(
        &self,
        group: &GroupKey,
        resharding_id: &str,
        request: RollbackRequest,
    ) -> Result<MigrationResponse, CoordinatorError> {
        resharding::roll_back(&self.services, group, resharding_id, request).await
    }

    /// A group's migrations, and what the running one waits for.
    ///
    /// # Errors
    /// As [`Coordinator::group`].
    pub async fn migrations(&self, group: &GroupKey) -> Result<MigrationsResponse, CoordinatorError> {
        resharding::migrations(&self.services, group).await
    }

    /// One of a group's migrations, and what it waits for.
    ///
    /// # Errors
    /// As [`Coordinator::group`]; `MIGRATION_NOT_FOUND`.
    pub async fn migration(
        &self,
        group: &GroupKey,
        resharding_id: &str,
    ) -> Result<MigrationResponse, CoordinatorError> {
        resharding::migration(&self.services, group, resharding_id).await
    }

    /// A group's record, read from the store after the call; never takes the mutex, never writes.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`, `GROUP_METADATA_MISSING`, `GROUP_METADATA_CORRUPT`, `REDIS_UNAVAILABLE`.
    pub async fn group(&self, group: &GroupKey) -> Result<Group, CoordinatorError> {
        reads::group(&self.services, group).await
    }

    /// As [`Coordinator::group`], with what is to be known about the record's instants.
    ///
    /// # Errors
    /// As [`Coordinator::group`].
    pub async fn snapshot(&self, group: &GroupKey) -> Result<GroupSnapshot, CoordinatorError> {
        reads::snapshot(&self.services, group).await
    }

    /// As [`Coordinator::group`], at a glance; a missing or unreadable record is shown as unhealthy.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`, `REDIS_UNAVAILABLE`.
    pub async fn group_summary(&self, group: &GroupKey) -> Result<GroupResponse, CoordinatorError> {
        reads::group_summary(&self.services, group).await
    }

    /// Every group of the index.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn groups(&self) -> Result<GroupList, CoordinatorError> {
        listing::groups(&self.services).await
    }

    /// Every group that has, or should have, a record, with the record.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn overviews(&self) -> Result<Vec<GroupOverview>, CoordinatorError> {
        listing::overviews(&self.services).await
    }

    /// Every group that the index names and that has a record, or had one: names without a look at the records where the
    /// names alone say whose a key is. `known`: what earlier calls found, by entry of the index; brought up to date.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn refresh_group_names(
        &self,
        known: &mut BTreeMap<String, GroupKey>,
    ) -> Result<(), CoordinatorError> {
        listing::refresh_names(&self.services, known).await
    }

    /// For each of the groups the oldest `limit` entries of its history above the id beside it, oldest first.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn history_since(
        &self,
        groups: &[(GroupKey, EntryId)],
        limit: usize,
    ) -> Result<Vec<Vec<HistoryEntry>>, CoordinatorError> {
        reads::history_since(&self.services, groups, limit).await
    }

    /// When a group was deleted; `None`: it was not, as far as the store knows.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn deleted_at(&self, group: &GroupKey) -> Result<Option<Timestamp>, CoordinatorError> {
        reads::deleted_at(&self.services, group).await
    }

    /// The store's clock.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn store_time(&self) -> Result<Timestamp, CoordinatorError> {
        let failed = |error| CoordinatorError::store_logged(&error, "ask for the time", "");
        self.services.store.ping().await.map_err(failed)
    }

    /// What a group's producers are told (protocol 7), read from the store after the call.
    ///
    /// # Errors
    /// As [`Coordinator::group`]; `COORDINATOR_STATE_MUTEX_UNAVAILABLE` while the group is being created.
    pub async fn routing(&self, group: &GroupKey) -> Result<ProducerRouting, CoordinatorError> {
        reads::routing(&self.services, group).await
    }

    /// What the group's actor in this process is doing.
    ///
    /// # Errors
    /// As [`Coordinator::group`] when there is no actor and no such group.
    pub async fn actor(&self, group: &GroupKey) -> Result<ActorStatus, CoordinatorError> {
        let instance_id = &self.services.settings.instance_id;
        if let Some(handle) = self.services.registry.get(group) {
            return Ok(handle.status.status(group, instance_id, handle.inbox.depth()));
        }
        match reads::presence(&self.services, group).await? {
            Presence::Healthy(..) => Ok(ActorStatus::not_running(group, instance_id)),
            Presence::Unhealthy(error) => Ok(ActorStatus {
                error_code: Some(error.code),
                message: Some(error.message),
                ..ActorStatus::not_running(group, instance_id)
            }),
            Presence::Absent(_) => Err(CoordinatorError::not_found(group)),
        }
    }

    /// Whether termination has begun.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        self.services.shutdown.is_terminating()
    }

    /// Resolves once it [is terminating](Coordinator::is_terminating).
    pub async fn terminating(&self) {
        self.services.shutdown.closed().await;
    }

    /// `Ok` when work can be taken: not terminating, and the store answered a ping at most 500 ms ago.
    ///
    /// # Errors
    /// `COORDINATOR_TERMINATING`, `REDIS_UNAVAILABLE`.
    pub async fn ready(&self) -> Result<(), CoordinatorError> {
        if self.is_terminating() {
            return Err(CoordinatorError::terminating());
        }
        self.cached_ping().await.map_err(|error| CoordinatorError::store(&error))
    }

    /// What a ping came to at most 500 ms ago.
    async fn cached_ping(&self) -> Result<(), StoreError> {
        let mut cached = self.ping.lock().await;
        if let Some(ping) = &*cached
            && ping.at.elapsed() < PING_CACHE_TTL
        {
            return ping.result.clone();
        }
        let result = self.services.store.ping().await.map(|_| ());
        if let Err(error) = &result {
            tracing::debug!(%error, "the store does not answer a ping");
        }
        *cached = Some(Ping { at: Instant::now(), result: result.clone() });
        result
    }

    /// Enters terminating mode at once (protocol 9): new mutations and heartbeats are refused, so are queued
    /// ones that have not begun; running turns go on to their end; ticks stop.
    pub fn begin_termination(&self) {
        if !self.services.shutdown.close() {
            return;
        }
        meter::terminating();
        tracing::info!("terminating: running turns finish, nothing new begins");
        self.services.supervisor.stop();
        self.services.resharding.stop();
        for handle in self.services.registry.handles() {
            handle.inbox.request_tick();
        }
    }

    /// Resolves when every actor has finished its running turn and stopped, and every creation under way has
    /// ended.
    ///
    /// # Errors
    /// The number that has not stopped within `timeout`.
    pub async fn stopped(&self, timeout: Duration) -> Result<(), usize> {
        self.services.shutdown.stopped(timeout).await
    }

    /// The shard count of a stream that is created without one, and the largest that it may get.
    #[must_use]
    pub fn shard_counts(&self) -> (u32, u32) {
        (self.services.settings.default_shard_count, self.services.settings.max_shard_count)
    }

    /// `redis` or `memory`.
    #[must_use]
    pub fn store_kind(&self) -> &'static str {
        self.services.store.kind()
    }

    pub(crate) fn services(&self) -> &Arc<Services> {
        &self.services
    }
}
