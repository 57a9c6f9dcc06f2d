//! Losses of writes that are too rare for the simulation's fixed seeds.

use super::requests::world_with_retained_message;
use super::*;

const FIRST_ID: EntryId = message_id(1);

fn first_message_pending_for(consumer: &str) -> Vec<PendingEntry> {
    vec![PendingEntry { id: FIRST_ID, consumer: consumer.to_owned(), idle: 300_000, count: 1 }]
}

pub(super) fn starts_over(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Report { notice: Notice::LostWrites, .. }))
}

#[test]
fn key_ends_with_its_newest_message_after_the_first_takeover_is_lost() {
    let mut world = World::default();
    let consumer = world.start_with_keys("aa");
    let first = world.take(consumer, CallKind::Handler).unwrap();
    world.end(consumer, first, &Outcome::Handled);
    world.wait(consumer, SECOND);

    // Redis loses every write, and a read whose reply the session never sees delivers both messages again.
    let fixture = world.consumers.get_mut(&consumer).unwrap();
    fixture.owners.clear();
    fixture.finished.clear();
    let row =
        |number| PendingEntry { id: message_id(number), consumer: OWN_NAME.to_owned(), idle: 0, count: 1 };
    fixture.pending = vec![row(1), row(2)];
    world.wait(consumer, 60 * SECOND);

    while let Some(ticket) = world.take(consumer, CallKind::Handler) {
        world.end(consumer, ticket, &Outcome::Handled);
        world.wait(consumer, SECOND);
    }
    assert_eq!(world.consumers[&consumer].acknowledged, [1, 1, 2]);
}

/// An acknowledgement can find the field missing before a read does.
#[test]
fn running_message_is_not_acknowledged_once_the_owner_field_is_missing() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    let ticket = world.take(consumer, CallKind::Handler).unwrap();

    world.consumers.get_mut(&consumer).unwrap().owners.clear();
    world.end(consumer, ticket, &Outcome::Handled);
    world.wait(consumer, SECOND);
    assert!(world.consumers[&consumer].acknowledged.is_empty());
}

#[test]
fn message_that_is_read_again_beside_its_overdue_call_is_handled_again() {
    let mut world = World::default();
    let consumer = world.start_with_keys("a");
    let overdue = world.time_out(consumer);
    world.handle(consumer, Event::CancellationDelivered(overdue.call));

    // Redis has lost the read. At first, the session only finds that the message is not pending.
    let fixture = world.consumers.get_mut(&consumer).unwrap();
    fixture.finished.values_mut().for_each(|finished| finished.extend([FIRST_ID]));
    world.wait(consumer, 5 * SECOND);
    let fixture = world.consumers.get_mut(&consumer).unwrap();
    fixture.read = 0;
    fixture.finished.clear();
    fixture.pending = first_message_pending_for(OWN_NAME);
    assert!(starts_over(&world.wait(consumer, 60 * SECOND)));

    world.end(consumer, overdue, &Outcome::Handled);
    world.wait(consumer, 60 * SECOND);
    assert!(world.take(consumer, CallKind::Handler).is_some());
}

/// The fetcher misses a retry that is parked, and the reporter one that has been loaded.
#[test]
fn key_does_not_pass_a_failed_message_whose_delivery_is_lost() {
    for failed_for in [Duration::ZERO, 5 * SECOND] {
        let mut world = World::default();
        let consumer = world.start_with_keys("aa");
        world.fail(consumer);
        world.wait(consumer, failed_for);

        world.consumers.get_mut(&consumer).unwrap().lost_delivery = Some(FIRST_ID);
        let actions = world.wait(consumer, 5 * SECOND);
        assert!(world.take(consumer, CallKind::Pull).is_none(), "{failed_for:?}");
        assert!(starts_over(&actions), "{failed_for:?}");
    }
}

#[test]
fn lost_delivery_is_noticed_although_a_late_read_has_repeated_it() {
    let mut world = World::default();
    let consumer = world.start_with_keys("aa");
    world.fail(consumer);
    let fixture = world.consumers.get_mut(&consumer).unwrap();
    fixture.lost_delivery = Some(FIRST_ID);
    fixture.is_late = |request| matches!(request, Request::Claim(_) | Request::CountPending);
    world.wait(consumer, 5 * SECOND);

    let fixture = world.consumers.get_mut(&consumer).unwrap();
    fixture.lost_delivery = None;
    fixture.events.extend(fixture.late_answers.drain(..));
    assert!(starts_over(&world.handle(consumer, Event::Tick)));
}

#[test]
fn key_does_not_pass_a_formerly_retained_message_whose_delivery_is_lost() {
    let mut world = world_with_retained_message();
    let consumer = world.start_with_keys("aa");
    world.wait(consumer, SECOND);

    let fixture = world.consumers.get_mut(&consumer).unwrap();
    fixture.retained = RetainedKeys::default();
    fixture.pending.clear();
    fixture.lost_delivery = Some(FIRST_ID);
    let actions = world.wait(consumer, 5 * SECOND);
    assert!(world.take(consumer, CallKind::Pull).is_none());
    assert!(starts_over(&actions));
}
