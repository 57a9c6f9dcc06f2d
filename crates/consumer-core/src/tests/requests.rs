//! The key list, and the requests of operators.

use rsc_protocol::hash::key_hash;
use rsc_protocol::key_list::{Coverage, ListedKey};
use rsc_protocol::key_requests::{BacklogRequest, Disposal};
use rsc_protocol::retained::{EndedKeys, Record, RetainedKey};

use super::*;

/// The attempts after which a message has the longest retry delay.
const ATTEMPTS_UNTIL_MAX_DELAY: u64 = 8;

fn copy() -> Disposal {
    Disposal::DeadLetter { requester: "test".to_owned() }
}

fn skip_of(id: EntryId) -> KeyRequest {
    KeyRequest::Skip { id, requester: "test".to_owned() }
}

fn is_list_of_requests(answer: &Event<'_>) -> bool {
    matches!(answer, Event::Answered(_, Ok(Reply::Requests(_))))
}

impl World {
    /// Passes the late answers, with the lists of requests last and in reverse. No call may start meanwhile.
    fn pass_late_answers_out_of_order(&mut self, consumer: usize) {
        let answers = std::mem::take(&mut self.consumers.get_mut(&consumer).unwrap().late_answers);
        let (lists, others): (Vec<_>, Vec<_>) = answers.into_iter().partition(is_list_of_requests);
        for answer in others.into_iter().chain(lists.into_iter().rev()) {
            self.handle(consumer, answer);
            assert_eq!(self.take(consumer, CallKind::Handler), None);
        }
    }

    /// Stores a request, and waits until the consumer has followed and dropped it, if it can.
    fn request(&mut self, consumer: usize, request: KeyRequest) {
        self.consumers.get_mut(&consumer).unwrap().requests.push(request);
        self.wait(consumer, 3 * SECOND);
    }

    fn skip_backlog_up_to(&mut self, consumer: usize, key: &str, last_id: EntryId, disposal: Disposal) {
        self.request(
            consumer,
            KeyRequest::SkipBacklog(BacklogRequest {
                key: key.into(),
                last_id,
                disposal,
                cancels_call: false,
            }),
        );
    }

    fn skip(&mut self, consumer: usize, id: EntryId) {
        self.request(consumer, skip_of(id));
    }

    /// Lets the next message fail until its delay is 30 s.
    fn fail_for_long(&mut self, consumer: usize) {
        for _ in 1..ATTEMPTS_UNTIL_MAX_DELAY {
            self.fail(consumer);
            self.wait(consumer, 16 * SECOND);
        }
        self.fail(consumer);
    }

    fn listed(&self, consumer: usize, key: &str) -> Option<&ListedKey> {
        self.consumers[&consumer]
            .key_list
            .values()
            .flat_map(|page| &page.keys)
            .find(|row| row.is_key(key.as_bytes()))
    }

    fn coverage(&self, consumer: usize) -> Option<Coverage> {
        self.report(consumer).key_list
    }
}

#[test]
fn key_is_listed_until_it_recovers() {
    let mut world = World::default();
    let consumer = world.start_with_keys("aa");
    world.fail(consumer);
    world.wait(consumer, SECOND);
    let row = world.listed(consumer, "a").unwrap();
    assert_eq!(row.state, KeyState::Failing);
    assert_eq!(row.attempts, 1);
    assert_eq!(row.waiting, 2);
    assert_eq!(row.error.as_deref(), Some("failed"));
    let first_retry_delay_ms = 250;
    assert_eq!(row.due_at, Some(first_retry_delay_ms));
    assert_eq!(world.coverage(consumer), Some(Coverage::Complete));

    let retry = world.take(consumer, CallKind::Handler).unwrap();
    world.end(consumer, retry, &Outcome::Handled);
    world.wait(consumer, SECOND);
    assert_eq!(world.listed(consumer, "a"), None);
}

