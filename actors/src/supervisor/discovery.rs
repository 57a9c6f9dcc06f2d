//! Follows the groups that peers create, change and delete.
//!
//! If a peer dies, this instance must expire its members and finish its resizes, even though it
//! may never receive a request for those groups.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rsc_group_core::LoadError;
use rsc_protocol::GroupKey;
use rsc_store::{ReadResult, StoreError};
use tokio::time::Instant;

use super::spawn::ensure_actor;
use crate::group::grace::version_poll_interval;
use crate::group::shared::Shared;
use crate::metrics;
use crate::runtime::Job;
use crate::storage::index::{self, IndexEntry};
use crate::storage::index_cache::Entry;

const MAX_CONCURRENT_READS: usize = 8;
/// Groups with members are polled more often anyway, so this delays only those without.
const MAX_POLLS_PER_REFRESH: usize = 2_000;

/// Starts an actor for every group in the index, and repairs the index.
pub(super) struct IndexRefresh {
    shared: Arc<Shared>,
    passes: usize,
}

impl IndexRefresh {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        IndexRefresh { shared, passes: 0 }
    }
}

impl Job for IndexRefresh {
    const NAME: &'static str = "index_refresh";
    const RUNS_AT_START: bool = true;

    async fn run_once(&mut self) {
        let turn = self.passes;
        self.passes = self.passes.wrapping_add(1);
        let result = refresh_index(&self.shared, turn).await;
        metrics::index_refreshed(result.is_ok());
        if let Err(error) = result {
            tracing::warn!(%error, "failed to read the group index");
        }
    }

    async fn wait(&self, _: Duration) {
        tokio::time::sleep(self.shared.storage.settings.index_refresh_interval).await;
    }
}

/// Notices when a peer changes a group that has members, or when Redis loses its writes.
pub(super) struct VersionPoll {
    pub(super) shared: Arc<Shared>,
}

impl Job for VersionPoll {
    const NAME: &'static str = "version_poll";

    async fn run_once(&mut self) {
        poll_active_groups(&self.shared).await;
    }

    async fn wait(&self, _: Duration) {
        tokio::time::sleep(version_poll_interval(self.shared.storage.settings.shortest_lease())).await;
    }
}

/// Reconciles the registry with the group index, then polls the versions of indexed groups.
///
/// `turn` counts the refreshes. Beyond [`MAX_POLLS_PER_REFRESH`] groups, they are polled in turns.
async fn refresh_index(shared: &Arc<Shared>, turn: usize) -> Result<(), StoreError> {
    let registry = &shared.registry;
    let index = shared.catalog.index.read(Duration::ZERO).await?;
    let (indexed, unindexed): (Vec<&Entry>, Vec<&Entry>) =
        index.entries.iter().partition(|entry| entry.key.is_some());
    let has_actor = |entry: &Entry| entry.candidates.iter().any(|group| registry.contains(group));
    let new_entries = indexed.iter().filter(|entry| !has_actor(entry));
    run_all(new_entries.map(|entry| discover(shared, entry))).await;

    let unindexed_groups = unindexed.iter().flat_map(|entry| &entry.candidates);
    run_all(unindexed_groups.map(|group| check_unindexed(shared, group))).await;

    let turns = indexed.len().div_ceil(MAX_POLLS_PER_REFRESH).max(1);
    let indexed_groups = indexed.iter().skip(turn % turns).step_by(turns).flat_map(|entry| &entry.candidates);
    run_all(indexed_groups.map(|group| poll_version(shared, group))).await;
    Ok(())
}

/// Polls the version of every group that had members after its last transaction.
///
/// This runs often enough for the shortest lease, so it skips groups that can wait for the next run.
async fn poll_active_groups(shared: &Shared) {
    let mut groups = shared.registry.groups();
    let settings = &shared.storage.settings;
    let now = Instant::now();
    let next_run = now + version_poll_interval(settings.shortest_lease());
    groups.retain(|group| {
        let Some(handle) = shared.registry.get(group) else { return false };
        let mut stats = handle.status.stats();
        if !stats.has_members {
            return false;
        }
        let interval = version_poll_interval(stats.own_lease.unwrap_or(settings.lease()));
        let last_poll = *stats.version_checked_at.get_or_insert(now);
        let is_due = last_poll + interval <= next_run;
        if is_due {
            stats.version_checked_at = Some(now);
        }
        is_due
    });
    run_all(groups.iter().map(|group| poll_version(shared, group))).await;
}

async fn run_all(reads: impl Iterator<Item = impl Future<Output = ()>>) {
    stream::iter(reads).for_each_concurrent(MAX_CONCURRENT_READS, |read| read).await;
}

/// Wakes the actor if the stored metadata changed or regressed.
async fn poll_version(shared: &Shared, group: &GroupKey) {
    let Some(handle) = shared.registry.get(group) else { return };
    if handle.status.stats().in_txn {
        return;
    }
    let polled_at = Instant::now();
    let stored = match shared.storage.store.read_version(group).await {
        Ok(Some(stored)) => stored,
        // The next request reports missing or corrupt metadata.
        Ok(None) => return,
        Err(error) => return tracing::debug!(%group, %error, "failed to poll group version"),
    };
    let must_reload = handle.status.stats().on_polled(polled_at, stored);
    if must_reload {
        handle.inbox.request_tick();
    }
}

/// Handles an index entry that has no actor.
async fn discover(shared: &Arc<Shared>, entry: &Entry) {
    if shared.runtime.shutdown.is_terminating() {
        return;
    }
    match index::resolve(&shared.storage, entry.candidates.clone()).await {
        Ok(IndexEntry::Group { group, .. }) => {
            tracing::info!(%group, "found a group in the index");
            ensure_actor(shared, &group).inbox.request_tick();
        }
        Ok(IndexEntry::Deleted { group }) => {
            tracing::info!(%group, "removing a deleted group from the index");
            index::remove(&shared.storage, &group).await;
        }
        Ok(IndexEntry::Corrupt { .. } | IndexEntry::Missing { .. } | IndexEntry::InvalidKey) => {}
        Err(error) => tracing::warn!(entry = entry.key, %error, "failed to resolve index entry"),
    }
}

/// Handles an actor whose group is not in the index: a peer deleted it, or the entry was lost.
///
/// A tick makes the actor of a deleted group stop.
async fn check_unindexed(shared: &Shared, group: &GroupKey) {
    match shared.storage.store.read(group).await {
        Ok(ReadResult::Metadata { fields, .. }) => {
            match rsc_group_core::load(group, &fields, &shared.storage.settings.timing) {
                Ok(_) => match shared.storage.store.index_add(group).await {
                    Ok(()) => tracing::info!(%group, "restored index entry"),
                    Err(error) => tracing::warn!(%group, %error, "failed to restore index entry"),
                },
                Err(LoadError::Collision { .. }) => shared.registry.request_tick(group),
                Err(_) => {}
            }
        }
        Ok(ReadResult::Missing { tombstone: Some(tombstone), .. }) if tombstone.belongs_to(group) => {
            shared.registry.request_tick(group)
        }
        // Without a tombstone this is data loss. The actor stays and fails closed (protocol:
        // "Group lifecycle").
        Ok(ReadResult::Missing { .. } | ReadResult::WrongType { .. }) => {}
        Err(error) => tracing::warn!(%group, %error, "failed to read unindexed group"),
    }
}
