//! Single checks for full shards (protocol: "Full shards").

use rsc_protocol::keys::{dead_letter_key, fence_key, shard_key};
use rsc_protocol::problems::{Problem, ProblemKind};
use rsc_store::{MemoryUsage, NodeMemory, RedisMode, RedisStore};
use rsc_testkit::RedisCluster;

use crate::monitoring::lag::full_shards::FullShardCheck;
use crate::monitoring::memory::MemoryCheck;
use crate::tests::*;

const NO_SHARDS: [u32; 0] = [];

/// Adds about `kilobytes` to a stream, as messages of 1 kB that are a millisecond apart.
fn add(server: &RedisServer, key: &str, kilobytes: u32) {
    let script = "local length = redis.call('XLEN', KEYS[1])
        for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], length + i, 'a', string.rep('x', 1000)) end";
    server.exec(&["EVAL", script, "1", key, &kilobytes.to_string()]);
}

fn acknowledge_all(server: &RedisServer, key: &str, group: &str) {
    server.exec(&["XREADGROUP", "GROUP", group, "c", "NOACK", "STREAMS", key, ">"]);
}

/// Sets `maxmemory` so that `percent` of it is used.
fn fill(server: &RedisServer, percent: u64) {
    let usage = NodeMemory::from_info(&server.query::<String>(&["INFO", "memory"])).usage;
    let (MemoryUsage::Limited { used_bytes, .. } | MemoryUsage::Unlimited { used_bytes }) = usage else {
        panic!("Redis hides its memory use");
    };
    server.exec(&["CONFIG", "SET", "maxmemory", &(used_bytes * 100 / percent).to_string()]);
}

async fn create_loaded(coordinator: &Coordinator, group: &GroupKey, shards: u32) {
    create(coordinator, group, shards).await;
    MemberState::new("m1").heartbeat_ok(coordinator, group).await;
    wait_until_idle(coordinator, group).await;
}

/// Returns a coordinator with the stream `orders` of two shards.
async fn setup() -> (RedisServer, Coordinator) {
    let server = RedisServer::start();
    let coordinator = start(long_lease("a"), &server.store());
    create_loaded(&coordinator, &orders(), 2).await;
    (server, coordinator)
}

fn new_check(coordinator: &Coordinator) -> FullShardCheck {
    let memory = MemoryCheck::new(Arc::clone(coordinator.data()));
    let sampler = Arc::clone(&coordinator.sampler);
    FullShardCheck::new(sampler, memory.subscribe(), memory.trim_finished())
}

/// Runs a check that knows nothing of earlier ones, as after a restart.
async fn check(coordinator: &Coordinator) {
    new_check(coordinator).run_once().await;
}

fn marked(server: &RedisServer, prefix: &str) -> Vec<u32> {
    (0..2).filter(|shard| server.query(&["HEXISTS", &fence_key(prefix, *shard), "fullAt"])).collect()
}

fn problem(coordinator: &Coordinator, group: &GroupKey) -> Option<Problem> {
    coordinator.lag().group(group).problems.into_iter().find(|problem| problem.kind == ProblemKind::ShardFull)
}

#[test]
fn marks_only_the_shard_of_the_slowest_groups_backlog_while_memory_is_short() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        let fast = key("orders", "fast");
        create_loaded(&coordinator, &fast, 2).await;
        create_loaded(&coordinator, &key("clicks", "g"), 2).await;
        add(&server, "orders:0", 20_000);
        add(&server, "orders:1", 100);
        add(&server, "clicks:0", 100);
        acknowledge_all(&server, "orders:0", "fast");
        for (percent, expected) in [(75, &[][..]), (85, &[0]), (110, &[0]), (75, &[])] {
            fill(&server, percent);
            check(&coordinator).await;
            assert_eq!(marked(&server, "orders"), expected, "{percent}%");
            assert_eq!(marked(&server, "clicks"), NO_SHARDS, "{percent}%");
        }

        let detail = problem(&coordinator, &orders()).expect("it outlasts the mark").detail;
        assert!(detail.contains("\"orders\"") && detail.contains("backlog of group \"billing\""), "{detail}");
        assert_eq!(problem(&coordinator, &fast), None);
    });
}

#[test]
fn history_counts_as_free_only_if_retention_can_trim_it() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        add(&server, "orders:0", 8_000);
        acknowledge_all(&server, "orders:0", "billing");
        add(&server, "orders:0", 12_000);
        fill(&server, 93);
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), [0], "trimming has fallen behind");

        fill(&server, 88);
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), NO_SHARDS);

        server.remove_retention();
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), [0]);

        acknowledge_all(&server, "orders:0", "billing");
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), NO_SHARDS, "a large shard without a backlog is not full");
    });
}

