//! Starts the actors and connects the handles to them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::runtime::{Flow, Jobs, Overload, Threads};
use rsc_actors::{Actors, CoordinatorSettings, Request, Response, TestHooks};
use rsc_group_core::Command;
use rsc_protocol::problems::Problem;
use rsc_protocol::{GroupKey, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse};
use rsc_store::GroupStore;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::admin::task::AdminTasks;
use crate::data::DataOperations;
use crate::data::dead_letters::headroom::Headroom;
use crate::data::retention::holders::HeldRetention;
use crate::data::retention::trim_pass::TrimProgress;
use crate::data::worker::RetentionWorker;
use crate::groups::GroupAdmin;
use crate::groups::durability::{self, DataRisk};
use crate::health::Health;
use crate::memory::Memory;
use crate::memory::check::MemoryCheck;
use crate::memory::poll::MemoryPoll;
use crate::memory::problems::lost_writes_problem;
use crate::monitoring::diagnostics::Diagnosis;
use crate::monitoring::lag::sampler::{Sampler, Sampling};
use crate::query::Queries;
use crate::query::health::HealthScan;
use crate::query::routing::Routing;
use crate::query::streams::StreamReader;
use crate::resize::Resizes;
use crate::resize::drain::DrainChecker;
use crate::resize::fence_check::FenceCheck;
use crate::resize::status::SiblingCache;
use crate::resize::watcher::Watches;
use crate::stream::stream_lock::StreamLocks;
use crate::will::EndedProcesses;

/// How long a request waits for the samples of idle streams.
const MAX_REFRESH_WAIT: Duration = Duration::from_millis(1_500);

/// A handle to the coordinator. Cheap to clone and usable from any thread.
///
/// It serves heartbeats and controls the shutdown. Everything else belongs to one of its handles.
#[derive(Clone)]
pub struct Coordinator {
    pub(crate) actors: Actors,
    groups: Arc<GroupAdmin>,
    resizes: Arc<Resizes>,
    data: Arc<DataOperations>,
    pub(crate) queries: Arc<Queries>,
    reader: Arc<StreamReader>,
    routing: Arc<Routing>,
    pub(crate) sampler: Arc<Sampler>,
    memory: Arc<Memory>,
    health: Arc<Health>,
    pub(crate) ended_processes: Arc<EndedProcesses>,
    #[cfg(test)]
    pub(crate) hooks: Arc<crate::tests::Hooks>,
}

impl std::fmt::Debug for Coordinator {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let instance_id = &self.settings().instance_id;
        formatter.debug_struct("Coordinator").field("instance_id", instance_id).finish_non_exhaustive()
    }
}

impl Coordinator {
    /// Starts the actors on their own threads, and the periodic jobs.
    ///
    /// Must be called inside an actix system that keeps running until [`Coordinator::terminate`]
    /// resolves. The store does not have to be reachable.
    pub fn start(settings: CoordinatorSettings, store: Arc<dyn GroupStore>) -> Coordinator {
        Self::start_with(settings, store, Threads::Dedicated, Jobs::Periodic)
    }

    /// Like [`Self::start`], but lets a test choose the threads, and do without the periodic jobs.
    pub fn start_with(
        settings: CoordinatorSettings,
        store: Arc<dyn GroupStore>,
        threads: Threads,
        jobs: Jobs,
    ) -> Coordinator {
        #[cfg(test)]
        let hooks = Arc::<crate::tests::Hooks>::default();
        #[cfg(test)]
        let actor_hooks: Option<Arc<dyn TestHooks>> = Some(hooks.clone());
        #[cfg(not(test))]
        let actor_hooks: Option<Arc<dyn TestHooks>> = None;

        let (watch_sender, watch_requests) = mpsc::unbounded_channel();
        let actors = Actors::start(settings, store, threads, jobs, watch_sender, actor_hooks);
        let runtime = actors.runtime();
        let catalog = actors.catalog();
        let storage = &catalog.storage;
        let locks = StreamLocks { storage: Arc::clone(storage), runtime: Arc::clone(runtime) };
        let tasks =
            AdminTasks { runtime: Arc::clone(runtime), idle_timeout: storage.settings.admin_idle_timeout() };

        let health = Arc::new(Health::new(Arc::clone(catalog), Arc::clone(runtime)));
        let queries = Arc::new(Queries::new(Arc::clone(catalog), Arc::clone(&health)));
        let reader = Arc::new(StreamReader::new(Arc::clone(catalog)));
        let routing = Arc::new(Routing::new(Arc::clone(catalog)));
        let resizes = Arc::new(Resizes {
            storage: Arc::clone(storage),
            catalog: Arc::clone(catalog),
            actors: actors.clone(),
            runtime: Arc::clone(runtime),
            locks: locks.clone(),
            tasks: tasks.clone(),
            health: Arc::clone(&health),
            drains: DrainChecker::new(Arc::clone(storage)),
            siblings: SiblingCache::default(),
            watches: Watches::default(),
        });
        let memory = Arc::<Memory>::default();
        let sampler = Arc::new(Sampler::new(
            Arc::clone(catalog),
            Arc::clone(&memory),
            Arc::clone(&actors.runtime().overload),
        ));
        let data = Arc::new(DataOperations {
            storage: Arc::clone(storage),
            catalog: Arc::clone(catalog),
            actors: actors.clone(),
            runtime: Arc::clone(runtime),
            locks: locks.clone(),
            tasks: tasks.clone(),
            routing: Arc::clone(&routing),
            retention_changed: Notify::new(),
            held: HeldRetention::default(),
            trim_progress: TrimProgress::default(),
            headroom: Headroom::default(),
        });
        let groups = Arc::new(GroupAdmin {
            storage: Arc::clone(storage),
            catalog: Arc::clone(catalog),
            actors: actors.clone(),
            locks,
            tasks,
            health: Arc::clone(&health),
            reader: Arc::clone(&reader),
            data: Arc::clone(&data),
            sampler: Arc::clone(&sampler),
        });

        runtime.arbiters.spawn(Arc::clone(&resizes).serve(watch_requests));
        let coordinator = Coordinator {
            actors,
            groups,
            resizes,
            data,
            queries,
            reader,
            routing,
            sampler,
            memory,
            health,
            ended_processes: Arc::default(),
            #[cfg(test)]
            hooks,
        };
        if jobs == Jobs::Periodic {
            coordinator.start_jobs();
        }
        coordinator
    }

