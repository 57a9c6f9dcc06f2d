//! The client library's producer and its Redis: away, hung, full, emptied, a cluster (protocol 11). What was not published is said to be
//! so, what may be published too.

use std::time::{Duration, Instant};

use crate::support::redis_topologies::RedisCluster;
use crate::support::{DEADLINE, Daemon, Proxy, RedisServer, Stream, wait_until};
use rsc_client::producer::{Message, Producer, ProducerBuilder, PublishError, Trim};
use rsc_client::{ConnectionSettings, RedisMode, StartError};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;

/// Shorter than any deadline, long enough for a slow machine.
const COMMAND_TIMEOUT: Duration = Duration::from_millis(500);

/// A producer of a stream with one shard, whose coordinator has a Redis of its own: what happens to the producer's does not
/// concern it.
struct Fixture {
    redis: RedisServer,
    /// The coordinator's.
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
            .publish_timeout(Duration::from_secs(1))
    }

    async fn length(&self) -> u64 {
        self.redis.command(&["XLEN", "orders:0"]).await
    }
}

async fn publish(producer: &Producer) -> Result<String, PublishError> {
    producer.publish("key", [("field", "value")]).await.map(|published| published.id)
}

#[tokio::test]
async fn a_redis_that_is_killed_and_started_again_is_used_again() {
    let mut fixture = Fixture::new(RedisServer::start_durable(), "1h").await;
    let producer = fixture.builder().start().await.unwrap();
    publish(&producer).await.unwrap();
    fixture.redis.kill();
    let started = Instant::now();
    // The first may be under way when the connection ends.
    let mut error = publish(&producer).await.unwrap_err();
    if error.may_be_published() {
        error = publish(&producer).await.unwrap_err();
    }
    assert!(matches!(error, PublishError::Unavailable { .. }), "{error}");
    assert!(error.is_retryable() && !error.may_be_published());
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    // One that waits while the server comes back is published, once.
    let long_timeout = fixture.builder().publish_timeout(DEADLINE).start().await.unwrap();
    let waiting = tokio::spawn(async move { publish(&long_timeout).await });
    let redis = tokio::task::spawn_blocking(move || {
        fixture.redis.start_again();
        fixture
    });
    let fixture = redis.await.unwrap();
    waiting.await.unwrap().unwrap();
    assert_eq!(fixture.length().await, 2);
    publish(&producer).await.unwrap();
    assert_eq!(fixture.length().await, 3);
}

#[tokio::test]
async fn a_redis_that_hangs_leaves_nobody_waiting_and_nothing_unsaid() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let producer = fixture.builder().start().await.unwrap();
    publish(&producer).await.unwrap();
    fixture.redis.pause();
    let started = Instant::now();
    let error = publish(&producer).await.unwrap_err();
    let elapsed = started.elapsed();
    assert!(elapsed < COMMAND_TIMEOUT + Duration::from_secs(1), "{elapsed:?}");
    assert!(matches!(error, PublishError::Indeterminate { .. }), "{error}");
    assert!(error.may_be_published());
    // No connection any more: certainly not sent.
    let error = publish(&producer).await.unwrap_err();
    assert!(!error.may_be_published(), "{error}");
    fixture.redis.resume();
    wait_until("it publishes again", async || publish(&producer).await.is_ok()).await;
    // The first, perhaps the one that hung, the last: never more than were asked for, whatever was said of them.
    assert!((2..=3).contains(&fixture.length().await), "{}", fixture.length().await);
}

/// What waits for Redis while its route ends is not sent afterwards.
#[tokio::test]
async fn what_was_not_handed_over_before_the_end_of_its_route_is_not_sent() {
    let mut fixture = Fixture::new(RedisServer::start(), "3s").await;
    let redis = Proxy::start(fixture.redis.port()).await;
    // There is no connection yet on which anything could be under way.
    redis.set_upstream(None);
    let producer = fixture.builder_at(&redis.redis_url()).publish_timeout(DEADLINE).start().await.unwrap();
    fixture.daemon.kill();
    assert!(producer.health().can_route());
    let waiting = {
        let producer = producer.clone();
        tokio::spawn(async move { publish(&producer).await })
    };
    wait_until("the route has ended", async || producer.health().valid_for.is_zero()).await;
    redis.set_upstream(Some(fixture.redis.port()));
    let error = waiting.await.unwrap().unwrap_err();
    assert!(matches!(error, PublishError::RoutingExpired { .. }), "{error}");
    assert!(!error.may_be_published());
    assert_eq!(fixture.length().await, 0);
}

