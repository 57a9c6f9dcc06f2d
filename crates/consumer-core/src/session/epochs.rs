//! Finds the epoch that each message has to wait for (protocol: "Key order across resizes").
//!
//! An `rsc-epoch` above that of the shard's fence was copied from another stream, and the watermark may
//! never reach it.

use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

use super::context::Context;
use super::lookup::Lookup;
use crate::interface::action::Action;
use crate::interface::request::{Answer, Reply, Request};
use crate::model::ids::Task;
use crate::model::watermarks::Admission;
use crate::schedule::{QueueId, Slot};

/// The minimum time between two checks of the message with which a whole shard waits.
const SHARD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a held message. Each check reads its payload, and a failing key can be held for days.
const HELD_CHECK_INTERVAL: Duration = Duration::from_secs(10);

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

/// Ends the wait of a message that the watermark may never reach.
///
/// If the oldest waiting message was deleted or is no longer pending, the watermark follows another message
/// of the shard, which may have a lower epoch and be queued behind it.
#[derive(Debug, Default)]
pub(super) struct WaitChecker {
    check: Option<Check>,
    check_shard_at: Duration,
    check_held_at: Duration,
}

#[derive(Debug)]
struct Check {
    id: EntryId,
    waiter: Waiter,
    state: State,
}

/// The thing that waits with the checked message.
#[derive(Clone, Copy, Debug)]
enum Waiter {
    Shard,
    HeldKey(QueueId),
}

/// The step whose answer is awaited. They follow each other in this order.
#[derive(Debug)]
enum State {
    ComparingEpoch(u64),
    LookingUp(Lookup),
}

/// The state of a [`Check`] after an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Checking,
    StillWaiting,
    WaitEnded,
}

impl WaitChecker {
    /// Starts a check if one is due. The reporter's rounds wake a session that has waiting messages.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        if self.check.is_none() && context.now >= self.check_shard_at && context.has_lease() {
            self.check_shard_at = context.now + SHARD_CHECK_INTERVAL;
            self.check = Check::of_waiting_shard(context);
        }
        if self.check.is_none() && context.now >= self.check_held_at && context.has_lease() {
            self.check_held_at = context.now + HELD_CHECK_INTERVAL;
            self.check = Check::of_held_key(context);
        }
    }

    /// Gives up the check in progress.
    pub(super) fn abort(&mut self, context: &mut Context<'_>) {
        context.abort(Task::WaitChecker);
        self.check = None;
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        let Some(mut check) = self.check.take() else { return };
        match (check.on_answer(context, answer), check.waiter) {
            (Progress::Checking, _) => self.check = Some(check),
            (Progress::StillWaiting, _) => {}
            (Progress::WaitEnded, Waiter::Shard) => self.check_shard_at = context.now,
            (Progress::WaitEnded, Waiter::HeldKey(_)) => {
                // Another key may now have the oldest held message.
                context.refresh_index();
                self.check_held_at = context.now;
            }
        }
    }
}

impl Check {
    fn of_held_key(context: &mut Context<'_>) -> Option<Self> {
        let (id, queue_id) = context.shard().buffer.oldest_held()?;
        let lookup = Lookup::start_with_deleted(context, Task::WaitChecker, vec![id]);
        Some(Check { id, waiter: Waiter::HeldKey(queue_id), state: State::LookingUp(lookup) })
    }

    fn of_waiting_shard(context: &mut Context<'_>) -> Option<Self> {
        let (id, epoch) = context.shard().buffer.awaited()?;
        context.send(Task::WaitChecker, Request::ReadEpoch);
        Some(Check { id, waiter: Waiter::Shard, state: State::ComparingEpoch(epoch) })
    }

    fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) -> Progress {
        let id = self.id;
        match (&mut self.state, answer) {
            (State::ComparingEpoch(epoch), answer) => {
                // A fence that has disappeared since will be restored, so it does not end the wait.
                if fence_epoch(context, &answer).is_some_and(|fence_epoch| fence_epoch < *epoch) {
                    context.update_shard(|shard| shard.buffer.stop_awaiting(id));
                    return Progress::WaitEnded;
                }
                self.state =
                    State::LookingUp(Lookup::start_with_deleted(context, Task::WaitChecker, vec![id]));
                Progress::Checking
            }
            (State::LookingUp(lookup), answer) => {
                match answer.and_then(|reply| lookup.on_reply(context, reply)) {
                    Ok(None) => Progress::Checking,
                    Ok(Some(conclusion)) if conclusion.gone.contains(&id) => {
                        context.update_shard(|shard| match self.waiter {
                            Waiter::HeldKey(queue_id) => shard.forget([(id, queue_id)]),
                            Waiter::Shard => shard.remove_awaited(id),
                        });
                        Progress::WaitEnded
                    }
                    Ok(Some(_)) | Err(_) => Progress::StillWaiting,
                }
            }
        }
    }
}
