//! Tests single rules of the core in virtual time, on a Redis that loses only what a test removes.
//!
//! The stream world of `rsc-simulation` tests the core under faults.

mod alarms;
mod cancels;
mod held_keys;
mod idle;
mod lost_writes;
mod remote_handlers;
mod requests;
mod service;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rsc_protocol::key_list::KeyPage;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{KeyState, ShardReport};
use rsc_protocol::retained::RetainedKeys;
use rsc_protocol::{AssignedShard, envelope};

use super::*;

const OWN_NAME: &str = "own";
const SECOND: Duration = Duration::from_secs(1);
const CONCURRENCY: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(10);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(200);

// The ends of the consumer names in which a message's attempts are stored.
const WAITING_AFTER_ONE_CRASH: &str = ":waiting-1-1";
const WAITING_AFTER_THREE_CRASHES: &str = ":waiting-3-3";
const WAITING_AFTER_FOUR_INTERRUPTIONS: &str = ":waiting-4";
const WAITING_AFTER_ONE_STOP: &str = ":waiting-1-0-0-1";
const RUNNING_AFTER_ONE_CRASH: &str = ":running-1-1";
const RUNNING_AFTER_ONE_CRASH_WHILE_OTHERS_SUCCEED: &str = ":running-1-1-1";

/// A consumer with the shard 0, in which the message `N-0` has the Nth key.
struct Fixture {
    core: ConsumerCore,
    keys: Vec<String>,
    /// The routing epoch of all messages.
    epoch: Option<u64>,
    read: usize,
    /// The owner's field of each session's fence.
    owners: BTreeMap<SessionId, String>,
    /// The last report that was stored.
    report: String,
    /// The last one of each session.
    reports: BTreeMap<SessionId, String>,
    /// The end of the consumer name that was last stored for each message, by its number.
    stored: BTreeMap<u64, String>,
    /// The numbers of the messages in each batch of dead letters.
    dead_letter_batches: Vec<Vec<u64>>,
    /// The memory of a Redis that is full. Each message then has 1 MiB, and each batch of dead letters adds that.
    full_at: Option<u64>,
    acknowledged: Vec<u64>,
    /// The messages that are no longer pending in a session's shard. All shards have the same IDs.
    finished: BTreeMap<SessionId, BTreeSet<EntryId>>,
    /// A message that is not pending because Redis has lost its read. No read repeats it.
    lost_delivery: Option<EntryId>,
    /// The messages up to this one were deleted after their read.
    trimmed_up_to: EntryId,
    requests: Vec<KeyRequest>,
    key_list: KeyPages,
    /// The messages that a former owner has left pending.
    pending: Vec<PendingEntry>,
    /// The keys that former owners have retained.
    retained: RetainedKeys,
    /// The session of each read.
    reads: Vec<SessionId>,
    /// The session of each read of the operators' requests.
    request_reads: Vec<SessionId>,
    /// Whether requests for the pending messages stay unanswered.
    is_scan_held: bool,
    /// Selects the requests whose answers are collected in `late_answers`, and do not arrive by themselves.
    is_late: fn(&Request) -> bool,
    late_answers: Vec<Event<'static>>,
    /// The latest wait for a message.
    wait: Option<RequestId>,
    wakes_at: Option<Duration>,
    /// The requests and callbacks that have no answer yet, because they take no time.
    events: VecDeque<Event<'static>>,
    /// All other actions.
    actions: Vec<Action>,
}

#[derive(Default)]
struct World {
    now: Duration,
    /// For the consumers that start from now on.
    max_deliveries: Option<u64>,
    handoff_wait: Option<Duration>,
    has_remote_handlers: bool,
    order: Order,
    /// Whether all keys begin with `acme:`, which makes `acme` their tenant.
    has_tenant: bool,
    /// Replaces the default of `max_buffer_bytes`.
    max_buffer_bytes: Option<usize>,
    /// The key list, the pending messages and the retained keys that the next consumer finds in its shard.
    key_list: KeyPages,
    pending: Vec<PendingEntry>,
    retained: RetainedKeys,
    process: Process,
    consumers: BTreeMap<usize, Fixture>,
}

