//! Joins for a member that is already live: duplicates, restarts and second processes.

use crate::support::*;
use rsc_group_core::{Context, HoldCause, LongPolls, ParkedHeartbeat, decide_with_long_polls, load};
use rsc_protocol::admin::MemberState;
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, MetadataVersion, Status};

fn settled(mut client: Client) -> (Fixture, Client) {
    let mut fixture = Fixture::new(2);
    settle(&mut fixture, &mut [&mut client]);
    fixture.advance(1_000);
    (fixture, client)
}

fn without_sequence(mut request: HeartbeatRequest) -> HeartbeatRequest {
    request.sequence = None;
    request
}

/// Reassigns shard 1 from p to a new member, before p learns of it.
fn another_joins(fixture: &mut Fixture) -> Client {
    let mut m = Client::new("m", "m-1");
    m.heartbeat(fixture);
    m
}

#[test]
fn duplicate_join_is_idempotent() {
    let mut fixture = Fixture::new(2);
    let join = fixture.request("p").instance("p-1", 1);
    let first = fixture.send(join.clone());
    fixture.advance(1_000);
    let before = fixture.group();
    // A network duplicate, a client retry, and a retry without a sequence.
    let by_client = fixture.request("p").instance("p-1", 2);
    let unordered = without_sequence(fixture.request("p").instance("p-1", 0));
    for again in [join.instance("p-1", 1), by_client, unordered] {
        let request_id = again.request_id.clone();
        let mut response = fixture.send(again);
        assert_eq!(std::mem::replace(&mut response.response_to, first.response_to.clone()), request_id);
        assert_eq!(response, first, "same response");
        assert!(fixture.is_lease_only());
    }
    let group = fixture.group();
    assert_eq!(group.group_epoch, before.group_epoch);
    assert_eq!(group.members["p"].granted, before.members["p"].granted);
    assert_eq!(
        group.members["p"].lease.member_lease_expires_at,
        fixture.now.plus(LEASE),
        "the lease is renewed"
    );
    assert!(group.holds.is_empty());
}

#[test]
fn detects_duplicate_join_by_request_id() {
    let mut fixture = Fixture::new(2);
    let join = fixture.request("p");
    let first = fixture.send(join.clone());
    fixture.advance(1_000);
    assert_eq!(fixture.send(join), first);
    assert!(fixture.is_lease_only());
}

#[test]
fn duplicate_join_keeps_grants_after_reassignment() {
    for instance in [None, Some("p-1")] {
        let mut fixture = Fixture::new(2);
        let mut join = fixture.request("p");
        join.instance_id = instance.map(str::to_owned);
        fixture.send(join.clone());
        let mut m = another_joins(&mut fixture);
        let again = fixture.send(join);
        assert_eq!((again.status, assigned(&again), to_revoke(&again)), (Status::Ok, vec![0], vec![1]));
        let granted: Vec<u32> = fixture.group().members["p"].granted.keys().copied().collect();
        assert_eq!(granted, [0, 1]);
        assert_eq!(assigned(&m.heartbeat(&mut fixture)), [0_u32; 0]);
    }
}

#[test]
fn join_after_ownership_report_is_restart() {
    let (mut fixture, p) = settled(Client::new("p", "p-1"));
    let before = fixture.group();
    let restart = fixture.request("p").version(p.version).instance("p-1", p.sequence + 1);
    let response = fixture.send(restart);
    assert!(fixture.group().group_epoch > before.group_epoch);
    assert!(response.member_epoch > p.epoch);
}

#[test]
fn restart_of_same_instance_frees_shards_immediately() {
    let (mut fixture, p) = settled(Client::new("p", "p-1"));
    let mut m = another_joins(&mut fixture);
    assert_eq!(m.owned, [0_u32; 0]);
    // A restarting client may send version 0.
    let restart = fixture.request("p").instance("p-1", p.sequence + 1);
    let response = fixture.send(restart);
    assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![0]));
    assert!(fixture.group().holds.is_empty());
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [1], "no drain to wait for");
    let member = &fixture.group().members["p"];
    assert_eq!((member.state, member.superseded.len()), (MemberState::Starting, 0));
}

