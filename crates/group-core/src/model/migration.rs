//! A migration: the stored record of one resize (protocol: "Resizing").
//!
//! Each group of the stream stores its own copy. [`crate::resize`] keeps the copies in step.

use std::borrow::Cow;

use rsc_protocol::history::StepKind;
use rsc_protocol::resize::{MigrationKind, MigrationResponse, MigrationState, Retire, RollbackNote};
use rsc_protocol::{GroupKey, ShardRef, ShardSet, Timestamp, null_is_default};
use serde::{Deserialize, Serialize};

use super::group::Group;
use super::ordering::Layouts;
use crate::config::{Settings, millis};

const NO_SHARDS: &ShardSet = &ShardSet::new();

/// One group's copy of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Migration {
    /// The id, the same in every group of the stream.
    #[serde(default, deserialize_with = "null_is_default")]
    pub resharding_id: String,
    /// The old shard count.
    pub from_shard_count: u32,
    /// The new shard count.
    pub to_shard_count: u32,
    /// The layouts to publish.
    pub layouts: Layouts,
    /// This group's progress.
    pub state: MigrationState,
    /// When the migration was requested. The newest migration of a stream wins.
    #[serde(default, deserialize_with = "null_is_default")]
    pub created_at: Timestamp,
    /// When this copy last changed.
    #[serde(default, deserialize_with = "null_is_default")]
    pub updated_at: Timestamp,
    /// The requesting user.
    #[serde(default, deserialize_with = "null_is_default")]
    pub requested_by: String,
    /// The reason given in the request.
    #[serde(default, deserialize_with = "null_is_default")]
    pub reason: String,
    /// The earliest time at which the migration may finish.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deprecated_after: Option<Timestamp>,
    /// Whether removed shards are kept or deleted.
    #[serde(default, deserialize_with = "null_is_default")]
    pub retire: Retire,
    /// Whether the coordinator started this migration to repair differing shard counts or a lost layout.
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    pub repairs: bool,
    /// Whether the Redis consumer group exists on every shard. Required before activation.
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    pub provisioned: bool,
    /// When activation or rollback last changed this group's shard count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activated_at: Option<Timestamp>,
    /// The longest routing lease outstanding at `activated_at`, in milliseconds.
    #[serde(default, deserialize_with = "null_is_default")]
    pub cache_lease_ms: u64,
    /// Removed shards that consumers still read. Other implementations omit this field.
    #[serde(default)]
    pub draining: Option<ShardSet>,
    /// Removed shards that were drained and left the read set.
    #[serde(default, skip_serializing_if = "ShardSet::is_empty")]
    pub retired: ShardSet,
    /// When draining began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining_since: Option<Timestamp>,
    /// Whether deletion of removed shards has started, which prevents a rollback.
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
    /// The rollback request, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackNote>,
    /// Whether the rollback has restored the old shard count.
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    pub count_restored: bool,
    /// The migration that ended this one early, and took over its removed shards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
    /// Unrecognised fields, preserved verbatim.
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

/// The parameters of a migration, identical in every group of the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationSpec {
    /// The id.
    pub resharding_id: String,
    /// The old shard count.
    pub from_shard_count: u32,
    /// The new shard count.
    pub to_shard_count: u32,
    /// The layouts to publish.
    pub layouts: Layouts,
    /// When the migration was requested.
    pub created_at: Timestamp,
    /// The requesting user.
    pub requested_by: String,
    /// The reason given in the request.
    pub reason: String,
    /// The earliest time at which the migration may finish.
    pub deprecated_after: Option<Timestamp>,
    /// Whether removed shards are kept or deleted.
    pub retire: Retire,
    /// See [`Migration::repairs`].
    pub repairs: bool,
}

/// An idempotent step of a migration in one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationStep {
    /// Adds the migration to the group.
    Prepare {
        /// The migration's parameters.
        spec: Box<MigrationSpec>,
        /// Another group already has this migration, so it replaces an older running one.
        catch_up: bool,
        /// The shards beyond both counts that any group of the stream still reads. This group may have lost
        /// the migration that added or removed them.
        older_shards: ShardSet,
    },
    /// Notes that the Redis consumer group exists on every shard.
    Provisioned,
    /// Publishes the new count. New shards are assigned, and removed shards stay assigned.
    Activate,
    /// Notes that the fence of every shard has reached this epoch.
    Fenced(u64),
    /// Starts draining, once producers' routing leases have expired.
    BeginDrain,
    /// Removes drained shards from the read set.
    Retire(ShardSet),
    /// Returns shards to the read set after a late write.
    Reopen(ShardSet),
    /// Disallows rollback, before the keys of removed shards are deleted.
    BeginDelete,
    /// Completes the migration or its rollback.
    Finish,
    /// Starts a rollback.
    Rollback {
        /// The rollback request.
        note: Box<RollbackNote>,
        /// Whether any group may have published the new count.
        published: bool,
        /// Another group is already rolling back, so this one follows regardless of its state.
        catch_up: bool,
    },
    /// Publishes the old count during a rollback.
    RestoreCount,
}

