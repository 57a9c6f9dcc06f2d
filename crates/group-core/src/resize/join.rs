//! Lets a new group join the running migration of its stream (protocol: "Resizing").

use rsc_protocol::ShardSet;
use rsc_protocol::resize::MigrationState;

use crate::model::group::Group;
use crate::model::migration::Migration;

/// A phase of a migration in which its stream cannot gain a group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The groups have not all published the same layout yet.
    #[error("migration {0} is changing the shard count")]
    CountChanging(String),
    /// The keys of the removed shards may disappear at any moment.
    #[error("migration {0} is deleting the removed shards")]
    Deleting(String),
}

/// Returns a new group's copy of the migration that `others` run, or `None` if they run none.
///
/// The new group has read nothing, so it drains every removed shard, including the retired ones.
///
/// # Errors
/// The phase that the caller has to wait out.
pub fn migration_to_join(others: &[Group]) -> Result<Option<Migration>, JoinError> {
    let copies = others.iter().filter_map(|group| Some((group, group.active_migration()?)));
    // The new group may outlive the others, so it waits for producers as long as any of them.
    let Some((last_group, last)) = copies.max_by_key(|(_, migration)| migration.activated_at) else {
        return Ok(None);
    };
    let id = &last.resharding_id;
    let mut joined = Migration { retired: ShardSet::new(), ..last.clone() };
    let mut draining = ShardSet::new();
    for group in others {
        let has_layout = group.ordering.fenced && group.ordering.layout == last_group.ordering.layout;
        let running = group.active_migration().filter(|copy| copy.resharding_id == *id);
        let Some(copy) = running.filter(|copy| has_layout && has_set_count(copy)) else {
            return Err(JoinError::CountChanging(id.clone()));
        };
        if copy.deleting {
            return Err(JoinError::Deleting(id.clone()));
        }
        draining.extend(copy.removed().iter());
        joined.cache_lease_ms = joined.cache_lease_ms.max(copy.cache_lease_ms);
    }
    Ok(Some(Migration { draining: Some(draining), ..joined }))
}

/// Returns whether the migration, or its rollback, has published the count that it ends with.
fn has_set_count(migration: &Migration) -> bool {
    // Another implementation can have stored `ACTIVE` before it created the shards.
    migration.is_draining() || (migration.state == MigrationState::Active && migration.provisioned)
}
