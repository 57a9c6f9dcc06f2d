//! Selects the parked messages to load again, within the shard's share of the memory.
//!
//! If memory is short, the order of the fetches decides which keys can run. Each fetch is for one pool, and
//! the pools alternate. Within a pool, fetches alternate between the keys that asked first and those with
//! the least waiting work.

use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

use super::{Buffer, QueueId};
use crate::model::retry::Attempts;
use crate::schedule::fair_queue::{FairQueue, QueueOrder, Start};
use crate::schedule::key_queue::KeyQueue;
use crate::schedule::slot::{Parked, PerPool, Pool, Slot};

/// The queues that need parked messages.
#[derive(Debug, Default)]
pub(super) struct FetchLists {
    pub(super) queues: PerPool<FairQueue<QueueId>>,
    /// The order of each pool's next fetch.
    orders: PerPool<QueueOrder>,
    /// The pool of the last fetch.
    last_pool: Pool,
}

impl FetchLists {
    pub(super) fn push(&mut self, queue_id: QueueId, queue: &mut KeyQueue, pool: Pool, work: Duration) {
        queue.records.fetch_list = Some(pool);
        // Without a cost, the fair order is the one in which the queues have asked.
        self.queues[pool].push(queue_id, Start::After { cost: Duration::ZERO, work });
    }

    pub(super) fn remove(&mut self, queue_id: QueueId, queue: &mut KeyQueue) {
        if let Some(pool) = queue.records.fetch_list.take() {
            self.queues[pool].remove(queue_id);
        }
    }
}

/// The parked messages to fetch next.
#[derive(Debug, Default)]
pub(crate) struct FetchPlan {
    pub(crate) messages: Vec<FetchRequest>,
    pub(crate) bytes: usize,
    /// Whether it has a retry that exceeds its pool.
    pub(crate) has_large_retry: bool,
    pub(in crate::schedule) pool: Pool,
    /// The queues of the pool's list that the plan has dealt with.
    queues: Vec<QueueId>,
    /// Whether the next queue's first message, or its batch per key, does not fit into memory.
    lacks_memory: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchRequest {
    queue_id: QueueId,
    pub(crate) id: EntryId,
    pub(crate) attempts: Attempts,
}

impl FetchPlan {
    /// Returns whether more retries are due than their pool has room for.
    pub(crate) fn fills_retry_pool(&self) -> bool {
        self.pool == Pool::Retry && self.lacks_memory
    }

    fn add(&mut self, queue_id: QueueId, parked: &Parked) {
        self.messages.push(FetchRequest { queue_id, id: parked.id, attempts: parked.attempts() });
        self.bytes += parked.size();
    }
}

impl Buffer {
    /// Returns whether a queue needs parked messages.
    pub(crate) fn needs_fetch(&self) -> bool {
        Pool::FETCHED.into_iter().any(|pool| self.needs_fetch_into(pool))
    }

    pub(in crate::schedule) fn needs_fetch_into(&self, pool: Pool) -> bool {
        !self.to_fetch.queues[pool].is_empty()
    }

    /// Selects the parked messages whose turn has come and that fit into memory. It exceeds `max` only to complete a
    /// batch per key.
    ///
    /// Their queues stay listed, so a fetch that fails or is cancelled is planned again. `has_room_for_large_retry`
    /// allows a retry that exceeds its pool.
    pub(in crate::schedule) fn plan_fetch(
        &mut self,
        max: usize,
        has_room_for_large_retry: bool,
    ) -> FetchPlan {
        let mut pools = Pool::FETCHED;
        let last = pools.iter().position(|pool| *pool == self.to_fetch.last_pool);
        pools.rotate_left(last.map_or(0, |position| position + 1));
        for pool in pools {
            let plan = self.plan_fetch_into(pool, max, pool != Pool::Retry || has_room_for_large_retry);
            // New messages must not enter the pool while a fetch that needs all of it is on its way.
            let exceeds_pool = plan.bytes > self.ledger.share_of(pool);
            self.ledger.pools[pool].is_fetch_waiting = plan.lacks_memory || exceeds_pool;
            if !plan.messages.is_empty() {
                return plan;
            }
            self.unlist(&plan);
        }
        FetchPlan::default()
    }

