//! Decides which keys belong to a stream (protocol: "Managed keys").
//!
//! A key's name proves nothing, because any application can have a key named `user:0`. The groups'
//! metadata lists the shards, but it is pruned and deleted while their keys remain. The manifest is
//! therefore written before a scale-in finishes and before a group is deleted.

use rsc_actors::storage::{Storage, manifest};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::Timestamp;
use rsc_protocol::keys::{fence_key, mailbox_key};
use rsc_protocol::resize::Retire;
use rsc_store::{Manifest, ManifestShard, MessageStore, ShardDeletion, ShardView, StoreError, StreamView};

use crate::metrics;

/// The groups and shards of a stream, according to its manifest and its groups' metadata.
pub(crate) struct ManagedKeys {
    manifest: Manifest,
    /// The shards that a group reads.
    in_use: ShardSet,
}

impl ManagedKeys {
    pub(crate) async fn load(storage: &Storage, prefix: &str, groups: &[&Group]) -> Result<Self, StoreError> {
        let mut manifest = storage.store.manifest(prefix).await?;
        let mut in_use = ShardSet::new();
        for group in groups {
            manifest::add_history(&mut manifest, group);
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
        messages: &dyn MessageStore,
        prefix: &str,
        from: u32,
        max_shard_count: u32,
    ) -> Result<ShardSet, StoreError> {
        let listed = self.shards();
        let found = messages.find_shards(prefix, from, listed.last(), max_shard_count).await?;
        let is_present = |shard: &u32| found.contains(*shard) || listed.contains(*shard);
        let consecutive: ShardSet = (from..u32::MAX).take_while(is_present).collect();
        Ok(consecutive.minus(&listed))
    }
}

/// Reads the state of one shard's key.
pub(crate) async fn view(
    messages: &dyn MessageStore,
    prefix: &str,
    shard: u32,
) -> Result<ShardView, StoreError> {
    let mut views = messages.shard_views(prefix, "", &[shard].into(), &ShardSet::new()).await?;
    Ok(views.remove(&shard).unwrap_or(ShardView::Absent))
}

/// Returns those of the removed `shards` whose keys still belong to the stream of `groups`.
///
/// For a shard that neither the manifest nor the metadata lists, a layout in its shard fence is enough.
pub(crate) async fn without_foreign_keys(
    storage: &Storage,
    messages: &dyn MessageStore,
    prefix: &str,
    groups: &[Group],
    shards: &ShardSet,
) -> Result<ShardSet, StoreError> {
    if shards.is_empty() {
        return Ok(ShardSet::new());
    }
    let keys = ManagedKeys::load(storage, prefix, &Vec::from_iter(groups)).await?;
    let listed = keys.shards();
    let mut managed = ShardSet::new();
    let to_view: ShardSet = shards.iter().filter(|shard| listed.contains(*shard)).collect();
    let views = messages.shard_views(prefix, "", &to_view, &ShardSet::new()).await?;
    for (shard, fence) in messages.fences(prefix, shards, None, None).await? {
        let is_managed = if listed.contains(shard) {
            matches!(views.get(&shard), Some(ShardView::Stream(stream)) if keys.owns(shard, stream))
        } else {
            fence.layout.is_some()
        };
        if is_managed {
            managed.insert(shard);
        }
    }
    Ok(managed)
}

/// Returns the keys that are deleted with a shard: its fence, and the mailboxes of `groups`.
pub(crate) fn shard_hashes<'a>(
    prefix: &str,
    shard: u32,
    groups: impl Iterator<Item = &'a String>,
) -> Vec<String> {
    let mailboxes = groups.map(|group| mailbox_key(prefix, shard, group));
    mailboxes.chain([fence_key(prefix, shard)]).collect()
}

/// Deletes a removed shard if it is drained, and then records that in the manifest.
pub(crate) async fn delete_shard(
    storage: &Storage,
    messages: &dyn MessageStore,
    prefix: &str,
    shard: u32,
    coordinated: &[String],
    not_after: Timestamp,
) -> Result<ShardDeletion, StoreError> {
    let before = view(messages, prefix, shard).await?;
    let manifest = storage.store.manifest(prefix).await?;
    let hashes = shard_hashes(prefix, shard, manifest.groups.iter().chain(coordinated));
    let outcome = messages.delete_shard(prefix, shard, coordinated, &hashes, not_after).await?;
    metrics::shard_deleted(outcome == ShardDeletion::Deleted);
    if outcome == ShardDeletion::Deleted {
        tracing::info!(prefix, shard, "deleted drained shard");
        if let ShardView::Stream(stream) = before {
            let last_ms = stream.last_id.and_then(|id| i64::try_from(id.milliseconds).ok());
            let after_last = last_ms.map(|last_ms| Timestamp::from_millis(last_ms).plus(1).min(not_after));
            let complete_from = after_last.max(stream.complete_from);
            manifest::update(storage, prefix, |manifest| manifest.complete_from = complete_from).await?;
        }
    }
    if matches!(outcome, ShardDeletion::Deleted | ShardDeletion::Absent) {
        storage.store.remove_from_manifest(prefix, shard).await?;
    }
    Ok(outcome)
}

/// Records that the scale-in of `groups` has drained `shards` and leaves their keys in Redis.
pub(crate) async fn record_retired(
    storage: &Storage,
    prefix: &str,
    groups: &[Group],
    shards: &ShardSet,
    retire: Retire,
    now: Timestamp,
) -> Result<(), StoreError> {
    let retired = ManifestShard { managed_until: now.plus(1), retire: Some(retire) };
    manifest::update(storage, prefix, |manifest| {
        for group in groups {
            manifest::add_history(manifest, group);
        }
        manifest.shards.extend(shards.iter().map(|shard| (shard, retired)));
    })
    .await
}