#[test]
fn backlog_is_estimated_if_redis_does_not_report_it() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        add(&server, "orders:0", 20_000);
        fill(&server, 88);
        // After `SETID`, Redis has no `lag` for the group.
        for (cursor, expected) in [("500-0", &[0][..]), ("10000-0", &[])] {
            server.exec(&["XGROUP", "SETID", "orders:0", "billing", cursor]);
            check(&coordinator).await;
            assert_eq!(marked(&server, "orders"), expected, "{cursor}");
        }
    });
}

#[test]
fn groups_with_different_pending_messages_leave_nothing_to_trim() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        create_loaded(&coordinator, &key("orders", "mail"), 2).await;
        add(&server, "orders:0", 10_000);
        acknowledge_all(&server, "orders:0", "mail");
        server.exec(&["XREADGROUP", "GROUP", "billing", "c", "STREAMS", "orders:0", ">"]);
        add(&server, "orders:0", 10_000);
        acknowledge_all(&server, "orders:0", "billing");
        server.exec(&["XREADGROUP", "GROUP", "mail", "c", "STREAMS", "orders:0", ">"]);
        fill(&server, 85);
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), [0]);
    });
}

#[test]
fn backlog_of_large_messages_is_marked() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        let script = "for i = 1, 40 do redis.call('XADD', KEYS[1], i, 'a', string.rep('x', 500000)) end";
        server.exec(&["EVAL", script, "1", "orders:0"]);
        server.exec(&["XGROUP", "SETID", "orders:0", "billing", "3-0"]);
        fill(&server, 95);
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), [0]);
    });
}

#[test]
fn unmanaged_group_is_reported_by_the_managed_ones() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        add(&server, "orders:0", 20_000);
        acknowledge_all(&server, "orders:0", "billing");
        server.exec(&["XGROUP", "CREATE", "orders:0", "legacy", "0"]);
        fill(&server, 85);
        check(&coordinator).await;
        assert!(problem(&coordinator, &orders()).unwrap().detail.contains("\"legacy\""));
    });
}

#[test]
fn stream_may_take_three_quarters_of_a_node_that_evicts() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        server.exec(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
        server.exec(&["SETRANGE", "cache", "12000000", "x"]);
        add(&server, "orders:0", 5_000);
        add(&server, "orders:1", 15_000);
        fill(&server, 99);
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), [1]);
    });
}

#[test]
fn dead_letters_fill_the_shards_of_every_node() {
    with_real_clock(async {
        let cluster = RedisCluster::start();
        let mut settings = cluster.node(0).store_settings();
        settings.connection.mode = RedisMode::Cluster;
        let store = Arc::new(RedisStore::new(&settings).unwrap());
        let coordinator = start(long_lease("a"), &store);
        create_loaded(&coordinator, &orders(), 8).await;
        let dead_letters = dead_letter_key(&orders());
        let node = cluster.master_of(&dead_letters);
        assert!((0..8).any(|shard| cluster.master_of(&shard_key("orders", shard)) != node));
        add(cluster.node(node), &dead_letters, 20_000);
        fill(cluster.node(node), 85);
        check(&coordinator).await;
        let problem = problem(&coordinator, &orders()).unwrap();
        assert_eq!(problem.shards.len(), 8);
        assert!(problem.detail.contains("dead letters"), "{problem:?}");
    });
}

#[test]
fn mark_without_a_measurement_is_cleared_once_it_is_old() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        add(&server, "orders:0", 10_000);
        add(&server, "orders:1", 10_000);
        fill(&server, 85);
        check(&coordinator).await;
        let fence = fence_key("orders", 0);
        let marked_at: i64 = server.query(&["HGET", &fence, "fullAt"]);

        server.exec(&["ACL", "SETUSER", "default", "-memory"]);
        for mark in [(marked_at - 30_000).to_string(), (marked_at + 3_600_000).to_string(), "nan".to_owned()]
        {
            server.exec(&["HSET", &fence, "fullAt", &mark]);
            check(&coordinator).await;
            assert_eq!(marked(&server, "orders"), [1], "{mark}");
        }
    });
}

#[test]
fn stream_that_is_loaded_after_the_first_check_has_its_marks_cleared_at_once() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        let mut check = new_check(&coordinator);
        check.run_once().await;
        create_loaded(&coordinator, &key("clicks", "g"), 2).await;
        server.exec(&["HSET", &fence_key("clicks", 1), "fullAt", "1"]);
        check.run_once().await;
        assert_eq!(marked(&server, "clicks"), NO_SHARDS);

        server.exec(&["CONFIG", "RESETSTAT"]);
        check.run_once().await;
        assert_eq!(server.call_count("eval"), 0, "no fence is due");
    });
}

#[test]
fn missing_shard_is_not_marked() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        server.exec(&["DEL", "orders:1", &fence_key("orders", 1)]);
        add(&server, &dead_letter_key(&orders()), 20_000);
        fill(&server, 85);
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), [0]);
    });
}
