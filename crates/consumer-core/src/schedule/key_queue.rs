//! The unfinished messages of one key: first those in memory, then the parked ones.
//!
//! Every transition of a [`QueueState`] is in this file.

use std::collections::VecDeque;
use std::time::Duration;

use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::shorten_key;

use super::batch::Batch;
use super::fair_queue::Start;
use super::gate::Gate;
use super::history::{HARMED_AFTER, Harm, KeyHistory, Verdict};
use super::lane::Lane;
use super::ledger::{Ledger, QueueCounts, Room};
use super::queue_state::{HeldBy, LastAttempt, QueueState, Wait};
use super::retained_call::RetainedCall;
use super::slot::{Disposition, FailedMessage, Failure, Parked, Pool, Slot, StoredCount};
use crate::model::ids::TenantId;
use crate::model::watermarks::Admission;

/// A key is *busy* once its unbroken backlog has used this much handler time, or
/// [is about to](KeyQueue::is_in_burst).
pub(super) const BUSY_AFTER: Duration = Duration::from_millis(500);

/// The end of one message's attempt.
#[derive(Debug)]
pub(super) struct Settlement {
    /// The message, with the history that includes this attempt.
    pub(super) slot: Slot,
    pub(super) disposition: Disposition,
    /// The message's part of its call.
    pub(super) handler_time: Duration,
}

/// The buffer's task after [`KeyQueue::schedule`].
#[derive(Clone, Copy, Debug)]
pub(super) enum NextStep {
    Nothing,
    /// The queue is empty.
    Remove,
    /// The key has become ready.
    Join(Lane),
}

/// The work of one key or tenant that waits only for its payload or a handler, and has not failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Demand {
    pub(super) messages: usize,
    /// The further messages that wait for a running call of their own key.
    pub(super) behind_calls: usize,
    /// The keys that count towards the tenant's shortlist, because they are neither busy nor declined.
    pub(super) shortlist_keys: usize,
    /// The size of those keys' first messages.
    pub(super) shortlist_bytes: usize,
}

impl Demand {
    /// Updates a sum of which one part has changed.
    pub(super) fn replace_part(&mut self, former: Demand, new: Demand) {
        self.messages = self.messages - former.messages + new.messages;
        self.behind_calls = self.behind_calls - former.behind_calls + new.behind_calls;
        self.shortlist_keys = self.shortlist_keys - former.shortlist_keys + new.shortlist_keys;
        self.shortlist_bytes = self.shortlist_bytes - former.shortlist_bytes + new.shortlist_bytes;
    }
}

/// How a key competes for handlers and memory. It only moves down this list, until its queue is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// The reader waits for its messages.
    Fresh,
    /// It waits in [`Lane::Tenant`], and keeps only a window in memory.
    SharesTenantTurns,
    /// It has been blocked, held, busy, declined or retried, and keeps only a window in memory.
    HasWaited,
}

/// The buffer's records of a queue, from which it updates its counts and lists when the queue changes.
///
/// The queue itself never uses them.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// This queue's part of the ledger's counts.
    pub(super) counts: QueueCounts,
    /// This queue's part of its tenant's demand.
    pub(super) demand: Demand,
    /// The pool whose fetch list contains this queue.
    pub(super) fetch_list: Option<Pool>,
    /// Whether it is on the list of the queues that have changed since the last report.
    pub(super) is_changed: bool,
}

