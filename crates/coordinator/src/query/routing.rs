//! Producer routing, which belongs to the stream (protocol: "Producer routing").
//!
//! Every request reads the routing state of each group of the stream. Only the names of those
//! groups come from a cache.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use moka::future::Cache;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::catalog::{Catalog, Presence};
use rsc_actors::storage::{Storage, index};
use rsc_group_core::resize::stream_routing;
use rsc_group_core::{MAX_INDEX_AGE, RoutingState, lifecycle};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{ReadResult, StoreError, confirmed};
use tokio::time::Instant;

use crate::stream::groups::candidates_in;

const MIGRATION_IDLE_TTL: Duration = Duration::from_mins(10);

/// Tells producers which shards to publish to.
pub struct Routing {
    storage: Arc<Storage>,
    catalog: Arc<Catalog>,
    /// When a routing request first saw each running migration or rollback.
    migrations: Cache<CountChange, Instant>,
}

/// A migration or its rollback. Each changes the shard count once.
#[derive(PartialEq, Eq, Hash)]
struct CountChange {
    stream_prefix: String,
    resharding_id: String,
    is_rollback: bool,
}

impl Routing {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        let migrations = Cache::builder().time_to_idle(MIGRATION_IDLE_TTL).build();
        Routing { storage: Arc::clone(&catalog.storage), catalog, migrations }
    }

    /// Reads a stream's current routing from the store (protocol: "Producer routing").
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, `REDIS_UNAVAILABLE`, `GROUP_NOT_READY` while the
    /// stream is being created, or a metadata error if none of its groups is usable.
    pub async fn of_stream(&self, prefix: &str) -> Result<ProducerRouting> {
        self.once_replicated(|| self.read_stream(prefix)).await
    }

    /// Like [`Self::of_stream`], for a producer that names a group.
    ///
    /// # Errors
    /// Also fails if that group's metadata is unusable. An unknown stream is `GROUP_NOT_FOUND`.
    pub async fn through_group(&self, key: &GroupKey) -> Result<ProducerRouting> {
        self.once_replicated(|| self.read_through_group(key)).await
    }

    /// Returns the result of `read`, unless a failover could undo its layout.
    ///
    /// A layout is fenced only after the replicas have confirmed it, so most requests do not wait for them.
    async fn once_replicated<F: Future<Output = Result<ProducerRouting>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<ProducerRouting> {
        let routing = read().await?;
        let has_replicas = routing.wait_replicas > 0 || !routing.replicated_masters.is_empty();
        if routing.fenced || !has_replicas {
            return Ok(routing);
        }
        Box::pin(confirmed(read())).await
    }

    async fn read_stream(&self, prefix: &str) -> Result<ProducerRouting> {
        let mut routing =
            self.read(prefix, None).await?.ok_or_else(|| CoordinatorError::no_stream(prefix))?;
        // Versions of different groups are unrelated, and other implementations store no token.
        routing.metadata_token = format!("{}:{}", routing.consumer_group, routing.metadata_token);
        Ok(routing)
    }

    async fn read_through_group(&self, key: &GroupKey) -> Result<ProducerRouting> {
        let failed = |error| CoordinatorError::store_logged(&error, "read a group", &key.hash_tag());
        let named = match self.storage.store.read_routing(key).await.map_err(failed)? {
            Some(state) if state.belongs_to(key) => Some(state),
            _ => match self.catalog.presence(key).await? {
                Presence::Healthy { group, .. } => Some(group.routing_state()),
                Presence::Unhealthy(error) => return Err(error),
                Presence::Absent(_) => None,
            },
        };
        let (metadata_version, metadata_token) = match &named {
            Some(state) => (state.metadata_version, state.metadata_token.clone()),
            None => {
                // Use the clock of the server on which the group would be recreated.
                let (ReadResult::Metadata { now, .. }
                | ReadResult::Missing { now, .. }
                | ReadResult::WrongType { now, .. }) = self.storage.store.read(key).await.map_err(failed)?;
                let version = lifecycle::absent_group_version(now);
                // A token per version lets producers accept it even after a backward clock jump.
                (version, format!("absent-{version}"))
            }
        };
        let routing = self.read(key.stream_prefix(), named).await?;
        let routing = routing.ok_or_else(|| CoordinatorError::not_found(key))?;
        let consumer_group = key.consumer_group().to_owned();
        Ok(ProducerRouting { consumer_group, metadata_version, metadata_token, ..routing })
    }

    /// Reads the groups other than `known`, and returns `None` if the stream has no groups.
    ///
    /// The cached index may lack a new group. That group has the same count as the others until a
    /// migration or rollback is stored in all of them, and no group is created until that has changed
    /// the count. The index must therefore be newer than either, and current if no known group is usable.
    async fn read(&self, prefix: &str, known: Option<RoutingState>) -> Result<Option<ProducerRouting>> {
        let arrived_at = Instant::now();
        let mut max_age = MAX_INDEX_AGE;
        loop {
            let found = read_groups(&self.catalog, prefix, known.as_ref(), max_age).await;
            let StreamGroups { groups, problem, listed_at } = found
                .map_err(|error| CoordinatorError::store_logged(&error, "read a stream's groups", prefix))?;
            let routing = stream_routing(&groups, self.storage.settings.timing.routing_cache_ttl_ms);
            // The index must have been read no earlier than this.
            let mut required = if routing.is_some() { listed_at } else { arrived_at };
            for group in &groups {
                let Some(resharding_id) = group.active_resharding_id.clone() else { continue };
                let change = CountChange {
                    stream_prefix: prefix.to_owned(),
                    resharding_id,
                    is_rollback: group.is_rolling_back,
                };
                let first_seen = self.migrations.get_with(change, async { Instant::now() });
                required = required.max(first_seen.await);
            }
            if required > listed_at {
                max_age = required.elapsed();
                continue;
            }
            match routing {
                Some(routing) => {
                    let wait_replicas = self.storage.settings.wait_replicas;
                    let deployment = self.storage.settings.deployment.clone();
                    let replicated_masters = self.storage.store.replicated_masters();
                    return Ok(Some(ProducerRouting {
                        wait_replicas,
                        replicated_masters,
                        deployment,
                        ..routing
                    }));
                }
                None if groups.is_empty() => return problem.map_or(Ok(None), Err),
                None => {
                    let message = format!("the shards of stream {prefix} are still being created");
                    return Err(CoordinatorError::new(ErrorCode::GroupNotReady, message).with_retry_hint());
                }
            }
        }
    }
}

