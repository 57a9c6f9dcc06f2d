//! A replica that confirms every write, but late (protocol: "Replicas").

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rsc_client::consumer::{BoxError, Message, Permanent};
use rsc_client::producer::Producer;
use rsc_testkit::{Daemon, Hook, Proxy, RedisSentinel, RedisServer, SentinelSettings, Stream, wait_until};

use super::{consumer_builder, wait_until_none_pending};

/// More than a health probe waits, and than a quarter of a client's command timeout.
const DELAY: Duration = Duration::from_millis(600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_writer_waits_for_it_and_health_names_it() {
    let master = RedisServer::start();
    let replica = master.start_distant_replica(DELAY);
    Stream::create(&Daemon::redis(&master).long_lease().start().api(), "orders", 1, &["g"]).await;
    let daemon = Daemon::redis(&master).long_lease().set("redis", "wait-replicas", "1").start();
    let delivered = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&delivered);
    let handler = move |message: Message| {
        let number: u64 = message.json("number").unwrap_or_default();
        seen.lock().push(number);
        let result: Result<(), BoxError> =
            if number == 1 { Err(Permanent::new("bad").into()) } else { Ok(()) };
        std::future::ready(result)
    };
    let _consumer = consumer_builder(&daemon, &master).start(handler).await.unwrap();
    let builder = Producer::builder().coordinator(daemon.url()).redis(master.url()).stream("orders");
    let producer = builder.publish_timeout(Duration::from_secs(30)).start().await.unwrap();
    wait_until("the producer has routing", async || producer.health().can_route()).await;

    for number in ["1", "2"] {
        let started = Instant::now();
        producer.publish_fields("key", [("number", number)]).await.unwrap();
        assert!(started.elapsed() >= DELAY, "{:?}", started.elapsed());
    }

    wait_until("both messages are delivered", async || delivered.lock().len() >= 2).await;
    wait_until_none_pending(&replica).await;
    assert_eq!(*delivered.lock(), [1, 2]);
    assert_eq!(replica.query::<u64>(&["XLEN", "orders:g:dlq"]), 1);
    let named = format!("replica 127.0.0.1:{} is slow", replica.port());
    wait_until("health names the replica and the setting", async || {
        let health = daemon.api().get("/coord/v1/monitoring/health").await.success().to_string();
        health.contains(&named) && health.contains("redis.wait-replicas is 1")
    })
    .await;
}

#[tokio::test]
async fn health_names_only_the_distant_replica() {
    let master = RedisServer::start();
    let _near = master.start_replica();
    let distant = master.start_distant_replica(Duration::from_millis(80));
    let daemon = Daemon::redis(&master).long_lease().start();

    let named = format!("ms for 127.0.0.1:{}; ", distant.port());
    wait_until("health names the replica and the cure", async || {
        let health = daemon.api().get("/coord/v1/monitoring/health").await.success();
        let warnings = health["store"]["replicaWarnings"].as_array().cloned().unwrap_or_default();
        let is_advice =
            |message: &str| message.contains(&named) && message.contains("attach it to a replica");
        matches!(&warnings[..], [only] if only["message"].as_str().is_some_and(is_advice))
    })
    .await;
}

/// Makes a replica go on acknowledging, but always the offset 1.
#[derive(Clone)]
struct LateAcknowledgements;

impl Hook for LateAcknowledgements {
    fn on_request(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        if bytes.windows(9).any(|window| window == b"$3\r\nACK\r\n") {
            *bytes = b"*3\r\n$8\r\nREPLCONF\r\n$3\r\nACK\r\n$1\r\n1\r\n".to_vec();
        }
        ControlFlow::Continue(())
    }
}

mod long {
    use super::*;

    #[tokio::test]
    async fn health_names_a_late_replica_and_says_when_the_sentinels_prefer_it() {
        let settings = SentinelSettings { replicas: 1, down_after_ms: 60_000, ..SentinelSettings::default() };
        let redis = RedisSentinel::start_with(settings);
        let late = RedisServer::start();
        let link = Proxy::with_hook(Some(redis.server(0).port()), LateAcknowledgements);
        late.exec(&["REPLICAOF", "127.0.0.1", &link.port().to_string()]);
        let daemon = Daemon::builder(&["--redis-mode", "sentinel"])
            .set("redis", "urls", &redis.sentinel_urls().join(","))
            .set("redis", "sentinel-master", redis.name())
            .start();
        let health_says = async |text: String| {
            daemon.api().get("/coord/v1/monitoring/health").await.success().to_string().contains(&text)
        };
        let address = format!("127.0.0.1:{}", late.port());

        wait_until("it is outside the set", async || health_says(format!("do not wait for {address}")).await)
            .await;
        late.exec(&["CONFIG", "SET", "replica-priority", "10"]);
        wait_until("it is required", async || health_says(format!("wait for {address} although")).await)
            .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn replica_that_is_just_in_sync_confirms_a_grant() {
        let master = RedisServer::start();
        Stream::create(&Daemon::redis(&master).long_lease().start().api(), "orders", 1, &["g"]).await;
        let _replica = master.start_distant_replica(Duration::from_millis(1_200));
        let daemon = Daemon::redis(&master).long_lease().start();

        let handler = |_: Message| std::future::ready(Ok::<(), BoxError>(()));
        let consumer = consumer_builder(&daemon, &master).start(handler).await.unwrap();

        wait_until("the consumer has the shard", async || consumer.owned_shards().len() == 1).await;
    }
}