#[test]
fn report_has_the_oldest_waiting_message_whose_key_is_not_listed() {
    let mut world = World::default();
    let consumer = world.start_with_keys(&format!("{}bb", "a".repeat(20)));
    world.wait(consumer, SECOND);
    let report = world.report(consumer);
    assert_eq!(report.unlisted_id, Some(message_id(21)));
}

#[test]
fn message_counts_as_waiting_while_its_failed_batch_runs_again() {
    let mut world = World::default();
    let consumer = world.start_with_keys("aaaaa");
    let outcome = &Outcome::Failed { error: "failed".into(), kind: FailureKind::Error };
    for _ in 0..3 {
        let batch = world.start_batch(consumer, CallKind::Handler);
        let messages = &Vec::from_iter(batch.iter().map(|message| message.ticket));
        assert!(messages.len() > 1);
        world.wait(consumer, SECOND);
        let report = world.report(consumer);
        assert_eq!(report.unlisted_id, Some(message_id(1)));
        world.handle(consumer, Event::CallEnded { messages, outcome });
    }
}

#[test]
fn blocked_shard_says_nothing_about_its_other_keys() {
    let mut world = World { order: Order::Shard, ..World::default() };
    let consumer = world.start_with_keys("aba");
    world.fail(consumer);
    world.wait(consumer, SECOND);
    assert_eq!(world.listed(consumer, "a").map(|row| row.waiting), Some(2));
    assert_eq!(world.coverage(consumer), Some(Coverage::ShardBlocked));
}

#[test]
fn next_owner_keeps_the_error_and_the_failing_time() {
    // Seven waits of 16 s between the attempts, and 10 s after the last.
    const FAILING_SECONDS: u64 = 122;
    const MAX_DELAY_MS: i64 = 30_000;
    let mut world = World::default();
    let first = world.start_with_keys("a");
    world.fail_for_long(first);
    world.wait(first, 10 * SECOND);
    let failing = |world: &World, consumer| {
        let report = world.report(consumer);
        (report.keys[0].last_error.clone(), report.failing.unwrap().longest_ms / 1_000)
    };
    assert_eq!(failing(&world, first), (Some("failed".to_owned()), FAILING_SECONDS));

    let remaining = world.listed(first, "a").unwrap().due_at.unwrap() - FAILING_SECONDS * 1_000;
    let idle = MAX_DELAY_MS - remaining.cast_signed();
    world.pending = vec![PendingEntry {
        id: message_id(1),
        consumer: "old:waiting".to_owned(),
        idle,
        count: ATTEMPTS_UNTIL_MAX_DELAY,
    }];
    world.key_list = world.consumers[&first].key_list.clone();
    let second = world.start_with_keys("a");
    world.wait(second, 5 * SECOND);
    let (error, seconds) = failing(&world, second);
    // The report is up to a second old.
    assert!(
        error.as_deref() == Some("failed") && (FAILING_SECONDS + 4..=FAILING_SECONDS + 5).contains(&seconds),
        "{error:?} for {seconds} s"
    );
}

#[test]
fn retry_ends_one_delay_unless_another_attempt_has_started_since() {
    for (attempts, is_due) in [(ATTEMPTS_UNTIL_MAX_DELAY, true), (ATTEMPTS_UNTIL_MAX_DELAY - 1, false)] {
        let mut world = World::default();
        let consumer = world.start_with_keys("a");
        world.fail_for_long(consumer);
        world.request(consumer, KeyRequest::Retry { id: message_id(1), attempts });
        assert_eq!(world.consumers[&consumer].requests, []);
        assert_eq!(world.take(consumer, CallKind::Handler).is_some(), is_due);
    }
}

#[test]
fn repeated_retry_ends_while_its_message_waits_for_a_handler() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    world.fail_for_long(consumer);
    for _ in 0..2 {
        world.request(consumer, KeyRequest::Retry { id: message_id(1), attempts: ATTEMPTS_UNTIL_MAX_DELAY });
        assert_eq!(world.consumers[&consumer].requests, []);
    }
    assert!(world.take(consumer, CallKind::Handler).is_some());
}

