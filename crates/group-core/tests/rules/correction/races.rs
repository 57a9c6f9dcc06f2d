//! Interleavings that could stall a correction or give a shard two readers.

use crate::support::lost_writes::*;
use crate::support::*;
use rsc_group_core::{HoldCause, RawFields};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::{HeartbeatEpoch, MetadataVersion, Status};

#[test]
fn superseded_incarnation_is_never_synchronised() {
    let (mut fixture, mut zombie, mut m) = two_members();
    let mut living = Client::with_token("p", "p-2");
    living.heartbeat(&mut fixture);
    living.heartbeat(&mut fixture);
    detect_loss(&mut fixture);
    for ahead in [0, 5] {
        zombie.version = fixture.group().metadata_version + ahead;
        let response = zombie.heartbeat_losing_response(&mut fixture);
        assert_eq!(response.status, Status::FencedMemberEpoch, "never SYNC_METADATA");
        assert_eq!(response.member_epoch, HeartbeatEpoch::JOIN, "it must not learn its successor's epoch");
        assert_eq!(response.assignment_lease_ms, 0);
    }
    assert_ne!(living.heartbeat(&mut fixture).status, Status::FencedMemberEpoch);
    m.heartbeat(&mut fixture);
    assert_eq!(fixture.group().members["p"].instance_id.as_deref(), Some("p-2"));
}

#[test]
fn report_of_own_target_does_not_block_correction() {
    let (mut fixture, mut p) = lost_grant();
    // p reports 2 and 3, which are free and in its target.
    p.heartbeat(&mut fixture);
    assert_eq!(p.owned, [0, 1, 2, 3]);
    assert_eq!(fixture.group().holds, [], "a hold would keep the correction open forever");
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p]);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert_eq!(fixture.group().state, GroupState::Stable);
}

#[test]
fn concurrent_releases_do_not_prevent_synchronisation() {
    // Each of twelve members must release one shard, and each release bumps the version.
    let mut fixture = Fixture::new(24);
    let mut clients: Vec<Client> =
        (0..12).map(|i| Client::with_token(&format!("m{i:02}"), &format!("i-{i}"))).collect();
    settle(&mut fixture, &mut clients.iter_mut().collect::<Vec<_>>());
    for i in 0..12 {
        let mut joiner = Client::with_token(&format!("n{i:02}"), &format!("j-{i}"));
        joiner.heartbeat(&mut fixture);
    }
    detect_loss(&mut fixture);
    let version = fixture.group().metadata_version;
    for client in &mut clients {
        assert_eq!(
            client.heartbeat_draining(&mut fixture).status,
            Status::SyncMetadata,
            "others have joined"
        );
        assert_eq!(client.draining.len(), 1);
    }
    assert_eq!(fixture.group().metadata_version, version);
    // The first release makes every other member's version outdated.
    fixture.advance(3_000);
    for client in &mut clients {
        assert_eq!(
            client.heartbeat(&mut fixture).status,
            Status::RevokePending,
            "{} has synchronised",
            client.id
        );
    }
    let group = fixture.group();
    assert_eq!(group.metadata_version, version + 12);
    assert!(clients.iter().all(|client| group.members[&client.id].current.len() == 1));
}

#[test]
fn broken_client_starts_only_one_correction() {
    // Cases: a huge version, a version always one ahead, a wrong token, an unissued epoch.
    for kind in 0..4 {
        let (mut fixture, mut p, mut m) = two_members();
        let mut corrections_finished = 0;
        let mut was_active = false;
        let end = fixture.now.plus(5 * REBALANCE);
        let mut last_active_at = fixture.now;
        while fixture.now < end {
            let mut request = m.request(&mut fixture);
            if m.epoch > HeartbeatEpoch::JOIN {
                match kind {
                    0 => request.metadata_version = MetadataVersion(1 << 50),
                    1 => request.metadata_version = fixture.group().metadata_version + 1,
                    2 => request.metadata_token = Some("wrong-token".to_owned()),
                    _ => request.member_epoch += 7,
                }
                request.metadata_version = request.metadata_version.max(fixture.group().metadata_version);
            }
            let response = fixture.send(request);
            m.apply(&response);
            p.heartbeat(&mut fixture);
            let is_active = is_correcting(&fixture);
            corrections_finished += u32::from(was_active && !is_active);
            if is_active {
                last_active_at = fixture.now;
            }
            was_active = is_active;
            fixture.advance(3_000);
        }
        assert_eq!(corrections_started(&fixture), 1, "kind {kind}");
        assert_eq!((corrections_finished, was_active), (1, false), "kind {kind}");
        assert!(last_active_at.since(end) <= -3 * REBALANCE, "kind {kind}: the correction must end early");
        assert!(fixture.group().members["p"].is_live());
    }
}

