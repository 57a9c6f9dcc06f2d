//! Detecting that Redis lost writes, and recovering without overlapping reads (protocol: "Metadata
//! correction").

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey, HeartbeatResponse, MetadataVersion, RevokingState, Status};
use rsc_testkit::{
    Api, Daemon, Member, RedisServer, Replay, encode, group_path, heartbeat_until_stable, wait_until,
};
use serde_json::{Value, json};

use crate::support::{OWN_LEASE, assigned, create_with_own_lease, expect_recovery};

const LEASE: Duration = Duration::from_secs(3);

/// One group on one coordinator.
struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
    api: Api,
    group: GroupKey,
    start_daemon: fn(&RedisServer) -> Daemon,
}

fn daemon(redis: &RedisServer) -> Daemon {
    Daemon::redis(redis).lease(LEASE.as_millis() as u64, 8_000).start()
}

fn long_lease_daemon(redis: &RedisServer) -> Daemon {
    Daemon::redis(redis).long_lease().start()
}

impl Fixture {
    async fn start(shards: u32) -> Self {
        Fixture::start_with(daemon, shards).await
    }

    async fn start_with(start_daemon: fn(&RedisServer) -> Daemon, shards: u32) -> Self {
        let redis = RedisServer::start();
        let daemon = start_daemon(&redis);
        let api = daemon.api();
        let group = api.create_stream("orders", shards).await;
        Fixture { redis, daemon, api, group, start_daemon }
    }

    /// Like [`Self::start`], but only the group's lease is short, and none of the timeouts.
    async fn start_with_own_lease(shards: u32) -> Self {
        let redis = RedisServer::start();
        let daemon = long_lease_daemon(&redis);
        let api = daemon.api();
        let group = create_with_own_lease(&api, shards).await;
        Fixture { redis, daemon, api, group, start_daemon: long_lease_daemon }
    }

    fn key(&self) -> String {
        Keys::default().metadata(&self.group)
    }

    fn member(&self, id: &str) -> Member {
        Member::new(&self.api, &self.group, id)
    }

    async fn dump(&self) -> Vec<u8> {
        self.redis.dump(&self.key()).await.unwrap()
    }

    /// Restores `dump` and replaces the coordinator, so that only heartbeats can reveal the loss.
    async fn roll_back_with_new_coordinator(&mut self, dump: &[u8], members: &mut [Member]) {
        self.daemon.kill();
        self.redis.restore(&self.key(), dump).await;
        self.daemon = (self.start_daemon)(&self.redis);
        self.api = self.daemon.api();
        for member in members {
            member.connect_to(&self.api);
        }
    }

    async fn snapshot(&self) -> Value {
        self.redis.snapshot(&self.group).await.unwrap()
    }

    async fn version(&self) -> MetadataVersion {
        MetadataVersion(self.snapshot().await["metadataVersion"].as_u64().unwrap())
    }

    /// Returns the shards that each member owns, is granted or is draining, ordered by member id.
    async fn stored_ownership(&self) -> Vec<BTreeSet<u32>> {
        Replay::from_snapshot(&self.snapshot().await).ownership()
    }

    async fn correction_active(&self) -> bool {
        self.snapshot().await["metadataCorrection"].is_object()
    }

    /// Returns the counts of losses reported by members, corrections started, and losses detected
    /// by the actor.
    async fn loss_metrics(&self) -> [f64; 3] {
        [
            self.api.metric("rsc_metadata_loss_detected_total").await,
            self.api.metric("rsc_correction_started_total").await,
            self.api.metric("rsc_metadata_version_regression_total").await,
        ]
    }

    async fn health_reports_loss(&self) -> bool {
        let health = self.api.get("/coord/v1/monitoring/health").await.success();
        health["persistenceProblems"].to_string().contains("Redis has lost writes")
    }

    async fn expect_recovery(&self, members: &mut [Member]) {
        expect_recovery(&self.redis, &self.api, &self.group, members).await;
    }
}

