//! Tests for the Redis Cluster and Sentinel fixtures.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use redis::RedisResult;
use rsc_testkit::{Announced, ClusterSettings, RedisCluster, RedisSentinel, SentinelSettings};

fn code<T: std::fmt::Debug>(reply: RedisResult<T>) -> String {
    reply.unwrap_err().code().unwrap().to_owned()
}

/// Returns the `host:port` of a redirection.
fn redirected_to<T: std::fmt::Debug>(reply: RedisResult<T>) -> String {
    let error = reply.unwrap_err();
    error.redirect_node().unwrap().0.to_owned()
}

#[test]
fn cluster_redirects_and_fails_over() {
    let cluster = RedisCluster::start();
    assert_eq!((cluster.urls().len(), cluster.masters().len()), (6, 3));
    for node in cluster.indices() {
        let reported: String = cluster.command(node, &["CLUSTER", "NODES"]);
        assert_eq!(reported.matches("slave ").count(), 3, "every node knows who is a replica: {reported}");
    }
    let (slot, master) = (cluster.slot_of("orders"), cluster.master_of("orders"));
    let replica = cluster.replica_of(master);
    cluster.node(master).write_replicated(&["SET", "orders", "12"], 1);
    for other in cluster.indices().filter(|&other| other != master) {
        let reply = cluster.try_command::<String>(other, &["GET", "orders"]);
        assert_eq!(redirected_to(reply), format!("127.0.0.1:{}", cluster.node(master).port()));
    }

    cluster.kill(master);
    assert_eq!(cluster.wait_for_failover(slot, master), replica);
    assert_eq!(cluster.command_for::<String>("orders", &["GET", "orders"]), "12");
    cluster.restart(master);
    cluster.wait_until_healthy();
    assert_eq!((cluster.master_of("orders"), cluster.replica_of(replica)), (replica, master));

    // A hung master is also replaced, and becomes a replica when it resumes.
    cluster.pause(replica);
    assert_eq!(cluster.wait_for_failover(slot, replica), master);
    cluster.resume(replica);
    cluster.wait_until_healthy();
    // Manual failover.
    cluster.take_over(replica);
    assert_eq!(cluster.master_of("orders"), replica);
}

#[test]
fn slot_migration_runs_in_steps() {
    let cluster = RedisCluster::start();
    let (slot, from) = (cluster.slot_of("{orders}"), cluster.master_of("{orders}"));
    let to = cluster.masters().into_iter().find(|&master| master != from).unwrap();
    for key in ["{orders}a", "{orders}b"] {
        cluster.command::<()>(from, &["SET", key, key]);
    }
    let moving = cluster.start_slot_move(slot, to);
    assert_eq!(moving.keys().len(), 2);
    let get = |node: usize, key: &str| cluster.try_command::<String>(node, &["GET", key]);
    let both = || cluster.try_command::<Vec<String>>(from, &["MGET", "{orders}a", "{orders}b"]);
    assert_eq!(get(from, "{orders}a").unwrap(), "{orders}a");
    assert_eq!(code(get(from, "{orders}new")), "ASK");
    moving.move_key("{orders}a");
    assert_eq!(code(get(from, "{orders}a")), "ASK");
    assert_eq!(redirected_to(get(from, "{orders}a")), format!("127.0.0.1:{}", cluster.node(to).port()));
    assert_eq!(code(both()), "TRYAGAIN");
    assert_eq!(code(get(to, "{orders}a")), "MOVED");
    let mut connection = cluster.node(to).try_connect().unwrap();
    let asked: (String, String) =
        redis::pipe().cmd("ASKING").cmd("GET").arg("{orders}a").query(&mut connection).unwrap();
    assert_eq!(asked.1, "{orders}a");

    moving.finish();
    assert_eq!(code(both()), "MOVED");
    assert_eq!((cluster.master_of("{orders}"), get(to, "{orders}b").unwrap()), (to, "{orders}b".to_owned()));
}

