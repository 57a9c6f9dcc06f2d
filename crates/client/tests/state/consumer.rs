//! The consumer state machine (protocol: "Client requirements"). Times are in seconds.

use std::time::Duration;

use rsc_client::state::{Action, ConsumerState, Event, Identity, Settings, ShardState, Termination};
use rsc_consumer_core::Admission;
use rsc_protocol::hash::key_hash;
use rsc_protocol::ordering::{HeldKey, KeyWatermark};
use rsc_protocol::{
    AssignedShard, Assignment, CapacityReport, Epoch, FencingToken, HeartbeatEpoch, HeartbeatRequest,
    HeartbeatResponse, MetadataVersion, RevokingState, Status,
};

const LEASE_MS: u64 = 15_000;

use crate::at;

fn consumer() -> ConsumerState {
    consumer_with("i", Settings::default())
}

pub(crate) fn consumer_with(instance_id: &str, settings: Settings) -> ConsumerState {
    let identity = Identity {
        member_id: "m".to_owned(),
        member_name: Some("orders-7".to_owned()),
        instance_id: instance_id.to_owned(),
        first_sequence: 1_000,
    };
    let capacity = CapacityReport { runtime_max_concurrency: 4, available_concurrency: 4 };
    ConsumerState::new(identity, settings, capacity)
}

pub(crate) fn sent(actions: &[Action]) -> Option<HeartbeatRequest> {
    actions.iter().find_map(|action| match action {
        Action::Send(request) => Some(*request.clone()),
        _ => None,
    })
}

pub(crate) fn respond(
    request: &HeartbeatRequest,
    status: Status,
    epoch: i64,
    version: u64,
    shards: &[u32],
) -> Event {
    let assigned =
        |shard: &u32| AssignedShard { shard_index: *shard, fencing_token: Some(FencingToken(version)) };
    Event::Response(Box::new(HeartbeatResponse {
        response_to: request.request_id.clone(),
        status,
        member_id: "m".to_owned(),
        member_epoch: HeartbeatEpoch(epoch),
        heartbeat_interval_ms: 3_000,
        rebalance_timeout_ms: 60_000,
        group_epoch: Epoch(1),
        assignment_epoch: Epoch(1),
        metadata_version: MetadataVersion(version),
        assignment: Assignment {
            assigned_shards: shards.iter().map(assigned).collect(),
            metadata_version: MetadataVersion(version),
            ..Assignment::default()
        },
        assignment_lease_ms: LEASE_MS,
        metadata_token: format!("token-{version}"),
        max_wait_ms: 0,
        key_watermark_hash: None,
        key_watermark: None,
        watermark: None,
        wait_replicas: 0,
        deployment: None,
        reason: "because".to_owned(),
    }))
}

/// Returns a member that joined at second 0 and reads `shards`.
fn member(shards: &[u32]) -> ConsumerState {
    member_of("i", shards)
}

fn member_of(instance_id: &str, shards: &[u32]) -> ConsumerState {
    let mut consumer = consumer_with(instance_id, Settings::default());
    let join = sent(&consumer.handle(at(0.0), Event::Tick)).expect("joins immediately");
    assert_eq!((join.member_epoch, join.metadata_version), (HeartbeatEpoch::JOIN, MetadataVersion(0)));
    let actions = consumer.handle(at(0.1), respond(&join, Status::Ok, 5, 10, shards));
    assert_eq!(started(&actions), shards);
    consumer
}

fn started(actions: &[Action]) -> Vec<u32> {
    actions
        .iter()
        .filter_map(|action| match action {
            Action::Start(shard) => Some(shard.shard_index),
            _ => None,
        })
        .collect()
}

fn drained(actions: &[Action]) -> Vec<u32> {
    actions
        .iter()
        .filter_map(|action| match action {
            Action::Drain(shard) => Some(*shard),
            _ => None,
        })
        .collect()
}

