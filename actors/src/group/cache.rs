//! The actor's copy of the group metadata.
//!
//! The cache only saves loading and decoding. Every transaction checks its version against Redis.

use rsc_group_core::{
    Changes, Group, Loaded, Settings, StoreVersion, Validator, Write, WriteKind, catch_up, changelog_fields,
};
use rsc_protocol::{MetadataVersion, Timestamp};

pub(super) enum GroupCache {
    /// The group has not been loaded, or does not exist.
    Empty,
    /// Matched Redis when it was last checked.
    Valid(Box<CachedGroup>),
    /// Must be reloaded. Kept as evidence of the group's last state in case Redis has lost it.
    Stale(Box<Loaded>),
}

impl GroupCache {
    pub(super) fn valid(&self) -> Option<&Loaded> {
        match self {
            Self::Valid(cached) => Some(&cached.loaded),
            Self::Empty | Self::Stale(_) => None,
        }
    }

    pub(super) fn valid_mut(&mut self) -> Option<&mut CachedGroup> {
        match self {
            Self::Valid(cached) => Some(cached),
            Self::Empty | Self::Stale(_) => None,
        }
    }

    pub(super) fn version(&self) -> Option<&StoreVersion> {
        self.valid().map(|loaded| &loaded.store_version)
    }

    /// Returns the cached metadata even if it is stale.
    pub(super) fn last_seen(&self) -> Option<&Loaded> {
        match self {
            Self::Stale(loaded) => Some(loaded),
            Self::Empty | Self::Valid(_) => self.valid(),
        }
    }

    /// Returns the time before which the engine can skip checking member deadlines, if known.
    pub(super) fn idle_until(&self) -> Option<Timestamp> {
        match self {
            Self::Valid(cached) => cached.idle_until(),
            Self::Empty | Self::Stale(_) => None,
        }
    }

    pub(super) fn replace(&mut self, loaded: Loaded, has_changelog: bool) {
        // A failover can bring back the ID of an earlier restore, but hardly with its correction.
        let is_newly_restored = loaded.restore_id.is_some()
            && loaded.group.metadata_correction.is_some()
            && self.last_seen().is_some_and(|before| before.restore_id != loaded.restore_id);
        *self = Self::Valid(Box::new(CachedGroup {
            is_newly_restored,
            version_before_load: self.last_seen().unwrap_or(&loaded).group.metadata_version,
            loaded,
            validator: Validator::default(),
            maintenance: Maintenance::NotRun,
            scratch: None,
            has_changelog,
        }));
    }

    pub(super) fn invalidate(&mut self) {
        *self = match std::mem::replace(self, Self::Empty) {
            Self::Valid(cached) => Self::Stale(Box::new(cached.loaded)),
            other => other,
        };
    }
}

/// Valid metadata and the values derived from it, which are invalidated together.
pub(super) struct CachedGroup {
    pub(super) loaded: Loaded,
    /// Remembers whether `loaded` passed the invariant checks, so that later ones are incremental.
    pub(super) validator: Validator,
    maintenance: Maintenance,
    /// A second copy of the group for the engine to modify. Updating it after a commit is much
    /// cheaper than cloning a large group for every transaction.
    scratch: Option<Group>,
    /// The metadata version that was cached before the last full load.
    version_before_load: MetadataVersion,
    /// Whether the last full load found that `rsc restore` had replaced the metadata. The round trip that
    /// loaded it resets this.
    pub(super) is_newly_restored: bool,
    /// The stored hash may contain changelog fields.
    has_changelog: bool,
}

/// Tracks whether the scan of all members for passed deadlines can be skipped.
#[derive(Clone, Copy)]
enum Maintenance {
    /// The engine has not processed this metadata yet, so anything may be due.
    NotRun,
    /// The engine has processed it, but the next deadline has not been computed.
    Done,
    /// Nothing is due before this time. Lease renewals can only move the real deadline later.
    IdleUntil(Timestamp),
}