#[tokio::test]
async fn a_full_shard_takes_nothing_and_loses_nothing() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let producer = fixture.builder().capacity(3).start().await.unwrap();
    // Ten at once, from two producers: the limit holds all the same.
    let other = fixture.builder().capacity(3).start().await.unwrap();
    let many = |_| Message::new("key").field("field", "value");
    let (here, there) = tokio::join!(
        producer.publish_batch((0..5).map(many).collect()),
        other.publish_batch((0..5).map(many).collect())
    );
    let outcomes: Vec<_> = here.into_iter().chain(there).collect();
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 3);
    let error = outcomes.into_iter().find_map(Result::err).unwrap();
    let full = PublishError::StreamFull { stream_key: "orders:0".to_owned(), length: 3, capacity: 3 };
    assert_eq!(error, full);
    assert!(error.is_retryable() && !error.may_be_published());
    assert_eq!(fixture.length().await, 3);
    fixture.redis.command::<u64>(&["XTRIM", "orders:0", "MAXLEN", "=", "2"]).await;
    publish(&producer).await.unwrap();
    assert_eq!(publish(&producer).await, Err(full));
    // A shard that is gone is not made anew, and a key of another kind says what it is.
    fixture.redis.command::<u64>(&["DEL", "orders:0"]).await;
    assert!(matches!(publish(&producer).await, Err(PublishError::StaleRoute { .. })));
    assert_eq!(fixture.redis.command::<u64>(&["EXISTS", "orders:0"]).await, 0);
    fixture.redis.command::<()>(&["SET", "orders:0", "x"]).await;
    let error = publish(&producer).await.unwrap_err();
    assert!(matches!(&error, PublishError::Rejected { code, .. } if code == "WRONGTYPE"), "{error}");
    assert!(!error.is_retryable());
}

#[tokio::test]
async fn old_records_are_trimmed_where_that_is_asked_for() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let many = || (0..500).map(|_| Message::new("key").field("field", "value")).collect();
    let all_published = async |trim: Option<Trim>| {
        let builder = fixture.builder();
        let builder = match trim {
            Some(trim) => builder.trim(trim),
            None => builder,
        };
        let producer = builder.start().await.unwrap();
        let outcomes = producer.publish_batch(many()).await;
        assert!(outcomes.iter().all(Result::is_ok), "{:?}", outcomes.iter().find(|it| it.is_err()));
        fixture.length().await
    };
    assert_eq!(all_published(None).await, 500);
    assert_eq!(all_published(Some(Trim::max_len(10).exactly())).await, 10);
    let about = all_published(Some(Trim::max_len(200))).await;
    assert!((200..500).contains(&about), "{about}");
    let young = all_published(Some(Trim::older_than(Duration::from_secs(3_600)).exactly())).await;
    assert_eq!(young, about + 500);
    // Older than the whole of this test, but for one that says so.
    fixture.redis.command::<u64>(&["DEL", "orders:0"]).await;
    fixture.redis.command::<String>(&["XADD", "orders:0", "1000-0", "field", "old"]).await;
    let left = all_published(Some(Trim::older_than(Duration::from_secs(3_600)).exactly())).await;
    assert_eq!(left, 500);
}

#[tokio::test]
async fn a_redis_without_memory_is_told_from_other_refusals() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let plain = fixture.builder().start().await.unwrap();
    let limited = fixture.builder().capacity(1_000).start().await.unwrap();
    fixture.redis.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await;
    for producer in [&plain, &limited] {
        let error = publish(producer).await.unwrap_err();
        assert!(matches!(error, PublishError::OutOfMemory { .. }), "{error}");
        assert!(error.is_retryable() && !error.may_be_published());
    }
    fixture.redis.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]).await;
    for producer in [&plain, &limited] {
        publish(producer).await.unwrap();
    }
    assert_eq!(fixture.length().await, 2);
}

#[tokio::test]
async fn a_master_that_takes_no_writes_is_waited_for() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let master = RedisServer::start();
    let producer = fixture.builder().start().await.unwrap();
    publish(&producer).await.unwrap();
    fixture.redis.command::<()>(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]).await;
    let error = publish(&producer).await.unwrap_err();
    assert!(
        matches!(&error, PublishError::Rejected { code, .. } if ["READONLY", "LOADING"].contains(&code.as_str())),
        "{error}"
    );
    assert!(error.is_retryable() && !error.may_be_published());
    let long_timeout = fixture.builder().publish_timeout(DEADLINE).start().await.unwrap();
    let waiting = tokio::spawn(async move { publish(&long_timeout).await });
    tokio::task::yield_now().await;
    fixture.redis.command::<()>(&["REPLICAOF", "NO", "ONE"]).await;
    // The replication has emptied it.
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
    publish(&producer).await.unwrap();
}

