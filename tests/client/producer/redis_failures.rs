//! Producer outcomes when Redis is down, hung, full or moving slots.

use std::assert_matches;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use rsc_client::producer::{Message, Producer, ProducerBuilder, PublishError};
use rsc_client::{ConnectionSettings, RedisMode, StartError};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_testkit::{DEADLINE, Daemon, Proxy, RedisCluster, RedisServer, Stream, wait_until};
use serde_json::json;

const COMMAND_TIMEOUT: Duration = Duration::from_millis(500);
/// Long enough to send a message again after a scheduling stall.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(3);

/// A one-shard stream. The coordinator uses a separate Redis, so faults affect only the producer.
struct Fixture {
    redis: RedisServer,
    _coordinator_redis: RedisServer,
    daemon: Daemon,
}

impl Fixture {
    async fn new(redis: RedisServer, ttl: &str) -> Self {
        let coordinator_redis = RedisServer::start();
        let daemon = Daemon::redis(&coordinator_redis).set("producer", "routing-cache-ttl", ttl).start();
        Stream::create(&daemon.api(), "orders", 1, &["billing"]).await;
        let fixture = Fixture { redis, _coordinator_redis: coordinator_redis, daemon };
        fixture.make_stream().await;
        fixture
    }

    async fn make_stream(&self) {
        self.redis.command::<()>(&["XGROUP", "CREATE", "orders:0", "billing", "0", "MKSTREAM"]).await;
    }

    fn builder(&self) -> ProducerBuilder {
        self.builder_at(&self.redis.url())
    }

    fn builder_at(&self, redis: &str) -> ProducerBuilder {
        Producer::builder()
            .coordinator(self.daemon.url())
            .redis(redis)
            .stream("orders")
            .group("billing")
            .command_timeout(COMMAND_TIMEOUT)
            .publish_timeout(PUBLISH_TIMEOUT)
    }

    async fn length(&self) -> u64 {
        self.redis.command(&["XLEN", "orders:0"]).await
    }
}

async fn publish(producer: &Producer) -> Result<String, PublishError> {
    producer.publish_fields("key", [("field", "value")]).await.map(|published| published.entry_id)
}

#[tokio::test]
async fn first_publish_after_idle_period_survives_dropped_connection() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let mut producers = Vec::new();
    for drop_connection in [Proxy::mute_open_connections, Proxy::disconnect_on_next_reply] {
        let proxy = Proxy::start(fixture.redis.port());
        let builder = fixture.builder_at(&proxy.redis_url()).command_timeout(Duration::from_secs(2));
        let producer = builder.publish_timeout(DEADLINE).start().await.unwrap();
        publish(&producer).await.unwrap();
        drop_connection(&proxy);
        producers.push((producer, proxy));
    }

    // The first periodic check of the permissions meets the dropped connection at about this time.
    tokio::time::sleep(Duration::from_secs(5)).await;

    for (producer, _) in &producers {
        publish(producer).await.unwrap();
    }
    assert_eq!(fixture.length().await, 4);
}

#[tokio::test]
async fn survives_redis_restart() {
    let fixture = Fixture::new(RedisServer::start_durable(), "1h").await;
    let producer = fixture.builder().start().await.unwrap();
    publish(&producer).await.unwrap();
    fixture.redis.kill();
    let started = Instant::now();
    // The first publish may be sent before the disconnect is noticed.
    let mut error = publish(&producer).await.unwrap_err();
    if error.may_be_published() {
        error = publish(&producer).await.unwrap_err();
    }
    assert_matches!(error, PublishError::Unavailable { .. }, "{error}");
    assert!(error.is_retryable() && !error.may_be_published());
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    // A message that waits through the restart is published exactly once.
    let long_timeout = fixture.builder().publish_timeout(DEADLINE).start().await.unwrap();
    let waiting = tokio::spawn(async move { publish(&long_timeout).await });
    let redis = tokio::task::spawn_blocking(move || {
        fixture.redis.start_again();
        fixture
    });
    let fixture = redis.await.unwrap();
    waiting.await.unwrap().unwrap();
    assert_eq!(fixture.length().await, 2);
    wait_until("the producer publishes again", async || publish(&producer).await.is_ok()).await;
    assert_eq!(fixture.length().await, 3);
}

