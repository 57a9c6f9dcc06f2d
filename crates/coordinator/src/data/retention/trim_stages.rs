//! Splits a retention pass at the stream's resizes.
//!
//! A resize moves keys to other shards. If one shard were trimmed further than another across that
//! time, a key's older messages could outlive its newer ones. A pass therefore finishes all shards up
//! to a resize before it trims any beyond it. Between two resizes no key moves, so shards may differ.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rsc_actors::error::Result;
use rsc_actors::storage::Storage;
use rsc_group_core::ShardSet;

use crate::data::stream::Stream;
use crate::stream::samples::unix_millis;

/// The part of a pass that trims the messages from before a time.
#[derive(Clone, Debug, Default)]
pub(super) struct Stage {
    /// In milliseconds. `None` leaves the limit to the window.
    before_ms: Option<u64>,
    /// Later times for the shards that got messages of the old layout after a resize had begun.
    later_before_ms: BTreeMap<u32, u64>,
    /// Whether it ends a resize, and so must remove all that it can, whatever the pass is to free.
    pub(super) ends_resize: bool,
    /// The epoch of that resize, if the stage covers all messages of the layouts before it.
    pub(super) covered_epoch: Option<u64>,
}

impl Stage {
    /// Returns the time in milliseconds from which the stage leaves a shard's messages alone, if any.
    pub(super) fn before_ms(&self, shard: u32) -> Option<u64> {
        self.later_before_ms.get(&shard).copied().or(self.before_ms)
    }
}

/// Returns the stages of a pass over `shards`, oldest first. There is at least one.
///
/// No message is left from before the resize to `cleared_epoch`.
pub(super) async fn plan(
    storage: &Storage,
    prefix: &str,
    stream: &Stream,
    shards: &ShardSet,
    window_ms: u64,
    cleared_epoch: u64,
) -> Result<VecDeque<Stage>> {
    let mut epochs = resize_epochs(stream);
    epochs.retain(|epoch| *epoch > cleared_epoch);
    if epochs.is_empty() {
        return Ok(VecDeque::from([Stage::default()]));
    }
    // The window must not move on between two shards.
    let limit_ms = unix_millis(storage.redis_time(prefix).await?).saturating_sub(window_ms);
    epochs.retain(|epoch| *epoch < limit_ms);
    let before = |time_ms: u64| Stage { before_ms: Some(time_ms.min(limit_ms)), ..Stage::default() };
    let mut stages = VecDeque::new();
    if !epochs.is_empty() {
        // A damaged fence must not stop retention. The fence check reports it.
        let fences = storage.messages()?.fences(prefix, shards, None, None).await.unwrap_or_default();
        for epoch in epochs {
            // An epoch is the time at which its resize began. Producers use both layouts from then
            // until the last shard is fenced.
            let mut end_ms = epoch;
            let mut old_layout = before(epoch);
            for (shard, fence) in &fences {
                let Some(last_id) = fence.boundaries.get(&epoch) else { continue };
                let shard_end_ms = last_id.milliseconds.saturating_add(1);
                if shard_end_ms > epoch {
                    end_ms = end_ms.max(shard_end_ms);
                    old_layout.later_before_ms.insert(*shard, shard_end_ms.min(limit_ms));
                }
            }
            let covered_epoch = (end_ms <= limit_ms).then_some(epoch);
            stages.push_back(old_layout);
            stages.push_back(Stage { ends_resize: true, covered_epoch, ..before(end_ms) });
        }
    }
    stages.push_back(before(limit_ms));
    Ok(stages)
}

/// Returns the epochs of the fenced layouts that have followed another one.
fn resize_epochs(stream: &Stream) -> BTreeSet<u64> {
    let mut epochs = BTreeSet::new();
    for group in stream.readable_groups() {
        let ordering = &group.ordering;
        let layouts = ordering.earlier_layouts.iter().chain(ordering.fenced.then_some(&ordering.layout));
        epochs.extend(layouts.map(|layout| layout.epoch).filter(|epoch| *epoch > ordering.first_epoch));
    }
    epochs
}