fn abandoned(actions: &[Action]) -> Vec<u32> {
    actions
        .iter()
        .filter_map(|action| match action {
            Action::Abandon(shard) => Some(*shard),
            _ => None,
        })
        .collect()
}

fn owned(request: &HeartbeatRequest) -> Vec<u32> {
    request.owned_shards.iter().map(|shard| shard.shard_index).collect()
}

fn revoking(request: &HeartbeatRequest) -> Vec<(u32, RevokingState, u64)> {
    let row =
        |report: &rsc_protocol::RevokingReport| (report.shard.shard_index, report.state, report.in_flight);
    request.revoking_shards.iter().map(row).collect()
}

fn due_heartbeat(consumer: &mut ConsumerState, seconds: f64) -> HeartbeatRequest {
    sent(&consumer.handle(at(seconds), Event::Tick)).expect("a heartbeat is due")
}

#[test]
fn first_heartbeat_joins_with_identity() {
    let mut consumer = consumer();
    let join = due_heartbeat(&mut consumer, 0.0);
    join.check().expect("well-formed");
    assert_eq!(join.member_name.as_deref(), Some("orders-7"));
    assert_eq!(join.instance_id.as_deref(), Some("i"));
    assert_eq!(join.metadata_token, None);
    assert!(join.sequence > Some(1_000));
    assert!(!consumer.may_read(at(0.0)));
}

#[test]
fn reports_assignment_with_increasing_sequence() {
    let mut consumer = member(&[1, 2]);
    let one = due_heartbeat(&mut consumer, 3.0);
    assert_eq!(
        (one.member_epoch, one.metadata_version, owned(&one)),
        (HeartbeatEpoch(5), MetadataVersion(10), vec![1, 2])
    );
    assert_eq!(one.metadata_token.as_deref(), Some("token-10"));
    assert_eq!(consumer.handle(at(3.1), respond(&one, Status::Ok, 5, 10, &[1, 2])), []);
    let two = due_heartbeat(&mut consumer, 6.0);
    assert!(two.sequence > one.sequence && two.request_id != one.request_id);
}

#[test]
fn keeps_one_request_in_flight() {
    let mut consumer = member(&[1]);
    let request = due_heartbeat(&mut consumer, 3.0);
    assert_eq!(consumer.handle(at(4.9), Event::Tick), []);
    assert_eq!(consumer.next_wakeup(), Some(at(5.0)));
    let again = due_heartbeat(&mut consumer, 5.0);
    assert_ne!(again.request_id, request.request_id);
}

#[test]
fn ignores_response_after_timeout() {
    let mut consumer = member(&[1]);
    let slow = due_heartbeat(&mut consumer, 3.0);
    let _ = due_heartbeat(&mut consumer, 5.0);
    assert_eq!(consumer.handle(at(5.1), respond(&slow, Status::Ok, 6, 11, &[1, 2])), []);
    assert!(!consumer.may_read(at(15.0)), "an ignored response must not renew the lease");
    let mut consumer = member(&[1]);
    let slow = due_heartbeat(&mut consumer, 3.0);
    // Without a tick after the timeout, the request is still in flight and its response applies.
    let actions = consumer.handle(at(5.5), respond(&slow, Status::Ok, 6, 11, &[1, 2]));
    assert_eq!(started(&actions), [2]);
}

#[test]
fn ignores_duplicate_response() {
    let mut consumer = member(&[1]);
    let request = due_heartbeat(&mut consumer, 3.0);
    let one = respond(&request, Status::Ok, 5, 10, &[1]);
    let _ = consumer.handle(at(3.1), one.clone());
    let next = due_heartbeat(&mut consumer, 6.0);
    let _ = consumer.handle(at(6.1), respond(&next, Status::Ok, 6, 11, &[]));
    assert_eq!(consumer.handle(at(6.2), one), [], "a duplicate must not start a shard");
}

