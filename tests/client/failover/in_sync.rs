//! Which replicas a client waits for behind sentinels (protocol: "In-sync replicas").

use std::time::Duration;

use rsc_redis::{
    ConnectionRole, ConnectionSettings, Deployment, RedisMode, ReplicaWait, Replicated, ReplicationError,
};
use rsc_testkit::{RedisSentinel, SentinelSettings, wait_until};
use tokio::time::{Instant, sleep};

/// Ten times the default, so that a `WAIT` which runs to its end stands out.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts servers that fail over only on request.
fn start_servers() -> RedisSentinel {
    let redis =
        RedisSentinel::start_with(SentinelSettings { down_after_ms: 60_000, ..SentinelSettings::default() });
    redis.server(0).write_replicated(&["INCR", "counter"], 2);
    redis
}

fn connect(redis: &RedisSentinel) -> Deployment {
    let mode = RedisMode::Sentinel { master: redis.name().to_owned() };
    let settings = ConnectionSettings { mode, urls: redis.sentinel_urls(), ..ConnectionSettings::new("") };
    Deployment::new(&settings).unwrap()
}

/// Writes with `wait-replicas = 1`, and waits for less time than a replica needs to leave the set.
async fn write(deployment: &Deployment) -> Replicated {
    write_within(deployment, Duration::from_millis(750)).await
}

async fn write_within(deployment: &Deployment, timeout: Duration) -> Replicated {
    let commands = [redis::cmd("INCR").arg("counter").to_owned()];
    let wait = ReplicaWait { replicas: 1, timeout };
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    deployment
        .client
        .send_replicated(ConnectionRole::Default, "counter", &commands, wait, deadline.into())
        .await
}

async fn is_confirmed(deployment: &Deployment) -> bool {
    write(deployment).await.into_results()[0].is_ok()
}

#[tokio::test]
async fn new_client_waits_for_a_replica_that_was_just_promoted() {
    let redis = start_servers();
    redis.server(1).exec(&["REPLICAOF", "NO", "ONE"]);
    let deployment = connect(&redis);

    let unconfirmed = write(&deployment).await.unconfirmed;

    assert!(matches!(unconfirmed, Some(ReplicationError::Shortfall { required: 2, .. })), "{unconfirmed:?}");
    wait_until("one replica is enough", async || is_confirmed(&deployment).await).await;
}

#[tokio::test]
async fn idle_client_notices_a_replica_that_joins_and_disappears() {
    let redis = start_servers();
    let master = redis.server(0);
    let deployment = connect(&redis);
    wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;

    let third = master.start_replica();
    master.write_replicated(&["INCR", "counter"], 3);
    // A refresh cannot be observed without writing, so leave time for several.
    sleep(Duration::from_secs(1)).await;
    third.kill();

    let unconfirmed = write(&deployment).await.unconfirmed;
    assert!(matches!(unconfirmed, Some(ReplicationError::Shortfall { required: 3, .. })), "{unconfirmed:?}");
}

#[tokio::test]
async fn dead_or_frozen_replica_pauses_writes_briefly_whatever_the_timeout() {
    for fault in [RedisSentinel::kill, RedisSentinel::pause] {
        let redis = start_servers();
        let deployment = connect(&redis);
        wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;

        fault(&redis, 1);
        let started = Instant::now();
        assert!(!is_confirmed(&deployment).await);
        assert!(write_within(&deployment, COMMAND_TIMEOUT).await.into_results()[0].is_ok());

        // The limit is four seconds. The fifth is for a busy machine, and ends a default publish.
        assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    }
}

#[tokio::test]
async fn new_master_does_not_wait_for_the_crashed_one() {
    let redis = RedisSentinel::start();
    let deployment = connect(&redis);
    wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;

    redis.kill(0);
    redis.wait_for_promotion(0);

    wait_until("the new master confirms a write", async || {
        let Replicated { replies, unconfirmed } = write(&deployment).await;
        assert!(!matches!(unconfirmed, Some(ReplicationError::Shortfall { required: 2.., .. })));
        replies[0].is_ok() && unconfirmed.is_none()
    })
    .await;
}

#[tokio::test]
async fn without_info_only_wait_replicas_counts() {
    let redis = start_servers();
    let deployment = connect(&redis);
    wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;

    redis.server(0).exec(&["ACL", "SETUSER", "default", "-info"]);
    redis.kill(1);

    assert!(is_confirmed(&deployment).await);
}