impl CachedGroup {
    /// Returns a copy of the group for the engine to modify.
    pub(super) fn working_copy(&mut self) -> Group {
        self.scratch.take().unwrap_or_else(|| self.loaded.group.clone())
    }

    pub(super) fn highest_version_seen(&self) -> MetadataVersion {
        self.loaded.group.metadata_version.max(self.version_before_load)
    }

    /// Advances to `group`, which `write` stored at `version`. No `write` means no change.
    pub(super) fn apply_commit(
        &mut self,
        group: Group,
        version: StoreVersion,
        write: Option<&Write>,
        timing: &Settings,
    ) {
        let previous = self.loaded.apply_commit(group, version, write);
        let renewed_members = write.iter().flat_map(|write| &write.leases).map(|(member_id, _)| member_id);
        self.recycle(previous, renewed_members);
        let idle_until = self.idle_until().and_then(|until| match write {
            Some(write) if write.kind != WriteKind::LeaseOnly => {
                self.loaded.group.idle_until_after(until, write.changed_members()?, timing)
            }
            _ => Some(until),
        });
        self.maintenance = idle_until.map_or(Maintenance::Done, Maintenance::IdleUntil);
    }

    /// Applies a peer's writes. Returns `false` if a full reload is needed instead.
    pub(super) fn apply_changes(&mut self, changes: &Changes, timing: &Settings) -> bool {
        let revision = self.loaded.store_version.revision;
        let Some(member_ids) = self.loaded.apply_changes(changes, timing) else { return false };
        if self.loaded.store_version.revision != revision {
            self.maintenance = Maintenance::NotRun;
            self.validator = Validator::default();
        }
        if let Some(previous) = self.scratch.take() {
            self.recycle(previous, member_ids.iter());
        }
        true
    }

    /// Brings the group's `previous` state up to date and keeps it as the scratch copy.
    fn recycle<'a>(&'a mut self, previous: Group, member_ids: impl Iterator<Item = &'a String>) {
        self.scratch = catch_up(previous, &self.loaded, member_ids);
        if let Some(scratch) = &self.scratch {
            debug_assert_eq!(*scratch, self.loaded.group, "the write omitted a change");
        }
    }

    /// Adds lease renewals to the changelog if `peer_needs_it`, sparing the peer a full reload.
    /// Otherwise removes an unused changelog with the next metadata change.
    pub(super) fn update_changelog(&mut self, write: &mut Write, peer_needs_it: bool) {
        if peer_needs_it {
            write.in_changelog |= write.only_renews_leases();
            self.has_changelog = true;
        } else if self.has_changelog && !write.in_changelog && write.revision().is_some() {
            write.obsolete_fields.extend(changelog_fields());
            self.has_changelog = false;
        }
    }

    fn idle_until(&self) -> Option<Timestamp> {
        match self.maintenance {
            Maintenance::IdleUntil(until) => Some(until),
            Maintenance::NotRun | Maintenance::Done => None,
        }
    }

    /// Returns a lower bound on the next deadline.
    ///
    /// An early timer costs less than scanning thousands of members after every transaction.
    pub(super) fn next_deadline(&mut self, now: Timestamp, timing: &Settings) -> Option<Timestamp> {
        self.idle_until().filter(|until| now < *until).or_else(|| self.recompute_deadline(timing))
    }

    /// Returns the exact next deadline if renewals have moved it past the cached lower bound.
    pub(super) fn postponed_deadline(&mut self, timing: &Settings) -> Option<Timestamp> {
        let bound = self.idle_until()?;
        self.recompute_deadline(timing).filter(|deadline| *deadline > bound)
    }

    fn recompute_deadline(&mut self, timing: &Settings) -> Option<Timestamp> {
        let group = &self.loaded.group;
        if !matches!(self.maintenance, Maintenance::NotRun) {
            self.maintenance = group.idle_until(timing).map_or(Maintenance::Done, Maintenance::IdleUntil);
        }
        self.idle_until().or_else(|| group.next_deadline(timing))
    }
}