#[test]
fn delayed_join_gets_retry() {
    let mut fixture = Fixture::new(2);
    let join = without_sequence(fixture.request("p").instance("p-1", 0));
    let response = fixture.send(join.clone());
    let steady = fixture.request("p").epoch(response.member_epoch).version(response.metadata_version);
    let steady = without_sequence(steady.owned(&[0, 1]).instance("p-1", 0));
    fixture.send(steady);
    assert_eq!(send_expecting_no_write(&mut fixture, join.clone()).status, Status::Retry);
    // A join with the newer version is a restart, but without a sequence it cannot free shards.
    let mut later = fixture.request("p").version(response.metadata_version);
    later.instance_id.clone_from(&join.instance_id);
    let response = fixture.send(later);
    assert_eq!((response.status, pending(&response)), (Status::Ok, vec![0, 1]));
    assert_eq!(fixture.group().holds.len(), 2);
}

#[test]
fn delayed_join_without_instance_gets_retry() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::without_instance("p");
    let join = p.request(&mut fixture);
    p.apply(&fixture.send(join.clone()));
    p.heartbeat(&mut fixture);
    assert_eq!(send_expecting_no_write(&mut fixture, join).status, Status::Retry);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
}

#[test]
fn second_process_supersedes_and_sets_holds() {
    let newcomers: [fn(&mut Fixture) -> HeartbeatRequest; 2] =
        [|fixture| fixture.request("p").instance("p-2", 1), |fixture| fixture.request("p")];
    for former in [Client::new("p", "p-1"), Client::without_instance("p")] {
        for newcomer in newcomers {
            let former = Client { instance: former.instance.clone(), ..Client::without_instance("p") };
            let (mut fixture, mut former) = settled(former);
            let before = fixture.group();
            let lease_end = before.members["p"].lease.member_lease_expires_at;
            let join = newcomer(&mut fixture).owned(&[0]);
            let instance = join.instance_id.clone();
            let response = fixture.send(join);
            let group = fixture.group();
            assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![]));
            assert_eq!(pending(&response), [0, 1], "its target, on hold");
            assert!(response.member_epoch > former.epoch && group.group_epoch > before.group_epoch);
            assert_eq!(group.members["p"].instance_id, instance);
            assert!(group.members["p"].owns_nothing());
            let holds: Vec<_> = group.holds.iter().map(|h| (h.shard_index, h.cause, h.until)).collect();
            let superseded = HoldCause::Superseded;
            assert_eq!(holds, [(0, superseded, lease_end), (1, superseded, lease_end)]);
            let heartbeat = former.request(&mut fixture);
            assert_eq!(send_expecting_no_write(&mut fixture, heartbeat).status, Status::FencedMemberEpoch);
        }
    }
}

#[test]
fn superseding_holds_granted_and_draining_shards() {
    let mut fixture = Fixture::new(3);
    let mut p = Client::new("p", "p-1");
    p.heartbeat(&mut fixture);
    let mut m = another_joins(&mut fixture);
    // Granted 0, 1 and 2, of which 2 is being drained, 0 read, and 1 not yet reported.
    let report = p.request(&mut fixture).version(MetadataVersion(0)).owned(&[0]).draining(&[2]);
    fixture.send(report);
    Client::new("p", "p-2").heartbeat(&mut fixture);
    let held: Vec<u32> = fixture.group().holds.iter().map(|hold| hold.shard_index).collect();
    assert_eq!(held, [0, 1, 2]);
    assert_eq!(pending(&m.heartbeat(&mut fixture)), [2]);
}

#[test]
fn superseded_join_gets_retry_until_successor_heartbeats() {
    let (mut fixture, mut old) = settled(Client::new("p", "p-1"));
    let mut new = Client::new("p", "p-2");
    let join = new.request(&mut fixture);
    new.apply(&fixture.send(join.clone()));
    old.epoch = HeartbeatEpoch::JOIN;
    old.owned.clear();
    let mut comes_back = |fixture: &mut Fixture| {
        let request = old.request(fixture);
        fixture.send(request)
    };
    assert_eq!(comes_back(&mut fixture).status, Status::Retry);
    fixture.send(join);
    assert_eq!(comes_back(&mut fixture).status, Status::Retry, "a duplicate join is not a heartbeat");
    new.heartbeat(&mut fixture);
    let response = comes_back(&mut fixture);
    assert_eq!((response.status, response.member_epoch), (Status::InvalidRequest, HeartbeatEpoch::JOIN));
    assert!(response.reason.contains("memberId p "), "the reason names the id: {}", response.reason);
    assert_eq!(fixture.group().members["p"].instance_id.as_deref(), Some("p-2"));
    // It may join again once the successor has expired.
    fixture.advance(LEASE);
    assert_eq!(comes_back(&mut fixture).status, Status::Ok);
    assert_eq!(fixture.group().members["p"].instance_id.as_deref(), Some("p-1"));
    let superseded: Vec<_> =
        fixture.group().members["p"].superseded.iter().map(|former| former.instance_id.clone()).collect();
    assert_eq!(superseded, ["p-2"], "the accepted incarnation is not listed");
}

