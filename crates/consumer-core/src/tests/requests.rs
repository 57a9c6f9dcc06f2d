//! The key list, and the requests of operators.

use rsc_protocol::hash::key_hash;
use rsc_protocol::key_list::{Coverage, ListedKey};
use rsc_protocol::key_requests::{BacklogRequest, Disposal};
use rsc_protocol::retained::{EndedKeys, Record, RetainedKey};

use super::*;

fn id(number: u64) -> EntryId {
    EntryId { milliseconds: number, sequence: 0 }
}

fn copy() -> Disposal {
    Disposal::DeadLetter { requester: "test".to_owned() }
}

fn skip_of(number: u64) -> KeyRequest {
    KeyRequest::Skip { id: id(number), requester: "test".to_owned() }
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

    fn skip_backlog(&mut self, consumer: usize, key: &str, last: u64, disposal: Disposal) {
        self.request(
            consumer,
            KeyRequest::SkipBacklog(BacklogRequest {
                key: key.into(),
                last_id: id(last),
                disposal,
                cancels_call: false,
            }),
        );
    }

    fn skip(&mut self, consumer: usize, number: u64) {
        self.request(consumer, skip_of(number));
    }

    /// Lets the next message fail until its delay is 30 s.
    fn fail_for_long(&mut self, consumer: usize) {
        for _ in 0..7 {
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
        ShardReport::decode(self.consumers[&consumer].report.as_bytes()).unwrap().key_list
    }
}

#[test]
fn key_is_listed_until_it_recovers() {
    let mut world = World::default();
    let consumer = world.start("aa");
    world.fail(consumer);
    world.wait(consumer, SECOND);
    let row = world.listed(consumer, "a").unwrap();
    assert_eq!((row.state, row.attempts, row.waiting), (KeyState::Failing, 1, 2));
    assert_eq!((row.error.as_deref(), row.due_at), (Some("failed"), Some(250)));
    assert_eq!(world.coverage(consumer), Some(Coverage::Complete));

    let retry = world.take(consumer, CallKind::Handler).unwrap();
    world.end(consumer, retry, &Outcome::Handled);
    world.wait(consumer, SECOND);
    assert_eq!(world.listed(consumer, "a"), None);
}

#[test]
fn report_has_the_oldest_waiting_message_whose_key_is_not_listed() {
    let mut world = World::default();
    let consumer = world.start(&format!("{}bb", "a".repeat(20)));
    world.wait(consumer, SECOND);
    let report = ShardReport::decode(world.consumers[&consumer].report.as_bytes()).unwrap();
    assert_eq!(report.unlisted_id, Some(id(21)));
}

#[test]
fn message_counts_as_waiting_while_its_failed_batch_runs_again() {
    let mut world = World::default();
    let consumer = world.start("aaaaa");
    let outcome = &Outcome::Failed { error: "failed".into(), kind: FailureKind::Error };
    for expected in [None, Some(id(1)), Some(id(1))] {
        let batch = world.start_batch(consumer, CallKind::Handler);
        let messages = &Vec::from_iter(batch.iter().map(|message| message.ticket));
        assert!(messages.len() > 1);
        world.wait(consumer, SECOND);
        let report = ShardReport::decode(world.consumers[&consumer].report.as_bytes()).unwrap();
        assert_eq!(report.unlisted_id, expected);
        world.handle(consumer, Event::CallEnded { messages, outcome });
    }
}

#[test]
fn blocked_shard_says_nothing_about_its_other_keys() {
    let mut world = World { order: Order::Shard, ..World::default() };
    let consumer = world.start("aba");
    world.fail(consumer);
    world.wait(consumer, SECOND);
    assert_eq!(world.listed(consumer, "a").map(|row| row.waiting), Some(2));
    assert_eq!(world.coverage(consumer), Some(Coverage::ShardBlocked));
}

#[test]
fn next_owner_keeps_the_error_and_the_failing_time() {
    let mut world = World::default();
    let first = world.start("a");
    world.fail_for_long(first);
    world.wait(first, 10 * SECOND);
    let failing = |world: &World, consumer| {
        let report = ShardReport::decode(world.consumers[&consumer].report.as_bytes()).unwrap();
        (report.keys[0].last_error.clone(), report.failing.unwrap().longest_ms / 1_000)
    };
    assert_eq!(failing(&world, first), (Some("failed".to_owned()), 122));

    let remaining = world.listed(first, "a").unwrap().due_at.unwrap() - 122_000;
    let idle = 30_000 - remaining.cast_signed();
    world.pending = vec![PendingEntry { id: id(1), consumer: "old:waiting".to_owned(), idle, count: 8 }];
    world.key_list = world.consumers[&first].key_list.clone();
    let second = world.start("a");
    world.wait(second, 5 * SECOND);
    let (error, seconds) = failing(&world, second);
    // The report is up to a second old.
    assert!(
        error.as_deref() == Some("failed") && (126..=127).contains(&seconds),
        "{error:?} for {seconds} s"
    );
}

#[test]
fn retry_ends_one_delay_unless_another_attempt_has_started_since() {
    for (attempts, is_due) in [(8, true), (7, false)] {
        let mut world = World::default();
        let consumer = world.start("a");
        world.fail_for_long(consumer);
        world.request(consumer, KeyRequest::Retry { id: id(1), attempts });
        assert_eq!(world.consumers[&consumer].requests, []);
        assert_eq!(world.take(consumer, CallKind::Handler).is_some(), is_due);
    }
}

#[test]
fn repeated_retry_ends_while_its_message_waits_for_a_handler() {
    let mut world = World::default();
    let consumer = world.start("a");
    world.fail_for_long(consumer);
    for _ in 0..2 {
        world.request(consumer, KeyRequest::Retry { id: id(1), attempts: 8 });
        assert_eq!(world.consumers[&consumer].requests, []);
    }
    assert!(world.take(consumer, CallKind::Handler).is_some());
}

#[test]
fn retry_ends_the_delay_of_a_declined_message_once() {
    let mut world = World::default();
    let consumer = world.start("a");
    let decline = |world: &mut World| {
        let attempt = world.take(consumer, CallKind::Handler).unwrap();
        world.end(consumer, attempt, &Outcome::Declined(100 * SECOND));
    };
    decline(&mut world);
    world.consumers.get_mut(&consumer).unwrap().requests.push(KeyRequest::Retry { id: id(1), attempts: 0 });
    world.wait(consumer, SECOND);
    decline(&mut world);
    world.wait(consumer, 5 * SECOND);
    assert_eq!(world.take(consumer, CallKind::Handler), None);
}

#[test]
fn message_is_skipped_wherever_it_waits_and_without_a_handler() {
    let mut world = World::default();
    let consumer = world.start("aaa");
    world.fail_for_long(consumer);
    // A later message does not end the delay of the first one.
    world.skip(consumer, 2);
    assert_eq!(world.take(consumer, CallKind::Pull), None);
    world.skip(consumer, 1);

    let fixture = &world.consumers[&consumer];
    assert_eq!((fixture.dead_letters.concat(), &fixture.acknowledged), (vec![2, 1], &vec![2, 1]));
    assert_eq!(fixture.requests, []);
    assert!(world.take(consumer, CallKind::Pull).is_some());
}

#[test]
fn skip_waits_for_a_running_call_and_keeps_no_copy_if_that_succeeds() {
    let failed = Outcome::Failed { error: "failed".into(), kind: FailureKind::Error };
    for (outcome, dead_letters) in [(Outcome::Handled, 0), (failed, 1)] {
        let mut world = World::default();
        let consumer = world.start("a");
        let running = world.take(consumer, CallKind::Handler).unwrap();
        world.skip(consumer, 1);
        assert!(world.consumers[&consumer].dead_letters.is_empty());

        world.end(consumer, running, &outcome);
        world.wait(consumer, 3 * SECOND);
        let fixture = &world.consumers[&consumer];
        assert_eq!((fixture.dead_letters.len(), &fixture.acknowledged), (dead_letters, &vec![1]));
    }
}

#[test]
fn skip_waits_for_an_overdue_call_of_an_earlier_session() {
    let mut world = World::default();
    let former = world.start("a");
    let overdue = world.time_out(former);
    world.handle(former, Event::CancellationDelivered(overdue.call));
    let next = world.start("a");
    world.skip(next, 1);
    assert!(world.consumers[&next].dead_letters.is_empty());

    world.end(former, overdue, &Outcome::Handled);
    world.wait(next, 2 * SECOND);
    assert_eq!(world.consumers[&next].dead_letters, [[1]]);
}

/// Returns a world in which a former owner retains the first message, whose key is `a`.
pub(super) fn world_with_retained_message() -> World {
    let record = Record {
        member_id: "old".to_owned(),
        instance_id: None,
        lease_ms: 60_000,
        stamp: String::new(),
        keys: vec![RetainedKey { key_hash: key_hash(b"a"), ids: vec![id(1)] }],
        ended: EndedKeys::default(),
    };
    World {
        pending: vec![PendingEntry { id: id(1), consumer: "old:waiting".to_owned(), idle: 0, count: 0 }],
        retained: RetainedKeys([("record".to_owned(), record)].into()),
        ..World::default()
    }
}

#[test]
fn late_list_of_requests_does_not_drop_the_skip_of_a_retained_message() {
    let mut world = world_with_retained_message();
    let consumer = world.start("ab");
    // The running call of `b` keeps the reporter's rounds going. Its next read finds no request.
    world.take(consumer, CallKind::Handler).unwrap();
    world.consumers.get_mut(&consumer).unwrap().is_late =
        |request| matches!(request, Request::ReadRequests { .. } | Request::LookUpPending(_));
    while !world.consumers[&consumer].late_answers.iter().any(is_list_of_requests) {
        world.pass_late_answers_out_of_order(consumer);
        world.wait(consumer, SECOND);
    }

    let fixture = world.consumers.get_mut(&consumer).unwrap();
    fixture.requests.push(skip_of(1));
    fixture.retained = RetainedKeys::default();
    for _ in 0..5 {
        world.wait(consumer, SECOND / 2);
        world.pass_late_answers_out_of_order(consumer);
    }
    assert_eq!(world.consumers[&consumer].dead_letters, [[1]]);
}

#[test]
fn message_is_skipped_although_the_reader_cannot_reach_it() {
    let row = |number| PendingEntry { id: id(number), consumer: "old:waiting".to_owned(), idle: 0, count: 0 };
    let pending = (1..=1_000).map(row).collect();
    let mut world = World { order: Order::Shard, pending, ..World::default() };
    let consumer = world.start(&"a".repeat(1_000));
    assert!(world.consumers[&consumer].pending.iter().any(|row| row.id == id(1_000)));
    world.skip(consumer, 1_000);
    let fixture = &world.consumers[&consumer];
    assert_eq!((fixture.dead_letters.concat(), &fixture.acknowledged), (vec![1_000], &vec![1_000]));
}

#[test]
fn thousand_messages_are_skipped_in_a_few_batches() {
    let mut world = World::default();
    let consumer = world.start(&"ab".repeat(501));
    world.fail(consumer);
    world.fail(consumer);
    world.consumers.get_mut(&consumer).unwrap().requests.extend((3..=1_001).map(skip_of));
    world.skip(consumer, 1_002);
    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.acknowledged.len(), 1_000);
    assert!(fixture.dead_letters.len() < 10, "{}", fixture.dead_letters.len());
}

