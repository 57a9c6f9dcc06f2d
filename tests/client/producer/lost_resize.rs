//! Publishing recovers by itself after Redis has lost a resize (protocol: "Key order").

use std::collections::BTreeMap;

use redis::streams::StreamRangeReply;
use rsc_client::producer::{Message, Producer};
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};

const KEYS: u64 = 41;
const OLD_COUNT: u32 = 4;
const NEW_COUNT: u32 = 6;

/// A producer that has seen a scale-out, and the data from before it.
struct Fixture {
    redis: RedisServer,
    _daemon: Daemon,
    producer: Producer,
    before: BTreeMap<String, Vec<u8>>,
}

impl Fixture {
    async fn new() -> Self {
        let redis = RedisServer::start();
        // With this lease, a correction outlasts the test.
        let daemon = Daemon::redis(&redis).long_lease().set("producer", "routing-cache-ttl", "1h").start();
        let stream = Stream::create(&daemon.api(), "orders", OLD_COUNT, &["billing"]).await;
        let before = redis.dump_all().await;
        stream.scale(NEW_COUNT.into()).await;
        let builder = Producer::builder().coordinator(daemon.url()).redis(redis.url()).stream("orders");
        Fixture { producer: builder.start().await.unwrap(), redis, _daemon: daemon, before }
    }

    /// Atomically returns the keys that `is_lost` selects to their state before the resize.
    async fn lose(&self, is_lost: impl Fn(&str) -> bool) {
        let mut pipeline = redis::pipe();
        pipeline.atomic();
        for key in self.redis.query::<Vec<String>>(&["KEYS", "*"]).iter().filter(|key| is_lost(key)) {
            pipeline.del(key);
        }
        for (key, dump) in self.before.iter().filter(|(key, _)| is_lost(key)) {
            pipeline.cmd("RESTORE").arg(key).arg(0).arg(dump);
        }
        pipeline.exec_async(&mut self.redis.connection().await).await.unwrap();
    }

    /// Publishes three messages per key, as an application that retries would, and checks their order.
    async fn expect_recovery(&self) {
        for number in 0..3 {
            let mut unpublished: Vec<u64> = (0..KEYS).collect();
            wait_until("every key is published", async || {
                let message =
                    |key: &u64| Message::new(format!("key-{key}")).field("number", number.to_string());
                let outcomes =
                    self.producer.publish_batch(unpublished.iter().map(message).collect::<Vec<_>>()).await;
                for error in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
                    assert!(error.is_retryable() && !error.may_be_published(), "{error}");
                }
                let mut outcomes = outcomes.into_iter();
                unpublished.retain(|_| outcomes.next().unwrap().is_err());
                unpublished.is_empty()
            })
            .await;
        }
        let deliveries = self.delivery_order().await;
        assert_eq!(deliveries.len() as u64, KEYS);
        for (key, numbers) in deliveries {
            assert_eq!(numbers, [0, 1, 2], "{key}");
        }
    }

    /// Returns each key's numbers by epoch, and then by position in their shard.
    async fn delivery_order(&self) -> BTreeMap<String, Vec<u64>> {
        let mut messages = Vec::new();
        for shard in 0..NEW_COUNT {
            let key = shard_key("orders", shard);
            messages.extend(self.redis.command::<StreamRangeReply>(&["XRANGE", &key, "-", "+"]).await.ids);
        }
        messages.sort_by_key(|message| message.get::<u64>("rsc-epoch").unwrap());
        let mut by_key = BTreeMap::<String, Vec<u64>>::new();
        for message in messages {
            by_key.entry(message.get("rsc-key").unwrap()).or_default().push(message.get("number").unwrap());
        }
        by_key
    }
}

#[tokio::test]
async fn recovers_from_the_loss_of_a_whole_resize() {
    let fixture = Fixture::new().await;
    fixture.lose(|_| true).await;
    fixture.expect_recovery().await;
}

/// In a cluster, only one node may lose writes.
#[tokio::test]
async fn recovers_from_the_loss_of_an_added_shard() {
    let fixture = Fixture::new().await;
    fixture.lose(|key| key == shard_key("orders", 5) || key == fence_key("orders", 5)).await;
    fixture.expect_recovery().await;
    assert!(fixture.redis.exists("orders:5"));
}
