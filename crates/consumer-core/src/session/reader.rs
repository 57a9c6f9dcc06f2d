//! Reads one shard: takes it over, claims its pending messages, and then reads new ones.
//!
//! The reader does one thing at a time. [`Reader::choose_work`] picks the next, and [`Reader::on_answer`]
//! carries it through its requests.

use std::collections::BTreeSet;
use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::envelope;
use rsc_protocol::monitoring::EntryId;

use super::claim::{self, Claim, KeyRead, PendingScan, Selection};
use super::context::{Context, REQUEST_BACKOFF};
use super::first_pass::FirstPass;
use super::lookup::{Conclusion, Lookup};
use super::retained::RetainedWatch;
use super::sweep::PendingSweep;
use super::takeover::Takeover;
use super::{epochs, fence, skipper};
use crate::interface::error::RequestError;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, READ_MARGIN, ReadCheck, Reply, Request, SizeLimit, WaitEnd};
use crate::model::entry::{Entry, PendingEntry};
use crate::model::ids::Task;
use crate::model::lease::Phase;
use crate::model::retry::Attempts;
use crate::model::settings::Order;
use crate::schedule::{ReadPlan, Slot};
use crate::shared::idle;
use crate::shared::step::RECHECK_INTERVAL;

/// An idle shard that is not being watched is polled at an interval that grows within this range.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A read with a [`SizeLimit`] takes this many steps for the messages of a plain read. Redis has up to three
/// copies of a step's messages, so large ones then take less memory than in a plain read.
const STEPS_PER_PLAIN_READ: usize = 4;
/// How often the reader looks for the reason why it may not read.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two warnings about the limit on parked messages.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(super) struct Reader {
    state: State,
    /// Whether the shard's fence rejects the acknowledgements of former owners.
    has_taken_over: bool,
    /// When the last takeover began.
    takeover_sent_at: Duration,
    /// The attempts of messages that the session has dropped. They are stored before a scan finds them.
    miscounted: Vec<(EntryId, Attempts)>,
    /// A scan of all pending messages. It must complete before new ones are read, to keep their order.
    scan: Option<PendingScan>,
    first_pass: FirstPass,
    sweep: PendingSweep,
    /// Whether the last page was one of the sweep. A read goes next, so that neither starves.
    has_just_swept: bool,
    retained: RetainedWatch,
    backoff: Backoff,
    poll_interval: Backoff,
    /// The maximum read size. It starts small because the size of the messages is unknown, and is
    /// halved after a lost reply, which may have been too large to arrive within the timeout.
    batch_size: usize,
    /// How fast the read size grows. It is lower once a reply has been lost.
    growth: usize,
    /// Whether the next read is the first one or follows one that returned messages.
    expects_messages: bool,
    /// Whether the last wait for a message was so short that the next one follows only an empty read.
    is_polling: bool,
    /// Whether the work in progress has no room for its messages, and loads them only to find a skipped backlog.
    is_searching: bool,
    /// The last failure, if nothing has succeeded since.
    last_error: Option<RequestError>,
    /// All pending messages up to this ID were read by us or seen in a full scan.
    known_up_to: EntryId,
    /// The buffer has been given every unfinished message up to this ID. `known_up_to` is ahead of it while
    /// epochs are verified, and `cursor` while a late read has yet to be noticed.
    buffered_up_to: EntryId,
    /// The last ID that a read has returned. Redis returns it again only if it has lost that read.
    last_read: EntryId,
    /// The group's last delivered ID, after which new messages arrive, if it is known.
    cursor: Option<EntryId>,
    /// The earliest time for the next warning about the limit on parked messages.
    warn_at: Duration,
}

