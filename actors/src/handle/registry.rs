//! Maps groups to their actors.

use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use dashmap::mapref::one::RefMut;
use parking_lot::Mutex;
use rsc_protocol::GroupKey;
use tokio::time::Instant;

use super::inbox::Inbox;
use super::status::{ActorStats, ActorStatus, StatusCell};
use crate::metrics;

/// A handle to a group's actor. It stays valid when the actor is restarted.
#[derive(Clone)]
pub(crate) struct GroupHandle {
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) status: Arc<StatusCell>,
    /// The index of the arbiter that runs the actor.
    pub(crate) worker: usize,
    /// Incremented on each restart.
    pub(crate) generation: u64,
}

/// The group actors of this process.
#[derive(Default)]
pub struct Registry {
    actors: DashMap<GroupKey, GroupHandle>,
    /// The keys of `actors` by stream. Changed only while the entry in `actors` is locked.
    streams: DashMap<String, Vec<GroupKey>>,
    changed_at: Mutex<Option<Instant>>,
}

impl Registry {
    pub(crate) fn get(&self, group: &GroupKey) -> Option<GroupHandle> {
        self.actors.get(group).map(|entry| entry.value().clone())
    }

    /// Returns what the group's actor has published, or `None` if the group has no actor.
    pub fn stats(&self, group: &GroupKey) -> Option<ActorStats> {
        self.actors.get(group).map(|handle| handle.status.stats().clone())
    }

    /// Returns the status of the group's actor in the form of the HTTP API.
    pub fn status(&self, group: &GroupKey, instance_id: &str) -> ActorStatus {
        match self.get(group) {
            Some(handle) => handle.status.status(group, instance_id, handle.inbox.depth()),
            None => ActorStatus::not_running(group, instance_id),
        }
    }

    pub(crate) fn contains(&self, group: &GroupKey) -> bool {
        self.actors.contains_key(group)
    }

    /// Returns whether the group's actor has loaded its metadata at least once.
    pub fn is_known_to_exist(&self, group: &GroupKey) -> bool {
        self.actors.get(group).is_some_and(|handle| handle.status.stats().exists)
    }

    /// Returns the groups that have an actor.
    pub fn groups(&self) -> Vec<GroupKey> {
        self.actors.iter().map(|entry| entry.key().clone()).collect()
    }

    /// Returns the groups of one stream that have an actor.
    pub fn groups_of(&self, stream_prefix: &str) -> Vec<GroupKey> {
        self.streams.get(stream_prefix).map(|groups| groups.clone()).unwrap_or_default()
    }

    /// Returns whether another group of the same stream has an actor.
    pub(crate) fn has_sibling(&self, group: &GroupKey) -> bool {
        self.streams
            .get(group.stream_prefix())
            .is_some_and(|groups| groups.iter().any(|other| other != group))
    }

    /// Returns the time since an actor was last added or removed.
    pub(crate) fn unchanged_for(&self) -> Duration {
        self.changed_at.lock().map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Asks the group's actor, if there is one, to run maintenance.
    pub fn request_tick(&self, group: &GroupKey) {
        if let Some(handle) = self.get(group) {
            handle.inbox.request_tick();
        }
    }

    /// Returns the group's handle, calling `start` if there is none or its inbox is closed.
    ///
    /// `start` runs with the entry locked. A concurrent shutdown therefore either finds the new
    /// actor here, or has started before the actor first checks for it.
    pub(crate) fn get_or_start(&self, group: &GroupKey, start: impl FnOnce() -> GroupHandle) -> GroupHandle {
        let handle = match self.actors.entry(group.clone()) {
            Entry::Occupied(entry) if !entry.get().inbox.is_closed() => return entry.get().clone(),
            Entry::Vacant(entry) => {
                self.streams.entry(group.stream_prefix().to_owned()).or_default().push(group.clone());
                entry.insert(start()).clone()
            }
            entry => entry.insert(start()).clone(),
        };
        *self.changed_at.lock() = Some(Instant::now());
        metrics::actors(self.actors.len());
        handle
    }

    /// Locks the group's entry for modification.
    pub(crate) fn get_mut(&self, group: &GroupKey) -> Option<RefMut<'_, GroupKey, GroupHandle>> {
        self.actors.get_mut(group)
    }

    /// Removes the actor that owns `inbox`, unless it has already been replaced.
    pub(crate) fn remove(&self, group: &GroupKey, inbox: &Arc<Inbox>) {
        if let Entry::Occupied(entry) = self.actors.entry(group.clone())
            && Arc::ptr_eq(&entry.get().inbox, inbox)
        {
            self.streams.remove_if_mut(group.stream_prefix(), |_, groups| {
                groups.retain(|other| other != group);
                groups.is_empty()
            });
            entry.remove();
        }
        *self.changed_at.lock() = Some(Instant::now());
        metrics::actors(self.actors.len());
    }
}
