//! Remembers recent write errors, since reads cannot reveal that Redis is rejecting writes.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::GroupKey;
use rsc_store::StoreError;
use tokio::time::Instant;

/// The latest write error in each scope.
#[derive(Debug, Default)]
pub struct WriteErrorTracker(Mutex<BTreeMap<Scope, WriteError>>);

/// The writes that an error affects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// An access check found that every server rejects writes.
    Global,
    /// Redis rejected a read of the group index.
    Index,
    /// Redis rejected a transaction of this group.
    Group(GroupKey),
}

#[derive(Debug)]
struct WriteError {
    at: Instant,
    cause: StoreError,
}

impl WriteError {
    /// Returns whether the error concerns one key, so that a successful access check does not clear it.
    fn is_key_specific(&self) -> bool {
        matches!(self.cause, StoreError::WrongType(_))
    }
}

impl WriteErrorTracker {
    /// Tracks an error reply. Connection failures are ignored; the readiness check reports them.
    pub fn track(&self, scope: Scope, error: &StoreError) {
        if matches!(error, StoreError::Rejected(_) | StoreError::WrongType(_) | StoreError::Misconfigured(_))
        {
            self.insert(scope, error);
        }
    }

    /// Sets or clears the error that affects all writes.
    pub fn set_global(&self, error: Option<&StoreError>) {
        match error {
            Some(error) => self.insert(Scope::Global, error),
            None => drop(self.0.lock().remove(&Scope::Global)),
        }
    }

    fn insert(&self, scope: Scope, cause: &StoreError) {
        self.0.lock().insert(scope, WriteError { at: Instant::now(), cause: cause.clone() });
    }

    /// Clears the group's error and the global and index errors after a successful commit.
    pub(crate) fn clear(&self, group: &GroupKey) {
        self.0.lock().retain(|scope, _| match scope {
            Scope::Group(other) => other != group,
            Scope::Global | Scope::Index => false,
        });
    }

    /// Clears errors that predate a successful access check.
    pub fn clear_before(&self, checked_at: Instant) {
        self.0.lock().retain(|_, error| error.at >= checked_at || error.is_key_specific());
    }

    /// Returns the latest error in any scope, if it is within `max_age`.
    pub fn recent(&self, max_age: Duration) -> Option<String> {
        let all = self.0.lock();
        let recent = all.values().filter(|error| error.at.elapsed() <= max_age);
        recent.max_by_key(|error| error.at).map(|error| error.cause.to_string())
    }

    /// Returns the error that blocks writes to `group`, if it is within `max_age`.
    pub fn for_group(&self, group: &GroupKey, max_age: Duration) -> Option<StoreError> {
        self.get(&Scope::Global, max_age).or_else(|| self.get(&Scope::Group(group.clone()), max_age))
    }

    /// Returns the error in `scope`, if it is within `max_age`.
    pub fn get(&self, scope: &Scope, max_age: Duration) -> Option<StoreError> {
        let all = self.0.lock();
        all.get(scope).filter(|error| error.at.elapsed() <= max_age).map(|error| error.cause.clone())
    }
}