#[test]
fn lease_starts_at_send_time() {
    let mut consumer = member(&[1]);
    let request = due_heartbeat(&mut consumer, 3.0);
    let _ = consumer.handle(at(4.9), respond(&request, Status::Ok, 5, 10, &[1]));
    assert!(consumer.may_read(at(17.99)));
    assert!(!consumer.may_read(at(18.0)));
}

#[test]
fn retry_is_the_only_nonfatal_status_that_does_not_renew_lease() {
    for (status, extends) in [
        (Status::Ok, true),
        (Status::SyncMetadata, true),
        (Status::RevokePending, true),
        (Status::Retry, false),
    ] {
        let mut consumer = member(&[1]);
        let request = due_heartbeat(&mut consumer, 3.0);
        let _ = consumer.handle(at(3.1), respond(&request, status, 5, 10, &[1]));
        assert_eq!(consumer.may_read(at(16.0)), extends, "{status:?}");
    }
}

#[test]
fn assumes_default_lease_if_omitted() {
    let mut consumer = consumer();
    let join = due_heartbeat(&mut consumer, 0.0);
    let Event::Response(mut response) = respond(&join, Status::Ok, 5, 10, &[1]) else { unreachable!() };
    response.assignment_lease_ms = 0;
    let _ = consumer.handle(at(1.0), Event::Response(response));
    assert!(consumer.may_read(at(13.4)) && !consumer.may_read(at(13.5)));
}

#[test]
fn abandons_shards_and_rejoins_after_lease_expiry() {
    let mut consumer = member(&[1, 2]);
    let request = due_heartbeat(&mut consumer, 3.0);
    let actions = consumer.handle(at(3.1), respond(&request, Status::Ok, 6, 11, &[1]));
    assert_eq!(drained(&actions), [2]);
    // The process is paused when the lease expires at second 18.
    let actions = consumer.handle(at(30.0), Event::Tick);
    assert_eq!(abandoned(&actions), [1, 2], "draining shards are abandoned too");
    let join = sent(&actions).expect("rejoins");
    assert_eq!((join.member_epoch, owned(&join), revoking(&join)), (HeartbeatEpoch::JOIN, vec![], vec![]));
    assert_eq!(join.metadata_version, MetadataVersion(11), "keeps the last version seen");
    assert_eq!(consumer.shards().count(), 0);
}

#[test]
fn ignores_response_after_lease_expiry() {
    let mut consumer = member(&[1]);
    let request = due_heartbeat(&mut consumer, 14.0);
    let actions = consumer.handle(at(15.5), respond(&request, Status::Ok, 5, 10, &[1]));
    assert_eq!(abandoned(&actions), [1]);
    assert_eq!(started(&actions), [0_u32; 0]);
    assert_eq!(sent(&actions).expect("rejoins").member_epoch, HeartbeatEpoch::JOIN);
}

#[test]
fn reports_drained_shard_until_confirmed() {
    let mut consumer = member(&[1, 2]);
    let request = due_heartbeat(&mut consumer, 3.0);
    let actions = consumer.handle(at(3.1), respond(&request, Status::Ok, 6, 11, &[1]));
    assert_eq!(drained(&actions), [2]);
    let request = due_heartbeat(&mut consumer, 6.0);
    assert_eq!((owned(&request), revoking(&request)), (vec![1], vec![(2, RevokingState::Draining, 1)]));
    // The drain completes while a request is in flight, so it still has to be reported.
    let _ = consumer.handle(at(6.1), Event::Drain { shard: 2, in_flight: 0 });
    let actions = consumer.handle(at(6.2), respond(&request, Status::Ok, 6, 11, &[1]));
    let request = sent(&actions).expect("reports immediately");
    assert_eq!(revoking(&request), [(2, RevokingState::Revoked, 0)]);
    // The response is lost, so the report is repeated until one arrives.
    let request = due_heartbeat(&mut consumer, 8.3);
    assert_eq!(revoking(&request), [(2, RevokingState::Revoked, 0)]);
    let _ = consumer.handle(at(8.4), respond(&request, Status::Ok, 6, 12, &[1]));
    assert_eq!(revoking(&due_heartbeat(&mut consumer, 11.4)), []);
}