impl MigrationStep {
    /// Returns the [`Prepare`](Self::Prepare) step for each of a stream's `groups`.
    #[must_use]
    pub fn prepare(spec: &MigrationSpec, groups: &[Group], catch_up: bool) -> Self {
        // An activation or a rollback adds the shards of both counts by itself.
        let max_count = spec.from_shard_count.max(spec.to_shard_count);
        let mut older_shards = ShardSet::new();
        for group in groups {
            older_shards.extend(group.migration_read_set().iter().filter(|shard| *shard >= max_count));
        }
        MigrationStep::Prepare { spec: Box::new(spec.clone()), catch_up, older_shards }
    }

    /// Returns the step's name for logs and errors.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.kind().as_str()
    }

    pub(crate) fn kind(&self) -> StepKind {
        match self {
            MigrationStep::Prepare { .. } => StepKind::Prepare,
            MigrationStep::Provisioned => StepKind::Provisioned,
            MigrationStep::Activate => StepKind::Activate,
            MigrationStep::Fenced(_) => StepKind::Fenced,
            MigrationStep::BeginDrain => StepKind::BeginDrain,
            MigrationStep::Retire(_) => StepKind::Retire,
            MigrationStep::Reopen(_) => StepKind::Reopen,
            MigrationStep::BeginDelete => StepKind::BeginDelete,
            MigrationStep::Finish => StepKind::Finish,
            MigrationStep::Rollback { .. } => StepKind::Rollback,
            MigrationStep::RestoreCount => StepKind::RestoreCount,
        }
    }
}

impl Migration {
    pub(crate) fn new(spec: &MigrationSpec, now: Timestamp) -> Self {
        Migration {
            resharding_id: spec.resharding_id.clone(),
            from_shard_count: spec.from_shard_count,
            to_shard_count: spec.to_shard_count,
            layouts: spec.layouts,
            state: MigrationState::Preparing,
            created_at: spec.created_at,
            updated_at: now,
            requested_by: spec.requested_by.clone(),
            reason: spec.reason.clone(),
            deprecated_after: spec.deprecated_after,
            retire: spec.retire,
            repairs: spec.repairs,
            provisioned: false,
            activated_at: None,
            cache_lease_ms: 0,
            draining: Some(ShardSet::new()),
            retired: ShardSet::new(),
            draining_since: None,
            deleting: false,
            rollback: None,
            count_restored: false,
            replaced_by: None,
            unknown: serde_json::Map::new(),
        }
    }

    /// Returns the parameters needed to prepare this migration in another group.
    #[must_use]
    pub fn spec(&self) -> MigrationSpec {
        MigrationSpec {
            resharding_id: self.resharding_id.clone(),
            from_shard_count: self.from_shard_count,
            to_shard_count: self.to_shard_count,
            layouts: self.layouts,
            created_at: self.created_at,
            requested_by: self.requested_by.clone(),
            reason: self.reason.clone(),
            deprecated_after: self.deprecated_after,
            retire: self.retire,
            repairs: self.repairs,
        }
    }

    /// Returns whether it was rolled back before any group could publish the new count.
    #[must_use]
    pub(crate) fn never_started(&self) -> bool {
        self.state == MigrationState::RolledBack
            && !self.count_restored
            && !self.provisioned
            && self.activated_at.is_none()
    }

    /// Returns whether removed shards are being drained, going forward or after a rollback.
    pub(crate) fn is_draining(&self) -> bool {
        match self.state {
            MigrationState::Draining => true,
            MigrationState::RollingBack => self.count_restored,
            _ => false,
        }
    }

    /// Returns the removed shards that consumers still read.
    #[must_use]
    pub fn draining(&self) -> &ShardSet {
        self.draining.as_ref().unwrap_or(NO_SHARDS)
    }

    /// Returns all removed shards, draining or retired.
    #[must_use]
    pub fn removed(&self) -> ShardSet {
        let mut removed = self.draining().clone();
        removed.extend(self.retired.iter());
        removed
    }

    /// Returns the purpose of the migration.
    #[must_use]
    pub fn kind(&self) -> MigrationKind {
        if self.repairs { MigrationKind::Repair } else { MigrationKind::Resize }
    }

    /// Builds the HTTP API representation.
    #[must_use]
    pub fn response(&self, group: &GroupKey) -> MigrationResponse {
        let refs = |shards: &ShardSet| shards.iter().map(|shard_index| ShardRef { shard_index }).collect();
        MigrationResponse {
            resharding_id: self.resharding_id.clone(),
            stream_prefix: group.stream_prefix().to_owned(),
            consumer_group: group.consumer_group().to_owned(),
            kind: self.kind(),
            from_shard_count: self.from_shard_count,
            to_shard_count: self.to_shard_count,
            state: self.state,
            created_at: self.created_at,
            updated_at: self.updated_at,
            requested_by: self.requested_by.clone(),
            reason: self.reason.clone(),
            deprecated_after: self.deprecated_after,
            retire: self.retire,
            activated_at: self.activated_at,
            draining_shards: refs(self.draining()),
            retired_shards: refs(&self.retired),
            rollback: self.rollback.clone(),
            replaced_by: self.replaced_by.clone(),
            waits_for: String::new(),
            waits_until: None,
            drain: Vec::new(),
            can_be_rolled_back: !self.is_irreversible(),
            warnings: Vec::new(),
            is_unchanged: false,
            dry_run: false,
            confirm_with: None,
        }
    }

