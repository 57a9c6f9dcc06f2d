//! Recounts a buffer's counters and lists from its queues. Only this module reads private fields.

use std::collections::BTreeSet;
use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

use super::{Arrival, Buffer, QueueId};
use crate::model::watermarks::Admission;
use crate::schedule::fair_queue::QueueOrder;
use crate::schedule::key_queue::{Demand, KeyQueue};
use crate::schedule::lane::Lane;
use crate::schedule::queue_state::{QueueState, Wait};
use crate::schedule::slot::{Pool, Slot};

/// Checks a buffer whose queues are `waiting_in` the consumer's fair queues, and returns its messages.
pub(in crate::schedule) fn check(buffer: &Buffer, waiting_in: impl Fn(Lane) -> Vec<QueueId>) -> Vec<EntryId> {
    check_lists(buffer, waiting_in);
    check_tenants(buffer);
    buffer.queues.values().for_each(|queue| check_queue(buffer, queue));
    let mut loaded: Vec<&Slot> = buffer.queues.values().flat_map(|queue| queue.slots()).collect();
    let mut parked: Vec<_> = buffer.queues.values().flat_map(|queue| queue.parked()).collect();
    parked.extend(buffer.tenants.deferred.values().flatten());
    for (_, arrival) in &buffer.arrivals {
        match arrival {
            Arrival::Loaded(slot) => loaded.push(slot),
            Arrival::Parked(message) => parked.push(message),
        }
    }
    for pool in [Pool::ReadAhead, Pool::Backlog, Pool::Retry, Pool::Tenant] {
        let usage = buffer.ledger.pools[pool];
        let windows = buffer.queues.values().filter(|queue| queue.counts().window_pool == Some(pool));
        assert_eq!(usage.windows, windows.count(), "counter: windows of {pool:?}");
        let sizes = loaded.iter().filter(|slot| slot.pool == pool).map(|slot| slot.entry.size);
        let recount = (sizes.clone().count(), sizes.sum());
        assert_eq!((usage.messages, usage.bytes), recount, "counter: {pool:?}");
        assert!(
            usage.bytes <= buffer.ledger.share || usage.messages == 1,
            "memory: {pool:?} exceeds the share"
        );
    }
    assert_eq!(buffer.bytes(), loaded.iter().map(|slot| slot.entry.size).sum::<usize>(), "counter: bytes");
    assert_eq!(buffer.parked(), parked.len(), "counter: parked");
    let with_parked = buffer.queues.values().filter(|queue| !queue.parked().is_empty());
    assert_eq!(buffer.ledger.parked_queues, with_parked.clone().count(), "counter: parked_queues");
    let lacking_memory = with_parked.filter(|queue| queue.is_fresh()).count();
    assert_eq!(buffer.ledger.queues_lacking_memory, lacking_memory, "counter: queues_lacking_memory");

    loaded.iter().map(|slot| slot.entry.position).chain(parked.iter().map(|message| message.id)).collect()
}

/// Returns the messages of a buffer.
pub(in crate::schedule) fn ids(buffer: &Buffer) -> BTreeSet<EntryId> {
    let arriving = buffer.arrivals.iter().map(|(_, arrival)| arrival.id());
    let deferred = buffer.tenants.deferred_ids().map(|(id, _)| id);
    arriving.chain(deferred).chain(buffer.queues.values().flat_map(KeyQueue::ids)).collect()
}

