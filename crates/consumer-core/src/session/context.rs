//! The state that a session's tasks share, and their means to act.

use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::key_list::Coverage;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::ShardReport;

use super::failed_keys::FailedKeys;
use super::fence_entry::FenceEntry;
use super::key_list::KeyList;
use crate::interface::action::Action;
use crate::interface::error::RequestError;
use crate::interface::notice::{FailedRequest, Notice, Work};
use crate::interface::request::{OwnerCheck, OwnerStep, Request};
use crate::model::entry::Entry;
use crate::model::ids::{RequestId, SessionId, Task};
use crate::model::lease::{Lease, Phase};
use crate::model::retry::Attempts;
use crate::model::settings::Settings;
use crate::model::stored_attempts::StoredAttempts;
use crate::schedule::{Shard, Verdict};
use crate::shared::attempt::Rules;
use crate::shared::evidence::ProcessMessage;
use crate::shared::process::Process;
use crate::shared::recent_keys::{LatestDeadLetter, RecentKey};
use crate::shared::step::{Shared, Step};

/// The delays before a task repeats a request that has failed.
///
/// A request that fails just before a failover ends makes its shard wait for one more delay, so a longer
/// maximum would add to every outage. With a shorter one, each shard would send a sick Redis more requests.
pub(super) const REQUEST_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// A request whose answer the session waits for.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) id: RequestId,
    pub(super) task: Task,
    pub(super) needs_replicas: bool,
    pub(super) reads_key_requests: bool,
    /// A copy of a [`Request::AsOwner`], which may have to be sent again.
    pub(super) as_owner: Option<(OwnerCheck, OwnerStep)>,
}

#[derive(Debug)]
pub(crate) struct SessionState {
    pub(crate) id: SessionId,
    /// The shard's index.
    pub(crate) index: u32,
    lease: Lease,
    /// Whether the driver's copy of the lease is out of date.
    pub(super) has_lease_changed: bool,
    /// Whether it has read requests to cancel, which the running calls have yet to follow.
    pub(super) has_read_cancels: bool,
    pub(super) fence: FenceEntry,
    pub(super) requests: Vec<InFlight>,
    /// The earliest time for which a task has asked to be advanced.
    pub(super) wake_at: Option<Duration>,
    /// The time of the last successful read, including empty reads.
    pub(super) read_at: Duration,
    /// The time of the reporter's next round.
    pub(super) report_at: Duration,
    /// The encoded report that Redis has, or an empty text if that is not known.
    pub(super) stored_report: String,
    pub(super) key_list: KeyList,
    pub(super) failed_keys: FailedKeys,
    /// The first message that the session has read. It has claimed all earlier ones.
    first_read: Option<EntryId>,
    /// Why replicas did not confirm the last read, claim or acknowledgement that Redis executed.
    pub(super) unconfirmed: Option<RequestError>,
    pub(super) has_reported_deletion: bool,
    /// Whether it has seen a message whose producer may not have chosen the shard by the key's hash.
    pub(super) has_unrouted_message: bool,
}

impl SessionState {
    /// Returns whether the session has read a message as a new one, rather than claimed it.
    fn has_read(&self, entry: &Entry) -> bool {
        self.first_read.is_some_and(|first| entry.position >= first)
    }

    /// Returns whether a message's first call makes its key recent.
    ///
    /// The message of a failed key has done that when it was read, which can be hours before its call.
    pub(crate) fn counts_first_call(&self, entry: &Entry) -> bool {
        self.lease.is_owned() && self.has_read(entry) && !self.failed_keys.has_key_of(entry)
    }

    pub(super) fn new(id: SessionId, index: u32, lease: Lease, fence: FenceEntry, now: Duration) -> Self {
        SessionState {
            id,
            index,
            lease,
            has_lease_changed: false,
            has_read_cancels: false,
            fence,
            requests: Vec::new(),
            wake_at: None,
            read_at: now,
            report_at: now,
            stored_report: String::new(),
            key_list: KeyList::default(),
            failed_keys: FailedKeys::default(),
            first_read: None,
            unconfirmed: None,
            has_reported_deletion: false,
            has_unrouted_message: false,
        }
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    pub(super) fn is_waiting_for_redis(&self, task: Task) -> bool {
        self.requests.iter().any(|request| request.task == task)
    }

    /// Returns whether a task is reading the operators' requests.
    ///
    /// No other task may do so meanwhile. Its reply could arrive first, and be replaced by an older list.
    pub(super) fn is_reading_key_requests(&self) -> bool {
        self.requests.iter().any(|request| request.reads_key_requests)
    }
}

/// A [`Step`] within one session.
pub(crate) struct Context<'a> {
    pub(crate) now: Duration,
    pub(crate) consumer: &'a mut Shared,
    pub(crate) process: &'a mut Process,
    pub(crate) actions: &'a mut Vec<Action>,
    pub(crate) session: &'a mut SessionState,
}