impl World {
    /// Adds a consumer with a message for each character of `keys`, and returns its number.
    fn start_with_keys(&mut self, keys: &str) -> usize {
        let settings = Settings {
            consumer_name: OWN_NAME.to_owned(),
            concurrency: CONCURRENCY as u32,
            handler_timeout: TIMEOUT,
            max_deliveries: self.max_deliveries,
            order: self.order,
            tenant_separator: self.has_tenant.then(|| ":".to_owned()),
            max_buffer_bytes: self.max_buffer_bytes.unwrap_or(Settings::default().max_buffer_bytes),
            handoff_wait: self.handoff_wait,
            has_remote_handlers: self.has_remote_handlers,
            ..Settings::default()
        };
        let prefix = if self.has_tenant { "acme:" } else { "" };
        let fixture = Fixture {
            core: ConsumerCore::new(settings, &mut self.process),
            keys: keys.chars().map(|key| format!("{prefix}{key}")).collect(),
            epoch: None,
            read: self.pending.len(),
            owners: BTreeMap::new(),
            report: String::new(),
            reports: BTreeMap::new(),
            stored: BTreeMap::new(),
            dead_letter_batches: Vec::new(),
            full_at: None,
            acknowledged: Vec::new(),
            finished: BTreeMap::new(),
            lost_delivery: None,
            trimmed_up_to: EntryId::MIN,
            requests: Vec::new(),
            key_list: std::mem::take(&mut self.key_list),
            pending: std::mem::take(&mut self.pending),
            retained: std::mem::take(&mut self.retained),
            reads: Vec::new(),
            request_reads: Vec::new(),
            is_scan_held: false,
            is_late: |_| false,
            late_answers: Vec::new(),
            wait: None,
            wakes_at: None,
            events: VecDeque::new(),
            actions: Vec::new(),
        };
        let number = self.consumers.len();
        self.consumers.insert(number, fixture);
        let membership = Membership {
            expires_at: 1_000 * SECOND,
            rebalance_timeout: REBALANCE_TIMEOUT,
            ..Membership::default()
        };
        self.handle(number, Event::MembershipChanged(membership));
        let shard = AssignedShard { shard_index: 0, fencing_token: None };
        self.handle(number, Event::ShardAssigned { shard, watermarks: &Watermarks::default() });
        number
    }

    /// Passes an event and all that follow from it at once, and returns the remaining actions.
    fn handle(&mut self, consumer: usize, event: Event<'_>) -> Vec<Action> {
        let fixture = self.consumers.get_mut(&consumer).unwrap();
        fixture.handle(self.now, event, &mut self.process);
        while let Some(event) = fixture.events.pop_front() {
            fixture.handle(self.now, event, &mut self.process);
        }
        std::mem::take(&mut fixture.actions)
    }

    /// Passes every tick that a consumer asks for during `time`, and returns the actions.
    fn wait(&mut self, consumer: usize, time: Duration) -> Vec<Action> {
        let end = self.now + time;
        let mut actions = Vec::new();
        while let Some(due) = self.consumers[&consumer].wakes_at.filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.consumers.get_mut(&consumer).unwrap().wakes_at = None;
            actions.extend(self.handle(consumer, Event::Tick));
        }
        self.now = end;
        actions
    }

    fn ask(&mut self, consumer: usize, kind: CallKind) -> Vec<Action> {
        let limits = BatchLimits { messages: 1, per_key: 1 };
        self.handle(consumer, Event::HandlerFree { limits, kind, has_waited: false })
    }

    /// Returns the ticket that a free handler gets, after any preparation.
    fn take(&mut self, consumer: usize, kind: CallKind) -> Option<Ticket> {
        let actions = self.ask(consumer, kind);
        match prepared(&actions) {
            Some(call) => ticket(&self.handle(consumer, Event::HandlerReady(call))),
            None => ticket(&actions),
        }
    }

    fn end(&mut self, consumer: usize, ticket: Ticket, outcome: &Outcome) {
        self.handle(consumer, Event::CallEnded { messages: &[ticket], outcome });
    }

    /// Lets the first attempt of the next message fail.
    fn fail(&mut self, consumer: usize) {
        let ticket = self.take(consumer, CallKind::Pull).unwrap();
        self.end(consumer, ticket, &Outcome::Failed { error: "failed".into(), kind: FailureKind::Error });
    }

    /// Returns the last report that the consumer has stored.
    fn report(&self, consumer: usize) -> ShardReport {
        ShardReport::decode(self.consumers[&consumer].report.as_bytes()).unwrap()
    }

    fn stored(&self, consumer: usize) -> Vec<&str> {
        self.consumers[&consumer].stored.values().map(String::as_str).collect()
    }

    /// Starts a call that times out and ignores that, without telling the core that it was asked to stop.
    fn time_out(&mut self, consumer: usize) -> Ticket {
        let ticket = self.take(consumer, CallKind::Handler).unwrap();
        let actions = self.wait(consumer, TIMEOUT);
        assert!(actions.iter().any(|action| matches!(action, Action::Cancel(_, Cancellation::TimedOut(_)))));
        ticket
    }
}

