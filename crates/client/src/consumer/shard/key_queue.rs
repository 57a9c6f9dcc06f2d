//! The unfinished messages of one key: first those in memory, then the parked ones.

use std::collections::VecDeque;
use std::time::Duration;

use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::KeyState;

use super::handler_usage::HandlerUsage;
use super::slot::{FailedMessage, Ledger, Parked, Pool, Slot};
use super::turns::{Batch, Lane};
use crate::state::{Admission, Watermarks};

/// The window of a key that has finished no message since it was blocked.
const RETRY_WINDOW: usize = 1;
/// A handler that has run this long gains nothing from having its next messages in memory.
const SLOW_HANDLER: Duration = Duration::from_secs(1);

/// The next step for a message that was handed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// Acknowledge it.
    Ack,
    /// Remove it from the buffer but leave it pending, so that its key continues.
    LeavePending,
    /// Hand it out again after this delay. Its key waits.
    Retry(Duration),
}

/// The state of a queue's first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// It is parked, and waits to be fetched. A queue also has this status until it is scheduled.
    Fetching,
    /// It waits for a receiver.
    Ready,
    /// It was handed out at this time, and waits for its result.
    Running { since: Duration, is_reported: bool },
    /// It waits for the time of its retry.
    Delayed,
    /// It waits for the watermark.
    Held,
}

#[derive(Debug)]
pub(super) struct KeyQueue {
    pub(super) status: Status,
    /// Whether the queue is in the buffer's list of queues to fetch for.
    pub(super) is_listed: bool,
    /// Whether the key is blocked, or is still catching up after that. Otherwise, only a lack of
    /// memory has parked its messages.
    pub(super) is_blocked: bool,
    /// The time since which the key's backlog has kept other keys waiting.
    pub(super) busy_since: Option<Duration>,
    pub(super) usage: HandlerUsage,
    pub(super) slots: VecDeque<Slot>,
    /// The later messages, in ID order.
    pub(super) parked: VecDeque<Parked>,
    /// One element for each message handed out from the front of `slots`; `None` until settled.
    taken: VecDeque<Option<Disposition>>,
    /// How many messages fetching may bring into memory. It restarts when the key is blocked and
    /// grows with each finished message, so that a key that is soon blocked again wastes few fetches.
    window: usize,
    /// Whether the messages that are handed out leave the queue whatever their results are.
    discards_results: bool,
}

impl KeyQueue {
    pub(super) fn new() -> Self {
        KeyQueue {
            status: Status::Fetching,
            is_listed: false,
            is_blocked: false,
            busy_since: None,
            usage: HandlerUsage::default(),
            slots: VecDeque::new(),
            parked: VecDeque::new(),
            taken: VecDeque::new(),
            window: usize::MAX,
            discards_results: false,
        }
    }

    /// Splits off a queue of the messages that are handed out, if any, which discards their results.
    ///
    /// It keeps the key's later messages waiting until the handler returns.
    pub(super) fn split_handed_out(&mut self) -> Option<KeyQueue> {
        if self.taken.is_empty() {
            return None;
        }
        let taken = std::mem::take(&mut self.taken);
        let slots = self.slots.drain(..taken.len()).collect();
        Some(KeyQueue { status: self.status, slots, taken, discards_results: true, ..KeyQueue::new() })
    }

    /// Appends a message, and parks it unless its turn can come soon.
    pub(super) fn push(&mut self, slot: Slot, watermarks: &Watermarks, ledger: &mut Ledger) {
        self.is_blocked |= slot.admission(watermarks) != Admission::Start;
        if self.is_blocked || (!self.parked.is_empty() && !mutant!(PassParked)) {
            self.insert_parked(ledger.park(&slot));
        } else {
            self.slots.push_back(slot);
        }
    }

    /// Appends a message that is already parked.
    pub(super) fn push_parked(&mut self, parked: Parked, watermarks: &Watermarks) {
        self.is_blocked |= parked.admission(watermarks) != Admission::Start;
        self.insert_parked(parked);
    }

    /// Adds a parked message. One that was left pending goes before the newer ones, which the
    /// watermark may be holding because of it.
    fn insert_parked(&mut self, parked: Parked) {
        let index = self.parked.partition_point(|other| other.id < parked.id);
        self.parked.insert(index, parked);
    }

    /// Marks the key as blocked, and parks every message that is not handed out.
    pub(super) fn block(&mut self, ledger: &mut Ledger) {
        self.is_blocked = true;
        self.busy_since = None;
        self.window = RETRY_WINDOW;
        while self.slots.len() > self.taken.len()
            && let Some(slot) = self.slots.pop_back()
        {
            self.insert_parked(ledger.park(&slot));
        }
        self.slots.shrink_to_fit();
    }