impl<'a> Context<'a> {
    pub(super) fn new(step: &'a mut Step<'_>, session: &'a mut SessionState) -> Self {
        let Step { now, consumer, process, actions } = step;
        Context { now: *now, consumer, process, actions, session }
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.consumer.settings
    }

    pub(super) fn rules(&self) -> Rules {
        self.consumer.rules(self.now)
    }

    pub(crate) fn process_message(&self, id: EntryId) -> ProcessMessage {
        ProcessMessage { shard: self.session.index, id }
    }

    /// See [`RecentKeys::add`](crate::shared::recent_keys::RecentKeys::add).
    fn make_recent(&mut self, entry: &Entry) -> Option<&mut RecentKey> {
        // A call can outlive its shard.
        if !self.lease().is_owned() {
            return None;
        }
        self.consumer.recent_keys.add(self.session.id.shard, entry, &self.consumer.scheduler, self.now)
    }

    /// Notes for the reports that a new message was read.
    pub(super) fn note_read(&mut self, entry: &Entry) {
        self.session.first_read.get_or_insert(entry.position);
        let buffer = &self.consumer.scheduler.shard(self.session.id.shard).buffer;
        // Any other key becomes recent with its call. It can wait long for that, and would look healthy.
        let is_behind_setback = buffer.has_blocked_messages()
            && buffer.verdict(buffer.queue_id(entry.key()), self.now) != Verdict::Unharmed;
        if is_behind_setback || self.session.failed_keys.has_key_of(entry) {
            self.make_recent(entry);
        }
    }

    /// Notes for the reports that a message was handled.
    pub(crate) fn note_success(&mut self, entry: &Entry) {
        self.session.failed_keys.add_success(entry);
        self.consumer.recent_keys.results.add_success();
        let now = self.now;
        if let Some(key) = self.make_recent(entry) {
            key.add_success(now);
        }
    }

    /// Notes for the reports that a message has failed. `is_first` says that it has not done so before.
    pub(crate) fn note_failure(&mut self, entry: &Entry, is_first: bool) {
        if self.session.failed_keys.add_failure(entry) && is_first {
            self.make_recent(entry);
        }
    }

    /// Notes for the reports and the log that the declines of a message have begun to harm its key.
    pub(super) fn note_lasting_decline(&mut self, entry: Arc<Entry>) {
        // A claimed message may have been declined for days, which Redis does not record.
        if self.session.has_read(&entry) {
            self.make_recent(&entry);
        }
        self.report(Notice::KeepsDeclining(entry));
    }

    /// Notes for the reports that a message was given up after its failures.
    pub(super) fn note_dead_letter(&mut self, entry: &Entry) {
        self.consumer.recent_keys.results.add_dead_letter();
        if let Some(key) = self.consumer.recent_keys.get_mut(self.session.id.shard, entry) {
            key.dead_letter = LatestDeadLetter::Last { at: self.now };
        }
    }

    /// Notes for the reports that an operator has dealt with a key, so that its dead letters no longer count.
    pub(super) fn note_skip(&mut self, entry: &Entry) {
        if let Some(key) = self.consumer.recent_keys.get_mut(self.session.id.shard, entry) {
            key.dead_letter = LatestDeadLetter::None;
        }
    }

    /// Returns a report that has no keys.
    pub(super) fn empty_report(&self, coverage: Coverage) -> ShardReport {
        ShardReport {
            member_id: self.settings().member_id.clone(),
            instance_id: self.consumer.instance_id.clone(),
            harmed: self.consumer.recent_keys.harmed_in(self.session.id.shard),
            key_list: Some(coverage),
            are_keys_routed: self.settings().key_field.is_none() && !self.session.has_unrouted_message,
            ..ShardReport::default()
        }
    }

    /// Returns the shard's messages.
    pub(super) fn shard(&self) -> &Shard {
        self.consumer.scheduler.shard(self.session.id.shard)
    }

    pub(crate) fn update_shard<T>(&mut self, change: impl FnOnce(&mut Shard) -> T) -> T {
        self.consumer.scheduler.update(self.session.id.shard, change)
    }

    pub(super) fn lease(&self) -> &Lease {
        &self.session.lease
    }

    /// Returns the lease for a change, of which the driver and the running calls will hear.
    pub(super) fn change_lease(&mut self) -> &mut Lease {
        self.session.has_lease_changed = true;
        &mut self.session.lease
    }

    /// Moves to another phase. Messages are handed out only while the shard is being read.
    pub(super) fn set_phase(&mut self, phase: Phase) {
        self.change_lease().phase = phase;
        self.update_shard(|shard| shard.buffer.set_paused(phase != Phase::Reading));
    }

