//! Receipts on real Redis (protocol: "Idempotent publishing").

use std::assert_matches;
use std::time::Duration;

use rsc_client::producer::{Message, Producer, ProducerBuilder, PublishError, Published};
use rsc_protocol::ordering::ShardLayout;
use rsc_testkit::{Proxy, RedisServer, wait_until};
use tokio::time::{Instant, sleep_until};

use super::fixture::{
    NEW, OLD, SINGLE, builder, builder_with_ttl, message, numbers, publish, run_script, start_redis, stored,
};

/// A producer behind a proxy. It has published message 0.
struct Fixture {
    redis: RedisServer,
    proxy: Proxy,
    producer: Producer,
}

type Outcomes = Vec<Result<Published, PublishError>>;

impl Fixture {
    async fn new(layout: ShardLayout, configure: fn(ProducerBuilder) -> ProducerBuilder) -> Self {
        let redis = start_redis();
        let builder = configure(builder(&redis, layout).await);
        Self::start(redis, builder).await
    }

    async fn start(redis: RedisServer, builder: ProducerBuilder) -> Self {
        let proxy = Proxy::start(redis.port());
        let producer = builder.redis(proxy.redis_url()).start().await.unwrap();
        publish(&producer, "key", 0).await.unwrap();
        Fixture { redis, proxy, producer }
    }

    /// Publishes messages 1 to 3. Their reply is lost, and `meanwhile` runs before they are resent.
    async fn publish_and_lose_reply(&self, meanwhile: impl AsyncFnOnce()) -> Outcomes {
        let written = self.redis.call_count("xadd");
        self.proxy.mute_open_connections();
        let fault = async {
            wait_until("the batch has run", async || self.redis.call_count("xadd") > written).await;
            meanwhile().await;
            self.proxy.set_upstream(Some(self.redis.port()));
        };
        tokio::join!(self.producer.publish_batch((1..=3).map(message).collect()), fault).0
    }

    fn receipts(&self) -> Vec<String> {
        self.redis.query(&["KEYS", "orders:receipt:*"])
    }

    fn all_numbers(&self) -> Vec<u64> {
        (0..3).flat_map(|shard| stored(&self.redis, shard)).map(|(.., number)| number).collect()
    }
}

#[tokio::test]
async fn lost_reply_is_replaced_by_the_stored_one() {
    let fixture = Fixture::new(SINGLE, |builder| builder).await;
    let outcomes = fixture.publish_and_lose_reply(async || ()).await;
    let entries: Vec<(String, Vec<String>)> = fixture.redis.query(&["XRANGE", "orders:0", "-", "+"]);
    let ids = outcomes.into_iter().map(|outcome| outcome.unwrap().entry_id);
    assert!(entries.into_iter().skip(1).map(|(id, _)| id).eq(ids));
    let [receipt] = &fixture.receipts()[..] else { panic!("{:?}", fixture.receipts()) };
    assert!(fixture.redis.query::<i64>(&["PTTL", receipt]) > 0);
}

#[tokio::test]
async fn stored_batch_is_confirmed_although_its_shard_has_become_full() {
    let fixture = Fixture::new(SINGLE, |builder| builder).await;
    let mark = async || fixture.redis.exec(&["HSET", "orders:fence:{orders:0}", "fullAt", "1"]);
    let outcomes = fixture.publish_and_lose_reply(mark).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_matches!(publish(&fixture.producer, "key", 4).await, Err(PublishError::OutOfMemory { .. }));
    assert_eq!(numbers(&fixture.redis), [0, 1, 2, 3]);
}

#[tokio::test]
async fn promoted_replica_has_the_lost_reply() {
    let fixture = Fixture::new(SINGLE, |builder| builder).await;
    let master = &fixture.redis;
    let replica = RedisServer::start();
    master.exec(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
    replica.exec(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]);
    master.write_replicated(&["SET", "marker", "before"], 1);

    fixture.proxy.mute_open_connections();
    let fail_over = async {
        wait_until("the replica has the batch", async || numbers(&replica).len() == 4).await;
        replica.exec(&["REPLICAOF", "NO", "ONE"]);
        fixture.proxy.set_upstream(Some(replica.port()));
    };
    let publishing = fixture.producer.publish_batch((1..=3).map(message).collect());
    let (outcomes, ()) = tokio::join!(publishing, fail_over);
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(numbers(&replica), [0, 1, 2, 3]);
}