/// The step that the reader is in.
#[derive(Debug)]
enum State {
    Idle,
    BackingOff {
        until: Duration,
    },
    StoringAttempts,
    TakingOver(Takeover),
    PollingRecords,
    /// The next two precede the claim of the messages that are no longer retained.
    ReadingRequests,
    LookingUpEnded(Lookup),
    AwaitingMemory {
        load: Load,
        count: usize,
        bytes: usize,
    },
    /// `count` limits the messages to claim from the page.
    Listing {
        list: List,
        scan: PendingScan,
        count: usize,
    },
    ReadingKeys(KeyRead),
    Claiming(Claim, Source),
    /// `confirmed_count` is that of the fence before the read.
    Reading {
        confirmed_count: u64,
        sent_at: Duration,
    },
    VerifyingEpochs(Vec<Slot>, Source),
    ReadingCursor,
    AwaitingMessage {
        since: Duration,
    },
}

/// A way to load messages.
#[derive(Clone, Copy, Debug)]
enum Load {
    Pending(List, PendingScan),
    New,
}

/// The reason for listing pending messages.
#[derive(Clone, Copy, Debug)]
enum List {
    FullScan,
    Sweep,
}

/// Where the reader has found messages.
#[derive(Debug)]
enum Source {
    /// On a page of `scan`, which selected this many `rows` to claim. It also had the `unclaimed` messages.
    Pending { list: List, scan: PendingScan, rows: usize, unclaimed: Vec<Slot> },
    /// Among those that are no longer retained. These others have yet to be claimed.
    Ended { remaining: Vec<PendingEntry> },
    /// `has_unread` says that the read stopped before the shard's end.
    New { has_unread: bool },
}

impl Reader {
    pub(super) fn new(context: &Context<'_>) -> Self {
        Reader {
            state: State::Idle,
            has_taken_over: false,
            takeover_sent_at: Duration::ZERO,
            miscounted: Vec::new(),
            scan: Some(PendingScan::full()),
            first_pass: FirstPass::NotBegun,
            sweep: PendingSweep::new(context),
            has_just_swept: false,
            retained: RetainedWatch::new(),
            backoff: REQUEST_BACKOFF,
            poll_interval: Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
            batch_size: 1,
            growth: 4,
            expects_messages: true,
            is_polling: false,
            is_searching: false,
            last_error: None,
            known_up_to: EntryId::MIN,
            buffered_up_to: EntryId::MIN,
            last_read: EntryId::MIN,
            cursor: None,
            warn_at: Duration::ZERO,
        }
    }