    /// Returns whether a rollback is not allowed.
    #[must_use]
    pub fn is_irreversible(&self) -> bool {
        self.state == MigrationState::Deprecated || self.deleting || self.repairs
    }

    /// Returns whether a rollback is allowed and has not started.
    #[must_use]
    pub fn can_roll_back(&self) -> bool {
        !self.is_irreversible() && !self.state.is_rollback()
    }
}

/// The shards that consumers read: those producers route to, plus removed shards that are being
/// drained or replayed.
#[derive(Clone, Debug)]
pub struct ReadSet<'g> {
    count: u32,
    removed: Cow<'g, ShardSet>,
}

impl ReadSet<'_> {
    /// Whether consumers read `shard`.
    #[must_use]
    pub fn contains(&self, shard: u32) -> bool {
        shard < self.count || self.removed.contains(shard)
    }

    /// How many shards consumers read.
    #[must_use]
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// One above the highest shard that consumers read; 0 when there is none.
    #[must_use]
    pub fn end(&self) -> usize {
        let beyond = self.removed.last().map_or(0, |last| last.saturating_add(1));
        usize::try_from(self.count.max(beyond)).unwrap_or(usize::MAX)
    }

    /// Whether there is nothing to read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// The shards in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        (0..self.count).chain(self.removed.iter().filter(|shard| *shard >= self.count))
    }

    /// Collects the shards into a set.
    #[must_use]
    pub fn to_set(&self) -> ShardSet {
        self.iter().collect()
    }
}

impl Group {
    /// Returns the shards that consumers read.
    #[must_use]
    pub fn read_set(&self) -> ReadSet<'_> {
        let mut read_set = self.migration_read_set();
        if !self.ordering.replaying.is_empty() {
            read_set.removed.to_mut().extend(self.ordering.replaying.iter());
        }
        read_set
    }

    /// Returns the read set without replayed shards, which migrations neither drain nor wait for.
    #[must_use]
    pub fn migration_read_set(&self) -> ReadSet<'_> {
        let removed = self.active_migration().map_or(NO_SHARDS, Migration::draining);
        ReadSet { count: self.shard_count, removed: Cow::Borrowed(removed) }
    }

    /// Returns the shards that consumers read, plus those removed by retained migrations.
    #[must_use]
    pub fn known_shards(&self) -> ShardSet {
        let mut shards = self.read_set().to_set();
        for migration in self.migrations.values() {
            shards.extend(migration.removed().iter());
        }
        shards
    }

    /// Returns the retired shards whose keys the running migration may delete at any moment.
    #[must_use]
    pub fn shards_being_deleted(&self) -> &ShardSet {
        let deleting = self.active_migration().filter(|migration| migration.deleting);
        deleting.map_or(NO_SHARDS, |migration| &migration.retired)
    }

    /// Returns the running migration.
    #[must_use]
    pub fn active_migration(&self) -> Option<&Migration> {
        self.migration(self.active_resharding_id.as_deref()?)
    }

    /// Returns whether the running migration only waits for removed shards to drain.
    ///
    /// A blocked key can make that last forever, so a new migration may take over those shards.
    #[must_use]
    pub fn is_only_draining(&self, now: Timestamp, settings: &Settings) -> bool {
        let Some(migration) = self.active_migration() else { return false };
        let Some(activated_at) = migration.activated_at else { return false };
        let wait_ms = migration.cache_lease_ms.saturating_add(settings.publish_margin_ms);
        let producers_follow_at = activated_at.plus(millis(wait_ms));
        let is_due = migration.state.is_rollback() || migration.deprecated_after.is_none_or(|at| at <= now);
        migration.is_draining()
            && !migration.draining().is_empty()
            && !migration.deleting
            && producers_follow_at <= now
            && is_due
    }

    /// A migration by its id.
    #[must_use]
    pub fn migration(&self, resharding_id: &str) -> Option<&Migration> {
        self.migrations.get(resharding_id)
    }

    /// Returns all migrations, oldest first.
    #[must_use]
    pub fn migrations_by_age(&self) -> Vec<&Migration> {
        let mut all: Vec<&Migration> = self.migrations.values().collect();
        all.sort_by_key(|migration| (migration.created_at, migration.resharding_id.as_str()));
        all
    }

    /// Returns the shards of `removed` that are owned by a live member or on hold.
    #[must_use]
    pub fn shards_in_use(&self, removed: &ShardSet) -> ShardSet {
        if self.grants_from.is_some() {
            return removed.clone();
        }
        let held = self.live_members().flat_map(|(_, member)| member.ownership().iter().collect::<Vec<_>>());
        let on_hold = self.holds.iter().map(|hold| hold.shard_index);
        held.chain(on_hold).filter(|shard| removed.contains(*shard)).collect()
    }
}
