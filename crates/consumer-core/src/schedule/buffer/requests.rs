//! Applies an operator's requests to the keys of a buffer (protocol: "Requests").

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashSet;
use rsc_protocol::hash::key_hash;
use rsc_protocol::key_requests::BacklogRequest;
use rsc_protocol::monitoring::EntryId;

use super::{Arrival, Buffer, QueueId};
use crate::model::entry::Entry;
use crate::model::retry::Attempts;
use crate::model::settings::Order;
use crate::model::watermarks::Watermarks;
use crate::schedule::key_queue::KeyQueue;
use crate::schedule::slot::{Failure, Parked, Slot};

/// A message in the buffer.
#[derive(Clone, Copy)]
enum Buffered<'a> {
    HandedOut,
    Loaded(&'a Slot),
    Parked(&'a Parked),
}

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
            // Its request would change nothing, and take the room of others until a handler is free.
            let is_due_already = Some(queue.attempts()) == requested_after(queue)
                && queue.state().is_due()
                && queue.retry_at() <= now;
            if is_due_already || Some(queue.attempts()) > requested_after(queue) {
                ended.extend(queue.first_id());
            } else if queue.state().is_blocked() {
                ended.extend(queue.first_id());
                due.push(queue_id);
            }
        }
        self.end_delays(&due, now);
        ended
    }

    /// Replaces the watermarks, but releases no message until [`Self::note_requests_read`].
    ///
    /// A skip in a key's former shard can be the reason why the watermarks rise. The rest of that backlog is in
    /// this shard, and would start before its own request was known.
    pub(crate) fn set_watermarks_and_await_requests(&mut self, watermarks: &Watermarks) {
        self.gate.earlier_watermarks.get_or_insert_with(|| self.gate.watermarks.clone());
        self.set_watermarks(watermarks);
    }

    pub(crate) fn is_awaiting_requests(&self) -> bool {
        self.gate.earlier_watermarks.is_some()
    }

    /// Releases the messages that were free to start when a read of the requests was sent.
    pub(crate) fn note_requests_read(&mut self, sent_under: Watermarks) {
        if self.is_awaiting_requests() {
            self.gate.earlier_watermarks = (sent_under != self.gate.watermarks).then_some(sent_under);
            self.apply_gate();
        }
    }

    /// Replaces the requests to skip backlogs, and takes their keys out of their lanes and delays.
    pub(crate) fn set_backlog_requests<'a>(
        &mut self,
        requests: impl Iterator<Item = &'a BacklogRequest> + Clone,
        now: Duration,
    ) {
        for added in
            requests.clone().filter(|request| !self.gate.backlog_requests_of(&request.key).contains(request))
        {
            self.backlog_starts.insert(added.key.clone(), EntryId::MIN);
        }
        self.gate.set_backlog_requests(requests.clone());
        // These may have lost their requests.
        self.reconsider(self.skipping.iter().map(|(_, queue_id)| *queue_id).collect(), now);
        let has_covered_message = |request: &&BacklogRequest| {
            self.queues.get(&self.queue_for(Some(&request.key))).is_some_and(|queue| {
                queue.first_id().is_some_and(|id| id <= request.last_id)
                    && queue.first_key_hash() == Some(key_hash(&request.key))
            })
        };
        let covered = requests.filter(has_covered_message).map(|request| self.queue_for(Some(&request.key)));
        self.reconsider(covered.collect(), now);
    }

    /// Replaces the requests to skip single messages, and takes their keys out of their lanes and delays.
    ///
    /// A request stays for as long as its message is in the buffer, because its dead letter may be on its way.
    pub(crate) fn set_skip_requests(&mut self, requests: BTreeMap<EntryId, String>, now: Duration) {
        let mut skipped_in = std::mem::take(&mut self.skipped_in);
        skipped_in.retain(|id, queue_id| self.find(*queue_id, *id).is_some());
        let known = &mut self.gate.skip_requests;
        let added: HashSet<EntryId> = requests.keys().copied().filter(|id| !known.contains_key(id)).collect();
        known.retain(|id, _| skipped_in.contains_key(id));
        known.extend(requests);
        self.skipped_in = skipped_in;
        if added.is_empty() {
            return;
        }
        // One search finds all new messages, however many they are.
        let arriving = self.arrivals.iter().map(|(queue_id, arrival)| (arrival.id(), *queue_id));
        let queued = self.queues.iter().flat_map(|(queue_id, queue)| queue.ids().map(|id| (id, *queue_id)));
        let buffered = arriving.chain(queued).chain(self.tenants.deferred_ids());
        self.skipped_in.extend(buffered.filter(|(id, _)| added.contains(id)));
        self.reconsider(self.select(|queue| queue.first_id().is_some_and(|id| added.contains(&id))), now);
    }

    /// Chooses the state of queues again, after a request to skip their first messages has begun or ended.
    fn reconsider(&mut self, queue_ids: Vec<QueueId>, now: Duration) {
        let (delayed, others): (Vec<QueueId>, Vec<QueueId>) =
            queue_ids.into_iter().partition(|queue_id| self.queues[queue_id].state().is_blocked());
        for queue_id in others {
            self.withdraw(queue_id);
            self.reschedule(queue_id);
        }
        self.end_delays(&delayed, now);
    }

    fn end_delays(&mut self, queue_ids: &[QueueId], now: Duration) {
        if queue_ids.is_empty() {
            return;
        }
        for queue_id in queue_ids {
            self.update_queue(*queue_id, |queue, _, ledger| queue.end_delay(now, ledger));
        }
        self.admit();
    }

    /// Returns the messages to skip singly, each with its requester.
    pub(crate) fn skip_requests(&self) -> &BTreeMap<EntryId, String> {
        &self.gate.skip_requests
    }

    /// Forgets the request to skip a message that is about to be removed.
    pub(in crate::schedule) fn end_skip_request(&mut self, id: EntryId) {
        self.gate.skip_requests.remove(&id);
        self.skipped_in.remove(&id);
    }

    /// Returns the queue of a message that is skipped singly, if the buffer has it.
    pub(in crate::schedule) fn queue_of_skipped(&self, id: EntryId) -> Option<QueueId> {
        self.skipped_in.get(&id).copied().filter(|queue_id| self.find(*queue_id, id).is_some())
    }

    /// Returns the oldest messages that are skipped singly and are in no call, with their attempts.
    ///
    /// Only a single one can exceed `max_bytes`.
    pub(crate) fn next_skipped(&self, max_bytes: usize) -> Vec<(EntryId, Attempts)> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (id, queue_id) in self.skipped_in.iter().filter(|(id, _)| !self.gate.overdue.contains(**id)) {
            let (size, attempts) = match self.find(*queue_id, *id) {
                Some(Buffered::Loaded(slot)) => (slot.entry.size, slot.attempts),
                Some(Buffered::Parked(parked)) => (parked.size(), parked.attempts()),
                Some(Buffered::HandedOut) | None => continue,
            };
            bytes += size;
            if bytes > max_bytes && !batch.is_empty() {
                break;
            }
            batch.push((*id, attempts));
        }
        batch
    }

    /// Returns the messages to skip singly that are neither in the buffer nor in an overdue call.
    pub(in crate::schedule) fn skipped_elsewhere(&self) -> impl Iterator<Item = EntryId> {
        let ids = self.gate.skip_requests.keys().copied();
        ids.filter(|id| self.queue_of_skipped(*id).is_none() && !self.gate.overdue.contains(*id))
    }

    /// Returns the last error of a message that is in the buffer.
    pub(crate) fn failure_of(&self, entry: &Entry) -> Option<Arc<Failure>> {
        match self.find(self.queue_for(entry.key()), entry.position)? {
            Buffered::Loaded(slot) => slot.failure.clone(),
            Buffered::Parked(parked) => Some(parked.failed()?.failure),
            Buffered::HandedOut => None,
        }
    }

    /// Finds a message that is in this queue, or waits to enter it.
    fn find(&self, queue_id: QueueId, id: EntryId) -> Option<Buffered<'_>> {
        if let Some(queue) = self.queues.get(&queue_id)
            && let Some(position) = queue.position(id)
        {
            return Some(match queue.slots().get(position) {
                _ if queue.is_handed_out(position) && !mutant!(SkipsRunningMessage) => Buffered::HandedOut,
                Some(slot) => Buffered::Loaded(slot),
                None => Buffered::Parked(&queue.parked()[position - queue.slots().len()]),
            });
        }
        let deferred = self.tenants.deferred_of(queue_id);
        if let Ok(position) = deferred.binary_search_by_key(&id, |parked| parked.id) {
            return Some(Buffered::Parked(&deferred[position]));
        }
        Some(match &self.arrivals[self.arrival_position(id)?] {
            (_, Arrival::Loaded(slot)) => Buffered::Loaded(slot),
            (_, Arrival::Parked(parked)) => Buffered::Parked(parked),
        })
    }

    /// Returns the queue that the messages with this key enter.
    pub(crate) fn queue_for(&self, key: Option<&[u8]>) -> QueueId {
        key.filter(|_| self.gate.order == Order::Key).map(|key| self.hasher.hash_one(key))
    }
}