#[test]
fn second_loss_restarts_restored_correction() {
    // After the first loss, all members synchronise and the grace period nearly ends.
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    let first_correction = fixture.checkpoint();
    let started_at = correction(&fixture).requested_at;
    heartbeat_until(&mut fixture, started_at.plus(LEASE - 1_000), &mut [&mut p, &mut m]);
    let second = fixture.checkpoint();
    // The correction ends and p takes over from m. Redis then reverts to a state during the
    // correction.
    heartbeat_until(&mut fixture, started_at.plus(LEASE), &mut [&mut p, &mut m]);
    let leave = fixture
        .request("m")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(m.version)
        .revoked(&m.owned)
        .instance("m-1", 9_000);
    fixture.send(leave);
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p]);
    assert_eq!(p.owned, [0, 1, 2, 3]);
    for checkpoint in [second, first_correction + 1] {
        let (mut fixture, mut p) = (fixture.clone(), p.clone());
        fixture.lose_writes_since(checkpoint);
        fixture.may_expire = false;
        assert!(is_correcting(&fixture) && fixture.now > correction(&fixture).requested_at.plus(LEASE));
        let mut q = Client::with_token("q", "q-1");
        p.heartbeat_losing_response(&mut fixture);
        assert_eq!(correction(&fixture).requested_at, fixture.now, "the grace period restarts");
        assert!(is_on_hold(&fixture, 2) && is_on_hold(&fixture, 3), "p's reports are held again");
        let end = fixture.now.plus(LEASE);
        while fixture.now < end {
            assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::SyncMetadata);
            let response = q.heartbeat(&mut fixture);
            assert!(assigned(&response).is_empty(), "{:?}", response.status);
            assert!(!has_synchronised(&fixture, "p"));
            fixture.advance(1_000);
        }
    }
}

#[test]
fn second_loss_detected_by_coordinator_restarts_grace_period() {
    let (mut fixture, mut p, mut m) = in_correction();
    heartbeat_for(&mut fixture, LEASE - 1_000, &mut [&mut p, &mut m]);
    assert!(has_synchronised(&fixture, "p"));
    detect_loss(&mut fixture);
    assert_eq!(
        (correction(&fixture).requested_at, correction(&fixture).acknowledged_members.len()),
        (fixture.now, 0)
    );
    assert!(!has_synchronised(&fixture, "p"));
    fixture.advance(LEASE - 1);
    fixture.tick();
    assert!(is_correcting(&fixture));
    assert_eq!(fixture.group().live_members().count(), 2, "no member expires in the new grace period");
}

#[test]
fn held_report_never_becomes_ownership() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    m.heartbeat(&mut fixture);
    // p has synchronised but keeps reporting m's shards 2 and 3.
    for _ in 0..3 {
        p.draining.clear();
        p.owned = vec![0, 1, 2, 3];
        p.heartbeat_losing_response(&mut fixture);
        let group = fixture.group();
        assert_eq!(group.members["p"].current, [0, 1].into());
        assert_eq!(group.members["m"].ownership(), [2, 3].into());
        assert_eq!(group.validate(), []);
        m.heartbeat(&mut fixture);
        fixture.advance(1_000);
    }
    // m releases 3. It is on hold for p, so neither member may own it.
    m.owned = vec![2];
    m.heartbeat(&mut fixture);
    assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::RevokePending);
    let group = fixture.group();
    assert_eq!(group.members["p"].current, [0, 1].into());
    assert!(!group.owners().contains_key(&3));
}