    /// Parks the backlog of a busy key. It is fetched at full speed, unless the handler is slow.
    pub(super) fn park_backlog(&mut self, now: Duration, ledger: &mut Ledger) {
        self.block(ledger);
        if !matches!(self.status, Status::Running { since, .. } if now.saturating_sub(since) >= SLOW_HANDLER)
        {
            self.window = usize::MAX;
        }
    }

    /// Returns the lane in which the first message waits for its turn.
    pub(super) fn lane(&self) -> Lane {
        let is_behind = self.is_blocked || self.slots.front().is_some_and(Slot::is_retry);
        if is_behind { Lane::Behind } else { Lane::Fresh }
    }

    /// Blocks a key whose handler does not return.
    pub(super) fn block_behind_handler(&mut self, ledger: &mut Ledger) {
        self.block(ledger);
        for slot in &mut self.slots {
            ledger.remove(slot);
            slot.pool = Pool::Stuck;
            ledger.add(slot);
        }
    }

    /// Passes the consecutive messages that `batch` accepts to `hand_out`, and returns whether there
    /// were any. The queue must be ready.
    pub(super) fn take(
        &mut self,
        batch: &mut Batch,
        now: Duration,
        watermarks: &Watermarks,
        mut hand_out: impl FnMut(Slot),
    ) -> bool {
        for slot in self.slots.iter().take(batch.limits.per_key) {
            let is_first = self.taken.is_empty();
            let may_start = is_first || (!slot.is_early && slot.admission(watermarks) == Admission::Start);
            if !may_start || !batch.try_add(slot) {
                break;
            }
            hand_out(slot.clone());
            self.taken.push_back(None);
            self.status = Status::Running { since: now, is_reported: false };
        }
        !self.taken.is_empty()
    }

    /// Records the result for a message from [`Self::take`]. `slot` replaces its history.
    ///
    /// A message moves to `finished` only after all earlier ones. If one of those is retried, the
    /// message is handed out again after it, whatever its own result was.
    ///
    /// Returns the delay before the first message is retried, if this result starts one.
    pub(super) fn settle(
        &mut self,
        slot: Slot,
        disposition: Disposition,
        now: Duration,
        ledger: &mut Ledger,
        finished: &mut Vec<(EntryId, Disposition)>,
    ) -> Option<Duration> {
        let mut taken = self.slots.iter_mut().zip(&mut self.taken);
        let (stored, result) = taken.find(|(stored, _)| stored.entry.position == slot.entry.position)?;
        *stored = Slot { pool: stored.pool, ..slot };
        *result = Some(disposition);
        if self.discards_results {
            self.discard_if_settled(ledger);
            return None;
        }
        while let Some(&Some(result @ (Disposition::Ack | Disposition::LeavePending))) = self.taken.front()
            && let Some(slot) = self.slots.pop_front()
        {
            self.taken.pop_front();
            ledger.remove(&slot);
            finished.push((slot.entry.position, result));
            self.record_progress();
        }
        if self.taken.contains(&None) {
            return None;
        }
        if let Status::Running { since, .. } = self.status {
            self.usage.end_call(since, now);
        }
        let first_result = self.taken.drain(..).next().flatten();
        match first_result {
            Some(Disposition::Retry(delay)) if !delay.is_zero() => {
                self.status = Status::Delayed;
                self.block(ledger);
                Some(delay)
            }
            _ => {
                self.status = Status::Fetching;
                None
            }
        }
    }

    fn discard_if_settled(&mut self, ledger: &mut Ledger) {
        if self.taken.contains(&None) {
            return;
        }
        for slot in self.slots.drain(..self.taken.len()) {
            ledger.remove(&slot);
        }
        self.taken.clear();
        self.discards_results = false;
        self.status = Status::Fetching;
        self.record_progress();
    }