impl Fixture {
    fn handle(&mut self, now: Duration, event: Event<'_>, process: &mut Process) {
        let mut actions = Vec::new();
        self.core.handle(now, event, process, &mut actions);
        for action in actions {
            match action {
                Action::WakeAt(time) => self.wakes_at = Some(time),
                Action::RunCallback(session, _) => self.events.push_back(Event::CallbackEnded(session)),
                Action::Send(id, request) if self.is_rejected(&request) => {
                    let error = RequestError::new(RequestErrorKind::Rejected("OOM".to_owned()), "full");
                    self.events.push_back(Event::Answered(id, Err(error)));
                }
                Action::Send(id, request) if matches!(*request, Request::AwaitMessage { .. }) => {
                    self.wait = Some(id)
                }
                Action::Send(_, request)
                    if self.is_scan_held && matches!(*request, Request::ListPending { .. }) => {}
                Action::Send(id, request) => {
                    let reply = self.reply(id.session, &request);
                    let answer = Event::Answered(id, Ok(reply));
                    if (self.is_late)(&request) {
                        self.late_answers.push(answer);
                    } else {
                        self.events.push_back(answer);
                    }
                }
                action => self.actions.push(action),
            }
        }
    }

    fn is_rejected(&self, request: &Request) -> bool {
        self.full_at.is_some() && matches!(request, Request::AddDeadLetters { is_forced: false, .. })
    }

