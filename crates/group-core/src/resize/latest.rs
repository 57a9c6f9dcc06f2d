//! Finds the migration that all groups of a stream must follow.

use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::resize::{MigrationState, RollbackNote};
use rsc_protocol::{ShardSet, Timestamp};

use super::types::Action;
use crate::config::Settings;
use crate::model::group::Group;
use crate::model::migration::{Migration, MigrationSpec, MigrationStep};
use crate::model::ordering::Layouts;

/// The newest migration in any group of a stream, with its progress merged across groups.
pub(crate) struct LatestMigration {
    pub(crate) spec: MigrationSpec,
    pub(crate) rollback: Option<RollbackNote>,
    pub(crate) is_rollback: bool,
    /// Whether producers may have seen the new count. True as soon as any group is provisioned,
    /// because the write that activated another group may have been lost.
    pub(crate) may_be_published: bool,
    /// Whether every group that has the migration has finished it.
    pub(crate) is_finished: bool,
}

impl LatestMigration {
    pub(crate) fn find(groups: &[Group]) -> Option<LatestMigration> {
        let all = || groups.iter().flat_map(|group| group.migrations.values());
        // Ignore migrations that every group cancelled before publishing.
        let is_relevant = |id: &str| all().any(|other| other.resharding_id == id && !other.never_started());
        let newest = all()
            .filter(|migration| is_relevant(&migration.resharding_id))
            .max_by_key(|migration| (migration.created_at, migration.resharding_id.as_str()))?
            .spec();
        let copies = || all().filter(|migration| migration.resharding_id == newest.resharding_id);
        Some(LatestMigration {
            rollback: copies().find_map(|migration| migration.rollback.clone()),
            is_rollback: copies().any(|migration| migration.state.is_rollback()),
            may_be_published: copies()
                .any(|migration| migration.provisioned || migration.activated_at.is_some()),
            is_finished: copies().all(|migration| migration.state.is_terminal()),
            spec: newest,
        })
    }

    pub(crate) fn id(&self) -> &str {
        &self.spec.resharding_id
    }

    pub(crate) fn final_count(&self) -> u32 {
        if self.is_rollback { self.spec.from_shard_count } else { self.spec.to_shard_count }
    }

    /// Returns whether the migration is running and will publish or replace `layout`.
    pub(crate) fn covers(&self, layout: ShardLayout) -> bool {
        let Layouts { forward, rollback } = self.spec.layouts;
        let replaces = self.spec.repairs && forward.epoch > layout.epoch;
        !self.is_finished && (forward == layout || (self.is_rollback && rollback == layout) || replaces)
    }

    pub(crate) fn step(&self, group: &Group, step: MigrationStep) -> Action {
        Action::Step { group: group.key.clone(), resharding_id: self.id().to_owned(), step }
    }

    /// Returns all shards of the old count, the new count and every group's read set.
    pub(crate) fn every_shard(&self, groups: &[Group]) -> ShardSet {
        let max_count = self.spec.from_shard_count.max(self.spec.to_shard_count);
        groups
            .iter()
            .flat_map(|group| group.migration_read_set().to_set().iter().collect::<Vec<_>>())
            .chain(0..max_count)
            .collect()
    }

    /// Returns the group's copy of the migration, unless it is missing or contradicts the group.
    pub(crate) fn progress_in<'g>(&self, group: &'g Group) -> Option<&'g Migration> {
        let migration = group.migration(self.id())?;
        let runs = group.active_resharding_id.as_deref();
        match migration.state {
            state if state.is_terminal() => {
                let has_arrived = runs.is_none() && group.shard_count == self.final_count();
                has_arrived.then_some(migration)
            }
            _ => (runs == Some(self.id())).then_some(migration),
        }
    }

    /// Returns every group's copy of the migration, without the checks of `progress_in`.
    pub(crate) fn copies<'g>(
        &self,
        groups: &'g [Group],
    ) -> impl Iterator<Item = (&'g Group, &'g Migration)> + use<'g, '_> {
        groups.iter().filter_map(|group| Some((group, group.migration(self.id())?)))
    }

    /// Collects the actions for each group whose copy matches `filter`.
    pub(crate) fn for_each<'g>(
        &self,
        groups: &'g [Group],
        filter: impl Fn(&Migration) -> bool,
        actions: impl Fn(&'g Group) -> Vec<Action>,
    ) -> Vec<Action> {
        groups.iter().filter(|group| self.progress_in(group).is_some_and(&filter)).flat_map(actions).collect()
    }

    pub(crate) fn prepare_missing(&self, groups: &[Group]) -> Vec<Action> {
        let missing = groups.iter().filter(|group| self.progress_in(group).is_none());
        missing.map(|group| self.step(group, MigrationStep::prepare(&self.spec, groups, true))).collect()
    }

    /// Extends the read sets to the largest shard count of any group.
    ///
    /// After one group loses writes, its producers may write to shards that others have retired.
    pub(crate) fn widen_read_sets(&self, groups: &[Group]) -> Vec<Action> {
        let max = groups.iter().map(|group| group.shard_count).max().unwrap_or(0);
        let reopens = |migration: &Migration| match migration.state {
            MigrationState::Preparing => false,
            MigrationState::RollingBack | MigrationState::RolledBack => migration.count_restored,
            MigrationState::Active | MigrationState::Draining | MigrationState::Deprecated => true,
        };
        self.for_each(groups, reopens, |group| {
            let unread = ShardSet::from(0..max).minus(&group.migration_read_set().to_set());
            if unread.is_empty() {
                return Vec::new();
            }
            let create = Action::Provision { group: group.key.clone(), shards: unread.clone() };
            vec![create, self.step(group, MigrationStep::Reopen(unread))]
        })
    }
}

/// Returns whether a new migration may replace the running one, and take over its removed shards.
#[must_use]
pub fn can_replace_migration(groups: &[Group], now: Timestamp, settings: &Settings) -> bool {
    let Some(first) = groups.first() else { return false };
    groups.iter().all(|group| {
        group.active_resharding_id == first.active_resharding_id && group.is_only_draining(now, settings)
    })
}

/// Returns the creation time for a new migration: `now`, but later than any existing one.
///
/// The newest migration wins, so the order must survive a backward clock jump.
#[must_use]
pub fn creation_time(groups: &[Group], now: Timestamp) -> Timestamp {
    let all = groups.iter().flat_map(|group| group.migrations.values());
    all.map(|migration| migration.created_at.plus(1)).max().map_or(now, |later| later.max(now))
}