    /// Returns the parked messages that should be fetched now, to have at most `max` of them in memory
    /// besides those that are handed out.
    pub(super) fn next_to_fetch<'a>(
        &'a self,
        max: usize,
        watermarks: &'a Watermarks,
    ) -> impl Iterator<Item = &'a Parked> {
        let free = self.window.min(max + self.taken.len()).saturating_sub(self.slots.len());
        // Wait until half of the window is free, to keep fetches large.
        let is_due = self.status != Status::Delayed && free * 2 >= self.window.min(max);
        let count = if is_due { free } else { 0 };
        self.parked.iter().take(count).take_while(|parked| parked.admission(watermarks) == Admission::Start)
    }

    /// Takes a fetched message into memory, unless the key has been blocked since it was requested.
    pub(super) fn load(&mut self, slot: Slot, ledger: &mut Ledger) {
        let is_next = self.parked.front().is_some_and(|parked| parked.id == slot.entry.position);
        let is_wanted = is_next && self.status != Status::Delayed && self.slots.len() < self.window;
        if is_wanted && let Some(parked) = self.parked.pop_front() {
            self.slots.push_back(ledger.unpark(parked, slot));
            self.check_caught_up();
        } else {
            ledger.miscounted.extend(slot.miscount());
        }
    }

    /// Forgets a parked message that is no longer pending, and returns whether it was parked.
    pub(super) fn remove_parked(&mut self, id: EntryId, ledger: &mut Ledger) -> bool {
        let Ok(index) = self.parked.binary_search_by_key(&id, |parked| parked.id) else { return false };
        self.parked.remove(index);
        if !mutant!(CountDeleted) {
            ledger.parked -= 1;
        }
        self.record_progress();
        true
    }

    /// Returns the position of a message in the queue.
    pub(super) fn position(&self, id: EntryId) -> Option<usize> {
        let loaded = self.slots.iter().position(|slot| slot.entry.position == id);
        let parked = || self.parked.binary_search_by_key(&id, |parked| parked.id).ok();
        loaded.or_else(|| Some(self.slots.len() + parked()?))
    }

    /// Returns whether the message at `position` is with the application, alone or in a batch.
    pub(super) fn is_handed_out(&self, position: usize) -> bool {
        position < self.taken.len()
    }

    /// Removes the message at `position`, which must not be handed out.
    pub(super) fn remove(&mut self, position: usize, ledger: &mut Ledger) {
        if let Some(slot) = self.slots.remove(position) {
            ledger.remove(&slot);
        } else if self.parked.remove(position - self.slots.len()).is_some() {
            ledger.parked -= 1;
        }
        if position == 0 {
            self.status = Status::Fetching;
            self.record_progress();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() + self.parked.len()
    }

    /// Returns the ID of the first message, and its attempts including a running one.
    pub(super) fn first(&self) -> Option<(EntryId, u64)> {
        match self.slots.front() {
            Some(slot) => {
                let is_running = matches!(self.taken.front(), Some(None)) && !slot.is_final();
                Some((slot.entry.position, slot.attempts.count.saturating_add(u64::from(is_running))))
            }
            None => self.parked.front().map(|parked| (parked.id, parked.attempts().count)),
        }
    }

    /// Returns why the first message is not finished. A handler counts if it started by `slow_since`.
    pub(super) fn state(&self, slow_since: Duration) -> KeyState {
        match self.status {
            Status::Running { since, .. } if since <= slow_since => KeyState::Running,
            _ if self.failed().is_some() => KeyState::Failing,
            Status::Held => KeyState::Held,
            Status::Delayed => KeyState::Delayed,
            _ if self.is_retrying() => KeyState::Delayed,
            Status::Fetching | Status::Ready | Status::Running { .. } => KeyState::Busy,
        }
    }

    fn record_progress(&mut self) {
        self.window = self.window.saturating_add(1);
        self.check_caught_up();
    }

    fn check_caught_up(&mut self) {
        if self.is_blocked && self.parked.is_empty() && !self.is_retrying() {
            self.is_blocked = false;
            self.parked.shrink_to_fit();
        }
    }

    /// Returns whether no message has finished since the key was blocked.
    pub(super) fn is_retrying(&self) -> bool {
        self.is_blocked && self.window == RETRY_WINDOW
    }

    /// Returns whether messages are parked although the key is not blocked.
    pub(super) fn is_overflowing(&self) -> bool {
        !self.is_blocked && !self.parked.is_empty()
    }

    /// Returns whether the watermarks let the first message start, or `None` if the queue is empty.
    pub(super) fn admission(&self, watermarks: &Watermarks) -> Option<Admission> {
        match self.slots.front() {
            Some(slot) => Some(slot.admission(watermarks)),
            None => Some(self.parked.front()?.admission(watermarks)),
        }
    }

    /// Returns the first message, if it has failed.
    pub(super) fn failed(&self) -> Option<FailedMessage> {
        match self.slots.front() {
            Some(slot) => slot.failed(),
            None => self.parked.front()?.failed(),
        }
    }
}
