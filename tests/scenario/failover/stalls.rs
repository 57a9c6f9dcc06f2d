//! A paused coordinator or Redis server must not cause healthy members to expire (protocol:
//! "Heartbeat processing").

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use reqwest::StatusCode;
use rsc_protocol::{ErrorCode, Status};
use rsc_testkit::{
    ConsumerFactory, Daemon, LoadBalancer, Member, RedisServer, heartbeat_until_stable, settle, wait_until,
};
use serde_json::Value;
use tokio::task::JoinSet;

const LEASE_MS: u64 = 4_000;
const LEASE: Duration = Duration::from_millis(LEASE_MS);

async fn outlast_lease() {
    tokio::time::sleep(LEASE.mul_f64(1.2)).await;
}

fn states(snapshot: &Value) -> BTreeSet<&str> {
    snapshot["members"]
        .as_object()
        .unwrap()
        .values()
        .map(|member| member["state"].as_str().unwrap())
        .collect()
}

#[tokio::test]
async fn paused_coordinator_expires_no_members() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(LEASE_MS, 30_000).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 6).await;
    let mut members: Vec<Member> =
        ["a", "b", "c"].map(|id| Member::new(&api, &group, id)).into_iter().collect();
    heartbeat_until_stable(&api, &group, &mut members).await;
    let heartbeat_all = async |members: &mut [Member]| {
        for member in members {
            let owned = member.owned.clone();
            let response = member.heartbeat().await;
            assert_eq!((response.status, &member.owned), (Status::Ok, &owned), "{response:?}");
        }
    };
    // Wait out the startup grace period, which would hide a wrong expiry.
    wait_until("expiry is enabled", async || {
        heartbeat_all(&mut members).await;
        api.expiry_enabled(&group).await
    })
    .await;
    let before = api.group(&group).await;

    daemon.pause();
    outlast_lease().await;
    daemon.resume();
    wait_until("expiry is enabled again", async || {
        heartbeat_all(&mut members).await;
        api.expiry_enabled(&group).await
    })
    .await;
    heartbeat_all(&mut members).await;
    let after = api.group(&group).await;
    assert_eq!((after.group_epoch, after.metadata_version), (before.group_epoch, before.metadata_version));
    let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
    assert!(metrics.contains(r#"rsc_expiry_grace_period_total{cause="process_paused"}"#), "{metrics}");
}

#[tokio::test]
async fn paused_coordinator_does_not_expire_members_of_peer() {
    let redis = RedisServer::start();
    let stalled = Daemon::redis(&redis).lease(LEASE_MS, 30_000).start();
    let other = Daemon::redis(&redis).lease(LEASE_MS, 30_000).start();
    let group = stalled.api().create_stream("orders", 6).await;
    let balancer = LoadBalancer::new(&[&stalled.api()]);
    let factory = ConsumerFactory::new(&group, &balancer);
    let consumers = factory.start_many(3);
    settle(&stalled.api(), &group, &consumers, 6).await;
    let before = other.api().group(&group).await;

    balancer.set_backends(&[&other.api()]);
    // Let requests to the first coordinator finish before pausing it.
    for consumer in &consumers {
        let ok_count = consumer.response_count("OK");
        wait_until("the peer has responded", async || consumer.response_count("OK") > ok_count + 1).await;
    }
    let transactions = async || {
        let view = stalled.api().actor_status(&group).await;
        view["transactions"].as_u64().unwrap()
    };
    let transactions_before = transactions().await;
    stalled.pause();
    outlast_lease().await;
    stalled.resume();
    // The cached leases have ended, but the peer has renewed them.
    wait_until("the group is reloaded", async || {
        // A read triggers any overdue maintenance.
        stalled.api().group(&group).await;
        transactions().await > transactions_before
    })
    .await;
    balancer.set_backends(&[&stalled.api(), &other.api()]);
    settle(&stalled.api(), &group, &consumers, 6).await;
    let after = stalled.api().group(&group).await;
    assert_eq!((after.group_epoch, after.metadata_version), (before.group_epoch, before.metadata_version));
    for consumer in consumers {
        let stats = consumer.leave().await;
        assert_eq!(stats.responses.keys().map(String::as_str).collect::<Vec<_>>(), ["OK"], "{stats:?}");
    }
    factory.journal.expect_no_overlap();
}

#[tokio::test]
async fn paused_redis_fails_fast_and_expires_no_members() {
    let redis = RedisServer::start();
    let daemon =
        Daemon::redis(&redis).lease(LEASE_MS, 30_000).set("redis", "command-timeout", "200ms").start();
    let api = daemon.api();
    let group = api.create_stream("orders", 6).await;
    let mut members: Vec<Member> =
        (0..6).map(|index| Member::new(&api, &group, &format!("m{index}"))).collect();
    heartbeat_until_stable(&api, &group, &mut members).await;
    wait_until("expiry is enabled", async || {
        for member in &mut members {
            member.heartbeat().await;
        }
        api.expiry_enabled(&group).await
    })
    .await;
    let before = redis.snapshot(&group).await.unwrap();

    redis.pause();
    let paused = Instant::now();
    let mut saw_unready = false;
    wait_until("more than a lease has passed", async || {
        let mut requests = JoinSet::new();
        for member in &mut members {
            let (api, group, request) = (api.clone(), group.clone(), member.request());
            requests.spawn(async move {
                let sent_at = Instant::now();
                let response = api.try_heartbeat(&group, &request).await;
                (response, sent_at.elapsed())
            });
        }
        api.get("/livez").await.success();
        for (response, took) in requests.join_all().await {
            assert!(took < LEASE / 3, "{took:?}: {response:?}");
            match response.status {
                StatusCode::OK => assert_eq!(response.json()["status"], "RETRY"),
                _ => drop(response.expect_error(ErrorCode::RedisUnavailable)),
            }
        }
        saw_unready |= api.get("/readyz").await.status == StatusCode::SERVICE_UNAVAILABLE;
        paused.elapsed() > LEASE.mul_f64(1.2)
    })
    .await;
    assert!(saw_unready);
    redis.resume();
    wait_until("expiry is enabled again", async || {
        for member in &mut members {
            let request = member.request();
            let http = api.try_heartbeat(&group, &request).await;
            if http.status == StatusCode::OK {
                let response = http.parse();
                member.apply(&response);
                assert_matches!(response.status, Status::Ok | Status::Retry);
            }
        }
        api.get("/readyz").await.status == StatusCode::OK && api.expiry_enabled(&group).await
    })
    .await;
    let after = redis.snapshot(&group).await.unwrap();
    assert_eq!(states(&after), BTreeSet::from(["ACTIVE"]));
    for field in ["groupEpoch", "metadataVersion", "targetAssignments"] {
        assert_eq!(after[field], before[field], "{field}");
    }
}