#[test]
fn token_detects_reused_version() {
    // Redis loses a version that p received, then reaches the same number again.
    let (mut fixture, mut p, mut m) = two_members();
    let checkpoint = fixture.checkpoint();
    let leave = fixture
        .request("m")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(m.version)
        .revoked(&m.owned)
        .instance("m-1", 9_000);
    fixture.send(leave);
    p.heartbeat(&mut fixture);
    assert_eq!(p.owned, [0, 1, 2, 3]);
    fixture.lose_writes_since(checkpoint);
    fixture.may_expire = false;
    // Joins bump the version before the loss is detected.
    let mut q = Client::with_token("q", "q-1");
    while fixture.group().metadata_version < p.version {
        q.id = format!("q{}", fixture.group().metadata_version);
        q.epoch = HeartbeatEpoch::JOIN;
        q.heartbeat(&mut fixture);
    }
    assert_eq!(fixture.group().metadata_version, p.version);
    assert_ne!(fixture.group().metadata_token, p.token);
    let response = p.heartbeat(&mut fixture);
    assert_eq!((response.status, corrections_started(&fixture)), (Status::SyncMetadata, 1));
    assert!(is_on_hold(&fixture, 2) && is_on_hold(&fixture, 3));
    assert_eq!(fixture.group().members["m"].ownership(), [2, 3].into());
    m.heartbeat(&mut fixture);
}

#[test]
fn ownership_check_catches_reused_version_without_token() {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::without_instance("p"), Client::without_instance("m"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    let checkpoint = fixture.checkpoint();
    let leave = fixture.request("m").epoch(HeartbeatEpoch::LEAVE).version(m.version).revoked(&m.owned);
    fixture.send(leave);
    p.heartbeat(&mut fixture);
    assert_eq!(p.owned, [0, 1, 2, 3]);
    fixture.lose_writes_since(checkpoint);
    for number in 0.. {
        if fixture.group().metadata_version >= p.version {
            break;
        }
        Client::without_instance(&format!("q{number}")).heartbeat(&mut fixture);
    }
    // Make the epochs match too.
    p.epoch = HeartbeatEpoch::from(fixture.group().members["p"].lease.member_epoch);
    assert_eq!(fixture.group().metadata_version, p.version);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::FencedMemberEpoch);
    let group = fixture.group();
    let held: Vec<u32> = group.holds.iter().map(|hold| hold.shard_index).collect();
    assert_eq!(held, [0, 1, 2, 3]);
    assert!(group.holds.iter().all(|hold| hold.cause == HoldCause::OwnershipViolation));
}

#[test]
fn lost_renewals_do_not_expire_members() {
    let (mut fixture, mut p, mut m) = two_members();
    let checkpoint = fixture.checkpoint();
    heartbeat_for(&mut fixture, 4 * LEASE, &mut [&mut p, &mut m]);
    fixture.lose_writes_since(checkpoint);
    assert!(lease_end(&fixture, "p") < fixture.now && lease_end(&fixture, "m") < fixture.now);
    // The coordinator detects the loss and suspends expiry.
    fixture.may_expire = false;
    detect_loss(&mut fixture);
    fixture.may_expire = true;
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    assert_eq!(fixture.group().state, GroupState::Stable);
    assert_eq!((&p.owned[..], &m.owned[..]), (&[0, 1][..], &[2, 3][..]), "assignments are unchanged");
    assert!(fixture.stats.iter().all(|counts| counts.leases_expired == 0));
}