#[derive(Debug)]
pub(super) struct KeyQueue {
    pub(super) records: Records,
    state: QueueState,
    standing: Standing,
    tenant: Option<TenantId>,
    /// Whether no message has finished since the key was last blocked or held.
    has_just_waited: bool,
    /// The handler time of the key's unbroken backlog.
    backlog_time: Duration,
    /// The key's part of its last call, or of the running one as far as that has been settled.
    last_call: Duration,
    /// The last message's part of its call.
    last_message_time: Duration,
    /// `None` for most keys, which neither fail nor have a backlog.
    history: Option<Box<KeyHistory>>,
    slots: VecDeque<Slot>,
    /// The size of the `slots` that are not handed out.
    waiting_bytes: usize,
    /// The later messages, in ID order.
    parked: VecDeque<Parked>,
    /// One element for each message handed out from the front of `slots`; `None` until settled.
    taken: VecDeque<Option<Disposition>>,
    /// The key's own limit on its window. With batches per key, it applies only to retries.
    ///
    /// As in TCP's [slow start](https://www.rfc-editor.org/rfc/rfc5681#section-3.1), it falls to 1 when the key
    /// has to wait, and grows by 1 with each finished message. A key that soon waits again thus wastes few
    /// fetches. Unlike in TCP, no threshold slows the growth.
    max_loaded: usize,
    /// False for the messages that run in shard order. Parking those would let the reader find no others.
    has_key: bool,
    /// Whether the messages that are handed out leave the queue whatever their results are.
    discards_results: bool,
}

impl KeyQueue {
    pub(super) fn new(has_key: bool, backlog_time: Duration) -> Self {
        KeyQueue {
            records: Records::default(),
            state: QueueState::Queued(Wait::Payload),
            standing: Standing::Fresh,
            tenant: None,
            has_just_waited: false,
            backlog_time,
            last_call: Duration::ZERO,
            last_message_time: Duration::ZERO,
            history: None,
            slots: VecDeque::new(),
            waiting_bytes: 0,
            parked: VecDeque::new(),
            taken: VecDeque::new(),
            max_loaded: usize::MAX,
            has_key,
            discards_results: false,
        }
    }

    pub(super) fn state(&self) -> QueueState {
        self.state
    }

    pub(super) fn tenant(&self) -> Option<TenantId> {
        self.tenant
    }

    /// Returns the messages in memory. The first ones may be [handed out](Self::is_handed_out).
    pub(super) fn slots(&self) -> &VecDeque<Slot> {
        &self.slots
    }

    /// Returns the messages after those in memory.
    pub(super) fn parked(&self) -> &VecDeque<Parked> {
        &self.parked
    }

    pub(super) fn backlog_time(&self) -> Duration {
        self.backlog_time
    }

    pub(super) fn has_just_waited(&self) -> bool {
        self.has_just_waited
    }

    pub(super) fn discards_results(&self) -> bool {
        self.discards_results
    }

    #[cfg(test)]
    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    pub(super) fn is_fresh(&self) -> bool {
        self.standing == Standing::Fresh
    }

    fn mark_waited(&mut self) {
        self.standing = Standing::HasWaited;
    }

    fn wait_for(&mut self, wait: Wait) {
        self.state = QueueState::waiting(wait, self.last_attempt());
    }

    /// Ends a delay, or takes the key out of its lane, so that [`Self::schedule`] chooses its next state.
    pub(super) fn unschedule(&mut self) {
        self.wait_for(Wait::Payload);
    }

    /// Ends the delay of the first message before its time, also for the shard's next owner.
    pub(super) fn end_delay(&mut self, now: Duration, ledger: &mut Ledger) {
        if let Some(first) = self.parked.front_mut() {
            first.make_due(now);
            ledger.miscounted.push((first.id, first.attempts()));
        }
        self.unschedule();
    }

    /// Notes that the key's running call has been cancelled.
    pub(super) fn mark_overdue(&mut self) {
        if let QueueState::Running { since } = self.state {
            self.state = QueueState::Overdue { since };
        }
    }

