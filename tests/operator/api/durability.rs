//! No stream is created on a Redis that would lose its messages.

use std::assert_matches;

use rsc_protocol::instance::{Health, HealthStatus};
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{
    Cli, ClusterSettings, Daemon, DaemonBuilder, RedisCluster, RedisSentinel, RedisServer, Response, Tool,
    group_path, wait_until,
};
use serde_json::json;

const NO_PERSISTENCE: &str = "has neither an append-only file nor a replica";
const ONLY_REPLICAS: &str = "has no append-only file. If it restarts";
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
        let cures = ["CONFIG SET appendonly yes", "its console", "add a replica", "redis.allow-data-loss"];
        for text in ["REDIS_NOT_DURABLE", NO_PERSISTENCE].into_iter().chain(cures) {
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
async fn replica_behind_one_address_is_accepted_and_only_the_doctor_warns() {
    let redis = RedisServer::start();
    let _replica = redis.start_replica();
    let daemon = start_refusing(Daemon::redis(&redis));

    let created = Cli::for_daemon(&daemon).run(&["create", "orders", "g"]).await.expect_success();

    assert!(!created.stderr.contains("append-only"), "{created:?}");
    assert_eq!(persistence_warnings(&daemon).await, [""; 0]);
    Tool::on(&redis).doctor().await.expect("persistence", "warning", ONLY_REPLICAS);
}

#[tokio::test]
async fn metric_names_each_risk_unless_data_loss_is_allowed() {
    let redis = RedisServer::start_durable();
    let daemon = start_refusing(Daemon::redis(&redis));
    let allowing = Daemon::redis(&redis).long_lease().start();
    wait_until_checked(&daemon).await;
    assert_eq!(data_risks(&daemon).await, [""; 0], "a single server that keeps its data");

    let replica = redis.start_replica();
    for (coordinator, stream) in [(&daemon, "orders"), (&allowing, "logs")] {
        create(coordinator, stream).await.success();
        let path = format!("/coord/v1/streams/{stream}/producer-routing");
        let knows_replica =
            async || coordinator.api().get(&path).await.success()["replicatedMasters"][0]["replicas"] == 1;
        wait_until("the coordinator waits for the replica", knows_replica).await;
    }
    assert_eq!(data_risks(&daemon).await, [""; 0]);

    replica.kill();
    redis.exec(&["CONFIG", "SET", "appendonly", "no"]);
    redis.exec(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    let expected = ["EVICTION", "NO_APPEND_ONLY_FILE", "REPLICAS_LOST"];
    wait_until("the metric has all causes", async || data_risks(&daemon).await == expected).await;
    wait_until("the other coordinator has seen the policy", async || {
        allowing.api().metric("rsc_redis_may_evict").await > 0.0
    })
    .await;
    assert_eq!(data_risks(&allowing).await, [""; 0]);
}

#[tokio::test]
async fn own_cluster_needs_the_file_on_every_master() {
    let cluster = RedisCluster::start();
    let [first, second, third] = cluster.masters()[..] else { panic!("expected three masters") };
    let [durable, evicting, alone] = [first, second, third].map(|index| cluster.node(index));
    durable.exec(&["CONFIG", "SET", "appendonly", "yes"]);
    evicting.exec(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    cluster.kill(cluster.replica_of(third));
    wait_until_alone(alone).await;
    // The coordinator's user normally lacks this permission.
    evicting.exec(&["ACL", "SETUSER", "default", "-config"]);
    let daemon = start_refusing(on_cluster(durable));

    let message = create(&daemon, "orders").await.expect_error(ErrorCode::RedisNotDurable);

    for (node, cause) in [(evicting, EVICTION), (evicting, ONLY_REPLICAS), (alone, NO_PERSISTENCE)] {
        assert!(message.contains(&format!("{} {cause}", node.port())), "{cause}: {message}");
    }
    assert!(!message.contains("other master"), "{message}");
    assert_eq!(message.matches("CONFIG SET appendonly yes").count(), 1, "{message}");
    assert!(message.ends_with("for the coordinator instead"), "{message}");
}

#[tokio::test]
async fn replicated_cluster_without_the_command_config_is_accepted() {
    let arguments = ["--rename-command", "CONFIG", ""].map(str::to_owned).to_vec();
    let cluster = RedisCluster::start_with(ClusterSettings { arguments, ..ClusterSettings::default() });
    let daemon = start_refusing(on_cluster(cluster.node(0)));

    create(&daemon, "orders").await.success();

    assert_eq!(persistence_warnings(&daemon).await, [""; 0]);
}

#[tokio::test]
async fn master_of_the_sentinels_needs_the_file_despite_its_replicas() {
    let redis = RedisSentinel::start();
    let daemon = Daemon::builder(&["--redis-mode", "sentinel"])
        .set("redis", "urls", &redis.sentinel_urls().join(","))
        .set("redis", "sentinel-master", redis.name());
    let daemon = start_refusing(daemon);

    let message = create(&daemon, "orders").await.expect_error(ErrorCode::RedisNotDurable);

    assert!(message.contains(ONLY_REPLICAS), "{message}");
    let warnings = persistence_warnings(&daemon).await;
    assert_matches!(&warnings[..], [warning] if warning.contains(ONLY_REPLICAS));
    redis.server(redis.master()).exec(&["CONFIG", "SET", "appendonly", "yes"]);
    create(&daemon, "orders").await.success();
}

fn on_cluster(seed: &RedisServer) -> DaemonBuilder {
    Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &seed.url()])
}

async fn wait_until_checked(daemon: &Daemon) {
    let is_checked = async || daemon.api().metric("rsc_redis_memory_used_bytes").await > 0.0;
    wait_until("the coordinator has read the settings of Redis", is_checked).await;
}

/// Returns the details of health's `persistenceProblems`.
async fn persistence_warnings(daemon: &Daemon) -> Vec<String> {
    wait_until_checked(daemon).await;
    let health: Health = daemon.api().get("/coord/v1/monitoring/health").await.parse();
    health.persistence_problems.into_iter().map(|problem| problem.detail).collect()
}

/// Returns the causes in `rsc_redis_data_at_risk`, in alphabetical order.
async fn data_risks(daemon: &Daemon) -> Vec<String> {
    let body = daemon.api().get("/metrics").await.body;
    let text = String::from_utf8_lossy(&body);
    let series = text.lines().filter(|line| line.starts_with("rsc_redis_data_at_risk{"));
    let cause = |line: &str| Some(line.split_once("cause=\"")?.1.split_once('"')?.0.to_owned());
    let mut causes: Vec<String> = series.filter_map(cause).collect();
    causes.sort();
    causes
}

async fn wait_until_alone(master: &RedisServer) {
    let is_alone = async || master.info("replication").unwrap()["connected_slaves"] == "0";
    wait_until("the master has no replica", is_alone).await;
}
