//! Changes a group's layout and watermark (protocol: "Ordered streams").

use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{MetadataVersion, ShardSet};

use super::error::{CommandError, ControlError};
use super::event::Transition;
use super::txn::GroupTxn;
use crate::model::ordering::{KeyOrder, WatermarkRaise};

/// Publishes `layout`, or makes the group unordered.
pub(crate) fn set_layout(txn: &mut GroupTxn<'_>, layout: Option<ShardLayout>) {
    let version = txn.next_version();
    let before = txn.group.ordering.take();
    let previous_watermark = before.as_ref().map(|ordering| ordering.watermark);
    txn.group.ordering = layout.map(|layout| {
        let mut before = before.unwrap_or_else(|| KeyOrder::after_switch(layout));
        if before.passed_epoch() > layout.epoch {
            discard_key_watermark(&mut before, version);
        }
        KeyOrder {
            layout,
            fenced: false,
            // The epoch falls if the group adopts the older migration of a group that lost writes.
            watermark: before.watermark.min(layout.epoch),
            first_epoch: before.first_epoch.min(layout.epoch),
            replaying: before.replaying.minus(&(0..layout.shard_count).into()),
            ..before
        }
    });
    // Without a watermark, keys continue on their new shards immediately.
    if layout.is_none() || txn.group.watermark() != previous_watermark {
        txn.renew_fencing_tokens();
    }
}

/// Notes that all fences have reached `epoch`. Returns whether that changed the group.
pub(crate) fn mark_fenced(txn: &mut GroupTxn<'_>, epoch: u64) -> bool {
    let Some(ordering) = &mut txn.group.ordering else { return false };
    if ordering.fenced || ordering.layout.epoch > epoch {
        return false;
    }
    ordering.fenced = true;
    true
}

/// Adds the removed shards among `shards` to the read set, until the group has finished them.
pub(crate) fn replay(txn: &mut GroupTxn<'_>, shards: &ShardSet) {
    let removed = shards.minus(&txn.group.read_set().to_set());
    if !removed.is_empty()
        && let Some(ordering) = &mut txn.group.ordering
    {
        ordering.replaying.extend(removed.iter());
        txn.change_read_set();
    }
}

/// Marks the draining shards among `shards` as replayed.
///
/// A drain check from before the seek could otherwise retire one that has messages again, and the
/// watermark would pass them.
fn keep_reading_removed(txn: &mut GroupTxn<'_>, shards: &ShardSet) {
    let removed = txn.group.read_set().to_set().minus(&(0..txn.group.shard_count).into());
    if let Some(ordering) = &mut txn.group.ordering {
        ordering.replaying.extend(removed.iter().filter(|shard| shards.contains(*shard)));
    }
}

/// Lowers the watermark until the new position has been measured.
pub(crate) fn finish_seek(txn: &mut GroupTxn<'_>, shards: &ShardSet) {
    keep_reading_removed(txn, shards);
    let floor = txn.group.watermark_floor();
    let version = txn.next_version();
    if let Some(ordering) = txn.group.ordering.as_mut().filter(|_| !mutant!(SeekKeepsWatermark)) {
        ordering.first_epoch = floor;
        ordering.watermark = floor;
        discard_key_watermark(ordering, version);
        ordering.seeks = ordering.seeks.wrapping_add(1);
        txn.renew_fencing_tokens();
    }
}

/// Makes all keys follow the watermark again, from metadata version `version`.
fn discard_key_watermark(ordering: &mut KeyOrder, version: MetadataVersion) {
    ordering.wait_cause = None;
    if ordering.key_watermark.take().is_some() {
        ordering.key_watermark_version = Some(version);
    }
}

/// Applies `raise`. It has no effect if the layout has changed or a seek has ended since.
///
/// An override that would have no effect is rejected.
pub(crate) fn raise_watermark(txn: &mut GroupTxn<'_>, raise: &WatermarkRaise) -> Result<(), CommandError> {
    let reject = |cause| Err(CommandError::Control { group: txn.group.key.clone(), cause });
    if txn.group.is_correcting() {
        return reject(ControlError::Correcting);
    }
    let is_current = |ordering: &KeyOrder| ordering.layout == raise.layout && ordering.seeks == raise.seeks;
    let would_raise = |ordering: &KeyOrder| {
        is_current(ordering) && ordering.is_waiting() && ordering.watermark < raise.epoch
    };
    if raise.is_override && !txn.group.ordering.as_ref().is_some_and(would_raise) {
        return reject(ControlError::NotWaiting);
    }
    let Some(before) = txn.group.ordering.clone().filter(is_current) else { return Ok(()) };
    let mut after = before.raised(raise);
    // A running seek may yet move the cursors of these shards back.
    if txn.group.controls.seek.is_none() {
        after.replaying = before.replaying.minus(&raise.replayed);
    }
    if after == before {
        return Ok(());
    }
    txn.bump_version();
    if after.replaying != before.replaying {
        txn.change_read_set();
    }
    if after.key_watermark != before.key_watermark {
        after.key_watermark_version = Some(txn.group.metadata_version);
        txn.renew_fencing_tokens();
    }
    if after.watermark > before.watermark {
        txn.renew_fencing_tokens();
        txn.emit(Transition::WatermarkRaised { watermark: after.watermark, overridden: raise.is_override });
    }
    txn.group.ordering = Some(after);
    Ok(())
}