#[tokio::test]
async fn old_message_does_not_shorten_the_recovery_of_its_batch() {
    let fixture = Fixture::new(SINGLE, |builder| {
        builder.publish_timeout(Duration::from_secs(4)).command_timeout(Duration::from_millis(500))
    })
    .await;
    let producer = &fixture.producer;
    let started = Instant::now();
    let at = |millis| sleep_until(started + Duration::from_millis(millis));
    let mut first_outage = fixture.proxy.lose_replies_to("blocker");
    let mut second_outage = fixture.proxy.lose_replies_to("latecomer");

    // Message 2 waits behind message 1, and then shares a batch with message 3.
    let blocker = producer.publish_batch(vec![message(1).field("blocker", "")]);
    let others = async {
        first_outage.reached().await;
        let fresh = async {
            at(2_000).await;
            producer.publish_batch(vec![message(3).field("latecomer", "")]).await
        };
        let faults = async {
            at(2_200).await;
            first_outage.release();
            second_outage.reached().await;
            // Both timeouts of message 2 have passed, but this outage is shorter than the publish timeout.
            at(5_200).await;
            second_outage.release();
        };
        tokio::join!(producer.publish_batch(vec![message(2)]), fresh, faults)
    };
    let (blocker, (old, fresh, ())) = tokio::join!(blocker, others);
    let outcomes = [blocker, old, fresh].concat();
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(numbers(&fixture.redis), [0, 1, 2, 3]);
}

/// Rule 1. Otherwise the fence would reject the resend, and the batch would be written again.
#[tokio::test]
async fn resize_before_the_resend_does_not_repeat_the_batch() {
    let fixture = Fixture::new(OLD, |builder| builder).await;
    let resize = async || (0..3).for_each(|shard| drop(run_script(&fixture.redis, shard, NEW, "")));
    let outcomes = fixture.publish_and_lose_reply(resize).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(fixture.all_numbers(), [0, 1, 2, 3]);
}

#[tokio::test]
async fn receipt_outlives_a_deleted_shard() {
    let fixture = Fixture::new(SINGLE, |builder| builder).await;
    let delete = async || fixture.redis.exec(&["DEL", "orders:0", "orders:fence:{orders:0}"]);
    let outcomes = fixture.publish_and_lose_reply(delete).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(fixture.redis.query::<Vec<String>>(&["KEYS", "*orders:0*"]), fixture.receipts());
}

#[tokio::test]
async fn partly_written_batch_keeps_its_outcomes() {
    let fixture = Fixture::new(SINGLE, |builder| builder).await;
    // Only two more IDs exist.
    fixture.redis.exec(&["XSETID", "orders:0", &format!("{}-{}", u64::MAX, u64::MAX - 2)]);
    let recreate = async || {
        fixture.redis.exec(&["DEL", "orders:0"]);
        fixture.redis.exec(&["XGROUP", "CREATE", "orders:0", "billing", "0", "MKSTREAM"]);
    };
    let outcomes = fixture.publish_and_lose_reply(recreate).await;
    assert_matches!(outcomes[..], [Ok(_), Ok(_), Err(PublishError::Rejected { .. })]);
    assert_eq!(numbers(&fixture.redis), [0; 0]);
}

/// Rule 2.
#[tokio::test]
async fn late_request_writes_nothing() {
    let fixture = Fixture::new(SINGLE, |builder| builder.command_timeout(Duration::from_secs(1))).await;
    let late = fixture.proxy.delay_next("number");
    for number in [1, 2] {
        publish(&fixture.producer, "key", number).await.unwrap();
    }
    let calls = fixture.redis.call_count("evalsha");
    late.release();
    wait_until("the request arrives", async || fixture.redis.call_count("evalsha") > calls).await;
    assert_eq!(numbers(&fixture.redis), [0, 1, 2]);
}

