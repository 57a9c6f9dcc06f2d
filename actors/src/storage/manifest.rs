//! Decides which keys belong to a stream (protocol: "Managed keys").
//!
//! A key's name proves nothing, because any application can have a key named `user:0`. The groups'
//! metadata lists the shards, but it is pruned and deleted while their keys remain. The manifest is
//! therefore written before a scale-in finishes and before a group is deleted.

use rsc_core::{Group, ShardSet};
use rsc_protocol::resharding::Retire;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{Manifest, ManifestShard, ShardDeletion, ShardView, StoreError, StreamView};

use crate::metrics;
use crate::runtime::timeout::report_progress;
use crate::services::Services;

/// Further groups are not recorded, so their dead letters outlive a stream deletion.
const MAX_RECORDED_GROUPS: usize = 10_000;

/// The groups and shards of a stream, according to its manifest and its groups' metadata.
pub(crate) struct ManagedKeys {
    manifest: Manifest,
    /// The shards that a group reads.
    in_use: ShardSet,
}

impl ManagedKeys {
    pub(crate) async fn load(
        services: &Services,
        prefix: &str,
        groups: &[&Group],
    ) -> Result<Self, StoreError> {
        let mut manifest = services.store.manifest(prefix).await?;
        let mut in_use = ShardSet::new();
        for group in groups {
            add_history(&mut manifest, group);
            in_use.extend(group.read_set().iter());
        }
        Ok(ManagedKeys { manifest, in_use })
    }

    /// Adds groups that the stream has or had, but whose metadata is not available.
    pub(crate) fn add_groups(&mut self, names: impl IntoIterator<Item = String>) {
        self.manifest.groups.extend(names);
    }

    /// Returns the names of the current and former groups.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &String> {
        self.manifest.groups.iter()
    }

    pub(crate) fn has_group(&self, name: &str) -> bool {
        self.manifest.groups.contains(name)
    }

    /// Returns the current and former shards. Check their keys with [`Self::owns`].
    pub(crate) fn shards(&self) -> ShardSet {
        self.in_use.iter().chain(self.manifest.shards.keys().copied()).collect()
    }

    pub(crate) fn is_in_use(&self, shard: u32) -> bool {
        self.in_use.contains(shard)
    }

    /// Returns the record of a shard that a scale-in has drained and that no group reads.
    pub(crate) fn retired(&self, shard: u32) -> Option<ManifestShard> {
        let recorded = self.manifest.shards.get(&shard).copied();
        recorded.filter(|recorded| recorded.retire.is_some() && !self.is_in_use(shard))
    }

    /// Returns whether the Redis stream under a shard's name is that shard.
    ///
    /// The key of a former shard may have been deleted, and its name taken by another application.
    pub(crate) fn owns(&self, shard: u32, stream: &StreamView) -> bool {
        let Some(recorded) = self.manifest.shards.get(&shard) else { return self.is_in_use(shard) };
        let oldest_ms = stream.first_id.unwrap_or(stream.last_generated_id).milliseconds;
        let is_old_enough =
            i64::try_from(oldest_ms).is_ok_and(|oldest_ms| oldest_ms < recorded.managed_until.as_millis());
        self.is_in_use(shard) || is_old_enough || self.has_group_on(stream)
    }

    /// Returns whether a Redis stream has the consumer group of a current or former group.
    pub(crate) fn has_group_on(&self, stream: &StreamView) -> bool {
        stream.groups.iter().any(|group| self.has_group(&group.consumer_group))
    }

    /// Finds the consecutive streams from index `from` that are not among [`Self::shards`].
    ///
    /// They are shards if Redis has lost their metadata. Check them with [`Self::has_group_on`].
    pub(crate) async fn find_unlisted(
        &self,
        services: &Services,
        prefix: &str,
        from: u32,
    ) -> Result<ShardSet, StoreError> {
        let listed = self.shards();
        let limit = services.settings.max_shard_count;
        let found = services.store.find_shards(prefix, from, listed.last(), limit).await?;
        let is_present = |shard: &u32| found.contains(*shard) || listed.contains(*shard);
        let consecutive: ShardSet = (from..u32::MAX).take_while(is_present).collect();
        Ok(consecutive.minus(&listed))
    }
}

