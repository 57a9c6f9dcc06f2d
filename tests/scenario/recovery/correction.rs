//! Scenarios of Redis that lost writes: each kind of evidence begins a correction round, and the round brings
//! everybody back without a second reader (protocol 5).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::{
    Api, ConsumerFactory, Daemon, LoadBalancer, Member, RedisServer, encode, group_path,
    heartbeat_until_stable, monitoring_path, settle, wait_until,
};
use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey, HeartbeatResponse, Status};
use serde_json::{Value, json};

const LEASE: Duration = Duration::from_secs(3);

/// One group on one coordinator.
struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
    api: Api,
    group: GroupKey,
}

fn daemon(redis: &RedisServer) -> Daemon {
    Daemon::redis(redis).lease(LEASE.as_millis() as u64, 8_000).start()
}

impl Fixture {
    async fn start(shards: u32) -> Self {
        let redis = RedisServer::start();
        let daemon = daemon(&redis);
        let api = daemon.api();
        let group = api.create_stream("orders", shards).await;
        Fixture { redis, daemon, api, group }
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

    /// Redis falls back to `dump`, and only a coordinator that knows nothing of what was lost is left: whatever
    /// is noticed is noticed by what members say.
    async fn roll_back_with_new_coordinator(&mut self, dump: &[u8], members: &mut [Member]) {
        self.daemon.kill();
        self.redis.restore(&self.key(), dump).await;
        self.daemon = daemon(&self.redis);
        self.api = self.daemon.api();
        for member in members {
            member.connect_to(&self.api);
        }
    }

    async fn snapshot(&self) -> Value {
        self.redis.snapshot(&self.group).await.unwrap()
    }

    async fn version(&self) -> u64 {
        self.snapshot().await["metadataVersion"].as_u64().unwrap()
    }

    async fn correction_active(&self) -> bool {
        self.snapshot().await["metadataCorrection"].is_object()
    }

    /// Evidence by members, rounds begun, and what the actor noticed itself.
    async fn loss_metrics(&self) -> [f64; 3] {
        [
            self.api.metric("rsc_evidence_of_loss_total").await,
            self.api.metric("rsc_correction_begun_total").await,
            self.api.metric("rsc_metadata_version_regression_total").await,
        ]
    }

    /// The round ends, and everybody has a share that nobody else reads.
    async fn expect_recovery(&self, members: &mut [Member]) {
        wait_until("the round is over", async || {
            heartbeat_until_stable(&self.api, &self.group, members).await;
            !self.correction_active().await
        })
        .await;
        heartbeat_until_stable(&self.api, &self.group, members).await;
        let owned: usize = members.iter().map(|member| member.owned.len()).sum();
        assert_eq!(Some(owned as u64), self.snapshot().await["shardCount"].as_u64());
        let assignments =
            self.api.get(&format!("{}/assignments", monitoring_path(&self.group))).await.success();
        assert_eq!(assignments["invariantViolations"], json!([]), "{assignments}");
    }
}

/// `a` has been told to give two of its four shards to `b`, drains them, and everybody has the newest epoch: what
/// comes now moves the version alone.
async fn start_handoff(fixture: &Fixture) -> Vec<Member> {
    let (mut a, mut b) = (fixture.member("a"), fixture.member("b"));
    a.drains_slowly = true;
    a.heartbeat().await;
    wait_until("the hand-over is under way", async || {
        b.heartbeat().await;
        let response = a.heartbeat().await;
        a.draining.len() == 2 && a.epoch == b.epoch && a.epoch as u64 == response.assignment_epoch
    })
    .await;
    vec![a, b]
}

fn assigned(response: &HeartbeatResponse) -> BTreeSet<u32> {
    response.assignment.assigned_shards.iter().map(|shard| shard.shard_index).collect()
}

#[tokio::test]
async fn known_member_with_a_higher_version_is_told_redis_truth_and_admins_wait_until_everybody_is_back() {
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

    // Its answer is lost, and told again.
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
            "what it reads is its own"
        );
        assert!(response.assignment_lease_ms > 0);
    }
    assert_eq!(fixture.loss_metrics().await, [2.0, 1.0, 0.0], "evidence, a round, nothing noticed by itself");
    let correction = fixture.snapshot().await["metadataCorrection"].clone();
    assert_eq!(correction["targetMetadataVersion"], json!(stored), "{correction}");
    assert!(correction["observedMetadataVersion"].as_u64() > Some(stored), "{correction}");
    let view = fixture.api.get(&format!("{}/assignments", monitoring_path(&fixture.group))).await.success();
    assert_eq!(view["metadataCorrection"], correction);

    // On Redis's version, with the round still on.
    assert_eq!(a.heartbeat().await.status, Status::RevokePending);
    let forced = json!({"requestedBy": "test", "reason": "impatience", "force": true});
    let other = format!("/coord/v1/streams/{}/groups/{}", encode("orders"), encode("another"));
    let create = json!({"requestedBy": "test"});
    fixture
        .api
        .delete(&group_path(&fixture.group), &forced)
        .await
        .expect_error(ErrorCode::MetadataSyncInProgress);
    fixture.api.post(&other, &create).await.expect_error(ErrorCode::MetadataSyncInProgress);
    // Producers go on.
    fixture.api.get(&format!("{}/producer-routing", group_path(&fixture.group))).await.success();

    // Somebody who has nothing to do with it may come, and gets nothing new before the round is over.
    let mut d = fixture.member("d");
    let joined = d.heartbeat().await;
    assert_eq!((joined.status, assigned(&joined)), (Status::Ok, BTreeSet::new()));
    // A further party shows the loss as well: the round's age begins anew.
    let reads = b.owned.clone();
    let response = b.heartbeat().await;
    assert_eq!(response.status, Status::SyncMetadata);
    assert!(assigned(&response).is_subset(&reads), "{response:?}");
    let started = started.max(Instant::now());
    wait_until("something is granted", async || {
        a.heartbeat().await;
        b.heartbeat().await;
        d.heartbeat().await;
        let active = fixture.correction_active().await;
        assert!(!active || d.owned.is_empty(), "granted in a round");
        !d.owned.is_empty()
    })
    .await;
    assert!(
        started.elapsed() > LEASE * 9 / 10,
        "granted {:?} after the last sign of a loss",
        started.elapsed()
    );
    members.push(d);
    fixture.expect_recovery(&mut members).await;
    fixture.api.post(&other, &create).await.success();
}