/// Leaves `a` draining two of four shards for `b`. Both have the latest epoch, so finishing the
/// handoff changes only the version.
async fn start_handoff(fixture: &Fixture) -> Vec<Member> {
    let (mut a, mut b) = (fixture.member("a"), fixture.member("b"));
    a.drains_slowly = true;
    a.heartbeat().await;
    wait_until("the handoff has started", async || {
        b.heartbeat().await;
        let response = a.heartbeat().await;
        a.draining.len() == 2 && a.epoch == b.epoch && a.epoch.to_epoch() == response.assignment_epoch
    })
    .await;
    vec![a, b]
}

/// Leaves two members draining each other's shard after a rollback. Returns them and their targets.
async fn lose_swap_of_shards(fixture: &mut Fixture) -> (Vec<Member>, [BTreeSet<u32>; 2]) {
    let mut members = vec![fixture.member("a"), fixture.member("b")];
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    let dump = fixture.dump().await;
    let targets = [members[0].owned.clone(), members[1].owned.clone()];

    // In the writes that will be lost, `a` and `b` swap shards: each owner in turn leaves, hands
    // its shard to the standby, and rejoins as the next standby.
    let mut standby = fixture.member("c");
    for _ in 0..3 {
        standby.reset();
        standby.heartbeat().await;
        members.push(standby);
        standby = members.remove(0);
        standby.leave().await;
        heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    }
    assert_eq!(members[0].owned, targets[1]);
    fixture.roll_back_with_new_coordinator(&dump, &mut members).await;
    for member in &mut members {
        member.drains_slowly = true;
        assert_eq!(member.heartbeat().await.status, Status::SyncMetadata);
        assert_eq!((member.owned.len(), member.draining.len()), (0, 1));
    }
    (members, targets)
}

async fn expect_revoke_pending(members: &mut [Member]) {
    for member in members {
        let response = member.heartbeat().await;
        assert_eq!((response.status, assigned(&response)), (Status::RevokePending, BTreeSet::new()));
    }
}

/// Has three members report revokes after a rollback, and checks that only an owner's is accepted.
///
/// The second member is still draining afterwards.
async fn report_stale_revokes(fixture: &mut Fixture) -> [Member; 3] {
    let mut members = ["a", "b", "c"].map(|id| fixture.member(id));
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members[..2]).await;
    // `a` and `b` each start draining one shard for `c`.
    members[2].heartbeat().await;
    for member in &mut members[..2] {
        member.drains_slowly = true;
        member.heartbeat().await;
        member.heartbeat().await;
    }
    let dump = fixture.dump().await;
    let before = fixture.stored_ownership().await;
    assert_eq!(before.iter().map(BTreeSet::len).collect::<Vec<_>>(), [3, 3, 0]);
    // The release by `a` and the grant to `c` are lost.
    members[0].finish_drains();
    for member in &mut members {
        member.heartbeat().await;
    }
    fixture.roll_back_with_new_coordinator(&dump, &mut members).await;
    // A member's first evidence restarts the correction, which voids the responses to the others.
    for member in &mut members {
        member.heartbeat_ignoring_response().await;
    }

    // Each member reports REVOKED for every shard that it is not reading or draining.
    let mut report_concurrently = async |expected: Status| {
        for member in &mut members {
            for shard in &(0..6).collect() - &member.owned {
                member.draining.entry(shard).or_insert(RevokingState::Revoked);
            }
        }
        for response in join_all(members.iter_mut().map(Member::heartbeat)).await {
            assert_eq!(response.status, expected, "{response:?}");
        }
    };
    report_concurrently(Status::SyncMetadata).await;
    assert_eq!(fixture.stored_ownership().await, before, "reports from the lost version release nothing");
    report_concurrently(Status::RevokePending).await;
    let expected = [members[0].owned.clone(), before[1].clone(), BTreeSet::new()];
    assert_eq!(expected[0].len(), 2);
    assert_eq!(fixture.stored_ownership().await, expected, "only the revoke by the owner is accepted");
    members
}

mod priority {
    use super::*;

    #[tokio::test]
    async fn repeats_sync_metadata_for_previous_version() {
        let mut fixture = Fixture::start_with(long_lease_daemon, 4).await;
        let mut members = start_handoff(&fixture).await;
        let (dump, stored) = (fixture.dump().await, fixture.version().await);
        members[0].finish_drains();
        assert_eq!(members[0].heartbeat().await.metadata_version, stored + 1);
        fixture.roll_back_with_new_coordinator(&dump, &mut members).await;

        let lost = members[0].heartbeat_ignoring_response().await;
        assert_eq!((lost.status, lost.metadata_version), (Status::SyncMetadata, stored));
        let repeated = members[0].heartbeat().await;
        assert_eq!(HeartbeatResponse { response_to: lost.response_to.clone(), ..repeated }, lost);
        assert_eq!(fixture.version().await, stored, "the version is not raised to match the member");
    }