/// Asserts that clients need `mappings` to reach the nodes, while the cluster itself works.
fn expect_unreachable_but_healthy(cluster: &RedisCluster) {
    let mappings = cluster.mappings();
    assert_eq!(mappings.len(), 6);
    for (announced, real) in &mappings {
        ping(announced).unwrap_err();
        ping(real).unwrap();
    }
    let (slot, master) = (cluster.slot_of("orders"), cluster.master_of("orders"));
    let other = cluster.masters().into_iter().find(|&other| other != master).unwrap();
    cluster.node(master).write_replicated(&["SET", "orders", "12"], 1);
    let named = redirected_to(cluster.try_command::<String>(other, &["GET", "orders"]));
    assert_eq!(mappings[&named], format!("127.0.0.1:{}", cluster.node(master).port()));
    // The nodes can still reach each other.
    cluster.kill(master);
    cluster.wait_for_failover(slot, master);
    assert_eq!(cluster.command_for::<String>("orders", &["GET", "orders"]), "12");
    cluster.restart(master);
    cluster.wait_until_healthy();
}

fn ping(address: &str) -> RedisResult<()> {
    let client = redis::Client::open(format!("redis://{address}"))?;
    redis::cmd("PING").query(&mut client.get_connection()?)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
fn cluster_announces_unreachable_ports() {
    let settings = ClusterSettings { announced: Announced::Ports, ..Default::default() };
    let cluster = RedisCluster::start_with(settings);
    expect_unreachable_but_healthy(&cluster);
    let (slot, from) = (cluster.slot_of("orders"), cluster.master_of("orders"));
    let to = cluster.masters().into_iter().find(|&master| master != from).unwrap();
    cluster.start_slot_move(slot, to).finish();
    assert_eq!(cluster.command::<String>(to, &["GET", "orders"]), "12");
}

#[test]
fn cluster_announces_unresolvable_names() {
    let settings = ClusterSettings { announced: Announced::HostNames, ..Default::default() };
    expect_unreachable_but_healthy(&RedisCluster::start_with(settings));
}

#[test]
fn sentinels_replace_a_dead_and_a_hung_master() {
    let settings = SentinelSettings { password: Some("secret".into()), ..Default::default() };
    let redis = RedisSentinel::start_with(settings);
    assert_eq!((redis.master(), redis.replicas(), redis.sentinel_urls().len()), (0, vec![1, 2], 3));
    assert_eq!(code(ping(redis.server_urls()[0].strip_prefix("redis://").unwrap())), "NOAUTH");
    redis.server(0).write_replicated(&["SET", "orders", "12"], 2);
    redis.kill(0);
    let second = redis.wait_for_promotion(0);
    assert_eq!(redis.server(second).query::<String>(&["GET", "orders"]), "12");
    assert_eq!(redis.master(), second);
    redis.restart_as_replica(0);
    redis.wait_until_healthy();

    redis.pause(second);
    let third = redis.wait_for_promotion(second);
    assert_ne!(third, second);
    redis.resume(second);
    // The old master keeps its role until a sentinel reconfigures it.
    redis.wait_until_healthy();
    assert_eq!(code(redis.server(second).try_query::<()>(&["SET", "orders", "13"])), "READONLY");
}

#[test]
fn two_of_three_sentinels_are_enough() {
    let redis = RedisSentinel::start();
    redis.sentinel(0).kill();
    redis.kill(0);
    let second = redis.wait_for_promotion(0);
    redis.sentinel(0).start_again();
    redis.restart_as_replica(0);
    redis.wait_until_healthy();
    assert_eq!(redis.master(), second);
    let third = redis.fail_over();
    assert_ne!(third, second);
    assert_eq!(redis.master(), third);
}

#[test]
fn failover_can_lose_acknowledged_writes() {
    let redis = RedisSentinel::start_with(SentinelSettings { replicas: 1, ..Default::default() });
    redis.server(0).write_replicated(&["SET", "orders", "12"], 1);
    redis.cut_replication();
    redis.server(0).query::<()>(&["SET", "orders", "13"]);
    redis.kill(0);
    redis.resume(1);
    assert_eq!(redis.wait_for_promotion(0), 1);
    assert_eq!(redis.server(1).query::<String>(&["GET", "orders"]), "12");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn drop_kills_all_processes() {
    let redis = RedisSentinel::start_with(SentinelSettings { replicas: 1, ..Default::default() });
    let mut pids: Vec<u32> = redis.servers().map(|index| redis.server(index).pid()).collect();
    pids.extend(redis.sentinels().map(|index| redis.sentinel(index).pid()));
    // Include a paused process.
    redis.pause(1);
    let alive = |pid: &u32| std::path::Path::new(&format!("/proc/{pid}")).exists();
    assert!(pids.iter().all(alive));
    drop(redis);
    assert!(!pids.iter().any(alive));
}
