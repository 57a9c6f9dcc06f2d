//! The JSON form of migrations, and normalisation of those written by other implementations.

use rsc_protocol::resize::{MigrationState, Retire};
use rsc_protocol::{ShardSet, Timestamp};
use serde_json::{Map, Value};

use super::error::{LoadError, out_of_range};
use crate::model::group::Group;
use crate::model::migration::{Migration, MigrationSpec};
use crate::model::ordering::Layouts;

/// The field in which a placeholder preserves the entry it replaces.
const RECORDED_AS: &str = "recordedAs";

/// Decodes stored migrations into `group`.
///
/// Undecodable entries are preserved. If the running migration is undecodable, a placeholder keeps
/// all assigned shards in the read set.
///
/// # Errors
/// Fails if a shard index or count exceeds `bound`.
pub(crate) fn decode_migrations(
    group: &mut Group,
    stored: Map<String, Value>,
    bound: u32,
) -> Result<(), LoadError> {
    for (id, value) in stored {
        match decode_migration(value.clone()) {
            Some(mut migration) => {
                check_bounds(&id, &migration, bound)?;
                migration.resharding_id.clone_from(&id);
                group.migrations.insert(id, migration);
            }
            None => {
                group.foreign_migrations.insert(id, value);
            }
        }
    }
    let assigned: ShardSet = group.targets.values().flat_map(ShardSet::iter).collect();
    let beyond = assigned.minus(&(0..group.shard_count).into());
    if group.active_resharding_id.is_none() && !beyond.is_empty() {
        group.active_resharding_id = newest_unfinished(group);
    }
    if let Some(id) = group.active_resharding_id.clone()
        && !group.migrations.contains_key(&id)
    {
        let stored = group.foreign_migrations.remove(&id);
        let migration = placeholder(group, &id, stored);
        group.migrations.insert(id, migration);
    }
    let active = group.active_resharding_id.clone();
    let others = group
        .migrations
        .values()
        .filter(|other| active.as_ref() != Some(&other.resharding_id) && !other.never_started());
    let newest_other = others.map(|other| (other.created_at, other.resharding_id.clone())).max();
    let count = group.shard_count;
    for (id, migration) in &mut group.migrations {
        let is_running = active.as_ref() == Some(id);
        let is_foreign = migration.draining.is_none();
        if is_foreign {
            fill_defaults(migration, group.updated_at, group.max_routing_cache_ttl_ms);
        }
        if is_foreign && is_running {
            // The newest migration wins, so the running one must be the newest.
            if let Some((created_at, other)) = &newest_other
                && (*created_at, other) > (migration.created_at, id)
            {
                migration.created_at = created_at.plus(1);
            }
            align_state_with_count(migration, count);
            migration.draining = Some(undrained_shards(migration, count, &beyond));
        }
        if is_running {
            normalise_running(migration, count);
        } else {
            normalise_finished(migration);
        }
    }
    Ok(())
}

/// Decodes one migration, deriving the layouts that other implementations do not store.
fn decode_migration(mut stored: Value) -> Option<Migration> {
    let fields = stored.as_object_mut()?;
    if fields.get("layouts").is_none_or(Value::is_null) {
        let count = |name: &str| u32::try_from(fields.get(name)?.as_u64()?).ok();
        let layouts = Layouts::adopted(count("fromShardCount")?, count("toShardCount")?);
        fields.insert("layouts".to_owned(), serde_json::to_value(layouts).ok()?);
    }
    serde_json::from_value(stored).ok()
}

/// Makes the running migration consistent with the group's shard `count`.
fn normalise_running(migration: &mut Migration, count: u32) {
    // It is marked finished but is still active, so keep the count and check its shards again.
    if migration.state == MigrationState::Deprecated {
        migration.state = MigrationState::Draining;
    } else if migration.state == MigrationState::RolledBack {
        migration.state = MigrationState::RollingBack;
        migration.count_restored = true;
    }
    let routed = ShardSet::from(0..count);
    migration.draining = Some(migration.draining().minus(&routed));
    migration.retired = migration.retired.minus(migration.draining()).minus(&routed);
}

