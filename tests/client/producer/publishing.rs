//! Producer routing, resizing and coordinator failures (protocol: "Producer routing").

use std::assert_matches;
use std::time::{Duration, Instant};

use rsc_client::StartError;
use rsc_client::producer::{Message, Producer, ProducerBuilder, PublishError, Published};
use rsc_protocol::ErrorCode;
use rsc_protocol::hash::shard_of;
use rsc_testkit::{
    DEADLINE, Daemon, Proxy, RedisServer, Stream, affinity_rank, group_path, start_web_server, wait_until,
};
use serde_json::json;

fn builder(coordinator: &str, redis: &RedisServer) -> ProducerBuilder {
    Producer::builder().coordinator(coordinator).redis(redis.url()).stream("orders").group("billing")
}

async fn stream(daemon: &Daemon, shards: u32) -> Stream {
    Stream::create(&daemon.api(), "orders", shards, &["billing"]).await
}

async fn publish(producer: &Producer, number: u64) -> Result<Published, PublishError> {
    producer.publish_fields(format!("key-{number}"), [("number", number.to_string())]).await
}

#[tokio::test]
async fn skips_url_that_is_not_a_coordinator() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    stream(&daemon, 4).await;
    for head in ["404 Not Found", "401 Unauthorized", "403 Forbidden\r\nretry-after: 1", "204 No Content"] {
        let web_port = start_web_server(head, "").await;
        let mut proxies = [web_port, daemon.port()].map(rsc_testkit::Proxy::start);
        proxies.sort_by_key(|proxy| affinity_rank(proxy.port(), "billing"));
        proxies[0].set_upstream(Some(web_port));
        proxies[1].set_upstream(Some(daemon.port()));
        let builder = builder(&proxies[0].http_url(), &redis).coordinator(proxies[1].http_url());
        publish(&builder.start().await.expect(head), 0).await.expect(head);
    }
}

#[tokio::test]
async fn first_publish_tries_every_url() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    stream(&daemon, 4).await;
    let mut proxies = [daemon.port(); 8].map(rsc_testkit::Proxy::start);
    proxies.sort_by_key(|proxy| affinity_rank(proxy.port(), "billing"));
    let [closed @ .., open] = &proxies;
    let mut builder = builder(&open.http_url(), &redis);
    for proxy in closed {
        proxy.set_upstream(None);
        builder = builder.coordinator(proxy.http_url());
    }
    let producer = builder.start().await.unwrap();
    publish(&producer, 0).await.unwrap();
}

#[tokio::test]
async fn reports_success_from_another_server() {
    let redis = RedisServer::start();
    let url = format!("http://127.0.0.1:{}", start_web_server("200 OK", r#"{"status": "UP"}"#).await);
    let producer = builder(&url, &redis).start().await.unwrap();
    let error = publish(&producer, 0).await.unwrap_err();
    assert!(error.to_string().contains("not from a coordinator"), "{error}");
}

#[tokio::test]
async fn fails_to_start_if_every_url_returns_401_without_error_code() {
    let redis = RedisServer::start();
    let url = async || format!("http://127.0.0.1:{}", start_web_server("401 Unauthorized", "").await);
    let error = builder(&url().await, &redis).coordinator(url().await).start().await.unwrap_err();
    assert_matches!(&error, StartError::Rejected(cause) if cause.is_fatal(), "{error}");
}

#[tokio::test(flavor = "current_thread")]
async fn blocked_runtime_does_not_stop_refresh() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).set("producer", "routing-cache-ttl", "3s").start();
    stream(&daemon, 4).await;
    let producer = builder(&daemon.url(), &redis).start().await.unwrap();
    std::thread::sleep(Duration::from_secs(4));
    let health = producer.health();
    assert!(health.can_route(), "{health:?}");
    publish(&producer, 1).await.unwrap();
}

#[tokio::test]
async fn fails_immediately_with_zero_shards() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let stream = stream(&daemon, 2).await;
    let producer = builder(&daemon.url(), &redis).publish_timeout(DEADLINE).start().await.unwrap();
    stream.scale(0).await;
    wait_until("the producer sees zero shards", async || producer.health().shard_count == Some(0)).await;
    let started = Instant::now();
    let error = publish(&producer, 1).await.unwrap_err();
    assert_matches!(&error, PublishError::NoShards { stream } if stream == "orders", "{error}");
    assert!(started.elapsed() < DEADLINE / 10);
    assert!(!producer.health().can_route() && !error.is_retryable() && !error.may_be_published());
    stream.settle_at(0).await;
    stream.scale(2).await;
    wait_until("the producer publishes again", async || publish(&producer, 1).await.is_ok()).await;
}