#[tokio::test]
async fn redis_that_hangs_briefly_writes_the_message_once() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let producer = fixture.builder().publish_timeout(DEADLINE).start().await.unwrap();
    publish(&producer).await.unwrap();
    fixture.redis.pause();
    let resume = tokio::time::sleep(2 * COMMAND_TIMEOUT).map(|()| fixture.redis.resume());
    tokio::join!(publish(&producer), resume).0.unwrap();
    assert_eq!(fixture.length().await, 2);
}

#[tokio::test]
async fn redis_that_hangs_beyond_the_publish_timeout_yields_indeterminate_outcome() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let producer = fixture.builder().start().await.unwrap();
    publish(&producer).await.unwrap();
    fixture.redis.pause();
    let started = Instant::now();
    let error = publish(&producer).await.unwrap_err();
    let elapsed = started.elapsed();
    assert!(elapsed < PUBLISH_TIMEOUT + COMMAND_TIMEOUT + Duration::from_secs(2), "{elapsed:?}");
    assert_matches!(error, PublishError::Indeterminate { .. }, "{error}");
    assert!(error.may_be_published());
    // The connection is now closed, so this message is never sent.
    let error = publish(&producer).await.unwrap_err();
    assert!(!error.may_be_published(), "{error}");
    fixture.redis.resume();
    wait_until("the producer publishes again", async || publish(&producer).await.is_ok()).await;
    // The first and last messages are stored, and possibly the one that timed out.
    assert!((2..=3).contains(&fixture.length().await), "{}", fixture.length().await);
}

#[tokio::test]
async fn does_not_send_after_route_expires() {
    let mut fixture = Fixture::new(RedisServer::start(), "3s").await;
    let redis = Proxy::start(fixture.redis.port());
    // Block the first connection, so that nothing can be in flight.
    redis.set_upstream(None);
    let producer = fixture.builder_at(&redis.redis_url()).publish_timeout(DEADLINE).start().await.unwrap();
    fixture.daemon.kill();
    assert!(producer.health().can_route());
    let waiting = {
        let producer = producer.clone();
        tokio::spawn(async move { publish(&producer).await })
    };
    wait_until("the route has expired", async || producer.health().valid_for.is_zero()).await;
    redis.set_upstream(Some(fixture.redis.port()));
    let error = waiting.await.unwrap().unwrap_err();
    assert_matches!(error, PublishError::RoutingExpired { .. }, "{error}");
    assert!(!error.may_be_published());
    assert_eq!(fixture.length().await, 0);
}

#[tokio::test]
async fn reports_deleted_shard_and_key_of_wrong_type() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let producer = fixture.builder().start().await.unwrap();
    publish(&producer).await.unwrap();
    fixture.redis.command::<u64>(&["DEL", "orders:0"]).await;
    assert_matches!(publish(&producer).await, Err(PublishError::StaleRoute { .. }));
    assert_eq!(fixture.redis.command::<u64>(&["EXISTS", "orders:0"]).await, 0);
    fixture.redis.command::<()>(&["SET", "orders:0", "x"]).await;
    let error = publish(&producer).await.unwrap_err();
    assert_matches!(&error, PublishError::Rejected { cause, .. } if cause.code == "WRONGTYPE", "{error}");
    assert!(!error.is_retryable());
}

#[tokio::test]
async fn retries_until_a_snapshot_succeeds() {
    let fixture = Fixture::new(RedisServer::start_with(&["--save", "3600", "1"]), "1h").await;
    let producer = fixture.builder().publish_timeout(DEADLINE).start().await.unwrap();
    publish(&producer).await.unwrap();
    // Redis cannot rename its snapshot to the name of a directory.
    let directory: Vec<String> = fixture.redis.command(&["CONFIG", "GET", "dir"]).await;
    let obstacle = std::path::Path::new(&directory[1]).join("dump.rdb");
    std::fs::create_dir(&obstacle).unwrap();
    let info_has = async |section: &str, text: &str| {
        fixture.redis.command::<String>(&["INFO", section]).await.contains(text)
    };
    fixture.redis.exec(&["BGSAVE"]);
    wait_until("the snapshot has failed", async || info_has("persistence", "bgsave_status:err").await).await;

    // Redis 6.2 does not count a script's error under its code, so this waits for any error.
    fixture.redis.exec(&["CONFIG", "RESETSTAT"]);
    let waiting = tokio::spawn(async move { publish(&producer).await });
    wait_until("Redis has refused the message", async || info_has("errorstats", "errorstat_").await).await;
    std::fs::remove_dir(&obstacle).unwrap();
    fixture.redis.exec(&["SAVE"]);

    waiting.await.unwrap().unwrap();
    assert_eq!(fixture.length().await, 2);
}