/// Marks a migration that is not running as finished. Another implementation may have abandoned it.
fn normalise_finished(migration: &mut Migration) {
    if !migration.state.is_terminal() {
        migration.state = MigrationState::Deprecated;
    }
    // Its shards are no longer read, but the final drain check must still cover them.
    migration.retired = migration.removed();
    migration.draining = Some(ShardSet::new());
}

/// Rejects a migration with an invalid layout, or with a shard or count beyond `bound`.
fn check_bounds(id: &str, migration: &Migration, bound: u32) -> Result<(), LoadError> {
    let count = migration.from_shard_count.max(migration.to_shard_count);
    let removed = migration.removed();
    let found = if count > bound { Some(count) } else { removed.last().filter(|shard| *shard >= bound) };
    if let Some(value) = found {
        return Err(LoadError::MigrationOutOfRange { resharding_id: id.to_owned(), value });
    }
    if let Some(layout) = migration.layouts.both().into_iter().find(|layout| !layout.is_valid()) {
        return Err(out_of_range("layouts", layout.epoch));
    }
    Ok(())
}

fn newest_unfinished(group: &Group) -> Option<String> {
    let unfinished = group.migrations.values().filter(|migration| !migration.state.is_terminal());
    let newest = unfinished.max_by_key(|migration| (migration.created_at, &migration.resharding_id));
    newest.map(|migration| migration.resharding_id.clone())
}

/// Fills in missing fields conservatively, with the latest time and longest lease possible.
fn fill_defaults(migration: &mut Migration, updated_at: Timestamp, lease_ms: u64) {
    if migration.updated_at == Timestamp::default() {
        migration.updated_at = migration.created_at.max(updated_at);
    }
    if migration.state != MigrationState::Preparing && migration.activated_at.is_none() {
        migration.activated_at = Some(migration.updated_at.max(migration.created_at));
        migration.cache_lease_ms = migration.cache_lease_ms.max(lease_ms);
    }
}

/// Resets the state to `PREPARING` if the count has not changed yet. Other implementations may
/// change it in a later state.
fn align_state_with_count(migration: &mut Migration, count: u32) {
    let is_activated = matches!(migration.state, MigrationState::Active | MigrationState::Draining);
    if is_activated && migration.to_shard_count != count {
        migration.state = MigrationState::Preparing;
    }
}

/// Returns the shards above `count` that are assigned or may have received messages.
fn undrained_shards(migration: &Migration, count: u32, assigned_beyond: &ShardSet) -> ShardSet {
    let mut undrained_shards = assigned_beyond.clone();
    if migration.activated_at.is_some() {
        undrained_shards.extend(count..migration.from_shard_count.max(migration.to_shard_count).max(count));
    }
    undrained_shards
}

/// Builds a migration that keeps the current count and drains assigned shards above it.
fn placeholder(group: &Group, id: &str, stored: Option<Value>) -> Migration {
    let spec = MigrationSpec {
        resharding_id: id.to_owned(),
        from_shard_count: group.shard_count,
        to_shard_count: group.shard_count,
        layouts: Layouts { forward: group.ordering.layout, rollback: group.ordering.layout },
        created_at: group.created_at,
        requested_by: String::new(),
        reason: "recorded by another implementation".to_owned(),
        deprecated_after: None,
        retire: Retire::Keep,
        repairs: true,
    };
    let mut migration = Migration::new(&spec, group.updated_at);
    migration.state = MigrationState::Active;
    migration.draining = None;
    if let Some(stored) = stored {
        migration.unknown.insert(RECORDED_AS.to_owned(), stored);
    }
    migration
}

pub(crate) fn encode_migrations(group: &Group) -> Map<String, Value> {
    let mut stored = group.foreign_migrations.clone();
    for (id, migration) in &group.migrations {
        if let Ok(value) = serde_json::to_value(migration) {
            stored.insert(id.clone(), value);
        }
    }
    stored
}
