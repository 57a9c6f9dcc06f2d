//! Single polls and checks of a real Redis's memory (protocol: "Full shards").

use rsc_protocol::keys::{dead_letter_key, fence_key, shard_key};
use rsc_protocol::problems::{Action, Problem, ProblemKind};
use rsc_store::{MemoryUsage, NodeMemory, RedisMode, RedisStore};
use rsc_testkit::RedisCluster;

use crate::memory::check::MemoryCheck;
use crate::memory::poll::MemoryPoll;
use crate::monitoring::lag::sampler::Sampling;
use crate::tests::*;

const NO_SHARDS: [u32; 0] = [];

/// Adds about `kilobytes` to a stream, as messages of 1 kB that are a millisecond apart.
fn add(server: &RedisServer, key: &str, kilobytes: u32) {
    let script = "local length = redis.call('XLEN', KEYS[1])
        for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], length + i, 'a', string.rep('x', 1000)) end";
    // One long script would keep a cluster's master from answering pings, and its replica would replace it.
    for added in (0..kilobytes).step_by(500) {
        server.exec(&["EVAL", script, "1", key, &(kilobytes - added).min(500).to_string()]);
    }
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

fn new_jobs(coordinator: &Coordinator) -> (MemoryPoll, MemoryCheck) {
    let poll = MemoryPoll::new(Arc::clone(coordinator.data()));
    let check = coordinator.memory_check(&poll);
    (poll, check)
}

/// Runs a check that knows nothing of earlier ones, as after a restart. Without a poll, nothing is trimmed.
async fn check(coordinator: &Coordinator) {
    let (poll, mut check) = new_jobs(coordinator);
    drop(poll);
    check.run_once().await;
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
        for (percent, expected) in [(79, &[][..]), (81, &[0]), (110, &[0]), (79, &[])] {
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
fn one_poll_serves_the_report_and_default_retention() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 1).await;
        let (mut poll, mut check) = new_jobs(&coordinator);
        let calls = store.all_calls();
        poll.run_once().await;
        check.run_once().await;
        assert_eq!(store.all_calls(), calls + 1, "a node with enough memory costs one read");
        assert_eq!(coordinator.memory().nodes().len(), 1);

        store.fail_next("memory_by_node", Fault::NotSent);
        poll.run_once().await;
        check.run_once().await;
        assert!(coordinator.memory().nodes().is_empty(), "old figures are not reported");

        add(&server, "orders:0", 20_000);
        acknowledge_all(&server, "orders:0", "billing");
        for (percent, is_trimmed) in [(69, false), (71, true)] {
            fill(&server, percent);
            poll.run_once().await;
            assert_eq!(server.query::<u64>(&["XLEN", "orders:0"]) < 20_000, is_trimmed, "{percent}%");
        }
    });
}

#[test]
fn node_that_passes_a_threshold_ends_the_pause() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let mut settings = long_lease("a");
        settings.lag.max_reads_per_second = 1;
        let coordinator = start(settings, &store);
        create_loaded(&coordinator, &orders(), 8).await;
        add(&server, "orders:0", 20_000);
        let (mut poll, mut check) = new_jobs(&coordinator);
        fill(&server, 76);
        poll.run_once().await;
        check.run_once().await;
        let nearly_full = coordinator.memory().nearly_full_shards();
        assert_eq!(Vec::from_iter(nearly_full), [(("orders".to_owned(), "billing".to_owned()), 1)]);

        let measurements = store.calls("shard_sizes");
        fill(&server, 79);
        check.run_once().await;
        assert_eq!(store.calls("shard_sizes"), measurements, "the first measurement has started a pause");
        fill(&server, 81);
        tokio::join!(check.run_once(), pass_on_request(&mut poll));
        assert_eq!(marked(&server, "orders"), [0]);
    });
}

/// Runs a pass once the check asks for one.
async fn pass_on_request(poll: &mut MemoryPoll) {
    poll.wait(Duration::from_secs(1)).await;
    poll.run_once().await;
}

#[test]
fn new_mark_needs_a_reading_that_follows_the_trimming() {
    with_real_clock(async {
        for (is_history, expected) in [(true, &[][..]), (false, &[0])] {
            let (server, coordinator) = setup().await;
            add(&server, "orders:0", 6_000);
            if is_history {
                add(&server, "orders:1", 12_000);
                acknowledge_all(&server, "orders:1", "billing");
            } else {
                server.exec(&["SETRANGE", "cache", "12000000", "x"]);
            }
            fill(&server, 88);
            let (mut poll, mut check) = new_jobs(&coordinator);
            tokio::join!(check.run_once(), pass_on_request(&mut poll));
            assert_eq!(marked(&server, "orders"), expected, "history: {is_history}");
        }
    });
}