#[test]
fn reports_completed_drain_immediately() {
    let mut consumer = member(&[1, 2]);
    let request = due_heartbeat(&mut consumer, 3.0);
    let _ = consumer.handle(at(3.1), respond(&request, Status::Ok, 6, 11, &[1]));
    assert_eq!(sent(&consumer.handle(at(3.2), Event::Drain { shard: 2, in_flight: 7 })), None);
    let request =
        sent(&consumer.handle(at(3.3), Event::Drain { shard: 2, in_flight: 0 })).expect("immediately");
    assert_eq!(revoking(&request), [(2, RevokingState::Revoked, 0)]);
}

#[test]
fn only_ok_resumes_draining_shard() {
    for status in [Status::SyncMetadata, Status::RevokePending, Status::Retry] {
        let mut consumer = member(&[1, 2]);
        let request = due_heartbeat(&mut consumer, 3.0);
        let _ = consumer.handle(at(3.1), respond(&request, Status::Ok, 6, 11, &[1]));
        let request = due_heartbeat(&mut consumer, 6.0);
        let actions = consumer.handle(at(6.1), respond(&request, status, 6, 11, &[1, 2, 3]));
        assert_eq!(started(&actions), [0_u32; 0], "{status:?}");
        assert_eq!(
            consumer.shards().collect::<Vec<_>>(),
            [(1, ShardState::Reading), (2, ShardState::Draining { in_flight: 1 })]
        );
        let request = due_heartbeat(&mut consumer, 9.2);
        let actions = consumer.handle(at(9.3), respond(&request, Status::Ok, 6, 12, &[1, 2]));
        assert_eq!(started(&actions), [2]);
        assert_eq!(
            consumer.handle(at(9.4), Event::Drain { shard: 2, in_flight: 0 }),
            [],
            "ignores progress from the cancelled drain"
        );
    }
}

#[test]
fn sync_metadata_adopts_older_version_and_starts_no_shard() {
    let mut consumer = member(&[1, 2]);
    let request = due_heartbeat(&mut consumer, 3.0);
    let actions = consumer.handle(at(3.1), respond(&request, Status::SyncMetadata, 4, 7, &[2, 3]));
    assert_eq!((drained(&actions), started(&actions)), (vec![1], vec![]));
    let next = due_heartbeat(&mut consumer, 6.0);
    assert_eq!(
        (next.member_epoch, next.metadata_version, owned(&next)),
        (HeartbeatEpoch(4), MetadataVersion(7), vec![2])
    );
    assert_eq!(next.metadata_token.as_deref(), Some("token-7"));
}

#[test]
fn rejoins_when_unknown_or_fenced() {
    for status in [Status::UnknownMemberId, Status::FencedMemberEpoch] {
        let mut consumer = member(&[1, 2]);
        let request = due_heartbeat(&mut consumer, 3.0);
        let actions = consumer.handle(at(3.1), respond(&request, status, 0, 30, &[]));
        assert_eq!(abandoned(&actions), [1, 2]);
        assert!(matches!(actions.last(), Some(Action::Send(_))), "abandons shards before rejoining");
        let join = sent(&actions).expect("rejoins immediately");
        assert_eq!(
            (join.member_epoch, owned(&join), join.metadata_version),
            (HeartbeatEpoch::JOIN, vec![], MetadataVersion(30))
        );
        assert!(!consumer.may_read(at(3.2)));
        // A rejected join is retried after a full interval.
        assert_eq!(sent(&consumer.handle(at(3.2), respond(&join, status, 0, 30, &[]))), None);
        assert_eq!(due_heartbeat(&mut consumer, 6.2).member_epoch, HeartbeatEpoch::JOIN);
    }
}