    #[tokio::test]
    async fn returns_revoke_pending_after_sync_metadata() {
        let mut fixture = Fixture::start_with(long_lease_daemon, 2).await;
        let (mut members, _) = lose_swap_of_shards(&mut fixture).await;
        expect_revoke_pending(&mut members).await;
        members[0].finish_drains();
        expect_revoke_pending(&mut members).await;
    }

    #[tokio::test]
    async fn accepts_only_revokes_that_match_stored_ownership() {
        let mut fixture = Fixture::start_with(long_lease_daemon, 6).await;
        report_stale_revokes(&mut fixture).await;
    }
}

#[tokio::test]
async fn returns_revoke_pending_until_all_drains_finish() {
    let mut fixture = Fixture::start_with_own_lease(2).await;
    let (mut members, targets) = lose_swap_of_shards(&mut fixture).await;

    // Even after the grace period, `b` waits for its own drain, and `a` waits for `b`.
    members[0].finish_drains();
    let started = Instant::now();
    wait_until("the grace period has passed", async || {
        expect_revoke_pending(&mut members).await;
        started.elapsed() > OWN_LEASE.mul_f64(1.2)
    })
    .await;

    members[1].finish_drains();
    members[1].heartbeat().await;
    for (member, target) in members.iter_mut().zip(&targets) {
        assert_eq!((member.heartbeat().await.status, &member.owned), (Status::Ok, target));
    }
}

#[tokio::test]
async fn recovers_after_stale_revokes() {
    let mut fixture = Fixture::start_with_own_lease(6).await;
    let mut members = report_stale_revokes(&mut fixture).await;
    members[1].finish_drains();
    fixture.expect_recovery(&mut members).await;
}

#[tokio::test]
async fn correction_blocks_grants_and_admin_changes() {
    let mut fixture = Fixture::start(4).await;
    let mut members = start_handoff(&fixture).await;
    let dump = fixture.dump().await;
    members[0].finish_drains();
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    let epoch = members[0].epoch;
    fixture.roll_back_with_new_coordinator(&dump, &mut members).await;
    let stored = fixture.version().await;
    let [a, b] = &mut members[..] else { unreachable!() };
    assert!(a.metadata_version > stored);
    a.drains_slowly = false;
    let reads = a.owned.clone();

    // The first response is lost.
    let lost = a.heartbeat_ignoring_response().await;
    let started = Instant::now();
    let response = a.heartbeat().await;
    for response in [&lost, &response] {
        assert_eq!(
            (response.status, response.metadata_version),
            (Status::SyncMetadata, stored),
            "{response:?}"
        );
        assert_eq!(
            (response.member_epoch, assigned(response)),
            (epoch, reads.clone()),
            "the member keeps its shards"
        );
        assert!(response.assignment_lease_ms > 0);
    }
    assert_eq!(fixture.loss_metrics().await, [2.0, 1.0, 0.0], "two reports start one correction");
    let correction = fixture.snapshot().await["metadataCorrection"].clone();
    assert_eq!(correction["targetMetadataVersion"], json!(stored), "{correction}");
    assert!(correction["observedMetadataVersion"].as_u64() > Some(stored.0), "{correction}");
    let view = fixture.api.checked_assignments(&fixture.group).await;
    assert_eq!(view["metadataCorrection"], correction);

    // The member now has the stored version, but the correction is still active.
    assert_eq!(a.heartbeat().await.status, Status::RevokePending);
    let forced = json!({"requestedBy": "test", "reason": "test", "force": true});
    let other = format!("/coord/v1/streams/{}/groups/{}", encode("orders"), encode("another"));
    let create = json!({"requestedBy": "test"});
    fixture
        .api
        .delete(&group_path(&fixture.group), &forced)
        .await
        .expect_error(ErrorCode::MetadataSyncInProgress);
    fixture.api.post(&other, &create).await.expect_error(ErrorCode::MetadataSyncInProgress);
    // Producer routing stays available.
    fixture.api.get(&format!("{}/producer-routing", group_path(&fixture.group))).await.success();

    // A new member can join, but gets no shards until the correction ends.
    let mut d = fixture.member("d");
    let joined = d.heartbeat().await;
    assert_eq!((joined.status, assigned(&joined)), (Status::Ok, BTreeSet::new()));
    // Evidence from another member restarts the grace period.
    let reads = b.owned.clone();
    let response = b.heartbeat().await;
    assert_eq!(response.status, Status::SyncMetadata);
    assert!(assigned(&response).is_subset(&reads), "{response:?}");
    let started = started.max(Instant::now());
    wait_until("a shard is granted", async || {
        a.heartbeat().await;
        b.heartbeat().await;
        d.heartbeat().await;
        let active = fixture.correction_active().await;
        assert!(!active || d.owned.is_empty(), "granted during the correction");
        !d.owned.is_empty()
    })
    .await;
    assert!(
        started.elapsed() > LEASE * 9 / 10,
        "granted {:?} after the last evidence of loss",
        started.elapsed()
    );
    members.push(d);
    fixture.expect_recovery(&mut members).await;
    assert!(fixture.health_reports_loss().await, "the warning outlasts the correction");
    fixture.api.post(&other, &create).await.success();
}

