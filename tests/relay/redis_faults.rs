//! Redis is away, a shard is full, or a node of a cluster is down.

use std::time::{Duration, Instant};

use rsc_client::producer::{Message, Producer, PublishError};
use rsc_testkit::{Cli, ClusterSettings, Daemon, Proxy, RedisCluster, Stream, wait_until};

use crate::fixture::{
    Fixture, PUBLISH_WARNING, Relay, SHARDS, StatementCounter, insert, keys_in_shard, start_database,
};

fn as_strs(keys: &[String]) -> Vec<&str> {
    keys.iter().map(String::as_str).collect()
}

#[tokio::test]
async fn relay_reads_once_a_second_while_every_shard_is_full() {
    let fixture = Fixture::start().await;
    let reads = StatementCounter::start(&fixture.postgres, StatementCounter::READS);
    let _relay = Relay::start(&fixture.cli(), &["orders", "--database-url", &reads.url()]).await;
    fixture.redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    let keys: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    fixture.insert(&as_strs(&keys), 1..=100).await;

    reads.wait_for(1).await;
    let started = Instant::now();
    reads.wait_for(reads.count() + 4).await;

    assert!(started.elapsed() >= Duration::from_secs(3), "{:?}", started.elapsed());
}

/// Gives the shard of `key` a backlog, and lowers `maxmemory` until the shard refuses messages.
async fn fill_shard(fixture: &Fixture, key: &str) {
    let builder = Producer::builder().coordinator(fixture.daemon.url()).redis(fixture.redis.url());
    let producer = builder.stream("orders").start().await.unwrap();
    producer.publish_batch(vec![Message::new(key).field("data", [b'x'; 20_000]); 1_000]).await;
    // A reading can include buffers that Redis soon frees.
    let mut least_used = u64::MAX;
    wait_until("the shard is full", async || {
        least_used = least_used.min(fixture.redis.info("memory").unwrap()["used_memory"].parse().unwrap());
        fixture.redis.exec(&["CONFIG", "SET", "maxmemory", &(least_used * 100 / 85).to_string()]);
        matches!(producer.publish(key, &0).await, Err(PublishError::OutOfMemory { .. }))
    })
    .await;
}

mod long {
    use super::*;

    #[tokio::test]
    async fn dead_node_of_a_cluster_delays_other_keys_by_one_publish_timeout() {
        const SHARD_COUNT: u32 = 12;
        let postgres = start_database().await;
        let arguments = ["--cluster-require-full-coverage", "no"].map(str::to_owned).to_vec();
        let cluster = RedisCluster::start_with(ClusterSettings { arguments, ..ClusterSettings::default() });
        let urls = cluster.urls().join(",");
        let daemon = Daemon::builder(&["--redis-mode", "cluster"]).set("redis", "urls", &urls);
        let daemon = daemon.long_lease().start();
        let stream = Stream::create(&daemon.api(), "orders", SHARD_COUNT, &["billing"]).await;
        let cli = Cli::for_daemon(&daemon).env("RSC_REDIS_URL", &urls).env("RSC_REDIS_MODE", "cluster");
        let cli = cli.env("RSC_DATABASE_URL", &postgres.url());
        let _relay = Relay::start(&cli, &["orders", "--publish-timeout", "2s"]).await;

        let node_of = |shard| cluster.master_of(&stream.key(shard));
        let dead_shard = (1..SHARD_COUNT).find(|&shard| node_of(shard) != node_of(0)).unwrap();
        let dead_node = node_of(dead_shard);
        let stuck = keys_in_shard("a", dead_shard, SHARD_COUNT).next().unwrap();
        let healthy = keys_in_shard("b", 0, SHARD_COUNT).next().unwrap();
        cluster.kill(cluster.replica_of(dead_node));
        cluster.kill(dead_node);

        // The rows for the dead node fill a whole read.
        postgres.execute(&insert(&[&stuck], 1..=5_500)).await;
        for number in 1..=3 {
            let inserted = Instant::now();
            postgres.execute(&insert(&[&healthy], number..=number)).await;
            let is_relayed = async || postgres.number("SELECT count(*) FROM outbox").await == 5_500;
            wait_until("the healthy key's row is relayed", is_relayed).await;
            assert!(inserted.elapsed() < Duration::from_secs(8), "{:?}", inserted.elapsed());
        }
    }

    #[tokio::test]
    async fn relay_without_redis_reads_once_a_second_and_leaves_the_rows_to_another() {
        let fixture = Fixture::start().await;
        let redis = Proxy::start(fixture.redis.port());
        let reads = StatementCounter::start(&fixture.postgres, StatementCounter::READS);
        let cli =
            fixture.cli().env("RSC_REDIS_URL", &redis.redis_url()).env("RSC_DATABASE_URL", &reads.url());
        let cut_off = Relay::start(&cli, &["orders", "--publish-timeout", "500ms"]).await;
        redis.set_upstream(None);
        let keys: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        fixture.insert(&as_strs(&keys), 1..=100).await;

        // From now on, a publish fails at once.
        cut_off.wait_for_log("Redis is away").await;
        let started = Instant::now();
        reads.wait_for(reads.count() + 4).await;
        assert!(started.elapsed() >= Duration::from_secs(3), "{:?}", started.elapsed());

        fixture.once().await.expect_success();
        assert_eq!(fixture.message_count(), 10_000);

        redis.set_upstream(Some(fixture.redis.port()));
        fixture.insert(&["0"], 101..=101).await;
        fixture.wait_for_rows(0).await;
        assert_eq!(fixture.published("0"), Vec::from_iter(1..=101));
    }

    #[tokio::test]
    async fn full_shard_delays_no_other_key() {
        let fixture = Fixture::start().await;
        let refused: Vec<String> = keys_in_shard("a", 0, SHARDS).take(100).collect();
        let healthy = keys_in_shard("b", 1, SHARDS).next().unwrap();
        fill_shard(&fixture, &keys_in_shard("flood", 0, SHARDS).next().unwrap()).await;
        fixture.insert(&as_strs(&refused), 1..=100).await;
        // Each read of 2 MiB then has 1,000 rows.
        fixture.postgres.execute("UPDATE outbox SET data = rpad(data, 2000)").await;
        let relay = fixture.relay().await;
        relay.wait_for_log(PUBLISH_WARNING).await;

        let inserted = Instant::now();
        fixture.insert(&[&healthy], 1..=2_500).await;
        fixture.wait_for_rows(10_000).await;
        // A pause after each of the ten refused reads would take longer.
        assert!(inserted.elapsed() < Duration::from_secs(8), "{:?}", inserted.elapsed());
        assert_eq!(fixture.published(&healthy), Vec::from_iter(1..=2_500));

        fixture.redis.exec(&["CONFIG", "SET", "maxmemory", "1gb"]);
        fixture.wait_for_rows(0).await;
        assert_eq!(fixture.published(&refused[0]), Vec::from_iter(1..=100));
    }
}