    /// Starts the periodic jobs that the store and the settings allow. The supervisor starts its own.
    fn start_jobs(&self) {
        let runtime = self.actors.runtime();
        runtime.start_job(HealthScan::new(Arc::clone(&self.queries)));
        let sampler = Arc::clone(&self.sampler);
        runtime.start_job(RetentionWorker::new(Arc::clone(&self.data), move |prefix| {
            sampler.idle_shards(prefix)
        }));
        if self.actors.catalog().storage.store.message_store().is_none() {
            return;
        }
        runtime.start_job(FenceCheck::new(Arc::clone(&self.resizes)));
        let memory_poll = MemoryPoll::new(Arc::clone(&self.data));
        runtime.start_job(self.memory_check(&memory_poll));
        runtime.start_job(memory_poll);
        if !self.settings().lag.sample_interval.is_zero() {
            runtime.start_job(Sampling::new(Arc::clone(&self.sampler)));
        }
    }

    pub(crate) fn memory_check(&self, poll: &MemoryPoll) -> MemoryCheck {
        let diagnosis = Diagnosis { queries: Arc::clone(&self.queries), sampler: Arc::clone(&self.sampler) };
        MemoryCheck::new(Arc::clone(&self.memory), poll, self.sampler.clone(), Arc::new(diagnosis))
    }