#[test]
fn backlog_is_skipped_in_order_and_in_batches_without_a_handler() {
    let mut world = World::default();
    let consumer = world.start(&format!("{}ba", "a".repeat(1_000)));
    world.fail(consumer);
    world.skip_backlog(consumer, "a", 1_001, copy());

    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.dead_letters.concat(), Vec::from_iter(1..=1_000));
    assert!(fixture.dead_letters.len() < 30, "{}", fixture.dead_letters.len());
    assert_eq!((fixture.acknowledged.len(), fixture.requests.len()), (1_000, 0));
    // The other key and the later message are left.
    assert_eq!([(); 3].map(|()| world.take(consumer, CallKind::Pull).is_some()), [true, true, false]);
}

#[test]
fn backlog_waits_for_a_running_call() {
    let mut world = World::default();
    let consumer = world.start("aaa");
    let running = world.take(consumer, CallKind::Handler).unwrap();
    world.skip_backlog(consumer, "a", 3, Disposal::Discard);
    assert!(world.consumers[&consumer].acknowledged.is_empty());

    world.end(consumer, running, &Outcome::Handled);
    assert_eq!(world.take(consumer, CallKind::Pull), None);
    let logs_count = |action: &Action| {
        matches!(action, Action::Report { notice: Notice::SkippedBacklog { discarded: 2, .. }, .. })
    };
    assert!(world.wait(consumer, 3 * SECOND).iter().any(logs_count));
    let fixture = &world.consumers[&consumer];
    assert_eq!(fixture.acknowledged, [1, 2, 3]);
    assert!(fixture.dead_letters.is_empty() && fixture.requests.is_empty());
}