#[tokio::test]
async fn retries_while_redis_is_read_only() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let master = RedisServer::start();
    let producer = fixture.builder().start().await.unwrap();
    publish(&producer).await.unwrap();
    fixture.redis.command::<()>(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]).await;
    let error = publish(&producer).await.unwrap_err();
    assert_matches!(&error, PublishError::Rejected { cause, .. } if ["READONLY", "LOADING"].contains(&cause.code.as_str()),
        "{error}");
    assert!(error.is_retryable() && !error.may_be_published());
    let long_timeout = fixture.builder().publish_timeout(DEADLINE).start().await.unwrap();
    let waiting = tokio::spawn(async move { publish(&long_timeout).await });
    tokio::task::yield_now().await;
    fixture.redis.command::<()>(&["REPLICAOF", "NO", "ONE"]).await;
    // Replication has deleted the stream.
    wait_until("there is a stream again", async || {
        let made: redis::Value =
            fixture.redis.command(&["XADD", "orders:0", "*", "field", "made by the test"]).await;
        made != redis::Value::Nil
    })
    .await;
    match waiting.await.unwrap() {
        Ok(_) | Err(PublishError::StaleRoute { .. }) => {}
        Err(error) => panic!("{error}"),
    }
    wait_until("the producer publishes again", async || publish(&producer).await.is_ok()).await;
}

#[tokio::test]
async fn rejects_empty_and_oversized_messages() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let producer = fixture.builder().max_message_size(100).start().await.unwrap();
    let messages = [
        Message::new("key"),
        Message::new("key").field("field", vec![b'x'; 96]),
        Message::new("other").field("field", vec![b'x'; 95]),
    ];
    let outcomes = producer.publish_batch(messages.to_vec()).await;
    assert_matches!(outcomes[0], Err(PublishError::NoFields));
    assert_matches!(outcomes[1], Err(PublishError::TooLarge { size: 101, max: 100, unit: "bytes" }));
    assert!(outcomes[2].is_ok());
    assert_eq!(fixture.length().await, 1);
}

#[tokio::test]
async fn rejects_invalid_settings() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let mut cluster = ConnectionSettings::new(fixture.redis.url());
    cluster.mode = RedisMode::Cluster;
    let error = fixture.builder().redis(cluster).start().await.unwrap_err();
    assert!(matches!(error, StartError::Redis(_)) && error.to_string().contains("cluster"), "{error}");
    let wrong: [(ProducerBuilder, &str); 3] = [
        (fixture.builder().command_timeout(Duration::ZERO), "command_timeout"),
        (Producer::builder().redis(fixture.redis.url()).stream("a").group("b"), "coordinator"),
        (Producer::builder().coordinator("http://a").stream("a").group("b"), "redis"),
    ];
    for (builder, setting) in wrong {
        let error = builder.start().await.unwrap_err();
        assert!(error.to_string().starts_with(&format!("{setting}: ")), "{error}");
    }
    let error = fixture.builder().stream("{a}").start().await.unwrap_err();
    assert_matches!(error, StartError::InvalidName(_), "{error}");
}