    fn reply(&mut self, session: SessionId, request: &Request) -> Reply {
        let finished = self.finished.entry(session).or_default();
        match request {
            Request::AsOwner(check, _)
                if !self.owners.contains_key(&session) && !check.expected.is_empty() =>
            {
                Reply::OtherOwner(Vec::new())
            }
            Request::AsOwner(check, step) => {
                self.owners.insert(session, format!("{}:{}", check.name, check.new_count));
                match step {
                    OwnerStep::TakeOver | OwnerStep::PollRecords(_) => Reply::Records(self.retained.clone()),
                    OwnerStep::Acknowledge(ids) => {
                        self.acknowledged.extend(ids.iter().map(|id| id.milliseconds));
                        finished.extend(ids.iter());
                        Reply::Done
                    }
                    OwnerStep::StoreReport { report, pages } => {
                        self.key_list.extend(
                            pages.iter().map(|(number, json)| (*number, KeyPage::decode(json.as_bytes()))),
                        );
                        self.report.clone_from(report);
                        self.reports.insert(session, report.clone());
                        Reply::Done
                    }
                    _ => Reply::Done,
                }
            }
            Request::Read { count, .. } => {
                self.reads.push(session);
                let numbers = self.read + 1..=self.keys.len().min(self.read + count);
                self.read = *numbers.end();
                let owner = self.owners.get(&session).cloned().unwrap_or_default().into_bytes();
                let check = ReadCheck { first_pending: None, owner };
                let entries: Vec<_> = numbers.map(|number| self.entry(number)).collect();
                Reply::Read { has_unread: entries.len() == *count, entries, check: Ok(check) }
            }
            Request::Claim(messages) => {
                finished.retain(|finished_id| messages.iter().all(|(id, _)| id != finished_id));
                self.pending.retain(|row| messages.iter().all(|(id, _)| *id != row.id));
                let claimed = messages.iter().filter(|(id, _)| Some(*id) != self.lost_delivery);
                Reply::Entries(claimed.map(|(id, _)| self.entry(id.milliseconds as usize)).collect())
            }
            Request::StoreAttempts(messages) => {
                self.stored
                    .extend(messages.iter().map(|(id, stored)| (id.milliseconds, stored.consumer_name(""))));
                Reply::Done
            }
            Request::ReadDeadLetterMemory => Reply::UsedMemory(self.full_at.unwrap_or(0)),
            Request::AddDeadLetters { letters, .. } => {
                self.full_at = self.full_at.map(|used| used + (1 << 20));
                self.dead_letter_batches
                    .push(letters.iter().map(|letter| letter.entry.position.milliseconds).collect());
                Reply::Done
            }
            Request::CountPending if self.lost_delivery.is_some() => Reply::PendingCount(0),
            Request::CountPending => Reply::PendingCount(self.read.saturating_sub(finished.len())),
            Request::LookUpPending(ids) => {
                let row =
                    |id: &EntryId| PendingEntry { id: *id, consumer: OWN_NAME.into(), idle: 0, count: 1 };
                let pending =
                    ids.iter().filter(|id| !finished.contains(id) && Some(**id) != self.lost_delivery);
                Reply::Pending(pending.map(row).collect())
            }
            Request::UpdateRecord(_) => Reply::RecordExisted(true),
            Request::ListPending { after, .. } => {
                Reply::Pending(self.pending.iter().filter(|row| row.id > *after).cloned().collect())
            }
            Request::ReadRequests { ended } => {
                self.request_reads.push(session);
                self.requests.retain(|request| match request {
                    KeyRequest::Skip { id, .. } => !self.acknowledged.contains(&id.milliseconds),
                    _ => !ended.contains(request),
                });
                Reply::Requests(self.requests.clone())
            }
            Request::ReadKeyList => Reply::KeyList(self.key_list.clone()),
            Request::FindDeleted(ids) => {
                Reply::Ids(ids.iter().copied().filter(|id| *id <= self.trimmed_up_to).collect())
            }
            Request::ReadCursor if self.lost_delivery.is_some() => Reply::Cursor(Some(EntryId::MIN)),
            Request::ReadCursor => Reply::Cursor(Some(message_id(self.read as u64))),
            _ => Reply::Done,
        }
    }

    fn entry(&self, number: usize) -> Entry {
        let key = (envelope::KEY.into(), self.keys[number - 1].clone().into_bytes());
        let id = message_id(number as u64);
        let mut fields = vec![key];
        fields.extend(self.epoch.map(|epoch| (envelope::EPOCH.into(), epoch.to_string().into_bytes())));
        let mut entry = Entry::new(id, &fields);
        if self.full_at.is_some() {
            entry.size = 1 << 20;
        }
        entry
    }
}

/// Returns the ID of a shard's message. The first one has the number 1.
const fn message_id(number: u64) -> EntryId {
    EntryId { milliseconds: number, sequence: 0 }
}

fn ticket(actions: &[Action]) -> Option<Ticket> {
    actions.iter().find_map(|action| match action {
        Action::Deliver(delivered) => Some(delivered.ticket),
        _ => None,
    })
}

fn crashed() -> Outcome {
    Outcome::Crashed("crashed".into())
}

fn prepared(actions: &[Action]) -> Option<CallId> {
    actions.iter().find_map(|action| match action {
        Action::Prepared(call) => Some(*call),
        _ => None,
    })
}

fn releases(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Release(_)))
}

fn wakes_handler(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::WakeHandler))
}

#[test]
fn retry_that_never_ends_stops_other_retries_only_until_the_timeout() {
    let mut world = World::default();
    let consumer = world.start_with_keys("ab");
    world.fail(consumer);
    world.fail(consumer);
    world.wait(consumer, SECOND);
    // Two handlers have room for one retry.
    assert!(world.take(consumer, CallKind::Pull).is_some());
    assert_eq!(world.take(consumer, CallKind::Pull), None);

    assert!(!wakes_handler(&world.wait(consumer, TIMEOUT - SECOND)));
    assert!(wakes_handler(&world.wait(consumer, SECOND)));
}