#[test]
fn backlog_in_shard_order_leaves_the_other_keys_to_the_handler() {
    let mut world = World { order: Order::Shard, ..World::default() };
    let consumer = world.start("aaba");
    world.skip_backlog(consumer, "a", 4, copy());
    assert_eq!(world.consumers[&consumer].dead_letters, [[1, 2, 4]]);

    let limits = BatchLimits { messages: 10, per_key: 10 };
    let actions =
        world.handle(consumer, Event::HandlerFree { limits, kind: CallKind::Handler, has_waited: false });
    let tickets: Vec<Ticket> = actions.chunks(1).filter_map(ticket).collect();
    assert_eq!(tickets.len(), 1);
}

#[test]
fn copies_wait_once_a_full_redis_has_grown_and_a_discard_replaces_them() {
    let mut world = World::default();
    let consumer = world.start(&"a".repeat(2_000));
    world.fail(consumer);
    let set_memory = |world: &mut World, mebibytes: u64| {
        world.consumers.get_mut(&consumer).unwrap().full_at = Some(mebibytes << 20);
    };
    set_memory(&mut world, 100);
    world.skip_backlog(consumer, "a", 2_000, copy());
    world.wait(consumer, 60 * SECOND);
    assert_eq!(world.consumers[&consumer].dead_letters.len(), 4);

    // Retention has made up for two batches.
    set_memory(&mut world, 102);
    world.wait(consumer, 60 * SECOND);
    assert_eq!(world.consumers[&consumer].dead_letters.len(), 6);

    // The backlog has not used up the room for a single message.
    world.skip(consumer, 2_000);
    world.skip_backlog(consumer, "a", 2_000, Disposal::Discard);
    let fixture = &world.consumers[&consumer];
    assert_eq!(
        (fixture.dead_letters.len(), fixture.acknowledged.len(), fixture.requests.len()),
        (7, 2_000, 0)
    );
}

