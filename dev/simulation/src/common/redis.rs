//! A model of one group's Redis state: metadata hash, mutex, clock, and a history for rollbacks.

use std::ops::RangeInclusive;
use std::rc::Rc;

use rsc_group_core::{
    Command, Context, Group, KeyOrder, LEASE_FIELD_PREFIX, Loaded, RawFields, Settings, StoreVersion, Write,
    changes_since, decide, lifecycle,
};
use rsc_protocol::controls::Controls;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{Conflict, LockResult, MutexToken, RenewOutcome, WriteOutcome};

use super::host::{Call, CallResult};
use super::plan::ScriptMutant;

/// Redis time when a run begins.
pub(crate) const EPOCH: i64 = 1_800_000_000_000;

/// One stored state.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub(crate) fields: RawFields,
    pub(crate) version: StoreVersion,
    /// The group that was committed, for comparison with what loads.
    pub(crate) group: Group,
    /// A lease field was damaged in this or an earlier state, so loads and caches may differ.
    pub(crate) was_damaged: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Redis {
    /// `None` if the key does not exist.
    pub(crate) stored: Option<Rc<Snapshot>>,
    /// All previous states, oldest first.
    pub(crate) history: Vec<Rc<Snapshot>>,
    /// The holder's token and the expiry in Redis time.
    mutex: Option<(MutexToken, Timestamp)>,
    /// The sum of all clock jumps, in milliseconds.
    pub(crate) clock_offset: i64,
    pub(crate) mutant: Option<ScriptMutant>,
    writes: u64,
}

impl Redis {
    /// Redis time at the simulated instant `at`.
    #[must_use]
    pub(crate) fn time(&self, at: i64) -> i64 {
        EPOCH + at + self.clock_offset
    }

    /// Runs a script. `decided` is the group from which the call's write was derived.
    pub(crate) fn execute(
        &mut self,
        at: i64,
        call: &Call,
        decided: Option<&Group>,
        mutex_ttl: i64,
    ) -> CallResult {
        let now = self.timestamp(at);
        let mutex_until = now.plus(mutex_ttl);
        self.mutex.take_if(|(_, until)| *until <= now);
        match call {
            Call::LockAndLoad { token, takeover, cached } => {
                if let Some((holder, until)) = &mut self.mutex
                    && Some(&*holder) != takeover.as_ref()
                {
                    *until = mutex_until.min(*until);
                    return CallResult::Locked(LockResult::Busy { holder: holder.as_str().to_owned() });
                }
                self.mutex = Some((token.clone(), mutex_until));
                CallResult::Locked(self.load(now, cached.as_ref()))
            }
            Call::Commit { token, expected, write } => {
                CallResult::Committed(self.commit(token, expected, write, decided))
            }
            Call::RenewLeases { expected, write, times } => {
                CallResult::Renewed(self.renew_leases(now, expected, write.as_ref().zip(decided), times))
            }
            Call::ExtendLock { token } => match &mut self.mutex {
                Some((holder, until)) if holder == token => {
                    *until = mutex_until;
                    CallResult::Held(true)
                }
                _ => CallResult::Held(false),
            },
            Call::Unlock { token } => CallResult::Held(self.unlock(token)),
        }
    }

    fn load(&self, now: Timestamp, cached: Option<&StoreVersion>) -> LockResult {
        let Some(stored) = &self.stored else { return LockResult::Missing { now, tombstone: None } };
        if cached.is_some_and(|cached| self.has_version(cached)) {
            return LockResult::Unchanged { now, has_ttl: false };
        }
        match cached.and_then(|cached| changes_since(&stored.fields, cached)) {
            Some(changes) => LockResult::Changed { now, changes, has_ttl: false },
            None => LockResult::Loaded { now, fields: stored.fields.clone(), has_ttl: false },
        }
    }

    fn commit(
        &mut self,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
        decided: Option<&Group>,
    ) -> WriteOutcome {
        let is_checked = self.mutant != Some(ScriptMutant::CommitUnchecked);
        if !self.unlock(token) && is_checked {
            return WriteOutcome::Conflict(Conflict::MutexLost);
        }
        match decided.filter(|_| self.stored.is_some()) {
            None => WriteOutcome::Conflict(Conflict::Missing),
            Some(_) if is_checked && !self.has_version(expected) => {
                WriteOutcome::Conflict(Conflict::VersionMismatch)
            }
            Some(decided) => WriteOutcome::Applied(self.write(write, decided)),
        }
    }

