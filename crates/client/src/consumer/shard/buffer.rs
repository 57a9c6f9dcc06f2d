//! Decides which of a shard's messages may be processed next (protocol: "Message order").
//!
//! Messages wait in one queue per key, and only the front of a queue is handed out. Messages without
//! a key share a queue that takes turns with all others, which keeps them in shard order.
//!
//! Keys run in the order of their messages' arrival, except that a [*heavy*](super::handler_usage) key
//! lets the others go first.
//!
//! A message whose turn is far away is *parked*: it stays pending in Redis, and the buffer keeps only
//! its ID until the [fetcher](super::fetcher) loads it again (ADR 0032). That happens if
//!
//! - its key is *blocked*: the first message waits for a retry or for the watermark, its handler does
//!   not return, or its backlog keeps other keys waiting. The reader then goes on, to find other keys.
//! - its whole shard waits, or it does not fit into the shard's share of the budget. The reader then
//!   stops, because it could only park more.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BinaryHeap, VecDeque};
use std::hash::BuildHasher;
use std::iter::Sum;
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::RandomState;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{KeyReport, KeyState};

use super::fair_queue::FairQueue;
use super::key_queue::{Disposition, KeyQueue, Status};
use super::report_rows::{self, Candidate, Source};
use super::slot::{FailedMessage, Ledger, Parked, Slot, StoredCount};
use super::turns::{Batch, Lane};
use crate::consumer::retry::Attempts;
use crate::state::{Admission, Watermarks};

/// A queue with parked messages needs about as much memory as this many of them.
const QUEUE_WEIGHT: usize = 10;
/// A key that is not blocked is reported if it has at least this many messages.
const MIN_BUSY_LENGTH: usize = 10;
/// A key can be busy with less than one read, if it has this part of its shard's unblocked messages.
const BUSY_SHARE: f64 = 0.75;
/// A smaller part is enough while few keys of the whole consumer have a backlog. Among many keys, it
/// only shows that the shard has few of them.
const BUSY_SHARE_AMONG_FEW: f64 = 0.25;
const FEW_KEYS: usize = 7;
/// A busy key is parked after this time. Parking reads its messages twice, which a burst does not justify.
const PARK_BUSY_AFTER: Duration = Duration::from_millis(1_500);
/// The longest time for which quicker keys pass a key in [`Lane::Behind`].
const MAX_ROUND_TIME: Duration = Duration::from_secs(5);

/// The hash of a partition key, or `None` for messages that are processed in shard order.
///
/// A collision only makes two keys wait for each other.
pub(crate) type QueueId = Option<u64>;

/// Numbers of keys that are not blocked, in one shard or in all of a consumer's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyCounts {
    /// The keys that have more than one message.
    with_backlog: usize,
    /// The [heavy](super::handler_usage) keys.
    heavy: usize,
}

impl Sum for KeyCounts {
    fn sum<I: Iterator<Item = Self>>(shards: I) -> Self {
        shards.fold(KeyCounts::default(), |total, shard| KeyCounts {
            with_backlog: total.with_backlog + shard.with_backlog,
            heavy: total.heavy + shard.heavy,
        })
    }
}

/// The place of a ready queue in [`Lane::Fresh`]. The lowest one runs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// The queue waits for the other keys' messages up to this ID.
    after: EntryId,
    /// Lets the key of the newest message go before the heavy keys.
    is_heavy: bool,
    first_message: EntryId,
}

impl Place {
    /// Keys run in the order of their messages' arrival, but a heavy key goes behind the `newest`
    /// message. Otherwise all keys would be delayed by its backlog.
    fn new(first_message: EntryId, is_heavy: bool, newest: EntryId) -> Self {
        Place { after: if is_heavy { newest } else { first_message }, is_heavy, first_message }
    }
}

/// A message that has not entered its queue yet.
#[derive(Debug)]
enum Arrival {
    Loaded(Slot),
    Parked(Parked),
}

/// The result of [`Buffer::remove`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    Removed,
    /// The message stays, because its handler may be running.
    HandedOut,
    Absent,
}

