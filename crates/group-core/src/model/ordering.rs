//! A group's state for key order across resizes (protocol: "Key order").

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::ShardSet;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::{HeldKey, KeyWatermark, MAX_SHARD_COUNT, ShardLayout, WaitCause};
use serde::{Deserialize, Serialize};

use super::group::Group;

/// The number of earlier layouts that a group remembers.
const MAX_EARLIER_LAYOUTS: usize = 50;

/// A group's layout, and its progress through the layouts of its stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyOrder {
    /// The layout that belongs to the group's shard count.
    pub layout: ShardLayout,
    /// The most recent layouts before `layout`, oldest first. Only the assignor uses them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_layouts: Vec<ShardLayout>,
    /// Whether every shard's fence has been raised to `layout`.
    pub fenced: bool,
    /// The highest epoch whose messages the group may process.
    pub watermark: u64,
    /// A higher watermark for all but the held keys (protocol: "Held keys").
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_watermark: Option<KeyWatermark>,
    /// Why the scan for held keys last stopped short of the layout's epoch. Diagnostic only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_cause: Option<WaitCause>,
    /// The lowest value of `watermark`. Messages up to this epoch never wait.
    pub first_epoch: u64,
    /// The number of finished seeks. A measurement from before a seek must not raise the watermark.
    #[serde(default)]
    pub seeks: u64,
    /// Removed shards that the group reads again, after a seek or because it is new.
    #[serde(default, skip_serializing_if = "ShardSet::is_empty")]
    pub replaying: ShardSet,
}

impl KeyOrder {
    /// Returns the state of a new stream, whose fences its creation raises to `layout`.
    #[must_use]
    pub fn starting_at(layout: ShardLayout) -> Self {
        KeyOrder {
            layout,
            earlier_layouts: Vec::new(),
            fenced: true,
            watermark: layout.epoch,
            key_watermark: None,
            wait_cause: None,
            first_epoch: layout.epoch,
            seeks: 0,
            replaying: ShardSet::new(),
        }
    }

    /// Returns the state of a group whose metadata another implementation wrote.
    ///
    /// Every group derives the same epoch, so the groups of a stream agree without reading each other.
    /// A resize may have left a key's backlog on another shard, so new messages then wait for all
    /// earlier ones.
    #[must_use]
    pub fn adopted(shard_count: u32, was_resized: bool) -> Self {
        let initial = KeyOrder::starting_at(ShardLayout::initial(shard_count));
        if was_resized { KeyOrder { watermark: 0, first_epoch: 0, ..initial } } else { initial }
    }