    /// Returns whether no read or claim is in progress.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle)
    }

    /// Returns whether the shard is taken over, and no message is on its way to the buffer.
    pub(super) fn is_waiting(&self) -> bool {
        use State::{AwaitingMemory, AwaitingMessage, BackingOff, Idle};
        self.has_taken_over
            && matches!(self.state, Idle | BackingOff { .. } | AwaitingMemory { .. } | AwaitingMessage { .. })
    }

    /// Returns whether the reader waits for its turn to load messages.
    pub(super) fn is_awaiting_memory(&self) -> bool {
        matches!(self.state, State::AwaitingMemory { .. })
    }

    /// Returns since when the reader has been waiting for a message, if it is.
    pub(super) fn waiting_since(&self) -> Option<Duration> {
        match self.state {
            State::AwaitingMessage { since } => Some(since),
            _ => None,
        }
    }

    pub(super) fn has_taken_over(&self) -> bool {
        self.has_taken_over
    }

    /// Returns how far the pending messages are claimed, if a scan for them has not finished.
    pub(super) fn scanned_up_to(&self) -> Option<EntryId> {
        self.scan.map(|_| self.known_up_to)
    }

    /// Returns whether the buffer has been given every message up to `id` that the group has not finished.
    pub(super) fn has_read_up_to(&self, id: EntryId) -> bool {
        let last = if mutant!(SkipEndsBeforeBuffering) { self.last_delivered() } else { self.buffered_up_to };
        self.has_taken_over && self.scan.is_none() && id <= last
    }

    /// Returns the highest ID that Redis is known to have delivered to the group.
    fn last_delivered(&self) -> EntryId {
        self.known_up_to.max(self.cursor.unwrap_or(EntryId::MIN))
    }

    /// See [`FirstPass::advance`].
    pub(super) fn advance_first_pass(&mut self, context: &mut Context<'_>, is_fetching: bool) {
        if self.has_taken_over {
            let is_at_end = matches!(self.state, State::ReadingCursor | State::AwaitingMessage { .. });
            self.first_pass.advance(context, is_at_end, is_fetching);
        }
    }

    /// Starts the next work, if the reader is free and has any.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        match self.state {
            State::Idle => self.choose_work(context),
            State::BackingOff { until } if context.has_reached(until) => {
                self.state = State::Idle;
                self.choose_work(context);
            }
            State::AwaitingMemory { load, count, bytes } => self.load(context, load, count, bytes),
            State::AwaitingMessage { since }
                if !self.is_shard_idle(context) && context.has_reached(self.next_look(context, since)) =>
            {
                self.become_idle(context);
                self.choose_work(context);
            }
            _ => {}
        }
    }

    /// Ends a wait, because the shard is no longer being read. Work that has begun runs to its end.
    pub(super) fn pause(&mut self, context: &mut Context<'_>) {
        use State::{AwaitingMemory, AwaitingMessage, BackingOff, ReadingCursor};
        if matches!(
            self.state,
            BackingOff { .. } | AwaitingMemory { .. } | ReadingCursor | AwaitingMessage { .. }
        ) {
            self.become_idle(context);
        }
    }

    /// Gives up the work in progress. A scan finds the messages that it may have taken.
    pub(super) fn abort(&mut self, context: &mut Context<'_>) {
        self.become_idle(context);
        self.scan = Some(PendingScan::full());
    }

    /// Begins again with the oldest pending message, after the buffer has been cleared.
    pub(super) fn rewind(&mut self, context: &mut Context<'_>) {
        self.abort(context);
        // The sweep must not overtake the scan.
        self.known_up_to = EntryId::MIN;
        self.buffered_up_to = EntryId::MIN;
        self.last_read = EntryId::MIN;
        self.sweep = PendingSweep::new(context);
        self.first_pass = FirstPass::NotBegun;
    }

    /// Like [`Self::rewind`], for a session that has a new name in the fence.
    pub(super) fn start_over(&mut self, context: &mut Context<'_>) {
        self.rewind(context);
        self.has_taken_over = false;
        self.cursor = None;
        self.miscounted.extend(context.update_shard(|shard| shard.buffer.take_miscounted()));
    }

    /// Hands the attempts that it has yet to store to a drain.
    pub(super) fn take_miscounted(&mut self) -> Vec<(EntryId, Attempts)> {
        std::mem::take(&mut self.miscounted)
    }

    /// Ends the current step, after which the reader chooses its next work.
    pub(super) fn become_idle(&mut self, context: &mut Context<'_>) {
        context.abort(Task::Reader);
        context.release_memory(Task::Reader);
        self.state = State::Idle;
    }

    fn send(&mut self, context: &mut Context<'_>, request: Request, state: State) {
        context.send(Task::Reader, request);
        self.state = state;
    }

    fn choose_work(&mut self, context: &mut Context<'_>) {
        self.is_searching = false;
        if !context.has_lease() {
            return;
        }
        if !self.miscounted.is_empty() {
            let request = Request::StoreAttempts(context.stored_as_waiting(&self.take_miscounted()));
            return self.send(context, request, State::StoringAttempts);
        }
        // These need no room to read, because the messages that fill the buffer may be waiting for them.
        if self.has_taken_over && self.retained.ended().next().is_some() {
            // A message that was skipped while it was retained must not get another attempt.
            if !context.session.is_reading_key_requests() {
                self.send(context, Request::ReadRequests { ended: Vec::new() }, State::ReadingRequests);
            }
            return;
        }
        if self.has_taken_over && self.retained.next_poll().is_some_and(|due| context.has_reached(due)) {
            if fence::may_raise_count(context) {
                self.retained.poll(context);
                self.state = State::PollingRecords;
            }
            return;
        }
        let mut plan = context
            .consumer
            .scheduler
            .plan_read(context.session.id.shard, context.consumer.idle_handlers > 0);
        if (plan.messages == 0 || plan.only_sweeps)
            && let Some(messages) = self.search_size(context)
        {
            self.is_searching = true;
            plan = ReadPlan { messages, only_sweeps: false, ..plan };
        }
        if plan.messages == 0 || context.lease_remaining() <= READ_MARGIN {
            // Room also comes from other shards, from idle handlers, and from calls that turn out to be long.
            return context.wake_at(context.now + RECHECK_INTERVAL);
        }
        if !self.has_taken_over {
            self.takeover_sent_at = context.now;
            self.state = State::TakingOver(Takeover::start(context));
            return;
        }
        match self.choose_load(context, &plan) {
            Some(load) => self.reserve_and_load(context, load, &plan),
            None => self.check_why_blocked(context),
        }
    }

    /// Returns how many messages to load without room for them, if a skipped backlog is not read to its end.
    ///
    /// Only the handlers make room, and a skip must not wait for them.
    fn search_size(&self, context: &Context<'_>) -> Option<usize> {
        context.shard().buffer.end_of_backlogs().filter(|id| !self.has_read_up_to(*id))?;
        context.consumer.scheduler.room_to_park(context.session.id.shard, skipper::MAX_BATCH_BYTES)
    }

    fn choose_load(&mut self, context: &mut Context<'_>, plan: &ReadPlan) -> Option<Load> {
        let sweep =
            context.has_reached(self.sweep.due_at).then(|| Load::Pending(List::Sweep, self.sweep.scan()));
        // The sweep goes on while the shard is blocked, because it may find what the shard waits for.
        if plan.only_sweeps {
            return sweep;
        }
        match self.scan {
            Some(scan) => Some(Load::Pending(List::FullScan, scan)),
            None => Some(sweep.filter(|_| !self.has_just_swept).unwrap_or(Load::New)),
        }
    }

    fn check_why_blocked(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        // Finding the cause visits every key, so it is not done for each event.
        if now >= self.warn_at {
            self.warn_at = now + BLOCKED_CHECK_INTERVAL;
            if context.consumer.scheduler.is_at_parked_limit(context.session.id.shard) {
                self.warn_at = now + LIMIT_WARNING_INTERVAL;
                context.report(Notice::ParkedLimit(context.shard().buffer.parked()));
            }
        }
        context.wake_at(now + BLOCKED_CHECK_INTERVAL);
    }

    fn reserve_and_load(&mut self, context: &mut Context<'_>, load: Load, plan: &ReadPlan) {
        let demand = if matches!(load, Load::New) { plan.demand } else { 0 };
        let max_count = plain_read_size(context).max(demand);
        let count = plan.messages.min(self.batch_size).min(max_count);
        // Shards that are idle or unreachable must not tie up the budget of the others.
        let max_bytes = if std::mem::take(&mut self.expects_messages) { usize::MAX } else { plan.share };
        self.load(context, load, count, max_bytes.min(count * plan.message_size));
    }

    /// Asks Redis for up to `count` messages, once `bytes` are reserved for them.
    fn load(&mut self, context: &mut Context<'_>, load: Load, mut count: usize, bytes: usize) {
        if !context.try_reserve(Task::Reader, bytes) {
            let Some(search_size) = self.search_size(context) else {
                self.state = State::AwaitingMemory { load, count, bytes };
                return;
            };
            context.release_memory(Task::Reader);
            self.is_searching = true;
            count = count.min(search_size);
        }
        self.has_just_swept = matches!(load, Load::Pending(List::Sweep, _));
        match load {
            Load::Pending(list, scan) => {
                let last = match list {
                    List::FullScan => EntryId::MAX,
                    List::Sweep => self.known_up_to,
                };
                self.send(context, scan.next_page(last), State::Listing { list, scan, count });
            }
            Load::New => {
                let confirmed_count = context.session.fence.confirmed_count;
                let plain_size = plain_read_size(context);
                let limit = (count > plain_size)
                    .then_some(SizeLimit { bytes, step: plain_size.div_ceil(STEPS_PER_PLAIN_READ) });
                let request = Request::Read { count, limit, known_up_to: self.known_up_to };
                self.send(context, request, State::Reading { confirmed_count, sent_at: context.now });
            }
        }
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        let state = std::mem::replace(&mut self.state, State::Idle);
        match self.continue_work(context, state, answer) {
            Ok(()) if self.is_idle() => self.finish_work(context),
            Ok(()) => {}
            Err(failure) => self.recover(context, failure),
        }
    }

    fn finish_work(&mut self, context: &mut Context<'_>) {
        context.release_memory(Task::Reader);
        self.backoff.reset();
        self.last_error = None;
    }

    /// Applies the answer that `state` was waiting for. The reader stays idle unless it sends another request.
    fn continue_work(
        &mut self,
        context: &mut Context<'_>,
        state: State,
        answer: Answer,
    ) -> Result<(), RequestError> {
        match (state, answer) {
            (State::StoringAttempts, Err(failure)) => {
                context.report_failure(Work::StoreAttempts, failure, false)
            }
            (State::TakingOver(step), answer) => match step.on_answer(context, answer, &mut self.retained)? {
                Some(next) => self.state = State::TakingOver(next),
                None => self.has_taken_over = true,
            },
            (State::VerifyingEpochs(mut slots, source), answer) => {
                epochs::verify(context, &mut slots, &answer);
                self.push(context, slots, source);
            }
            (_, Err(failure)) => return Err(failure),

            (State::StoringAttempts, Ok(_)) => {}
            (State::PollingRecords, Ok(Reply::Records(records))) => {
                context.session.read_at = context.now;
                self.retained.on_polled(context, records);
            }
            (State::ReadingRequests, Ok(Reply::Requests(requests))) => {
                skipper::apply_skips(context, &requests);
                // The scan has yet to reach the others, and claims them in their order. After a lost read, this
                // also keeps the session from starting over a second time.
                let ended: BTreeSet<_> = self.retained.ended().filter(|id| *id <= self.known_up_to).collect();
                let lookup = Lookup::start(context, Task::Reader, ended.into_iter().collect());
                self.state = State::LookingUpEnded(lookup);
            }
            (State::LookingUpEnded(mut lookup), Ok(reply)) => match lookup.on_reply(context, reply)? {
                Some(Conclusion { mut pending, .. }) => {
                    pending.retain(|row| context.shard().may_claim(row.id));
                    self.claim_ended(context, pending);
                }
                None => self.state = State::LookingUpEnded(lookup),
            },
            (State::Listing { list, scan, count }, Ok(Reply::Pending(page))) => {
                self.on_page(context, list, scan, &page, count);
            }
            (State::ReadingKeys(read), Ok(Reply::Keys(keys))) => {
                let selection = read.finish(context, keys);
                self.claim_selection(context, List::FullScan, selection);
            }
            (State::Claiming(mut claim, source), Ok(reply)) => match claim.on_reply(context, reply)? {
                Some(slots) => self.accept_claimed(context, slots, source),
                None => self.state = State::Claiming(claim, source),
            },
            (State::Reading { confirmed_count, sent_at }, Ok(Reply::Read { entries, has_unread, check })) => {
                note_round_trip(context, sent_at, has_unread);
                // After a failure, the messages just read are pending, so a scan claims them in order.
                let check = check.inspect_err(|_| self.scan = Some(PendingScan::full()))?;
                self.on_read(context, entries, &check, has_unread, confirmed_count);
            }
            (State::ReadingCursor, Ok(Reply::Cursor(cursor))) => {
                // Another read precedes the wait. It finds a message that a late read has just moved the
                // cursor past, which Redis would not announce.
                self.cursor = cursor;
                if cursor.is_none() {
                    self.state = State::BackingOff { until: context.now + self.poll_interval.next_delay() };
                }
            }
            (State::AwaitingMessage { since }, Ok(Reply::WaitEnded(end))) => {
                self.on_wait_ended(context, since, end)
            }
            _ => return Err(RequestError::wrong_reply()),
        }
        Ok(())
    }

    /// Goes on with a page of `scan`, from which up to `count` messages may be claimed.
    fn on_page(
        &mut self,
        context: &mut Context<'_>,
        list: List,
        mut scan: PendingScan,
        page: &[PendingEntry],
        count: usize,
    ) {
        if matches!(list, List::FullScan)
            && let Some(read) = KeyRead::start(context, scan, page, count, self.takeover_sent_at)
        {
            self.state = State::ReadingKeys(read);
            return;
        }
        let to_claim = scan.select(context, page, count);
        self.claim_selection(context, list, Selection { scan, to_claim, unclaimed: Vec::new() });
    }

    fn claim_selection(&mut self, context: &mut Context<'_>, list: List, selection: Selection) {
        let Selection { scan, to_claim, unclaimed } = selection;
        let source = Source::Pending { list, scan, rows: to_claim.len(), unclaimed };
        if to_claim.is_empty() {
            self.accept_claimed(context, Vec::new(), source);
        } else {
            self.state = State::Claiming(Claim::of_rows(context, Task::Reader, &to_claim), source);
        }
    }

    /// Claims the next page of what former owners have left pending, or else frees their keys.
    fn claim_ended(&mut self, context: &mut Context<'_>, mut rows: Vec<PendingEntry>) {
        if rows.is_empty() {
            return self.retained.free_ended(context);
        }
        let remaining = rows.split_off(self.batch_size.min(plain_read_size(context)).min(rows.len()));
        self.state =
            State::Claiming(Claim::of_rows(context, Task::Reader, &rows), Source::Ended { remaining });
    }

    /// Checks the result of a read, and accepts its messages if they are the next ones.
    ///
    /// Redis cannot fence `XREADGROUP`, so a delayed read from a previous owner, or one of ours that timed
    /// out, can take messages at any time. If an unknown message is pending that is older than those just
    /// read, a full scan claims everything in ID order before any of it is handled.
    fn on_read(
        &mut self,
        context: &mut Context<'_>,
        entries: Vec<Entry>,
        check: &ReadCheck,
        has_unread: bool,
        confirmed_count: u64,
    ) {
        let to_slot = |entry| claim::to_slot(context, entry, Attempts::default());
        let slots: Vec<Slot> = entries.into_iter().map(to_slot).collect();
        let first = slots.first().map(|slot| slot.entry.position);
        let last = slots.last().map(|slot| slot.entry.position);

        let is_owner = context.session.fence.is_current(&check.owner, confirmed_count);
        let is_repeated = first.is_some_and(|first| first <= self.last_read);
        let is_outdated = !is_owner && context.has_lease();
        if (is_repeated || is_outdated) && !mutant!(LostWritesIgnored) {
            context.session.fence.has_lost_writes = true;
            return self.drop_read(&slots);
        }
        self.last_read = last.unwrap_or(self.last_read);
        let unknown = check.first_pending.filter(|id| *id > self.known_up_to && !mutant!(LateReadIgnored));
        let is_late = unknown.is_some_and(|unknown| first.is_none_or(|first| unknown < first));
        if is_late {
            context.report(Notice::LateRead);
        }
        self.has_taken_over = is_owner;
        if !is_owner || is_late {
            return self.drop_read(&slots);
        }

        if let Some(last) = last {
            self.known_up_to = last;
            self.cursor = Some(last);
            self.poll_interval.reset();
            context.report(Notice::MessagesRead(slots.len()));
        }
        context.session.read_at = context.now;
        self.accept(context, slots, Source::New { has_unread });
    }

    /// Leaves the messages of a read to a full scan.
    fn drop_read(&mut self, slots: &[Slot]) {
        self.scan = Some(PendingScan::full());
        self.miscounted.extend(slots.iter().filter_map(Slot::miscount));
    }

    fn accept_claimed(&mut self, context: &mut Context<'_>, mut slots: Vec<Slot>, mut source: Source) {
        if let Source::Pending { unclaimed, .. } = &mut source {
            slots.append(unclaimed);
            slots.sort_by_key(|slot| slot.entry.position);
        }
        let rules = context.rules();
        for slot in &mut slots {
            if slot.attempts.crashes > 0 {
                context.process.evidence.add_crash(context.process_message(slot.entry.position));
                // A pause would use up the time in which the suspects take turns.
                self.first_pass = FirstPass::Ended;
            }
            if slot.attempts.is_prime_suspect() {
                context.note_failure(&slot.entry, true);
            }
            let row = context.session.key_list.row_of(&slot.entry);
            if let Some(notice) = rules.inherit_attempts(slot, row) {
                context.report(notice);
            }
        }
        // The process may not live until the next regular report.
        if slots.iter().any(Slot::is_prime_suspect) {
            context.consumer.recent_keys.make_count_due();
            context.session.report_at = context.now;
        }
        self.accept(context, slots, source);
    }

    /// Passes messages to the scheduler, once their epochs are known.
    fn accept(&mut self, context: &mut Context<'_>, mut slots: Vec<Slot>, source: Source) {
        if !slots.is_empty() {
            self.expects_messages = true;
            context.consumer.idle_checks.changed_at = context.now;
            self.grow_batch(context, slots.iter().filter(|slot| slot.entry.has_payload).count());
            context.session.read_at = context.now;
            report_keyless(context, &slots);
            context.session.has_unrouted_message |=
                slots.iter().any(|slot| slot.entry.reserved(envelope::EPOCH).is_none());
        }
        if epochs::assign(context, &mut slots) {
            self.send(context, Request::ReadEpoch, State::VerifyingEpochs(slots, source));
        } else {
            self.push(context, slots, source);
        }
    }

    /// Buffers messages, and goes on with the work that has found them.
    fn push(&mut self, context: &mut Context<'_>, mut slots: Vec<Slot>, source: Source) {
        let now = context.now;
        if self.is_searching {
            slots.iter_mut().for_each(|slot| slot.must_park = true);
        }
        match source {
            Source::Pending { list: List::FullScan, scan, rows, .. } => {
                self.scan = (!scan.is_complete).then_some(scan);
                self.known_up_to = self.known_up_to.max(scan.after);
                self.buffered_up_to = self.known_up_to;
                if scan.is_complete {
                    // Until the next report, the status of the shard's keys is unknown.
                    context.session.report_at = context.now;
                }
                self.expects_messages = true;
                // Deleted messages count too, so that a trimmed backlog is passed quickly.
                self.grow_batch(context, rows);
                context.update_shard(|shard| shard.finish_read(slots, true, now));
            }
            Source::Pending { list: List::Sweep, scan, .. } => {
                self.sweep.finish_page(context, scan);
                context.update_shard(|shard| shard.push(slots));
            }
            Source::Ended { remaining } => {
                context.update_shard(|shard| shard.push(slots));
                self.claim_ended(context, remaining);
            }
            Source::New { has_unread } => {
                self.buffered_up_to = self.last_delivered();
                slots.iter().for_each(|slot| context.note_read(&slot.entry));
                let reads_again = has_unread || (self.is_polling && !slots.is_empty());
                context.update_shard(|shard| shard.finish_read(slots, has_unread, now));
                if !reads_again && context.now < self.sweep.due_at {
                    self.finish_work(context);
                    self.wait_for_new_messages(context);
                }
            }
        }
    }

    /// Raises the read size, up to the shard's limit, after a reply with this many messages.
    fn grow_batch(&mut self, context: &Context<'_>, messages: usize) {
        self.batch_size = self.batch_size.max(messages * self.growth).min(context.shard().largest_read());
    }

    fn wait_for_new_messages(&mut self, context: &mut Context<'_>) {
        if context.lease().phase != Phase::Reading {
            return;
        }
        match self.cursor {
            Some(after) => {
                let request = Request::AwaitMessage { after, poll: self.poll_interval.next_delay() };
                self.send(context, request, State::AwaitingMessage { since: context.now });
            }
            None => self.send(context, Request::ReadCursor, State::ReadingCursor),
        }
    }

    /// Returns whether only a new message can give the shard work. The consumer's [checks](idle) then take
    /// the place of its own regular reads and sweeps.
    fn is_shard_idle(&self, context: &Context<'_>) -> bool {
        !context.shard().has_unfinished() && self.retained.next_poll().is_none()
    }

    /// Returns when other work ends a wait for a message that began at `since`.
    fn next_look(&self, context: &Context<'_>, since: Duration) -> Duration {
        // Reading regularly also detects a moved cursor and lost writes.
        let read_at = since + idle::shortest_interval(context.consumer.membership.lease);
        read_at.min(self.sweep.due_at).min(self.retained.next_poll().unwrap_or(Duration::MAX))
    }

    fn on_wait_ended(&mut self, context: &mut Context<'_>, since: Duration, end: WaitEnd) {
        let waited = context.now.saturating_sub(since);
        self.is_polling =
            matches!(end, WaitEnd::Message) && context.consumer.round_trip.favors_polling(waited);
        match end {
            WaitEnd::Message => {
                // The next read sets the cursor again, unless another client has moved it.
                self.cursor = None;
                // A sweep has usually become due meanwhile, and must not delay the message.
                self.has_just_swept = true;
                context.session.read_at = context.now;
            }
            // No regular sweep would find the messages that a failover has made pending again.
            WaitEnd::Interrupted if self.is_shard_idle(context) => self.scan = Some(PendingScan::full()),
            WaitEnd::Interrupted | WaitEnd::Unwatched => {}
        }
    }

    /// Backs off after a failure. If the request may have run, schedules a full scan.
    fn recover(&mut self, context: &mut Context<'_>, failure: RequestError) {
        self.become_idle(context);
        self.cursor = None;
        if failure.may_have_run() {
            self.batch_size = (self.batch_size.min(plain_read_size(context)) / 2).max(1);
            self.growth = 2;
            self.scan = Some(PendingScan::full());
        }
        if context.lease().phase != Phase::Reading {
            return;
        }
        let is_repeat = self.last_error.as_ref().is_some_and(|last| last.kind == failure.kind);
        self.last_error = Some(failure.clone());
        context.report_failure(Work::Read, failure, is_repeat);
        let delay = context.consumer.random.spread(self.backoff.next_delay());
        self.state = State::BackingOff { until: context.now + delay };
    }
}

/// Returns the most messages that are loaded without a limit on their size.
fn plain_read_size(context: &Context<'_>) -> usize {
    context.consumer.budget.max_read_size().min(context.settings().read_ahead)
}

/// Notes the time of a read that has just been answered.
fn note_round_trip(context: &mut Context<'_>, sent_at: Duration, has_unread: bool) {
    let now = context.now;
    let is_unloaded = !has_unread && context.consumer.budget.loads() <= 1;
    let round_trip = context.consumer.round_trip.record(now.saturating_sub(sent_at), is_unloaded);
    context.update_shard(|shard| shard.set_round_trip(round_trip, now));
}

/// Reports once that `concurrency` has no effect within a shard whose messages lack a key.
fn report_keyless(context: &mut Context<'_>, slots: &[Slot]) {
    let expects_keys = context.settings().order == Order::Key && context.settings().concurrency > 1;
    let may_report = expects_keys && !context.consumer.has_reported_keyless;
    if may_report && slots.iter().any(|slot| slot.entry.key().is_none()) {
        context.consumer.has_reported_keyless = true;
        context.report(Notice::KeylessMessage);
    }
}