#[tokio::test]
async fn producers_share_a_connection_until_the_last_is_closed_or_dropped() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let connections = async || {
        let list: String = fixture.redis.command(&["CLIENT", "LIST"]).await;
        list.lines().filter(|line| line.contains("name=rsc-producer")).count()
    };
    let closed = fixture.builder().start().await.unwrap();
    let dropped = fixture.builder().start().await.unwrap();
    publish(&closed).await.unwrap();
    publish(&dropped).await.unwrap();
    assert_eq!(connections().await, 1);
    let clone = closed.clone();
    closed.close().await;
    publish(&dropped).await.unwrap();
    assert_matches!(publish(&clone).await, Err(PublishError::Closed));
    assert!(clone.health().is_closed && !clone.health().can_route());
    drop(dropped);
    wait_until("the connection is closed", async || connections().await == 0).await;
    assert_eq!(fixture.length().await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn follows_slot_migration() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster"])
        .set("redis", "urls", &cluster.urls()[..2].join(","))
        .start();
    for (stream, has_fence) in [("orders", true), ("lost", false)] {
        let body = json!({"initialShardCount": 6, "requestedBy": "test"});
        daemon.api().post(&format!("/coord/v1/streams/{stream}"), &body).await.success();
        publish_during_slot_migration(&cluster, &daemon, stream, has_fence).await;
    }
}

async fn publish_during_slot_migration(
    cluster: &RedisCluster,
    daemon: &Daemon,
    stream: &str,
    has_fence: bool,
) {
    let settings = ConnectionSettings {
        mode: RedisMode::Cluster,
        urls: cluster.urls()[..1].to_vec(),
        ..ConnectionSettings::new("")
    };
    let builder = || {
        Producer::builder()
            .coordinator(daemon.url())
            .redis(settings.clone())
            .stream(stream)
            .publish_timeout(DEADLINE)
    };
    let (producer, other) = (builder().start().await.unwrap(), builder().start().await.unwrap());
    let mut published = [0_u64; 6];
    let mut batches = async |times: u32| {
        for _ in 0..times {
            for producer in [&producer, &other] {
                let messages: Vec<Message> = (0..20_u32)
                    .map(|number| Message::new(format!("key-{number}")).field("number", number.to_string()))
                    .collect();
                for (number, outcome) in producer.publish_batch(messages).await.into_iter().enumerate() {
                    let shard = shard_of(format!("key-{number}").as_bytes(), 6).unwrap();
                    assert_eq!(outcome.unwrap().shard, shard);
                    published[shard as usize] += 1;
                }
            }
        }
    };
    batches(2).await;
    let key = shard_key(stream, 3);
    let from = cluster.master_of(&key);
    let to = cluster.masters().into_iter().find(|master| *master != from).unwrap();
    let moving = tokio::task::block_in_place(|| cluster.start_slot_move(cluster.slot_of(&key), to));
    batches(2).await;
    // A new producer cannot create a receipt beside the shard, but must not wait for the migration.
    let newcomer = builder().command_timeout(COMMAND_TIMEOUT).start().await.unwrap();
    let moving_key =
        (0..).map(|number| format!("key-{number}")).find(|key| shard_of(key.as_bytes(), 6) == Some(3));
    newcomer.publish_fields(moving_key.unwrap(), [("number", "0")]).await.unwrap();
    let fence = fence_key(stream, 3);
    tokio::task::block_in_place(|| {
        for node in [from, to] {
            cluster.command::<()>(node, &["CONFIG", "RESETSTAT"]);
        }
        if !has_fence {
            cluster.command::<u64>(from, &["DEL", &fence]);
        }
        moving.move_key(&key);
    });
    // The script gets `TRYAGAIN` until the shard, its fence and the receipt are on one node.
    let rejected = wait_until("a publish is rejected", async || {
        let stats = |node| cluster.command::<String>(node, &["INFO", "errorstats"]);
        tokio::task::block_in_place(|| (stats(from) + &stats(to)).contains("TRYAGAIN"))
    });
    if !has_fence {
        tokio::join!(batches(2), rejected.map(|_| tokio::task::block_in_place(|| moving.finish())));
    } else {
        tokio::join!(batches(2), rejected.map(|_| tokio::task::block_in_place(|| moving.move_keys())));
        tokio::task::block_in_place(|| moving.finish());
    }
    batches(2).await;
    published[3] += 1;
    for (shard, published) in (0..).zip(published) {
        let key = shard_key(stream, shard);
        let length = tokio::task::block_in_place(|| cluster.command_for::<u64>(&key, &["XLEN", &key]));
        assert_eq!(length, published, "{key}");
    }
}