/// Reads the state of one shard's key.
pub(crate) async fn view(services: &Services, prefix: &str, shard: u32) -> Result<ShardView, StoreError> {
    let mut views = services.store.shard_views(prefix, "", &[shard].into(), &ShardSet::new()).await?;
    Ok(views.remove(&shard).unwrap_or(ShardView::Absent))
}

/// Returns those of the removed `shards` whose keys still belong to the stream of `groups`.
///
/// For a shard that neither the manifest nor the metadata lists, a layout in its fence is enough.
pub(crate) async fn without_foreign_keys(
    services: &Services,
    prefix: &str,
    groups: &[Group],
    shards: &ShardSet,
) -> Result<ShardSet, StoreError> {
    if shards.is_empty() {
        return Ok(ShardSet::new());
    }
    let keys = ManagedKeys::load(services, prefix, &Vec::from_iter(groups)).await?;
    let listed = keys.shards();
    let mut managed = ShardSet::new();
    for (shard, fence) in services.store.fences(prefix, shards, None, None).await? {
        let is_managed = if listed.contains(shard) {
            matches!(view(services, prefix, shard).await?, ShardView::Stream(stream) if keys.owns(shard, &stream))
        } else {
            fence.layout.is_some()
        };
        if is_managed {
            managed.insert(shard);
        }
        report_progress();
    }
    Ok(managed)
}

/// Deletes a removed shard if it is drained, and then removes it from the manifest.
pub(crate) async fn delete_shard(
    services: &Services,
    prefix: &str,
    shard: u32,
    coordinated: &[String],
    not_after: Timestamp,
) -> Result<ShardDeletion, StoreError> {
    let outcome = services.store.delete_shard(prefix, shard, coordinated, not_after).await?;
    metrics::shard_deleted(outcome == ShardDeletion::Deleted);
    if outcome == ShardDeletion::Deleted {
        tracing::info!(prefix, shard, "deleted drained shard");
    }
    if matches!(outcome, ShardDeletion::Deleted | ShardDeletion::Absent) {
        services.store.remove_from_manifest(prefix, shard).await?;
    }
    Ok(outcome)
}

/// Records that the scale-in of `groups` has drained `shards` and leaves their keys in Redis.
pub(crate) async fn record_retired(
    services: &Services,
    prefix: &str,
    groups: &[Group],
    shards: &ShardSet,
    retire: Retire,
    now: Timestamp,
) -> Result<(), StoreError> {
    let retired = ManifestShard { managed_until: now.plus(1), retire: Some(retire) };
    update(services, prefix, |manifest| {
        for group in groups {
            add_history(manifest, group);
        }
        manifest.shards.extend(shards.iter().map(|shard| (shard, retired)));
    })
    .await
}

/// Records a group that is about to be deleted, and its shards if its `metadata` is known.
pub(crate) async fn record_group(
    services: &Services,
    key: &GroupKey,
    metadata: Option<&Group>,
    now: Timestamp,
) -> Result<(), StoreError> {
    let in_use = ManifestShard { managed_until: now.plus(1), retire: None };
    update(services, key.stream_prefix(), |manifest| {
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
async fn update(
    services: &Services,
    prefix: &str,
    change: impl FnOnce(&mut Manifest),
) -> Result<(), StoreError> {
    let stored = services.store.manifest(prefix).await?;
    let mut changed = stored.clone();
    change(&mut changed);
    let room = MAX_RECORDED_GROUPS.saturating_sub(stored.groups.len());
    changed.groups = changed.groups.difference(&stored.groups).take(room).cloned().collect();
    changed.shards.retain(|index, shard| stored.shards.get(index) != Some(&*shard));
    services.store.add_to_manifest(prefix, &changed).await
}

/// Adds a group's name, and the shards that its retained migrations have removed.
fn add_history(manifest: &mut Manifest, group: &Group) {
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
