//! Legacy clients during metadata loss (protocol: "Metadata correction").

use std::collections::BTreeSet;

use crate::support::LegacyClient;
use rsc_protocol::admin::{GroupResponse, GroupState};
use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, MetadataVersion};
use rsc_testkit::{Api, Daemon, Member, OwnershipJournal, Proxy, RedisServer, group_path, wait_until};

/// Lease for tests that wait for expiry.
const SHORT_MS: u64 = 3_000;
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
        let daemon = daemon(&redis.url(), lease_ms);
        let api = daemon.api();
        let group = api.create_stream("orders", shards as u32).await;
        let front = Proxy::start(daemon.port());
        Fixture { redis, daemon, api, front, group, lease_ms }
    }

    fn key(&self) -> String {
        Keys::default().metadata(&self.group)
    }

    /// Starts a client whose lease is 90% of the coordinator's (ADR 0003).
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

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn repeated_losses_cause_no_overlapping_reads() {
        let fixture = Fixture::start(SHARDS, SHORT_MS).await;
        let empty = fixture.dump().await;
        let mut clients = vec![fixture.client("o0"), fixture.client("o1")];
        fixture.settle(&clients.iter().collect::<Vec<_>>(), SHARDS).await;
        let two = fixture.dump().await;
        clients.push(fixture.client("o2"));
        fixture.settle(&clients.iter().collect::<Vec<_>>(), SHARDS).await;
        for (number, dump) in [&two, &empty].into_iter().enumerate() {
            fixture.restore(dump).await;
            wait_until("the actor detects the loss", async || {
                fixture.metric("rsc_metadata_version_regression_total").await > number as f64
            })
            .await;
            fixture.settle(&clients.iter().collect::<Vec<_>>(), SHARDS).await;
        }
        journal_of(clients).expect_no_overlap();
    }
}