struct StreamGroups {
    groups: Vec<RoutingState>,
    /// Why the index or another group is unusable.
    problem: Option<CoordinatorError>,
    /// When the index was read.
    listed_at: Instant,
}

/// Reads the stream's groups according to an index that is at most `max_age` old.
///
/// A damaged index or group does not stop publishing while another group is usable. It does stop
/// resizes, so the routing cannot become stale unnoticed.
async fn read_groups(
    catalog: &Catalog,
    prefix: &str,
    known: Option<&RoutingState>,
    max_age: Duration,
) -> Result<StreamGroups, StoreError> {
    let (indexed, listed_at, mut problem) = match catalog.index.read(max_age).await {
        Ok(index) => (index.candidates_of(prefix), index.read_at, None),
        Err(error @ StoreError::WrongType(_)) => {
            (Vec::new(), Instant::now(), Some(CoordinatorError::store(&error)))
        }
        Err(error) => return Err(error),
    };
    let mut keys = candidates_in(catalog, indexed, prefix);
    keys.retain(|candidates| known.is_none_or(|state| !candidates.iter().any(|key| state.belongs_to(key))));
    let mut groups = Vec::from_iter(known.cloned());
    let reads = keys.into_iter().map(|candidates| read_group(&catalog.storage, prefix, candidates));
    for found in try_join_all(reads).await? {
        match found {
            Ok(group) => groups.extend(group),
            Err(error) => problem = Some(error),
        }
    }
    Ok(StreamGroups { groups, problem, listed_at })
}

/// Returns the state of an index entry's group if it belongs to the stream, or why it is unusable.
async fn read_group(
    storage: &Storage,
    prefix: &str,
    candidates: Vec<GroupKey>,
) -> Result<Result<Option<RoutingState>>, StoreError> {
    if let Some(first) = candidates.first()
        && let Some(state) = storage.store.read_routing(first).await?
        && candidates.iter().any(|key| state.belongs_to(key))
    {
        return Ok(Ok((state.stream_prefix == prefix).then_some(state)));
    }
    let group = index::resolve(storage, candidates).await?.into_group_of(prefix);
    Ok(group.map(|group| group.map(|group| group.routing_state())))
}