/// The parked messages to fetch next, from [`Buffer::plan_fetch`].
#[derive(Debug, Default)]
pub(super) struct FetchPlan {
    pub(super) messages: Vec<FetchRequest>,
    pub(super) bytes: usize,
    /// How many queues from the front of `Buffer::to_fetch` the plan has dealt with.
    queues: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FetchRequest {
    queue_id: QueueId,
    pub(super) id: EntryId,
    pub(super) attempts: Attempts,
}

/// The messages of one shard that have been read but not finished.
#[derive(Debug)]
pub(super) struct Buffer {
    queues: HashMap<QueueId, KeyQueue>,
    /// The ready queues of [`Lane::Fresh`].
    fresh: BinaryHeap<Reverse<(Place, QueueId)>>,
    /// The highest ID that has been pushed.
    newest: EntryId,
    /// The ready queues of [`Lane::Behind`].
    behind: FairQueue<QueueId>,
    /// When [`Self::end_long_round`] next starts a round of `behind`.
    round_deadline: Duration,
    /// The queues that wait for a retry, earliest first.
    delayed: BinaryHeap<Reverse<(Duration, QueueId)>>,
    /// The queues that need parked messages, in the order they asked.
    to_fetch: VecDeque<QueueId>,
    /// Messages that cannot enter their queue until the current queues are empty or the watermark
    /// rises. They are either all loaded or all parked.
    waiting: VecDeque<(QueueId, Arrival)>,
    watermarks: Watermarks,
    ledger: Ledger,
    /// The number of queues that have parked messages.
    parked_queues: usize,
    /// The number of those whose key is not blocked.
    overflowing_queues: usize,
    /// The most messages of one key that fetching keeps in memory.
    max_window: usize,
    hasher: RandomState,
}

impl Buffer {
    pub(super) fn new(watermarks: Watermarks, max_window: usize) -> Self {
        Buffer {
            queues: HashMap::default(),
            fresh: BinaryHeap::new(),
            newest: EntryId::MIN,
            behind: FairQueue::default(),
            round_deadline: Duration::ZERO,
            delayed: BinaryHeap::new(),
            to_fetch: VecDeque::new(),
            waiting: VecDeque::new(),
            watermarks,
            ledger: Ledger::default(),
            parked_queues: 0,
            overflowing_queues: 0,
            max_window,
            hasher: RandomState::default(),
        }
    }

    /// Appends a message that is ordered by `key`, or by its position in the shard if there is none.
    ///
    /// Parks the message if it would take the buffer beyond `share` bytes.
    pub(super) fn push(&mut self, key: Option<&[u8]>, slot: Slot, share: usize) {
        let queue_id = key.map(|key| self.hasher.hash_one(key));
        let id = slot.entry.position;
        self.newest = self.newest.max(id);
        let fits = self.ledger.read.bytes == 0 || self.bytes() + slot.entry.size <= share;
        let is_waiting_parked = matches!(self.waiting.front(), Some((_, Arrival::Parked(_))));
        // A redelivered message passes the newer ones, which may be waiting for it.
        let index = self.waiting.partition_point(|(_, other)| other.id() < id);
        self.ledger.add(&slot);
        let arrival = if fits && (index == 0 || !is_waiting_parked) {
            Arrival::Loaded(slot)
        } else {
            self.park_waiting();
            Arrival::Parked(self.ledger.park(&slot))
        };
        self.waiting.insert(index, (queue_id, arrival));
        self.admit();
    }

    /// Moves waiting messages to their queues, and parks the rest if their wait may be long.
    fn admit(&mut self) {
        while let Some((queue_id, arrival)) = self.waiting.front() {
            let shard_waits = arrival.admission(&self.watermarks) == Admission::ShardWaits;
            if shard_waits || !self.may_enter(*queue_id, arrival.id()) {
                if shard_waits || self.ledger.parked > 0 {
                    self.park_waiting();
                }
                return;
            }
            let Some((queue_id, arrival)) = self.waiting.pop_front() else { return };
            self.update_queue(queue_id, |queue, watermarks, ledger| match arrival {
                Arrival::Loaded(slot) => queue.push(slot, watermarks, ledger),
                Arrival::Parked(parked) => queue.push_parked(parked, watermarks),
            });
        }
    }

