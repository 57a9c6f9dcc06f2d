//! Batching and key order (protocol: "Key order across resizes").

use rsc_client::state::{
    BatchOutcome, ProducerAction, ProducerEvent, ProducerSettings, ProducerState, RouteError, Submission,
};
use rsc_protocol::hash::shard_of;
use rsc_protocol::ordering::ShardLayout;

use super::{failed, fetched, replied, routing};
use crate::at;

const OLD: ShardLayout = ShardLayout { epoch: 10, shard_count: 2, previous_shard_count: 0 };
const NEW: ShardLayout = ShardLayout { epoch: 20, shard_count: 3, previous_shard_count: 2 };

/// A producer whose routing lease ends at second 30.
struct Fixture {
    producer: ProducerState,
    now: f64,
    /// The latest routing request.
    request: u64,
    failures: Vec<(u64, RouteError)>,
}

/// The shard, epoch and publish IDs of each batch.
type Sent = Vec<(u32, u64, Vec<u64>)>;

impl Fixture {
    fn new(layout: ShardLayout, fenced: bool) -> Self {
        let producer =
            ProducerState::new(ProducerSettings { publish_timeout: at(5.0), ..ProducerSettings::default() });
        let mut fixture = Fixture { producer, now: 0.0, request: 0, failures: Vec::new() };
        fixture.handle(ProducerEvent::Tick);
        fixture.respond(layout, fenced);
        fixture.now = 1.0;
        fixture
    }

    fn handle(&mut self, event: ProducerEvent) -> Sent {
        let actions = self.producer.handle(at(self.now), event);
        self.request = fetched(&actions).unwrap_or(self.request);
        self.failures.extend(failed(&actions));
        let batch = |action| match action {
            ProducerAction::Send(batch) => Some((batch.shard, batch.layout.epoch, batch.publish_ids)),
            _ => None,
        };
        actions.into_iter().filter_map(batch).collect()
    }

    fn tick(&mut self, now: f64) -> Sent {
        self.now = now;
        self.handle(ProducerEvent::Tick)
    }

    fn respond(&mut self, layout: ShardLayout, fenced: bool) -> Sent {
        let mut event = routing(self.request, layout.shard_count, self.request, "a");
        if let ProducerEvent::Routing { routing, .. } = &mut event {
            routing.layout = layout;
            routing.fenced = fenced;
        }
        self.handle(event)
    }

    /// Publishes a key that belongs to shard `old` of two and shard `new` of three.
    fn publish(&mut self, publish_id: u64, old: u32, new: u32) -> Sent {
        self.handle(ProducerEvent::Publish(vec![message(publish_id, old, new)]))
    }

    fn reply(&mut self, shard: u32, unsent: &[u64], outcome: BatchOutcome) -> Sent {
        self.handle(replied(shard, unsent, outcome))
    }

    fn done(&mut self, shard: u32) -> Sent {
        self.reply(shard, &[], BatchOutcome::Done)
    }

    /// Has shard 0 reject message 1, whose key stays in that shard, and accept it with `NEW`.
    fn adopt(&mut self) {
        assert_eq!(self.publish(1, 0, 0), [(0, 10, vec![1])]);
        assert_eq!(self.reply(0, &[1], BatchOutcome::Fenced(NEW)), [(0, 20, vec![1])]);
        assert_eq!(self.done(0), []);
    }
}

fn message(publish_id: u64, old: u32, new: u32) -> Submission {
    let matches = |key: &Vec<u8>| shard_of(key, 2) == Some(old) && shard_of(key, 3) == Some(new);
    let key = (0..1_000).map(|number| format!("key-{number}").into_bytes()).find(matches);
    Submission { publish_id, key: key.expect("some key matches"), size: 1 }
}

#[test]
fn batches_messages_behind_the_batch_in_flight() {
    let mut fixture = Fixture::new(OLD, true);
    assert_eq!(fixture.publish(1, 0, 0), [(0, 10, vec![1])]);
    assert_eq!(fixture.publish(2, 0, 0), []);
    assert_eq!(fixture.publish(3, 1, 0), [(1, 10, vec![3])], "another shard does not wait");
    assert_eq!(fixture.publish(4, 0, 1), []);
    assert_eq!(fixture.done(0), [(0, 10, vec![2, 4])]);
}

#[test]
fn limits_batches_by_count_and_size() {
    let mut fixture = Fixture::new(OLD, true);
    let sizes = [1; 1_001].into_iter().chain([2 << 20, 600_000, 400_000, 100_000]);
    let template = message(0, 0, 0);
    let messages =
        (1..).zip(sizes).map(|(publish_id, size)| Submission { publish_id, size, ..template.clone() });
    let mut sent = fixture.handle(ProducerEvent::Publish(messages.collect()));
    for expected in [1_000, 1, 1, 2, 1] {
        assert_eq!(sent[0].2.len(), expected);
        sent = fixture.done(0);
    }
    assert_eq!(sent, []);
}