#[test]
fn retry_ends_the_delay_of_a_declined_message_once() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    let decline = |world: &mut World| {
        let attempt = world.take(consumer, CallKind::Handler).unwrap();
        world.end(consumer, attempt, &Outcome::Declined(100 * SECOND));
    };
    decline(&mut world);
    world
        .consumers
        .get_mut(&consumer)
        .unwrap()
        .requests
        .push(KeyRequest::Retry { id: message_id(1), attempts: 0 });
    world.wait(consumer, SECOND);
    decline(&mut world);
    world.wait(consumer, 5 * SECOND);
    assert_eq!(world.take(consumer, CallKind::Handler), None);
}

#[test]
fn message_is_skipped_wherever_it_waits_and_without_a_handler() {
    let mut world = World::default();
    let consumer = world.start_with_keys("aaa");
    world.fail_for_long(consumer);
    // A later message does not end the delay of the first one.
    world.skip(consumer, message_id(2));
    assert_eq!(world.take(consumer, CallKind::Pull), None);
    world.skip(consumer, message_id(1));

    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.dead_letter_batches.concat(), [2, 1]);
    assert_eq!(fixture.acknowledged, [2, 1]);
    assert_eq!(fixture.requests, []);
    assert!(world.take(consumer, CallKind::Pull).is_some());
}

#[test]
fn skip_waits_for_a_running_call_and_keeps_no_copy_if_that_succeeds() {
    let failed = Outcome::Failed { error: "failed".into(), kind: FailureKind::Error };
    for (outcome, dead_letters) in [(Outcome::Handled, 0), (failed, 1)] {
        let mut world = World::default();
        let consumer = world.start_with_keys("a");
        let running = world.take(consumer, CallKind::Handler).unwrap();
        world.skip(consumer, message_id(1));
        assert!(world.consumers[&consumer].dead_letter_batches.is_empty());

        world.end(consumer, running, &outcome);
        world.wait(consumer, 3 * SECOND);
        let fixture = &world.consumers[&consumer];
        assert_eq!(fixture.dead_letter_batches.len(), dead_letters);
        assert_eq!(fixture.acknowledged, [1]);
    }
}

#[test]
fn skip_waits_for_an_overdue_call_of_an_earlier_session() {
    let mut world = World::default();
    let former = world.start_with_keys("a");
    let overdue = world.time_out(former);
    world.handle(former, Event::CancellationDelivered(overdue.call));
    let next = world.start_with_keys("a");
    world.skip(next, message_id(1));
    assert!(world.consumers[&next].dead_letter_batches.is_empty());

    world.end(former, overdue, &Outcome::Handled);
    world.wait(next, 2 * SECOND);
    assert_eq!(world.consumers[&next].dead_letter_batches, [[1]]);
}

/// Returns a world in which a former owner retains the first message, whose key is `a`.
pub(super) fn world_with_retained_message() -> World {
    let record = Record {
        member_id: "old".to_owned(),
        instance_id: None,
        lease_ms: 60_000,
        stamp: String::new(),
        keys: vec![RetainedKey { key_hash: key_hash(b"a"), ids: vec![message_id(1)] }],
        ended: EndedKeys::default(),
    };
    World {
        pending: vec![PendingEntry {
            id: message_id(1),
            consumer: "old:waiting".to_owned(),
            idle: 0,
            count: 0,
        }],
        retained: RetainedKeys([("record".to_owned(), record)].into()),
        ..World::default()
    }
}

#[test]
fn late_list_of_requests_does_not_drop_the_skip_of_a_retained_message() {
    let mut world = world_with_retained_message();
    let consumer = world.start_with_keys("ab");
    // The running call of `b` keeps the reporter's rounds going. Its next read finds no request.
    world.take(consumer, CallKind::Handler).unwrap();
    world.consumers.get_mut(&consumer).unwrap().is_late =
        |request| matches!(request, Request::ReadRequests { .. } | Request::LookUpPending(_));
    while !world.consumers[&consumer].late_answers.iter().any(is_list_of_requests) {
        world.pass_late_answers_out_of_order(consumer);
        world.wait(consumer, SECOND);
    }

    let fixture = world.consumers.get_mut(&consumer).unwrap();
    fixture.requests.push(skip_of(message_id(1)));
    fixture.retained = RetainedKeys::default();
    for _ in 0..5 {
        world.wait(consumer, SECOND / 2);
        world.pass_late_answers_out_of_order(consumer);
    }
    assert_eq!(world.consumers[&consumer].dead_letter_batches, [[1]]);
}