    fn plan_fetch_into(&self, pool: Pool, max: usize, may_exceed: bool) -> FetchPlan {
        let mut plan = FetchPlan { pool, ..FetchPlan::default() };
        for queue_id in self.to_fetch.queues[pool].keys(self.to_fetch.orders[pool]) {
            if plan.messages.len() >= max {
                break;
            }
            if let Some(queue) = self.queues.get(&queue_id) {
                let goes_alone = may_exceed
                    && queue.slots().is_empty()
                    && plan.messages.is_empty()
                    && self.may_exceed_share(queue, pool);
                let wanted = queue.next_to_fetch(&self.gate, &self.ledger);
                let needed = self.messages_to_start(queue);
                let needed_bytes =
                    wanted.clone().take(needed).map(Parked::size).reduce(usize::saturating_add);
                let lacks_memory =
                    needed_bytes.is_some_and(|bytes| !self.fits_fetched(queue, pool, plan.bytes + bytes));
                if lacks_memory && !goes_alone {
                    // The queue keeps its place, so that smaller messages cannot starve it.
                    plan.lacks_memory = true;
                    return plan;
                }
                // `max` is reduced after a reply was lost, which a whole batch may have made too large.
                let at_least = if max < self.ledger.max_window { 0 } else { needed };
                for (index, parked) in wanted.take(at_least.max(max - plan.messages.len())).enumerate() {
                    let fits = self.fits_fetched(queue, pool, plan.bytes + parked.size());
                    let may_fetch = fits || (goes_alone && index < needed);
                    if !may_fetch {
                        break;
                    }
                    plan.has_large_retry |= !fits && pool == Pool::Retry;
                    plan.add(queue_id, parked);
                }
            }
            plan.queues.push(queue_id);
        }
        plan
    }

    /// Returns for how many of its next messages a queue needs memory at once. A queue without loaded messages
    /// needs its first one, or its whole batch if batches are per key.
    fn messages_to_start(&self, queue: &KeyQueue) -> usize {
        if !queue.slots().is_empty() {
            return 0;
        }
        self.ledger.key_batch.map_or(1, |room| room.messages)
    }

    /// Returns whether `bytes` more may be fetched for `queue`.
    fn fits_fetched(&self, queue: &KeyQueue, pool: Pool, bytes: usize) -> bool {
        let ledger = &self.ledger;
        let fits_pool = ledger.pools[pool].bytes + bytes <= ledger.share_of(pool);
        // The reader waits for a fresh key, which must therefore not wait for the windows of slow keys.
        let may_use_read_ahead = queue.is_fresh() && pool == Pool::Backlog;
        ledger.charged_bytes() + bytes <= ledger.share && (fits_pool || may_use_read_ahead)
    }

    /// Returns whether to fetch what `queue` needs to start, although it does not fit.
    fn may_exceed_share(&self, queue: &KeyQueue, pool: Pool) -> bool {
        let pools = &self.ledger.pools;
        // A retry does not wait for the read-ahead of other keys, which may take long to finish.
        pools[pool].bytes == 0 && (!queue.is_fresh() || pools[Pool::ReadAhead].bytes == 0)
    }

    /// Takes in the result of a fetch, in the order of `plan`. Returns the messages that it lacks,
    /// which were deleted or acknowledged by another client, and which the buffer forgets.
    pub(in crate::schedule) fn finish_fetch(&mut self, plan: &FetchPlan, fetched: Vec<Slot>) -> Vec<EntryId> {
        let mut fetched = fetched.into_iter().peekable();
        let mut removed = Vec::new();
        for FetchRequest { queue_id, id, .. } in &plan.messages {
            let slot = fetched.next_if(|slot| slot.entry.position == *id);
            self.update_queue(*queue_id, |queue, _, ledger| match slot {
                Some(slot) => queue.load(slot, plan.pool, ledger),
                None => removed.extend(queue.remove_parked(*id, ledger).then_some(*id)),
            });
        }
        self.unlist(plan);
        self.to_fetch.last_pool = plan.pool;
        if !mutant!(FetchInOrderOfAsking) {
            self.to_fetch.orders[plan.pool] = self.to_fetch.orders[plan.pool].other();
        }
        self.admit();
        removed
    }

    /// Takes the queues of `plan` off their list. Those that still need messages join it again.
    fn unlist(&mut self, plan: &FetchPlan) {
        for queue_id in &plan.queues {
            if let Some(queue) = self.queues.get_mut(queue_id) {
                self.to_fetch.remove(*queue_id, queue);
                self.reschedule(*queue_id);
            }
        }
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