#[test]
fn terminates_on_permanent_rejection() {
    for status in [Status::InvalidRequest, Status::UnsupportedProtocol] {
        let mut consumer = member(&[1]);
        let request = due_heartbeat(&mut consumer, 3.0);
        let actions = consumer.handle(at(3.1), respond(&request, status, 0, 10, &[]));
        let end = Termination::Rejected { status, reason: "because".to_owned() };
        assert_eq!(actions, [Action::Abandon(1), Action::Terminated(end)]);
        assert!(consumer.is_terminated() && !consumer.may_read(at(3.2)));
        assert_eq!(consumer.next_wakeup(), None);
        assert_eq!(consumer.handle(at(90.0), Event::Tick), []);
    }
}

#[test]
fn sends_leave_epoch_until_drained() {
    let mut consumer = member(&[1, 2]);
    let actions = consumer.handle(at(1.0), Event::Leave);
    assert_eq!(drained(&actions), [1, 2]);
    let leave = sent(&actions).expect("immediately");
    assert_eq!(
        (leave.member_epoch, owned(&leave), leave.revoking_shards.len()),
        (HeartbeatEpoch::LEAVE, vec![], 2)
    );
    let _ = consumer.handle(at(1.1), Event::Drain { shard: 1, in_flight: 0 });
    let actions = consumer.handle(at(1.2), respond(&leave, Status::Ok, -1, 11, &[2]));
    assert_eq!(started(&actions), [0_u32; 0]);
    let leave = sent(&actions).expect("reports shard 1 immediately");
    assert_eq!(revoking(&leave), [(1, RevokingState::Revoked, 0), (2, RevokingState::Draining, 1)]);
    assert_eq!(consumer.handle(at(1.3), respond(&leave, Status::Ok, -1, 12, &[])), []);
    let actions = consumer.handle(at(1.4), Event::Drain { shard: 2, in_flight: 0 });
    let leave = sent(&actions).expect("the last one");
    let actions = consumer.handle(at(1.5), respond(&leave, Status::Ok, -1, 13, &[]));
    assert_eq!(actions, [Action::Terminated(Termination::Left)]);
}

#[test]
fn leaving_during_join_starts_no_shard() {
    let mut consumer = consumer();
    let join = due_heartbeat(&mut consumer, 0.0);
    assert_eq!(consumer.handle(at(0.1), Event::Leave), []);
    let actions = consumer.handle(at(0.2), respond(&join, Status::Ok, 5, 10, &[1]));
    assert_eq!(started(&actions), [0_u32; 0]);
    assert_eq!(sent(&actions).expect("leaves").member_epoch, HeartbeatEpoch::LEAVE);
}

#[test]
fn leaving_before_join_terminates_immediately() {
    assert_eq!(consumer().handle(at(0.0), Event::Leave), [Action::Terminated(Termination::Left)]);
}

#[test]
fn leaving_member_terminates_when_unknown_or_expired() {
    let mut consumer = member(&[1]);
    let leave = sent(&consumer.handle(at(1.0), Event::Leave)).expect("leaves");
    let actions = consumer.handle(at(1.1), respond(&leave, Status::UnknownMemberId, 0, 10, &[]));
    assert_eq!(actions, [Action::Abandon(1), Action::Terminated(Termination::Left)]);
    let mut consumer = member(&[1]);
    let _ = consumer.handle(at(1.0), Event::Leave);
    assert_eq!(
        consumer.handle(at(16.0), Event::Tick),
        [Action::Abandon(1), Action::Terminated(Termination::Left)]
    );
}

/// A process that was paused can find the response before it notices that the join has timed out.
#[test]
fn response_that_arrives_after_its_own_lease_starts_nothing() {
    let mut consumer = consumer();
    let join = sent(&consumer.handle(at(0.0), Event::Tick)).expect("joins immediately");

    let actions = consumer.handle(at(15.0), respond(&join, Status::Ok, 5, 10, &[1]));

    assert!(started(&actions).is_empty(), "{actions:?}");
    assert_eq!(sent(&actions).expect("joins again").member_epoch, HeartbeatEpoch::JOIN);
}