#[test]
fn message_is_skipped_although_the_reader_cannot_reach_it() {
    let row = |number| PendingEntry {
        id: message_id(number),
        consumer: "old:waiting".to_owned(),
        idle: 0,
        count: 0,
    };
    let pending = (1..=1_000).map(row).collect();
    let mut world = World { order: Order::Shard, pending, ..World::default() };
    let consumer = world.start_with_keys(&"a".repeat(1_000));
    assert!(world.consumers[&consumer].pending.iter().any(|row| row.id == message_id(1_000)));
    world.skip(consumer, message_id(1_000));
    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.dead_letter_batches.concat(), [1_000]);
    assert_eq!(fixture.acknowledged, [1_000]);
}

#[test]
fn thousand_messages_are_skipped_in_a_few_batches() {
    let mut world = World::default();
    let consumer = world.start_with_keys(&"ab".repeat(501));
    world.fail(consumer);
    world.fail(consumer);
    world.consumers.get_mut(&consumer).unwrap().requests.extend((3..=1_001).map(message_id).map(skip_of));
    world.skip(consumer, message_id(1_002));
    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.acknowledged.len(), 1_000);
    assert!(fixture.dead_letter_batches.len() < 10, "{}", fixture.dead_letter_batches.len());
}

#[test]
fn backlog_is_skipped_in_order_and_in_batches_without_a_handler() {
    let mut world = World::default();
    let consumer = world.start_with_keys(&format!("{}ba", "a".repeat(1_000)));
    world.fail(consumer);
    world.skip_backlog_up_to(consumer, "a", message_id(1_001), copy());

    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.dead_letter_batches.concat(), Vec::from_iter(1..=1_000));
    assert!(fixture.dead_letter_batches.len() < 30, "{}", fixture.dead_letter_batches.len());
    assert_eq!(fixture.acknowledged.len(), 1_000);
    assert_eq!(fixture.requests, []);
    // The other key and the later message are left.
    assert_eq!([(); 3].map(|()| world.take(consumer, CallKind::Pull).is_some()), [true, true, false]);
}

#[test]
fn backlog_waits_for_a_running_call() {
    let mut world = World::default();
    let consumer = world.start_with_keys("aaa");
    let running = world.take(consumer, CallKind::Handler).unwrap();
    world.skip_backlog_up_to(consumer, "a", message_id(3), Disposal::Discard);
    assert!(world.consumers[&consumer].acknowledged.is_empty());

    world.end(consumer, running, &Outcome::Handled);
    assert_eq!(world.take(consumer, CallKind::Pull), None);
    let logs_count = |action: &Action| {
        matches!(action, Action::Report { notice: Notice::SkippedBacklog { discarded: 2, .. }, .. })
    };
    assert!(world.wait(consumer, 3 * SECOND).iter().any(logs_count));
    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.acknowledged, [1, 2, 3]);
    assert!(fixture.dead_letter_batches.is_empty() && fixture.requests.is_empty());
}

#[test]
fn backlog_in_shard_order_leaves_the_other_keys_to_the_handler() {
    let mut world = World { order: Order::Shard, ..World::default() };
    let consumer = world.start_with_keys("aaba");
    world.skip_backlog_up_to(consumer, "a", message_id(4), copy());
    assert_eq!(world.consumers[&consumer].dead_letter_batches, [[1, 2, 4]]);

    let limits = BatchLimits { messages: 10, per_key: 10 };
    let actions =
        world.handle(consumer, Event::HandlerFree { limits, kind: CallKind::Handler, has_waited: false });
    let tickets: Vec<Ticket> = actions.chunks(1).filter_map(ticket).collect();
    assert_eq!(tickets.len(), 1);
}

