//! No stream is created on a Redis that would lose its messages.

use rsc_protocol::instance::{Health, HealthStatus};
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{
    Cli, Daemon, DaemonBuilder, RedisCluster, RedisSentinel, RedisServer, Response, Tool, group_path,
    wait_until,
};
use serde_json::json;

const NO_PERSISTENCE: &str = "has neither an append-only file nor a replica";
const EVICTION: &str = "has maxmemory-policy allkeys-lru";

/// Starts a coordinator with the default that the test kit overrides.
fn start_refusing(daemon: DaemonBuilder) -> Daemon {
    daemon.long_lease().set("redis", "allow-data-loss", "false").start()
}

async fn create(daemon: &Daemon, stream: &str) -> Response {
    daemon.api().post(&format!("/coord/v1/streams/{stream}"), &json!({"requestedBy": "test"})).await
}

#[tokio::test]
async fn redis_with_only_snapshots_is_refused_until_the_cure_is_applied() {
    let redis = RedisServer::start_with(&["--save", "3600 1"]);
    let daemon = start_refusing(Daemon::redis(&redis));
    let cli = Cli::for_daemon(&daemon);
    for command in ["orders", "orders g", "orders g h", "orders g --if-not-exists", "orders --dry-run"] {
        let arguments: Vec<&str> = std::iter::once("create").chain(command.split(' ')).collect();
        let run = cli.run(&arguments).await;
        assert_eq!(run.code, 4, "{run:?}");
        for text in
            ["REDIS_NOT_DURABLE", NO_PERSISTENCE, "CONFIG SET appendonly yes", "redis.allow-data-loss"]
        {
            assert!(run.stderr.contains(text), "{text}: {run:?}");
        }
    }
    assert_eq!(redis.command::<Vec<String>>(&["KEYS", "*orders*"]).await, [""; 0]);

    redis.exec(&["CONFIG", "SET", "appendonly", "yes"]);
    let created = cli.run(&["create", "orders", "g"]).await.expect_success();
    assert!(!created.stderr.contains("warning"), "{created:?}");
}

#[tokio::test]
async fn only_an_eviction_policy_that_can_delete_shards_is_refused() {
    let redis = RedisServer::start_durable();
    let daemon = start_refusing(Daemon::redis(&redis));
    redis.exec(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    create(&daemon, "volatile").await.success();

    redis.exec(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    let message = create(&daemon, "orders").await.expect_error(ErrorCode::RedisNotDurable);
    assert!(message.contains(EVICTION) && message.contains("CONFIG SET maxmemory-policy"), "{message}");

    redis.exec(&["CONFIG", "SET", "maxmemory", "0"]);
    create(&daemon, "unlimited").await.success();
}

#[tokio::test]
async fn stream_with_a_shard_in_redis_is_never_refused() {
    let redis = RedisServer::start();
    create(&Daemon::redis(&redis).long_lease().start(), "orders").await.success();
    redis.exec(&["XADD", "adopted:3", "*", "field", "value"]);

    let daemon = start_refusing(Daemon::redis(&redis));
    let cli = Cli::for_daemon(&daemon);
    cli.run(&["create", "orders", "--if-not-exists"]).await.expect_success();
    let new_group = cli.run(&["create", "orders", "billing"]).await.expect_success();
    assert!(new_group.stderr.contains(NO_PERSISTENCE), "{new_group:?}");
    cli.run(&["scale", "orders", "16", "--yes"]).await.expect_success();
    let adopted = GroupKey::new("adopted", "g").unwrap();
    daemon.api().post(&group_path(&adopted), &json!({"requestedBy": "test"})).await.success();
}

#[tokio::test]
async fn redis_that_hides_its_settings_is_not_refused() {
    let redis = RedisServer::start();
    let daemon = start_refusing(Daemon::redis(&redis));
    redis.exec(&["ACL", "SETUSER", "default", "-info"]);
    create(&daemon, "orders").await.success();
}

#[tokio::test]
async fn health_and_doctor_warn_even_if_data_loss_is_allowed() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let cli = Cli::for_daemon(&daemon);
    let health_warns = async || cli.run(&["health"]).await.expect_success().stdout.contains(NO_PERSISTENCE);
    wait_until("health warns", health_warns).await;
    let health: Health = daemon.api().get("/coord/v1/monitoring/health").await.parse();
    assert_eq!(health.status, HealthStatus::Up);
    let doctor = Tool::on(&redis).set("redis", "allow-data-loss", "true").doctor().await;
    doctor.expect("persistence", "warning", NO_PERSISTENCE);

    let _replica = redis.start_replica();
    wait_until("the warning ends", async || !health_warns().await).await;
}

#[tokio::test]
async fn one_master_of_a_cluster_is_enough_for_a_refusal() {
    let cluster = RedisCluster::start();
    let daemon =
        start_refusing(Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]));
    create(&daemon, "replicated").await.success();

    let [_, evicting, alone] = cluster.masters()[..] else { panic!("expected three masters") };
    cluster.node(evicting).exec(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    cluster.kill(cluster.replica_of(alone));
    wait_until_alone(cluster.node(alone)).await;
    let message = create(&daemon, "orders").await.expect_error(ErrorCode::RedisNotDurable);
    assert!(message.contains(&format!("{} {EVICTION}", cluster.node(evicting).port())), "{message}");
    assert!(message.contains(&format!("{} {NO_PERSISTENCE}", cluster.node(alone).port())), "{message}");
}

#[tokio::test]
async fn master_of_the_sentinels_is_refused_without_replicas() {
    let redis = RedisSentinel::start();
    let daemon = Daemon::builder(&["--redis-mode", "sentinel"])
        .set("redis", "urls", &redis.sentinel_urls().join(","))
        .set("redis", "sentinel-master", redis.name());
    let daemon = start_refusing(daemon);
    create(&daemon, "replicated").await.success();

    let master = redis.server(redis.master());
    for replica in redis.replicas() {
        redis.kill(replica);
    }
    wait_until_alone(master).await;
    create(&daemon, "orders").await.expect_error(ErrorCode::RedisNotDurable);
}

async fn wait_until_alone(master: &RedisServer) {
    let is_alone = async || master.info("replication").unwrap()["connected_slaves"] == "0";
    wait_until("the master has no replica", is_alone).await;
}
