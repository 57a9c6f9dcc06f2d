//! Key order across changes of the shard count.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use rsc_client::consumer::{self, BoxError};
use rsc_client::producer::{Message, Producer};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::Keys;
use rsc_protocol::{FencingToken, GroupKey};
use rsc_testkit::{Daemon, DaemonBuilder, Proxy, RedisServer, Stream, group_path, wait_until};
use serde_json::json;
use tokio::sync::Semaphore;

use crate::support::{
    EventLog, consumer_builder, failing_handler, gated_handler, ms, pending_entries, recording_handler,
    setup_with, short_lease, wait_for_heartbeats,
};

const KEYS: u64 = 20;

fn short_routing(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.long_lease().set("producer", "routing-cache-ttl", "1s").set("producer", "publish-margin", "100ms")
}

/// Publishes numbered messages through a new producer, which has the current routing.
async fn publish(daemon: &Daemon, redis: &RedisServer, numbers: Range<u64>) {
    let builder = Producer::builder().coordinator(daemon.url()).redis(redis.url()).stream("orders");
    let message = |number: u64| Message::new((number % KEYS).to_string()).field("number", number.to_string());
    let messages: Vec<Message> = numbers.map(message).collect();
    for outcome in builder.start().await.unwrap().publish_batch(messages).await {
        outcome.unwrap();
    }
}

/// Waits until `log` has exactly the messages below `end`, and checks their order.
async fn expect_in_key_order(log: &EventLog, end: u64) {
    log.wait_for_messages(usize::try_from(end).unwrap()).await;
    let mut next: HashMap<u64, u64> = (0..KEYS).map(|key| (key, key)).collect();
    for number in log.numbers() {
        assert_eq!(next.insert(number % KEYS, number + KEYS), Some(number));
    }
}

#[tokio::test]
async fn failed_message_is_redelivered_while_its_key_is_held() {
    let (redis, daemon, stream, log) = setup_with(1, short_routing).await;
    publish(&daemon, &redis, 0..1).await;
    stream.scale(2).await;
    publish(&daemon, &redis, 1..40).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a");
    let consumer = builder.max_retry_delay(ms(50)).start(failing_handler(&log, 0)).await.unwrap();
    let others = || log.deliveries().into_iter().filter(|(number, _)| *number > 0).collect::<Vec<_>>();
    wait_until("the other keys are delivered", async || others().len() >= 38).await;
    log.wait_for_messages(log.numbers().len() + 2).await;
    wait_for_heartbeats(&consumer, 1).await;
    assert!(!log.numbers().contains(&KEYS), "{:?}", log.numbers());
    let (id, ..) = pending_entries(&redis, 0).await.remove(0);
    redis.exec(&["XACK", "orders:0", "g", &id]);
    wait_until("the held message is delivered", async || others().len() == 39).await;
    assert!(others().iter().all(|(_, deliveries)| *deliveries == 1), "waiting is not an attempt");
}

#[tokio::test]
async fn stops_waiting_with_a_deleted_message() {
    let (redis, daemon, _stream, log) =
        setup_with(1, |it| it.long_lease().set("lag", "sample-interval", "0s")).await;
    publish(&daemon, &redis, 0..1).await;
    // Without lag samples nothing repairs this fence, so the watermark never reaches it.
    redis.exec(&["HSET", "orders:fence:{orders:0}", "epoch", "9000000000000"]);
    redis.exec(&["XADD", "orders:0", "9000000000000-0", "rsc-epoch", "9000000000000", "number", "9"]);
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    let is_waiting = async || pending_entries(&redis, 0).await.iter().any(|(id, ..)| id == "9000000000000-0");
    wait_until("the message waits", is_waiting).await;
    redis.exec(&["XADD", "orders:0", "*", "number", "1"]);
    redis.exec(&["XDEL", "orders:0", "9000000000000-0"]);
    expect_in_key_order(&log, 2).await;
}

