//! Tests a shard's report of outages, taken handlers and blocked messages.

use rsc_protocol::pending::{BlockedMessages, OUTAGE_KEYS};

use super::*;

const FULL_STREAK: u64 = OUTAGE_KEYS as u64;

fn id(number: u64) -> EntryId {
    EntryId { milliseconds: number, sequence: 0 }
}

impl World {
    /// Returns the report after it has had the time to follow the last change.
    fn settled_report(&mut self, consumer: usize) -> ShardReport {
        self.wait(consumer, 3 * SECOND);
        ShardReport::decode(self.consumers[&consumer].report.as_bytes()).unwrap()
    }

    fn end_next(&mut self, consumer: usize, outcome: &Outcome) {
        let ticket = self.take(consumer, CallKind::Pull).unwrap();
        self.end(consumer, ticket, outcome);
    }

    /// Lets the next batch of up to `messages` fail, or time out, and returns its size.
    fn fail_batch(&mut self, consumer: usize, messages: usize, times_out: bool) -> usize {
        let limits = BatchLimits { messages, per_key: 1 };
        let mut actions =
            self.handle(consumer, Event::HandlerFree { limits, kind: CallKind::Handler, has_waited: false });
        if let Some(call) = prepared(&actions) {
            actions = self.handle(consumer, Event::HandlerReady(call));
        }
        let tickets: Vec<Ticket> = actions.chunks(1).filter_map(ticket).collect();
        if times_out {
            self.wait(consumer, TIMEOUT);
            self.handle(consumer, Event::CancellationDelivered(tickets[0].call));
        }
        let outcome = Outcome::Failed { error: "failed".into(), kind: FailureKind::Error };
        self.handle(consumer, Event::CallEnded { messages: &tickets, outcome: &outcome });
        tickets.len()
    }

    /// Starts a consumer that takes over the shard of `former`, in which the first messages have failed once.
    fn take_over(&mut self, former: usize, keys: &str, failed: u64) -> usize {
        let fixture = &self.consumers[&former];
        let pending = |number| {
            let consumer = format!("former{}", fixture.stored[&number]);
            PendingEntry { id: id(number), consumer, idle: 0, count: 1 }
        };
        self.pending = (1..=failed).map(pending).collect();
        self.key_list = fixture.key_list.clone();
        self.start(keys)
    }
}

fn count_taken_lines(actions: &[Action]) -> usize {
    let is_line =
        |action: &&Action| matches!(action, Action::Report { notice: Notice::HandlersTaken(2), .. });
    actions.iter().filter(is_line).count()
}

#[test]
fn streak_lasts_until_a_success_and_retries_do_not_start_another() {
    let mut world = World::default();
    let consumer = world.start("abcdefg");
    (0..6).for_each(|_| world.fail(consumer));
    let healthy = world.take(consumer, CallKind::Pull).unwrap();
    assert_eq!(world.settled_report(consumer).failure_streak, FULL_STREAK);

    world.end(consumer, healthy, &Outcome::Handled);
    (0..6).for_each(|_| world.fail(consumer));
    let report = world.settled_report(consumer);
    assert_eq!((report.failure_streak, report.failing.unwrap().count), (0, 6));
}

#[test]
fn next_owner_continues_the_streak_but_does_not_start_one_with_old_failures() {
    for (has_success, expected) in [(false, FULL_STREAK), (true, 0)] {
        let mut world = World::default();
        let former = world.start("abcdefg");
        (0..6).for_each(|_| world.fail(former));
        if has_success {
            world.end_next(former, &Outcome::Handled);
        }
        world.settled_report(former);

        let next = world.take_over(former, "abcdef", 6);
        world.wait(next, SECOND);
        (0..6).for_each(|_| world.fail(next));
        assert_eq!(world.settled_report(next).failure_streak, expected);
    }
}

#[test]
fn key_begins_to_fail_only_once_although_its_messages_are_dead_lettered() {
    let mut world = World { max_deliveries: Some(1), ..World::default() };
    let consumer = world.start("abcabd");
    world.fail(consumer);
    world.fail(consumer);
    world.end_next(consumer, &Outcome::Handled);
    (0..3).for_each(|_| world.fail(consumer));
    assert_eq!(world.settled_report(consumer).failure_streak, 1);
}

#[test]
fn report_counts_the_messages_of_failing_and_declined_keys_and_names_the_oldest_other_one() {
    let mut world = World::default();
    let consumer = world.start("abaabcc");
    world.fail(consumer);
    world.end_next(consumer, &Outcome::Declined(100 * SECOND));
    let report = world.settled_report(consumer);
    assert_eq!(report.blocked, Some(BlockedMessages { count: 5, oldest_id: id(1) }));
    assert_eq!(report.queued_id, Some(id(6)));
}

