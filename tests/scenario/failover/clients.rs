//! The client library during a coordinator outage (protocol: "Shard handoff", "Producer routing").

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rsc_client::consumer::{BoxError, Consumer, Message};
use rsc_client::producer::{Producer, PublishError, Published};
use rsc_testkit::{DEADLINE, Daemon, Member, Proxy, RedisServer, Stream, wait_until};
use tokio::sync::watch;

/// The `number` fields of the messages that a handler has received. Clones share them.
#[derive(Clone, Default)]
struct Handled(Arc<Mutex<Vec<u64>>>);

impl Handled {
    fn record(&self, message: &Message) {
        self.0.lock().unwrap().push(message.json("number").unwrap());
    }

    fn numbers(&self) -> Vec<u64> {
        self.0.lock().unwrap().clone()
    }
}

fn add_message(redis: &RedisServer, shard: u32, number: u64) {
    redis.exec(&["XADD", &format!("orders:{shard}"), "*", "number", &number.to_string()]);
}

fn count(redis: &RedisServer, shards: u32) -> usize {
    (0..shards).map(|shard| redis.query::<usize>(&["XLEN", &format!("orders:{shard}")])).sum()
}

async fn publish(producer: &Producer, number: u64) -> Result<Published, PublishError> {
    producer.publish_fields(format!("key-{number}"), [("number", number.to_string())]).await
}

mod priority {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn does_not_resume_revoked_shard_while_coordinator_is_down() {
        let redis = RedisServer::start();
        let mut daemon = Daemon::redis(&redis).long_lease().start();
        let stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
        let proxy = Proxy::start(daemon.port());
        let handled = Handled::default();
        let (unblock, unblocked) = watch::channel(false);
        let recorder = handled.clone();
        let handler = move |message: Message| {
            recorder.record(&message);
            let mut unblocked = unblocked.clone();
            async move {
                unblocked.wait_for(|unblocked| *unblocked).await?;
                Ok::<(), BoxError>(())
            }
        };
        let builder = Consumer::builder().coordinator(proxy.http_url()).redis(redis.url());
        let builder = builder.stream("orders").group("g").member_id("a");
        let consumer = builder.command_timeout(Duration::from_secs(20)).start(handler).await.unwrap();

        // Shard 1 is revoked while one of its messages is in flight.
        add_message(&redis, 1, 1);
        wait_until("the message is in flight", async || handled.numbers() == [1]).await;
        let mut new_owner = Member::new(&daemon.api(), stream.group(), "b");
        assert_eq!(new_owner.heartbeat().await.assignment.pending_shards[0].shard_index, 1);
        wait_until("the consumer reports the drain", async || {
            redis.snapshot(stream.group()).await.unwrap()["members"]["a"]["revoking"][0].is_object()
        })
        .await;
        daemon.kill();
        add_message(&redis, 1, 2);
        unblock.send_replace(true);

        // Across several failed heartbeats, the consumer keeps reading shard 0 only.
        for number in 3..6 {
            let attempts = proxy.accepted_connections();
            wait_until("a heartbeat fails", async || proxy.accepted_connections() > attempts).await;
            add_message(&redis, 0, number);
            wait_until("shard 0 is read", async || handled.numbers().contains(&number)).await;
        }
        assert_eq!(handled.numbers(), [1, 3, 4, 5]);
        let pending: Vec<redis::Value> = redis.query(&["XPENDING", "orders:1", "g", "-", "+", "10"]);
        assert_eq!(pending, []);

        let daemon = Daemon::redis(&redis).long_lease().start();
        proxy.set_upstream(Some(daemon.port()));
        new_owner.connect_to(&daemon.api());
        wait_until("the handoff completes", async || {
            new_owner.heartbeat().await;
            new_owner.owned.contains(&1)
        })
        .await;
        assert_eq!(handled.numbers(), [1, 3, 4, 5]);
        consumer.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn publishes_until_routing_expires_without_coordinator() {
        let redis = RedisServer::start();
        let start =
            |ttl| Daemon::redis(&redis).long_lease().set("producer", "routing-cache-ttl", ttl).start();
        let start_producer = async |coordinator: String, publish_timeout| {
            let builder = Producer::builder().coordinator(coordinator).redis(redis.url()).stream("orders");
            let builder = builder.group("billing").command_timeout(Duration::from_secs(20));
            let producer = builder.publish_timeout(publish_timeout).start().await.unwrap();
            wait_until("the producer has routing", async || producer.health().can_route()).await;
            producer
        };
        // However slow the machine is, this routing outlasts the first publish.
        let mut daemon = start("10m");
        Stream::create(&daemon.api(), "orders", 4, &["billing"]).await;
        let lasting = start_producer(daemon.url(), DEADLINE).await;
        daemon.kill();
        publish(&lasting, 0).await.unwrap();

        let mut daemon = start("2s");
        let proxy = Proxy::start(daemon.port());
        let producer = start_producer(proxy.http_url(), Duration::from_secs(5)).await;
        daemon.kill();
        let valid_for = producer.health().valid_for;
        let expiry = Instant::now() + valid_for;
        let mut number = 1;
        let error = loop {
            let started = Instant::now();
            if let Err(error) = publish(&producer, number).await {
                break error;
            }
            assert!(started < expiry, "published {:?} after the expiry", started - expiry);
            number += 1;
        };
        assert_matches!(error, PublishError::RoutingExpired { .. }, "{error}");
        assert!(error.is_retryable() && !error.may_be_published());
        assert!(error.to_string().contains("request to coordinator"), "{error}");
        let there = count(&redis, 4);
        assert_eq!(there, usize::try_from(number).unwrap());
        let outcomes = join_all([(); 3].map(|()| publish(&producer, number))).await;
        assert!(outcomes.iter().all(Result::is_err), "{outcomes:?}");
        assert_eq!(count(&redis, 4), there);
        let health = producer.health();
        assert!(!health.can_route() && health.valid_for.is_zero() && health.last_refresh_error.is_some());
        // The producer recovers when a coordinator returns.
        let daemon = start("10m");
        proxy.set_upstream(Some(daemon.port()));
        wait_until("the producer publishes again", async || publish(&producer, number).await.is_ok()).await;
        assert!(producer.health().last_refresh_error.is_none());
    }
}
