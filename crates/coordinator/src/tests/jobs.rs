//! Single passes of the periodic jobs.

use std::time::Duration;

use rsc_protocol::keys::fence_key;

use crate::data::worker::RetentionWorker;
use crate::memory::poll::MemoryPoll;
use crate::monitoring::lag::sampler::Sampling;
use crate::query::health::HealthScan;
use crate::resize::fence_check::FenceCheck;
use crate::tests::*;

#[test]
fn jobs_run_only_if_periodic() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let _manual = start(settings("a"), &store);
        sleep(Duration::from_mins(1)).await;
        assert_eq!(store.all_calls(), 0);

        let coordinator = start_with_jobs(settings("b"), &store);
        sleep(coordinator.settings().index_refresh_interval * 5 / 2).await;
        assert_eq!(
            store.calls("decode_stream_settings"),
            3,
            "a retention pass at once, and in each interval"
        );
    });
}

#[test]
fn health_scan_finds_damage_that_a_health_check_does_not_read() {
    with_paused_clock(async {
        let store = memory_store();
        let coordinator = start(long_lease("a"), &store);
        for number in 0..40 {
            create(&coordinator, &key(&format!("s{number}"), "billing"), 1).await;
        }
        let lost = Keys::default().metadata(&key("s7", "billing"));
        store.edit(|keyspace| keyspace.remove(&lost));
        let missing = async || coordinator.queries().health(&|_| true).await.unwrap().problems.missing;
        assert!(missing().await.is_empty());
        HealthScan::new(Arc::clone(&coordinator.queries)).run_once().await;
        assert_eq!(missing().await, [lost]);
    });
}

#[test]
fn sampling_measures_the_backlog() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 2).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        server.exec(&["XADD", "orders:1", "*", "a", "b"]);
        let lag = || coordinator.lag().group(&orders()).total.map(|total| total.lag);
        assert_eq!(lag(), None);
        Sampling::new(Arc::clone(&coordinator.sampler)).run_once().await;
        assert_eq!(lag(), Some(1));
    });
}

#[test]
fn retention_trims_acknowledged_messages_outside_the_window() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 1).await;
        for id in ["1-0", "2-0", "3-0"] {
            server.exec(&["XADD", "orders:0", id, "a", "b"]);
        }
        server.exec(&["XGROUP", "SETID", "orders:0", "billing", "2-0"]);
        RetentionWorker::new(Arc::clone(coordinator.data()), |_| None).run_once().await;
        assert_eq!(server.query::<u64>(&["XLEN", "orders:0"]), 1);
    });
}

/// Appends `count` messages of 100 bytes to shard 0.
fn publish(server: &RedisServer, count: u32) {
    let script =
        "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], '1-' .. i, 'a', string.rep('x', 100)) end";
    server.exec(&["EVAL", script, "1", "orders:0", &count.to_string()]);
}

#[test]
fn parked_messages_are_not_read_again_until_one_is_acknowledged() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 1).await;
        publish(&server, 2_000);
        server.exec(&["XREADGROUP", "GROUP", "billing", "c", "STREAMS", "orders:0", ">"]);
        server.exec(&["CONFIG", "SET", "maxmemory", "1"]);
        let mut poll = MemoryPoll::new(Arc::clone(coordinator.data()));
        for acknowledged in ["1-1000", "1-1999"] {
            for _ in 0..4 {
                poll.run_once().await;
            }
            let calls = store.all_calls();
            poll.run_once().await;
            assert_eq!(store.all_calls(), calls + 3, "the memory, the settings and the counters");

            // A change elsewhere in the shard causes a pass, which does not list the backlog.
            let pages = store.calls("list_delivered");
            server.exec(&["XGROUP", "SETID", "orders:0", "billing", &acknowledged.replace("1-", "2-")]);
            poll.run_once().await;
            assert!(store.calls("list_delivered") <= pages + 2);

            server.exec(&["XACK", "orders:0", "billing", acknowledged]);
            let length: u64 = server.query(&["XLEN", "orders:0"]);
            poll.run_once().await;
            assert_eq!(server.query::<u64>(&["XLEN", "orders:0"]), length - 1);
        }
    });
}

#[test]
fn idle_stream_is_read_again_when_someone_asks() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let mut settings = long_lease("a");
        settings.lag.sample_interval = Duration::from_millis(10);
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 256).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        Sampling::new(Arc::clone(&coordinator.sampler)).run_once().await;
        let ask = async || {
            sleep(Duration::from_millis(20)).await;
            coordinator.sampler.refresh(vec!["orders".to_owned()]).await;
            coordinator.lag().group(&orders()).total.map(|total| total.lag)
        };
        server.exec(&["CONFIG", "RESETSTAT"]);
        assert_eq!(ask().await, Some(0));
        assert_eq!((server.call_count("eval"), server.call_count("evalsha")), (1, 0));
        server.exec(&["XADD", "orders:255", "*", "a", "b"]);
        assert_eq!(ask().await, Some(1));
    });
}

#[test]
fn fence_check_has_a_lost_shard_recreated() {
    with_real_clock(async {
        let server = RedisServer::start();
        resize_and_stop(&server, 2).await;
        server.exec(&["DEL", "orders:1", &fence_key("orders", 1)]);
        let coordinator = start_with_loaded_group(&server).await;
        assert!(!server.exists("orders:1"));
        FenceCheck::new(Arc::clone(coordinator.resizes())).run_once().await;
        eventually("the shard is recreated", async || server.exists("orders:1")).await;
    });
}

#[test]
fn fence_check_finds_a_lost_resize_from_no_shards() {
    with_real_clock(async {
        let server = RedisServer::start();
        resize_and_stop(&server, 0).await;
        let coordinator = start_with_loaded_group(&server).await;
        let epoch = async || stored_group(&coordinator, &orders()).await.ordering.layout.epoch;
        let lost_epoch = epoch().await + 1;
        let fence = fence_key("orders", 0);
        server.exec(&["HSET", &fence, "epoch", &lost_epoch.to_string()]);
        server.exec(&["HSET", &fence, "shardCount", "1", "previousShardCount", "0"]);

        FenceCheck::new(Arc::clone(coordinator.resizes())).run_once().await;
        eventually("a repair replaces the lost layout", async || epoch().await > lost_epoch).await;
    });
}

/// Creates a stream with one shard, and resizes it. No watcher of the stream is left afterwards.
async fn resize_and_stop(server: &RedisServer, shard_count: i64) {
    let mut settings = long_lease("a");
    settings.timing.routing_cache_ttl_ms = 100;
    settings.timing.publish_margin_ms = 100;
    let coordinator = start(settings, &server.store());
    create(&coordinator, &orders(), 1).await;
    coordinator.resizes().scale("orders", None, scale_request(shard_count)).await.unwrap();
    let is_resized = async || stored_group(&coordinator, &orders()).await.active_resharding_id.is_none();
    eventually("the resize ends", is_resized).await;
    coordinator.terminate(TIMEOUT).await.unwrap();
}

async fn start_with_loaded_group(server: &RedisServer) -> Coordinator {
    let coordinator = start(long_lease("b"), &server.store());
    coordinator.refresh_index().await;
    let is_loaded = async || coordinator.queries().actor(&orders()).await.unwrap().transactions > 0;
    eventually("the actor has loaded the group", is_loaded).await;
    coordinator
}
