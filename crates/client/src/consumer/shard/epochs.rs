//! Finds the epoch that each message has to wait for (protocol: "Key order across resizes").

use rsc_protocol::keys::fence_key;

use super::claims;
use super::session::ShardSession;
use crate::consumer::schedule::Slot;
use crate::state::Admission;

/// Sets the epoch of messages that were just read or claimed.
///
/// Calls Redis only if the shard has to wait.
pub(super) async fn assign(session: &ShardSession, slots: &mut [Slot]) {
    let watermarks = session.messages.inspect(|shard| shard.buffer.watermarks().clone());
    for slot in &mut *slots {
        slot.epoch = slot.entry.epoch();
    }
    let waits = |slot: &Slot| {
        !watermarks.passes_all_keys(slot.epoch)
            && watermarks.admit(slot.entry.key(), slot.epoch) == Admission::ShardWaits
    };
    if !slots.iter().any(waits) {
        return;
    }
    let fence = fence_epoch(session).await.unwrap_or(0);
    for slot in slots.iter_mut().filter(|slot| slot.epoch > fence && waits(slot)) {
        slot.epoch = 0;
    }
    if let Some(first) = slots.iter().find(|slot| waits(slot)) {
        session.lease.member.awaited_epoch.send_replace(first.epoch);
    }
}

/// Ends the shard's wait for a message that the watermark may never reach. Returns whether it did.
///
/// If the message was deleted or is no longer pending, the watermark follows another message of the
/// shard, which may have a lower epoch.
pub(super) async fn check_awaited(session: &ShardSession) -> bool {
    let Some((id, epoch)) = session.messages.inspect(|shard| shard.buffer.awaited()) else { return false };
    // A fence that has disappeared since will be restored, so it does not end the wait.
    if fence_epoch(session).await.is_some_and(|fence| fence < epoch) {
        session.messages.update(|shard| shard.buffer.stop_awaiting(id));
        return true;
    }
    let is_removed = claims::is_no_longer_pending(session, id).await;
    if is_removed && claims::ack_deleted(session, &[id]).await.is_ok() {
        session.messages.update(|shard| shard.remove_awaited(id));
        return true;
    }
    false
}

/// Returns the epoch of the shard's fence: `None` if it has none, `u64::MAX` if it cannot be read.
///
/// A higher `rsc-epoch` was copied from another stream, and the watermark may never reach it.
async fn fence_epoch(session: &ShardSession) -> Option<u64> {
    let redis_activity = &session.context.redis_activity;
    let fence = fence_key(session.context.group.stream_prefix(), session.lease.index);
    match claims::send(session, ::redis::cmd("HGET").arg(fence).arg("epoch")).await {
        Ok(reply) => {
            redis_activity.record_success();
            session.record_read();
            rsc_redis::text(reply).ok().and_then(|epoch| epoch.parse().ok())
        }
        Err(_) => {
            redis_activity.record_failure();
            Some(u64::MAX)
        }
    }
}
