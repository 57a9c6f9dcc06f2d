//! The consumer state machine (protocol: "Client requirements"). Times are in seconds.

use std::assert_matches;
use std::time::Duration;

use rsc_client::state::{Action, ConsumerState, Event, Identity, Settings, ShardState, Termination};
use rsc_consumer_core::Admission;
use rsc_protocol::hash::key_hash;
use rsc_protocol::ordering::{HeldKey, KeyWatermark};
use rsc_protocol::{
    AssignedShard, Assignment, CapacityReport, Epoch, FencingToken, HeartbeatEpoch, HeartbeatRequest,
    HeartbeatResponse, MetadataVersion, RevokingState, Status,
};

use crate::at;

/// The heartbeat interval and the lease in every [`Response`].
pub(crate) const INTERVAL: f64 = 3.0;
pub(crate) const LEASE: f64 = 15.0;
const LEASE_MS: u64 = 15_000;
/// The default request timeout.
pub(crate) const TIMEOUT: f64 = 2.0;
/// The default lease for a response that has none.
const ASSUMED_LEASE: f64 = 13.5;
/// The bounds of the default backoff after one failure, which is 500 ms ± 50%.
const MIN_BACKOFF: f64 = 0.25;
pub(crate) const MAX_BACKOFF: f64 = 0.75;

const NO_SHARDS: [u32; 0] = [];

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

/// The coordinator's answer to a heartbeat. It has a lease of 15 s and a heartbeat interval of 3 s.
#[derive(Clone, Copy)]
pub(crate) struct Response<'a> {
    pub(crate) status: Status,
    pub(crate) epoch: HeartbeatEpoch,
    pub(crate) version: u64,
    /// The assigned shards.
    pub(crate) shards: &'a [u32],
}

/// Has the epoch and the version with which members join.
pub(crate) const OK: Response<'_> =
    Response { status: Status::Ok, epoch: HeartbeatEpoch(5), version: 10, shards: &[] };
/// Has the epoch and the version of the first rebalance after the join.
const REBALANCED: Response<'_> = Response { epoch: HeartbeatEpoch(6), version: 11, ..OK };
/// Answers a member that is leaving.
const LEAVING: Response<'_> = Response { epoch: HeartbeatEpoch::LEAVE, version: 11, ..OK };

impl Response<'_> {
    pub(crate) fn to(self, request: &HeartbeatRequest) -> Event {
        Event::Response(self.body(request))
    }

    pub(crate) fn body(self, request: &HeartbeatRequest) -> Box<HeartbeatResponse> {
        let Response { status, epoch, version, shards } = self;
        let assigned =
            |shard: &u32| AssignedShard { shard_index: *shard, fencing_token: Some(FencingToken(version)) };
        Box::new(HeartbeatResponse {
            response_to: request.request_id.clone(),
            status,
            member_id: "m".to_owned(),
            member_epoch: epoch,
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
            metadata_token: token_of(version),
            max_wait_ms: 0,
            key_watermark_hash: None,
            key_watermark: None,
            watermark: None,
            wait_replicas: 0,
            replicated_masters: Vec::new(),
            deployment: None,
            reason: "because".to_owned(),
        })
    }
}

fn token_of(version: u64) -> String {
    format!("token-{version}")
}

/// Returns a member that joined at second 0 and reads `shards`.
fn member_reading(shards: &[u32]) -> ConsumerState {
    instance_reading("i", shards)
}