    /// Returns whether a message can enter its queue without mixing messages with and without a key.
    fn may_enter(&self, queue_id: QueueId, id: EntryId) -> bool {
        // A redelivered message must not wait for newer ones that the watermark holds because of it.
        let is_newer_and_held = |queue: &KeyQueue| {
            queue.status == Status::Held && queue.parked.front().is_some_and(|parked| parked.id > id)
        };
        let keyless_queue = self.queues.get(&None);
        if queue_id.is_some() {
            return keyless_queue.is_none_or(is_newer_and_held) || mutant!(PassKeyless);
        }
        if self.queues.len() == usize::from(keyless_queue.is_some()) {
            return true;
        }
        self.parked_queues == self.queues.len() && self.queues.values().all(is_newer_and_held)
    }

    fn park_waiting(&mut self) {
        for (_, arrival) in &mut self.waiting {
            let Arrival::Loaded(slot) = arrival else { return };
            *arrival = Arrival::Parked(self.ledger.park(slot));
        }
    }

    /// Applies a change to a queue, and then schedules the next step of that queue.
    ///
    /// The queue is created if it is missing, and removed if it ends up empty. Otherwise it joins
    /// its lane if its first message is in memory and may start, and `to_fetch` if it needs parked ones.
    fn update_queue<T>(
        &mut self,
        queue_id: QueueId,
        change: impl FnOnce(&mut KeyQueue, &Watermarks, &mut Ledger) -> T,
    ) -> T {
        let mut entry = match self.queues.entry(queue_id) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => entry.insert_entry(KeyQueue::new()),
        };
        let queue = entry.get_mut();
        // Take the queue out of both counts. It is counted again below, in its new state.
        self.parked_queues -= usize::from(!queue.parked.is_empty());
        self.overflowing_queues -= usize::from(queue.is_overflowing());

        let result = change(queue, &self.watermarks, &mut self.ledger);

        if matches!(queue.status, Status::Fetching | Status::Held) {
            match (queue.admission(&self.watermarks), queue.slots.front()) {
                (None, _) => {
                    entry.remove();
                    return result;
                }
                (Some(Admission::Start), Some(slot)) if slot.is_early && !mutant!(StartEarly) => {
                    self.delayed.push(Reverse((slot.attempts.retry_at, queue_id)));
                    queue.status = Status::Delayed;
                    queue.block(&mut self.ledger);
                }
                (Some(Admission::Start), Some(slot)) => {
                    match queue.lane() {
                        Lane::Fresh => {
                            // A key whose receiver was cancelled has not had its turn yet.
                            let goes_last =
                                queue.usage.is_heavy() && slot.stored_count != StoredCount::Started;
                            let place = Place::new(slot.entry.position, goes_last, self.newest);
                            self.fresh.push(Reverse((place, queue_id)));
                        }
                        // It has had its turn, but the receiver was cancelled.
                        Lane::Behind if slot.stored_count == StoredCount::Started => {
                            self.behind.push_front(queue_id)
                        }
                        Lane::Behind => self.behind.push(queue_id, queue.usage.last_call()),
                    }
                    queue.status = Status::Ready;
                }
                (Some(Admission::Start), None) => queue.status = Status::Fetching,
                (Some(Admission::KeyHeld | Admission::ShardWaits), _) => {
                    queue.status = Status::Held;
                    queue.block(&mut self.ledger);
                }
            }
        }
        if !queue.parked.is_empty() {
            self.parked_queues += 1;
            self.overflowing_queues += usize::from(queue.is_overflowing());
            if !queue.is_listed && queue.next_to_fetch(self.max_window, &self.watermarks).next().is_some() {
                queue.is_listed = true;
                self.to_fetch.push_back(queue_id);
            }
        }
        result
    }

    /// Applies `change` to each queue that `filter` selects.
    fn update_queues(
        &mut self,
        filter: impl Fn(QueueId, &KeyQueue) -> bool,
        change: impl Fn(&mut KeyQueue, &mut Ledger),
    ) {
        let selected = self.queues.iter().filter(|(queue_id, queue)| filter(**queue_id, queue));
        let queue_ids: Vec<QueueId> = selected.map(|(queue_id, _)| *queue_id).collect();
        for queue_id in queue_ids {
            self.update_queue(queue_id, |queue, _, ledger| change(queue, ledger));
        }
        self.admit();
    }

