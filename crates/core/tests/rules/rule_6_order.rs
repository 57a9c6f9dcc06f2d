//! Protocol 6: whole procedures, step by step over all groups of a stream: in which order, repeated, interrupted.

use crate::support::drivers::{Driver, run_with_traffic};
use crate::support::streams::*;
use rsc_core::migration::stream::Action;
use rsc_protocol::resharding::{MigrationState, Retire};

const GROUPS: [&str; 2] = ["billing", "mail"];

/// A stream with records in every shard, and a migration recorded in all groups.
fn started(from: u32, to: u32, retire: Retire) -> (Stream, String) {
    let mut stream = Stream::new(from, &GROUPS);
    stream.traffic();
    let mut spec = stream.spec(to);
    spec.retire = retire;
    stream.prepare(&spec).unwrap();
    (stream, spec.resharding_id)
}

fn name(action: &Action) -> String {
    match action {
        Action::CheckDrained(_) => "prove".to_owned(),
        Action::Delete(_) => "delete".to_owned(),
        Action::Provision { group, .. } => format!("provision {}", group.consumer_group()),
        Action::Step { group, step, .. } => format!("{} {}", step.name(), group.consumer_group()),
    }
}

/// Everything that is done until it has settled, in its order.
fn all_actions(stream: &mut Stream) -> Vec<String> {
    let (mut driver, mut names) = (Driver::twice(), Vec::new());
    for _ in 0..200 {
        if let Some(next) = driver.step(stream).unwrap() {
            if next.is_settled() {
                return names;
            }
            stream.consume();
            stream.advance(10_000);
        } else {
            names.push(name(&driver.last_action.clone().unwrap()));
        }
    }
    panic!("it does not end: {names:?}");
}

#[test]
fn protocol_6_scale_out_prepares_provisions_activates_and_ends() {
    let (mut stream, id) = started(2, 4, Retire::Keep);
    assert_eq!(stream.states(&id), [Some(MigrationState::Preparing); 2]);
    assert_eq!((stream.counts(), stream.read_sets()), (vec![2; 2], vec![vec![0, 1]; 2]));
    let expected = [
        "provision billing",
        "provisioned billing",
        "provision mail",
        "provisioned mail",
        "activate billing",
        "activate mail",
        "finish billing",
        "finish mail",
    ];
    assert_eq!(all_actions(&mut stream), expected);
    assert_eq!(stream.states(&id), [Some(MigrationState::Deprecated); 2]);
    stream.assert_settled(4);
}

#[test]
fn protocol_6_scale_in_drains_before_anything_is_given_up() {
    let (mut stream, id) = started(4, 1, Retire::Keep);
    let actions = all_actions(&mut stream);
    let expected = [
        "provision billing",
        "provisioned billing",
        "provision mail",
        "provisioned mail",
        "activate billing",
        "activate mail",
        "begin-drain billing",
        "begin-drain mail",
        "prove",
        "retire billing",
        "retire mail",
        "prove",
        "finish billing",
        "finish mail",
    ];
    assert_eq!(actions, expected);
    assert_eq!(stream.states(&id), [Some(MigrationState::Deprecated); 2]);
    stream.assert_settled(1);
    assert_eq!(stream.shards.len(), 4, "the default keeps the keys");
}

#[test]
fn protocol_6_delete_is_recorded_everywhere_before_the_first_key_goes() {
    let (mut stream, _) = started(3, 2, Retire::Delete);
    let actions = all_actions(&mut stream);
    let at = |what: &str| actions.iter().position(|action| action == what).unwrap();
    assert!(at("begin-delete billing").max(at("begin-delete mail")) < at("delete"));
    assert!(at("delete") < at("finish billing").min(at("finish mail")));
    stream.assert_settled(2);
    assert!(!stream.shards.contains_key(&2));
}

#[test]
fn protocol_6_down_to_zero_and_back() {
    for retire in [Retire::Keep, Retire::Delete] {
        let (mut stream, _) = started(3, 0, retire);
        assert!(!run_with_traffic(&mut stream, &mut Driver::default(), 500));
        stream.assert_settled(0);
        assert_eq!(stream.shards.is_empty(), retire == Retire::Delete);
        stream.scale(2);
        stream.traffic();
        stream.settle();
        stream.assert_settled(2);
    }
}

#[test]
fn protocol_6_whoever_carries_on_needs_nothing_but_the_records() {
    for (from, to) in [(2, 4), (4, 1), (3, 0), (0, 3)] {
        for retire in [Retire::Keep, Retire::Delete] {
            let mut actions = 0;
            loop {
                let (mut stream, id) = started(from, to, retire);
                let in_progress = run_with_traffic(&mut stream, &mut Driver::default(), actions);
                // The process dies here; another one finds the records.
                run_with_traffic(&mut stream, &mut Driver::twice(), 500);
                assert_eq!(stream.states(&id), [Some(MigrationState::Deprecated); 2], "after {actions}");
                stream.assert_settled(to);
                if !in_progress {
                    break;
                }
                actions += 1;
            }
            assert!(actions >= 7, "{from} to {to} has more than {actions} points to die at");
        }
    }
}

#[test]
fn protocol_6_two_instances_at_once_do_no_harm() {
    for (from, to) in [(2, 4), (4, 1), (3, 0)] {
        for lead in 1..14 {
            let (mut stream, id) = started(from, to, Retire::Keep);
            let (mut one, mut other) = (Driver::default(), Driver::default());
            run_with_traffic(&mut stream, &mut one, lead);
            // From here on in turns, each with what it has decided from an older look.
            for _ in 0..60 {
                stream.traffic();
                for driver in [&mut other, &mut one] {
                    if let Ok(Some(_)) = driver.step(&mut stream) {
                        stream.consume();
                        stream.advance(3_000);
                    }
                }
            }
            run_with_traffic(&mut stream, &mut Driver::default(), 500);
            assert_eq!(stream.states(&id), [Some(MigrationState::Deprecated); 2]);
            stream.assert_settled(to);
        }
    }
}

#[test]
fn protocol_6_a_settled_stream_has_nothing_to_do() {
    let mut stream = Stream::new(3, &GROUPS);
    let versions = stream.versions();
    assert!(stream.drive().is_settled());
    assert!(Stream::new(3, &[]).drive().is_settled());
    let id = stream.scale(2);
    stream.settle();
    let versions_after = stream.versions();
    assert!(versions_after > versions);
    for _ in 0..3 {
        stream.advance(100_000);
        assert!(stream.drive().is_settled());
    }
    assert_eq!(stream.versions(), versions_after);
    assert_eq!(stream.states(&id), [Some(MigrationState::Deprecated); 2]);
}

#[test]
fn protocol_6_what_it_waits_for_is_said() {
    let (mut stream, _) = started(3, 2, Retire::Keep);
    let next = stream.drive();
    assert_eq!(next.wake_at, Some(stream.now.plus(ROUTING_WAIT)));
    assert!(next.waits_for.contains("former count"), "{}", next.waits_for);
    stream.advance(ROUTING_WAIT);
    let next = stream.drive();
    assert_eq!((next.waits_for.as_str(), next.wake_at), ("shard 2 is not proven empty", None));
    assert!(!next.is_settled());
    stream.consume();
    assert!(stream.drive().is_settled());
}