#[tokio::test]
async fn shards_that_a_forgotten_member_still_reads_are_on_hold_for_one_lease() {
    let mut fixture = Fixture::start(4).await;
    let mut members = vec![fixture.member("a"), fixture.member("b")];
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    let dump = fixture.dump().await;
    let (mut c, version) = (fixture.member("c"), fixture.version().await);
    members.push(c);
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    c = members.pop().unwrap();
    fixture.roll_back_with_new_coordinator(&dump, std::slice::from_mut(&mut c)).await;
    for member in &mut members {
        member.connect_to(&fixture.api);
    }
    assert_eq!(fixture.version().await, version);
    let reads = c.owned.clone();
    assert!(!reads.is_empty());

    // Redis does not know c any more. The answer is lost: c reads on.
    let reported_at = Instant::now();
    assert_eq!(c.heartbeat_ignoring_response().await.status, Status::UnknownMemberId);
    assert_eq!(fixture.loss_metrics().await, [1.0, 1.0, 0.0]);
    let path = format!("{}/assignments", monitoring_path(&fixture.group));
    let view = fixture.api.get(&path).await.success();
    let held: BTreeSet<u32> = view["holds"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|hold| hold["memberId"] == "c" && hold["cause"] == "LOST_FUTURE")
        .map(|hold| hold["shardIndex"].as_u64().unwrap() as u32)
        .collect();
    assert_eq!(held, reads, "{view}");
    wait_until("the shards are granted again", async || {
        let mut granted = false;
        for member in &mut members {
            member.heartbeat().await;
            granted |= !member.owned.is_disjoint(&reads);
        }
        granted
    })
    .await;
    assert!(reported_at.elapsed() >= LEASE, "granted after {:?}", reported_at.elapsed());
    assert_eq!(c.heartbeat().await.status, Status::UnknownMemberId);
    members.push(c);
    fixture.expect_recovery(&mut members).await;
}