    pub(super) fn watermarks(&self) -> &Watermarks {
        &self.watermarks
    }

    /// Replaces the watermarks. Lower ones also apply to the messages that are already buffered.
    pub(super) fn set_watermarks(&mut self, watermarks: &Watermarks) {
        self.watermarks = watermarks.clone();
        if !mutant!(KeepReadyWhenHeld) {
            self.withdraw(|_, queue| queue.admission(watermarks) != Some(Admission::Start));
        }
        self.update_queues(|_, queue| queue.status != Status::Delayed, |_, _| {});
    }

    /// Takes the ready queues that `filter` selects out of their lanes. The caller must update them.
    fn withdraw(&mut self, filter: impl Fn(QueueId, &KeyQueue) -> bool) {
        let queues = &mut self.queues;
        let mut stays = |queue_id: QueueId| {
            let Some(queue) = queues.get_mut(&queue_id) else { return false };
            if filter(queue_id, queue) {
                queue.status = Status::Fetching;
            }
            queue.status == Status::Ready
        };
        self.fresh.retain(|Reverse((_, queue_id))| stays(*queue_id));
        self.behind.retain(|queue_id| stays(*queue_id));
    }

    pub(super) fn has_ready(&self, lane: Lane) -> bool {
        self.next_ready(lane).is_some()
    }

    fn next_ready(&self, lane: Lane) -> Option<QueueId> {
        match lane {
            Lane::Fresh => self.fresh.peek().map(|Reverse((_, queue_id))| *queue_id),
            Lane::Behind => self.behind.front().copied(),
        }
    }

    /// Passes ready messages of the batch's lane to `hand_out`, for as long as `batch` accepts them.
    ///
    /// The last argument of `hand_out` says whether the message is the first of its queue.
    pub(super) fn take(
        &mut self,
        batch: &mut Batch,
        now: Duration,
        mut hand_out: impl FnMut(QueueId, Slot, bool),
    ) {
        while let Some(queue_id) = self.next_ready(batch.lane)
            && let Some(queue) = self.queues.get_mut(&queue_id)
        {
            let mut is_first = true;
            let hand_out = |slot| hand_out(queue_id, slot, std::mem::take(&mut is_first));
            if !queue.take(batch, now, &self.watermarks, hand_out) {
                if batch.waits_to_run_alone() {
                    // A quicker key must not pass it while the running messages finish.
                    self.behind.start_turn();
                }
                return;
            }
            match batch.lane {
                Lane::Fresh => drop(self.fresh.pop()),
                Lane::Behind => drop(self.behind.pop_front()),
            }
            if !queue.parked.is_empty() {
                // The key's next batch is fetched while this one runs.
                self.update_queue(queue_id, |_, _, _| {});
            }
        }
    }

    /// Records the result for a message from [`Self::take`]. See [`KeyQueue::settle`].
    ///
    /// `shared_time` is from [`Turn::shared_time`](super::turns::Turn::shared_time).
    pub(super) fn settle(
        &mut self,
        queue_id: QueueId,
        slot: Slot,
        disposition: Disposition,
        shared_time: Duration,
        now: Duration,
        finished: &mut Vec<(EntryId, Disposition)>,
    ) {
        let delay = self.update_queue(queue_id, |queue, _, ledger| {
            queue.usage.add_message(shared_time);
            queue.settle(slot, disposition, now, ledger, finished)
        });
        if let Some(delay) = delay {
            self.delayed.push(Reverse((now.saturating_add(delay), queue_id)));
        }
        if !mutant!(ForgetWaiting) {
            self.admit();
        }
    }

    pub(super) fn has_been_heavy(&self, queue_id: QueueId) -> bool {
        self.queues.get(&queue_id).is_some_and(|queue| queue.usage.has_been_heavy())
    }

    /// Returns the time of the earliest retry.
    pub(super) fn next_retry(&self) -> Option<Duration> {
        self.delayed.peek().map(|Reverse((due, _))| *due)
    }

