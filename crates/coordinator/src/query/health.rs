//! Health and metrics of all groups, with a bounded number of reads per request.
//!
//! A request reads the groups that most need attention. A background scan finds those groups.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use rsc_actors::ActorStatus;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::runtime::Job;
use rsc_actors::storage::index_cache::Entry;
use rsc_group_core::Group;
use rsc_protocol::problems::Severity;
use rsc_protocol::{ErrorCode, GroupKey};

use super::Queries;
use super::group::GroupSnapshot;
use super::last_reads::{LastRead, Row, Urgency};
use super::list::{GroupList, to_list};
use super::lookup::{
    EntryState, MAX_CONCURRENT_READS, StreamFilter, is_visible, lookup, lookup_all, may_be_visible,
    store_error,
};

/// The most groups that one health check reads.
const MAX_HEALTH_READS: usize = 32;
/// The delay after each batch of the scan, which limits it to 40 groups per second.
const SCAN_DELAY: Duration = Duration::from_millis(25 * MAX_CONCURRENT_READS as u64);

/// A group's stored metadata and the status of its actor in this process.
#[derive(Clone, Debug)]
pub struct GroupOverview {
    /// The group's name.
    pub key: GroupKey,
    /// The metadata, or the reason why it is unusable.
    pub snapshot: Result<GroupSnapshot>,
    /// The actor's status.
    pub actor: ActorStatus,
}

/// The health of the groups that a caller may see.
#[derive(Clone, Debug)]
pub struct GroupHealth {
    /// The number of groups, without index entries that lack metadata.
    pub count: usize,
    /// The unhealthy groups and the index entries that lack metadata.
    pub problems: GroupList,
    /// The groups that this check has read, or that Redis has denied it.
    pub checked: BTreeSet<GroupKey>,
}

/// Returns a sort key that is lowest for the entries that most need attention. `flow` ranks a group by lag.
pub(super) fn attention(
    queries: &Queries,
    entry: &Entry,
    flow: impl Fn(&GroupKey) -> Severity,
) -> (bool, Severity, Urgency) {
    let urgency = urgency(queries, entry);
    let flow = entry.candidates.iter().map(flow).fold(Severity::Info, Severity::min);
    (urgency != Urgency::Unhealthy, flow, urgency)
}

/// Ranks an entry by its last read and the state of its actor.
fn urgency(queries: &Queries, entry: &Entry) -> Urgency {
    // The index refresh starts no actor for missing or corrupt metadata.
    let mut actors = entry.candidates.iter().filter_map(|group| queries.catalog.registry.stats(group));
    let Some(actor) = actors.find(|actor| actor.error.is_none()) else {
        return Urgency::Unhealthy;
    };
    let at_least = if actor.has_members { Urgency::Stable } else { Urgency::Empty };
    match queries.last_reads.lock().get(&entry.position) {
        Some(LastRead::Group { urgency, .. }) => at_least.min(*urgency),
        Some(LastRead::Damaged(_) | LastRead::Unreadable) => Urgency::Unhealthy,
        Some(LastRead::Absent) | None => at_least,
    }
}

impl Queries {
    /// Counts the groups in the streams that `allows` accepts, and reports the unhealthy ones.
    ///
    /// Reads at most 32 groups. The state of the others comes from a background scan.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn health(&self, allows: StreamFilter<'_>) -> Result<GroupHealth> {
        let failed = |error| store_error(&self.storage, error);
        let mut index = self.catalog.index.recent().await.map_err(failed)?;
        if index.entries.len() <= MAX_HEALTH_READS {
            index = self.catalog.index.read(Duration::ZERO).await.map_err(failed)?;
        } else {
            // The check may read nothing else, and must still fail during an outage.
            self.storage.store.ping().await.map_err(failed)?;
        }
        let entries: Vec<&Entry> =
            index.entries.iter().filter(|entry| may_be_visible(entry, allows)).collect();
        let reads_all = entries.len() <= MAX_HEALTH_READS;
        let due =
            entries.iter().copied().filter(|entry| reads_all || urgency(self, entry) == Urgency::Unhealthy);
        let mut lookups = pin!(lookup_all(self, due.take(MAX_HEALTH_READS)));
        let mut checked = BTreeSet::new();
        let mut rows = BTreeMap::new();
        while let Some((entry, found)) = lookups.try_next().await? {
            checked.extend(found.owner().cloned());
            // The caller's access check then names the missing permission.
            if let EntryState::Damaged(group, error) = &found
                && error.code == ErrorCode::RedisCommandDenied
            {
                checked.insert(group.clone());
            }
            rows.insert(&entry.position, found.into_row(&self.health).await);
        }

