//! No client can keep a group in correction.

use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, MetadataVersion};

use crate::support::lost_writes::*;
use crate::support::*;

const DURATION_SECS: i64 = 300;

/// The longest periods with and without a correction, in leases.
struct Periods {
    correcting: f64,
    normal: f64,
}

/// Calls `misbehave` with a counter every `interval_secs`, while two members heartbeat normally.
fn observe(interval_secs: i64, mut misbehave: impl FnMut(&mut Fixture, u64)) -> Periods {
    let (mut fixture, mut p, mut m) = two_members();
    let mut samples = Vec::new();
    for second in 0..DURATION_SECS {
        if second % interval_secs == 0 {
            misbehave(&mut fixture, second.unsigned_abs());
        }
        p.heartbeat(&mut fixture);
        m.heartbeat(&mut fixture);
        samples.push(is_correcting(&fixture));
        fixture.advance(1_000);
    }
    let longest = |correcting: bool| {
        let secs = samples.split(|sample| *sample != correcting).map(<[bool]>::len).max().unwrap();
        secs as f64 * 1_000.0 / LEASE as f64
    };
    Periods { correcting: longest(true), normal: longest(false) }
}

fn divergent_report(fixture: &mut Fixture, id: &str, instance: &str, sequence: u64) -> HeartbeatRequest {
    let request = fixture.request(id).epoch(HeartbeatEpoch(900)).version(MetadataVersion(5_000));
    request.owned(&[0]).instance(instance, sequence)
}

#[test]
fn repeated_corrections_do_not_prevent_a_forced_deletion() {
    let (mut fixture, _, _) = two_members();
    let delete = |fixture: &Fixture, force| {
        rsc_group_core::lifecycle::delete(
            &fixture.group(),
            &rsc_group_core::StoreVersion::default(),
            fixture.now,
            force,
        )
    };
    for instance in ["first", "second"] {
        fixture.advance(1_000);
        let request = divergent_report(&mut fixture, "unknown", instance, 1).owned(&[]);
        fixture.send(request);
    }
    assert!(is_correcting(&fixture) && delete(&fixture, false).is_err());
    assert_eq!(delete(&fixture, true).unwrap().reading_until, fixture.now.plus(LEASE));
}

#[test]
fn member_that_alternates_between_divergent_and_synchronised() {
    let mut faulty = Client::new("faulty", "f-1");
    let periods = observe(1, |fixture, count| {
        if count % 3 == 2 {
            faulty.version = MetadataVersion(5_000);
        }
        faulty.heartbeat(fixture);
    });
    assert!(periods.correcting <= 5.0, "{}", periods.correcting);
    assert!(periods.normal >= 1.0, "{}", periods.normal);
}

#[test]
fn non_members_cannot_use_up_the_budget_of_members() {
    let (mut fixture, mut p, mut m) = two_members();
    for count in 0..7 {
        let request = divergent_report(&mut fixture, "unknown", &count.to_string(), 1);
        fixture.send(request);
        heartbeat_for(&mut fixture, 9_000, &mut [&mut p, &mut m]);
    }
    let before = corrections_started(&fixture);
    p.version += 1;
    p.heartbeat(&mut fixture);
    assert_eq!(corrections_started(&fixture), before + 1);
}

#[test]
fn restart_after_clock_jump_leaves_budget() {
    let (mut fixture, mut p, mut m) = in_correction();
    fixture.may_expire = false;
    fixture.advance(100 * LEASE);
    for client in [&mut p, &mut m] {
        let before = corrections_started(&fixture);
        client.version += 1;
        client.heartbeat(&mut fixture);
        assert_eq!(corrections_started(&fixture), before + 1);
    }
}

mod exhaustive {
    use super::*;

    #[test]
    fn non_member_with_changing_instance_id() {
        for (id, interval_secs) in [("unknown", 10), ("unknown", 14), ("unknown", 1), ("p", 10)] {
            let periods = observe(interval_secs, |fixture, count| {
                let request = divergent_report(fixture, id, &count.to_string(), 1);
                fixture.send(request);
            });
            assert!(periods.correcting <= 3.0, "{id} every {interval_secs} s: {}", periods.correcting);
            assert!(periods.normal >= 1.0, "{id} every {interval_secs} s: {}", periods.normal);
        }
    }

    #[test]
    fn new_members_that_join_and_then_report_shards() {
        let periods = observe(5, |fixture, count| {
            let id = format!("faulty-{count}");
            let join = fixture.request(&id).instance("f-1", 1);
            fixture.send(join);
            let request = divergent_report(fixture, &id, "f-1", 2);
            fixture.send(request);
        });
        assert!(periods.correcting <= 8.0, "{}", periods.correcting);
        assert!(periods.normal >= 1.0, "{}", periods.normal);
    }
}
