//! Legacy clients during metadata loss and group recreation (protocol: "Metadata correction").

use std::collections::BTreeSet;

use crate::support::LegacyClient;
use rsc_protocol::admin::{GroupResponse, GroupState};
use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, MetadataVersion};
use rsc_testkit::{Api, Daemon, Member, OwnershipJournal, Proxy, RedisServer, group_path, wait_until};
use serde_json::json;

/// Lease for tests that wait for expiry.
const SHORT_MS: u64 = 2_000;
/// Lease for tests that must act before expiry.
const LONG_MS: u64 = 5_000;
const SHARDS: usize = 6;

/// A group whose clients connect through `front`, so that the coordinator can be replaced.
struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
    api: Api,
    front: Proxy,
    group: GroupKey,
    lease_ms: u64,
}

fn daemon(redis_url: &str, lease_ms: u64) -> Daemon {
    Daemon::builder(&["--redis-url", redis_url]).lease(lease_ms, 10_000).start()
}

impl Fixture {
    async fn start(shards: usize, lease_ms: u64) -> Self {
        let redis = RedisServer::start();
        let url = redis.url();
        Fixture::on(redis, &url, shards, lease_ms).await
    }

    /// Like [`Self::start`], with the coordinator connecting to Redis at `url`.
    async fn on(redis: RedisServer, url: &str, shards: usize, lease_ms: u64) -> Self {
        let daemon = daemon(url, lease_ms);
        let api = daemon.api();
        let group = api.create_stream("orders", shards as u32).await;
        let front = Proxy::start(daemon.port());
        Fixture { redis, daemon, api, front, group, lease_ms }
    }

    fn key(&self) -> String {
        Keys::default().metadata(&self.group)
    }

    /// Starts a client whose lease is 90% of the coordinator's (ADR 0012).
    fn client(&self, id: &str) -> LegacyClient {
        let url = self.front.http_url();
        LegacyClient::start(&url, &self.group, id, self.lease_ms as f64 / 1_000.0 * 0.9)
    }

    async fn dump(&self) -> Vec<u8> {
        self.redis.dump(&self.key()).await.unwrap()
    }

    async fn restore(&self, dump: &[u8]) {
        self.redis.restore(&self.key(), dump).await;
    }

    /// Disconnects the clients, restores `dump` and replaces the coordinator.
    async fn roll_back_with_new_coordinator(&mut self, dump: &[u8]) {
        self.front.set_upstream(None);
        self.daemon.kill();
        self.restore(dump).await;
        self.daemon = daemon(&self.redis.url(), self.lease_ms);
        self.api = self.daemon.api();
    }

    fn reconnect_clients(&self) {
        self.front.set_upstream(Some(self.daemon.port()));
    }

    async fn version(&self) -> MetadataVersion {
        MetadataVersion(self.redis.snapshot(&self.group).await.unwrap()["metadataVersion"].as_u64().unwrap())
    }

    async fn metric(&self, name: &str) -> f64 {
        self.api.metric(name).await
    }

    /// Waits until the group is `STABLE`, no correction is active and each shard has one reader.
    async fn settle(&self, clients: &[&LegacyClient], shards: usize) {
        let path = group_path(&self.group);
        wait_until("the clients have settled", async || {
            let response = self.api.get(&path).await;
            let Some(snapshot) = self.redis.snapshot(&self.group).await else { return false };
            if !response.status.is_success() || snapshot["metadataCorrection"].is_object() {
                return false;
            }
            let view: GroupResponse = response.parse();
            let shares: Vec<BTreeSet<u32>> = clients.iter().map(|client| client.settled_shards()).collect();
            view.state == GroupState::Stable
                && view.live_members == clients.len()
                && shares.iter().map(BTreeSet::len).sum::<usize>() == shards
                && shares.iter().flatten().collect::<BTreeSet<_>>().len() == shards
        })
        .await;
        self.api.checked_assignments(&self.group).await;
    }
}

/// Stops the clients gracefully and returns their read intervals.
fn journal_of(clients: Vec<LegacyClient>) -> OwnershipJournal {
    let journal = OwnershipJournal::default();
    for mut client in clients {
        assert_eq!(client.leave().code(), Some(0));
        client.record_in(&journal);
    }
    journal
}