#[tokio::test]
async fn unknown_member_from_millions_ahead_is_counted_and_begins_nothing() {
    let fixture = Fixture::start(4).await;
    let mut members = vec![fixture.member("a")];
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    let mut unknown = fixture.member("stranger");
    unknown.epoch = 3;
    unknown.metadata_version = fixture.version().await + 2_000_000;
    unknown.owned = BTreeSet::from([0]);
    assert_eq!(unknown.heartbeat_ignoring_response().await.status, Status::UnknownMemberId);
    assert_eq!(fixture.loss_metrics().await, [1.0, 0.0, 0.0]);
    assert!(!fixture.correction_active().await);
    assert_eq!(members[0].heartbeat().await.status, Status::Ok);
    // As far as a loss can reach it is believed.
    unknown.metadata_version = fixture.version().await + 900_000;
    assert_eq!(unknown.heartbeat_ignoring_response().await.status, Status::UnknownMemberId);
    assert_eq!(fixture.loss_metrics().await, [2.0, 1.0, 0.0]);
    assert!(fixture.correction_active().await);
}

#[tokio::test]
async fn known_member_with_a_higher_epoch_at_the_stored_version_begins_a_round() {
    let mut fixture = Fixture::start(1).await;
    let mut members = vec![fixture.member("a")];
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    // A standby: a's shards do not change, so its new epoch travels with its lease and moves no version.
    members.push(fixture.member("b"));
    members[1].heartbeat().await;
    let dump = fixture.dump().await;
    let (epoch, version) = (members[0].epoch, fixture.version().await);
    members[0].heartbeat().await;
    assert!(members[0].epoch > epoch);
    assert_eq!((members[0].metadata_version, fixture.version().await), (version, version));

    fixture.roll_back_with_new_coordinator(&dump, &mut members).await;
    let response = members[0].heartbeat().await;
    assert_eq!((response.status, response.metadata_version), (Status::SyncMetadata, version));
    assert_eq!(response.member_epoch as u64, response.assignment_epoch, "handed out anew");
    assert_eq!(assigned(&response), BTreeSet::from([0]), "what is its own it keeps");
    assert_eq!(fixture.loss_metrics().await, [1.0, 1.0, 0.0]);
    assert_eq!(members[0].heartbeat().await.status, Status::RevokePending);
    fixture.expect_recovery(&mut members).await;
}

#[tokio::test]
async fn stored_version_with_another_token_is_another_history() {
    let mut fixture = Fixture::start(4).await;
    let mut members = start_handoff(&fixture).await;
    let dump = fixture.dump().await;
    // One history: a gives its shards back.
    let a = &mut members[0];
    a.finish_drains();
    a.heartbeat().await;
    a.drains_slowly = false;
    let version = a.metadata_version;
    assert_eq!((fixture.version().await, a.owned.len()), (version, 2));

    // The other: c comes instead, and the numbers are the same.
    fixture.roll_back_with_new_coordinator(&dump, &mut members).await;
    let mut c = fixture.member("c");
    c.heartbeat().await;
    assert_eq!(fixture.version().await, version, "the same number");
    assert_eq!(fixture.loss_metrics().await, [0.0, 0.0, 0.0]);
    let response = members[0].heartbeat().await;
    assert_eq!((response.status, response.metadata_version), (Status::SyncMetadata, version), "{response:?}");
    assert_eq!(fixture.loss_metrics().await, [1.0, 1.0, 0.0]);
    members.push(c);
    fixture.expect_recovery(&mut members).await;
}

