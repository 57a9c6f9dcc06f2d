//! Decides which of a shard's keys are ready to run (protocol: "Message order").
//!
//! Messages wait in one queue per key, and only the front of a queue is handed out. Messages without
//! a key share a queue that takes turns with all others, which keeps them in shard order.
//!
//! A message whose turn is far away is *parked*: it stays pending in Redis, and the buffer keeps only
//! its ID until it is [fetched](fetch) again. That happens if
//!
//! - its key is not fresh, and it is beyond the key's window. The reader then goes on, to find other keys.
//! - its key is beyond its [tenant's](tenants) shortlist. The reader goes on as well.
//! - its whole shard waits, or it does not fit into the shard's share of the budget. The reader then
//!   stops, because it could only park more.

#[cfg(test)]
pub(super) mod audit;
mod backlogs;
mod fetch;
mod index;
mod report;
mod requests;
mod suspects;
mod tenants;
#[cfg(test)]
mod tests;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::quality::RandomState;
use foldhash::{HashMap, HashSet};
use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::EntryId;

use self::fetch::FetchLists;
pub(crate) use self::fetch::FetchPlan;
use self::index::KeyIndex;
pub(crate) use self::index::PageChange;
use self::tenants::Tenants;
use super::batch::Batch;
use super::fair_queue::Start;
use super::gate::{Gate, OverdueKeys, RetainedMessages};
use super::key_queue::{BUSY_AFTER, KeyQueue, NextStep, Settlement};
use super::lane::Lane;
use super::ledger::{Ledger, Room};
use super::queue_state::{HeldBy, QueueState, Wait};
use super::retained_call::RetainedCall;
use super::slot::{Failure, Parked, Pool, Slot};
use crate::model::ids::TenantId;
use crate::model::retry::Attempts;
use crate::model::watermarks::{Admission, Watermarks};

/// The buffer remembers the handler time of one key for each multiple of this size in its share.
const SHARE_PER_REMEMBERED_KEY: usize = 1_024;

/// The hash of a partition key, or `None` for messages that are processed in shard order.
///
/// A collision only makes two keys wait for each other.
pub(crate) type QueueId = Option<u64>;

/// A change to one of the lanes that all shards share. Only [`Lane::Fresh`] is kept in the buffer.
#[derive(Clone, Copy, Debug)]
pub(super) struct LaneChange {
    pub(super) lane: Lane,
    pub(super) tenant: Option<TenantId>,
    pub(super) queue: QueueId,
    /// `None` if the queue leaves the lane.
    pub(super) joins_at: Option<Start>,
}

/// A message that has not entered its queue yet.
#[derive(Debug)]
enum Arrival {
    Loaded(Slot),
    Parked(Parked),
}

/// A queue that waits for a retry. The earliest goes first, and then the one with the oldest message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    due: Duration,
    first_id: EntryId,
    queue_id: QueueId,
}

/// The list of the buffer in which a queue belongs because of its state, and its place there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Listing {
    /// That list stays empty while the buffer is paused.
    Fresh(EntryId),
    Timers(Timer),
    Suspects(EntryId),
    Skipping(EntryId),
    InCall,
}

impl Listing {
    fn of(queue_id: QueueId, queue: &KeyQueue) -> Option<Self> {
        match (queue.state(), queue.state().wait()) {
            (QueueState::Running { .. } | QueueState::Overdue { .. }, _) => Some(Listing::InCall),
            (QueueState::Skipping, _) => Some(Listing::Skipping(queue.first_id()?)),
            (_, Some(Wait::Time(due))) => {
                Some(Listing::Timers(Timer { due, first_id: queue.first_id()?, queue_id }))
            }
            (_, Some(Wait::Handler(Lane::Fresh))) => Some(Listing::Fresh(queue.first_id()?)),
            (_, Some(Wait::SuspectTurn)) => Some(Listing::Suspects(queue.first_id()?)),
            _ => None,
        }
    }
}

/// The result of [`Buffer::remove`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    Removed,
    /// The message stays, because its handler may be running.
    HandedOut,
    Absent,
}

