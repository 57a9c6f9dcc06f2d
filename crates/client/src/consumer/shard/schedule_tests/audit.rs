//! Recounts a buffer's counters and lists from its queues. Only this module reads private fields.

use std::cmp::Reverse;

use foldhash::HashSet;

use super::super::{Arrival, Buffer, QueueId};
use super::workload::{Number, number_of};
use crate::consumer::shard::key_queue::{KeyQueue, Status};
use crate::consumer::shard::slot::{Pool, Slot};
use crate::state::Admission;

/// Checks a buffer that may use `share` bytes, and returns its messages in order.
pub(super) fn check(buffer: &Buffer, share: usize) -> Vec<Number> {
    check_lists(buffer);
    buffer.queues.values().for_each(|queue| check_queue(buffer, queue));
    let mut loaded: Vec<&Slot> = buffer.queues.values().flat_map(|queue| &queue.slots).collect();
    let mut parked: Vec<_> = buffer.queues.values().flat_map(|queue| &queue.parked).collect();
    for (_, arrival) in &buffer.waiting {
        match arrival {
            Arrival::Loaded(slot) => loaded.push(slot),
            Arrival::Parked(message) => parked.push(message),
        }
    }
    for (pool, usage) in [(Pool::Read, buffer.ledger.read), (Pool::Fetched, buffer.ledger.fetched)] {
        let sizes = loaded.iter().filter(|slot| slot.pool == pool).map(|slot| slot.entry.size);
        let recount = (sizes.clone().count(), sizes.sum());
        assert_eq!((usage.messages, usage.bytes), recount, "counter: {pool:?}");
        assert!(usage.bytes <= share || usage.messages == 1, "memory: {pool:?} exceeds the share");
    }
    assert_eq!(buffer.bytes(), loaded.iter().map(|slot| slot.entry.size).sum::<usize>(), "counter: bytes");
    assert_eq!(buffer.parked(), parked.len(), "counter: parked");
    let with_parked = buffer.queues.values().filter(|queue| !queue.parked.is_empty());
    assert_eq!(buffer.parked_queues, with_parked.clone().count(), "counter: parked_queues");
    let overflowing = with_parked.filter(|queue| !queue.is_blocked).count();
    assert_eq!(buffer.overflowing_queues, overflowing, "counter: overflowing_queues");

    let ids = loaded.iter().map(|slot| slot.entry.position).chain(parked.iter().map(|message| message.id));
    let mut numbers: Vec<Number> = ids.map(number_of).collect();
    numbers.sort_unstable();
    numbers
}

/// Checks that each list has exactly the queues whose state says so, each once.
fn check_lists(buffer: &Buffer) {
    let check_list = |name: &str, mut listed: Vec<QueueId>, belongs: fn(&KeyQueue) -> bool| {
        let members = buffer.queues.iter().filter(|(_, queue)| belongs(queue));
        let mut expected: Vec<QueueId> = members.map(|(queue_id, _)| *queue_id).collect();
        expected.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, expected, "list: {name}");
    };
    let fresh = buffer.fresh.iter().map(|Reverse((_, queue_id))| *queue_id);
    let ready = fresh.chain(buffer.behind.iter().copied()).collect();
    check_list("lanes", ready, |queue| queue.status == Status::Ready);
    let delayed = buffer.delayed.iter().map(|Reverse((_, queue_id))| *queue_id).collect();
    check_list("delayed", delayed, |queue| queue.status == Status::Delayed);
    check_list("to_fetch", buffer.to_fetch.iter().copied().collect(), |queue| queue.is_listed);
    for Reverse((place, queue_id)) in &buffer.fresh {
        let id = place.first_message;
        let first = &buffer.queues[queue_id].slots[0];
        assert!(first.entry.position == id && !first.is_retry(), "list: {id} is not fresh");
    }
    assert!(buffer.waiting.iter().map(|(_, arrival)| arrival.id()).is_sorted(), "list: waiting");
}

/// Checks that something will move the queue on.
fn check_queue(buffer: &Buffer, queue: &KeyQueue) {
    let may_start = queue.admission(&buffer.watermarks) == Some(Admission::Start);
    let is_consistent = match queue.status {
        Status::Fetching => may_start && queue.slots.is_empty() && queue.is_listed,
        Status::Ready => may_start && !queue.slots.is_empty(),
        Status::Running { .. } => queue.is_handed_out(0),
        Status::Delayed => queue.slots.is_empty() && !queue.parked.is_empty(),
        // Parking can bring a redelivered message to the front, which is then fetched.
        Status::Held => (!may_start || queue.is_listed) && queue.slots.is_empty() && !queue.parked.is_empty(),
    };
    assert!(is_consistent, "status: {queue:?}");
    assert!(queue.parked.iter().map(|parked| parked.id).is_sorted(), "list: parked");
}

/// Applies a change that visits queues in the order of their random hashes, and then sorts the queues
/// that it has appended to a list. A seed would otherwise not reproduce its run.
pub(super) fn in_fixed_order(buffer: &mut Buffer, change: impl FnOnce(&mut Buffer)) {
    let were_behind: HashSet<QueueId> = buffer.behind.iter().copied().collect();
    let were_to_fetch: HashSet<QueueId> = buffer.to_fetch.iter().copied().collect();
    change(buffer);
    let queues = &buffer.queues;
    let first_message = |queue_id: &QueueId| queues.get(queue_id).and_then(KeyQueue::first);

    let to_fetch = buffer.to_fetch.make_contiguous();
    let appended = to_fetch.iter().rev().take_while(|queue_id| !were_to_fetch.contains(*queue_id)).count();
    let start = to_fetch.len() - appended;
    to_fetch[start..].sort_by_key(first_message);

    let mut added: Vec<QueueId> =
        buffer.behind.iter().copied().filter(|queue_id| !were_behind.contains(queue_id)).collect();
    added.sort_by_key(first_message);
    buffer.behind.retain(|queue_id| were_behind.contains(queue_id));
    for queue_id in added {
        buffer.behind.push(queue_id, queues[&queue_id].usage.last_call());
    }
}