#[test]
fn overdue_call_stops_its_key_in_another_consumer_until_it_ends() {
    let mut world = World::default();
    let first = world.start_with_keys("a");
    let second = world.start_with_keys("ab");
    let overdue = world.time_out(first);
    world.handle(first, Event::CancellationDelivered(overdue.call));

    assert!(world.take(second, CallKind::Handler).is_some());
    assert_eq!(world.take(second, CallKind::Handler), None);
    world.end(first, overdue, &Outcome::Handled);
    assert!(wakes_handler(&world.handle(second, Event::Tick)));
}

#[test]
fn prepared_call_does_not_start_beside_a_call_that_has_become_overdue() {
    let mut world = World::default();
    let first = world.start_with_keys("a");
    let second = world.start_with_keys("a");
    world.fail(second);
    let overdue = world.time_out(first);
    world.handle(second, Event::Tick);
    let call = prepared(&world.ask(second, CallKind::Handler)).unwrap();

    world.handle(first, Event::CancellationDelivered(overdue.call));
    assert_eq!(ticket(&world.handle(second, Event::HandlerReady(call))), None);
}

#[test]
fn late_success_counts_only_if_the_handler_was_not_asked_to_stop() {
    for was_asked in [false, true] {
        let mut world = World::default();
        let consumer = world.start_with_keys("a");
        let overdue = world.time_out(consumer);
        if was_asked {
            world.handle(consumer, Event::CancellationDelivered(overdue.call));
        }
        let is_replaced = |action: &Action| matches!(action, Action::ReplaceHandler(_));
        assert_eq!(world.wait(consumer, SECOND).iter().any(is_replaced), was_asked);
        world.end(consumer, overdue, &Outcome::Handled);
        world.wait(consumer, SECOND);
        assert_eq!(world.take(consumer, CallKind::Handler).is_some(), was_asked);
    }
}

#[test]
fn call_that_has_timed_out_is_reported_as_failing() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    let overdue = world.time_out(consumer);
    world.handle(consumer, Event::CancellationDelivered(overdue.call));
    world.wait(consumer, 2 * SECOND);

    let report = world.report(consumer);
    assert_eq!(report.keys[0].state, KeyState::Overdue);
    assert_eq!(report.keys[0].last_error.as_deref(), Some("timed out after 10s"));
    assert_eq!(report.failing.map(|failing| failing.count), Some(1));
}

#[test]
fn stopping_consumer_keeps_the_shard_until_its_overdue_call_ends() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    let overdue = world.time_out(consumer);
    world.handle(consumer, Event::CancellationDelivered(overdue.call));
    world.handle(consumer, Event::StopRequested);
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });

    assert!(!releases(&world.wait(consumer, 100 * SECOND)));
    let ended = Event::CallEnded { messages: &[overdue], outcome: &Outcome::Handled };
    assert!(releases(&world.handle(consumer, ended)));
}

#[test]
fn overdue_call_retains_its_key_until_it_ends_or_the_rebalance_timeout_does() {
    // The drain cancels its handlers before the longer wait is over.
    for handoff_wait in [SECOND, 60 * SECOND] {
        for (is_stopping, call_ends) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut world = World { handoff_wait: Some(handoff_wait), ..World::default() };
            let consumer = world.start_with_keys("a");
            let overdue = world.time_out(consumer);
            world.handle(consumer, Event::CancellationDelivered(overdue.call));
            if is_stopping {
                world.handle(consumer, Event::StopRequested);
            }
            world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });
            assert!(releases(&world.wait(consumer, 2 * TIMEOUT)));
            if is_stopping {
                world.handle(consumer, Event::Aborted);
            }

            world.wait(consumer, REBALANCE_TIMEOUT - 2 * TIMEOUT - SECOND);
            assert!(world.consumers[&consumer].core.has_retained_keys());
            if call_ends {
                world.end(consumer, overdue, &Outcome::Handled);
                // The result can wait for the pause after a renewal.
                world.wait(consumer, SECOND / 10);
            } else {
                world.wait(consumer, Membership::default().lease + 2 * SECOND);
            }
            assert!(!world.consumers[&consumer].core.has_retained_keys());
        }
    }
}