#[test]
fn retries_unsent_messages_before_newer_ones() {
    let mut fixture = Fixture::new(OLD, true);
    fixture.handle(ProducerEvent::Publish(vec![message(1, 0, 0), message(2, 0, 0)]));
    fixture.publish(3, 0, 0);
    assert_eq!(fixture.reply(0, &[2], BatchOutcome::Retry), []);
    assert_eq!(fixture.publish(4, 0, 0), []);
    assert!(fixture.producer.next_wakeup() <= at(1.03));
    assert_eq!(fixture.tick(1.03), [(0, 10, vec![2, 3, 4])]);
    assert_eq!(fixture.reply(0, &[], BatchOutcome::Failed), [], "an unknown outcome is not resent");
}

#[test]
fn newer_messages_wait_behind_a_missing_stream() {
    let mut fixture = Fixture::new(OLD, true);
    fixture.publish(1, 0, 0);
    assert_eq!(fixture.reply(0, &[1], BatchOutcome::NoStream), []);
    assert_eq!(fixture.publish(2, 0, 0), []);
    assert_eq!(fixture.respond(OLD, true), [(0, 10, vec![1, 2])]);
    fixture.reply(0, &[1, 2], BatchOutcome::NoStream);
    assert_eq!(fixture.failures, [(1, RouteError::StreamMissing(0))], "each message is retried once");
}

#[test]
fn each_message_has_its_own_deadline() {
    let mut fixture = Fixture::new(OLD, true);
    fixture.publish(1, 0, 0);
    fixture.tick(3.0);
    fixture.publish(2, 0, 0);
    fixture.tick(5.995);
    fixture.reply(0, &[1], BatchOutcome::Retry);
    assert_eq!(fixture.producer.next_wakeup(), at(6.0));
    assert_eq!(fixture.tick(6.1), [(0, 10, vec![2])]);
    assert_eq!(fixture.failures, [(1, RouteError::ShardUnavailable(0))]);
}

#[test]
fn adopts_rejection_without_extending_lease() {
    let mut fixture = Fixture::new(OLD, true);
    fixture.adopt();
    assert_eq!(fixture.request, 2, "refreshes the routing");
    fixture.handle(ProducerEvent::Failed { request: 2, retry_after: None });
    fixture.tick(29.9);
    assert_eq!(fixture.producer.shard_count(at(29.9)), Some(3));
    assert_eq!(fixture.publish(2, 1, 1), [(1, 20, vec![2])]);
    fixture.tick(30.0);
    assert_eq!(fixture.publish(3, 0, 0), []);
    fixture.tick(32.0);
    assert_eq!(fixture.failures, [(3, RouteError::RoutingUnavailable)]);
}

#[test]
fn only_a_later_request_replaces_adopted_layout_with_older_one() {
    for is_unchanged in [false, true] {
        let respond = |fixture: &mut Fixture| match is_unchanged {
            true => fixture.handle(ProducerEvent::Unchanged { request: fixture.request }),
            false => fixture.respond(OLD, true),
        };
        let mut fixture = Fixture::new(OLD, true);
        fixture.tick(15.0);
        fixture.adopt();
        fixture.now = 15.5;
        respond(&mut fixture);
        assert_eq!(fixture.request, 3, "requests routing again");
        assert_eq!(fixture.publish(2, 1, 2), [(1, 20, vec![])], "`fenced` belongs to the old layout");
        assert_eq!(respond(&mut fixture), []);
        assert_eq!(fixture.done(1), [(1, 10, vec![2])]);
    }
}

#[test]
fn waits_for_a_shard_that_is_not_created() {
    let mut fixture = Fixture::new(NEW, true);
    assert_eq!(fixture.publish(1, 1, 2), [(2, 20, vec![1])]);
    for now in [2.0, 3.0, 4.0] {
        let request = fixture.request;
        assert_eq!(fixture.reply(2, &[1], BatchOutcome::NotCreated), []);
        assert_eq!(fixture.request, request + 1, "the routing may have changed");
        assert_eq!(fixture.respond(NEW, true), []);
        assert_eq!(fixture.tick(now), [(2, 20, vec![1])]);
    }
    fixture.reply(2, &[1], BatchOutcome::NotCreated);
    fixture.tick(6.0);
    assert_eq!(fixture.failures, [(1, RouteError::ShardUnavailable(2))]);
}