#[test]
fn clock_jump_keeps_correction_active() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    m.heartbeat(&mut fixture);
    // Redis time jumps by an hour, past all stored holds and leases.
    fixture.advance(3_600_000);
    fixture.may_grant = false;
    fixture.may_expire = false;
    let mut q = Client::with_token("q", "q-1");
    for _ in 0..5 {
        assert!(assigned(&q.heartbeat(&mut fixture)).is_empty());
        p.heartbeat_draining(&mut fixture);
        m.heartbeat(&mut fixture);
        assert!(is_correcting(&fixture), "the jump must not end the correction");
        fixture.advance(3_000);
    }
    fixture.may_grant = true;
    fixture.may_expire = true;
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p, &mut m, &mut q]);
    settle(&mut fixture, &mut [&mut p, &mut m, &mut q]);
    assert!(!is_correcting(&fixture));
}

#[test]
fn recovers_from_dump_with_different_members() {
    // The dump contains x and y, which p and m replaced long ago.
    let mut fixture = Fixture::new(4);
    let (mut x, mut y) = (Client::with_token("x", "x-1"), Client::with_token("y", "y-1"));
    settle(&mut fixture, &mut [&mut x, &mut y]);
    let dump: RawFields = fixture.fields.clone();
    fixture.advance(2 * LEASE);
    let (mut p, mut m) = (Client::with_token("p", "p-1"), Client::with_token("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    assert_eq!(p.owned.len() + m.owned.len(), 4);
    fixture.fields = dump;
    fixture.may_expire = false;
    // A new instance first learns of the loss from an unknown member.
    let (reading, since) = (p.owned.clone(), fixture.now);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::UnknownMemberId);
    assert_eq!(
        m.heartbeat_losing_response(&mut fixture).status,
        Status::UnknownMemberId,
        "m loses this response and keeps reading"
    );
    assert!((0..4).all(|shard| is_on_hold(&fixture, shard)), "{reading:?}");
    while fixture.now.since(since) < LEASE {
        let response = p.heartbeat(&mut fixture);
        assert!(assigned(&response).is_empty(), "while m may be reading");
        fixture.advance(3_000);
    }
    fixture.may_expire = true;
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p]);
    assert_eq!(fixture.group().members["x"].state, MemberState::Expired);
    m.check_lease(fixture.now.plus(LEASE));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    assert_eq!((p.owned.len(), m.owned.len()), (2, 2));
}

