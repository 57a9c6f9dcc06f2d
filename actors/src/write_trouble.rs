//! A Redis that answers and takes no writes: reads show nothing of it, so that it has to be remembered for people.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rsc_protocol::GroupKey;
use rsc_store::StoreError;

/// What the last commits were refused with, and when.
#[derive(Debug, Default)]
pub(crate) struct WriteErrorTracker(Mutex<BTreeMap<Scope, WriteError>>);

/// Who was refused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// The servers were asked, and none takes writes.
    Global,
    /// No group's in particular: the index could not be read.
    Index,
    /// A turn of this group.
    Group(GroupKey),
}

#[derive(Debug)]
struct WriteError {
    at: Instant,
    message: String,
    /// It is about one key, of which nothing that is tried on others tells.
    is_key_specific: bool,
}

impl WriteErrorTracker {
    /// Something was refused. Only what Redis itself said counts: that it is away shows elsewhere.
    pub(crate) fn track(&self, scope: Scope, error: &StoreError) {
        if matches!(error, StoreError::Rejected(_) | StoreError::WrongType(_) | StoreError::Misconfigured(_))
        {
            let is_key_specific = matches!(error, StoreError::WrongType(_));
            self.insert(scope, error.to_string(), is_key_specific);
        }
    }

    /// The servers were asked: with this they refuse everybody's writes; `None`: they do not.
    pub(crate) fn set_global(&self, message: Option<&String>) {
        match message {
            Some(message) => self.insert(Scope::Global, message.clone(), false),
            None => drop(self.all().remove(&Scope::Global)),
        }
    }

    fn insert(&self, scope: Scope, message: String, is_key_specific: bool) {
        self.all().insert(scope, WriteError { at: Instant::now(), message, is_key_specific });
    }

    /// A commit of this group was applied.
    pub(crate) fn clear(&self, group: &GroupKey) {
        // Nearly always there is nothing.
        self.all().retain(|scope, _| matches!(scope, Scope::Group(other) if other != group));
    }

    /// At `looked` the user was found to have all rights, and every server to take writes: a refusal from before that is history.
    pub(crate) fn clear_before(&self, checked_at: Instant) {
        self.all().retain(|_, error| error.at >= checked_at || error.is_key_specific);
    }

    /// The last refusal, if it is no older than `age`.
    pub(crate) fn recent(&self, max_age: Duration) -> Option<String> {
        let all = self.all();
        let recent = all.values().filter(|error| error.at.elapsed() <= max_age);
        recent.max_by_key(|error| error.at).map(|error| error.message.clone())
    }

    /// Why nothing of this group can be written, as far as no more than `age` ago.
    pub(crate) fn for_group(&self, group: &GroupKey, max_age: Duration) -> Option<String> {
        self.get(&Scope::Global, max_age).or_else(|| self.get(&Scope::Group(group.clone()), max_age))
    }

    /// The last refusal of these, if it is no older than `age`.
    pub(crate) fn get(&self, scope: &Scope, max_age: Duration) -> Option<String> {
        let all = self.all();
        all.get(scope).filter(|error| error.at.elapsed() <= max_age).map(|error| error.message.clone())
    }

    fn all(&self) -> std::sync::MutexGuard<'_, BTreeMap<Scope, WriteError>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