    /// Ends the delay of each queue whose retry is due.
    pub(super) fn start_retries(&mut self, now: Duration) {
        while self.next_retry().is_some_and(|due| due <= now)
            && let Some(Reverse((_, queue_id))) = self.delayed.pop()
        {
            self.update_queue(queue_id, |queue, _, _| queue.status = Status::Fetching);
        }
        // A queue that is now held no longer keeps a redelivered message waiting.
        self.admit();
    }

    /// Limits the wait of slow keys in [`Lane::Behind`]. Call it regularly.
    ///
    /// The queue limits only this shard's handler time, which accrues slowly beside many busy shards.
    pub(super) fn end_long_round(&mut self, now: Duration) {
        if now >= self.round_deadline {
            self.behind.start_round();
            self.round_deadline = now + MAX_ROUND_TIME;
        }
    }

    /// Blocks the keys whose handlers have been running since `deadline` or earlier.
    pub(super) fn block_stuck_keys(&mut self, deadline: Duration) {
        let is_stuck = |queue_id: QueueId, queue: &KeyQueue| {
            queue_id.is_some() && matches!(queue.status, Status::Running { since, .. } if since <= deadline)
        };
        self.update_queues(is_stuck, KeyQueue::block_behind_handler);
    }

    fn unblocked_keys(&self) -> impl Iterator<Item = &KeyQueue> {
        let unblocked = self.queues.iter().filter(|(queue_id, queue)| is_unblocked_key(**queue_id, queue));
        unblocked.map(|(_, queue)| queue)
    }

    pub(super) fn key_counts(&self) -> KeyCounts {
        KeyCounts {
            with_backlog: self.unblocked_keys().filter(|queue| queue.len() > 1).count(),
            heavy: self.unblocked_keys().filter(|queue| queue.usage.is_heavy()).count(),
        }
    }

    /// Parks the keys whose backlog has kept other keys waiting for a while. Call it regularly.
    ///
    /// `is_full` says that reading has not caught up, so that the other keys may still be in Redis. A
    /// backlog that is even across many keys is left alone, because reading on would only find more of it.
    /// `counts` is the sum of [`Self::key_counts`] over the consumer's shards.
    pub(super) fn park_busy_keys(&mut self, is_full: bool, counts: KeyCounts, now: Duration) {
        self.mark_busy_keys(is_full, counts, now);
        // Heavy keys take the other keys' room in the buffer before they are long enough to be marked.
        // They have had their backlog for a while, so they are parked without a further wait.
        let parks_heavy_keys = is_full && counts.heavy <= FEW_KEYS;
        let is_due = |queue_id: QueueId, queue: &KeyQueue| {
            let is_heavy_and_long = queue.usage.is_heavy() && queue.len() >= MIN_BUSY_LENGTH;
            let has_been_busy =
                queue.busy_since.is_some_and(|since| now.saturating_sub(since) >= PARK_BUSY_AFTER);
            is_unblocked_key(queue_id, queue) && (has_been_busy || (parks_heavy_keys && is_heavy_and_long))
        };
        if self.queues.iter().any(|(queue_id, queue)| is_due(*queue_id, queue)) {
            self.withdraw(is_due);
            self.update_queues(is_due, |queue, ledger| queue.park_backlog(now, ledger));
        }
    }

    /// Records since when each key has had a long queue that delays other keys.
    fn mark_busy_keys(&mut self, is_full: bool, counts: KeyCounts, now: Duration) {
        let share = if counts.with_backlog <= FEW_KEYS { BUSY_SHARE_AMONG_FEW } else { BUSY_SHARE };
        let total: usize = self.unblocked_keys().map(KeyQueue::len).sum();
        for (queue_id, queue) in &mut self.queues {
            let length = queue.len();
            let is_long = length > self.max_window || length as f64 > total as f64 * share;
            let are_others_ready = self.fresh.len() > usize::from(queue.status == Status::Ready);
            let delays_others = (is_full && length > 1) || (are_others_ready && length >= MIN_BUSY_LENGTH);
            let is_busy = is_unblocked_key(*queue_id, queue) && is_long && delays_others;
            queue.busy_since = is_busy.then(|| queue.busy_since.unwrap_or(now));
        }
    }