fn event_count(client: &LegacyClient, event: &str) -> usize {
    client.lines().iter().filter(|line| line.event == event).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_coordinator_detects_lost_join() {
    let mut fixture = Fixture::start(SHARDS, LONG_MS).await;
    let (o0, o1) = (fixture.client("o0"), fixture.client("o1"));
    fixture.settle(&[&o0, &o1], SHARDS).await;
    let dump = fixture.dump().await;
    let o2 = fixture.client("o2");
    fixture.settle(&[&o0, &o1, &o2], SHARDS).await;
    fixture.roll_back_with_new_coordinator(&dump).await;
    fixture.reconnect_clients();
    fixture.settle(&[&o0, &o1, &o2], SHARDS).await;
    assert!(
        fixture.metric("rsc_metadata_loss_detected_total").await >= 2.0,
        "both known and unknown members report the loss"
    );
    assert!(fixture.metric("rsc_correction_started_total").await >= 1.0);
    assert_eq!(fixture.metric("rsc_metadata_version_regression_total").await, 0.0);
    assert!(event_count(&o2, "UNKNOWN_MEMBER_ID") >= 1);
    assert!(event_count(&o0, "SYNC_METADATA") + event_count(&o1, "SYNC_METADATA") >= 1);
    // `o2` reads shards that the restored metadata assigns to `o0`. The grace period prevents an
    // overlap.
    journal_of(vec![o0, o1, o2]).expect_no_overlap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn higher_epoch_resyncs_without_interruption() {
    let mut fixture = Fixture::start(1, LONG_MS).await;
    let o0 = fixture.client("o0");
    fixture.settle(&[&o0], 1).await;
    let epoch_of = |snapshot: &str| -> u64 {
        let live: serde_json::Value = serde_json::from_str(snapshot).unwrap();
        live["memberEpoch"].as_u64().unwrap()
    };
    let epoch = async || {
        let live = fixture.redis.metadata_field(&fixture.group, "live:o0").await.unwrap();
        epoch_of(&live)
    };
    // A standby joins. The new epoch of `o0` is stored with its next renewal, which does not change
    // the version. Take a dump before that renewal.
    let mut standbys = 0;
    let (before, old, version) = loop {
        let old = epoch().await;
        standbys += 1;
        Member::without_instance_id(&fixture.api, &fixture.group, &format!("standby-{standbys}"))
            .heartbeat()
            .await;
        let (dump, version) = (fixture.dump().await, fixture.version().await);
        if epoch().await == old {
            break (dump, old, version);
        }
    };
    wait_until("the new epoch of o0 is stored", async || epoch().await > old).await;
    // Wait for two responses, because one may already be in flight.
    let responses = event_count(&o0, "OK");
    wait_until("o0 has its new epoch", async || event_count(&o0, "OK") >= responses + 2).await;
    assert_eq!(fixture.version().await, version);
    fixture.roll_back_with_new_coordinator(&before).await;
    fixture.reconnect_clients();
    wait_until("the loss is detected", async || {
        fixture.metric("rsc_metadata_loss_detected_total").await > 0.0
    })
    .await;
    assert_eq!(fixture.version().await, version);
    wait_until("o0 receives SYNC_METADATA", async || event_count(&o0, "SYNC_METADATA") >= 1).await;
    // The standbys expire.
    fixture.settle(&[&o0], 1).await;
    assert_eq!(event_count(&o0, "lease expired"), 0);
    assert_eq!(event_count(&o0, "FENCED_MEMBER_EPOCH"), 0);
    journal_of(vec![o0]).expect_no_overlap();
}

/// Grants half of the shards to `o0` without changing its epoch, then loses that write and replaces
/// the coordinator. Also returns the lost version.
async fn lose_grant() -> (Fixture, LegacyClient, MetadataVersion) {
    let mut fixture = Fixture::start(SHARDS, LONG_MS).await;
    let mut old_owner = Member::new(&fixture.api, &fixture.group, "old-owner");
    old_owner.drains_slowly = true;
    old_owner.heartbeat().await;
    let o0 = fixture.client("o0");
    wait_until("o0 has the new epoch and pending shards", async || {
        old_owner.heartbeat().await;
        old_owner.draining.len() == SHARDS / 2 && event_count(&o0, "OK") >= 2
    })
    .await;
    let dump = fixture.dump().await;
    old_owner.finish_drains();
    old_owner.heartbeat().await;
    wait_until("o0 reads", async || o0.settled_shards().len() == SHARDS / 2).await;
    let version = fixture.version().await;
    fixture.roll_back_with_new_coordinator(&dump).await;
    assert!(fixture.version().await < version);
    (fixture, o0, version)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn higher_version_resyncs_to_stored_assignment() {
    let (fixture, o0, _) = lose_grant().await;
    fixture.reconnect_clients();
    wait_until("o0 receives SYNC_METADATA", async || event_count(&o0, "SYNC_METADATA") >= 1).await;
    assert_eq!(fixture.metric("rsc_correction_started_total").await, 1.0);
    assert_eq!(fixture.metric("rsc_metadata_version_regression_total").await, 0.0);
    let synced = o0.lines().into_iter().find(|line| line.event == "SYNC_METADATA").unwrap();
    assert!(synced.reading.is_empty(), "the restored metadata grants nothing to o0: {synced:?}");
    // The old owner expires.
    fixture.settle(&[&o0], SHARDS).await;
    assert_eq!(event_count(&o0, "FENCED_MEMBER_EPOCH"), 0);
    journal_of(vec![o0]).expect_no_overlap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fences_client_with_divergent_ownership() {
    let (fixture, o0, version) = lose_grant().await;
    // Reach the same version through different transitions. Without a token, the divergence is not
    // visible in the version.
    let mut newcomers = Vec::new();
    while fixture.version().await < version {
        newcomers.push(Member::new(&fixture.api, &fixture.group, &format!("n{}", newcomers.len())));
        newcomers.last_mut().unwrap().heartbeat().await;
    }
    assert_eq!(fixture.version().await, version);
    assert!(!newcomers.is_empty());
    fixture.reconnect_clients();
    wait_until("o0 is fenced", async || event_count(&o0, "FENCED_MEMBER_EPOCH") >= 1).await;
    assert_eq!(fixture.metric("rsc_ownership_violation_total").await, 1.0);
    assert_eq!(fixture.metric("rsc_correction_started_total").await, 0.0, "no other evidence of loss exists");
    for newcomer in &mut newcomers {
        newcomer.leave().await;
    }
    // The old owner expires.
    fixture.settle(&[&o0], SHARDS).await;
    journal_of(vec![o0]).expect_no_overlap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_detected_by_actor_does_not_interrupt_reads() {
    let fixture = Fixture::start(SHARDS, LONG_MS).await;
    let (o0, o1) = (fixture.client("o0"), fixture.client("o1"));
    fixture.settle(&[&o0, &o1], SHARDS).await;
    let read = [o0.settled_shards(), o1.settled_shards()];
    // First lose some renewals, then change only the write id.
    let dump = fixture.dump().await;
    let renewals = event_count(&o0, "OK");
    wait_until("o0 has renewed its lease", async || event_count(&o0, "OK") > renewals).await;
    fixture.restore(&dump).await;
    wait_until("the actor detects the loss", async || {
        fixture.metric("rsc_metadata_version_regression_total").await == 1.0
    })
    .await;
    fixture.settle(&[&o0, &o1], SHARDS).await;
    fixture.redis.command::<()>(&["HSET", &fixture.key(), "writeId", "another history"]).await;
    wait_until("the actor detects the loss", async || {
        fixture.metric("rsc_metadata_version_regression_total").await == 2.0
    })
    .await;
    fixture.settle(&[&o0, &o1], SHARDS).await;
    for (client, read) in [&o0, &o1].into_iter().zip(&read) {
        assert_eq!(&client.settled_shards(), read);
        assert!(event_count(client, "REVOKE_PENDING") >= 1);
        let interrupted: Vec<_> =
            client.lines().into_iter().skip_while(|line| line.reading != *read).collect();
        assert!(interrupted.iter().all(|line| line.reading == *read), "{interrupted:?}");
    }
    journal_of(vec![o0, o1]).expect_no_overlap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_losses_cause_no_overlapping_reads() {
    let fixture = Fixture::start(SHARDS, SHORT_MS).await;
    let empty = fixture.dump().await;
    let mut clients = vec![fixture.client("o0"), fixture.client("o1")];
    fixture.settle(&clients.iter().collect::<Vec<_>>(), SHARDS).await;
    let two = fixture.dump().await;
    clients.push(fixture.client("o2"));
    fixture.settle(&clients.iter().collect::<Vec<_>>(), SHARDS).await;
    for (number, dump) in [&two, &empty, &two].into_iter().enumerate() {
        fixture.restore(dump).await;
        wait_until("the actor detects the loss", async || {
            fixture.metric("rsc_metadata_version_regression_total").await > number as f64
        })
        .await;
        fixture.settle(&clients.iter().collect::<Vec<_>>(), SHARDS).await;
    }
    journal_of(clients).expect_no_overlap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_rejoin_recreated_group() {
    let fixture = Fixture::start(SHARDS, SHORT_MS).await;
    let (o0, o1) = (fixture.client("o0"), fixture.client("o1"));
    fixture.settle(&[&o0, &o1], SHARDS).await;
    let api = fixture.api.clone();
    let forced = json!({"requestedBy": "test", "reason": "test", "force": true});
    // The disconnected clients read until their leases expire. Nothing may be granted before then.
    fixture.front.set_upstream(None);
    api.delete(&group_path(&fixture.group), &forced).await.success();
    api.create_group(&fixture.group, SHARDS as u32).await;
    let mut newcomer = Member::new(&api, &fixture.group, "newcomer");
    wait_until("the newcomer is granted a shard", async || {
        newcomer.heartbeat().await;
        !newcomer.owned.is_empty()
    })
    .await;
    let granted_at = rsc_testkit::monotonic_us();
    newcomer.leave().await;
    fixture.reconnect_clients();
    fixture.settle(&[&o0, &o1], SHARDS).await;
    assert_eq!(fixture.metric("rsc_correction_started_total").await, 0.0);
    let journal = OwnershipJournal::default();
    journal.record(rsc_testkit::ReadInterval {
        shard: 0,
        reader: "newcomer".to_owned(),
        from_us: granted_at,
        until_us: granted_at + 2,
    });
    let lease_over = [&o0, &o1].iter().all(|client| event_count(client, "lease expired") == 1);
    assert!(lease_over, "both clients read until their leases expire");
    for mut client in [o0, o1] {
        assert_eq!(client.leave().code(), Some(0));
        client.record_in(&journal);
    }
    assert!(journal.overlaps(0).is_empty(), "{:?}", journal.overlaps(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_metadata_stops_clients_until_restored() {
    let fixture = Fixture::start(SHARDS, SHORT_MS).await;
    let (o0, o1) = (fixture.client("o0"), fixture.client("o1"));
    fixture.settle(&[&o0, &o1], SHARDS).await;
    let dump = fixture.dump().await;
    fixture.redis.command::<()>(&["DEL", &fixture.key()]).await;
    wait_until("both have stopped", async || {
        [&o0, &o1]
            .iter()
            .all(|client| event_count(client, "lease expired") == 1 && event_count(client, "rejected") > 3)
    })
    .await;
    assert!(fixture.redis.dump(&fixture.key()).await.is_none(), "joins must not recreate the metadata");
    fixture.restore(&dump).await;
    fixture.settle(&[&o0, &o1], SHARDS).await;
    journal_of(vec![o0, o1]).expect_no_overlap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brief_metadata_loss_does_not_interrupt_reads() {
    let redis = RedisServer::start();
    let proxy = Proxy::start(redis.port());
    let url = proxy.redis_url();
    let fixture = Fixture::on(redis, &url, SHARDS, LONG_MS).await;
    let o0 = fixture.client("o0");
    fixture.settle(&[&o0], SHARDS).await;
    for attempt in 1..=3 {
        let mut commit = proxy.delay_next("memberLeaseExpiresAt");
        commit.reached().await;
        let dump = fixture.dump().await;
        fixture.redis.command::<()>(&["DEL", &fixture.key()]).await;
        commit.release();
        wait_until("the heartbeat is rejected", async || event_count(&o0, "rejected") >= attempt).await;
        assert!(fixture.redis.dump(&fixture.key()).await.is_none());
        fixture.restore(&dump).await;
        fixture.settle(&[&o0], SHARDS).await;
    }
    assert_eq!(event_count(&o0, "lease expired"), 0);
    assert_eq!(
        event_count(&o0, "OK"),
        o0.lines().len() - 1 - event_count(&o0, "rejected"),
        "{:?}",
        o0.lines()
    );
    journal_of(vec![o0]).expect_no_overlap();
}