#[tokio::test]
async fn follows_resharding_after_group_is_deleted() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).short_routing_ttl().start();
    let mut stream = Stream::create(&daemon.api(), "orders", 2, &["billing", "mail"]).await;
    let named = builder(&daemon.url(), &redis).start().await.unwrap();
    let unnamed = Producer::builder().coordinator(daemon.url()).redis(redis.url()).stream("orders");
    let unnamed = unnamed.start().await.unwrap();
    let body = json!({"requestedBy": "test", "reason": "over"});
    daemon.api().delete(&group_path(&stream.groups.remove(0)), &body).await.success();
    stream.scale(3).await;
    for producer in [named, unnamed] {
        wait_until("the producer has the new count", async || producer.health().shard_count == Some(3)).await;
        publish(&producer, 1).await.unwrap();
    }
}

#[tokio::test]
async fn reports_missing_group_at_start_and_on_publish() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).short_routing_ttl().start();
    let error = builder(&daemon.url(), &redis).start().await.unwrap_err();
    let StartError::Rejected(cause) = &error else { panic!("{error}") };
    assert_eq!(cause.code(), Some(ErrorCode::GroupNotFound));
    let stream = stream(&daemon, 2).await;
    let producer = builder(&daemon.url(), &redis).start().await.unwrap();
    let forced = json!({"requestedBy": "test", "reason": "over", "force": true});
    daemon.api().delete(&group_path(stream.group()), &forced).await.success();
    let mut last = None;
    wait_until("the routing expires", async || {
        last = publish(&producer, 1).await.err();
        last.is_some()
    })
    .await;
    assert_matches!(&last, Some(PublishError::RoutingRejected { cause, .. }) if cause.code() == Some(ErrorCode::GroupNotFound));
    daemon.api().create_group(stream.group(), 2).await;
    wait_until("the producer publishes again", async || publish(&producer, 1).await.is_ok()).await;
}

#[tokio::test]
async fn starts_before_coordinator() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    stream(&daemon, 2).await;
    let proxy = Proxy::start(daemon.port());
    proxy.set_upstream(None);
    let producer = builder(&format!("http://127.0.0.1:{}", proxy.port()), &redis).start().await.unwrap();
    assert!(!producer.health().can_route());
    proxy.set_upstream(Some(daemon.port()));
    wait_until("the producer publishes", async || publish(&producer, 1).await.is_ok()).await;
}

#[tokio::test]
async fn refreshes_stale_route_and_retries_once() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("producer", "routing-cache-ttl", "1h").start();
    let stream = stream(&daemon, 1).await;
    let producer = builder(&daemon.url(), &redis).start().await.unwrap();
    stream.scale(2).await;
    redis.command::<u64>(&["DEL", "orders:0"]).await;
    assert_eq!(producer.health().shard_count, Some(1), "the cached routing is stale");
    let elsewhere = (0..).find(|number| shard_of(format!("key-{number}").as_bytes(), 2) == Some(1)).unwrap();
    let published = publish(&producer, elsewhere).await.unwrap();
    assert_eq!((published.shard, published.stream_key.as_str()), (1, "orders:1"));
    // Fresh routing still leads to the deleted shard, which the producer must not recreate.
    let here = (0..).find(|number| shard_of(format!("key-{number}").as_bytes(), 2) == Some(0)).unwrap();
    let started = Instant::now();
    let error = publish(&producer, here).await.unwrap_err();
    assert_matches!(&error, PublishError::StaleRoute { stream_key, .. } if stream_key == "orders:0",
        "{error}");
    assert!(started.elapsed() < DEADLINE / 10 && !error.may_be_published());
    assert_eq!(stream.shard_keys(&redis).await, [1].into());
    let both = [here, elsewhere].map(|number| Message::new(format!("key-{number}")).field("number", "1"));
    let outcomes = producer.publish_batch(both.to_vec()).await;
    assert!(
        matches!(outcomes[0], Err(PublishError::StaleRoute { .. })) && outcomes[1].is_ok(),
        "{outcomes:?}"
    );
}
