//! A producer with a fixed layout, on a Redis of its own.

use std::time::Duration;

use redis::streams::StreamRangeReply;
use rsc_client::producer::{Message, Producer, ProducerBuilder, PublishError, Published};
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::ordering::{PUBLISH_LUA, ShardLayout};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{GroupKey, MetadataVersion, envelope};
use rsc_testkit::{DEADLINE, RedisServer};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

pub(super) const SINGLE: ShardLayout = ShardLayout { epoch: 5, shard_count: 1, previous_shard_count: 0 };
pub(super) const OLD: ShardLayout = ShardLayout { epoch: 10, shard_count: 2, previous_shard_count: 1 };
pub(super) const NEW: ShardLayout = ShardLayout { epoch: 20, shard_count: 3, previous_shard_count: 2 };

/// Starts a Redis with three shards and no fences.
pub(super) fn start_redis() -> RedisServer {
    let redis = RedisServer::start();
    for shard in 0..3 {
        redis.exec(&["XGROUP", "CREATE", &shard_key("orders", shard), "g", "0", "MKSTREAM"]);
    }
    redis
}

/// Returns a builder whose coordinator dies after one routing response. The layout is not yet
/// `fenced`.
pub(super) async fn builder(redis: &RedisServer, layout: ShardLayout) -> ProducerBuilder {
    builder_with_ttl(redis, layout, Duration::from_hours(1)).await
}

pub(super) async fn builder_with_ttl(
    redis: &RedisServer,
    layout: ShardLayout,
    ttl: Duration,
) -> ProducerBuilder {
    serve_routing(redis, layout, ttl, 0).await
}

pub(super) async fn builder_with_replicas(
    redis: &RedisServer,
    layout: ShardLayout,
    wait_replicas: u32,
) -> ProducerBuilder {
    serve_routing(redis, layout, Duration::from_hours(1), wait_replicas).await
}

async fn serve_routing(
    redis: &RedisServer,
    layout: ShardLayout,
    ttl: Duration,
    wait_replicas: u32,
) -> ProducerBuilder {
    let (group, count) = (GroupKey::new("orders", "g").unwrap(), layout.shard_count);
    let routing =
        ProducerRouting::new(&group, count, MetadataVersion(1), "a", ttl.as_millis().try_into().unwrap());
    let body = serde_json::to_string(&ProducerRouting { layout, wait_replicas, ..routing }).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
        while !lines.next_line().await.unwrap().unwrap().is_empty() {}
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        lines.get_mut().write_all(response.as_bytes()).await.unwrap();
    });
    let builder = Producer::builder().coordinator(url).redis(redis.url()).stream("orders");
    builder.command_timeout(DEADLINE).publish_timeout(DEADLINE)
}

pub(super) async fn start(redis: &RedisServer, layout: ShardLayout) -> Producer {
    builder(redis, layout).await.start().await.unwrap()
}

pub(super) async fn publish(producer: &Producer, key: &str, number: u64) -> Result<Published, PublishError> {
    producer.publish_fields(key, [("number", number.to_string())]).await
}

pub(super) fn message(number: u64) -> Message {
    Message::new("key").field("number", number.to_string())
}

/// Calls the script as a client in another language would.
pub(super) fn run_script(
    redis: &RedisServer,
    shard: u32,
    layout: ShardLayout,
    messages: &str,
) -> (String, Vec<String>, Vec<String>) {
    let ShardLayout { epoch, shard_count, previous_shard_count } = layout;
    let (key, fence) = (shard_key("orders", shard), fence_key("orders", shard));
    let arguments = format!("2 {key} {fence} {epoch} {shard_count} {previous_shard_count} {messages}");
    redis.query(&["EVAL", PUBLISH_LUA].into_iter().chain(arguments.split_whitespace()).collect::<Vec<_>>())
}

/// Returns the key, epoch and number of each message.
pub(super) fn stored(redis: &RedisServer, shard: u32) -> Vec<(String, Option<u64>, u64)> {
    let range: StreamRangeReply = redis.query(&["XRANGE", &shard_key("orders", shard), "-", "+"]);
    let row = |entry: redis::streams::StreamId| {
        (
            entry.get(envelope::KEY).unwrap_or_default(),
            entry.get(envelope::EPOCH),
            entry.get("number").unwrap(),
        )
    };
    range.ids.into_iter().map(row).collect()
}

pub(super) fn numbers(redis: &RedisServer) -> Vec<u64> {
    stored(redis, 0).into_iter().map(|(.., number)| number).collect()
}
