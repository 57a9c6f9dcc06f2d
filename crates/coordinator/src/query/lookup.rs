//! Reads the group behind an index entry and caches the result.

use futures_util::{Stream, StreamExt, stream};
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::index::{IndexEntry, resolve};
use rsc_actors::storage::index_cache::Entry;
use rsc_actors::storage::trackers::write_errors::Scope;
use rsc_actors::unhealthy_response;
use rsc_group_core::Group;
use rsc_protocol::GroupKey;
use rsc_store::StoreError;

use super::Queries;
use super::last_reads::{LastRead, Row, Urgency};
use super::views::group_response;
use crate::health::{Health, blocked};

/// Also the most commands of one query that a heartbeat can queue behind in Redis.
pub(super) const MAX_CONCURRENT_READS: usize = 8;

/// Decides whether a caller may see a stream.
pub type StreamFilter<'a> = &'a (dyn Fn(&str) -> bool + Sync);

/// The state of the group behind an index entry.
pub(super) enum EntryState {
    /// The metadata, and an error if the mutex key has the wrong type.
    Group(Box<Group>, Option<CoordinatorError>),
    /// The metadata is corrupt, denied or in a slot that is being moved, or both it and the index entry are
    /// lost.
    Damaged(GroupKey, CoordinatorError),
    /// An index entry without metadata, and the groups that may have lost it.
    Missing(String, Vec<GroupKey>),
    Absent,
}

impl EntryState {
    /// Returns the group's name, if readable metadata confirms it.
    pub(super) fn owner(&self) -> Option<&GroupKey> {
        if let EntryState::Group(group, _) = self { Some(&group.key) } else { None }
    }

    /// Converts to a list item. A group that cannot be written is unhealthy.
    pub(super) async fn into_row(mut self, health: &Health) -> Option<Row> {
        if let EntryState::Group(group, blocked) = &mut self {
            *blocked = blocked::write_blocker(health, &group.key, blocked.take()).await;
        }
        self.row()
    }

    fn row(&self) -> Option<Row> {
        Some(match self {
            EntryState::Group(group, blocked) => Row::Group(Box::new(group_response(group, blocked.clone()))),
            EntryState::Damaged(group, error) => Row::Group(Box::new(unhealthy_response(group, None, error))),
            EntryState::Missing(key, _) => Row::Missing(key.clone()),
            EntryState::Absent => return None,
        })
    }

    fn last_read(&self) -> LastRead {
        let EntryState::Group(group, blocked) = self else {
            return self.row().map_or(LastRead::Absent, LastRead::Damaged);
        };
        let problem = if blocked.is_some() { self.row() } else { None };
        let urgency = if problem.is_some() { Urgency::Unhealthy } else { Urgency::of(group) };
        LastRead::Group { key: group.key.clone(), urgency, problem }
    }
}

/// Returns whether a caller may see `entry`, whose metadata names `owner`.
///
/// Without an owner, the caller must be allowed to see every stream that the entry may belong to.
pub(super) fn is_visible(entry: &Entry, owner: Option<&GroupKey>, allows: StreamFilter<'_>) -> bool {
    match owner {
        Some(owner) => allows(owner.stream_prefix()),
        // No stream has an empty name, so only a filter that allows all streams accepts it.
        None if entry.candidates.is_empty() => allows(""),
        None => entry.candidates.iter().all(|group| allows(group.stream_prefix())),
    }
}

/// Returns whether [`is_visible`] can be true once `entry` has been read.
pub(super) fn may_be_visible(entry: &Entry, allows: StreamFilter<'_>) -> bool {
    entry.candidates.iter().any(|group| allows(group.stream_prefix())) || allows("")
}

pub(super) fn store_error(storage: &Storage, error: StoreError) -> CoordinatorError {
    if matches!(error, StoreError::Rejected(_)) {
        // The returned error omits Redis's message and refers to the health endpoint for it.
        storage.trackers.write_errors.track(Scope::Index, &error);
    }
    CoordinatorError::store_logged(&error, "list the groups", "")
}

/// Reads `entries` a few at a time and yields them in order.
pub(super) fn lookup_all<'a>(
    queries: &'a Queries,
    entries: impl IntoIterator<Item = &'a Entry>,
) -> impl Stream<Item = Result<(&'a Entry, EntryState)>> {
    let read = move |entry| async move {
        Ok((entry, lookup(queries, entry).await.map_err(|error| store_error(&queries.storage, error))?))
    };
    stream::iter(entries).map(read).buffered(MAX_CONCURRENT_READS)
}

pub(super) async fn lookup(queries: &Queries, entry: &Entry) -> Result<EntryState, StoreError> {
    let found = read(&queries.catalog, entry).await;
    let last_read = found.as_ref().map_or(LastRead::Unreadable, EntryState::last_read);
    queries.last_reads.lock().insert(entry.position.clone(), last_read);
    found
}

async fn read(catalog: &Catalog, entry: &Entry) -> Result<EntryState, StoreError> {
    let existed = |group: &GroupKey| catalog.registry.is_known_to_exist(group);
    if entry.key.is_none() && !entry.candidates.iter().any(existed) {
        return Ok(EntryState::Absent);
    }
    let resolved = match resolve(&catalog.storage, entry.candidates.clone()).await {
        Ok(resolved) => resolved,
        Err(error) => {
            // An interrupted reshard or an ACL can stop only some groups, so the others are still listed.
            let group = entry.candidates.iter().find(|group| existed(group)).or(entry.candidates.first());
            return match group {
                Some(group) if error.is_slot_moving() || error.is_permission_denied() => {
                    Ok(EntryState::Damaged(group.clone(), CoordinatorError::store(&error)))
                }
                _ => Err(error),
            };
        }
    };
    let mut lost = match resolved {
        IndexEntry::Group { group, loaded, invalid_mutex } => {
            let blocked = invalid_mutex.map(|found| CoordinatorError::invalid_mutex(&group, &found));
            return Ok(EntryState::Group(Box::new(loaded.group), blocked));
        }
        IndexEntry::Corrupt { group, cause } => {
            let error = CoordinatorError::corrupt(&group, cause);
            return Ok(EntryState::Damaged(group, error));
        }
        IndexEntry::Missing { candidates } => candidates,
        IndexEntry::InvalidKey => entry.candidates.iter().filter(|group| existed(group)).cloned().collect(),
        IndexEntry::Deleted { .. } => Vec::new(),
    };
    // If no candidate is known to have existed, as after a restart, report all of them rather than
    // hide the loss.
    if lost.iter().any(existed) {
        lost.retain(existed);
    }
    // The group may have been deleted since the index was read.
    if let Some(key) = &entry.key {
        let is_still_indexed = match entry.candidates.first() {
            Some(group) => catalog.storage.store.index_contains(group).await?,
            None => true,
        };
        if is_still_indexed {
            return Ok(EntryState::Missing(key.clone(), lost));
        }
    }
    Ok(match lost.first() {
        Some(group) if existed(group) => EntryState::Damaged(group.clone(), CoordinatorError::missing(group)),
        _ => EntryState::Absent,
    })
}
