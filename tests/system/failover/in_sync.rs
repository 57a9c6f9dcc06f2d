//! Which replicas a client waits for, and who vouches for a master that has lost one
//! (protocol: "In-sync replicas").

use std::assert_matches;
use std::collections::HashMap;
use std::time::Duration;

use rsc_protocol::replicas::ReplicatedMaster;
use rsc_redis::{
    ConnectionRole, ConnectionSettings, Deployment, RedisClient, RedisMode, ReplicaPolicy, ReplicaWait,
    Replicated, ReplicationError,
};
use rsc_testkit::{ClusterSettings, RedisCluster, RedisSentinel, SentinelSettings, wait_until};
use tokio::time::{Instant, sleep};

use super::servers::refuse_replicas;

/// Ten times the default, so that a `WAIT` which runs to its end stands out.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// Longer than a lost replica stays required where there is no witness.
const BEYOND_TIMER: Duration = Duration::from_secs(9);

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

/// Writes with the default policy, and waits for less time than a replica needs to leave the set.
async fn write(deployment: &Deployment) -> Replicated {
    write_within(deployment, Duration::from_millis(750)).await
}

async fn write_within(deployment: &Deployment, timeout: Duration) -> Replicated {
    write_with(deployment, &ReplicaPolicy::configured(None), timeout).await
}

async fn write_with(deployment: &Deployment, policy: &ReplicaPolicy, timeout: Duration) -> Replicated {
    let commands = [redis::cmd("INCR").arg("counter").to_owned()];
    let wait = ReplicaWait { policy, timeout };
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

    assert_matches!(unconfirmed, Some(ReplicationError::Shortfall { required: 2, .. }));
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
    assert_matches!(unconfirmed, Some(ReplicationError::Shortfall { required: 3, .. }));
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
async fn replica_that_has_left_the_set_does_not_confirm_for_a_promoted_one() {
    let redis = start_servers();
    let deployment = connect(&redis);
    wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;
    redis.pause(2);
    assert!(write_within(&deployment, COMMAND_TIMEOUT).await.into_results()[0].is_ok());

    redis.server(1).exec(&["REPLICAOF", "NO", "ONE"]);
    redis.server(2).resume();

    assert!(!is_confirmed(&deployment).await);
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
async fn without_info_no_replica_is_required() {
    let redis = start_servers();
    let deployment = connect(&redis);
    wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;

    redis.server(0).exec(&["ACL", "SETUSER", "default", "-info"]);
    redis.kill(1);

    assert!(is_confirmed(&deployment).await);
}

#[tokio::test]
async fn master_that_the_sentinels_cannot_reach_confirms_nothing_without_its_replicas() {
    let redis = start_servers();
    let deployment = connect(&redis);
    wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;

    redis.server(0).exec(&["ACL", "SETUSER", "default", "-ping"]);
    refuse_replicas(redis.server(0));

    assert!(write_within(&deployment, BEYOND_TIMER).await.unconfirmed.is_some());
    redis.server(0).exec(&["ACL", "SETUSER", "default", "+ping"]);
    wait_until("the sentinels vouch for the master", async || is_confirmed(&deployment).await).await;
}

mod long {
    use super::*;

    #[tokio::test]
    async fn master_that_the_other_masters_do_not_answer_confirms_nothing_without_its_replica() {
        let arguments = ["--cluster-node-timeout", "15000"].map(str::to_owned).to_vec();
        let cluster = RedisCluster::start_with(ClusterSettings { arguments, ..ClusterSettings::default() });
        let settings = ConnectionSettings {
            mode: RedisMode::Cluster,
            urls: cluster.urls(),
            ..ConnectionSettings::new("")
        };
        let deployment = Deployment::new(&settings).unwrap();
        let master = cluster.master_of("counter");
        (0..2).for_each(|_| cluster.node(master).write_replicated(&["INCR", "counter"], 1));
        wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;

        let others = || cluster.indices().filter(|index| *index != master);
        others().for_each(|index| cluster.pause(index));
        refuse_replicas(cluster.node(master));

        assert!(write_within(&deployment, BEYOND_TIMER).await.unconfirmed.is_some());
        others().for_each(|index| cluster.resume(index));
        wait_until("the masters vouch for the master", async || is_confirmed(&deployment).await).await;
    }

    #[tokio::test]
    async fn client_waits_on_a_master_that_was_announced_by_a_slot_that_has_moved() {
        let cluster = RedisCluster::start();
        let settings = ConnectionSettings {
            mode: RedisMode::Cluster,
            urls: cluster.urls(),
            ..ConnectionSettings::new("")
        };
        let deployment = Deployment::new(&settings).unwrap();
        let master = cluster.master_of("counter");
        (0..2).for_each(|_| cluster.node(master).write_replicated(&["INCR", "counter"], 1));
        wait_until("the slot map has the replicas", async || {
            let RedisClient::Cluster(client) = &deployment.client else { unreachable!() };
            client.connect(Instant::now() + COMMAND_TIMEOUT).await.unwrap();
            client.nodes().len() == cluster.indices().count()
        })
        .await;
        let slot = [0, 16_383].into_iter().find(|slot| cluster.master_of_slot(*slot) != master).unwrap();
        let announced =
            ReplicatedMaster { slot, replicas: 1, replication_id: "id".to_owned(), ..Default::default() };
        cluster.pause(cluster.replica_of(master));

        let policy = ReplicaPolicy::announced(0, &[announced], Duration::ZERO);
        let written = write_with(&deployment, &policy, Duration::from_millis(750)).await;

        assert!(written.unconfirmed.is_some(), "{written:?}");
    }

    #[tokio::test]
    async fn replica_that_is_never_promoted_delays_no_write_but_counts_toward_a_minimum() {
        let redis = start_servers();
        redis.server(2).exec(&["CONFIG", "SET", "replica-priority", "0"]);
        wait_until("the sentinels know the priority", async || {
            redis.sentinels().all(|sentinel| {
                let rows: Vec<HashMap<String, String>> =
                    redis.sentinel(sentinel).query(&["SENTINEL", "REPLICAS", redis.name()]);
                rows.iter().any(|row| row["slave-priority"] == "0")
            })
        })
        .await;
        let deployment = connect(&redis);
        let both = ReplicaPolicy::configured(Some(2));
        assert!(write_with(&deployment, &both, COMMAND_TIMEOUT).await.unconfirmed.is_none());

        redis.pause(2);

        assert!(is_confirmed(&deployment).await);
        assert!(write_with(&deployment, &both, Duration::from_millis(750)).await.unconfirmed.is_some());
    }

    #[tokio::test]
    async fn timer_stands_in_for_sentinels_that_may_not_be_asked() {
        let redis = start_servers();
        for sentinel in redis.sentinels() {
            let allowed = ["+sentinel|get-master-addr-by-name", "+sentinel|replicas"];
            redis
                .sentinel(sentinel)
                .exec(&[&["ACL", "SETUSER", "default", "-sentinel"], &allowed[..]].concat());
        }
        let deployment = connect(&redis);
        wait_until("a write is confirmed", async || is_confirmed(&deployment).await).await;

        let started = Instant::now();
        redis.kill(1);

        assert!(write_within(&deployment, COMMAND_TIMEOUT).await.into_results()[0].is_ok());
        assert!(started.elapsed() >= Duration::from_secs(8), "{:?}", started.elapsed());
    }
}