#[test]
fn fences_heartbeat_and_leave_of_superseded_instance() {
    let (mut fixture, old) = settled(Client::new("p", "p-1"));
    Client::new("p", "p-2").heartbeat(&mut fixture);
    for epoch in [HeartbeatEpoch::LEAVE, old.epoch] {
        let request = fixture.request("p").epoch(epoch).version(old.version).instance("p-1", 9_000);
        assert_eq!(send_expecting_no_write(&mut fixture, request).status, Status::FencedMemberEpoch);
    }
}

fn restarts(fixture: &mut Fixture, numbers: std::ops::Range<usize>, apart: i64) {
    for index in numbers {
        fixture.advance(apart);
        let mut next = Client::new("p", &format!("restart-{index}"));
        assert_eq!(next.heartbeat(fixture).status, Status::Ok);
        assert_eq!(next.heartbeat(fixture).status, Status::Ok);
    }
}

fn remembers(fixture: &mut Fixture, instance: &str) -> bool {
    let group = fixture.group();
    group.members["p"].superseded.iter().any(|former| former.instance_id == instance)
}

#[test]
fn retains_last_eight_superseded_instances() {
    let (mut fixture, _) = settled(Client::new("p", "p-1"));
    restarts(&mut fixture, 0..8, LEASE - 1);
    assert_eq!(fixture.group().members["p"].superseded.len(), 8);
    assert!(remembers(&mut fixture, "p-1"));
    restarts(&mut fixture, 8..9, LEASE - 1);
    assert!(!remembers(&mut fixture, "p-1"), "the ninth, older than a lease");
    assert!(remembers(&mut fixture, "restart-0"));
}

#[test]
fn retains_superseded_instances_for_one_lease() {
    let (mut fixture, _) = settled(Client::new("p", "p-1"));
    restarts(&mut fixture, 0..12, 100);
    assert!(remembers(&mut fixture, "p-1"), "a crash loop must not let a dead process back in");
    restarts(&mut fixture, 12..21, LEASE - 1);
    assert_eq!(fixture.group().members["p"].superseded.len(), 8);
}

#[test]
fn join_after_expiry_supersedes_old_instance() {
    let (mut fixture, mut old) = settled(Client::new("p", "p-1"));
    fixture.advance(LEASE);
    let mut new = Client::new("p", "p-2");
    new.heartbeat(&mut fixture);
    new.heartbeat(&mut fixture);
    old.epoch = HeartbeatEpoch::JOIN;
    old.owned.clear();
    let request = old.request(&mut fixture);
    assert_eq!(
        send_expecting_no_write(&mut fixture, request).status,
        Status::InvalidRequest,
        "two processes, one id"
    );
}

#[test]
fn rejoin_during_suspended_expiry_does_not_visit_the_other_members() {
    let mut fixture = Fixture::new(10);
    let mut clients: Vec<Client> = (0..10).map(|number| Client::new(&format!("m{number}"), "i")).collect();
    settle(&mut fixture, &mut Vec::from_iter(&mut clients));
    let mut returning = clients.remove(0);
    let shards = returning.owned.clone();
    fixture.may_expire = false;
    fixture.advance(LEASE);
    let mut polls = LongPolls::default();
    for client in &mut clients {
        let request = HeartbeatRequest { wait_ms: Some(600), ..client.request(&mut fixture) };
        let response = fixture.send(request.clone());
        polls.insert(ParkedHeartbeat::try_park(&fixture.group(), &request, &response).unwrap());
    }
    polls.mark_checked(&fixture.group());

    returning.check_lease(fixture.now);
    let join = [heartbeat(returning.request(&mut fixture))];
    let loaded = load(&fixture.key, &fixture.fields, &fixture.settings).unwrap();
    let context = Context { idle_until: loaded.group.idle_until(&fixture.settings), ..fixture.context() };
    let decision = decide_with_long_polls(&loaded, loaded.group.clone(), &join, &polls, &context);
    assert_eq!(decision.stats.long_polls_checked, 0);
    assert_eq!(Vec::from_iter(decision.group.members[&returning.id].ownership().iter()), shards);
}
