//! Handlers whose work goes on after a cancellation, and after the end of the consumer's process.

use super::*;

/// One interruption, and a wait that is rounded up to 8 s.
const WAITING_FOR_REMOTE_WORK: &str = ":waiting-1-0-0-0-0-8";

fn start_call() -> (World, usize, Ticket) {
    let mut world = World { has_remote_handlers: true, ..World::default() };
    let consumer = world.start_with_keys("a");
    let ticket = world.take(consumer, CallKind::Handler).unwrap();
    (world, consumer, ticket)
}

fn cancels(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Cancel(..)))
}

#[test]
fn suspension_releases_the_shard_and_lets_the_call_retain_its_key() {
    for was_draining in [false, true] {
        let (mut world, consumer, ticket) = start_call();
        let obstacle = (!was_draining).then_some(Obstacle::Suspension);
        let mut actions = world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle });
        if was_draining {
            actions.extend(world.handle(consumer, Event::Suspended));
        }
        actions.extend(world.wait(consumer, 2 * SECOND));
        assert!(releases(&actions));

        actions.extend(world.handle(consumer, Event::Suspended));
        actions.extend(world.wait(consumer, 2 * SECOND));
        assert!(!cancels(&actions));
        assert!(world.consumers[&consumer].core.has_retained_keys());

        world.end(consumer, ticket, &Outcome::Handled);
        world.wait(consumer, SECOND);
        assert!(!world.consumers[&consumer].core.has_retained_keys());
    }
}

#[test]
fn call_retains_its_key_no_longer_than_a_short_rebalance_timeout() {
    let (mut world, consumer, ticket) = start_call();
    let membership =
        Membership { expires_at: 1_000 * SECOND, rebalance_timeout: 4 * SECOND, ..Membership::default() };
    world.handle(consumer, Event::MembershipChanged(membership));
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: Some(Obstacle::Suspension) });
    assert!(!cancels(&world.wait(consumer, 3 * SECOND)));
    assert!(world.consumers[&consumer].core.has_retained_keys());

    assert!(cancels(&world.wait(consumer, 3 * SECOND)));
    world.handle(consumer, Event::CancellationDelivered(ticket.call));
    world.wait(consumer, 3 * SECOND);
    assert!(!world.consumers[&consumer].core.has_retained_keys());
}

#[test]
fn ordinary_drain_waits_for_the_call() {
    let (mut world, consumer, _ticket) = start_call();
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });
    assert!(!releases(&world.wait(consumer, TIMEOUT - SECOND)));
}

#[test]
fn requested_stop_stores_the_rest_of_the_handler_timeout_as_a_wait() {
    let (mut world, consumer, _ticket) = start_call();
    world.wait(consumer, TIMEOUT - 7 * SECOND);
    world.handle(consumer, Event::StopRequested);
    assert_eq!(world.stored(consumer), [WAITING_FOR_REMOTE_WORK]);
}

#[test]
fn call_that_ends_during_a_stop_takes_the_wait_back() {
    let (mut world, consumer, ticket) = start_call();
    world.handle(consumer, Event::StopRequested);
    world.handle(consumer, Event::ShardRevoked { shard: 0, obstacle: None });
    world.end(consumer, ticket, &crashed());
    world.wait(consumer, SECOND);
    assert_eq!(world.stored(consumer), [WAITING_AFTER_ONE_STOP]);
}

#[test]
fn call_that_has_timed_out_leaves_a_wait_if_its_work_goes_on() {
    let (mut world, consumer, ticket) = start_call();
    world.wait(consumer, TIMEOUT);
    world.handle(consumer, Event::CancellationDelivered(ticket.call));
    let outcome = Outcome::Unfinished { error: "timed out".into(), remaining: 8 * SECOND, is_failure: false };
    world.end(consumer, ticket, &outcome);

    world.wait(consumer, 7 * SECOND);
    assert_eq!(world.take(consumer, CallKind::Handler), None);
    world.wait(consumer, 2 * SECOND);
    let retry = world.take(consumer, CallKind::Handler).or_else(|| world.take(consumer, CallKind::Handler));
    assert!(retry.is_some());
}

#[test]
fn requested_stop_stores_a_wait_for_a_call_that_has_timed_out() {
    let (mut world, consumer, _ticket) = start_call();
    world.wait(consumer, TIMEOUT + SECOND);
    world.handle(consumer, Event::StopRequested);
    let stored = world.stored(consumer);
    assert!(stored[0].starts_with(":waiting-1-0-0-0-0-"), "{stored:?}");
}

#[test]
fn report_says_why_a_key_waits_for_work_that_may_go_on() {
    let unfinished =
        Outcome::Unfinished { error: "stopped".into(), remaining: 8 * SECOND, is_failure: false };
    let cause = "the last attempt was interrupted, and its work may still be running";
    for (outcome, expected) in [(unfinished, Some(cause)), (Outcome::Declined(8 * SECOND), None)] {
        let (mut world, consumer, ticket) = start_call();
        world.end(consumer, ticket, &outcome);
        world.wait(consumer, 3 * SECOND);
        assert_eq!(world.report(consumer).keys[0].last_error.as_deref(), expected);
    }
}