#[tokio::test]
async fn what_redis_would_never_take_is_not_sent() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let producer = fixture.builder().max_message_size(100).start().await.unwrap();
    let messages = [
        Message::new("key"),
        Message::new("key").field("field", vec![b'x'; 96]),
        Message::new("key").field("field", vec![b'x'; 95]),
    ];
    let outcomes = producer.publish_batch(messages.to_vec()).await;
    assert_eq!(outcomes[0], Err(PublishError::NoFields));
    assert_eq!(outcomes[1], Err(PublishError::TooLarge { size: 101, max: 100, unit: "bytes" }));
    assert!(outcomes[2].is_ok());
    assert_eq!(fixture.length().await, 1);
}

#[tokio::test]
async fn what_cannot_work_ends_the_start() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let mut cluster = ConnectionSettings::new(fixture.redis.url());
    cluster.mode = RedisMode::Cluster;
    let error = fixture.builder().redis_settings(cluster).start().await.unwrap_err();
    assert!(matches!(error, StartError::Link(_)) && error.to_string().contains("cluster"), "{error}");
    let wrong: [(ProducerBuilder, &str); 7] = [
        (fixture.builder().trim(Trim::max_len(0)), "trim"),
        (fixture.builder().trim(Trim::older_than(Duration::ZERO)), "trim"),
        (fixture.builder().capacity(1).trim(Trim::max_len(1)), "capacity"),
        (fixture.builder().capacity(0), "capacity"),
        (fixture.builder().command_timeout(Duration::ZERO), "command_timeout"),
        (Producer::builder().redis(fixture.redis.url()).stream("a").group("b"), "coordinator"),
        (Producer::builder().coordinator("http://a").stream("a").group("b"), "redis"),
    ];
    for (builder, setting) in wrong {
        let error = builder.start().await.unwrap_err();
        assert!(
            matches!(&error, StartError::InvalidSetting { setting: named, .. } if *named == setting),
            "{error}"
        );
    }
    let error = fixture.builder().stream("{a}").start().await.unwrap_err();
    assert!(matches!(error, StartError::InvalidName(_)), "{error}");
}

#[tokio::test]
async fn nothing_is_left_of_a_producer_that_was_closed_or_dropped() {
    let fixture = Fixture::new(RedisServer::start(), "1h").await;
    let connections = async || {
        let list: String = fixture.redis.command(&["CLIENT", "LIST"]).await;
        list.lines().filter(|line| line.contains("name=rsc-producer")).count()
    };
    let closed = fixture.builder().start().await.unwrap();
    let dropped = fixture.builder().start().await.unwrap();
    publish(&closed).await.unwrap();
    publish(&dropped).await.unwrap();
    assert_eq!(connections().await, 2);
    let clone = closed.clone();
    closed.close().await;
    wait_until("its connection is gone", async || connections().await == 1).await;
    assert_eq!(publish(&clone).await, Err(PublishError::Closed));
    assert!(clone.health().is_closed && !clone.health().can_route());
    drop(dropped);
    wait_until("the other's is gone too", async || connections().await == 0).await;
    assert_eq!(fixture.length().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_follow_a_slot_that_moves() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster"])
        .set("redis", "urls", &cluster.urls()[..2].join(","))
        .start();
    Stream::create(&daemon.api(), "orders", 6, &["billing"]).await;
    let settings = ConnectionSettings {
        mode: RedisMode::Cluster,
        urls: cluster.urls()[..1].to_vec(),
        ..ConnectionSettings::new("")
    };
    let builder = || {
        Producer::builder()
            .coordinator(daemon.url())
            .redis_settings(settings.clone())
            .stream("orders")
            .group("billing")
            .publish_timeout(DEADLINE)
    };
    let (producer, limited) =
        (builder().start().await.unwrap(), builder().capacity(100_000).start().await.unwrap());
    let mut published = [0_u64; 6];
    let mut batches = async |times: u32| {
        for _ in 0..times {
            for producer in [&producer, &limited] {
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
    let key = shard_key("orders", 3);
    let from = cluster.master_of(&key);
    let to = cluster.masters().into_iter().find(|master| *master != from).unwrap();
    let moving = tokio::task::block_in_place(|| cluster.start_slot_move(cluster.slot_of(&key), to));
    batches(2).await;
    // Its records are asked for there, and found here.
    tokio::task::block_in_place(|| moving.move_key(&key));
    batches(2).await;
    tokio::task::block_in_place(|| moving.finish());
    batches(2).await;
    for (shard, published) in (0..).zip(published) {
        let key = shard_key("orders", shard);
        let length = tokio::task::block_in_place(|| cluster.command_for::<u64>(&key, &["XLEN", &key]));
        assert_eq!(length, published, "{key}");
    }
}
