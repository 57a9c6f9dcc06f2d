//! A model of one group's Redis state: metadata hash, mutex, clock, and a history for rollbacks.

use std::rc::Rc;

use rsc_core::{Group, RawFields, StoreVersion, Write};
use rsc_protocol::Timestamp;

/// Redis time when a run begins.
pub(crate) const EPOCH: i64 = 1_800_000_000_000;

/// One stored state.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) fields: RawFields,
    pub(crate) version: StoreVersion,
    /// The group that was committed, for comparison with what loads.
    pub(crate) group: Group,
}

#[derive(Clone, Debug)]
pub(crate) enum LockResult {
    /// Another token holds the mutex.
    Busy,
    /// The caller's cached version is current.
    Unchanged,
    Loaded(Rc<Snapshot>),
    Missing,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommitResult {
    Applied(StoreVersion),
    /// Nothing was written, for the given reason.
    Conflict(&'static str),
}

#[derive(Debug, Default)]
pub(crate) struct Redis {
    /// `None` if the key does not exist.
    pub(crate) stored: Option<Rc<Snapshot>>,
    /// All previous states, oldest first.
    pub(crate) history: Vec<Rc<Snapshot>>,
    /// The holder's token and the expiry in Redis time.
    mutex: Option<(String, i64)>,
    /// The sum of all clock jumps, in milliseconds.
    pub(crate) clock_offset: i64,
    writes: u64,
}

impl Redis {
    /// Redis time at the simulated instant `at`.
    #[must_use]
    pub(crate) fn time(&self, at: i64) -> i64 {
        EPOCH + at + self.clock_offset
    }

    /// Models the lock-and-load script. The mutex may be taken over from a token in `takeover`.
    pub(crate) fn lock_and_load(
        &mut self,
        at: i64,
        token: &str,
        takeover: &[String],
        cached_version: Option<&StoreVersion>,
        ttl: i64,
        compare_write_id: bool,
    ) -> LockResult {
        let now = self.time(at);
        if let Some((holder, until)) = &self.mutex
            && *until > now
            && !takeover.contains(holder)
        {
            return LockResult::Busy;
        }
        self.mutex = Some((token.to_owned(), now + ttl));
        match &self.stored {
            None => LockResult::Missing,
            Some(snapshot)
                if cached_version
                    .is_some_and(|version| same(version, &snapshot.version, compare_write_id)) =>
            {
                LockResult::Unchanged
            }
            Some(snapshot) => LockResult::Loaded(Rc::clone(snapshot)),
        }
    }

    /// Models the commit script. `decided` is the group from which `write` was derived.
    #[expect(clippy::too_many_arguments, reason = "the script's arguments plus two mutant switches")]
    pub(crate) fn commit(
        &mut self,
        at: i64,
        token: &str,
        expected: &StoreVersion,
        write: &Write,
        decided: &Group,
        compare_write_id: bool,
        checked: bool,
    ) -> CommitResult {
        let now = self.time(at);
        let holds_mutex = self.mutex.as_ref().is_some_and(|(holder, until)| holder == token && *until > now);
        if !holds_mutex && checked {
            return CommitResult::Conflict("mutex lost");
        }
        let Some(before) = self.stored.clone() else {
            self.release(token);
            return CommitResult::Conflict("missing");
        };
        if checked && !same(expected, &before.version, compare_write_id) {
            self.release(token);
            return CommitResult::Conflict("version mismatch");
        }
        let mut fields = before.fields.clone();
        let version = self.write(&mut fields, &before.version, write);
        self.history.push(before);
        self.stored = Some(Rc::new(Snapshot { fields, version: version.clone(), group: decided.clone() }));
        self.release(token);
        CommitResult::Applied(version)
    }

    fn write(&mut self, fields: &mut RawFields, before: &StoreVersion, write: &Write) -> StoreVersion {
        self.writes += 1;
        write.apply(fields, before, &format!("write-{}", self.writes))
    }

    /// Creates the key.
    pub(crate) fn create(&mut self, write: &Write, group: &Group) {
        let mut fields = RawFields::new();
        let version = self.write(&mut fields, &StoreVersion::default(), write);
        self.stored = Some(Rc::new(Snapshot { fields, version, group: group.clone() }));
    }

    /// Releases the mutex if `token` holds it.
    pub(crate) fn release(&mut self, token: &str) {
        if self.mutex.as_ref().is_some_and(|(holder, _)| holder == token) {
            self.mutex = None;
        }
    }

    /// Undoes up to `writes` writes and drops the mutex. Returns the replaced state, if any.
    pub(crate) fn roll_back(&mut self, writes: usize) -> Option<Rc<Snapshot>> {
        if self.history.is_empty() || self.stored.is_none() {
            return None;
        }
        let keep = self.history.len().saturating_sub(writes);
        let found = self.history.drain(keep..).next()?;
        self.mutex = None;
        self.stored.replace(found)
    }

    /// Deletes the key and returns its content.
    pub(crate) fn lose_key(&mut self) -> Option<Rc<Snapshot>> {
        self.mutex = None;
        self.stored.take()
    }

    pub(crate) fn restore(&mut self, snapshot: Rc<Snapshot>) {
        self.stored = Some(snapshot);
    }

    #[must_use]
    pub(crate) fn timestamp(&self, at: i64) -> Timestamp {
        Timestamp::from_millis(self.time(at))
    }
}

fn same(one: &StoreVersion, other: &StoreVersion, compare_write_id: bool) -> bool {
    one.revision == other.revision
        && one.live_revision == other.live_revision
        && (one.write_id == other.write_id || !compare_write_id)
}