#[test]
fn copies_wait_once_a_full_redis_has_grown_and_a_discard_replaces_them() {
    let mut world = World::default();
    let consumer = world.start_with_keys(&"a".repeat(2_000));
    world.fail(consumer);
    let set_memory = |world: &mut World, mebibytes: u64| {
        world.consumers.get_mut(&consumer).unwrap().full_at = Some(mebibytes << 20);
    };
    set_memory(&mut world, 100);
    world.skip_backlog_up_to(consumer, "a", message_id(2_000), copy());
    world.wait(consumer, 60 * SECOND);
    assert_eq!(world.consumers[&consumer].dead_letter_batches.len(), 4);

    // Retention has made up for two batches.
    set_memory(&mut world, 102);
    world.wait(consumer, 60 * SECOND);
    assert_eq!(world.consumers[&consumer].dead_letter_batches.len(), 6);

    // The backlog has not used up the room for a single message.
    world.skip(consumer, message_id(2_000));
    world.skip_backlog_up_to(consumer, "a", message_id(2_000), Disposal::Discard);
    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.dead_letter_batches.len(), 7);
    assert_eq!(fixture.acknowledged.len(), 2_000);
    assert_eq!(fixture.requests, []);
}

#[test]
fn page_that_redis_has_lost_is_stored_again() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    world.fail(consumer);
    world.wait(consumer, SECOND);
    world.consumers.get_mut(&consumer).unwrap().key_list.clear();
    world.wait(consumer, 10 * SECOND);
    assert!(world.listed(consumer, "a").is_some());
}

const FLOOD_KEYS: u64 = 300;

/// Starts a consumer whose tenant `acme` has a flood of keys, and then two messages of `acme:z`.
fn start_flood() -> (World, usize) {
    let mut world = World { has_tenant: true, ..World::default() };
    let keys: String = ('\u{100}'..).take(FLOOD_KEYS as usize).chain(['z', 'z']).collect();
    let consumer = world.start_with_keys(&keys);
    world.wait(consumer, 3 * SECOND);
    (world, consumer)
}

#[test]
fn report_tells_the_keys_of_a_flood_from_those_of_other_tenants() {
    let (world, consumer) = start_flood();
    let tenants = world.report(consumer).tenants.unwrap();
    assert_eq!(tenants.unlisted_id_for(b"acme:z"), Some(message_id(1)));
    assert_eq!(tenants.unlisted_id_for(b"other:z"), None);
    assert_eq!(tenants.largest.unwrap().0, b"acme");
    assert_eq!(tenants.backlogs[0].waiting, FLOOD_KEYS + 2);
}

#[test]
fn report_accounts_for_a_tenants_only_unlisted_key_during_its_call() {
    let mut world = World { has_tenant: true, ..World::default() };
    let consumer = world.start_with_keys(&format!("bb{}", "a".repeat(20)));
    for _ in 0..CONCURRENCY {
        world.take(consumer, CallKind::Handler).unwrap();
    }
    world.wait(consumer, SECOND);

    assert_eq!(world.listed(consumer, "acme:b"), None);
    let tenants = world.report(consumer).tenants.unwrap();
    assert_eq!(tenants.unlisted_id_for(b"acme:b"), Some(message_id(1)));
    assert_eq!(tenants.unlisted_id_for(b"other:b"), None);
}

#[test]
fn skips_do_not_wait_for_a_flood() {
    let (mut world, consumer) = start_flood();
    world.skip(consumer, message_id(FLOOD_KEYS - 1));
    world.skip_backlog_up_to(consumer, "acme:z", message_id(FLOOD_KEYS + 2), copy());
    assert_eq!(
        world.consumers[&consumer].dead_letter_batches.concat(),
        [FLOOD_KEYS - 1, FLOOD_KEYS + 1, FLOOD_KEYS + 2]
    );
    assert_eq!(world.consumers[&consumer].requests, []);
}