#[test]
fn checks_the_last_shard_of_a_key_before_using_an_older_layout() {
    let mut fixture = Fixture::new(NEW, true);
    assert_eq!(fixture.publish(1, 1, 0), [(0, 20, vec![1])]);
    fixture.done(0);
    fixture.tick(16.0);
    fixture.respond(OLD, true);
    assert_eq!(fixture.publish(2, 1, 0), [(0, 10, vec![])]);
    assert_eq!(fixture.reply(0, &[], BatchOutcome::Fenced(NEW)), [(1, 20, vec![])]);
    assert_eq!(fixture.done(1), [(0, 20, vec![2])], "the message follows its predecessor");
}

#[test]
fn raises_previous_shard_once_before_moving_key() {
    let mut fixture = Fixture::new(NEW, false);
    assert_eq!(fixture.publish(1, 0, 2), [(0, 20, vec![])]);
    assert_eq!(fixture.publish(2, 0, 2), []);
    assert_eq!(fixture.publish(3, 1, 1), [(1, 20, vec![3])], "this key does not move");
    assert_eq!(fixture.done(0), [(2, 20, vec![1, 2])]);
    fixture.done(2);
    assert_eq!(fixture.publish(4, 0, 2), [(2, 20, vec![4])]);
}

#[test]
fn raises_first_shard_without_previous_shards() {
    let mut fixture = Fixture::new(ShardLayout { previous_shard_count: 0, ..NEW }, false);
    assert_eq!(fixture.publish(1, 1, 2), [(0, 20, vec![])]);
    assert_eq!(fixture.done(0), [(2, 20, vec![1])]);
}

#[test]
fn skips_raise_if_fenced() {
    assert_eq!(Fixture::new(NEW, true).publish(1, 0, 2), [(2, 20, vec![1])]);
    let mut fixture = Fixture::new(NEW, false);
    fixture.tick(15.0);
    fixture.publish(1, 0, 2);
    assert_eq!(fixture.respond(NEW, true), [(2, 20, vec![1])]);
}

#[test]
fn failed_raise_affects_only_keys_from_that_shard() {
    let mut fixture = Fixture::new(NEW, false);
    fixture.publish(1, 0, 2);
    assert_eq!(fixture.reply(0, &[], BatchOutcome::Retry), []);
    assert_eq!(fixture.publish(2, 1, 2), [(1, 20, vec![])]);
    assert_eq!(fixture.done(1), [(2, 20, vec![2])]);
    assert_eq!(fixture.tick(1.1), [(0, 20, vec![])]);
    assert_eq!(fixture.reply(0, &[], BatchOutcome::Failed), []);
    assert_eq!(fixture.failures, [(1, RouteError::ShardUnavailable(0))]);
}

#[test]
fn adopts_layout_from_raise_and_raises_again() {
    let mut fixture = Fixture::new(NEW, false);
    fixture.publish(1, 1, 2);
    fixture.done(1);
    fixture.done(2);
    fixture.publish(2, 0, 1);
    let back = ShardLayout { epoch: 21, shard_count: 2, previous_shard_count: 3 };
    assert_eq!(fixture.reply(0, &[], BatchOutcome::Fenced(back)), [(1, 21, vec![])]);
    assert_eq!(fixture.done(1), [(0, 21, vec![2])]);
}

#[test]
fn settles_all_batches_before_switching_and_resends_first() {
    let mut fixture = Fixture::new(OLD, true);
    fixture.publish(1, 1, 1);
    fixture.publish(2, 0, 0);
    assert_eq!(fixture.reply(0, &[2], BatchOutcome::Fenced(NEW)), []);
    assert_eq!(fixture.publish(3, 1, 1), []);
    assert_eq!(fixture.publish(4, 0, 0), []);
    assert_eq!(fixture.reply(1, &[1], BatchOutcome::Fenced(NEW)), [(0, 20, vec![2, 4]), (1, 20, vec![1, 3])]);
}

#[test]
fn fails_after_adopting_layout_without_shards() {
    let mut fixture = Fixture::new(OLD, true);
    fixture.publish(1, 0, 0);
    assert_eq!(fixture.reply(0, &[1], BatchOutcome::Fenced(ShardLayout { shard_count: 0, ..NEW })), []);
    assert_eq!(fixture.failures, [(1, RouteError::NoShards)]);
}

#[test]
fn close_sends_queued_messages_but_does_not_retry() {
    let mut fixture = Fixture::new(OLD, true);
    fixture.publish(1, 0, 0);
    fixture.publish(2, 0, 0);
    fixture.handle(ProducerEvent::Close);
    assert_eq!(fixture.done(0), [(0, 10, vec![2])]);
    fixture.reply(0, &[2], BatchOutcome::Retry);
    assert_eq!(fixture.failures, [(2, RouteError::ShardUnavailable(0))]);
}
