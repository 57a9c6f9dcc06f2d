//! Applies an operator's requests to the keys of a buffer (protocol: "Requests").

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::HashSet;
use rsc_protocol::hash::key_hash;
use rsc_protocol::key_requests::{BacklogRequest, Disposal};
use rsc_protocol::monitoring::EntryId;

use super::{Buffer, QueueId};
use crate::model::settings::Order;
use crate::model::watermarks::Admission;
use crate::schedule::key_queue::KeyQueue;
use crate::schedule::slot::Slot;

impl Buffer {
    /// Ends the delay of each message in `retries` that has had at most the attempts beside it.
    ///
    /// Returns the messages whose requests have ended. Those of the others apply once they have a delay.
    pub(crate) fn retry_now(&mut self, retries: &BTreeMap<EntryId, u64>, now: Duration) -> BTreeSet<EntryId> {
        let requested_after = |queue: &KeyQueue| retries.get(&queue.first_id()?).copied();
        let mut ended = BTreeSet::new();
        let mut due = Vec::new();
        for queue_id in self.select(|queue| requested_after(queue).is_some()) {
            let queue = &self.queues[&queue_id];
            if Some(queue.attempts()) > requested_after(queue) {
                ended.extend(queue.first_id());
            } else if queue.state().waits_for_time() {
                ended.extend(queue.first_id());
                due.push(queue_id);
            }
        }
        self.end_delays(&due, now);
        ended
    }

    /// Replaces the requests to skip backlogs, and takes their keys out of their lanes and delays.
    pub(crate) fn set_backlog_requests<'a>(
        &mut self,
        requests: impl Iterator<Item = &'a BacklogRequest> + Clone,
        now: Duration,
    ) {
        self.gate.set_backlog_requests(requests.clone());
        // These may have lost their requests.
        let mut changed: Vec<QueueId> = self.skipping.iter().map(|(_, queue_id)| *queue_id).collect();
        let mut delayed = Vec::new();
        for request in requests {
            let queue_id = self.queue_for(&request.key);
            let Some(queue) = self.queues.get(&queue_id) else { continue };
            let is_covered = queue.first_id().is_some_and(|id| id <= request.last_id)
                && queue.first_key_hash() == Some(key_hash(&request.key));
            if is_covered && queue.state().waits_for_time() {
                delayed.push(queue_id);
            } else if is_covered && queue.state().lane().is_some() {
                changed.push(queue_id);
            }
        }
        self.end_delays(&delayed, now);
        for queue_id in changed {
            self.withdraw(queue_id);
            self.reschedule(queue_id);
        }
    }

    fn end_delays(&mut self, queue_ids: &[QueueId], now: Duration) {
        if queue_ids.is_empty() {
            return;
        }
        let ending: HashSet<QueueId> = queue_ids.iter().copied().collect();
        self.timers.retain(|Reverse(timer)| !ending.contains(&timer.queue_id));
        for queue_id in queue_ids {
            self.update_queue(*queue_id, |queue, _, ledger| queue.end_delay(now, ledger));
        }
        self.admit();
    }

    /// Returns the oldest messages that wait to be skipped in a way that `is_wanted` accepts.
    ///
    /// They are the first of one queue, and one request covers them. There is at least one, and only a single
    /// one can exceed `max_bytes`.
    pub(crate) fn next_to_skip(
        &self,
        is_wanted: impl Fn(&Disposal) -> bool,
        max_bytes: usize,
    ) -> Option<(QueueId, Vec<Slot>, Disposal)> {
        self.skipping.iter().find_map(|(_, queue_id)| {
            let slots = &self.queues.get(queue_id)?.slots;
            let first = slots.front()?;
            let request =
                self.gate.backlog_request(&first.entry).filter(|request| is_wanted(&request.disposal))?;
            let mut bytes = first.entry.size;
            let further = slots.iter().skip(1).take_while(|slot| {
                bytes = bytes.saturating_add(slot.entry.size);
                bytes <= max_bytes
                    && self.gate.backlog_request(&slot.entry) == Some(request)
                    && slot.admission(&self.gate) == Admission::Start
            });
            let batch = std::iter::once(first).chain(further).cloned().collect();
            Some((*queue_id, batch, request.disposal.clone()))
        })
    }

    /// Returns whether the buffer has a message that `request` may cover, or waits for one from a former owner.
    pub(crate) fn has_backlog(&self, request: &BacklogRequest) -> bool {
        let queue_id = self.queue_for(&request.key);
        let first_queued = self.queues.get(&queue_id).and_then(KeyQueue::first_id);
        let mut arrivals = self.arrivals.iter().take_while(|(_, arrival)| arrival.id() <= request.last_id);
        first_queued.is_some_and(|id| id <= request.last_id)
            || arrivals.any(|(other, _)| *other == queue_id)
            || self.gate.is_retained(key_hash(&request.key))
    }

    /// Returns the queue that the messages with this key enter.
    fn queue_for(&self, key: &[u8]) -> QueueId {
        (self.gate.order == Order::Key).then(|| self.hasher.hash_one(key))
    }
}