    /// Processes a member's heartbeat (protocol: "Heartbeats").
    ///
    /// # Errors
    /// `COORDINATOR_OVERLOADED`, `INVALID_REQUEST` if the request violates the schema, or the reason why
    /// the group cannot be served. Heartbeat statuses such as `FENCED_MEMBER_EPOCH` are responses, not
    /// errors.
    pub async fn heartbeat(
        &self,
        group: &GroupKey,
        path_member_id: &str,
        mut request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse> {
        let received_at = tokio::time::Instant::now();
        let overload = self.overload();
        let is_admitted = match request.member_epoch {
            _ if request.frees_shards() => true,
            HeartbeatEpoch::JOIN => overload.admits(Flow::Joins(group)),
            _ => overload.admits_renewal(group, path_member_id),
        };
        if !is_admitted {
            return Err(CoordinatorError::shed());
        }
        if overload.is_overloaded() {
            request.wait_ms = None;
        }
        resolve_overlap(&mut request);
        request.check().map_err(CoordinatorError::from_validation)?;
        let request = Arc::new(request);
        let command = Command::Heartbeat { path_member_id: path_member_id.to_owned(), request };
        match self.actors.submit(group, Request::Command(command)).await? {
            Response::Heartbeat(mut response) => {
                overload.slow_down(group, &mut response, received_at);
                let wait_replicas = self.settings().wait_replicas;
                let deployment = self.settings().deployment.clone();
                let replicated_masters = self.groups.storage.store.replicated_masters();
                Ok(HeartbeatResponse { wait_replicas, replicated_masters, deployment, ..*response })
            }
            _ => Err(CoordinatorError::internal()),
        }
    }

    /// Returns the time between the heartbeats of `group`.
    pub fn heartbeat_interval(&self, group: &GroupKey) -> Duration {
        self.actors.heartbeat_interval(group)
    }

    /// Returns the handle that decides which requests an overloaded process serves.
    pub fn overload(&self) -> &Arc<Overload> {
        &self.actors.runtime().overload
    }

    /// Returns the handle that creates, changes and deletes groups.
    pub fn groups(&self) -> &Arc<GroupAdmin> {
        &self.groups
    }

    /// Returns the handle that changes a stream's shard count.
    pub fn resizes(&self) -> &Arc<Resizes> {
        &self.resizes
    }

    /// Returns the handle that lists, trims, repairs and deletes streams, and handles dead letters.
    pub fn data(&self) -> &Arc<DataOperations> {
        &self.data
    }

    /// Returns the handle that reads the groups' metadata and health.
    pub fn queries(&self) -> &Queries {
        &self.queries
    }

    /// Returns the handle that reads offsets, messages and histories.
    pub fn reader(&self) -> &StreamReader {
        &self.reader
    }

    /// Returns the handle that tells producers which shards to publish to.
    pub fn routing(&self) -> &Routing {
        &self.routing
    }

    /// Returns the handle that reports lag from memory.
    pub fn lag(&self) -> &Sampler {
        &self.sampler
    }

    /// Returns warnings that Redis has lately lost metadata, or would lose messages in a crash or a restart.
    #[must_use]
    pub fn persistence_problems(&self) -> Vec<Problem> {
        let has_lost_writes = self.actors.catalog().storage.trackers.lost_writes.is_recent();
        let recent_loss = has_lost_writes.then(lost_writes_problem);
        recent_loss.into_iter().chain(self.memory.persistence_problems()).collect()
    }

    /// Returns the handle that reports the memory of Redis.
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Returns the Redis masters that can lose confirmed messages, each with a cause. Does not read Redis.
    ///
    /// Empty if `redis.allow-data-loss` is set.
    #[must_use]
    pub fn data_risks(&self) -> Vec<(String, DataRisk)> {
        durability::data_risks(&self.actors.catalog().storage, &self.memory.nodes())
    }

    /// Brings the lag samples of an idle stream up to date, for someone who is about to look at them.
    ///
    /// This reads Redis once in a sample interval at most, however many ask. If Redis is slow, it returns
    /// early, and the samples give their age.
    pub async fn refresh_lag_of(&self, stream_prefix: &str) {
        if self.sampler.is_outdated(stream_prefix) {
            self.refresh_streams(vec![stream_prefix.to_owned()]).await;
        }
    }

    /// Like [`Self::refresh_lag_of`] for the streams that `includes` accepts, unless they are very many.
    pub async fn refresh_lag(&self, includes: impl Fn(&str) -> bool) {
        let prefixes = self.sampler.outdated_streams(includes);
        if !prefixes.is_empty() {
            self.refresh_streams(prefixes).await;
        }
    }

    async fn refresh_streams(&self, prefixes: Vec<String>) {
        let sampler = Arc::clone(&self.sampler);
        let (finished, receiver) = oneshot::channel();
        // The task outlives a caller that stops waiting, so that the next caller gets its result.
        self.actors.runtime().background.spawn(move || async move {
            sampler.refresh(prefixes).await;
            let _ = finished.send(());
        });
        let _ = tokio::time::timeout(MAX_REFRESH_WAIT, receiver).await;
    }

    /// Returns the handle that reports the state of the store.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Returns the settings in effect.
    pub fn settings(&self) -> &CoordinatorSettings {
        &self.actors.catalog().storage.settings
    }

    /// Registers the current thread as a caller of [`Coordinator::heartbeat`]. See
    /// [`Actors::register_request_thread`].
    pub fn register_request_thread(&self) {
        self.actors.register_request_thread();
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
        self.actors.runtime().background.run(move || task(coordinator)).await
    }

    /// Shuts down gracefully. See [`Actors::terminate`].
    ///
    /// # Errors
    /// Returns the number of group actors and admin operations that are still running after `timeout`.
    pub async fn terminate(&self, timeout: Duration) -> Result<(), usize> {
        self.actors.terminate(timeout).await
    }

    /// Returns whether shutdown has started.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        self.actors.runtime().shutdown.is_terminating()
    }

    /// Resolves when shutdown starts.
    pub async fn terminating(&self) {
        self.actors.runtime().shutdown.terminating().await;
    }
}

/// Keeps one entry for a shard that is both owned and revoking (protocol: "Heartbeat request").
fn resolve_overlap(request: &mut HeartbeatRequest) {
    if request.revoking_shards.is_empty() {
        return;
    }
    if request.member_epoch == HeartbeatEpoch::LEAVE {
        let revoking: HashSet<u32> =
            request.revoking_shards.iter().map(|report| report.shard.shard_index).collect();
        request.owned_shards.retain(|shard| !revoking.contains(&shard.shard_index));
    } else {
        let owned: HashSet<u32> = request.owned_shards.iter().map(|shard| shard.shard_index).collect();
        request.revoking_shards.retain(|report| !owned.contains(&report.shard.shard_index));
    }
}