    /// Returns whether messages of the current layout may have to wait for older ones.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.watermark < self.layout.epoch
    }

    /// Returns the highest epoch that keys may be processed with, unless they are held.
    #[must_use]
    pub fn passed_epoch(&self) -> u64 {
        self.key_watermark.as_ref().map_or(self.watermark, KeyWatermark::epoch)
    }

    /// Returns whether the scan has found unacknowledged messages of an older layout.
    pub(crate) fn has_backlog(&self) -> bool {
        self.key_watermark.is_some() || self.wait_cause.is_some()
    }

    /// Returns the shard counts of the layouts whose messages the group can work on now.
    ///
    /// Those are the watermark's layout and, while keys are held, the later ones that others have
    /// reached.
    pub(crate) fn workable_shard_counts(&self) -> BTreeSet<u32> {
        let layouts = || self.earlier_layouts.iter().chain([&self.layout]);
        let oldest_known = self.earlier_layouts.first().unwrap_or(&self.layout);
        let at_watermark = layouts()
            .rfind(|layout| layout.epoch <= self.watermark)
            .map_or(oldest_known.previous_shard_count, |layout| layout.shard_count);
        let reached =
            layouts().filter(|layout| (self.watermark..=self.passed_epoch()).contains(&layout.epoch));
        reached.map(|layout| layout.shard_count).chain([at_watermark]).collect()
    }

    /// Changes the layout, and remembers the former one.
    ///
    /// Layouts below the watermark are kept too, because a seek or a new group returns to them.
    pub(crate) fn replace_layout(&mut self, layout: ShardLayout) {
        let former = std::mem::replace(&mut self.layout, layout);
        self.earlier_layouts.push(former);
        // The epoch can fall after lost writes.
        self.earlier_layouts.retain(|earlier| earlier.epoch < layout.epoch);
        let excess = self.earlier_layouts.len().saturating_sub(MAX_EARLIER_LAYOUTS);
        self.earlier_layouts.drain(..excess);
    }

    /// Returns the keys that are held below [`Self::passed_epoch`].
    #[must_use]
    pub fn held_keys(&self) -> &[HeldKey] {
        self.key_watermark.as_ref().map_or(&[], KeyWatermark::held_keys)
    }

    /// Returns whether the key with this hash is one of [`Self::held_keys`].
    #[must_use]
    pub fn is_held(&self, key_hash: u32) -> bool {
        self.key_watermark.as_ref().is_some_and(|by_key| by_key.find(key_hash).is_some())
    }

    /// Returns why the whole group waits, or `None` if at most its held keys do.
    #[must_use]
    pub fn group_wait_cause(&self) -> Option<WaitCause> {
        (self.passed_epoch() < self.layout.epoch).then(|| self.wait_cause.unwrap_or(WaitCause::NotScanned))
    }

    /// Returns the highest epoch that a message with this key may have when it starts.
    fn limit_of(&self, key_hash: Option<u32>) -> u64 {
        match (&self.key_watermark, key_hash) {
            (Some(by_key), Some(key_hash)) => by_key.epoch_of(key_hash),
            _ => self.watermark,
        }
    }

    /// Returns whether the coordinator has to watch the group's progress in its shards.
    #[must_use]
    pub fn needs_measuring(&self) -> bool {
        self.is_waiting() || !self.replaying.is_empty()
    }

    /// Returns the shards that hold back the watermark, or else those that are still being replayed.
    #[must_use]
    pub fn waiting_for(&self, fences: &BTreeMap<u32, ShardFence>) -> ShardSet {
        let blocks = |shard: u32, fence: &ShardFence| {
            if self.is_waiting() {
                fence.finished_before().is_some_and(|epoch| epoch <= self.watermark)
            } else {
                self.replaying.contains(shard) && fence.oldest_epoch.is_some()
            }
        };
        fences.iter().filter(|(shard, fence)| blocks(**shard, fence)).map(|(shard, _)| *shard).collect()
    }

    /// Returns the shards whose oldest unacknowledged message is above the watermark of its key.
    #[must_use]
    pub fn delayed(&self, fences: &BTreeMap<u32, ShardFence>) -> ShardSet {
        let is_delayed = |fence: &ShardFence| fence.oldest_epoch > Some(self.limit_of(fence.oldest_key_hash));
        fences.iter().filter(|(_, fence)| is_delayed(fence)).map(|(shard, _)| *shard).collect()
    }

    /// Returns the epoch of the oldest resize that the group has not passed, if it is waiting.
    #[must_use]
    pub fn next_epoch(&self, fences: &BTreeMap<u32, ShardFence>) -> Option<u64> {
        let known = fences.values().flat_map(|fence| fence.boundaries.keys().copied().chain([fence.epoch()]));
        let later = known.filter(|epoch| *epoch > self.watermark);
        self.is_waiting().then(|| later.fold(self.layout.epoch, u64::min))
    }

    /// Returns the progress that the fences of the group's whole read set show, if there is any.
    #[must_use]
    pub fn measure(&self, fences: &BTreeMap<u32, ShardFence>) -> Option<WatermarkRaise> {
        let end = if mutant!(RemovedShardsNotMeasured) { self.layout.shard_count } else { u32::MAX };
        let epoch = fences
            .range(..end)
            .filter_map(|(_, fence)| fence.finished_before())
            .fold(self.layout.epoch, u64::min);
        let is_finished = |shard: &u32| fences.get(shard).is_some_and(|fence| fence.oldest_epoch.is_none());
        let replayed: ShardSet = self.replaying.iter().filter(is_finished).collect();
        (epoch > self.watermark || !replayed.is_empty())
            .then(|| WatermarkRaise { replayed, ..self.raise_to(epoch) })
    }

    /// Returns a request that raises the watermark from this state to `epoch`.
    #[must_use]
    pub fn raise_to(&self, epoch: u64) -> WatermarkRaise {
        WatermarkRaise {
            epoch,
            key_watermark: None,
            wait_cause: None,
            replayed: ShardSet::new(),
            layout: self.layout,
            seeks: self.seeks,
            is_override: false,
        }
    }

    /// Returns this state with the watermarks of `raise`. No key's watermark falls.
    pub(crate) fn raised(&self, raise: &WatermarkRaise) -> KeyOrder {
        let watermark = self.watermark.max(raise.epoch.min(self.layout.epoch));
        let known = self.key_watermark.iter().chain(&raise.key_watermark);
        let key_watermark = combine(watermark, &known.collect::<Vec<_>>());
        let mut raised = KeyOrder { watermark, key_watermark, ..self.clone() };
        let has_advanced = raised.passed_epoch() > self.passed_epoch();
        raised.wait_cause = match raise.wait_cause {
            _ if raised.passed_epoch() == self.layout.epoch => None,
            None if !has_advanced => self.wait_cause,
            cause => cause,
        };
        raised
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.layout.is_valid()
            && self.earlier_layouts.len() <= MAX_EARLIER_LAYOUTS
            && (self.watermark..=self.layout.epoch).contains(&self.passed_epoch())
            && (self.first_epoch..=self.layout.epoch).contains(&self.watermark)
            && self.replaying.last().is_none_or(|shard| shard < MAX_SHARD_COUNT)
    }
}