    /// Gives the first message a failure while its call is overdue. [`Self::settle`] replaces it.
    pub(super) fn show_failure(&mut self, failure: Failure) {
        if let (QueueState::Overdue { .. }, Some(first)) = (self.state, self.slots.front_mut()) {
            first.failure = Some(failure.into());
            first.is_declined = false;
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
        let empty = KeyQueue::new(self.has_key, Duration::ZERO);
        Some(KeyQueue { state: self.state, slots, taken, discards_results: true, ..empty })
    }

    /// Splits off the messages that are handed out, if any. The queue must be dropped afterwards.
    pub(super) fn retain_handed_out(&mut self) -> Option<RetainedCall> {
        let since = self.state.in_call_since()?;
        let results = std::mem::take(&mut self.taken);
        let messages = self.slots.drain(..results.len()).zip(results).collect();
        Some(RetainedCall::new(messages, since, self.discards_results))
    }

    /// Appends a message, and parks it unless its turn can come soon.
    pub(super) fn push(&mut self, mut slot: Slot, gate: &Gate, ledger: &mut Ledger) {
        self.tenant = self.tenant.or(slot.tenant);
        let is_held = slot.admission(gate) != Admission::Start;
        if is_held {
            self.mark_waited();
        }
        let follows_parked = !self.parked.is_empty() && !mutant!(PassParked);
        let stays_in_memory = if is_held || follows_parked {
            false
        } else if self.is_fresh() || !self.has_key {
            true
        } else {
            self.has_room_for(slot.entry.size, ledger) && ledger.try_move_to(self.pool(), &mut slot)
        };
        if stays_in_memory {
            self.waiting_bytes += slot.entry.size;
            self.slots.push_back(slot);
        } else {
            self.insert_parked(ledger.park(&slot));
        }
    }

    /// Appends a message that is already parked.
    pub(super) fn push_parked(&mut self, parked: Parked, gate: &Gate) {
        self.tenant = self.tenant.or(parked.tenant);
        // The reader stops for a fresh key's parked messages, and a retry can wait long for memory.
        if parked.admission(gate) != Admission::Start || parked.is_repeated() {
            self.mark_waited();
        }
        self.insert_parked(parked);
    }

    /// Takes in the messages of a key that was deferred.
    pub(super) fn push_deferred(&mut self, messages: Vec<Parked>) {
        self.tenant = messages.first().and_then(|parked| parked.tenant);
        self.parked.extend(messages);
        self.max_loaded = 1;
        self.move_to_tenant_lane();
    }

    /// Has a fresh key share its tenant's turns, if it is about to choose its lane.
    pub(super) fn move_to_tenant_lane(&mut self) {
        if self.state.awaits_fetch() {
            self.standing = self.standing.max(Standing::SharesTenantTurns);
        }
    }

    pub(super) fn demand(&self) -> Demand {
        if self.is_handed_out(0) && self.pool() != Pool::Retry {
            return Demand { behind_calls: self.len() - self.taken.len(), ..Demand::default() };
        }
        if !self.state.is_due() || self.last_attempt() == LastAttempt::Failed {
            return Demand::default();
        }
        let first_size = match self.slots.front() {
            Some(slot) => Some(slot.entry.size),
            None => self.parked.front().map(Parked::size),
        };
        match first_size.filter(|_| !self.is_busy() && self.pool() != Pool::Retry) {
            Some(shortlist_bytes) => {
                Demand { messages: self.len(), behind_calls: 0, shortlist_keys: 1, shortlist_bytes }
            }
            None => Demand { messages: self.len(), ..Demand::default() },
        }
    }

    /// Adds a parked message. One that was claimed late goes before the newer ones, which the gate may be
    /// holding because of it.
    fn insert_parked(&mut self, parked: Parked) {
        if self.parked.back().is_none_or(|last| last.id < parked.id) {
            return self.parked.push_back(parked);
        }
        let index = self.parked.partition_point(|other| other.id < parked.id);
        self.parked.insert(index, parked);
    }

    /// Parks all but the first `kept` messages.
    fn park_after(&mut self, kept: usize, ledger: &mut Ledger) {
        while self.slots.len() > kept
            && let Some(slot) = self.slots.pop_back()
        {
            self.waiting_bytes -= slot.entry.size;
            self.insert_parked(ledger.park(&slot));
        }
        self.slots.shrink_to_fit();
    }

    /// Returns how many messages of `size` bytes the key may have in memory, including the running ones.
    fn window_len(&self, size: usize, ledger: &Ledger) -> usize {
        self.max_loaded.min(ledger.window_limit(self.pool(), size) + self.taken.len())
    }

    /// Returns the room for all of the key's next batch, if batches are per key.
    fn whole_batch(&self, ledger: &Ledger) -> Option<Room> {
        let mut room = ledger.key_batch_in(self.pool())?;
        let own_limit = match self.slots.front() {
            Some(slot) => slot.batch_limit(),
            None => self.parked.front().and_then(Parked::batch_limit),
        };
        if let Some(own_limit) = own_limit {
            // Batches of retries grow beyond their own limits while they are handled, and so does the window.
            room.messages = room.messages.min(own_limit.max(self.max_loaded));
        }
        Some(room)
    }

    /// Like [`Self::whole_batch`], without the room of the messages that are in memory.
    fn rest_of_batch(&self, ledger: &Ledger) -> Option<Room> {
        let room = self.whole_batch(ledger)?;
        if self.is_handed_out(0) && self.is_in_long_call_pool() {
            return Some(Room::for_messages(0));
        }
        Some(room.without(self.slots.len() - self.taken.len(), self.waiting_bytes))
    }

    /// Returns whether the key's window has room for another message of `size` bytes.
    fn has_room_for(&self, size: usize, ledger: &Ledger) -> bool {
        match self.rest_of_batch(ledger) {
            Some(mut room) => room.take(size),
            None => self.slots.len() < self.window_len(size, ledger),
        }
    }

    /// Returns the pool that the key's window belongs in.
    pub(super) fn pool(&self) -> Pool {
        let is_repeated = match self.slots.front() {
            Some(slot) => slot.is_repeated(),
            None => self.parked.front().is_some_and(Parked::is_repeated),
        };
        if is_repeated && !mutant!(RetriesShareWindows) {
            Pool::Retry
        } else if self.tenant.is_some() && !self.is_fresh() && !self.is_busy() {
            Pool::Tenant
        } else {
            Pool::Backlog
        }
    }

    pub(super) fn counts(&self) -> QueueCounts {
        let has_parked = !self.parked.is_empty();
        let needs_window = has_parked && !self.state.is_blocked() && !self.state.is_held();
        QueueCounts {
            has_parked,
            lacks_memory: has_parked && self.is_fresh(),
            window_pool: needs_window.then(|| self.pool()),
        }
    }

    /// Chooses the key's state after a change, unless it waits for its time, a handler or its call.
    pub(super) fn schedule(&mut self, gate: &Gate, ledger: &mut Ledger) -> NextStep {
        let depends_on_gate = self.state.is_held() || self.state == QueueState::Skipping;
        if !self.state.awaits_fetch() && !depends_on_gate {
            return NextStep::Nothing;
        }
        let Some(admission) = self.admission(gate) else { return NextStep::Remove };
        if admission != Admission::Start {
            self.park_all(ledger);
            if let Some(first) = self.parked.front() {
                self.state = QueueState::Held(gate.held_by(first.key_hash, first.epoch));
            }
            return NextStep::Nothing;
        }
        if self.slots.front().is_some_and(|first| gate.is_skipped(&first.entry)) {
            // A full Redis can refuse the dead letters for long, so the reader must not wait for them.
            self.mark_waited();
            self.move_to_window(ledger);
            // The skipper loads the messages itself.
            self.max_loaded = 1;
            if self.slots.is_empty() {
                self.wait_for(Wait::Payload);
            } else {
                self.state = QueueState::Skipping;
            }
            return NextStep::Nothing;
        }
        if let Some(first) = self.slots.front().filter(|slot| slot.is_early && !mutant!(StartEarly)) {
            let due = first.attempts.retry_at;
            self.park_all(ledger);
            self.wait_for(Wait::Time(due));
            return NextStep::Nothing;
        }
        let lacks_turn =
            |first: &Slot| first.is_prime_suspect() && gate.admitted_suspect != Some(first.entry.position);
        if self.slots.front().is_some_and(lacks_turn) && !mutant!(PrimeSuspectsRunTogether) {
            // The turn can be far away, and other retries need the memory.
            self.park_all(ledger);
            self.wait_for(Wait::SuspectTurn);
            return NextStep::Nothing;
        }
        if self.is_busy() || self.slots.front().is_some_and(Slot::is_repeated) {
            self.mark_waited();
        }
        if !self.is_fresh() {
            self.move_to_window(ledger);
        }
        let lane = match (self.slots.front(), self.standing) {
            (None, _) => {
                self.wait_for(Wait::Payload);
                return NextStep::Nothing;
            }
            (Some(first), _) if first.is_retry() => Lane::Retry,
            (_, Standing::HasWaited) => Lane::Backlog,
            (_, Standing::SharesTenantTurns) => Lane::Tenant,
            (_, Standing::Fresh) => Lane::Fresh,
        };
        self.wait_for(Wait::Handler(lane));
        NextStep::Join(lane)
    }

    /// Parks all of a batch per key if a part of it is parked, so that the key waits for one fetch with all of it.
    pub(super) fn park_partial_batch(&mut self, ledger: &mut Ledger) {
        let Some(next) = self.parked.front() else { return };
        let is_partial = self.rest_of_batch(ledger).is_some_and(|mut room| room.take(next.size()));
        if is_partial && !mutant!(StartPartialBatch) {
            self.park_after(0, ledger);
        }
    }

    fn is_busy(&self) -> bool {
        self.backlog_time >= BUSY_AFTER && !mutant!(NeverBusy)
    }

    /// Returns whether the key has more than the largest window in memory, and will become busy before
    /// that is handled.
    ///
    /// Waiting for that time to be used would let its messages fill the shard's share, which stops the reader.
    /// A shorter queue does not count, so that one slow call does not demote a key that is catching up.
    fn is_in_burst(&self, ledger: &Ledger) -> bool {
        self.slots.len() > ledger.max_window
            && self.backlog_time.saturating_add(self.waiting_work()) >= BUSY_AFTER
            && !mutant!(WaitUntilBusy)
    }

    /// Moves the key's messages to the pool of its window, so that the reader goes on to other keys. Those
    /// beyond the window are parked, and so is an incomplete batch per key. None of them may be handed out.
    fn move_to_window(&mut self, ledger: &mut Ledger) {
        let Some(first) = self.slots.front() else { return };
        let pool = self.pool();
        if first.pool == pool || !self.has_key {
            return;
        }
        if let Some(batch_limit) = first.batch_limit() {
            self.max_loaded = batch_limit;
        }
        let mut room = self
            .whole_batch(ledger)
            .unwrap_or_else(|| Room::for_messages(self.window_len(first.entry.size, ledger)));
        let mut kept = 0;
        for slot in &mut self.slots {
            if !room.take(slot.entry.size) || !ledger.try_move_to(pool, slot) {
                break;
            }
            kept += 1;
        }
        self.park_after(kept, ledger);
        self.park_partial_batch(ledger);
    }

    /// Returns where the key joins the fair queue of its lane.
    pub(super) fn start_in_lane(&self) -> Start {
        // It has had its turn, but the receiver was cancelled.
        if self.slots.front().is_some_and(|slot| slot.stored_count == StoredCount::Started) {
            return Start::First;
        }
        let cost = match self.standing {
            // Without a cost, a tenant's healthy keys go in order of arrival.
            Standing::SharesTenantTurns => Duration::ZERO,
            _ if mutant!(CountCalls) => Duration::from_millis(1),
            _ => self.last_call,
        };
        Start::After { cost, work: self.waiting_work() }
    }

    /// Returns the handler time that the key's messages need, if each takes as long as the last one.
    ///
    /// It is zero for a key that has had no call, because only a call can show what the key needs.
    pub(super) fn waiting_work(&self) -> Duration {
        self.last_message_time.saturating_mul(u32::try_from(self.len()).unwrap_or(u32::MAX))
    }

    /// Parks all messages of a key that has to wait for its time or at the gate.
    fn park_all(&mut self, ledger: &mut Ledger) {
        self.mark_waited();
        self.has_just_waited = true;
        self.max_loaded = 1;
        self.park_after(0, ledger);
    }

    /// Returns whether the running call has just made the key busy by itself.
    pub(super) fn has_new_long_call(&self, now: Duration) -> bool {
        let Some(since) = self.state.in_call_since() else { return false };
        self.has_key && !self.is_in_long_call_pool() && now.saturating_sub(since) >= BUSY_AFTER
    }

    fn is_in_long_call_pool(&self) -> bool {
        self.slots.front().is_some_and(|slot| slot.pool == Pool::LongCall)
    }

    /// Parks the messages behind a long call. It may never return, so they must not keep their memory.
    pub(super) fn park_behind_call(&mut self, ledger: &mut Ledger) {
        self.mark_waited();
        self.max_loaded = self.taken.len();
        self.park_after(self.taken.len(), ledger);
        for slot in &mut self.slots {
            ledger.move_to(Pool::LongCall, slot);
        }
    }

    /// Passes the consecutive messages that `batch` accepts to `hand_out`, and returns whether there
    /// were any. The queue must be ready.
    pub(super) fn take(
        &mut self,
        batch: &mut Batch,
        now: Duration,
        gate: &Gate,
        mut hand_out: impl FnMut(Slot),
    ) -> bool {
        if !batch.admits_key(self.last_call) {
            return false;
        }
        for slot in self.slots.iter().take(batch.limits.per_key) {
            let is_first = self.taken.is_empty();
            let may_follow = || {
                !slot.is_early && slot.admission(gate) == Admission::Start && !gate.is_skipped(&slot.entry)
            };
            let may_start = is_first || may_follow();
            if !may_start || !batch.try_add(slot, now) {
                break;
            }
            hand_out(slot.clone());
            self.waiting_bytes -= slot.entry.size;
            self.taken.push_back(None);
        }
        if self.taken.is_empty() {
            return false;
        }
        self.state = QueueState::Running { since: now };
        batch.count_key(std::mem::take(&mut self.last_call));
        true
    }

    /// Applies the result for a message from [`Self::take`].
    ///
    /// A message moves to `finished` only after all earlier ones. If one of those is retried, the
    /// message is handed out again after it, whatever its own result was.
    pub(super) fn settle(
        &mut self,
        settlement: Settlement,
        now: Duration,
        ledger: &mut Ledger,
        finished: &mut Vec<EntryId>,
    ) {
        let Settlement { slot, disposition, handler_time } = settlement;
        let mut taken = self.slots.iter_mut().zip(&mut self.taken);
        let Some((stored, result)) = taken.find(|(stored, _)| stored.entry.position == slot.entry.position)
        else {
            return;
        };
        self.last_message_time = handler_time;
        self.last_call += handler_time;
        self.backlog_time += handler_time;
        *stored = Slot { pool: stored.pool, ..slot };
        *result = Some(disposition);
        if self.discards_results {
            return self.discard_if_settled(ledger);
        }
        while self.taken.front() == Some(&Some(Disposition::Ack))
            && let Some(slot) = self.slots.pop_front()
        {
            self.taken.pop_front();
            ledger.remove(&slot);
            finished.push(slot.entry.position);
            self.note_progress();
            if !self.is_fresh() && self.len() > 0 {
                self.history.get_or_insert_default().add_finished(now);
            }
        }
        if self.taken.contains(&None) {
            return;
        }
        let returned = self.slots.iter().take(self.taken.len());
        self.waiting_bytes += returned.map(|slot| slot.entry.size).sum::<usize>();
        let first_result = self.taken.drain(..).next().flatten();
        if first_result.is_some() && self.slots.front().is_some_and(Slot::is_repeated) {
            self.history.get_or_insert_default().add_setback(now);
        }
        if first_result.is_none() && self.is_in_burst(ledger) {
            self.backlog_time = self.backlog_time.max(BUSY_AFTER);
        }
        match first_result {
            Some(Disposition::Retry(delay)) if !delay.is_zero() => {
                self.park_all(ledger);
                self.wait_for(Wait::Time(now.saturating_add(delay)));
            }
            // Messages that have had an attempt may run one by one, and would be fetched again for each call.
            None if self.slots.front().is_some_and(Slot::is_untried) => {
                self.park_partial_batch(ledger);
                self.unschedule();
            }
            _ => self.unschedule(),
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
        self.unschedule();
        self.note_progress();
    }

    fn note_progress(&mut self) {
        self.max_loaded = self.max_loaded.saturating_add(1);
        self.forget_first_message();
    }

    /// Forgets how the key has fared with a message that has left the queue.
    fn forget_first_message(&mut self) {
        self.has_just_waited = false;
        if let Some(history) = &mut self.history {
            history.setbacks = None;
        }
    }

    /// Judges whether the key is harmed.
    pub(super) fn verdict(&self, now: Duration) -> Verdict {
        let setbacks = self.history.as_ref().and_then(|history| history.setbacks);
        let is_repeated =
            setbacks.is_some_and(|setbacks| setbacks.last_at >= setbacks.first_at + HARMED_AFTER);
        match self.last_attempt() {
            LastAttempt::Declined if is_repeated => return Verdict::Harmed(Harm::Declined),
            LastAttempt::Declined if self.state.is_due() => return Verdict::Unknown,
            // One decline does no harm, however long its delay is.
            LastAttempt::Declined => return Verdict::Unharmed,
            LastAttempt::Failed | LastAttempt::Inconclusive => {}
        }
        let attempts = match self.slots.front() {
            Some(slot) => slot.attempts,
            None => self.parked.front().map(Parked::attempts).unwrap_or_default(),
        };
        let is_long_ago = |time: Duration| now >= time + HARMED_AFTER;
        let hangs = matches!(self.state, QueueState::Overdue { since } if is_long_ago(since));
        if is_repeated || hangs || attempts.is_prime_suspect() {
            return Verdict::Harmed(Harm::Failing);
        }
        // A message has no failure of its own while it fails together with its batch.
        let has_failed_long_ago = setbacks.is_some_and(|setbacks| is_long_ago(setbacks.first_at));
        let has_lasted = has_failed_long_ago
            || self.failed().is_some_and(|failed| failed.failing_for(now) >= HARMED_AFTER);
        let is_retry_outstanding = self.state.is_due() || matches!(self.state, QueueState::Running { .. });
        if has_lasted && !is_retry_outstanding {
            Verdict::Harmed(Harm::Failing)
        } else if setbacks.is_some() && !has_failed_long_ago {
            Verdict::BeginsToFail
        } else if has_lasted {
            Verdict::RetryOutstanding
        } else {
            Verdict::Unharmed
        }
    }

    /// See [`KeyHistory::is_catching_up`]. It is `None` for the messages that run in shard order, whose backlog
    /// is unread.
    pub(super) fn is_catching_up(&self, now: Duration, clock_origin: Duration) -> Option<bool> {
        let history = self.history.as_ref().filter(|_| self.has_key)?;
        let published_at = Duration::from_millis(self.first_id()?.milliseconds);
        history.is_catching_up(self.len(), (clock_origin + now).saturating_sub(published_at), now)
    }

    /// Returns the parked messages that should be fetched now.
    pub(super) fn next_to_fetch<'a>(
        &'a self,
        gate: &'a Gate,
        ledger: &Ledger,
    ) -> impl Iterator<Item = &'a Parked> + Clone + use<'a> {
        let mut room = match self.rest_of_batch(ledger) {
            Some(room) if self.state.is_due() => room,
            // A batch that was fetched during a call would be parked again if that call is long.
            Some(_) => Room::for_messages(0),
            None => Room::for_messages(self.refill_len(ledger)),
        };
        self.parked
            .iter()
            .take_while(move |parked| room.take(parked.size()) && parked.admission(gate) == Admission::Start)
    }

    /// Returns how many messages should be fetched now, unless batches are per key.
    fn refill_len(&self, ledger: &Ledger) -> usize {
        let size = self.parked.front().map_or(0, Parked::size);
        let free = self.window_len(size, ledger).saturating_sub(self.slots.len());
        // Wait until half of the window is free, to keep fetches large.
        let is_half_free = free * 2 >= self.max_loaded.min(ledger.window_limit(self.pool(), size));
        let is_due = is_half_free && !self.state.is_blocked();
        if is_due { free } else { 0 }
    }

    /// Takes a fetched message into `pool`, unless the key has had to wait or has changed pools since.
    pub(super) fn load(&mut self, slot: Slot, pool: Pool, ledger: &mut Ledger) {
        let is_next = self.parked.front().is_some_and(|parked| parked.id == slot.entry.position);
        let has_room =
            self.rest_of_batch(ledger).map_or(self.slots.len() < self.max_loaded, |room| room.messages > 0);
        let is_wanted = is_next && pool == self.pool() && has_room && !self.state.is_blocked();
        if is_wanted && let Some(parked) = self.parked.pop_front() {
            self.waiting_bytes += slot.entry.size;
            self.slots.push_back(ledger.unpark(parked, slot, pool));
            if self.parked.is_empty() {
                self.parked.shrink_to_fit();
            }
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
        self.note_progress();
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
            self.waiting_bytes -= slot.entry.size;
            ledger.remove(&slot);
        } else if self.parked.remove(position - self.slots.len()).is_some() {
            ledger.parked -= 1;
        }
        if position == 0 {
            self.unschedule();
            self.forget_first_message();
        }
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = EntryId> {
        self.slots.iter().map(|slot| slot.entry.position).chain(self.parked.iter().map(|parked| parked.id))
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() + self.parked.len()
    }

    pub(super) fn first_id(&self) -> Option<EntryId> {
        match self.slots.front() {
            Some(slot) => Some(slot.entry.position),
            None => self.parked.front().map(|parked| parked.id),
        }
    }

    /// Returns the [hash](key_hash) of the first message's key.
    pub(super) fn first_key_hash(&self) -> Option<u32> {
        match self.slots.front() {
            Some(slot) => slot.entry.key().map(key_hash),
            None => self.parked.front()?.key_hash,
        }
    }

    /// Returns the start of the first message's key, unless it is parked and has had no attempt.
    pub(super) fn first_key(&self) -> Option<FieldText> {
        match self.slots.front() {
            Some(slot) => slot.entry.key().map(shorten_key),
            None => self.parked.front()?.key().cloned(),
        }
    }

    /// Returns the number of messages that have the key of the first one.
    pub(super) fn len_of_first_key(&self) -> usize {
        if self.has_key {
            return self.len();
        }
        let first = self.first_key_hash();
        let loaded = self.slots.iter().map(|slot| slot.entry.key().map(key_hash));
        loaded.chain(self.parked.iter().map(|parked| parked.key_hash)).filter(|hash| *hash == first).count()
    }

    /// Returns the time from which the first message may be retried, if it has failed or crashed.
    pub(super) fn retry_at(&self) -> Duration {
        match self.slots.front() {
            Some(slot) => slot.attempts.retry_at,
            None => self.parked.front().map_or(Duration::ZERO, |parked| parked.attempts().retry_at),
        }
    }

    pub(super) fn last_attempt(&self) -> LastAttempt {
        match self.slots.front() {
            Some(slot) => slot.last_attempt(),
            None => self.parked.front().map_or(LastAttempt::Inconclusive, Parked::last_attempt),
        }
    }

    /// Returns the attempts of the first message, including a running one.
    pub(super) fn attempts(&self) -> u64 {
        match self.slots.front() {
            Some(slot) => {
                let is_running = matches!(self.taken.front(), Some(None)) && !slot.is_final();
                slot.attempts.count.saturating_add(u64::from(is_running))
            }
            None => self.parked.front().map_or(0, |parked| parked.attempts().count),
        }
    }

    /// Returns whether the gate lets the first message start, or `None` if the queue is empty.
    pub(super) fn admission(&self, gate: &Gate) -> Option<Admission> {
        match self.slots.front() {
            Some(slot) => Some(slot.admission(gate)),
            None => Some(self.parked.front()?.admission(gate)),
        }
    }

    pub(super) fn is_stopped_by(&self, gate: &Gate) -> bool {
        self.admission(gate) != Some(Admission::Start)
    }

    /// Returns whether the key waits for its older messages, and `gate` does not change that.
    pub(super) fn stays_held(&self, gate: &Gate) -> bool {
        let is_held =
            |first: &Parked| gate.admit_by_watermarks(first.key_hash, first.epoch) != Admission::Start;
        self.state == QueueState::Held(HeldBy::OlderMessages) && self.parked.front().is_some_and(is_held)
    }

    /// Returns the first message, if it has failed.
    pub(super) fn failed(&self) -> Option<FailedMessage> {
        match self.slots.front() {
            Some(slot) => slot.failed(),
            None => self.parked.front()?.failed(),
        }
    }
}