/// The kind of write that Redis loses while the coordinator is running.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Renewals,
    /// A different write with the same revisions replaces the last one.
    WriteId,
}

async fn expect_actor_detects(loss: Loss) {
    let fixture = Fixture::start(4).await;
    let mut members = vec![fixture.member("a"), fixture.member("b")];
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    for member in &mut members {
        member.heartbeat().await;
    }
    let field = async |name: &str| fixture.redis.metadata_field(&fixture.group, name).await.unwrap();
    let (dump, numbers) = (fixture.dump().await, [field("revision").await, field("liveRevision").await]);
    match loss {
        Loss::Renewals => {
            members[0].heartbeat().await;
            assert_eq!(field("revision").await, numbers[0], "a renewal only");
        }
        Loss::WriteId => {}
    }
    let owned: Vec<BTreeSet<u32>> = members.iter().map(|member| member.owned.clone()).collect();
    match loss {
        Loss::Renewals => fixture.redis.restore(&fixture.key(), &dump).await,
        Loss::WriteId => {
            fixture.redis.command::<()>(&["HSET", &fixture.key(), "writeId", "another history"]).await;
        }
    }
    assert_eq!([field("revision").await, field("liveRevision").await], numbers);

    // Without heartbeats, the actor reloads the group when the stored leases end.
    wait_until("the actor detects the loss", async || fixture.loss_metrics().await == [0.0, 1.0, 1.0]).await;
    assert!(fixture.correction_active().await);
    fixture.daemon.wait_for_log("Redis lost writes").await;
    let actor = fixture.api.actor_status(&fixture.group).await;
    assert_eq!(actor["expiryEnabled"], json!(false), "{actor}");
    let delete = json!({"requestedBy": "test", "reason": "test", "force": true});
    fixture
        .api
        .delete(&group_path(&fixture.group), &delete)
        .await
        .expect_error(ErrorCode::MetadataSyncInProgress);
    // The stored leases have ended, but the members must not be expired for that.
    for member in &mut members {
        assert_eq!(
            member.heartbeat().await.status,
            Status::RevokePending,
            "the member already has the stored version"
        );
    }
    fixture.expect_recovery(&mut members).await;
    let now: Vec<BTreeSet<u32>> = members.iter().map(|member| member.owned.clone()).collect();
    assert_eq!(now, owned, "no shard moves");
    assert_eq!(fixture.loss_metrics().await, [0.0, 1.0, 1.0], "one loss starts one correction");
    assert!(fixture.health_reports_loss().await, "the warning outlasts the correction");
}

#[tokio::test]
async fn actor_detects_lost_renewals() {
    expect_actor_detects(Loss::Renewals).await;
}

#[tokio::test]
async fn actor_detects_replaced_write() {
    expect_actor_detects(Loss::WriteId).await;
}