fn instance_reading(instance_id: &str, shards: &[u32]) -> ConsumerState {
    let mut consumer = consumer_with(instance_id, Settings::default());
    let join = sent(&consumer.handle(at(0.0), Event::Tick)).expect("joins immediately");
    assert_eq!((join.member_epoch, join.metadata_version), (HeartbeatEpoch::JOIN, MetadataVersion(0)));
    let actions = consumer.handle(at(0.1), Response { shards, ..OK }.to(&join));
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

/// A heartbeat's report of a shard that the member is giving up.
#[derive(Debug, PartialEq)]
struct Revoking {
    shard: u32,
    state: RevokingState,
    in_flight: u64,
}

fn revoking(request: &HeartbeatRequest) -> Vec<Revoking> {
    let row = |report: &rsc_protocol::RevokingReport| Revoking {
        shard: report.shard.shard_index,
        state: report.state,
        in_flight: report.in_flight,
    };
    request.revoking_shards.iter().map(row).collect()
}

fn due_heartbeat(consumer: &mut ConsumerState, now: Duration) -> HeartbeatRequest {
    sent(&consumer.handle(now, Event::Tick)).expect("a heartbeat is due")
}

#[test]
fn first_heartbeat_joins_with_identity() {
    let mut consumer = consumer();
    let join = due_heartbeat(&mut consumer, at(0.0));
    join.check().expect("well-formed");
    assert_eq!(join.member_name.as_deref(), Some("orders-7"));
    assert_eq!(join.instance_id.as_deref(), Some("i"));
    assert_eq!(join.metadata_token, None);
    assert!(join.sequence > Some(1_000));
    assert!(!consumer.may_read(at(0.0)));
}

#[test]
fn reports_assignment_with_increasing_sequence() {
    let mut consumer = member_reading(&[1, 2]);
    let one = due_heartbeat(&mut consumer, at(INTERVAL));
    assert_eq!(
        (one.member_epoch, one.metadata_version, owned(&one)),
        (OK.epoch, MetadataVersion(OK.version), vec![1, 2])
    );
    assert_eq!(one.metadata_token, Some(token_of(OK.version)));
    assert_eq!(consumer.handle(at(INTERVAL + 0.1), Response { shards: &[1, 2], ..OK }.to(&one)), []);
    let two = due_heartbeat(&mut consumer, at(2.0 * INTERVAL));
    assert!(two.sequence > one.sequence && two.request_id != one.request_id);
}

#[test]
fn keeps_one_request_in_flight() {
    let mut consumer = member_reading(&[1]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    assert_eq!(consumer.handle(at(INTERVAL + TIMEOUT - 0.1), Event::Tick), []);
    assert_eq!(consumer.next_wakeup(), Some(at(INTERVAL + TIMEOUT)));
    let again = due_heartbeat(&mut consumer, at(INTERVAL + TIMEOUT));
    assert_ne!(again.request_id, request.request_id);
}

#[test]
fn ignores_response_after_timeout() {
    let mut consumer = member_reading(&[1]);
    let slow = due_heartbeat(&mut consumer, at(INTERVAL));
    let _ = due_heartbeat(&mut consumer, at(INTERVAL + TIMEOUT));
    assert_eq!(
        consumer.handle(at(INTERVAL + TIMEOUT + 0.1), Response { shards: &[1, 2], ..REBALANCED }.to(&slow)),
        []
    );
    assert!(!consumer.may_read(at(LEASE)), "an ignored response must not renew the lease");
    let mut consumer = member_reading(&[1]);
    let slow = due_heartbeat(&mut consumer, at(INTERVAL));
    // Without a tick after the timeout, the request is still in flight and its response applies.
    let actions =
        consumer.handle(at(INTERVAL + TIMEOUT + 0.5), Response { shards: &[1, 2], ..REBALANCED }.to(&slow));
    assert_eq!(started(&actions), [2]);
}

#[test]
fn ignores_duplicate_response() {
    let mut consumer = member_reading(&[1]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    let one = Response { shards: &[1], ..OK }.to(&request);
    let _ = consumer.handle(at(INTERVAL + 0.1), one.clone());
    let next = due_heartbeat(&mut consumer, at(2.0 * INTERVAL));
    let _ = consumer.handle(at(2.0 * INTERVAL + 0.1), Response { shards: &[], ..REBALANCED }.to(&next));
    assert_eq!(consumer.handle(at(2.0 * INTERVAL + 0.2), one), [], "a duplicate must not start a shard");
}

#[test]
fn lease_starts_at_send_time() {
    let mut consumer = member_reading(&[1]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    let _ = consumer.handle(at(INTERVAL + TIMEOUT - 0.1), Response { shards: &[1], ..OK }.to(&request));
    assert!(consumer.may_read(at(INTERVAL + LEASE - 0.01)));
    assert!(!consumer.may_read(at(INTERVAL + LEASE)));
}

#[test]
fn retry_is_the_only_nonfatal_status_that_does_not_renew_lease() {
    for (status, renews_lease) in [
        (Status::Ok, true),
        (Status::SyncMetadata, true),
        (Status::RevokePending, true),
        (Status::Retry, false),
    ] {
        let mut consumer = member_reading(&[1]);
        let request = due_heartbeat(&mut consumer, at(INTERVAL));
        let _ = consumer.handle(at(INTERVAL + 0.1), Response { status, shards: &[1], ..OK }.to(&request));
        assert_eq!(consumer.may_read(at(LEASE + 1.0)), renews_lease, "{status:?}");
    }
}

#[test]
fn assumes_default_lease_if_omitted() {
    let mut consumer = consumer();
    let join = due_heartbeat(&mut consumer, at(0.0));
    let mut response = Response { shards: &[1], ..OK }.body(&join);
    response.assignment_lease_ms = 0;
    let _ = consumer.handle(at(1.0), Event::Response(response));
    assert!(consumer.may_read(at(ASSUMED_LEASE - 0.1)) && !consumer.may_read(at(ASSUMED_LEASE)));
}

#[test]
fn abandons_shards_and_rejoins_after_lease_expiry() {
    let mut consumer = member_reading(&[1, 2]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    let actions = consumer.handle(at(INTERVAL + 0.1), Response { shards: &[1], ..REBALANCED }.to(&request));
    assert_eq!(drained(&actions), [2]);
    // The process is paused when the renewed lease expires.
    let actions = consumer.handle(at(2.0 * LEASE), Event::Tick);
    assert_eq!(abandoned(&actions), [1, 2], "draining shards are abandoned too");
    let join = sent(&actions).expect("rejoins");
    assert_eq!((join.member_epoch, owned(&join), revoking(&join)), (HeartbeatEpoch::JOIN, vec![], vec![]));
    assert_eq!(join.metadata_version, MetadataVersion(REBALANCED.version), "keeps the last version seen");
    assert_eq!(consumer.shards().count(), 0);
}

#[test]
fn ignores_response_after_lease_expiry() {
    let mut consumer = member_reading(&[1]);
    let request = due_heartbeat(&mut consumer, at(LEASE - 1.0));
    let actions = consumer.handle(at(LEASE + 0.5), Response { shards: &[1], ..OK }.to(&request));
    assert_eq!(abandoned(&actions), [1]);
    assert_eq!(started(&actions), NO_SHARDS);
    assert_eq!(sent(&actions).expect("rejoins").member_epoch, HeartbeatEpoch::JOIN);
}

#[test]
fn reports_drained_shard_until_confirmed() {
    let mut consumer = member_reading(&[1, 2]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    let actions = consumer.handle(at(INTERVAL + 0.1), Response { shards: &[1], ..REBALANCED }.to(&request));
    assert_eq!(drained(&actions), [2]);
    let request = due_heartbeat(&mut consumer, at(2.0 * INTERVAL));
    assert_eq!(owned(&request), [1]);
    assert_eq!(revoking(&request), [Revoking { shard: 2, state: RevokingState::Draining, in_flight: 1 }]);
    // The drain completes while a request is in flight, so it still has to be reported.
    let _ = consumer.handle(at(2.0 * INTERVAL + 0.1), Event::Drain { shard: 2, in_flight: 0 });
    let actions =
        consumer.handle(at(2.0 * INTERVAL + 0.2), Response { shards: &[1], ..REBALANCED }.to(&request));
    let request = sent(&actions).expect("reports immediately");
    assert_eq!(revoking(&request), [Revoking { shard: 2, state: RevokingState::Revoked, in_flight: 0 }]);
    // The response is lost, so the report is repeated until one arrives.
    let request = due_heartbeat(&mut consumer, at(2.0 * INTERVAL + TIMEOUT + 0.3));
    assert_eq!(revoking(&request), [Revoking { shard: 2, state: RevokingState::Revoked, in_flight: 0 }]);
    let _ = consumer.handle(
        at(2.0 * INTERVAL + TIMEOUT + 0.4),
        Response { version: 12, shards: &[1], ..REBALANCED }.to(&request),
    );
    assert_eq!(revoking(&due_heartbeat(&mut consumer, at(3.0 * INTERVAL + TIMEOUT + 0.4))), []);
}

#[test]
fn reports_completed_drain_immediately() {
    let mut consumer = member_reading(&[1, 2]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    let _ = consumer.handle(at(INTERVAL + 0.1), Response { shards: &[1], ..REBALANCED }.to(&request));
    assert_eq!(sent(&consumer.handle(at(INTERVAL + 0.2), Event::Drain { shard: 2, in_flight: 7 })), None);
    let request = sent(&consumer.handle(at(INTERVAL + 0.3), Event::Drain { shard: 2, in_flight: 0 }))
        .expect("immediately");
    assert_eq!(revoking(&request), [Revoking { shard: 2, state: RevokingState::Revoked, in_flight: 0 }]);
}

#[test]
fn only_ok_resumes_draining_shard() {
    for status in [Status::SyncMetadata, Status::RevokePending, Status::Retry] {
        let mut consumer = member_reading(&[1, 2]);
        let request = due_heartbeat(&mut consumer, at(INTERVAL));
        let _ = consumer.handle(at(INTERVAL + 0.1), Response { shards: &[1], ..REBALANCED }.to(&request));
        let request = due_heartbeat(&mut consumer, at(2.0 * INTERVAL));
        let response = Response { status, shards: &[1, 2, 3], ..REBALANCED };
        let actions = consumer.handle(at(2.0 * INTERVAL + 0.1), response.to(&request));
        assert_eq!(started(&actions), NO_SHARDS, "{status:?}");
        assert_eq!(
            consumer.shards().collect::<Vec<_>>(),
            [(1, ShardState::Reading), (2, ShardState::Draining { in_flight: 1 })]
        );
        let request = due_heartbeat(&mut consumer, at(3.0 * INTERVAL + 0.2));
        let response = Response { version: 12, shards: &[1, 2], ..REBALANCED };
        let actions = consumer.handle(at(3.0 * INTERVAL + 0.3), response.to(&request));
        assert_eq!(started(&actions), [2]);
        assert_eq!(
            consumer.handle(at(3.0 * INTERVAL + 0.4), Event::Drain { shard: 2, in_flight: 0 }),
            [],
            "ignores progress from the cancelled drain"
        );
    }
}

#[test]
fn sync_metadata_adopts_older_version_and_starts_no_shard() {
    let mut consumer = member_reading(&[1, 2]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    let response = Response {
        status: Status::SyncMetadata,
        epoch: HeartbeatEpoch(OK.epoch.0 - 1),
        version: OK.version - 3,
        shards: &[2, 3],
    };
    let actions = consumer.handle(at(INTERVAL + 0.1), response.to(&request));
    assert_eq!((drained(&actions), started(&actions)), (vec![1], vec![]));
    let next = due_heartbeat(&mut consumer, at(2.0 * INTERVAL));
    assert_eq!(
        (next.member_epoch, next.metadata_version, owned(&next)),
        (response.epoch, MetadataVersion(response.version), vec![2])
    );
    assert_eq!(next.metadata_token, Some(token_of(response.version)));
}

#[test]
fn rejoins_when_unknown_or_fenced() {
    for status in [Status::UnknownMemberId, Status::FencedMemberEpoch] {
        let mut consumer = member_reading(&[1, 2]);
        let request = due_heartbeat(&mut consumer, at(INTERVAL));
        let response = Response { status, epoch: HeartbeatEpoch::JOIN, version: 30, shards: &[] };
        let actions = consumer.handle(at(INTERVAL + 0.1), response.to(&request));
        assert_eq!(abandoned(&actions), [1, 2]);
        assert_matches!(actions.last(), Some(Action::Send(_)), "abandons shards before rejoining");
        let join = sent(&actions).expect("rejoins immediately");
        assert_eq!(
            (join.member_epoch, owned(&join), join.metadata_version),
            (HeartbeatEpoch::JOIN, vec![], MetadataVersion(response.version))
        );
        assert!(!consumer.may_read(at(INTERVAL + 0.2)));
        // A rejected join is retried after a full interval.
        assert_eq!(sent(&consumer.handle(at(INTERVAL + 0.2), response.to(&join))), None);
        assert_eq!(
            due_heartbeat(&mut consumer, at(INTERVAL + 0.2 + INTERVAL)).member_epoch,
            HeartbeatEpoch::JOIN
        );
    }
}

#[test]
fn terminates_on_permanent_rejection() {
    for status in [Status::InvalidRequest, Status::UnsupportedProtocol] {
        let mut consumer = member_reading(&[1]);
        let request = due_heartbeat(&mut consumer, at(INTERVAL));
        let response = Response { status, epoch: HeartbeatEpoch::JOIN, shards: &[], ..OK };
        let actions = consumer.handle(at(INTERVAL + 0.1), response.to(&request));
        let end = Termination::Rejected { status, reason: "because".to_owned() };
        assert_eq!(actions, [Action::Abandon(1), Action::Terminated(end)]);
        assert!(consumer.is_terminated() && !consumer.may_read(at(INTERVAL + 0.2)));
        assert_eq!(consumer.next_wakeup(), None);
        assert_eq!(consumer.handle(at(90.0), Event::Tick), []);
    }
}

#[test]
fn sends_leave_epoch_until_drained() {
    let mut consumer = member_reading(&[1, 2]);
    let actions = consumer.handle(at(1.0), Event::Leave);
    assert_eq!(drained(&actions), [1, 2]);
    let leave = sent(&actions).expect("immediately");
    assert_eq!(
        (leave.member_epoch, owned(&leave), leave.revoking_shards.len()),
        (HeartbeatEpoch::LEAVE, vec![], 2)
    );
    let _ = consumer.handle(at(1.1), Event::Drain { shard: 1, in_flight: 0 });
    let actions = consumer.handle(at(1.2), Response { shards: &[2], ..LEAVING }.to(&leave));
    assert_eq!(started(&actions), NO_SHARDS);
    let leave = sent(&actions).expect("reports shard 1 immediately");
    assert_eq!(
        revoking(&leave),
        [
            Revoking { shard: 1, state: RevokingState::Revoked, in_flight: 0 },
            Revoking { shard: 2, state: RevokingState::Draining, in_flight: 1 }
        ]
    );
    assert_eq!(consumer.handle(at(1.3), Response { version: 12, shards: &[], ..LEAVING }.to(&leave)), []);
    let actions = consumer.handle(at(1.4), Event::Drain { shard: 2, in_flight: 0 });
    let leave = sent(&actions).expect("the last one");
    let actions = consumer.handle(at(1.5), Response { version: 13, shards: &[], ..LEAVING }.to(&leave));
    assert_eq!(actions, [Action::Terminated(Termination::Left)]);
}

#[test]
fn leaving_during_join_starts_no_shard() {
    let mut consumer = consumer();
    let join = due_heartbeat(&mut consumer, at(0.0));
    assert_eq!(consumer.handle(at(0.1), Event::Leave), []);
    let actions = consumer.handle(at(0.2), Response { shards: &[1], ..OK }.to(&join));
    assert_eq!(started(&actions), NO_SHARDS);
    assert_eq!(sent(&actions).expect("leaves").member_epoch, HeartbeatEpoch::LEAVE);
}

#[test]
fn leaving_before_join_terminates_immediately() {
    assert_eq!(consumer().handle(at(0.0), Event::Leave), [Action::Terminated(Termination::Left)]);
}

#[test]
fn leaving_member_terminates_when_unknown_or_expired() {
    let mut consumer = member_reading(&[1]);
    let leave = sent(&consumer.handle(at(1.0), Event::Leave)).expect("leaves");
    let response =
        Response { status: Status::UnknownMemberId, epoch: HeartbeatEpoch::JOIN, shards: &[], ..OK };
    let actions = consumer.handle(at(1.1), response.to(&leave));
    assert_eq!(actions, [Action::Abandon(1), Action::Terminated(Termination::Left)]);
    let mut consumer = member_reading(&[1]);
    let _ = consumer.handle(at(1.0), Event::Leave);
    assert_eq!(
        consumer.handle(at(LEASE + 1.0), Event::Tick),
        [Action::Abandon(1), Action::Terminated(Termination::Left)]
    );
}

/// A process that was paused can find the response before it notices that the join has timed out.
#[test]
fn response_that_arrives_after_its_own_lease_starts_nothing() {
    let mut consumer = consumer();
    let join = sent(&consumer.handle(at(0.0), Event::Tick)).expect("joins immediately");

    let actions = consumer.handle(at(LEASE), Response { shards: &[1], ..OK }.to(&join));

    assert!(started(&actions).is_empty(), "{actions:?}");
    assert_eq!(sent(&actions).expect("joins again").member_epoch, HeartbeatEpoch::JOIN);
}

#[test]
fn retries_failed_request_and_keeps_lease() {
    let mut consumer = member_reading(&[1]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    let failed_at = INTERVAL + 0.1;
    assert_eq!(
        consumer.handle(at(failed_at), Event::Failed { request_id: request.request_id, retry_after: None }),
        []
    );
    assert_eq!(consumer.handle(at(failed_at + MIN_BACKOFF - 0.01), Event::Tick), []);
    assert_eq!(owned(&due_heartbeat(&mut consumer, at(failed_at + MAX_BACKOFF + 0.01))), [1]);
    assert!(consumer.may_read(at(LEASE - 0.1)));
}

/// Fails every request with 503 from second 3 to `until`, and returns the send times.
fn retry_times_until(consumer: &mut ConsumerState, until: Duration) -> Vec<f64> {
    let mut sent_at = Vec::new();
    let mut now = at(INTERVAL);
    while now < until {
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
        let mut consumer = instance_reading(&client.to_string(), &[1]);
        let tries = retry_times_until(&mut consumer, at(LEASE));
        for pair in tries.windows(2) {
            let left = LEASE - pair[0];
            let delay = pair[1] - pair[0];
            assert!(delay <= (left * 3.0 / 8.0).max(MAX_BACKOFF), "{delay} with {left} left: {tries:?}");
            assert!(delay >= MIN_BACKOFF, "{delay} with {left} left: {tries:?}");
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
    let mut consumer = member_reading(&[1]);
    let _ = retry_times_until(&mut consumer, at(LEASE));
    let mut now = at(LEASE);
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
    assert!(delays.iter().all(|delay| (0.5 * INTERVAL..1.5 * INTERVAL).contains(delay)), "{delays:?}");
}

#[test]
fn retry_status_changes_no_state() {
    let mut consumer = member_reading(&[1]);
    let request = due_heartbeat(&mut consumer, at(INTERVAL));
    let response = Response { status: Status::Retry, epoch: HeartbeatEpoch(99), version: 99, shards: &[2] };
    let failed_at = INTERVAL + 0.1;
    let actions = consumer.handle(at(failed_at), response.to(&request));
    assert_eq!(actions, []);
    let again = due_heartbeat(&mut consumer, at(failed_at + MAX_BACKOFF + 0.01));
    assert_eq!(
        (again.member_epoch, again.metadata_version, owned(&again)),
        (OK.epoch, MetadataVersion(OK.version), vec![1])
    );
}

#[test]
fn removed_leaving_member_gets_no_new_lease() {
    let mut consumer = member_reading(&[1]);
    let leave = sent(&consumer.handle(at(1.0), Event::Leave)).expect("leaves");
    let mut response = Response { shards: &[], ..LEAVING }.body(&leave);
    response.assignment_lease_ms = 0;
    let _ = consumer.handle(at(1.1), Event::Response(response));
    assert!(consumer.may_read(at(LEASE - 0.1)) && !consumer.may_read(at(LEASE)));
}

#[test]
fn remaining_lease_caps_long_backoff() {
    let mut consumer = consumer_with("i", Settings { retry_backoff: at(60.0), ..Settings::default() });
    let join = due_heartbeat(&mut consumer, at(0.0));
    let _ = consumer.handle(at(0.1), Response { shards: &[1], ..OK }.to(&join));
    let attempts = retry_times_until(&mut consumer, at(LEASE));
    assert!(attempts.len() >= 4, "{attempts:?}");
}

#[test]
fn key_watermark_lasts_while_responses_name_it_and_holds_only_its_keys() {
    const SHARD_WATERMARK: u64 = 10;
    const KEY_WATERMARK: u64 = 40;
    const HELD_AT: u64 = 20;

    let mut consumer = consumer();
    // Returns the hash that the request reports, and the watermarks after the response.
    let mut heartbeat = |now, hash: Option<&str>, key_watermark| {
        let request = sent(&consumer.handle(now, Event::Tick)).unwrap();
        let mut response =
            Response { epoch: HeartbeatEpoch(1), version: 1, shards: &[0], ..OK }.body(&request);
        response.watermark = Some(SHARD_WATERMARK);
        response.key_watermark_hash = hash.map(str::to_owned);
        response.key_watermark = key_watermark;
        let _ = consumer.handle(now, Event::Response(response));
        (request.key_watermark_hash.unwrap(), consumer.watermarks().clone())
    };
    let held = |key: &str, epoch| HeldKey { key_hash: key_hash(key.as_bytes()), epoch };
    let held_keys =
        vec![held("held", HELD_AT + 10), held("stale", SHARD_WATERMARK - 5), held("held", HELD_AT)];
    let by_key = KeyWatermark::new(KEY_WATERMARK, held_keys);
    let hash = by_key.hash();
    let (reported, watermarks) = heartbeat(at(0.0), Some(hash), Some(by_key.clone()));
    assert_eq!(reported, "");
    for (key, epoch, expected) in [
        (Some("free"), KEY_WATERMARK, Admission::Start),
        (Some("free"), KEY_WATERMARK + 1, Admission::ShardWaits),
        (Some("held"), HELD_AT, Admission::Start),
        (Some("held"), HELD_AT + 1, Admission::KeyHeld),
        (Some("held"), KEY_WATERMARK + 1, Admission::ShardWaits),
        (Some("stale"), SHARD_WATERMARK, Admission::Start),
        (None, SHARD_WATERMARK, Admission::Start),
        (None, SHARD_WATERMARK + 1, Admission::ShardWaits),
    ] {
        assert_eq!(watermarks.admit(key.map(str::as_bytes), epoch), expected, "{key:?} at {epoch}");
    }
    assert_eq!(heartbeat(at(INTERVAL), Some(hash), None), (hash.to_owned(), watermarks));
    let (_, watermarks) = heartbeat(at(2.0 * INTERVAL), Some("another"), None);
    assert_eq!(watermarks.by_key(), None);
    heartbeat(at(3.0 * INTERVAL), Some(hash), Some(by_key.clone()));
    let (_, watermarks) = heartbeat(at(4.0 * INTERVAL), None, None);
    assert_eq!(watermarks.admit(Some(b"free"), SHARD_WATERMARK + 1), Admission::ShardWaits);
}

#[test]
fn member_keeps_its_shards_although_the_held_keys_never_arrive_in_time() {
    let mut consumer = member_reading(&[0]);
    let mut downloads = 0;
    for second in 1..=60 {
        let now = at(f64::from(second));
        let actions = consumer.handle(now, Event::Tick);
        assert_eq!(abandoned(&actions), NO_SHARDS, "after {second} s");
        match sent(&actions) {
            Some(request) if request.key_watermark_hash.is_some() => downloads += 1,
            Some(request) => drop(consumer.handle(now, Response { shards: &[0], ..OK }.to(&request))),
            None => {}
        }
    }
    assert!(downloads > 10, "{downloads}");
}