#[test]
fn successor_without_instance_does_not_lift_holds() {
    // p reads shards from a lost grant and is then superseded. Neither process has an instance id.
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::without_instance("p"), Client::without_instance("m"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    let checkpoint = fixture.checkpoint();
    let leave = fixture.request("m").epoch(HeartbeatEpoch::LEAVE).version(m.version).revoked(&m.owned);
    fixture.send(leave);
    settle(&mut fixture, &mut [&mut p]);
    fixture.lose_writes_since(checkpoint);
    // p keeps reporting beyond the grace period.
    let started = fixture.now;
    while fixture.now < started.plus(2 * LEASE) {
        p.heartbeat_losing_response(&mut fixture);
        m.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    let reads_until = lease_end(&fixture, "p");
    let mut second = Client::without_instance("p");
    second.heartbeat(&mut fixture);
    m.owned.clear();
    while fixture.now < reads_until {
        for client in [&mut second, &mut m] {
            let response = client.heartbeat(&mut fixture);
            assert!(assigned(&response).iter().all(|shard| ![2, 3].contains(shard)), "p may be reading it");
        }
        fixture.advance(1_000);
    }
    settle(&mut fixture, &mut [&mut second, &mut m]);
}

/// A client that keeps reporting higher versions must not start one correction per retention
/// period.
#[test]
fn live_initiator_outlasts_retention() {
    let mut fixture = Fixture::new(4);
    let mut broken = Client::new("broken", "broken-1");
    let mut other = Client::new("m", "m-1");
    settle(&mut fixture, &mut [&mut broken, &mut other]);
    let mut started = 0;
    let until = fixture.now.plus(2 * RETENTION);
    while fixture.now < until {
        let request = broken.request(&mut fixture);
        let version = request.metadata_version + 1_000;
        let request =
            if request.member_epoch == HeartbeatEpoch::JOIN { request } else { request.version(version) };
        let response = fixture.send(request);
        started += fixture.last.as_ref().map_or(0, |decision| decision.stats.corrections_started);
        match response.status {
            Status::SyncMetadata => broken.owned.retain(|shard| assigned(&response).contains(shard)),
            _ => broken.apply(&response),
        }
        other.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    assert_eq!(started, 1);
    assert_eq!(fixture.group().correction_initiators.len(), 1);
}

/// Epochs repeat after lost writes. If the old incarnation were adopted, it could fence the real
/// reader and then lift the resulting holds.
#[test]
fn superseded_incarnation_with_matching_epoch_is_ignored() {
    let mut fixture = Fixture::new(4);
    let mut dead = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut dead]);
    fixture.advance(LEASE - 1);
    let mut reader = Client::without_instance("p");
    reader.heartbeat(&mut fixture);
    fixture.advance(LEASE);
    assert_eq!(reader.heartbeat(&mut fixture).status, Status::FencedMemberEpoch);
    reader.heartbeat(&mut fixture);
    assert_eq!(reader.owned, [0, 1, 2, 3]);
    let stale = fixture
        .request("p")
        .epoch(reader.epoch)
        .version(MetadataVersion(1))
        .owned(&[0])
        .instance("p-1", 9_000);
    assert_eq!(fixture.send(stale).status, Status::FencedMemberEpoch);
    let stale =
        fixture.request("p").epoch(HeartbeatEpoch::JOIN).version(MetadataVersion(1)).instance("p-1", 9_001);
    assert_eq!(fixture.send(stale).status, Status::Retry);
    assert!(fixture.group().members["p"].is_live());
    let mut newcomer = Client::new("p", "p-3");
    assert!(assigned(&newcomer.heartbeat(&mut fixture)).is_empty(), "the reader's shards are on hold");
}

#[test]
fn delayed_report_does_not_release_adopted_shard() {
    let (mut fixture, mut p) = lost_grant();
    let group = fixture.group();
    let mut late = fixture.request("p").version(group.metadata_version).owned(&[0, 1]);
    late.instance_id = Some("p-1".to_owned());
    assert_eq!(p.heartbeat(&mut fixture).status, Status::SyncMetadata);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert_eq!(p.owned, [0, 1, 2, 3]);
    fixture.send(late.epoch(p.epoch));
    assert_eq!(fixture.group().members["p"].ownership(), [0, 1, 2, 3].into(), "p still reads these shards");
}

/// Holds are set only once per correction, so a dropped hold would not be recreated.
#[test]
fn clock_jump_keeps_hold_on_reported_report() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat_draining(&mut fixture);
    let held = correction_holds(&fixture, 2).len();
    assert_eq!(held, 1);
    fixture.advance(10 * LEASE);
    fixture.may_expire = false;
    fixture.may_grant = false;
    m.heartbeat(&mut fixture);
    assert!(fixture.group().members["p"].is_live(), "expiry is suspended");
    assert_eq!(correction_holds(&fixture, 2).len(), 1, "the hold follows the member");
    p.heartbeat_draining(&mut fixture);
    assert_eq!(correction_holds(&fixture, 2).len(), 1);
}

/// In one batch, p adopts shard 2 and another client's report puts it on hold.
#[test]
fn hold_defers_grant_of_adopted_shard() {
    let (mut fixture, mut p) = lost_grant();
    let ahead = p.version + 1;
    let taken = p.request(&mut fixture);
    let non_member = fixture.request("unknown").epoch(HeartbeatEpoch(3)).version(ahead).owned(&[2]);
    fixture.run(&[heartbeat(taken), heartbeat(non_member)]);
    let member = &fixture.group().members["p"];
    assert_eq!(member.ownership(), [0, 1, 2, 3].into());
    assert_eq!([2, 3].map(|shard| member.granted.contains_key(&shard)), [false, true]);
    assert_eq!(correction_holds(&fixture, 2).len(), 1);
}