#[test]
fn taken_handlers_are_reported_only_while_another_key_waits() {
    for (keys, is_reported) in [("abab", false), ("abc", true)] {
        let mut world = World::default();
        let consumer = world.start(keys);
        (0..2).for_each(|_| assert!(world.take(consumer, CallKind::Pull).is_some()));
        assert_eq!(count_taken_lines(&world.wait(consumer, 20 * SECOND)), usize::from(is_reported));
        let taken = world.settled_report(consumer).handlers_taken;
        assert_eq!(taken.map(|taken| (taken.count, taken.is_stuck)), is_reported.then_some((2, false)));

        assert_eq!(count_taken_lines(&world.wait(consumer, 10 * SECOND)), 0);
        let taken = world.settled_report(consumer).handlers_taken;
        assert_eq!(taken.is_some_and(|taken| taken.is_stuck), is_reported);
    }
}

#[test]
fn busy_handlers_are_not_reported_and_usual_jobs_are_not_stuck() {
    for (job_time, expected) in [(SECOND, None), (60 * SECOND, Some(false))] {
        let mut world = World::default();
        let consumer = world.start("abcdefgh");
        let mut stuck = None;
        for _ in 0..4 {
            let ticket = world.take(consumer, CallKind::Pull).unwrap();
            world.wait(consumer, job_time);
            stuck = world.settled_report(consumer).handlers_taken.map(|taken| taken.is_stuck);
            world.end(consumer, ticket, &Outcome::Handled);
        }
        assert_eq!(stuck, expected);
    }
}

#[test]
fn success_in_another_shard_ends_the_streak_of_an_idle_one() {
    let mut world = World { max_deliveries: Some(1), ..World::default() };
    let consumer = world.start("abcde");
    (0..5).for_each(|_| world.fail(consumer));
    world.wait(consumer, 300 * SECOND);
    let streaks = |world: &World| -> Vec<u64> {
        let reports = world.consumers[&consumer].reports.values();
        reports.map(|report| ShardReport::decode(report.as_bytes()).unwrap().failure_streak).collect()
    };
    assert_eq!(streaks(&world), [FULL_STREAK]);

    world.consumers.get_mut(&consumer).unwrap().read = 4;
    let shard = AssignedShard { shard_index: 1, fencing_token: None };
    world.handle(consumer, Event::ShardAssigned { shard, watermarks: &Watermarks::default() });
    world.end_next(consumer, &Outcome::Handled);
    world.wait(consumer, 2 * SECOND);
    assert!(streaks(&world).iter().all(|streak| *streak == 0));
}

#[test]
fn failed_batches_of_new_keys_are_an_outage() {
    for times_out in [false, true] {
        let mut world = World::default();
        let consumer = world.start(&String::from_iter(('a'..='z').chain('A'..='Z')));
        // The halves of the batches get turns too, but have no call of a single message yet.
        let mut full_batches = 0;
        while full_batches < OUTAGE_KEYS {
            let size = world.fail_batch(consumer, 8, times_out);
            assert!(size > 1);
            full_batches += usize::from(size == 8);
        }
        assert_eq!(world.settled_report(consumer).failure_streak, FULL_STREAK);
    }
}

#[test]
fn halves_of_a_failed_batch_do_not_count_again() {
    for times_out in [false, true] {
        let mut world = World::default();
        let consumer = world.start(&String::from_iter(('a'..='z').chain('A'..='F')));
        assert_eq!(world.fail_batch(consumer, 32, times_out), 32);
        (0..4).for_each(|_| assert!(world.fail_batch(consumer, 32, times_out) > 1));
        assert_eq!(world.settled_report(consumer).failure_streak, 1);
    }
}

#[test]
fn retries_that_wait_for_a_handler_are_not_reported() {
    let mut world = World::default();
    let consumer = world.start("abcd");
    world.fail(consumer);
    world.fail(consumer);
    (0..2).for_each(|_| assert!(world.take(consumer, CallKind::Pull).is_some()));
    world.wait(consumer, 60 * SECOND);
    assert_eq!(world.settled_report(consumer).handlers_taken, None);
}

#[test]
fn failure_is_known_before_the_next_report() {
    let mut world = World::default();
    let consumer = world.start("a");
    world.fail(consumer);

    let fixture = &world.consumers[&consumer];
    let session = *fixture.owners.keys().next().unwrap();
    let oldest = fixture.core.oldest_failure(session).map(|failed| failed.id);
    assert_eq!(oldest, Some(fixture.entry(1).position));
}