/// The messages of one shard that have been read but not finished.
#[derive(Debug)]
pub(crate) struct Buffer {
    queues: HashMap<QueueId, KeyQueue>,
    /// The ready queues of [`Lane::Fresh`], in the order of their first messages.
    fresh: BTreeSet<(EntryId, QueueId)>,
    /// The queues that are [`QueueState::Skipping`], in the same order.
    skipping: BTreeSet<(EntryId, QueueId)>,
    /// The queue of each buffered message that is skipped singly. The message may have left it since.
    skipped_in: BTreeMap<EntryId, QueueId>,
    /// The keys that may have messages of a skipped backlog here, each with the lowest ID that those can have.
    backlog_starts: BTreeMap<Vec<u8>, EntryId>,
    /// The changes to the other lanes that the scheduler has yet to apply.
    pub(super) lane_changes: Vec<LaneChange>,
    /// Whether ready queues stay out of their lanes, so that nothing is handed out.
    is_paused: bool,
    timers: BTreeSet<Timer>,
    /// The queues whose first message is a prime suspect that waits for its turn, in the order of those.
    suspects: BTreeSet<(EntryId, QueueId)>,
    /// The prime suspect that has last got the turn.
    last_suspect: Option<(EntryId, QueueId)>,
    /// The queues whose messages are handed out.
    in_call: HashSet<QueueId>,
    /// The queues that were updated or removed since `index` was last refreshed.
    changed: Vec<QueueId>,
    index: KeyIndex,
    to_fetch: FetchLists,
    tenants: Tenants,
    /// Messages that cannot enter their queue until the current queues are empty or the gate
    /// opens. They are either all loaded or all parked.
    arrivals: VecDeque<(QueueId, Arrival)>,
    /// Whether the last read stopped before the end of the shard.
    has_unread: bool,
    /// The [backlog times](KeyQueue::backlog_time) of the queues that ran empty while there were unread
    /// messages. With more keys than a read has messages, no key would otherwise ever be found busy.
    remembered: HashMap<QueueId, Duration>,
    /// The [hashes](key_hash) of the keys that were busy in the former owner, until a message of each arrives.
    inherited_backlogs: HashSet<u32>,
    gate: Gate,
    /// False if no queue waits at the gate for an overdue call.
    may_have_overdue: bool,
    pub(super) ledger: Ledger,
    hasher: RandomState,
}

impl Buffer {
    /// Creates a buffer in which a key's window has at most `max_window` messages.
    pub(super) fn new(gate: Gate, share: usize, max_window: usize, tenant_separator: Option<String>) -> Self {
        Buffer {
            queues: HashMap::default(),
            fresh: BTreeSet::new(),
            skipping: BTreeSet::new(),
            skipped_in: BTreeMap::new(),
            backlog_starts: BTreeMap::new(),
            lane_changes: Vec::new(),
            is_paused: false,
            timers: BTreeSet::new(),
            suspects: BTreeSet::new(),
            last_suspect: None,
            in_call: HashSet::default(),
            changed: Vec::new(),
            index: KeyIndex::default(),
            to_fetch: FetchLists::default(),
            tenants: Tenants::new(tenant_separator),
            arrivals: VecDeque::new(),
            has_unread: false,
            remembered: HashMap::default(),
            inherited_backlogs: HashSet::default(),
            gate,
            may_have_overdue: false,
            ledger: Ledger::new(share, max_window),
            hasher: RandomState::default(),
        }
    }

    /// Returns the queue of the messages that are ordered by `key`.
    pub(crate) fn queue_id(&self, key: Option<&[u8]>) -> QueueId {
        key.map(|key| self.hasher.hash_one(key))
    }

    /// Appends a message that is ordered by `key`, or by its position in the shard if there is none.
    ///
    /// Parks the message if it [has to be](Slot::must_park), or would take the buffer beyond its share.
    pub(super) fn push(&mut self, key: Option<&[u8]>, mut slot: Slot) {
        slot.tenant = self.tenants.id_of(key);
        let queue_id = self.queue_id(key);
        if !self.inherited_backlogs.is_empty()
            && key.is_some_and(|key| self.inherited_backlogs.remove(&key_hash(key)))
        {
            self.remembered.insert(queue_id, BUSY_AFTER);
        }
        let id = slot.entry.position;
        if self.gate.skip_requests.contains_key(&id) {
            self.skipped_in.insert(id, queue_id);
        }
        self.note_if_in_backlog(&slot.entry);
        let is_first = self.ledger.pools[Pool::ReadAhead].bytes == 0;
        let fits = is_first || self.ledger.charged_bytes() + slot.entry.size <= self.ledger.share;
        let are_arrivals_parked = matches!(self.arrivals.front(), Some((_, Arrival::Parked(_))));
        // A redelivered message passes the newer ones, which may be waiting for it.
        let index = self.arrivals.partition_point(|(_, other)| other.id() < id);
        self.ledger.add(&slot);
        let arrival = if !slot.must_park && fits && (index == 0 || !are_arrivals_parked) {
            Arrival::Loaded(slot)
        } else {
            self.park_arrivals();
            Arrival::Parked(self.ledger.park(&slot))
        };
        self.arrivals.insert(index, (queue_id, arrival));
        self.admit();
    }