    /// Returns whether a queue needs parked messages.
    pub(super) fn needs_fetch(&self) -> bool {
        !self.to_fetch.is_empty()
    }

    /// Selects up to `max` parked messages whose turn has come and that fit into `share` bytes.
    ///
    /// Changes nothing, so a fetch that fails or is cancelled is planned again.
    pub(super) fn plan_fetch(&self, max: usize, share: usize) -> FetchPlan {
        let mut plan = FetchPlan::default();
        for queue_id in &self.to_fetch {
            if let Some(queue) = self.queues.get(queue_id) {
                for (index, parked) in queue.next_to_fetch(self.max_window, &self.watermarks).enumerate() {
                    let is_needed_first = index == 0 && queue.slots.is_empty();
                    let fits = self.fits_fetched(queue, plan.bytes + parked.size(), share)
                        || (is_needed_first && plan.messages.is_empty() && self.may_exceed_share(queue));
                    if fits && plan.messages.len() < max {
                        plan.add(*queue_id, parked);
                    } else if is_needed_first {
                        // The queue keeps its place, so that smaller messages cannot starve it.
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

    /// Returns whether `bytes` more may be fetched. Blocked keys leave half of the share to the others.
    fn fits_fetched(&self, queue: &KeyQueue, bytes: usize, share: usize) -> bool {
        self.bytes() + bytes <= share && (!queue.is_blocked || self.ledger.fetched.bytes + bytes <= share / 2)
    }

    /// Returns whether to fetch one message for `queue` although it does not fit.
    fn may_exceed_share(&self, queue: &KeyQueue) -> bool {
        // A retry does not wait for the read-ahead of other keys, which may take long to finish.
        self.ledger.fetched.bytes == 0 && (queue.is_blocked || self.ledger.read.bytes == 0)
    }

    /// Takes in the result of a fetch, in the order of `plan`. Returns the messages that it lacks,
    /// which were deleted or acknowledged by another client, and which the buffer forgets.
    pub(super) fn finish_fetch(&mut self, plan: &FetchPlan, fetched: Vec<Slot>) -> Vec<EntryId> {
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
            self.update_queue(queue_id, |queue, _, _| queue.is_listed = false);
        }
        self.admit();
        removed
    }

    /// Returns whether a parked message has a record in Redis that is out of date.
    pub(super) fn has_miscounted(&self) -> bool {
        !self.ledger.miscounted.is_empty()
    }

    /// Removes and returns the attempts of those messages.
    pub(super) fn take_miscounted(&mut self) -> Vec<(EntryId, Attempts)> {
        std::mem::take(&mut self.ledger.miscounted)
    }

    /// Puts back the result of [`Self::take_miscounted`], which could not be stored.
    pub(super) fn restore_miscounted(&mut self, miscounted: Vec<(EntryId, Attempts)>) {
        self.ledger.miscounted.splice(..0, miscounted);
    }

    /// Returns how many more messages of `size` bytes may be read.
    pub(super) fn room_for(&self, size: usize, share: usize) -> usize {
        if self.overflowing_queues > 0 {
            return 0;
        }
        let mut room = share.saturating_sub(self.bytes());
        if self.needs_fetch() || self.ledger.fetched.messages > 0 {
            room = room.min((share / 2).saturating_sub(self.ledger.read.bytes));
        }
        (room / size).max(usize::from(self.ledger.read.bytes == 0))
    }

    /// Returns whether every key is busy, so that only further reading can find work.
    pub(super) fn is_blocked_by_keys(&self) -> bool {
        let has_ready = Lane::ALL.into_iter().any(|lane| self.has_ready(lane));
        !has_ready && self.waiting.is_empty() && !self.queues.contains_key(&None)
    }

    /// Returns whether every new message would have to wait for a parked one, whatever its key.
    pub(super) fn is_shard_blocked(&self) -> bool {
        self.ledger.parked > 0
            && (!self.waiting.is_empty()
                || self.queues.get(&None).is_some_and(|queue| !queue.parked.is_empty()))
    }

    /// Returns the ID and epoch of the message with which the shard waits for the watermark.
    pub(super) fn awaited(&self) -> Option<(EntryId, u64)> {
        let Some((_, Arrival::Parked(parked))) = self.waiting.front() else { return None };
        (parked.admission(&self.watermarks) == Admission::ShardWaits).then_some((parked.id, parked.epoch))
    }

    /// Lets the [awaited](Self::awaited) message pass every watermark, if it still is `id`.
    pub(super) fn stop_awaiting(&mut self, id: EntryId) {
        if let Some((_, Arrival::Parked(parked))) = self.waiting.front_mut()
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
        self.waiting.pop_front();
        self.ledger.parked -= 1;
        self.admit();
        true
    }

    /// Returns the memory that the loaded messages use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.ledger.bytes()
    }

    /// Returns the number of parked messages.
    pub(super) fn parked(&self) -> usize {
        self.ledger.parked
    }

    /// Returns the number of messages that are in memory because they were fetched.
    pub(super) fn fetched(&self) -> usize {
        self.ledger.fetched.messages
    }

    /// Returns what the buffer counts towards the consumer's limit on parked messages.
    pub(super) fn parked_weight(&self) -> usize {
        self.ledger.parked + self.parked_queues * QUEUE_WEIGHT
    }

    /// Returns the messages that were handed out by `deadline` and are still unsettled, each once.
    pub(super) fn take_slow(&mut self, deadline: Duration) -> Vec<EntryId> {
        let mut slow = Vec::new();
        for queue in self.queues.values_mut() {
            if let Status::Running { since, is_reported } = &mut queue.status
                && *since <= deadline
                && !*is_reported
            {
                *is_reported = true;
                slow.extend(queue.slots.front().map(|slot| slot.entry.position));
            }
        }
        slow
    }

    /// Returns when the last of the messages that are still running was handed out.
    pub(super) fn newest_running_since(&self) -> Option<Duration> {
        let running_since = self.queues.values().filter_map(|queue| match queue.status {
            Status::Running { since, .. } => Some(since),
            _ => None,
        });
        running_since.max()
    }

    /// Returns the oldest message that has failed and blocks its queue.
    pub(super) fn oldest_failure(&self) -> Option<FailedMessage> {
        self.queues.values().filter_map(KeyQueue::failed).min_by_key(|failed| failed.id)
    }

    /// Returns each key's first message if it has failed, with the length of its queue.
    pub(super) fn failures(&self) -> impl Iterator<Item = (FailedMessage, usize)> {
        self.queues.values().filter_map(|queue| Some((queue.failed()?, queue.len())))
    }

    /// Returns the queue that holds `id`, or that `id` is waiting to enter. Searches all queues.
    pub(super) fn queue_of(&self, id: EntryId) -> Option<QueueId> {
        if let Some(index) = self.waiting_position(id) {
            return Some(self.waiting[index].0);
        }
        self.queues.iter().find(|(_, queue)| queue.position(id).is_some()).map(|(queue_id, _)| *queue_id)
    }

    fn waiting_position(&self, id: EntryId) -> Option<usize> {
        self.waiting.binary_search_by_key(&id, |(_, arrival)| arrival.id()).ok()
    }

    /// Removes a message wherever it waits. If it was the first of its key, the next one needs no delay.
    pub(super) fn remove(&mut self, queue_id: QueueId, id: EntryId) -> Removal {
        if let Some(index) = self.waiting_position(id) {
            match self.waiting.remove(index) {
                Some((_, Arrival::Loaded(slot))) => self.ledger.remove(&slot),
                _ => self.ledger.parked -= 1,
            }
            self.admit();
            return Removal::Removed;
        }
        let Some(queue) = self.queues.get(&queue_id) else { return Removal::Absent };
        let Some(position) = queue.position(id) else { return Removal::Absent };
        if queue.is_handed_out(position) {
            return Removal::HandedOut;
        }
        let is_only_parked = queue.parked.len() == 1 && position == queue.slots.len();
        if is_only_parked && queue.is_listed {
            // The queue may end before the next fetch. A new one of the same key would be listed twice.
            self.to_fetch.retain(|other| *other != queue_id);
        }
        if position == 0 {
            self.withdraw(|other, _| other == queue_id);
            self.delayed.retain(|Reverse((_, other))| *other != queue_id || mutant!(KeepDelayOfRemoved));
        }
        self.update_queue(queue_id, |queue, _, ledger| {
            queue.is_listed &= !is_only_parked;
            queue.remove(position, ledger);
        });
        self.admit();
        Removal::Removed
    }

    /// Returns the first message of each key that has failed or waits for another attempt.
    pub(super) fn retried(&self) -> impl Iterator<Item = (EntryId, QueueId)> {
        let is_retried = |queue: &KeyQueue| queue.status == Status::Delayed || queue.failed().is_some();
        let queues = self.queues.iter().filter(move |(_, queue)| is_retried(queue));
        queues.filter_map(|(queue_id, queue)| Some((queue.first()?.0, *queue_id)))
    }

    /// Returns the number of blocked keys, and rows for the most urgent of them plus the longest
    /// remaining queues.
    ///
    /// A handler blocks its key if it started by `slow_since`. `left_pending` competes for the same rows.
    pub(super) fn report<'a>(
        &'a self,
        slow_since: Duration,
        left_pending: impl IntoIterator<Item = &'a KeyReport>,
    ) -> (usize, Vec<KeyReport>) {
        let mut candidates = Vec::new();
        for (queue_id, queue) in &self.queues {
            let Some((id, attempts)) = queue.first() else { continue };
            let state = queue.state(slow_since);
            // A message without a key delays all later ones.
            let length = queue.len() + if queue_id.is_none() { self.waiting.len() } else { 0 };
            if state != KeyState::Busy || length >= MIN_BUSY_LENGTH {
                let source = Source::Queue(queue);
                candidates.push(Candidate { id, state, attempts, queue_length: length as u64, source });
            }
        }
        for row in left_pending {
            // The message may be in the buffer again, for its next attempt.
            if candidates.iter().all(|candidate| candidate.id != row.id) {
                candidates.push(Candidate::left_pending(row));
            }
        }
        report_rows::select(candidates)
    }

    /// Removes all messages. Returns the attempts of those whose record in Redis is out of date.
    pub(super) fn clear(&mut self) -> Vec<(EntryId, Attempts)> {
        self.park_waiting();
        let mut miscounted = self.take_miscounted();
        miscounted.extend(self.queues.values().flat_map(|queue| &queue.slots).filter_map(Slot::miscount));
        *self = Buffer::new(self.watermarks.clone(), self.max_window);
        miscounted
    }

    /// Like [`Self::clear`], while handlers may be running. Their keys wait for them, but their results
    /// are discarded, so the same messages can be pushed again.
    pub(super) fn start_over(&mut self) -> Vec<(EntryId, Attempts)> {
        let split =
            |(queue_id, queue): (&QueueId, &mut KeyQueue)| Some((*queue_id, queue.split_handed_out()?));
        let running: HashMap<QueueId, KeyQueue> = self.queues.iter_mut().filter_map(split).collect();
        let hasher = self.hasher.clone();
        let miscounted = self.clear();
        for slot in running.values().flat_map(|queue| &queue.slots) {
            self.ledger.add(slot);
        }
        self.queues = running;
        self.hasher = hasher;
        miscounted
    }
}

/// Returns whether the queue belongs to a key, and that key is not blocked.
fn is_unblocked_key(queue_id: QueueId, queue: &KeyQueue) -> bool {
    queue_id.is_some() && !queue.is_blocked
}

impl Arrival {
    fn id(&self) -> EntryId {
        match self {
            Arrival::Loaded(slot) => slot.entry.position,
            Arrival::Parked(parked) => parked.id,
        }
    }

    fn admission(&self, watermarks: &Watermarks) -> Admission {
        match self {
            Arrival::Loaded(slot) => slot.admission(watermarks),
            Arrival::Parked(parked) => parked.admission(watermarks),
        }
    }
}

impl FetchPlan {
    fn add(&mut self, queue_id: QueueId, parked: &Parked) {
        self.messages.push(FetchRequest { queue_id, id: parked.id, attempts: parked.attempts() });
        self.bytes += parked.size();
    }
}

#[cfg(test)]
#[path = "schedule_tests/mod.rs"]
pub(super) mod schedule_tests;
#[cfg(test)]
#[path = "buffer_tests.rs"]
mod tests;
