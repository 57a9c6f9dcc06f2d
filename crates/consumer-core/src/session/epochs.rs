//! Finds the epoch that each message has to wait for (protocol: "Key order across resizes").
//!
//! An `rsc-epoch` above that of the shard's fence was copied from another stream, and the watermark may
//! never reach it.

use rsc_protocol::monitoring::EntryId;

use super::ack_check::{AckCheck, AckStatus};
use super::claim;
use super::context::Context;
use crate::interface::action::Action;
use crate::interface::request::{Answer, Reply, Request};
use crate::model::ids::Task;
use crate::model::watermarks::Admission;
use crate::schedule::Slot;

/// Sets the epoch of messages that were just read or claimed. Returns whether their shard would have to
/// wait, in which case the epochs need to be [verified](verify).
pub(super) fn assign(context: &Context<'_>, slots: &mut [Slot]) -> bool {
    for slot in &mut *slots {
        slot.epoch = if mutant!(WatermarkIgnored) { 0 } else { slot.entry.epoch() };
    }
    slots.iter().any(|slot| stops_shard(context, slot))
}

/// Lets the messages with a foreign epoch pass, given the answer to a [`Request::ReadEpoch`].
pub(super) fn verify(context: &mut Context<'_>, slots: &mut [Slot], answer: &Answer) {
    let fence_epoch = fence_epoch(context, answer).unwrap_or(0);
    for slot in slots.iter_mut().filter(|slot| slot.epoch > fence_epoch && stops_shard(context, slot)) {
        slot.epoch = 0;
    }
    if let Some(first) = slots.iter().find(|slot| stops_shard(context, slot)) {
        context.actions.push(Action::AwaitWatermark(first.epoch));
    }
}

fn stops_shard(context: &Context<'_>, slot: &Slot) -> bool {
    let watermarks = context.shard().buffer.watermarks();
    !watermarks.passes_all_keys(slot.epoch)
        && watermarks.admit(slot.entry.key(), slot.epoch) == Admission::ShardWaits
}

/// Returns the epoch of the shard's fence: `None` if it has none, `u64::MAX` if it cannot be read.
fn fence_epoch(context: &mut Context<'_>, answer: &Answer) -> Option<u64> {
    let Ok(Reply::Epoch(epoch)) = answer else { return Some(u64::MAX) };
    context.session.read_at = context.now;
    *epoch
}

/// Ends the shard's wait for a message that the watermark may never reach.
///
/// If the message was deleted or is no longer pending, the watermark follows another message of the
/// shard, which may have a lower epoch.
#[derive(Debug)]
pub(super) struct AwaitedCheck {
    id: EntryId,
    state: State,
}

/// The step whose answer is awaited. They follow each other in this order.
#[derive(Debug)]
enum State {
    ComparingEpoch(u64),
    LookingUp,
    Checking(AckCheck),
}

/// The state of an [`AwaitedCheck`] after an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaited {
    Checking,
    StillWaiting,
    WaitEnded,
}

impl AwaitedCheck {
    /// Starts a check, if the shard waits for the watermark.
    pub(super) fn start(context: &mut Context<'_>) -> Option<Self> {
        let (id, epoch) = context.shard().buffer.awaited()?;
        context.send(Task::Reader, Request::ReadEpoch);
        Some(AwaitedCheck { id, state: State::ComparingEpoch(epoch) })
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) -> Awaited {
        let id = self.id;
        if let State::ComparingEpoch(epoch) = self.state {
            // A fence that has disappeared since will be restored, so it does not end the wait.
            if fence_epoch(context, &answer).is_some_and(|fence_epoch| fence_epoch < epoch) {
                context.update_shard(|shard| shard.buffer.stop_awaiting(id));
                return Awaited::WaitEnded;
            }
            context.send(Task::Reader, Request::FindDeleted(vec![id]));
            self.state = State::LookingUp;
            return Awaited::Checking;
        }
        let is_removed = match (&self.state, answer) {
            (State::Checking(check), Ok(reply)) => match check.on_reply(context, reply) {
                Ok(AckStatus::Confirmed) => true,
                Ok(AckStatus::Unconfirmed) => return Awaited::Checking,
                Err(_) => false,
            },
            (_, Ok(Reply::Ids(deleted))) => {
                if !claim::acknowledge_deleted(context, Task::Reader, deleted) {
                    context.send(Task::Reader, Request::LookUpPending(vec![id]));
                }
                return Awaited::Checking;
            }
            (_, Ok(Reply::Pending(rows))) if rows.is_empty() => {
                self.state = State::Checking(AckCheck::start(context, Task::Reader, vec![id]));
                return Awaited::Checking;
            }
            (_, Ok(Reply::Done)) => true,
            _ => false,
        };
        if !is_removed {
            return Awaited::StillWaiting;
        }
        context.update_shard(|shard| shard.remove_awaited(id));
        Awaited::WaitEnded
    }
}