    /// Has the keys with these [hashes](key_hash) count as busy from their first message on.
    ///
    /// Otherwise each of them would have to use its handler time again, while the healthy keys wait.
    pub(crate) fn inherit_backlogs(&mut self, key_hashes: impl Iterator<Item = u32>) {
        self.inherited_backlogs = key_hashes.collect();
    }

    /// Returns whether a key or its tenant has parked messages, behind which its next one would be parked too.
    pub(crate) fn is_parking(&self, key: &[u8]) -> bool {
        match self.queues.get(&Some(self.hasher.hash_one(key))) {
            Some(queue) => !queue.parked().is_empty(),
            None => self.tenants.is_deferring(key),
        }
    }

    pub(crate) fn has_unread(&self) -> bool {
        self.has_unread
    }

    /// Notes whether a read has stopped before the end of the shard. Its messages must have been pushed.
    pub(super) fn set_has_unread(&mut self, has_unread: bool) {
        self.has_unread = has_unread;
        let remembers_keys = !self.remembered.is_empty() || !self.inherited_backlogs.is_empty();
        if !has_unread && remembers_keys {
            self.remembered = HashMap::default();
            self.inherited_backlogs = HashSet::default();
        }
    }

    /// Moves arrivals to their queues, and parks the rest if their wait may be long.
    fn admit(&mut self) {
        while let Some((queue_id, arrival)) = self.arrivals.front() {
            let shard_waits = arrival.admission(&self.gate) == Admission::ShardWaits;
            if shard_waits || !self.may_enter(*queue_id, arrival.id()) {
                if (shard_waits || self.ledger.parked > 0) && !mutant!(WaitingMessagesBuffered) {
                    self.park_arrivals();
                }
                return;
            }
            let Some((queue_id, arrival)) = self.arrivals.pop_front() else { return };
            if let Some(tenant) = arrival.tenant()
                && self.must_defer(tenant, queue_id, &arrival)
            {
                self.defer(tenant, queue_id, arrival);
                continue;
            }
            self.update_queue(queue_id, |queue, gate, ledger| match arrival {
                Arrival::Loaded(slot) => queue.push(slot, gate, ledger),
                Arrival::Parked(parked) => queue.push_parked(parked, gate),
            });
        }
    }

    /// Returns whether a message can enter its queue without mixing messages with and without a key.
    fn may_enter(&self, queue_id: QueueId, id: EntryId) -> bool {
        // A redelivered message must not wait for newer ones that the watermark holds because of it.
        let is_newer_and_held = |queue: &KeyQueue| {
            queue.state().is_held() && queue.parked().front().is_some_and(|parked| parked.id > id)
        };
        let keyless_queue = self.queues.get(&None);
        if queue_id.is_some() {
            return keyless_queue.is_none_or(is_newer_and_held) || mutant!(PassKeyless);
        }
        if self.queues.len() == usize::from(keyless_queue.is_some()) {
            return true;
        }
        self.ledger.parked_queues == self.queues.len() && self.queues.values().all(is_newer_and_held)
    }

    fn park_arrivals(&mut self) {
        for (_, arrival) in &mut self.arrivals {
            let Arrival::Loaded(slot) = arrival else { return };
            *arrival = Arrival::Parked(self.ledger.park(slot));
        }
    }

    /// Like [`Self::change_queue`], and then fills any room that the change has made in the tenant's shortlist.
    fn update_queue<T>(
        &mut self,
        queue_id: QueueId,
        change: impl FnOnce(&mut KeyQueue, &Gate, &mut Ledger) -> T,
    ) -> T {
        let (result, tenant) =
            self.change_queue(queue_id, |queue, gate, ledger| (change(queue, gate, ledger), queue.tenant()));
        if let Some(tenant) = tenant {
            self.fill_shortlist(tenant);
        }
        result
    }