/// Rule 4. `LOADING` and the like say nothing about the first call.
#[tokio::test]
async fn error_reply_to_a_resend_is_no_answer() {
    let fixture = Fixture::new(SINGLE, |builder| builder).await;
    let deny = async || fixture.redis.exec(&["ACL", "SETUSER", "default", "-evalsha"]);
    let allow = async {
        let denials = || fixture.redis.query::<Vec<redis::Value>>(&["ACL", "LOG"]);
        wait_until("a resend is rejected", async || !denials().is_empty()).await;
        fixture.redis.exec(&["ACL", "SETUSER", "default", "+evalsha"]);
    };
    let (outcomes, ()) = tokio::join!(fixture.publish_and_lose_reply(deny), allow);
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(numbers(&fixture.redis), [0, 1, 2, 3]);
}

#[tokio::test]
async fn evicted_receipt_gives_an_unknown_outcome_and_no_duplicate() {
    let fixture = Fixture::new(SINGLE, |builder| builder).await;
    let evict = async || fixture.redis.exec(&["DEL", &fixture.receipts()[0]]);
    let outcomes = fixture.publish_and_lose_reply(evict).await;
    assert!(outcomes.iter().all(|it| it.as_ref().is_err_and(PublishError::may_be_published)), "{outcomes:?}");
    publish(&fixture.producer, "key", 4).await.unwrap();
    // Between two batches, an eviction does no harm.
    evict().await;
    publish(&fixture.producer, "key", 5).await.unwrap();
    assert_eq!((numbers(&fixture.redis), fixture.receipts().len()), (vec![0, 1, 2, 3, 4, 5], 1));
}

#[tokio::test]
async fn outcome_is_known_after_the_routing_has_expired() {
    for is_written in [true, false] {
        let redis = start_redis();
        let builder = builder_with_ttl(&redis, SINGLE, Duration::from_secs(2)).await;
        let fixture = Fixture::start(redis, builder).await;
        let expiry = async || {
            wait_until("the routing expires", async || fixture.producer.health().valid_for.is_zero()).await;
        };
        if is_written {
            let outcomes = fixture.publish_and_lose_reply(expiry).await;
            assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
            continue;
        }
        let _lost = fixture.proxy.delay_next("number");
        let fault = async {
            expiry().await;
            fixture.proxy.set_upstream(Some(fixture.redis.port()));
        };
        let error = tokio::join!(publish(&fixture.producer, "key", 1), fault).0.unwrap_err();
        assert!(!error.may_be_published(), "{error}");
        assert_eq!(numbers(&fixture.redis), [0]);
    }
}

#[tokio::test]
async fn message_that_redis_cannot_take_stops_only_its_key() {
    let redis = start_redis();
    redis.exec(&["CONFIG", "SET", "client-query-buffer-limit", "1mb"]);
    let producer = builder(&redis, SINGLE).await.start().await.unwrap();
    let large = message(0).field("large", vec![0; 4 << 20]);
    let other = Message::new("other").field("number", "2");
    let outcomes = producer.publish_batch(vec![large, message(1), other]).await;
    let [Err(first), Err(second), Ok(_)] = &outcomes[..] else { panic!("{outcomes:?}") };
    assert!(!first.may_be_published(), "{first}");
    assert!(second.is_retryable() && !second.may_be_published(), "{second}");
    assert_eq!(numbers(&redis), [2]);
}

#[tokio::test]
async fn each_producer_has_a_receipt_that_its_clones_share() {
    let fixture = Fixture::new(SINGLE, |builder| builder).await;
    publish(&fixture.producer.clone(), "key", 1).await.unwrap();
    let other = builder(&fixture.redis, SINGLE).await.start().await.unwrap();
    publish(&other, "key", 2).await.unwrap();
    assert_eq!((numbers(&fixture.redis), fixture.receipts().len()), (vec![0, 1, 2], 2));
}