/// Checks that each list has exactly the queues whose state says so, each once.
fn check_lists(buffer: &Buffer, waiting_in: impl Fn(Lane) -> Vec<QueueId>) {
    let check_list = |name: &str, mut listed: Vec<QueueId>, belongs: &dyn Fn(&KeyQueue) -> bool| {
        let members = buffer.queues.iter().filter(|(_, queue)| belongs(queue));
        let mut expected: Vec<QueueId> = members.map(|(queue_id, _)| *queue_id).collect();
        expected.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, expected, "list: {name}");
    };
    for lane in Lane::ALL {
        let listed = match lane {
            Lane::Fresh => buffer.fresh.iter().map(|(_, queue_id)| *queue_id).collect(),
            Lane::Tenant | Lane::Backlog | Lane::Retry => waiting_in(lane),
        };
        check_list("lane", listed, &|queue| queue.state().lane() == Some(lane) && !buffer.is_paused);
    }
    let delayed = buffer.timers.iter().map(|timer| timer.queue_id).collect();
    check_list("timers", delayed, &|queue| matches!(queue.state().wait(), Some(Wait::Time(_))));
    let suspects = buffer.suspects.iter().map(|(_, queue_id)| *queue_id).collect();
    check_list("suspects", suspects, &|queue| queue.state().wait() == Some(Wait::SuspectTurn));
    check_list("in_call", buffer.in_call.iter().copied().collect(), &|queue| queue.is_handed_out(0));
    for pool in Pool::FETCHED {
        for order in [QueueOrder::Fair, QueueOrder::LeastWork] {
            let listed = buffer.to_fetch.queues[pool].keys(order).collect();
            check_list("to_fetch", listed, &|queue| queue.records.fetch_list == Some(pool));
        }
    }
    let skipping = buffer.skipping.iter().map(|(_, queue_id)| *queue_id).collect();
    check_list("skipping", skipping, &|queue| queue.state() == QueueState::Skipping);
    for (id, queue_id) in &buffer.fresh {
        let first = &buffer.queues[queue_id].slots()[0];
        assert!(first.entry.position == *id && !first.is_retry(), "list: {id} is not fresh");
    }
    assert!(buffer.arrivals.iter().map(|(_, arrival)| arrival.id()).is_sorted(), "list: arrivals");
}

/// Recounts each tenant, and checks that something will move its deferred keys on.
fn check_tenants(buffer: &Buffer) {
    let tenants = &buffer.tenants;
    for (id, tenant) in &tenants.by_id {
        let mut demand = Demand::default();
        for queue in buffer.queues.values().filter(|queue| queue.tenant() == Some(*id)) {
            demand.replace_part(Demand::default(), queue.demand());
        }
        assert_eq!(tenant.demand, demand, "counter: demand");
        let deferred: usize =
            tenant.deferred_keys.iter().map(|(_, queue_id)| tenants.deferred[queue_id].len()).sum();
        assert_eq!(tenant.deferred_messages, deferred, "counter: deferred_messages");
        assert!(tenant.backlog() > 0 && (deferred == 0 || demand.shortlist_keys > 0), "state: {tenant:?}");
    }
    assert_eq!(tenants.deferred_messages(), tenants.deferred_ids().count(), "list: deferred");
}

/// Checks that something will move the queue on.
fn check_queue(buffer: &Buffer, queue: &KeyQueue) {
    let may_start = queue.admission(&buffer.gate) == Some(Admission::Start);
    let is_parked = queue.slots().is_empty() && !queue.parked().is_empty();
    let is_consistent = match queue.state().wait() {
        Some(Wait::Time(_) | Wait::SuspectTurn) => is_parked,
        Some(Wait::Payload) => may_start && is_parked && queue.records.fetch_list == Some(queue.pool()),
        Some(Wait::Handler(_)) => may_start && !queue.slots().is_empty(),
        None if queue.state().is_held() => !may_start && is_parked,
        None if queue.state() == QueueState::Skipping => may_start && !queue.slots().is_empty(),
        None => queue.is_handed_out(0),
    };
    assert!(is_consistent, "state: {queue:?}");
    let waiting = queue.slots().iter().enumerate().filter(|(position, _)| !queue.is_handed_out(*position));
    let waiting_bytes: usize = waiting.map(|(_, slot)| slot.entry.size).sum();
    assert_eq!(queue.waiting_bytes(), waiting_bytes, "counter: waiting_bytes");
    assert!(queue.parked().iter().map(|parked| parked.id).is_sorted(), "list: parked");
}

/// Checks that refreshing the changed keys gives the same reports as an index of all keys that is built from nothing.
pub(in crate::schedule) fn check_index(buffer: &mut Buffer, now: Duration) {
    let describe = |buffer: &mut Buffer| {
        buffer.refresh_index(now, Duration::ZERO, |_| false);
        let summary = buffer.summary(now);
        // Whether a key is catching up is decided when it changes, so a later look can differ.
        let oldest_unblocked = summary.queued_id.into_iter().chain(summary.catching_up_id).min();
        (summary.blocked_keys, summary.failing, summary.blocked, oldest_unblocked, summary.keys)
    };
    let refreshed = describe(buffer);
    let index = std::mem::take(&mut buffer.index);
    buffer.changed = buffer.queues.keys().copied().collect();
    assert_eq!(refreshed, describe(buffer), "index");
    buffer.index = index;
}
