//! Finds the messages of the backlogs that are being skipped (protocol: "Requests").
//!
//! They are found wherever they wait, so that a skip depends neither on other keys nor on free memory. Each
//! key's search goes on where it has stopped, because a queue in shard order can be very long.

use rsc_protocol::hash::key_hash;
use rsc_protocol::key_requests::{BacklogRequest, Disposal};
use rsc_protocol::monitoring::EntryId;

use super::{Arrival, Buffer};
use crate::model::entry::Entry;
use crate::model::retry::Attempts;
use crate::schedule::slot::{Parked, Slot};

/// A message that the search for a key comes across.
struct Candidate {
    id: EntryId,
    /// Of a parked message, only the key's hash is known.
    may_have_key: bool,
    epoch: u64,
    size: usize,
    attempts: Attempts,
}

impl Candidate {
    fn loaded(slot: &Slot, key: &[u8]) -> Self {
        Candidate {
            id: slot.entry.position,
            may_have_key: slot.entry.key() == Some(key),
            epoch: slot.epoch,
            size: slot.entry.size,
            attempts: slot.attempts,
        }
    }

    fn parked(parked: &Parked, hash: u32) -> Self {
        Candidate {
            id: parked.id,
            may_have_key: parked.key_hash == Some(hash),
            epoch: parked.epoch,
            size: parked.size(),
            attempts: parked.attempts(),
        }
    }
}

/// The oldest messages that one request may cover. Their whole keys have yet to be compared.
pub(crate) struct BacklogBatch {
    pub(crate) request: BacklogRequest,
    pub(crate) messages: Vec<(EntryId, Attempts)>,
}

impl Buffer {
    /// Returns the ID up to which the shard has to be read for the requests to skip backlogs.
    pub(crate) fn end_of_backlogs(&self) -> Option<EntryId> {
        self.gate.end_of_backlogs
    }

    /// Returns whether [`Self::next_of_backlog`] may find anything.
    pub(crate) fn has_backlogs(&self) -> bool {
        !self.backlog_starts.is_empty()
    }

    /// Returns whether the buffer may have a message that `request` covers, or waits for one from a former owner.
    pub(crate) fn has_backlog(&self, request: &BacklogRequest) -> bool {
        self.backlog_starts.get(&request.key).is_some_and(|start| *start <= request.last_id)
            || self.gate.is_retained(key_hash(&request.key))
    }

    /// Returns whether any request that covers a message asks to cancel its call.
    pub(crate) fn is_cancel_requested(&self, entry: &Entry) -> bool {
        let Some(key) = entry.key() else { return false };
        let mut requests = self.gate.backlog_requests_of(key).iter();
        requests.any(|request| request.cancels_call && request.covers(entry.position, Some(key)))
    }

    /// Has the search find a new message, if a request covers it.
    pub(super) fn note_if_in_backlog(&mut self, entry: &Entry) {
        if let Some(request) = self.gate.backlog_request(entry) {
            let start = self.backlog_starts.entry(request.key.clone()).or_insert(entry.position);
            *start = entry.position.min(*start);
        }
    }

    /// Lets the search for `key` pass its first candidate, which has turned out to share only the key's hash.
    pub(crate) fn pass_other_key(&mut self, key: &[u8], id: EntryId) {
        if let Some(start) = self.backlog_starts.get_mut(key).filter(|start| **start == id) {
            *start = id.next().unwrap_or(EntryId::MAX);
        }
    }

    /// Returns the next messages of a backlog that is skipped in a way that `is_wanted` accepts.
    ///
    /// There is at least one, and only a single one can exceed `max_bytes`.
    pub(crate) fn next_of_backlog(
        &mut self,
        is_wanted: impl Fn(&Disposal) -> bool,
        max_bytes: usize,
    ) -> Option<BacklogBatch> {
        let mut starts = std::mem::take(&mut self.backlog_starts);
        let mut batch = None;
        starts.retain(|key, start| {
            if batch.is_some() {
                return true;
            }
            let Some(first) = self.candidates(key, *start).next().map(|candidate| candidate.id) else {
                return false;
            };
            let Some(request) = self.gate.backlog_request_for(key, first) else { return false };
            *start = first;
            if is_wanted(&request.disposal) && !self.is_running(key) {
                batch = self.batch_from(first, request, max_bytes);
            }
            true
        });
        self.backlog_starts = starts;
        batch
    }

    fn batch_from(&self, first: EntryId, request: &BacklogRequest, max_bytes: usize) -> Option<BacklogBatch> {
        let key = request.key.as_slice();
        let hash = key_hash(key);
        let mut messages = Vec::new();
        let mut bytes = 0;
        for candidate in self.candidates(key, first) {
            bytes += candidate.size;
            let may_skip = self.gate.backlog_request_for(key, candidate.id) == Some(request)
                && self.gate.may_skip(hash, candidate.epoch, &request.disposal);
            if !may_skip || (bytes > max_bytes && !messages.is_empty()) {
                break;
            }
            messages.push((candidate.id, candidate.attempts));
        }
        (!messages.is_empty()).then(|| BacklogBatch { request: request.clone(), messages })
    }

    /// Returns whether a message of the key is handed out.
    fn is_running(&self, key: &[u8]) -> bool {
        let Some(queue) = self.queues.get(&self.queue_for(Some(key))) else { return false };
        let mut handed_out =
            queue.slots().iter().enumerate().take_while(|(position, _)| queue.is_handed_out(*position));
        handed_out.any(|(_, slot)| slot.entry.key() == Some(key))
    }

    /// Returns the messages from `start` on that may have the key, the oldest first.
    fn candidates(&self, key: &[u8], start: EntryId) -> impl Iterator<Item = Candidate> {
        let hash = key_hash(key);
        let queue_id = self.queue_for(Some(key));
        let queue = self.queues.get(&queue_id);
        let deferred = self.tenants.deferred_of(queue_id).iter().filter(move |parked| parked.id >= start);

        let slots = queue.into_iter().flat_map(|queue| queue.slots());
        let slots = slots.filter(move |slot| slot.entry.position >= start);
        let mut loaded: Vec<Candidate> = slots.map(|slot| Candidate::loaded(slot, key)).collect();
        loaded.sort_unstable_by_key(|candidate| candidate.id);

        let parked = queue
            .into_iter()
            .flat_map(move |queue| {
                queue.parked().range(queue.parked().partition_point(|parked| parked.id < start)..)
            })
            .chain(deferred)
            .map(move |parked| Candidate::parked(parked, hash));

        let first_arrival = self.arrivals.partition_point(|(_, arrival)| arrival.id() < start);
        let arriving = self.arrivals.range(first_arrival..).map(move |(_, arrival)| match arrival {
            Arrival::Loaded(slot) => Candidate::loaded(slot, key),
            Arrival::Parked(parked) => Candidate::parked(parked, hash),
        });
        // A message that was claimed late can wait behind newer ones.
        let in_order = merge(merge(loaded.into_iter(), parked), arriving);
        // The filter comes last, because the merge would otherwise search each sequence for its first match.
        in_order.filter(|candidate| candidate.may_have_key)
    }
}

/// Combines two sequences that are in ID order.
fn merge(
    one: impl Iterator<Item = Candidate>,
    other: impl Iterator<Item = Candidate>,
) -> impl Iterator<Item = Candidate> {
    let mut one = one.peekable();
    let mut other = other.peekable();
    std::iter::from_fn(move || {
        let is_oldest = |candidate: &Candidate| other.peek().is_none_or(|next| candidate.id < next.id);
        one.next_if(is_oldest).or_else(|| other.next())
    })
}