        let mut count = 0;
        let mut problems = Vec::new();
        let last_reads = self.last_reads.lock();
        for entry in &entries {
            let (owner, last_row) = match last_reads.get(&entry.position) {
                Some(LastRead::Group { key, problem, .. }) => (Some(key), problem.as_ref()),
                Some(LastRead::Damaged(row)) => (None, Some(row)),
                Some(LastRead::Absent) if entry.key.is_none() || rows.contains_key(&entry.position) => {
                    continue;
                }
                Some(LastRead::Absent | LastRead::Unreadable) | None => (None, None),
            };
            if !is_visible(entry, owner, allows) {
                continue;
            }
            let row = match rows.get(&entry.position) {
                Some(read_now) => read_now.as_ref(),
                None => last_row,
            };
            match row {
                Some(missing @ Row::Missing(_)) => problems.push(missing.clone()),
                Some(unhealthy @ Row::Group(group)) if !group.healthy => {
                    count += 1;
                    problems.push(unhealthy.clone());
                }
                Some(Row::Group(_)) | None => count += 1,
            }
        }
        Ok(GroupHealth { count, problems: to_list(problems), checked })
    }

    /// Passes the metadata and actor status of up to `limit` groups to `visit`, those that most
    /// need attention first. `flow` ranks them by lag. Returns the number of groups left out.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn overviews(
        &self,
        limit: usize,
        flow: impl Fn(&GroupKey) -> Severity,
        mut visit: impl FnMut(GroupOverview),
    ) -> Result<usize> {
        let failed = |error| store_error(&self.storage, error);
        let clock = self.storage.store.ping().await.map_err(failed)?;
        let index = self.catalog.index.read(Duration::ZERO).await.map_err(failed)?;
        let mut entries: Vec<&Entry> =
            index.entries.iter().filter(|entry| !entry.candidates.is_empty()).collect();
        entries.dedup_by_key(|entry| &entry.position);
        // Ties keep their order, so that successive scrapes select the same groups.
        entries.sort_by_cached_key(|entry| attention(self, entry, &flow));
        let mut visit = |key: GroupKey, metadata: Result<Group>| {
            let actor = self.catalog.registry.status(&key, &self.storage.settings.instance_id);
            let snapshot = metadata.map(|group| self.snapshot_of(group, clock, None));
            visit(GroupOverview { key, snapshot, actor });
        };
        let omitted = entries.len().saturating_sub(limit);
        let mut lookups = pin!(lookup_all(self, entries.into_iter().take(limit)));
        while let Some((_, found)) = lookups.try_next().await? {
            match found {
                EntryState::Group(group, None) => visit(group.key.clone(), Ok(*group)),
                EntryState::Group(group, Some(blocked)) => visit(group.key, Err(blocked)),
                EntryState::Damaged(key, error) => visit(key, Err(error)),
                EntryState::Missing(_, lost) => {
                    lost.iter().for_each(|key| visit(key.clone(), Err(CoordinatorError::missing(key))));
                }
                EntryState::Absent => {}
            }
        }
        Ok(omitted)
    }
}

/// Reads all groups slowly, unless every health check reads them anyway.
pub(crate) struct HealthScan {
    queries: Arc<Queries>,
}

impl HealthScan {
    pub(crate) fn new(queries: Arc<Queries>) -> Self {
        HealthScan { queries }
    }
}

impl Job for HealthScan {
    const NAME: &'static str = "health_scan";

    async fn run_once(&mut self) {
        let queries = &self.queries;
        let Ok(index) = queries.catalog.index.recent().await else { return };
        queries.last_reads.lock().retain(|position, _| index.contains(position));
        if index.entries.len() <= MAX_HEALTH_READS {
            return;
        }
        for batch in index.entries.chunks(MAX_CONCURRENT_READS) {
            // A failure is stored as the last read, so the next health check repeats the read.
            let _results = join_all(batch.iter().map(|entry| lookup(queries, entry))).await;
            tokio::time::sleep(SCAN_DELAY).await;
        }
    }

    async fn wait(&self, _: Duration) {
        tokio::time::sleep(self.queries.storage.settings.index_refresh_interval).await;
    }
}