#[test]
fn overdue_call_retains_its_key_without_handoff_wait_and_delays_no_other_key() {
    for call_ends in [false, true] {
        let mut world = World::default();
        let consumer = world.start_with_keys("a");
        let overdue = world.time_out(consumer);
        world.handle(consumer, Event::CancellationDelivered(overdue.call));
        // The rebalance timeout counts from the revocation, however long the call has been overdue.
        world.wait(consumer, REBALANCE_TIMEOUT);
        let revoked_at = world.now;
        world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });
        assert!(releases(&world.wait(consumer, Settings::default().command_timeout + SECOND / 2)));

        world.wait(consumer, revoked_at + REBALANCE_TIMEOUT - SECOND - world.now);
        assert!(world.consumers[&consumer].core.has_retained_keys());
        if call_ends {
            world.end(consumer, overdue, &Outcome::Handled);
        } else {
            world.wait(consumer, 2 * SECOND);
        }
        assert!(!world.consumers[&consumer].core.has_retained_keys());
    }
}

#[test]
fn overdue_call_in_shard_order_keeps_its_shard_for_as_long_as_the_rebalance_allows() {
    let mut world = World { order: Order::Shard, ..World::default() };
    let consumer = world.start_with_keys("a");
    let overdue = world.time_out(consumer);
    world.handle(consumer, Event::CancellationDelivered(overdue.call));
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });

    let membership = Membership { rebalance_timeout: REBALANCE_TIMEOUT, ..Membership::default() };
    assert!(!releases(&world.wait(consumer, membership.max_drain_time() - SECOND)));
    assert!(releases(&world.wait(consumer, 2 * SECOND)));
}

#[test]
fn shutdown_without_handoff_wait_ignores_a_key_that_an_overdue_call_retains() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    let overdue = world.time_out(consumer);
    world.handle(consumer, Event::CancellationDelivered(overdue.call));
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });
    world.wait(consumer, TIMEOUT);
    world.handle(consumer, Event::StopRequested);
    world.wait(consumer, TIMEOUT);

    let core = &world.consumers[&consumer].core;
    assert!(core.has_retained_keys());
    assert!(!core.has_only_stuck_handlers(world.now));
    assert_eq!(core.stop_outcomes(), &BTreeMap::new());
}

#[test]
fn pulled_delivery_keeps_its_shard_without_handoff_wait() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    world.take(consumer, CallKind::Pull).unwrap();
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });
    assert!(!releases(&world.wait(consumer, 3 * TIMEOUT)));
}

#[test]
fn unfinished_work_holds_up_its_key_and_its_dead_letter_but_no_handler() {
    for (max_deliveries, is_failure, dead_letters) in
        [(None, true, 0), (Some(1), true, 1), (Some(1), false, 0)]
    {
        let mut world = World { max_deliveries, ..World::default() };
        let consumer = world.start_with_keys("aabc");
        let first = world.take(consumer, CallKind::Handler).unwrap();
        let outcome = Outcome::Unfinished { error: "HTTP 504".into(), remaining: 8 * SECOND, is_failure };
        world.end(consumer, first, &outcome);
        let others = [(); CONCURRENCY].map(|()| world.take(consumer, CallKind::Handler).unwrap());
        for other in others {
            world.end(consumer, other, &Outcome::Handled);
        }

        world.wait(consumer, 7 * SECOND);
        assert_eq!(world.take(consumer, CallKind::Handler), None);
        assert_eq!(world.consumers[&consumer].acknowledged, [3, 4]);

        world.wait(consumer, 2 * SECOND);
        let next =
            world.take(consumer, CallKind::Handler).or_else(|| world.take(consumer, CallKind::Handler));
        assert!(next.is_some());
        assert_eq!(world.consumers[&consumer].dead_letter_batches.len(), dead_letters);
    }
}

#[test]
fn overdue_call_does_not_keep_its_shard_if_redis_is_unusable() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    let overdue = world.time_out(consumer);
    world.handle(consumer, Event::CancellationDelivered(overdue.call));
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: Some(Obstacle::Redis) });
    assert!(releases(&world.wait(consumer, 2 * SECOND)));
    assert!(!world.consumers[&consumer].core.has_retained_keys());
}

