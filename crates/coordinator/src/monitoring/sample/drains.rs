//! Finds the consumer groups that hold up a scale-in. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_actors::runtime::time::millis;
use rsc_group_core::ShardSet;
use rsc_protocol::{GroupKey, Timestamp};
use tokio::time::Instant;

use super::shard::ShardState;
use super::stalls::stuck_shards;
use super::{Readings, Sample, SampledGroup};

/// The progress of the unmanaged consumer groups in the shards being removed, by name and shard.
pub(crate) type Unmanaged = BTreeMap<String, BTreeMap<u32, ShardState>>;

/// A consumer group that is not making progress in shards that are being removed.
pub(crate) struct StalledDrain {
    pub(crate) consumer_group: String,
    pub(crate) is_coordinated: bool,
    pub(crate) shards: ShardSet,
    /// Its last progress or the start of the resize, whichever is later, in Redis time.
    pub(crate) since: Timestamp,
}

/// Builds the states that follow `previous`.
pub(crate) fn track_unmanaged(
    previous: Option<&Sample>,
    group: &SampledGroup,
    readings: &Readings<'_>,
) -> Unmanaged {
    let mut unmanaged = Unmanaged::new();
    for (index, sample) in readings.shards.iter().filter(|(index, _)| group.removed.contains(**index)) {
        let rsc_store::ShardSample::Stream(stream) = sample else { continue };
        for name in stream.groups.keys().filter(|name| !readings.coordinated.contains(name)) {
            let before = previous.and_then(|previous| previous.unmanaged.get(name)?.get(index));
            let state = ShardState::next(before, sample, name, group.created_at, readings.at);
            unmanaged.entry(name.clone()).or_default().insert(*index, state);
        }
    }
    unmanaged
}

/// Returns the drains that the sample's own group or an unmanaged one has stalled.
pub(crate) fn find(
    key: &GroupKey,
    sample: &Sample,
    previous: Option<&Sample>,
    timeout: Duration,
) -> Vec<StalledDrain> {
    let earlier_drains = previous.map_or(&[][..], |previous| previous.drains.as_slice());
    let drain = |name: &str, is_coordinated, heads: Vec<(u32, Instant)>| {
        let idle_for = sample.at - heads.iter().map(|(_, since)| *since).max()?;
        // Keeping the earlier time avoids the jitter of converting it again.
        let earlier = earlier_drains.iter().find(|drain| drain.consumer_group == name);
        let now = sample.redis_time?;
        let last_progress = earlier.map_or(now.plus(-millis(idle_for)), |drain| drain.since);
        let resizing_since = sample.group.resizing_since.unwrap_or_default();
        let since = last_progress.max(resizing_since);
        let is_overdue = idle_for >= timeout && resizing_since.plus(millis(timeout)) <= now;
        let shards = heads.iter().map(|(shard, _)| *shard).collect();
        is_overdue.then(|| StalledDrain { consumer_group: name.to_owned(), is_coordinated, shards, since })
    };
    let removed = &sample.group.removed;
    let mut own = if removed.is_empty() { Vec::new() } else { stuck_shards(sample, timeout) };
    own.retain(|(shard, _)| removed.contains(*shard));
    let mut drains = Vec::from_iter(drain(key.consumer_group(), true, own));
    for (name, shards) in &sample.unmanaged {
        // Its consumers are unknown, so progress in any shard counts for all of them.
        let heads = shards.iter().filter_map(|(shard, state)| Some((*shard, state.head.as_ref()?.since)));
        drains.extend(drain(name, false, heads.collect()));
    }
    drains
}