#[tokio::test]
async fn ignores_epoch_copied_from_another_stream() {
    let (redis, daemon, _stream, log) = setup_with(1, short_routing).await;
    redis.exec(&["XADD", "orders:0", "*", "rsc-epoch", "9000000000000", "number", "0"]);
    publish(&daemon, &redis, 1..2).await;
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    expect_in_key_order(&log, 2).await;
}

/// Processes 300 messages that were published with 2, 5 and 3 shards.
async fn history() -> (RedisServer, Daemon, Stream) {
    let (redis, daemon, stream, log) = setup_with(2, short_routing).await;
    let consumer = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    for (numbers, shards) in [(0..100, 2), (100..200, 5), (200..300, 3)] {
        stream.scale(shards.into()).await;
        publish(&daemon, &redis, numbers).await;
        stream.settle_at(shards).await;
    }
    expect_in_key_order(&log, 300).await;
    consumer.stop().await;
    (redis, daemon, stream)
}

/// Reads the whole history as `group`, and checks that the removed shards are then released.
async fn expect_replay(redis: &RedisServer, daemon: &Daemon, group: &str) {
    let log = EventLog::default();
    let builder = consumer_builder(daemon, redis, &log, "b").group(group);
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    expect_in_key_order(&log, 300).await;
    wait_until("only the current shards are owned", async || consumer.owned_shards().len() == 3).await;
}

#[tokio::test]
async fn later_group_and_seek_read_all_layouts_in_order() {
    let (redis, daemon, stream) = history().await;
    let late = daemon.api().create_group(&GroupKey::new("orders", "late").unwrap(), 3).await;
    assert_eq!(late.warnings, [""; 0]);
    expect_replay(&redis, &daemon, "late").await;

    let body = json!({ "to": "earliest", "requestedBy": "test", "reason": "replay" });
    daemon.api().post(&format!("{}/seek", group_path(stream.group())), &body).await.success();
    expect_replay(&redis, &daemon, "g").await;

    // The fences also order the messages of a stream that has lost all its groups.
    for group in [stream.group(), &GroupKey::new("orders", "late").unwrap()] {
        let body = json!({ "requestedBy": "test", "reason": "test", "force": true });
        daemon.api().delete(&group_path(group), &body).await.success();
    }
    daemon.api().create_group(&GroupKey::new("orders", "last").unwrap(), 3).await;
    expect_replay(&redis, &daemon, "last").await;
}

#[tokio::test]
async fn groups_join_a_scale_in_that_a_blocked_key_holds_up() {
    let (redis, daemon, mut stream, log) = setup_with(4, short_routing).await;
    let api = daemon.api();
    let is_in_last_shard = |key: &u64| shard_of(key.to_string().as_bytes(), 4) == Some(3);
    let blocked = (0..KEYS).find(is_in_last_shard).unwrap();
    publish(&daemon, &redis, 0..100).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a");
    let blocked_consumer = builder.start(failing_handler(&log, blocked)).await.unwrap();
    let id = stream.scale(1).await;
    publish(&daemon, &redis, 100..200).await;
    stream.wait_until("only shard 3 is left", &id, |row| row.retired_shards.len() == 2).await;

    let mut readers = Vec::new();
    for position in ["earliest", "latest"] {
        let group = GroupKey::new("orders", position).unwrap();
        api.post(&group_path(&group), &json!({"requestedBy": "test", "startPosition": position}))
            .await
            .success();
        assert_eq!(api.group(&group).await.active_migration.as_ref(), Some(&id));
        stream.groups.push(group);
        let log = EventLog::default();
        let builder = consumer_builder(&daemon, &redis, &log, "b").group(position);
        readers.push((builder.start(recording_handler(&log)).await.unwrap(), log));
    }
    publish(&daemon, &redis, 200..220).await;
    expect_in_key_order(&readers[0].1, 220).await;
    readers[1].1.wait_for_messages(20).await;
    assert!(readers[1].1.numbers().iter().all(|number| *number >= 200));

    blocked_consumer.stop().await;
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "c").start(recording_handler(&log)).await.unwrap();
    stream.settle_at(1).await;
}

