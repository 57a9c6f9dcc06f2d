//! Maps groups to their actors.

use std::sync::Arc;

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use dashmap::mapref::one::RefMut;
use rsc_protocol::GroupKey;

use super::inbox::Inbox;
use super::status::StatusCell;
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
pub(crate) struct Registry {
    actors: DashMap<GroupKey, GroupHandle>,
}

impl Registry {
    pub(crate) fn get(&self, group: &GroupKey) -> Option<GroupHandle> {
        self.actors.get(group).map(|entry| entry.value().clone())
    }

    pub(crate) fn contains(&self, group: &GroupKey) -> bool {
        self.actors.contains_key(group)
    }

    /// Returns whether the group's actor has loaded its metadata at least once.
    pub(crate) fn is_known_to_exist(&self, group: &GroupKey) -> bool {
        self.actors.get(group).is_some_and(|handle| handle.status.stats().exists)
    }

    pub(crate) fn groups(&self) -> Vec<GroupKey> {
        self.actors.iter().map(|entry| entry.key().clone()).collect()
    }

    /// Returns whether another group of the same stream has an actor.
    pub(crate) fn has_sibling(&self, group: &GroupKey) -> bool {
        let is_sibling = |other: &GroupKey| other != group && other.stream_prefix() == group.stream_prefix();
        self.actors.iter().any(|entry| is_sibling(entry.key()))
    }

    /// Asks the group's actor, if there is one, to run maintenance.
    pub(crate) fn request_tick(&self, group: &GroupKey) {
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
            entry => entry.insert(start()).clone(),
        };
        metrics::actors(self.actors.len());
        handle
    }

    /// Locks the group's entry for modification.
    pub(crate) fn get_mut(&self, group: &GroupKey) -> Option<RefMut<'_, GroupKey, GroupHandle>> {
        self.actors.get_mut(group)
    }

    /// Removes the actor that owns `inbox`, unless it has already been replaced.
    pub(crate) fn remove(&self, group: &GroupKey, inbox: &Arc<Inbox>) {
        self.actors.remove_if(group, |_, handle| Arc::ptr_eq(&handle.inbox, inbox));
        metrics::actors(self.actors.len());
    }
}