    fn renew_leases(
        &mut self,
        now: Timestamp,
        expected: &StoreVersion,
        write: Option<(&Write, &Group)>,
        times: &RangeInclusive<Timestamp>,
    ) -> RenewOutcome {
        let may_write = self.stored.is_some()
            && (self.mutex.is_none() || self.mutant == Some(ScriptMutant::RenewalIgnoresMutex))
            && (self.has_version(expected) || self.mutant == Some(ScriptMutant::RenewalIgnoresVersion))
            && (times.contains(&now) || self.mutant == Some(ScriptMutant::RenewalIgnoresTime));
        if !may_write {
            return RenewOutcome::Declined;
        }
        let version = write.map_or_else(|| expected.clone(), |(write, decided)| self.write(write, decided));
        RenewOutcome::Applied { version, now }
    }

    /// Releases the mutex. Returns `false` if `token` does not hold it.
    fn unlock(&mut self, token: &MutexToken) -> bool {
        self.mutex.take_if(|(holder, _)| holder == token).is_some()
    }

    fn has_version(&self, expected: &StoreVersion) -> bool {
        self.stored.as_ref().map(|stored| &stored.version).is_some_and(|stored| {
            (stored.revision, stored.live_revision) == (expected.revision, expected.live_revision)
                && (stored.write_id == expected.write_id
                    || self.mutant == Some(ScriptMutant::WriteIdNotCompared))
        })
    }

    /// Applies `write`, creating the key if necessary.
    fn write(&mut self, write: &Write, decided: &Group) -> StoreVersion {
        let before = self.stored.take();
        let (mut fields, version) =
            before.as_ref().map(|before| (before.fields.clone(), before.version.clone())).unwrap_or_default();
        self.writes += 1;
        let version = write.apply(&mut fields, &version, &format!("write-{}", self.writes));
        let was_damaged = before.as_ref().is_some_and(|before| before.was_damaged);
        self.history.extend(before);
        self.stored =
            Some(Rc::new(Snapshot { fields, version: version.clone(), group: decided.clone(), was_damaged }));
        version
    }

    /// Stores a new group, with provisioning still pending.
    pub(crate) fn create(
        &mut self,
        at: i64,
        key: &GroupKey,
        shards: u32,
        ordering: KeyOrder,
        migration: Option<rsc_group_core::Migration>,
        settings: &Settings,
    ) {
        let creation = lifecycle::create(key, shards, self.timestamp(at), "created", None, settings).with(
            Controls::default(),
            ordering,
            migration,
        );
        self.write(&creation.write, &creation.group);
    }

    /// Marks the group as provisioned at the start of a run. Rollbacks cannot undo this.
    pub(crate) fn finish_provisioning(&mut self, settings: &Settings) {
        let Some(stored) = &self.stored else { return };
        let context = Context {
            now: self.timestamp(0),
            settings: settings.clone(),
            may_expire: true,
            may_grant: true,
            replicas_in_sync: true,
            metadata_token: "provisioned".to_owned(),
            routing_ttl_age_ms: 0,
            idle_until: None,
        };
        let created = Loaded::from_snapshot(stored.group.clone(), stored.version.clone());
        let decision = decide(&created, &[Command::Provisioned], &context);
        if let Some(write) = &decision.write {
            self.write(write, &decision.group);
        }
        self.history.clear();
    }

    /// Replaces or deletes a member's lease field, without changing the version.
    pub(crate) fn damage_lease(&mut self, member: &str, value: Option<&str>) {
        let Some(stored) = &mut self.stored else { return };
        let mut damaged = Snapshot { was_damaged: true, ..Snapshot::clone(stored) };
        let field = format!("{LEASE_FIELD_PREFIX}{member}");
        if damaged.fields.remove(&field).is_some() {
            damaged.fields.extend(value.map(|value| (field, value.into())));
            *stored = Rc::new(damaged);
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
