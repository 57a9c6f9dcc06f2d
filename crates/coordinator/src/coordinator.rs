//! Starts the actors and connects the handles to them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::runtime::Runtime;
use rsc_actors::{Actors, CoordinatorSettings, Request, Response, TestHooks};
use rsc_core::Command;
use rsc_protocol::{GroupKey, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse};
use rsc_store::GroupStore;
use tokio::sync::{Notify, mpsc};

use crate::admin::task::AdminTasks;
use crate::data::retention_holders::HeldRetention;
use crate::data::{self, DataOperations};
use crate::groups::GroupAdmin;
use crate::health::Health;
use crate::lag::sampler::Sampler;
use crate::query::routing::Routing;
use crate::query::streams::StreamReader;
use crate::query::{self, Queries};
use crate::resize::drain::DrainChecker;
use crate::resize::watcher::Watches;
use crate::resize::{Resizes, fence_check};
use crate::stream::stream_lock::StreamLocks;

/// A handle to the coordinator. Cheap to clone and usable from any thread.
///
/// It serves heartbeats and controls the shutdown. Everything else belongs to one of its handles.
#[derive(Clone)]
pub struct Coordinator {
    pub(crate) actors: Actors,
    groups: Arc<GroupAdmin>,
    resizes: Arc<Resizes>,
    data: Arc<DataOperations>,
    queries: Arc<Queries>,
    reader: Arc<StreamReader>,
    routing: Arc<Routing>,
    sampler: Arc<Sampler>,
    health: Arc<Health>,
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
    /// Starts the actors and the background work.
    ///
    /// Must be called inside an actix system that keeps running until [`Coordinator::stopped`]
    /// resolves. The store does not have to be reachable.
    pub fn start(settings: CoordinatorSettings, store: Arc<dyn GroupStore>) -> Coordinator {
        #[cfg(test)]
        let hooks = Arc::<crate::tests::Hooks>::default();
        #[cfg(test)]
        let actor_hooks: Option<Arc<dyn TestHooks>> = Some(hooks.clone());
        #[cfg(not(test))]
        let actor_hooks: Option<Arc<dyn TestHooks>> = None;

        let (watch_sender, watch_requests) = mpsc::unbounded_channel();
        let actors = Actors::start(settings, store, watch_sender, actor_hooks);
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
            watches: Watches::default(),
        });
        let sampler = Arc::new(Sampler::new(Arc::clone(catalog)));
        let data = Arc::new(DataOperations {
            storage: Arc::clone(storage),
            catalog: Arc::clone(catalog),
            actors: actors.clone(),
            runtime: Arc::clone(runtime),
            locks: locks.clone(),
            tasks: tasks.clone(),
            routing: Arc::clone(&routing),
            retention_changed: Notify::new(),
            skip_copy: tokio::sync::Mutex::default(),
            held: HeldRetention::default(),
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
            health,
            #[cfg(test)]
            hooks,
        };
        coordinator.start_background_work();
        coordinator
    }

    /// Starts the health scan, the lag sampler, the memory and fence checks, and the retention worker.
    fn start_background_work(&self) {
        let runtime = self.actors.runtime();
        let queries = Arc::clone(&self.queries);
        let sampler = Arc::clone(&self.sampler);
        spawn_until_shutdown(runtime, move || async move { query::health::scan(&queries).await });
        spawn_until_shutdown(runtime, move || sampler.run());
        let sampler = Arc::clone(&self.sampler);
        let data = Arc::clone(&self.data);
        spawn_until_shutdown(runtime, move || async move {
            sampler.watch_memory(&data).await;
        });
        let resizes = Arc::clone(&self.resizes);
        spawn_until_shutdown(runtime, move || fence_check::run(resizes));
        let data = Arc::clone(&self.data);
        runtime.background.spawn(move || data::worker::run(data));
        let data = Arc::clone(&self.data);
        runtime.background.spawn(move || data::pressure::run(data));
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
        mut request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse> {
        resolve_overlap(&mut request);
        request.check().map_err(CoordinatorError::from_validation)?;
        let request = Arc::new(request);
        let command = Command::Heartbeat { path_member_id: path_member_id.to_owned(), request };
        match self.actors.submit(group, Request::Command(command)).await? {
            Response::Heartbeat(response) => {
                Ok(HeartbeatResponse { wait_replicas: self.settings().wait_replicas, ..*response })
            }
            _ => Err(CoordinatorError::internal()),
        }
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

    /// Starts a graceful shutdown (protocol: "Shutdown").
    ///
    /// Running transactions finish. New and queued heartbeats and changes are rejected, and
    /// maintenance ticks stop.
    pub fn begin_termination(&self) {
        self.actors.begin_termination();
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

    /// Waits until all actors and admin operations have finished after shutdown started.
    ///
    /// # Errors
    /// Returns the number still running after `timeout`.
    pub async fn stopped(&self, timeout: Duration) -> Result<(), usize> {
        self.actors.runtime().shutdown.stopped(timeout).await
    }
}

/// Runs `task` on the background thread. The shutdown interrupts it anywhere, so it must only read.
fn spawn_until_shutdown<F: Future<Output = ()> + 'static>(
    runtime: &Runtime,
    task: impl FnOnce() -> F + Send + 'static,
) {
    let terminating = runtime.shutdown.terminating();
    runtime.background.spawn(move || async move {
        tokio::select! {
            () = task() => {}
            () = terminating => {}
        }
    });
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