/// Gives each key the highest epoch that `watermark` or any of `values` allows.
///
/// Each value stays true once it was measured, so the result is true too. Returns `None` if it adds
/// nothing to `watermark`.
fn combine(watermark: u64, values: &[&KeyWatermark]) -> Option<KeyWatermark> {
    let newest =
        values.iter().max_by_key(|value| value.epoch()).filter(|newest| newest.epoch() > watermark)?;
    let held_keys = newest.held_keys().iter().map(|held| {
        let limits = values.iter().map(|value| value.epoch_of(held.key_hash));
        HeldKey { key_hash: held.key_hash, epoch: limits.fold(watermark, u64::max) }
    });
    let held_keys = held_keys.filter(|held| held.epoch < newest.epoch()).collect();
    Some(KeyWatermark::new(newest.epoch(), held_keys))
}

/// The layouts that a migration publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layouts {
    /// The layout after activation.
    pub forward: ShardLayout,
    /// The layout after a rollback.
    pub rollback: ShardLayout,
}

impl Layouts {
    /// Returns the layouts of a change of the shard count. `epoch` is that of the activation.
    #[must_use]
    pub fn new(from: u32, to: u32, epoch: u64) -> Self {
        Layouts {
            forward: ShardLayout { epoch, shard_count: to, previous_shard_count: from },
            rollback: ShardLayout { epoch: epoch + 1, shard_count: from, previous_shard_count: to },
        }
    }

    /// Returns the layouts of a migration that another implementation started.
    ///
    /// Groups that have already activated it were adopted with the initial layout of the new count.
    /// The others must arrive at the same one.
    pub(crate) fn adopted(from: u32, to: u32) -> Self {
        let forward = ShardLayout::initial(to);
        Layouts { forward, ..Layouts::new(from, to, forward.epoch) }
    }

    pub(crate) fn both(self) -> [ShardLayout; 2] {
        [self.forward, self.rollback]
    }
}

/// A shard's fence and one group's position in the shard, read atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardFence {
    /// Whether the shard's key is a stream.
    pub exists: bool,
    /// The newest layout that the shard has seen, or `None` without a fence.
    pub layout: Option<ShardLayout>,
    /// The highest shard count of any layout that the shard has seen.
    pub max_shard_count: u32,
    /// The shard's last ID when the fence was raised, by epoch.
    pub boundaries: BTreeMap<u64, EntryId>,
    /// The epoch of the group's oldest unacknowledged message, or `None` if it has none.
    pub oldest_epoch: Option<u64>,
    /// The hash of that message's key, if it has one.
    pub oldest_key_hash: Option<u32>,
}

impl ShardFence {
    /// Returns whether neither the shard nor its fence exists. Deleting a shard by hand leaves the fence.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        !self.exists && self.layout.is_none()
    }

    /// Returns the fence's epoch, or 0 without a fence.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.layout.map_or(0, |layout| layout.epoch)
    }

    /// Returns the epoch of a message, given its ID and its `rsc-epoch`.
    ///
    /// A stamp above the fence was copied from another stream, so the ID decides.
    #[must_use]
    pub fn epoch_of(&self, id: EntryId, stamp: Option<u64>) -> u64 {
        if let Some(stamp) = stamp
            && (1..=self.epoch()).contains(&stamp)
        {
            return stamp;
        }
        let last_boundary_before = self.boundaries.iter().rev().find(|(_, last_id)| **last_id < id);
        last_boundary_before.map_or(0, |(epoch, _)| *epoch)
    }

    /// Returns the epoch below which the shard has no unacknowledged message and can get no new one.
    ///
    /// Returns `None` if the shard does not exist, and so restricts nothing.
    #[must_use]
    pub fn finished_before(&self) -> Option<u64> {
        self.exists.then(|| self.oldest_epoch.unwrap_or(self.epoch()))
    }
}

/// A request to raise a group's watermark. It never lowers it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatermarkRaise {
    /// The new watermark.
    pub epoch: u64,
    /// The result of a scan for held keys.
    pub key_watermark: Option<KeyWatermark>,
    /// Why that scan stopped.
    pub wait_cause: Option<WaitCause>,
    /// The replayed shards that have no unacknowledged message left.
    pub replayed: ShardSet,
    /// The group's layout before the shards were read.
    pub layout: ShardLayout,
    /// The group's [`KeyOrder::seeks`] before the shards were read.
    pub seeks: u64,
    /// Whether an operator is giving up the order of messages below `epoch`.
    pub is_override: bool,
}

impl Group {
    /// Returns whether the group reads the removed `shard` again.
    #[must_use]
    pub fn is_replaying(&self, shard: u32) -> bool {
        self.ordering.replaying.contains(shard)
    }

    /// Returns the active members whose client ignores the watermark.
    pub fn unordered_members(&self) -> impl Iterator<Item = &String> {
        self.live_members().filter(|(_, member)| !member.keeps_order).map(|(id, _)| id)
    }
}