#[test]
fn page_that_redis_has_lost_is_stored_again() {
    let mut world = World::default();
    let consumer = world.start("a");
    world.fail(consumer);
    world.wait(consumer, SECOND);
    world.consumers.get_mut(&consumer).unwrap().key_list.clear();
    world.wait(consumer, 10 * SECOND);
    assert!(world.listed(consumer, "a").is_some());
}

/// Starts a consumer whose tenant `acme` has a flood of 300 keys, and then two messages of `acme:z`.
fn start_flood() -> (World, usize) {
    let mut world = World { has_tenant: true, ..World::default() };
    let keys: String = ('\u{100}'..).take(300).chain(['z', 'z']).collect();
    let consumer = world.start(&keys);
    world.wait(consumer, 3 * SECOND);
    (world, consumer)
}

#[test]
fn report_tells_the_keys_of_a_flood_from_those_of_other_tenants() {
    let (world, consumer) = start_flood();
    let tenants = ShardReport::decode(world.consumers[&consumer].report.as_bytes()).unwrap().tenants.unwrap();
    assert_eq!(tenants.unlisted_id_for(b"acme:z"), Some(id(1)));
    assert_eq!(tenants.unlisted_id_for(b"other:z"), None);
    assert_eq!((tenants.largest.unwrap().0, tenants.backlogs[0].waiting), (b"acme".to_vec(), 302));
}

#[test]
fn skips_do_not_wait_for_a_flood() {
    let (mut world, consumer) = start_flood();
    world.skip(consumer, 299);
    world.skip_backlog(consumer, "acme:z", 302, copy());
    assert_eq!(world.consumers[&consumer].dead_letters.concat(), [299, 301, 302]);
    assert_eq!(world.consumers[&consumer].requests, []);
}