    /// Applies a change to a queue, and then schedules the next step of that queue.
    ///
    /// The queue is created if it is missing, and removed if it ends up empty. Otherwise it joins
    /// its lane if its first message is in memory and may start, and `to_fetch` if it needs parked ones.
    fn change_queue<T>(
        &mut self,
        queue_id: QueueId,
        change: impl FnOnce(&mut KeyQueue, &Gate, &mut Ledger) -> T,
    ) -> T {
        let mut entry = match self.queues.entry(queue_id) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                let backlog_time = self.remembered.remove(&queue_id).unwrap_or_default();
                entry.insert_entry(KeyQueue::new(queue_id.is_some(), backlog_time))
            }
        };
        let queue = entry.get_mut();
        // Take the queue out of the counts. It is counted again below, in its new state.
        self.ledger.remove_queue(queue.records.counts);
        let former_listing = Listing::of(queue_id, queue);
        if !std::mem::replace(&mut queue.records.is_changed, true) {
            self.changed.push(queue_id);
        }

        let result = change(queue, &self.gate, &mut self.ledger);

        if self.tenants.has_other_waiting_key(queue) {
            queue.move_to_tenant_lane();
        }
        let next_step = queue.schedule(&self.gate, &mut self.ledger);
        self.tenants.recount(queue);
        match next_step {
            NextStep::Nothing => {}
            NextStep::Remove => {
                self.to_fetch.remove(queue_id, queue);
                let backlog_time = entry.remove().backlog_time();
                self.remember(queue_id, backlog_time);
                self.change_listing(queue_id, former_listing, None);
                return result;
            }
            NextStep::Join(lane) if lane == Lane::Fresh || self.is_paused => {}
            NextStep::Join(lane) => {
                let joins_at = Some(queue.start_in_lane());
                self.lane_changes.push(LaneChange {
                    lane,
                    tenant: queue.tenant(),
                    queue: queue_id,
                    joins_at,
                });
            }
        }
        self.may_have_overdue |= queue.state() == QueueState::Held(HeldBy::OverdueCall);
        let counts = queue.counts();
        queue.records.counts = counts;
        self.ledger.add_queue(counts);
        if queue.records.fetch_list != counts.window_pool {
            self.to_fetch.remove(queue_id, queue);
        }
        if let Some(pool) = counts.window_pool
            && queue.records.fetch_list.is_none()
            && queue.next_to_fetch(&self.gate, &self.ledger).next().is_some()
        {
            let work = self.tenants.waiting_work(queue);
            self.to_fetch.push(queue_id, queue, pool, work);
        }
        let listing = Listing::of(queue_id, queue);
        self.change_listing(queue_id, former_listing, listing);
        result
    }

    fn change_listing(&mut self, queue_id: QueueId, former: Option<Listing>, new: Option<Listing>) {
        if former == new {
            return;
        }
        match former {
            Some(Listing::Fresh(first_id)) => self.fresh.remove(&(first_id, queue_id)),
            Some(Listing::Timers(timer)) => self.timers.remove(&timer),
            Some(Listing::Suspects(first_id)) => self.suspects.remove(&(first_id, queue_id)),
            Some(Listing::Skipping(first_id)) => self.skipping.remove(&(first_id, queue_id)),
            Some(Listing::InCall) => self.in_call.remove(&queue_id),
            None => false,
        };
        match new {
            Some(Listing::Fresh(first_id)) => !self.is_paused && self.fresh.insert((first_id, queue_id)),
            Some(Listing::Timers(timer)) => self.timers.insert(timer),
            Some(Listing::Suspects(first_id)) => self.suspects.insert((first_id, queue_id)),
            Some(Listing::Skipping(first_id)) => self.skipping.insert((first_id, queue_id)),
            Some(Listing::InCall) => self.in_call.insert(queue_id),
            None => false,
        };
    }

    /// Returns the queues whose messages are handed out, in no order.
    fn queues_in_call(&self) -> impl Iterator<Item = (QueueId, &KeyQueue)> {
        self.in_call.iter().filter_map(|queue_id| Some((*queue_id, self.queues.get(queue_id)?)))
    }

    /// Chooses the next step of a queue again, after something outside it has changed.
    fn reschedule(&mut self, queue_id: QueueId) {
        self.update_queue(queue_id, |_, _, _| {});
    }

    /// Keeps the backlog time of a queue that has run empty, if the key may have unread messages.
    fn remember(&mut self, queue_id: QueueId, backlog_time: Duration) {
        if !self.has_unread || mutant!(ForgetBacklogTime) {
            return;
        }
        if self.remembered.len() > self.ledger.share / SHARE_PER_REMEMBERED_KEY {
            // The half that is closer to being busy stays, and makes room for the others once it is.
            let mut times: Vec<Duration> = self.remembered.values().copied().collect();
            let (_, &mut median, _) = times.select_nth_unstable(self.remembered.len() / 2);
            self.remembered.retain(|_, time| *time > median);
        }
        self.remembered.insert(queue_id, backlog_time);
    }

    /// Returns the queues that `filter` selects, in the order of their first messages.
    fn select(&self, filter: impl Fn(&KeyQueue) -> bool) -> Vec<QueueId> {
        in_order(
            self.queues.iter().map(|(queue_id, queue)| (*queue_id, queue)).filter(|(_, queue)| filter(queue)),
        )
    }

    /// Takes a queue out of its lane, if it is ready. The caller must update or remove it.
    fn withdraw(&mut self, queue_id: QueueId) {
        let Some(queue) = self.queues.get_mut(&queue_id) else { return };
        let Some(lane) = queue.state().lane() else { return };
        if lane != Lane::Fresh {
            self.lane_changes.push(LaneChange {
                lane,
                tenant: queue.tenant(),
                queue: queue_id,
                joins_at: None,
            });
        }
        let former_listing = Listing::of(queue_id, queue);
        queue.unschedule();
        self.change_listing(queue_id, former_listing, None);
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Stops or resumes handing out messages.
    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
        self.reschedule_ready();
    }

    /// Sets the room for a batch per key. It also applies to the keys that are ready already.
    pub(super) fn set_key_batch(&mut self, key_batch: Option<Room>) {
        if std::mem::replace(&mut self.ledger.key_batch, key_batch) != key_batch {
            self.reschedule_ready();
        }
    }

    fn reschedule_ready(&mut self) {
        for queue_id in self.select(|queue| queue.state().lane().is_some()) {
            self.withdraw(queue_id);
            self.update_queue(queue_id, |queue, _, ledger| queue.park_partial_batch(ledger));
        }
        self.admit();
    }

    pub(crate) fn watermarks(&self) -> &Watermarks {
        &self.gate.watermarks
    }

    /// Replaces the watermarks. Lower ones also apply to the messages that are already buffered.
    pub(crate) fn set_watermarks(&mut self, watermarks: &Watermarks) {
        if self.gate.watermarks != *watermarks {
            self.gate.watermarks = watermarks.clone();
            self.apply_gate();
        }
    }

    /// Holds the keys that former owners have retained. The `running` messages are neither claimed nor
    /// skipped. The `ended` ones may be, but their keys wait until a later call omits them.
    pub(crate) fn set_retained(&mut self, running: &RetainedMessages, ended: &RetainedMessages) {
        self.gate.set_retained(running, ended);
        self.apply_gate();
    }

    /// Stops the keys of the process's overdue calls, of which `added` are new, and lets the others continue.
    ///
    /// Every shard hears of every such call, so this visits all keys only if the change can affect them.
    pub(super) fn set_overdue(&mut self, overdue: &Arc<OverdueKeys>, shard: u32, added: &[Arc<[u8]>]) {
        self.gate.overdue = Arc::clone(overdue);
        let in_shard = overdue.in_shard(shard);
        if std::mem::replace(&mut self.gate.overdue_in_shard, in_shard) != in_shard {
            return self.apply_gate();
        }
        let stopped: Vec<QueueId> = added.iter().map(|key| Some(self.hasher.hash_one(&**key))).collect();
        for queue_id in stopped.into_iter().chain([None]) {
            if self.queues.get(&queue_id).is_some_and(|queue| queue.is_stopped_by(&self.gate)) {
                self.withdraw(queue_id);
                self.reschedule(queue_id);
            }
        }
        if std::mem::take(&mut self.may_have_overdue) {
            // Those that are still stopped set the flag again.
            for queue_id in self.select(|queue| queue.state() == QueueState::Held(HeldBy::OverdueCall)) {
                self.reschedule(queue_id);
            }
        }
        self.admit();
    }

    /// Returns whether a message must not start after all, because of an overdue call or a skip.
    pub(crate) fn must_not_start(&self, slot: &Slot) -> bool {
        self.gate.waits_for_overdue_call(slot.entry.key().map(key_hash)) || self.gate.is_skipped(&slot.entry)
    }

    /// See [`KeyQueue::mark_overdue`].
    pub(super) fn mark_overdue(&mut self, queue_id: QueueId) {
        if let Some(queue) = self.queues.get_mut(&queue_id) {
            queue.mark_overdue();
        }
    }

    /// See [`KeyQueue::show_failure`].
    pub(super) fn show_failure(&mut self, queue_id: QueueId, failure: Failure) {
        if let Some(queue) = self.queues.get_mut(&queue_id) {
            queue.show_failure(failure);
        }
    }

    /// Returns the messages that a handler of a former owner may still be running.
    pub(super) fn running_elsewhere(&self) -> &RetainedMessages {
        &self.gate.running_elsewhere
    }

    /// Holds and frees the buffered messages after the gate has changed.
    fn apply_gate(&mut self) {
        if !mutant!(KeepReadyWhenHeld) {
            for queue_id in
                self.select(|queue| queue.state().lane().is_some() && queue.is_stopped_by(&self.gate))
            {
                self.withdraw(queue_id);
            }
        }
        // A change of the held keys usually releases few of them.
        for queue_id in self.select(|queue| !queue.state().is_blocked() && !queue.stays_held(&self.gate)) {
            self.reschedule(queue_id);
        }
        self.admit();
    }

    /// Returns the ready queue of [`Lane::Fresh`] that has the oldest message.
    pub(super) fn next_fresh(&self) -> Option<QueueId> {
        self.fresh.first().map(|(_, queue_id)| *queue_id)
    }

    /// Passes the messages of a ready queue to `hand_out`, for as long as `batch` accepts them.
    ///
    /// Returns whether there were any. The queue then leaves `fresh`, but not a fair queue.
    pub(super) fn take(
        &mut self,
        queue_id: QueueId,
        batch: &mut Batch,
        now: Duration,
        hand_out: impl FnMut(Slot),
    ) -> bool {
        let Some(queue) = self.queues.get_mut(&queue_id) else { return false };
        let former_listing = Listing::of(queue_id, queue);
        if !queue.take(batch, now, &self.gate, hand_out) {
            return false;
        }
        let may_need_fetch = !queue.parked().is_empty() || queue.tenant().is_some();
        self.change_listing(queue_id, former_listing, Some(Listing::InCall));
        if may_need_fetch {
            // The tenant's next key is fetched during this call. So is the key's next batch, unless batches
            // are per key.
            self.reschedule(queue_id);
        }
        true
    }

    /// Applies the result for a message from [`Self::take`]. See [`KeyQueue::settle`].
    pub(super) fn settle(
        &mut self,
        queue_id: QueueId,
        settlement: Settlement,
        now: Duration,
        finished: &mut Vec<EntryId>,
    ) {
        self.update_queue(queue_id, |queue, _, ledger| queue.settle(settlement, now, ledger, finished));
        if !mutant!(ForgetWaiting) {
            self.admit();
        }
    }

    /// Returns the time of the earliest retry.
    pub(crate) fn next_retry(&self) -> Option<Duration> {
        self.timers.first().map(|timer| timer.due)
    }

    /// Ends the delay of each queue whose retry is due.
    pub(super) fn start_retries(&mut self, now: Duration) {
        while let Some(timer) = self.timers.first().copied().filter(|timer| timer.due <= now) {
            self.update_queue(timer.queue_id, |queue, _, _| queue.unschedule());
        }
        // A queue that is now held no longer keeps a redelivered message waiting.
        self.admit();
    }

    /// Parks the messages behind each call that has run long enough to make its key busy.
    pub(super) fn park_behind_long_calls(&mut self, now: Duration) {
        for queue_id in in_order(self.queues_in_call().filter(|(_, queue)| queue.has_new_long_call(now))) {
            self.update_queue(queue_id, |queue, _, ledger| queue.park_behind_call(ledger));
        }
        self.admit();
    }

    /// Returns how many more messages of `size` bytes may be read.
    pub(super) fn room_for(&self, size: usize) -> usize {
        let ledger = &self.ledger;
        if ledger.queues_lacking_memory > 0 {
            return 0;
        }
        let read_ahead = ledger.pools[Pool::ReadAhead].bytes;
        let mut room = ledger.share.saturating_sub(ledger.charged_bytes());
        if self.needs_fetch() || ledger.window_messages() > 0 {
            let read_ahead_share = ledger.share - ledger.window_share();
            room = room.min(read_ahead_share.saturating_sub(read_ahead));
        }
        (room / size).max(usize::from(read_ahead == 0))
    }

    /// Returns the number of fresh keys that are ready.
    pub(super) fn fresh_keys(&self) -> usize {
        self.fresh.len()
    }

    /// Returns whether no fresh key is ready, and further reading could find one.
    pub(super) fn needs_other_keys(&self) -> bool {
        self.fresh.is_empty() && self.arrivals.is_empty() && !self.queues.contains_key(&None)
    }

    /// Returns whether batches are per key, and reading their later messages leaves the windows their memory.
    pub(super) fn may_read_for_batches(&self) -> bool {
        let ledger = &self.ledger;
        ledger.key_batch.is_some()
            && ledger.pools[Pool::ReadAhead].bytes < ledger.share - ledger.window_share()
    }

    /// Returns whether every new message would have to wait for a parked one, whatever its key.
    pub(crate) fn is_whole_shard_waiting(&self) -> bool {
        self.ledger.parked > 0
            && (!self.arrivals.is_empty()
                || self.queues.get(&None).is_some_and(|queue| !queue.parked().is_empty()))
    }

    /// Returns the ID and epoch of the message with which the shard waits for the watermark.
    pub(crate) fn awaited(&self) -> Option<(EntryId, u64)> {
        let Some((_, Arrival::Parked(parked))) = self.arrivals.front() else { return None };
        let admission = self.gate.admit_by_watermarks(parked.key_hash, parked.epoch);
        (admission == Admission::ShardWaits).then_some((parked.id, parked.epoch))
    }

    /// Lets the [awaited](Self::awaited) message pass every watermark, if it still is `id`.
    pub(crate) fn stop_awaiting(&mut self, id: EntryId) {
        if let Some((_, Arrival::Parked(parked))) = self.arrivals.front_mut()
            && parked.id == id
        {
            parked.epoch = 0;
            self.admit();
        }
    }

    /// Forgets the [awaited](Self::awaited) message if it still is `id`, and returns whether it did.
    pub(super) fn remove_awaited(&mut self, id: EntryId) -> bool {
        if self.awaited().is_none_or(|(awaited, _)| awaited != id) {
            return false;
        }
        self.arrivals.pop_front();
        self.ledger.parked -= 1;
        self.admit();
        true
    }

    /// Returns the memory that the loaded messages use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.ledger.bytes()
    }

    /// Returns the number of parked messages.
    pub(crate) fn parked(&self) -> usize {
        self.ledger.parked
    }

    /// Returns whether most parked messages belong to keys that are moving, such as busy ones.
    pub(super) fn is_mostly_moving(&self) -> bool {
        let moving = self.queues.values().filter(|queue| !queue.has_just_waited());
        let in_queues: usize = moving.map(|queue| queue.parked().len()).sum();
        (in_queues + self.tenants.deferred_messages()) * 2 > self.ledger.parked
    }

    fn arrival_position(&self, id: EntryId) -> Option<usize> {
        self.arrivals.binary_search_by_key(&id, |(_, arrival)| arrival.id()).ok()
    }

    /// Removes a message wherever it waits. If it was the first of its key, the next one needs no delay.
    pub(super) fn remove(&mut self, queue_id: QueueId, id: EntryId) -> Removal {
        if let Some(index) = self.arrival_position(id) {
            match self.arrivals.remove(index) {
                Some((_, Arrival::Loaded(slot))) => self.ledger.remove(&slot),
                _ => self.ledger.parked -= 1,
            }
            self.admit();
            return Removal::Removed;
        }
        self.end_deferral(queue_id);
        let Some(queue) = self.queues.get(&queue_id) else { return Removal::Absent };
        let Some(position) = queue.position(id) else { return Removal::Absent };
        if queue.is_handed_out(position) {
            return Removal::HandedOut;
        }
        if position == 0 {
            self.withdraw(queue_id);
        }
        self.update_queue(queue_id, |queue, _, ledger| queue.remove(position, ledger));
        self.admit();
        Removal::Removed
    }

    /// Returns the attempts of all messages for which Redis may be out of date, whether in memory or not.
    pub(crate) fn miscounted(&self) -> Vec<(EntryId, Attempts)> {
        let mut miscounted = self.ledger.miscounted.clone();
        miscounted.extend(self.queues.values().flat_map(|queue| queue.slots()).filter_map(Slot::miscount));
        miscounted.extend(self.arrivals.iter().filter_map(|(_, arrival)| match arrival {
            Arrival::Loaded(slot) => slot.miscount(),
            Arrival::Parked(_) => None,
        }));
        // The order of the queues is random, and a simulation must be repeatable.
        miscounted.sort_by_key(|(id, _)| *id);
        miscounted
    }

    /// Removes all messages. Their attempts join the [miscounted](Self::take_miscounted) ones if Redis is
    /// out of date.
    pub(super) fn clear(&mut self) {
        for queue_id in self.select(|queue| queue.state().lane().is_some()) {
            self.withdraw(queue_id);
        }
        let miscounted = self.miscounted();
        let key_batch = self.ledger.key_batch;
        *self = Buffer {
            lane_changes: std::mem::take(&mut self.lane_changes),
            is_paused: self.is_paused,
            last_suspect: self.last_suspect,
            hasher: self.hasher.clone(),
            ..Buffer::new(
                std::mem::take(&mut self.gate),
                self.ledger.share,
                self.ledger.max_window,
                self.tenants.separator.take(),
            )
        };
        self.ledger.miscounted = miscounted;
        self.ledger.key_batch = key_batch;
    }

    /// Returns whether the messages that are handed out may retain their keys.
    ///
    /// Beside one that runs in shard order, the next owner could start nothing anyway.
    pub(crate) fn may_retain(&self) -> bool {
        !self.in_call.contains(&None)
    }

    /// Takes out the messages that are handed out. [`Self::clear`] must follow.
    pub(super) fn retain_handed_out(&mut self) -> HashMap<QueueId, RetainedCall> {
        let retain =
            |(queue_id, queue): (&QueueId, &mut KeyQueue)| Some((*queue_id, queue.retain_handed_out()?));
        self.queues.iter_mut().filter_map(retain).collect()
    }

    /// Like [`Self::clear`], while handlers may be running. Their keys wait for them, but their results
    /// are discarded, so the same messages can be pushed again.
    pub(super) fn start_over(&mut self) {
        let split =
            |(queue_id, queue): (&QueueId, &mut KeyQueue)| Some((*queue_id, queue.split_handed_out()?));
        let running: HashMap<QueueId, KeyQueue> = self.queues.iter_mut().filter_map(split).collect();
        self.clear();
        for slot in running.values().flat_map(|queue| queue.slots()) {
            self.ledger.add(slot);
        }
        self.in_call = running.keys().copied().collect();
        self.queues = running;
        // The next read of the requests finds those that Redis has kept.
        self.gate.skip_requests.clear();
    }
}

/// Sorts queues by their first messages. Their IDs are random, and a simulation must be repeatable.
fn in_order<'a>(queues: impl Iterator<Item = (QueueId, &'a KeyQueue)>) -> Vec<QueueId> {
    let mut queues: Vec<_> = queues.map(|(queue_id, queue)| (queue.first_id(), queue_id)).collect();
    queues.sort_unstable();
    queues.into_iter().map(|(_, queue_id)| queue_id).collect()
}

impl Arrival {
    fn id(&self) -> EntryId {
        match self {
            Arrival::Loaded(slot) => slot.entry.position,
            Arrival::Parked(parked) => parked.id,
        }
    }

    fn tenant(&self) -> Option<TenantId> {
        match self {
            Arrival::Loaded(slot) => slot.tenant,
            Arrival::Parked(parked) => parked.tenant,
        }
    }

    fn is_untried(&self) -> bool {
        match self {
            Arrival::Loaded(slot) => slot.is_untried(),
            Arrival::Parked(parked) => parked.is_untried(),
        }
    }

    fn admission(&self, gate: &Gate) -> Admission {
        match self {
            Arrival::Loaded(slot) => slot.admission(gate),
            Arrival::Parked(parked) => parked.admission(gate),
        }
    }
}