#[test]
fn overdue_call_of_a_suspended_consumer_does_not_retain_its_key() {
    for was_retained in [false, true] {
        let mut world = World { handoff_wait: Some(SECOND), ..World::default() };
        let consumer = world.start_with_keys("a");
        let overdue = world.time_out(consumer);
        world.handle(consumer, Event::CancellationDelivered(overdue.call));
        let obstacle = (!was_retained).then_some(Obstacle::Suspension);
        world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle });
        assert!(releases(&world.wait(consumer, 2 * SECOND)));
        assert_eq!(world.consumers[&consumer].core.has_retained_keys(), was_retained);

        world.handle(consumer, Event::Suspended);
        world.wait(consumer, 2 * SECOND);
        assert!(!world.consumers[&consumer].core.has_retained_keys());
    }
}

#[test]
fn drain_timeout_defaults_to_the_handler_timeout_with_handoff_wait() {
    let default = Settings::default();
    assert_eq!(default.drain_timeout(), 20 * SECOND);
    let retaining = Settings { handoff_wait: Some(SECOND), ..default };
    assert_eq!(retaining.drain_timeout(), retaining.handler_timeout);
    assert_eq!(Settings { drain_timeout: Some(SECOND), ..retaining }.drain_timeout(), SECOND);
}

#[test]
fn overdue_call_delays_a_rejoin_only_while_the_coordinator_holds_its_shard() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    let ticket = world.take(consumer, CallKind::Handler).unwrap();
    // The member is fenced while 4 s are left of a lease that the coordinator counts as 10 s.
    let membership = Membership { expires_at: 4 * SECOND, lease: 9 * SECOND, ..Membership::default() };
    world.handle(consumer, Event::MembershipChanged(membership));
    world.handle(consumer, Event::MembershipChanged(Membership { expires_at: Duration::ZERO, ..membership }));
    world.handle(consumer, Event::ShardLost { shard: 0 });
    world.handle(consumer, Event::CancellationDelivered(ticket.call));

    world.wait(consumer, 5 * SECOND - Duration::from_millis(1));
    assert!(world.consumers[&consumer].core.obstacle_to_rejoin().is_some());
    world.wait(consumer, Duration::from_millis(1));
    assert!(world.consumers[&consumer].core.obstacle_to_rejoin().is_none());
}

#[test]
fn requested_stop_is_stored_while_the_call_still_runs() {
    let mut world = World::default();
    let consumer = world.start_with_keys("aa");
    world.take(consumer, CallKind::Handler).unwrap();
    world.handle(consumer, Event::StopRequested);

    let unstarted = StoredAttempts::waiting(
        &model::retry::Attempts::default(),
        &Settings::default().retry_policy(SECOND),
        world.now,
    );
    assert_eq!(world.stored(consumer), [":stopping", &unstarted.consumer_name("")]);
}

#[test]
fn end_of_the_application_is_a_crash_unless_a_stop_was_requested_first() {
    for (events, expected) in [
        ([Event::ApplicationCrashed, Event::StopRequested], WAITING_AFTER_ONE_CRASH),
        ([Event::StopRequested, Event::ApplicationCrashed], WAITING_AFTER_ONE_STOP),
    ] {
        let mut world = World::default();
        let consumer = world.start_with_keys("a");
        let ticket = world.take(consumer, CallKind::Handler).unwrap();
        for event in events {
            world.handle(consumer, event);
        }
        world.end(consumer, ticket, &crashed());
        world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });
        assert_eq!(world.stored(consumer), [expected]);
    }
}

#[test]
fn crash_of_a_batch_counts_for_all_of_its_messages() {
    let mut world = World::default();
    let consumer = world.start_with_keys("ab");
    let limits = BatchLimits { messages: 2, per_key: 1 };
    let actions =
        world.handle(consumer, Event::HandlerFree { limits, kind: CallKind::Handler, has_waited: false });
    let tickets: Vec<Ticket> = actions.chunks(1).filter_map(ticket).collect();
    world.handle(consumer, Event::CallEnded { messages: &tickets, outcome: &crashed() });
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });
    assert_eq!(world.stored(consumer), [WAITING_AFTER_ONE_CRASH; 2]);
}

