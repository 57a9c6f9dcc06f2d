//! Plans the shard fences of a stream and chooses its epochs (protocol: "Key order").

use std::collections::BTreeMap;

use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{ShardSet, Timestamp};

use super::latest::LatestMigration;
use super::types::{Action, StreamView};
use crate::model::group::Group;
use crate::model::migration::MigrationStep;
use crate::model::ordering::ShardFence;

/// A shard that disappears later than this after its resize was not lost in a failover. Creating it
/// again would hide the loss of its messages, so that is left to the operator.
const MAX_REPLICATION_LAG_MS: i64 = 600_000;

/// Redis Cluster spreads four consecutive shards over its whole range of slots, so the node that has lost a
/// resize does not have all of them.
const INSPECTED_UNUSED_SHARDS: u32 = 4;

/// Returns an epoch above all that `groups` and `fences` know.
///
/// It is at least the time in milliseconds, so that it also differs from the epochs of layouts that
/// Redis has lost and that only a producer still knows.
#[must_use]
pub fn next_epoch(groups: &[Group], fences: &BTreeMap<u32, ShardFence>, now: Timestamp) -> u64 {
    let migrations = groups.iter().flat_map(|group| group.migrations.values());
    let published = groups.iter().map(|group| group.ordering.layout);
    let in_fences = fences.values().filter_map(|fence| fence.layout);
    let known = migrations.flat_map(|migration| migration.layouts.both()).chain(published).chain(in_fences);
    let now_ms = u64::try_from(now.as_millis()).unwrap_or(0).max(1);
    // The epoch after a known one may belong to its rollback.
    known.map(|layout| layout.epoch + 2).fold(now_ms, u64::max)
}

/// Returns one above the highest shard that the stream has used.
///
/// The fences alone are not enough: a scale to zero can delete shard 0 and its fence, while shards
/// that were removed earlier still exist.
#[must_use]
pub fn used_shard_limit(groups: &[Group], fences: &BTreeMap<u32, ShardFence>) -> u32 {
    let migrations = groups.iter().flat_map(|group| group.migrations.values());
    let started = migrations.filter(|migration| !migration.never_started());
    let counts = started.map(|migration| migration.from_shard_count.max(migration.to_shard_count));
    counts.chain(fences.values().map(|fence| fence.max_shard_count)).max().unwrap_or(0)
}

/// Returns the shards whose fences can reveal a lost resize: all that `groups` know, and the next few.
///
/// Only a fence that is newer than [`published_epoch`] counts. A removed shard keeps an older layout.
#[must_use]
pub fn inspected_shards(groups: &[Group]) -> ShardSet {
    let earlier = groups.iter().flat_map(|group| &group.ordering.earlier_layouts);
    let earlier_counts = earlier.map(|layout| layout.shard_count);
    let read_limits = groups.iter().filter_map(|group| Some(group.read_set().iter().last()? + 1));
    let known_limit =
        earlier_counts.chain(read_limits).fold(used_shard_limit(groups, &BTreeMap::new()), u32::max);
    ShardSet::from(0..known_limit.saturating_add(INSPECTED_UNUSED_SHARDS))
}

/// Returns the epoch of the newest layout that any of `groups` has stored, or 0 without groups.
#[must_use]
pub fn published_epoch(groups: &[Group]) -> u64 {
    groups.iter().map(|group| group.ordering.layout.epoch).max().unwrap_or(0)
}

/// The newest layout of a stream, in any group or shard fence.
pub(crate) struct NewestLayout {
    pub(crate) layout: ShardLayout,
    /// Whether the metadata neither has the layout nor is about to publish or replace it.
    pub(crate) is_lost: bool,
    /// One above the highest shard that may have messages of the layout or its predecessors.
    pub(crate) shard_limit: u32,
}

impl NewestLayout {
    /// Returns `None` if the stream has no group.
    pub(crate) fn find(view: &StreamView<'_>, latest: Option<&LatestMigration>) -> Option<Self> {
        let published = published_epoch(view.groups);
        let newer_fences = || view.fences.values().filter(|fence| fence.epoch() > published);
        let of_groups = view.groups.iter().map(|group| group.ordering.layout);
        let layouts = of_groups.chain(newer_fences().filter_map(|fence| fence.layout));
        let layout = layouts.max_by_key(|layout| layout.epoch)?;
        let is_lost = layout.epoch > published && !latest.is_some_and(|latest| latest.covers(layout));
        let mut shard_limit = layout.shard_count;
        if is_lost {
            // Several layouts may have been lost, and an earlier one may have had more shards.
            shard_limit = newer_fences().map(|fence| fence.max_shard_count).fold(shard_limit, u32::max);
        }
        Some(NewestLayout { layout, is_lost, shard_limit })
    }

    /// Returns the shards whose fences must have the layout.
    fn shards_in_use(&self, view: &StreamView<'_>) -> ShardSet {
        let mut shards = ShardSet::from(0..self.shard_limit);
        shards.extend(view.groups.iter().flat_map(|group| group.read_set().iter().collect::<Vec<_>>()));
        shards
    }

    /// Returns the actions that raise the unknown and lower fences of the shards in use, and read the others.
    pub(crate) fn update_fences(&self, view: &StreamView<'_>) -> Vec<Action> {
        let in_use = self.shards_in_use(view);
        let is_behind = |shard: &u32| {
            view.fences.get(shard).is_none_or(|fence| fence.exists && fence.epoch() < self.layout.epoch)
        };
        let behind: ShardSet = in_use.iter().filter(is_behind).collect();
        // These are never raised: a fence would claim another application's stream as a shard.
        let unused = inspected_shards(view.groups).minus(&in_use);
        let unread: ShardSet = unused.iter().filter(|shard| !view.fences.contains_key(shard)).collect();
        let mut actions = Vec::new();
        if !behind.is_empty() && !mutant!(FencesNotRaised) {
            actions.push(Action::RaiseFences { layout: self.layout, shards: behind });
        }
        if !unread.is_empty() {
            actions.push(Action::ReadFences(unread));
        }
        actions
    }

    /// Returns the shards of the layout whose creation Redis has lost. Requires that the fences are read.
    pub(crate) fn lost_shards(&self, view: &StreamView<'_>, latest: Option<&LatestMigration>) -> ShardSet {
        let is_recent =
            |latest: &&LatestMigration| view.now.since(latest.spec.created_at) <= MAX_REPLICATION_LAG_MS;
        let exists = |shard: u32| view.fences.get(&shard).is_some_and(|fence| fence.exists);
        let first_added = match latest.filter(is_recent) {
            _ if self.is_lost => 0,
            // If every shard is gone, Redis has lost more than a resize.
            Some(latest) if self.shards_in_use(view).iter().any(exists) => latest.spec.from_shard_count,
            _ => return ShardSet::new(),
        };
        let is_lost = |shard: &u32| view.fences.get(shard).is_some_and(ShardFence::is_absent);
        (first_added..self.layout.shard_count).filter(is_lost).collect()
    }

    /// Returns the steps that store `fenced`. Requires that no shard fence is left to raise.
    pub(crate) fn mark_fenced(&self, view: &StreamView<'_>) -> Vec<Action> {
        let unfenced = view.groups.iter().filter(|group| !group.ordering.fenced);
        let step = |group: &Group| {
            Some(Action::Step {
                group: group.key.clone(),
                resharding_id: group.active_resharding_id.clone()?,
                step: MigrationStep::Fenced(self.layout.epoch),
            })
        };
        unfenced.filter_map(step).collect()
    }
}