/// How Redis falls back while its coordinator runs.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// A newcomer and all that came with it.
    Join,
    /// Nothing but some renewals of leases.
    Renewals,
    /// Nothing that a number shows: a write of the same numbers, but another one.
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
        Loss::Join => drop(fixture.member("c").heartbeat().await),
        Loss::Renewals => {
            members[0].heartbeat().await;
            assert_eq!(field("revision").await, numbers[0], "a renewal only");
        }
        Loss::WriteId => {}
    }
    let owned: Vec<BTreeSet<u32>> = members.iter().map(|member| member.owned.clone()).collect();
    match loss {
        Loss::Join | Loss::Renewals => fixture.redis.restore(&fixture.key(), &dump).await,
        Loss::WriteId => {
            fixture.redis.command::<()>(&["HSET", &fixture.key(), "writeId", "another history"]).await;
        }
    }
    assert_eq!([field("revision").await, field("liveRevision").await], numbers);

    // Nobody says anything: the actor looks when the leases in the record end.
    wait_until("the actor has noticed", async || fixture.loss_metrics().await == [0.0, 1.0, 1.0]).await;
    assert!(fixture.correction_active().await);
    fixture.daemon.wait_for_log("redis lost writes").await;
    let actor = fixture.api.get(&format!("{}/actor", monitoring_path(&fixture.group))).await.success();
    assert_eq!(actor["inService"], json!(false), "{actor}");
    let delete = json!({"requestedBy": "test", "reason": "impatience", "force": true});
    fixture
        .api
        .delete(&group_path(&fixture.group), &delete)
        .await
        .expect_error(ErrorCode::MetadataSyncInProgress);
    // Their leases are over in the record, and it is not theirs to pay for.
    for member in &mut members {
        assert_eq!(member.heartbeat().await.status, Status::RevokePending, "on Redis's version already");
    }
    fixture.expect_recovery(&mut members).await;
    let now: Vec<BTreeSet<u32>> = members.iter().map(|member| member.owned.clone()).collect();
    assert_eq!(now, owned, "nothing has moved");
    assert_eq!(fixture.loss_metrics().await, [0.0, 1.0, 1.0], "one loss, one round");
}

#[tokio::test]
async fn running_actor_notices_an_older_revision_by_itself() {
    expect_actor_detects(Loss::Join).await;
}

#[tokio::test]
async fn running_actor_notices_lost_renewals_by_itself() {
    expect_actor_detects(Loss::Renewals).await;
}

#[tokio::test]
async fn running_actor_notices_another_history_of_the_same_numbers_by_itself() {
    expect_actor_detects(Loss::WriteId).await;
}

#[tokio::test]
async fn lease_only_commits_of_another_instance_are_no_loss() {
    let fixture = Fixture::start(4).await;
    let neighbour = daemon(&fixture.redis);
    let apis = [fixture.api.clone(), neighbour.api()];
    let mut members = vec![fixture.member("a"), fixture.member("b")];
    heartbeat_until_stable(&fixture.api, &fixture.group, &mut members).await;
    let started = Instant::now();
    let mut sent = 0;
    wait_until("some leases have passed", async || {
        for member in &mut members {
            sent += 1;
            member.connect_to(&apis[sent / 3 % 2]);
            assert_eq!(member.heartbeat().await.status, Status::Ok);
        }
        started.elapsed() > LEASE * 2
    })
    .await;
    for api in &apis {
        assert_eq!(api.metric("rsc_metadata_version_regression_total").await, 0.0);
        assert_eq!(api.metric("rsc_correction_begun_total").await, 0.0);
    }
}

/// The one coordinator that runs looks before it decides: there is no moment between a loss and its first sign.
#[tokio::test]
async fn losses_under_a_running_coordinator_make_no_second_reader() {
    let fixture = Fixture::start(8).await;
    let factory = ConsumerFactory::new(&fixture.group, &LoadBalancer::new(&[&fixture.api]));
    let mut consumers = factory.start_many(3);
    settle(&fixture.api, &fixture.group, &consumers, 8).await;
    let mut dumps = vec![fixture.dump().await];
    for (number, id) in ["x", "y", "z"].into_iter().enumerate() {
        if number == 1 {
            consumers.remove(0).crash().await;
        }
        consumers.push(factory.start(id));
        wait_until("the newcomer reads", async || !consumers.last().unwrap().stats().reading.is_empty())
            .await;
        dumps.push(fixture.dump().await);
        fixture.redis.restore(&fixture.key(), &dumps[number]).await;
        wait_until("the loss is noticed", async || fixture.loss_metrics().await[2] > number as f64).await;
        settle(&fixture.api, &fixture.group, &consumers, 8).await;
    }
    for consumer in consumers {
        consumer.leave().await;
    }
    factory.journal.expect_no_overlap();
    // Every shard was read, and what the newcomers got was read anew.
    assert!(factory.journal.len() > 8);
}