#[test]
fn success_in_another_consumer_of_the_process_counts_against_a_suspect() {
    for (has_success, expected) in
        [(false, RUNNING_AFTER_ONE_CRASH), (true, RUNNING_AFTER_ONE_CRASH_WHILE_OTHERS_SUCCEED)]
    {
        let mut world = World::default();
        let crashing = world.start_with_keys("a");
        let healthy = world.start_with_keys("b");
        let suspect = world.take(crashing, CallKind::Handler).unwrap();
        world.end(crashing, suspect, &crashed());
        world.wait(crashing, SECOND);
        if has_success {
            let other = world.take(healthy, CallKind::Handler).unwrap();
            world.end(healthy, other, &Outcome::Handled);
        }
        world.take(crashing, CallKind::Handler).unwrap();
        assert_eq!(world.stored(crashing), [expected]);
    }
}

#[test]
fn one_crash_stops_no_other_key_whatever_the_limit_on_deliveries() {
    let mut world = World { max_deliveries: Some(1), ..World::default() };
    let consumer = world.start_with_keys("ab");
    let first_attempt = world.take(consumer, CallKind::Handler).unwrap();
    world.end(consumer, first_attempt, &crashed());
    world.wait(consumer, SECOND);

    assert!(world.take(consumer, CallKind::Handler).is_some());
    assert!(world.take(consumer, CallKind::Handler).is_some());
}

#[test]
fn consumer_that_survives_the_crashes_dead_letters_their_cause() {
    let mut world = World { max_deliveries: Some(1), ..World::default() };
    let consumer = world.start_with_keys("a");
    let dead_letters_after_each_crash = [(); 5].map(|()| {
        let attempt = world.take(consumer, CallKind::Handler).unwrap();
        world.end(consumer, attempt, &crashed());
        world.wait(consumer, 60 * SECOND);
        world.consumers[&consumer].dead_letter_batches.len()
    });
    assert_eq!(dead_letters_after_each_crash, [0, 0, 0, 0, 1]);
}

#[test]
fn prime_suspect_retains_its_key_and_its_turn_until_its_end_is_stored() {
    let mut world = World { handoff_wait: Some(SECOND), ..World::default() };
    let consumers = ["a", "b"].map(|key| {
        let consumer = format!("dead{WAITING_AFTER_THREE_CRASHES}");
        world.pending = vec![PendingEntry { id: message_id(1), consumer, idle: 300_000, count: 3 }];
        world.start_with_keys(key)
    });
    let [first, second] = consumers;
    world.wait(first, SECOND);
    let ticket = world.take(first, CallKind::Pull).unwrap();
    world.handle(first, Event::ShardRevoked { shard: 0, obstacle: None });
    assert!(releases(&world.wait(first, 2 * SECOND)));
    world.wait(second, 2 * SECOND);
    assert_eq!(world.take(second, CallKind::Pull), None);

    world.end(first, ticket, &Outcome::Handled);
    assert_eq!(world.stored(first), [WAITING_AFTER_FOUR_INTERRUPTIONS]);
    world.wait(second, 2 * SECOND);
    assert!(world.take(second, CallKind::Pull).is_some());
}

/// Every shard has the same message, which is much larger than a shard's share.
#[test]
fn large_retries_of_many_shards_have_a_limit_and_all_get_their_turn() {
    const SHARDS: u32 = 50;
    const LIMIT: usize = 2_000;
    let mut world = World { max_buffer_bytes: Some(LIMIT), ..World::default() };
    let consumer = world.start_with_keys("a");
    world.fail(consumer);
    for shard_index in 1..SHARDS {
        world.consumers.get_mut(&consumer).unwrap().read = 0;
        let shard = AssignedShard { shard_index, fencing_token: None };
        world.handle(consumer, Event::ShardAssigned { shard, watermarks: &Watermarks::default() });
        world.fail(consumer);
    }
    let mut handled = 0;
    for _ in 0..SHARDS {
        world.wait(consumer, SECOND);
        let bytes = world.consumers[&consumer].core.consumer.scheduler.bytes();
        // The last retry that is loaded can cross the limit.
        assert!(bytes <= 2 * LIMIT + world.consumers[&consumer].entry(1).size, "{bytes}");
        while let Some(retry) = world.take(consumer, CallKind::Handler) {
            world.end(consumer, retry, &Outcome::Handled);
            handled += 1;
        }
    }
    assert_eq!(handled, SHARDS);
}
