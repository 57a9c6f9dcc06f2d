//! Writes the manifest, which lists a stream's former groups and shards (protocol: "Managed keys").
//!
//! A group's shards and dead letters outlive its metadata, so a deletion records them first.

use rsc_group_core::Group;
use rsc_protocol::resize::Retire;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{Manifest, ManifestShard, StoreError};

use super::Storage;

/// Further groups are not recorded, so their dead letters outlive a stream deletion.
const MAX_RECORDED_GROUPS: usize = 10_000;

/// Records a group that is about to be deleted, and its shards if its `metadata` is known.
pub(crate) async fn record_group(
    storage: &Storage,
    key: &GroupKey,
    metadata: Option<&Group>,
    now: Timestamp,
) -> Result<(), StoreError> {
    let in_use = ManifestShard { managed_until: now.plus(1), retire: None };
    update(storage, key.stream_prefix(), |manifest| {
        manifest.groups.insert(key.consumer_group().to_owned());
        let Some(group) = metadata else { return };
        add_history(manifest, group);
        // A replay does not undo the scale-in that removed a shard.
        for shard in group.read_set().iter() {
            manifest.shards.entry(shard).or_insert(in_use);
        }
        manifest.shards.extend(group.migration_read_set().iter().map(|shard| (shard, in_use)));
    })
    .await
}

/// Stores the entries that `change` adds or replaces, and leaves those of other writers.
pub async fn update(
    storage: &Storage,
    prefix: &str,
    change: impl FnOnce(&mut Manifest),
) -> Result<(), StoreError> {
    let stored = storage.store.manifest(prefix).await?;
    let mut changed = stored.clone();
    change(&mut changed);
    let room = MAX_RECORDED_GROUPS.saturating_sub(stored.groups.len());
    let new_groups = changed.groups.difference(&stored.groups);
    changed.groups = new_groups.take(room).cloned().collect();
    changed.shards.retain(|index, shard| stored.shards.get(index) != Some(&*shard));
    changed.complete_from.take_if(|time| Some(*time) <= stored.complete_from);
    storage.store.add_to_manifest(prefix, &changed).await
}

/// Adds a group's name, and the shards that its retained migrations have removed.
pub fn add_history(manifest: &mut Manifest, group: &Group) {
    manifest.groups.insert(group.key.consumer_group().to_owned());
    for migration in group.migrations.values() {
        let is_kept = migration.state.is_terminal() && !migration.deleting;
        for shard in migration.removed().iter() {
            let recorded = manifest.shards.entry(shard).or_default();
            if is_kept && recorded.managed_until < migration.updated_at {
                *recorded = ManifestShard { managed_until: migration.updated_at, retire: Some(Retire::Keep) };
            }
        }
    }
}