#[test]
fn new_mark_does_not_wait_for_slow_trimming_while_the_node_fills() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        add(&server, "orders:0", 20_000);
        fill(&server, 81);
        let (poll, mut check) = new_jobs(&coordinator);
        let flood = async {
            poll.wait(Duration::from_secs(1)).await;
            add(&server, "orders:0", 1_000);
            Instant::now()
        };
        let ((), flooded_at) = tokio::join!(check.run_once(), flood);
        assert_eq!(marked(&server, "orders"), [0]);
        assert!(flooded_at.elapsed() < Duration::from_secs(4), "{:?}", flooded_at.elapsed());
    });
}

#[test]
fn stream_that_is_denied_does_not_keep_another_from_being_marked() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        create_loaded(&coordinator, &key("clicks", "g"), 2).await;
        add(&server, "orders:0", 20_000);
        fill(&server, 87);
        server.exec(&["ACL", "SETUSER", "default", "resetkeys", "~[^c]*", "~c[^l]*"]);
        assert!(server.try_query::<u64>(&["XLEN", "clicks:0"]).is_err());
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), [0]);
    });
}

#[test]
fn old_poll_does_not_erase_the_warning_of_a_later_check() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        add(&server, "orders:0", 20_000);
        let (mut poll, mut check) = new_jobs(&coordinator);
        fill(&server, 50);
        poll.run_once().await;
        fill(&server, 76);
        for _ in 0..2 {
            check.run_once().await;
            assert_eq!(coordinator.memory().nearly_full_shards().len(), 1);
        }
    });
}

#[test]
fn backlog_that_would_not_fit_once_parked_is_reported_early() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        let script = "for i = 1, 30000 do redis.call('XADD', KEYS[1], '*', 'a', string.rep('x', 100)) end";
        server.exec(&["EVAL", script, "1", "orders:0"]);
        Sampling::new(Arc::clone(&coordinator.sampler)).run_once().await;
        for (percent, warnings) in [(20, 0), (65, 1)] {
            fill(&server, percent);
            check(&coordinator).await;
            assert_eq!(coordinator.memory().problems(|_| true).len(), warnings, "{percent}%");
        }
    });
}

#[test]
fn burst_after_a_long_history_is_marked_without_an_earlier_sample() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        let history =
            "for day = 1, 2000 do redis.call('XADD', KEYS[1], day * 86400000 .. '-0', 'a', 'b') end";
        server.exec(&["EVAL", history, "1", "orders:0"]);
        acknowledge_all(&server, "orders:0", "billing");
        let burst = "for i = 1, 20000 do redis.call('XADD', KEYS[1], '*', 'a', string.rep('x', 1000)) end";
        server.exec(&["EVAL", burst, "1", "orders:0"]);
        fill(&server, 85);
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), [0]);
    });
}

#[test]
fn error_of_the_redis_counters_that_the_sampler_has_measured_is_no_backlog() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        add(&server, "orders:0", 20_000);
        let _ =
            server.try_query::<()>(&["XGROUP", "SETID", "orders:0", "billing", "$", "ENTRIESREAD", "100"]);
        acknowledge_all(&server, "orders:0", "billing");
        Sampling::new(Arc::clone(&coordinator.sampler)).run_once().await;
        add(&server, "orders:0", 1_500);
        fill(&server, 85);
        check(&coordinator).await;
        assert_eq!(marked(&server, "orders"), NO_SHARDS);
    });
}

#[test]
fn backlog_is_estimated_if_the_redis_counters_are_implausible() {
    with_real_clock(async {
        let (server, coordinator) = setup().await;
        add(&server, "orders:0", 20_000);
        fill(&server, 88);
        for (cursor, expected) in [("10000-0", &[0][..]), ("18500-0", &[])] {
            server.exec(&["XGROUP", "SETID", "orders:0", "billing", cursor]);
            // A failover can lose the count of deliveries like this. Redis 6.2 has no such count.
            let _ = server.try_query::<()>(&[
                "XGROUP",
                "SETID",
                "orders:0",
                "billing",
                cursor,
                "ENTRIESREAD",
                "0",
            ]);
            check(&coordinator).await;
            assert_eq!(marked(&server, "orders"), expected, "{cursor}");
        }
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
fn group_without_an_actor_is_reported_by_the_others_and_removed_only_if_it_is_unmanaged() {
    with_real_clock(async {
        for is_managed in [false, true] {
            let (server, coordinator) = setup().await;
            add(&server, "orders:0", 20_000);
            acknowledge_all(&server, "orders:0", "billing");
            let mut action = Action::RemoveFromRedis { consumer_group: "late".to_owned() };
            if is_managed {
                create(&start(long_lease("b"), &server.store()), &key("orders", "late"), 2).await;
                action = Action::ShowLag;
            } else {
                server.exec(&["XGROUP", "CREATE", "orders:0", "late", "0"]);
            }
            fill(&server, 85);
            check(&coordinator).await;
            let problem = problem(&coordinator, &orders()).unwrap();
            assert!(problem.detail.contains("\"late\""), "{problem:?}");
            assert_eq!(problem.next_step.unwrap().action, action);
        }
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
        let (_poll, mut check) = new_jobs(&coordinator);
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