    /// Cancels the handlers of a drain or a handoff. Returns `false` if there is neither, or if they are
    /// cancelled already.
    pub(super) fn cancel_handlers(&mut self) -> bool {
        let lease = self.lease();
        let is_moving = lease.phase == Phase::Draining || lease.has_released_retained();
        let may_cancel = is_moving && lease.cancelled_at.is_none();
        if may_cancel {
            self.change_lease().cancelled_at = Some(self.now);
        }
        may_cancel
    }

    /// Lets the keys of the shard's overdue calls move on without them.
    pub(super) fn give_up_overdue_calls(&mut self) {
        if !self.lease().has_given_up_overdue {
            self.change_lease().has_given_up_overdue = true;
        }
    }

    /// Returns for how much longer the shard's messages may be read, claimed and acknowledged.
    pub(super) fn lease_remaining(&self) -> Duration {
        self.lease().shard_expiry(self.consumer.membership.expires_at).saturating_sub(self.now)
    }

    pub(super) fn has_lease(&self) -> bool {
        !self.lease_remaining().is_zero()
    }

    /// Returns whether the result of a message may be stored.
    pub(crate) fn may_store_result(&self, id: EntryId) -> bool {
        self.now < self.lease().message_expiry(id, self.consumer.membership.expires_at)
    }

    /// Returns whether the application may process a message.
    pub(crate) fn may_process(&self, id: EntryId) -> bool {
        self.lease().may_process(id) && self.may_store_result(id)
    }

    /// Returns whether `time` has come. If not, the session is advanced again then.
    pub(super) fn has_reached(&mut self, time: Duration) -> bool {
        if self.now < time {
            self.wake_at(time);
        }
        self.now >= time
    }

    pub(super) fn wake_at(&mut self, time: Duration) {
        self.session.wake_at = Some(self.session.wake_at.map_or(time, |earlier| earlier.min(time)));
    }

    /// Brings the index of the shard's keys up to date.
    pub(super) fn refresh_index(&mut self) {
        let has_failed = |hash| self.session.failed_keys.contains(hash);
        let now = self.now;
        let clock_origin = self.consumer.membership.clock_origin;
        self.consumer.recent_keys.count_if_due(&self.consumer.scheduler, now);
        self.consumer
            .scheduler
            .update(self.session.id.shard, |shard| shard.buffer.refresh_index(now, clock_origin, has_failed));
    }

    /// Sends a request whose answer goes to `task`.
    pub(crate) fn send(&mut self, task: Task, request: Request) {
        self.consumer.sent_requests += 1;
        let id = RequestId { session: self.session.id, number: self.consumer.sent_requests };
        let as_owner = match &request {
            Request::AsOwner(check, step) => Some((check.clone(), step.clone())),
            _ => None,
        };
        self.session.requests.push(InFlight {
            id,
            task,
            needs_replicas: request.needs_replicas(),
            reads_key_requests: matches!(request, Request::ReadRequests { .. }),
            as_owner,
        });
        self.actions.push(Action::Send(id, Box::new(request)));
    }

    /// Stops waiting for the request of `task`, if it has one.
    pub(super) fn abort(&mut self, task: Task) {
        let aborted = self.session.requests.extract_if(.., |request| request.task == task);
        self.actions.extend(aborted.map(|request| Action::Abort(request.id)));
    }

    /// Returns what to store for messages that have had these attempts, none of which is running.
    pub(super) fn stored_as_waiting(
        &self,
        messages: &[(EntryId, Attempts)],
    ) -> Vec<(EntryId, StoredAttempts)> {
        let policy = self.rules().policy;
        messages
            .iter()
            .map(|(id, attempts)| (*id, StoredAttempts::waiting(attempts, &policy, self.now)))
            .collect()
    }

    /// See [`Budget::try_reserve`](crate::shared::budget::Budget::try_reserve).
    pub(super) fn try_reserve(&mut self, task: Task, bytes: usize) -> bool {
        let demand = self.consumer.demand(self.now);
        self.consumer.budget.try_reserve((self.session.id, task), bytes, demand)
    }

    pub(super) fn release_memory(&mut self, task: Task) {
        self.consumer.budget.release((self.session.id, task));
    }

    pub(crate) fn report(&mut self, notice: Notice) {
        self.actions.push(Action::Report { shard: self.session.index, notice });
    }

    pub(crate) fn report_failure(&mut self, work: Work, error: RequestError, is_repeat: bool) {
        let has_lease_expired = !self.has_lease();
        self.report(Notice::RequestFailed(Box::new(FailedRequest {
            work,
            error,
            is_repeat,
            has_lease_expired,
        })));
    }

    /// Returns a random text for an ID or a stamp.
    pub(super) fn random_text(&mut self) -> String {
        format!("{:016x}", self.consumer.random.next_u64())
    }
}
