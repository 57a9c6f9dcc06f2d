//! Selects the parked messages to load again, within the shard's share of the memory.

use rsc_protocol::monitoring::EntryId;

use super::{Buffer, QueueId};
use crate::consumer::core::retry::Attempts;
use crate::consumer::core::schedule::key_queue::KeyQueue;
use crate::consumer::core::schedule::slot::{Parked, Slot};

/// The parked messages to fetch next.
#[derive(Debug, Default)]
pub(crate) struct FetchPlan {
    pub(crate) messages: Vec<FetchRequest>,
    pub(crate) bytes: usize,
    /// How many queues from the front of `Buffer::to_fetch` the plan has dealt with.
    queues: usize,
    /// Whether the next queue's first message does not fit into memory.
    pub(in crate::consumer::core::schedule) lacks_memory: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchRequest {
    queue_id: QueueId,
    pub(crate) id: EntryId,
    pub(crate) attempts: Attempts,
}

impl FetchPlan {
    fn add(&mut self, queue_id: QueueId, parked: &Parked) {
        self.messages.push(FetchRequest { queue_id, id: parked.id, attempts: parked.attempts() });
        self.bytes += parked.size();
    }
}

impl Buffer {
    /// Returns whether a queue needs parked messages.
    pub(crate) fn needs_fetch(&self) -> bool {
        !self.to_fetch.is_empty()
    }

    /// Selects up to `max` parked messages whose turn has come and that fit into memory.
    ///
    /// Changes nothing, so a fetch that fails or is cancelled is planned again.
    pub(in crate::consumer::core::schedule) fn plan_fetch(&self, max: usize) -> FetchPlan {
        let mut plan = FetchPlan::default();
        for queue_id in &self.to_fetch {
            if plan.messages.len() >= max {
                break;
            }
            if let Some(queue) = self.queues.get(queue_id) {
                for (index, parked) in queue.next_to_fetch(&self.gate, &self.ledger).enumerate() {
                    let is_needed_first = index == 0 && queue.slots.is_empty();
                    let fits = self.fits_fetched(queue, plan.bytes + parked.size())
                        || (is_needed_first && plan.messages.is_empty() && self.may_exceed_share(queue));
                    if fits && plan.messages.len() < max {
                        plan.add(*queue_id, parked);
                    } else if is_needed_first {
                        // The queue keeps its place, so that smaller messages cannot starve it.
                        plan.lacks_memory = true;
                        return plan;
                    } else {
                        break;
                    }
                }
            }
            plan.queues += 1;
        }
        plan
    }

    /// Returns whether `bytes` more may be fetched for `queue`.
    fn fits_fetched(&self, queue: &KeyQueue, bytes: usize) -> bool {
        let ledger = &self.ledger;
        let leaves_room_to_read = queue.is_fresh || ledger.windows.bytes + bytes <= ledger.window_share();
        ledger.bytes() + bytes <= ledger.share && leaves_room_to_read
    }

    /// Returns whether to fetch one message for `queue` although it does not fit.
    fn may_exceed_share(&self, queue: &KeyQueue) -> bool {
        // A retry does not wait for the read-ahead of other keys, which may take long to finish.
        self.ledger.windows.bytes == 0 && (!queue.is_fresh || self.ledger.read_ahead.bytes == 0)
    }

    /// Takes in the result of a fetch, in the order of `plan`. Returns the messages that it lacks,
    /// which were deleted or acknowledged by another client, and which the buffer forgets.
    pub(in crate::consumer::core::schedule) fn finish_fetch(
        &mut self,
        plan: &FetchPlan,
        fetched: Vec<Slot>,
    ) -> Vec<EntryId> {
        let mut fetched = fetched.into_iter().peekable();
        let mut removed = Vec::new();
        for FetchRequest { queue_id, id, .. } in &plan.messages {
            let slot = fetched.next_if(|slot| slot.entry.position == *id);
            self.update_queue(*queue_id, |queue, _, ledger| match slot {
                Some(slot) => queue.load(slot, ledger),
                None => removed.extend(queue.remove_parked(*id, ledger).then_some(*id)),
            });
        }
        for _ in 0..plan.queues {
            let Some(queue_id) = self.to_fetch.pop_front() else { break };
            self.update_queue(queue_id, |queue, _, _| queue.is_in_fetch_list = false);
        }
        self.admit();
        removed
    }

    pub(crate) fn has_miscounted(&self) -> bool {
        !self.ledger.miscounted.is_empty()
    }

    /// Removes and returns the attempts of the messages that have left memory, if Redis is out of date.
    pub(crate) fn take_miscounted(&mut self) -> Vec<(EntryId, Attempts)> {
        std::mem::take(&mut self.ledger.miscounted)
    }

    /// Adds attempts that have yet to be stored, such as a result of [`Self::take_miscounted`].
    pub(crate) fn restore_miscounted(&mut self, miscounted: Vec<(EntryId, Attempts)>) {
        self.ledger.miscounted.splice(..0, miscounted);
    }
}