#[test]
fn retries_failed_request_and_keeps_lease() {
    let mut consumer = member(&[1]);
    let request = due_heartbeat(&mut consumer, 3.0);
    assert_eq!(
        consumer.handle(at(3.1), Event::Failed { request_id: request.request_id, retry_after: None }),
        []
    );
    // The backoff is 500 ms ± 50%.
    assert_eq!(consumer.handle(at(3.34), Event::Tick), []);
    assert_eq!(owned(&due_heartbeat(&mut consumer, 3.86)), [1]);
    assert!(consumer.may_read(at(14.9)));
}

/// Fails every request with 503 from second 3 to `until`, and returns the send times.
fn retry_times(consumer: &mut ConsumerState, until: f64) -> Vec<f64> {
    let mut sent_at = Vec::new();
    let mut now = at(3.0);
    while now < at(until) {
        let request = sent(&consumer.handle(now, Event::Tick)).expect("a heartbeat is due");
        sent_at.push(now.as_secs_f64());
        let retry_after = Some(Duration::from_secs(1));
        let failure = Event::Failed { request_id: request.request_id, retry_after };
        assert_eq!(consumer.handle(now, failure), []);
        now = consumer.next_wakeup().expect("still running");
    }
    sent_at
}

#[test]
fn backoff_shrinks_as_lease_expiry_nears() {
    let mut first_after = Vec::new();
    for client in 0..200 {
        let mut consumer = member_of(&client.to_string(), &[1]);
        // The lease ends at 15.
        let tries = retry_times(&mut consumer, 15.0);
        for pair in tries.windows(2) {
            let left = 15.0 - pair[0];
            let delay = pair[1] - pair[0];
            assert!(delay <= (left * 3.0 / 8.0).max(0.75), "{delay} with {left} left: {tries:?}");
            assert!(delay >= 0.25, "{delay} with {left} left: {tries:?}");
        }
        for back_at in [9.0, 11.0, 13.0] {
            let in_time = tries.iter().filter(|at| **at >= back_at).count();
            assert!(in_time >= 2, "{in_time} tries from {back_at} to the end: {tries:?}");
        }
        assert!(tries.len() <= 20, "{tries:?}");
        first_after.extend(tries.iter().find(|at| **at >= 11.0));
    }
    // Retries are spread out across clients.
    let within = |from: f64| first_after.iter().filter(|at| (from..from + 0.1).contains(*at)).count();
    let max = (0..40).map(|tenth| within(11.0 + f64::from(tenth) / 10.0)).max();
    assert!(max <= Some(50), "{max:?} of 200 within a tenth of a second");
}

#[test]
fn backoff_reaches_heartbeat_interval_without_lease() {
    let mut consumer = member(&[1]);
    let _ = retry_times(&mut consumer, 15.0);
    let mut now = at(15.0);
    let mut delays = Vec::new();
    let mut actions = consumer.handle(now, Event::Tick);
    assert_eq!(abandoned(&actions), [1]);
    for _ in 0..50 {
        let join = sent(&actions).expect("a heartbeat is due");
        let _ = consumer.handle(now, Event::Failed { request_id: join.request_id, retry_after: None });
        let due = consumer.next_wakeup().expect("still running");
        delays.push((due - now).as_secs_f64());
        now = due;
        actions = consumer.handle(now, Event::Tick);
    }
    assert!(delays.iter().all(|delay| (1.5..4.5).contains(delay)), "{delays:?}");
}

#[test]
fn retry_status_changes_no_state() {
    let mut consumer = member(&[1]);
    let request = due_heartbeat(&mut consumer, 3.0);
    let actions = consumer.handle(at(3.1), respond(&request, Status::Retry, 99, 99, &[2]));
    assert_eq!(actions, []);
    let again = due_heartbeat(&mut consumer, 3.86);
    assert_eq!(
        (again.member_epoch, again.metadata_version, owned(&again)),
        (HeartbeatEpoch(5), MetadataVersion(10), vec![1])
    );
}

