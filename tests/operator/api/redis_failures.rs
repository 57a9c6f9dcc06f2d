//! Administrative requests during Redis failures. A response must state when the outcome is
//! unknown, and how to check it.

use std::time::{Duration, Instant};

use reqwest::StatusCode;
use rsc_protocol::audit::{AuditEntry, AuditOutcome, AuditResponse};
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{Api, Daemon, Proxy, RedisCluster, RedisServer, group_path, wait_until};
use serde_json::json;

/// Appears only in scripts that write the metadata of the test group.
const WRITES: &str = "orders}:history";
/// A third of the default lease.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(5);

async fn newest_audit(api: &Api) -> AuditEntry {
    let trail: AuditResponse = api.get("/coord/v1/monitoring/audit").await.parse();
    trail.entries.into_iter().next().unwrap().entry.unwrap()
}

async fn health_reason(api: &Api) -> String {
    let health = api.get("/coord/v1/monitoring/health").await.success();
    health["reason"].as_str().unwrap_or_default().to_owned()
}

#[tokio::test]
async fn delete_with_lost_reply_is_in_doubt() {
    let redis = RedisServer::start();
    let proxy = Proxy::start(redis.port());
    let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()]).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    let mut held = proxy.delay_next(WRITES);
    let started = Instant::now();
    let request = json!({"requestedBy": "anna", "reason": "over", "force": true});
    let path = group_path(&group);
    let (response, ()) = tokio::join!(api.delete(&path, &request), async {
        held.reached().await;
        proxy.set_partitioned(true);
        held.release();
    });
    assert!(started.elapsed() < RESPONSE_DEADLINE, "{:?}", started.elapsed());
    assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
    let message = response.expect_error(ErrorCode::RedisUnavailable);
    assert!(message.contains("may have been deleted"), "{message}");
    assert!(message.contains("check whether it exists"), "{message}");
    assert!(!message.contains("try again"), "{message}");
    assert_eq!(response.json()["inDoubt"], true);
    let entry = newest_audit(&api).await;
    assert_eq!((entry.outcome, entry.status), (AuditOutcome::Unknown, 503), "{entry:?}");
    assert_eq!(entry.message.as_deref(), Some(message.as_str()));
    proxy.set_partitioned(false);
    wait_until("the unknown outcome is logged", async || daemon.log().contains("admin operation in doubt"))
        .await;
}

#[tokio::test]
async fn missing_shard_permission_degrades_health_until_granted() {
    let redis = RedisServer::start();
    let run = async |args: &[&str]| {
        redis.command::<redis::Value>(args).await;
    };
    let keys = ["~redis-stream:coord:*", "~orders:*"];
    run(&[&["ACL", "SETUSER", "u", "on", ">hunter2", "+@all"][..], &keys].concat()).await;
    let daemon = Daemon::redis(&redis)
        .set("redis", "username", "u")
        .set("redis", "password", "hunter2")
        .long_lease()
        .start();
    let api = daemon.api();
    api.create_stream("orders", 1).await;
    assert_eq!(health_reason(&api).await, "");
    let request = json!({"initialShardCount": 1, "requestedBy": "anna"});
    let response = api.post("/coord/v1/streams/fresh", &request).await;
    let message = response.expect_error(ErrorCode::ProvisioningFailed);
    assert!(message.contains("has no access to 'fresh:*'"), "{message}");
    assert!(!message.contains("try again") && response.json().get("inDoubt").is_none(), "{response:?}");
    let reason = health_reason(&api).await;
    assert!(reason.contains("fresh:0") && reason.contains("ACL SETUSER"), "{reason}");
    // A successful request for another stream does not clear the problem.
    api.create_group(&GroupKey::new("orders", "second").unwrap(), 1).await;
    let reason = health_reason(&api).await;
    assert!(reason.contains("'~fresh:*'"), "{reason}");
    run(&["ACL", "SETUSER", "u", "~fresh:*"]).await;
    wait_until("health recovers", async || health_reason(&api).await.is_empty()).await;
    api.try_create_stream("fresh", 1).await.success();
}

#[tokio::test(flavor = "multi_thread")]
async fn health_reports_cluster_down() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]).start();
    let api = daemon.api();
    api.create_stream("orders", 1).await;
    let index = cluster.master_of(&rsc_protocol::keys::Keys::default().groups());
    // Kill a master and its replica to prevent failover. Keep the node that holds the index.
    let lost = cluster.masters().into_iter().find(|master| *master != index).unwrap();
    let replica = cluster.replica_of(lost);
    cluster.kill(replica);
    cluster.kill(lost);
    wait_until("health reports the outage", async || {
        health_reason(&api).await.contains("slots of the cluster have no master")
    })
    .await;
    cluster.restart(lost);
    cluster.restart(replica);
    cluster.wait_until_serving();
    wait_until("health recovers", async || {
        !health_reason(&api).await.contains("slots of the cluster have no master")
    })
    .await;
}

mod paired {
    use super::*;

    #[tokio::test]
    async fn create_times_out_and_completes_after_redis_resumes() {
        let redis = RedisServer::start();
        let proxy = Proxy::start(redis.port());
        let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()]).start();
        let api = daemon.api();
        let group = GroupKey::new("orders", "orders").unwrap();
        let mut held = proxy.delay_next(WRITES);
        let started = Instant::now();
        let request = json!({"initialShardCount": 12, "requestedBy": "anna"});
        let (response, ()) = tokio::join!(api.post("/coord/v1/streams/orders", &request), async {
            held.reached().await;
            redis.pause();
            held.release();
        });
        assert!(started.elapsed() < RESPONSE_DEADLINE, "{:?}", started.elapsed());
        let message = response.expect_error(ErrorCode::RedisUnavailable);
        assert!(message.contains("group orders:orders may have been created"), "{message}");
        let entry = newest_audit(&api).await;
        assert_eq!((entry.action.as_str(), entry.outcome), ("create_stream", AuditOutcome::Unknown));
        redis.resume();
        wait_until("the group exists", async || api.get(&group_path(&group)).await.status.is_success()).await;

        // The other mutations time out too.
        redis.pause();
        let path = group_path(&group);
        let member = format!("{path}/members/m1");
        let (scale, reason) = (
            json!({"targetShardCount": 13, "requestedBy": "anna", "reason": "more"}),
            json!({"requestedBy": "anna", "reason": "over"}),
        );
        let started = Instant::now();
        let responses = tokio::join!(
            api.post("/coord/v1/streams/orders/scale", &scale),
            api.post("/coord/v1/streams/other", &request),
            api.delete(&member, &reason),
            api.delete(&path, &reason),
        );
        assert!(started.elapsed() < RESPONSE_DEADLINE, "{:?}", started.elapsed());
        for response in [responses.0, responses.1, responses.2, responses.3] {
            response.expect_error(ErrorCode::RedisUnavailable);
        }
        redis.resume();
    }
}