/// Returns a key that moves from shard 0 to shard 1 when a second shard is added.
fn moving_key() -> &'static str {
    ["a", "b", "c", "d"].into_iter().find(|key| shard_of(key.as_bytes(), 2) == Some(1)).unwrap()
}

async fn start_producer(daemon: &Daemon, redis: &RedisServer) -> Producer {
    Producer::builder().coordinator(daemon.url()).redis(redis.url()).stream("orders").start().await.unwrap()
}

async fn publish_moving_key(producer: &Producer, number: u64) {
    producer.publish_fields(moving_key(), [("number", number.to_string())]).await.unwrap();
}

async fn resize(stream: &Stream, shards: u32) {
    stream.scale(shards.into()).await;
    stream.settle_at(shards).await;
}

#[tokio::test]
async fn fencing_token_of_a_key_rises_across_resizes_and_seeks() {
    let (redis, daemon, stream, log) = setup_with(1, short_routing).await;
    let handled: Arc<Mutex<Vec<consumer::Message>>> = Arc::default();
    let record = Arc::clone(&handled);
    let handler = move |message| {
        record.lock().unwrap().push(message);
        std::future::ready(Ok::<(), BoxError>(()))
    };
    let _consumer = consumer_builder(&daemon, &redis, &log, "a").start(handler).await.unwrap();
    let wait_for = async |count| {
        wait_until("the messages are handled", async || handled.lock().unwrap().len() == count).await;
    };
    for (number, shards) in [(0, 1), (1, 2), (2, 1)] {
        resize(&stream, shards).await;
        publish_moving_key(&start_producer(&daemon, &redis).await, number).await;
        wait_for(number as usize + 1).await;
    }
    let body = json!({ "to": "earliest", "requestedBy": "test", "reason": "replay" });
    daemon.api().post(&format!("{}/seek", group_path(stream.group())), &body).await.success();
    wait_for(6).await;

    // The tokens are read only now, as a handler that was frozen would.
    let handled = handled.lock().unwrap();
    let shards: Vec<u32> = handled.iter().map(consumer::Message::shard).collect();
    assert_eq!(shards, [0, 1, 0, 0, 1, 0]);
    let tokens: Vec<FencingToken> = handled.iter().map(|message| message.fencing_token().unwrap()).collect();
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

#[tokio::test]
async fn late_acknowledgement_of_a_former_owner_releases_no_key() {
    let (redis, daemon, stream, log) = setup_with(1, |daemon| short_lease(short_routing(daemon))).await;
    let producer = start_producer(&daemon, &redis).await;
    let proxy = Proxy::start(redis.port());
    let first_gate = Arc::new(Semaphore::new(0));
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url());
    let former = builder.start(gated_handler(&log, &first_gate)).await.unwrap();
    publish_moving_key(&producer, 0).await;
    log.wait_for_messages(1).await;
    let (id, ..) = pending_entries(&redis, 0).await.remove(0);
    let mut acknowledgement = proxy.delay_next("XACK");
    first_gate.add_permits(1);
    acknowledgement.reached().await;
    proxy.set_partitioned(true);
    drop(former);

    let gate = Arc::new(Semaphore::new(0));
    let owner = consumer_builder(&daemon, &redis, &log, "b").start(gated_handler(&log, &gate)).await.unwrap();
    log.wait_for_messages(2).await;
    stream.scale(2).await;
    publish_moving_key(&producer, 1).await;
    wait_until("the next message waits", async || !pending_entries(&redis, 1).await.is_empty()).await;

    redis.exec(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    redis.exec(&["CONFIG", "SET", "slowlog-max-len", "10000"]);
    acknowledgement.release();
    proxy.set_partitioned(false);
    wait_until("the acknowledgement arrives", async || {
        let commands: Vec<Vec<redis::Value>> = redis.query(&["SLOWLOG", "GET", "10000"]);
        let has_word =
            |entry: &[redis::Value], word: &str| format!("{:?}", entry[3]).contains(&format!("\"{word}\""));
        commands.iter().any(|entry| has_word(entry, "XACK") && has_word(entry, &id))
    })
    .await;
    assert_eq!(pending_entries(&redis, 0).await.len(), 1, "the new owner is still handling the message");
    wait_for_heartbeats(&owner, 1).await;
    assert_eq!(log.numbers(), [0, 0]);
    gate.add_permits(2);
    log.wait_for_messages(3).await;
}

#[tokio::test]
async fn producer_that_outlives_its_stream_follows_the_new_shard_count() {
    let (redis, daemon, _stream, _log) = setup_with(1, DaemonBuilder::long_lease).await;
    let producer = start_producer(&daemon, &redis).await;
    publish_moving_key(&producer, 0).await;
    let body = json!({ "requestedBy": "test", "reason": "test", "deleteData": true });
    daemon.api().delete("/coord/v1/streams/orders", &body).await.success();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    publish_moving_key(&producer, 1).await;
    let lengths = ["orders:0", "orders:1"].map(|shard| redis.query::<u64>(&["XLEN", shard]));
    assert_eq!(lengths, [0, 1]);
}

/// The key's first message is in a removed shard, its second is from before the switch and its third
/// from after it. One group is created before the switch and one after it.
#[tokio::test]
async fn adopted_stream_keeps_key_order_through_its_scale_in_and_the_next_resize() {
    let redis = RedisServer::start();
    // The other implementation has activated the scale-in only in `g`. No shard has a fence.
    let groups = [("g", 1, "DRAINING"), ("h", 3, "PREPARING")]
        .map(|(name, shard_count, state)| write_foreign_scale_in(&redis, name, shard_count, state));
    for number in 0..100 {
        let key = (number % KEYS).to_string();
        let shard = format!("orders:{}", shard_of(key.as_bytes(), 3).unwrap());
        redis.exec(&["XADD", &shard, "*", "number", &number.to_string()]);
    }
    let daemon = short_routing(Daemon::redis(&redis)).start();
    let stream = Stream { api: daemon.api(), prefix: "orders".to_owned(), groups: groups.to_vec() };
    let has_activated = async || stream.api.group(&groups[1]).await.shard_count == 1;
    wait_until("the other group follows", has_activated).await;
    publish(&daemon, &redis, 100..200).await;

    let logs = [EventLog::default(), EventLog::default()];
    let mut consumers = Vec::new();
    for (name, log) in ["g", "h"].into_iter().zip(&logs) {
        let builder = consumer_builder(&daemon, &redis, log, "a").group(name).concurrency(4);
        consumers.push(builder.start(recording_handler(log)).await.unwrap());
    }
    stream.settle_at(1).await;
    publish(&daemon, &redis, 200..300).await;
    stream.scale(4).await;
    publish(&daemon, &redis, 300..400).await;
    stream.settle_at(4).await;
    for log in &logs {
        expect_in_key_order(log, 400).await;
    }
}

/// Stores a group of another implementation, which is resizing `orders` from three shards to one.
fn write_foreign_scale_in(redis: &RedisServer, name: &str, shard_count: u32, state: &str) -> GroupKey {
    let group = GroupKey::new("orders", name).unwrap();
    let at = "2020-01-01T00:00:00Z";
    let snapshot = json!({
        "streamPrefix": "orders", "consumerGroup": name, "schemaVersion": 1, "storeRevision": 7,
        "groupEpoch": 3, "metadataVersion": 9, "assignmentEpoch": 3, "shardCount": shard_count,
        "migrations": {"m": {"fromShardCount": 3, "toShardCount": 1, "state": state, "createdAt": at}},
        "activeReshardingId": "m", "createdAt": at, "updatedAt": at, "maxRoutingCacheTtlMs": 1_000,
    });
    let key = Keys::default().metadata(&group);
    redis.exec(&["HSET", &key, "aggregate", &snapshot.to_string(), "revision", "7", "schemaVersion", "1"]);
    redis.exec(&["SADD", &Keys::default().groups(), &key]);
    for shard in 0..3 {
        redis.exec(&["XGROUP", "CREATE", &format!("orders:{shard}"), name, "0", "MKSTREAM"]);
    }
    group
}
