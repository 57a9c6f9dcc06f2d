//! Eviction by an operator.

use rsc_group_core::{Command, Evicted, HoldCause, Reply, Termination};
use rsc_protocol::admin::MemberState;
use rsc_protocol::{ErrorCode, MetadataVersion, Status};

use crate::support::*;

fn evict(fixture: &mut Fixture, id: &str) -> Result<Evicted, ErrorCode> {
    match fixture.run(&[Command::Evict { member_id: id.to_owned() }]).pop() {
        Some(Reply::Evicted(evicted)) => Ok(evicted),
        Some(Reply::Rejected(error)) => {
            assert!(error.to_string().contains(id), "{error}");
            Err(error.code())
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn fences_member_and_holds_its_shards() {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    let lease_end = lease_end(&fixture, "p");
    let version = fixture.group().metadata_version;
    let evicted = evict(&mut fixture, "p").unwrap();
    assert_eq!((evicted.previous_state, evicted.state), (MemberState::Active, MemberState::Fenced));
    assert_eq!(evicted.held.len(), 2);
    let group = fixture.group();
    assert_eq!(group.members["p"].termination, Some(Termination::Evicted));
    assert!(group.metadata_version > version);
    assert_eq!(fixture.stats.last().unwrap().evictions, 1);
    let held: Vec<_> = group.holds.iter().map(|hold| (hold.cause, hold.until)).collect();
    assert_eq!(held, [(HoldCause::Evicted, lease_end); 2]);
    // p may still be reading, so m must wait.
    assert_eq!(
        (assigned(&m.heartbeat(&mut fixture)).len(), pending(&m.heartbeat(&mut fixture)).len()),
        (2, 2)
    );
    let fenced = p.heartbeat(&mut fixture);
    assert_eq!(fenced.status, Status::FencedMemberEpoch);
    fixture.now = lease_end;
    assert_eq!(assigned(&m.heartbeat(&mut fixture)).len(), 4);
}

#[test]
fn rejoin_lifts_holds() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    evict(&mut fixture, "p").unwrap();
    assert_eq!(p.heartbeat(&mut fixture).status, Status::FencedMemberEpoch);
    settle(&mut fixture, &mut [&mut p]);
    let group = fixture.group();
    assert_eq!((group.members["p"].state, group.holds.len()), (MemberState::Active, 0));
    assert_eq!(group.members["p"].termination, None);
}

#[test]
fn is_idempotent_and_rejects_unknown_member() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    evict(&mut fixture, "p").unwrap();
    let before = fixture.fields.clone();
    let again = evict(&mut fixture, "p").unwrap();
    assert_eq!((again.previous_state, again.state), (MemberState::Fenced, MemberState::Fenced));
    assert!(again.held.is_empty());
    assert_eq!(evict(&mut fixture, "q"), Err(ErrorCode::NotFound));
    assert_eq!(fixture.fields, before);
}

#[test]
fn rejected_during_correction() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    fixture
        .run(&[Command::LostWrites { observed_metadata_version: MetadataVersion(900), longest_lease_ms: 0 }]);
    assert_eq!(evict(&mut fixture, "p"), Err(ErrorCode::MetadataSyncInProgress));
    assert_eq!(fixture.group().members["p"].state, MemberState::Active);
}

#[test]
fn returning_member_does_not_regain_disputed_shards() {
    for waiting in ["a", "z"] {
        for heartbeats_between in [0, 1, 3] {
            for returns_as in ["p-1", "p-2"] {
                let mut fixture = Fixture::new(6);
                let (mut p, mut m) = (Client::new("p", "p-1"), Client::new(waiting, "m-1"));
                settle(&mut fixture, &mut [&mut p]);
                m.heartbeat(&mut fixture);
                let disputed = pending(&m.heartbeat(&mut fixture));
                assert_eq!(disputed.len(), 3);
                p.heartbeat_draining(&mut fixture);
                evict(&mut fixture, "p").unwrap();
                for _ in 0..heartbeats_between {
                    fixture.advance(3_000);
                    m.heartbeat(&mut fixture);
                }
                let mut p = match returns_as {
                    "p-1" => p,
                    other => Client::new("p", other),
                };
                // A different process cannot lift the holds, so wait for them to expire.
                for _ in 0..6 {
                    p.heartbeat(&mut fixture);
                    m.heartbeat(&mut fixture);
                    fixture.advance(3_000);
                }
                settle(&mut fixture, &mut [&mut p, &mut m]);
                let case = format!("{waiting}, {heartbeats_between} beats, {returns_as}");
                assert_eq!(m.owned, disputed, "{case}");
            }
        }
    }
}
