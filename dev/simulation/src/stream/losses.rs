//! Injects rollbacks and the loss of keys and fences, and tracks the migration progress that they erase.

use std::collections::BTreeSet;

use rsc_protocol::ordering::ShardLayout;

use super::ledger::LostActivation;
use super::world::{Event, GroupStorage, MAX_SHARDS, StreamWorld};

/// Migration progress stored in at least one group.
#[derive(Debug, Default)]
struct MigrationProgress {
    /// Migrations that were activated, with the counts before and after.
    activated: BTreeSet<(String, u32, u32)>,
    /// Removed shards whose deletion has started, by migration.
    deleting: BTreeSet<(String, u32)>,
}

/// The part of a group's state that a seek changes.
#[derive(Debug, PartialEq, Eq)]
struct ReplayState {
    first_epoch: u64,
    finished_seeks: u64,
    is_seeking: bool,
}

impl StreamWorld {
    fn migration_progress(&self) -> MigrationProgress {
        let mut progress = MigrationProgress::default();
        let stored = self
            .groups
            .iter()
            .filter_map(|group| group.redis.stored.as_ref().or(group.restored_with.as_ref()));
        for (id, migration) in stored.flat_map(|stored| stored.group.migrations.iter()) {
            if migration.activated_at.is_some() {
                let from = migration.from_shard_count;
                let to = migration.to_shard_count;
                progress.activated.insert((id.clone(), from, to));
            }
            if migration.deleting {
                progress.deleting.extend(migration.retired.iter().map(|shard| (id.clone(), shard)));
            }
        }
        progress
    }

    /// Returns the replay state of each group, or `None` for a group that does not exist.
    fn replay_states(&self) -> Vec<Option<ReplayState>> {
        let state = |storage: &GroupStorage| {
            let group = &storage.redis.stored.as_ref().or(storage.restored_with.as_ref())?.group;
            let ordering = &group.ordering;
            Some(ReplayState {
                first_epoch: ordering.first_epoch,
                finished_seeks: ordering.seeks,
                is_seeking: group.controls.seek.is_some(),
            })
        };
        self.groups.iter().map(state).collect()
    }

    /// Applies `loss` and tracks the progress that no group stores afterwards.
    pub(super) fn inject_loss(&mut self, loss: impl FnOnce(&mut Self)) {
        let before = self.migration_progress();
        let replays = self.replay_states();
        loss(self);
        // A group that forgets a seek has a watermark that does not fit its messages.
        for (group, state) in self.replay_states().into_iter().enumerate() {
            if state != replays[group] {
                self.order.disable(group);
                self.statuses.exempt_groups.insert(group);
            }
        }
        self.losses += 1;
        let after = self.migration_progress();
        // Producers may use the lost count until their cached routing expires.
        let until = self.now + self.params.routing_ttl + self.params.max_publish_delay;
        for (id, from, to) in before.activated.difference(&after.activated) {
            let since = self.activated_at.get(id).copied().unwrap_or(0);
            self.log(|_| format!("all groups lost the activation of {id} ({from} to {to})"));
            self.ledger.lost_activations.push(LostActivation { shards: *from..*to, since, until });
        }
        for (id, shard) in before.deleting.difference(&after.deleting) {
            self.log(|_| format!("all groups lost that {id} deletes shard {shard}"));
            self.lost_deletions.push(*shard);
        }
    }

    pub(super) fn roll_back(&mut self, group: usize, writes: usize) {
        let storage = &mut self.groups[group];
        if writes == 0 || !storage.is_admitted {
            return;
        }
        if let Some(lost) = storage.redis.roll_back(writes) {
            storage.replaced_at.truncate(storage.redis.history.len());
            self.log(|world| {
                let stored = world.groups[group].redis.stored.as_ref();
                let now = stored.map(|stored| (stored.group.metadata_version, stored.group.shard_count));
                format!(
                    "REDIS LOSES {writes} writes of {}: v{} -> {now:?}",
                    world.name(group),
                    lost.group.metadata_version
                )
            });
        }
    }

    /// Deletes the metadata key and schedules a restore of its current or an older state.
    pub(super) fn lose_key(&mut self, group: usize) {
        if !self.groups[group].is_admitted {
            return;
        }
        let storage = &mut self.groups[group];
        let Some(lost) = storage.redis.lose_key() else { return };
        let history = storage.redis.history.len();
        let back = if self.rng.chance(0.5) { 0 } else { self.rng.below(history.min(30) + 1) };
        let snapshot =
            if back == 0 { lost } else { self.groups[group].redis.history[history - back].clone() };
        let downtime = self.rng.between(1, 2 * self.params.timing.lease);
        self.log(|world| format!("REDIS LOSES THE KEY of {} for {downtime}", world.name(group)));
        self.groups[group].restored_with = Some(snapshot);
        self.schedule(self.now + downtime, Event::Restore { group });
    }

    /// Loses the last raise of a shard fence with the messages after it, or only the fence's key.
    pub(super) fn lose_fence(&mut self) {
        let shard = u32::try_from(self.rng.between(0, MAX_SHARDS.into())).unwrap_or(0);
        if self.rng.chance(0.7) {
            self.lose_raise(shard);
        } else if let Some(stream) = self.streams.keys.get_mut(&shard) {
            let layout = stream.fence.layout;
            stream.fence = rsc_group_core::ShardFence::default();
            stream.before_raise = None;
            stream.owners.clear();
            stream.retained.clear();
            stream.checkpoints.clear();
            // Consumers take a stamp above the shard fence for a copy, and stop waiting.
            stream.messages.iter().for_each(|id| self.order.exempt(*id));
            self.observe_lost_state(shard);
            self.on_fence_lost(layout);
            self.log(|_| format!("REDIS LOSES THE KEY of fence {shard}"));
        }
    }

    pub(super) fn lose_raise(&mut self, shard: u32) {
        let layout = self.streams.keys.get(&shard).and_then(|stream| stream.fence.layout);
        let Some(ids) = self.streams.undo_raise(shard) else { return };
        self.on_fence_lost(layout);
        ids.iter().for_each(|id| self.ledger.deleted(*id));
        self.log(|_| format!("REDIS LOSES the last raise of fence {shard}, and messages {ids:?}"));
    }

    /// A fence that outlived its activation has kept passing the lost layout to producers, so they
    /// may use that layout for another routing TTL.
    fn on_fence_lost(&mut self, layout: Option<ShardLayout>) {
        self.counts.lost_fences += 1;
        let until = self.now + self.params.routing_ttl + self.params.max_publish_delay;
        let added = layout.map(|layout| layout.previous_shard_count..layout.shard_count);
        for activation in &mut self.ledger.lost_activations {
            if Some(&activation.shards) == added.as_ref() {
                activation.until = until;
            }
        }
    }

    pub(crate) fn restore(&mut self, group: usize) {
        let storage = &mut self.groups[group];
        let Some(snapshot) = storage.restored_with.take() else { return };
        let live_revision = snapshot.version.live_revision;
        storage.redis.history.retain(|one| one.version.live_revision < live_revision);
        storage.replaced_at.truncate(storage.redis.history.len());
        storage.redis.restore(snapshot);
        self.log(|world| format!("the key of {} is restored", world.name(group)));
    }
}