#[test]
fn removed_leaving_member_gets_no_new_lease() {
    let mut consumer = member(&[1]);
    let leave = sent(&consumer.handle(at(1.0), Event::Leave)).expect("leaves");
    let Event::Response(mut response) = respond(&leave, Status::Ok, -1, 11, &[]) else { unreachable!() };
    response.assignment_lease_ms = 0;
    let _ = consumer.handle(at(1.1), Event::Response(response));
    assert!(consumer.may_read(at(14.9)) && !consumer.may_read(at(15.0)));
}

#[test]
fn remaining_lease_caps_long_backoff() {
    let mut consumer = consumer_with("i", Settings { retry_backoff: at(60.0), ..Settings::default() });
    let join = due_heartbeat(&mut consumer, 0.0);
    let _ = consumer.handle(at(0.1), respond(&join, Status::Ok, 5, 10, &[1]));
    let attempts = retry_times(&mut consumer, 15.0);
    assert!(attempts.len() >= 4, "{attempts:?}");
}

#[test]
fn key_watermark_lasts_while_responses_name_it_and_holds_only_its_keys() {
    let mut consumer = consumer();
    let mut heartbeat = |second, hash: Option<&str>, key_watermark| {
        let request = sent(&consumer.handle(at(second), Event::Tick)).unwrap();
        let Event::Response(mut response) = respond(&request, Status::Ok, 1, 1, &[0]) else { unreachable!() };
        response.watermark = Some(10);
        response.key_watermark_hash = hash.map(str::to_owned);
        response.key_watermark = key_watermark;
        let _ = consumer.handle(at(second), Event::Response(response));
        (request.key_watermark_hash.unwrap(), consumer.watermarks().clone())
    };
    let held = |key: &str, epoch| HeldKey { key_hash: key_hash(key.as_bytes()), epoch };
    let held_keys = vec![held("held", 30), held("stale", 5), held("held", 20)];
    let by_key = KeyWatermark::new(40, held_keys);
    let hash = by_key.hash();
    let (reported, watermarks) = heartbeat(0.0, Some(hash), Some(by_key.clone()));
    assert_eq!(reported, "");
    for (key, epoch, expected) in [
        (Some("free"), 40, Admission::Start),
        (Some("free"), 41, Admission::ShardWaits),
        (Some("held"), 20, Admission::Start),
        (Some("held"), 21, Admission::KeyHeld),
        (Some("held"), 41, Admission::ShardWaits),
        (Some("stale"), 10, Admission::Start),
        (None, 10, Admission::Start),
        (None, 11, Admission::ShardWaits),
    ] {
        assert_eq!(watermarks.admit(key.map(str::as_bytes), epoch), expected, "{key:?} at {epoch}");
    }
    assert_eq!(heartbeat(3.0, Some(hash), None), (hash.to_owned(), watermarks));
    assert_eq!(heartbeat(6.0, Some("another"), None).1.by_key(), None);
    heartbeat(9.0, Some(hash), Some(by_key.clone()));
    assert_eq!(heartbeat(12.0, None, None).1.admit(Some(b"free"), 11), Admission::ShardWaits);
}

#[test]
fn member_keeps_its_shards_although_the_held_keys_never_arrive_in_time() {
    let mut consumer = member(&[0]);
    let mut downloads = 0;
    for second in 1..=60 {
        let now = at(f64::from(second));
        let actions = consumer.handle(now, Event::Tick);
        assert_eq!(abandoned(&actions), [0; 0], "after {second} s");
        match sent(&actions) {
            Some(request) if request.key_watermark_hash.is_some() => downloads += 1,
            Some(request) => drop(consumer.handle(now, respond(&request, Status::Ok, 5, 10, &[0]))),
            None => {}
        }
    }
    assert!(downloads > 10, "{downloads}");
}
