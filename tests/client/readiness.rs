//! Clients that start with a wrong Redis address or database.

use rsc_client::producer::Producer;
use rsc_testkit::{Proxy, RedisServer, wait_until};

use crate::support::{consumer_builder, recording_handler, setup, wait_for_heartbeats};

#[tokio::test]
async fn clients_are_ready_only_once_redis_answers() {
    let (redis, daemon, _stream, log) = setup(2).await;
    let proxy = Proxy::with_hook(None, ());
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url());
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    let builder = Producer::builder().coordinator(daemon.url()).redis(proxy.redis_url());
    let producer = builder.stream("orders").start().await.unwrap();

    let accepted = proxy.accepted_connections();
    wait_until("more attempts fail", async || proxy.accepted_connections() >= accepted + 4).await;
    assert_eq!(consumer.member_health().since_heartbeat, None, "the consumer has joined");
    for reason in [consumer.member_health().not_ready_reason(), producer.health().not_ready_reason()] {
        assert!(reason.as_ref().unwrap().to_lowercase().contains("redis"), "{reason:?}");
    }

    proxy.set_upstream(Some(redis.port()));
    wait_until("the consumer is ready", async || consumer.health().await.is_ready()).await;
    wait_until("the producer is ready", async || producer.health().not_ready_reason().is_none()).await;
}

#[tokio::test]
async fn clients_of_the_wrong_database_are_not_ready_and_take_no_shards() {
    let (redis, daemon, _stream, log) = setup(2).await;
    let right = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    let wrong_url = format!("{}?db=2", redis.url());
    let builder = consumer_builder(&daemon, &redis, &log, "b").redis(&wrong_url);
    let wrong = builder.start(recording_handler(&log)).await.unwrap();
    let wrong_server = RedisServer::start();
    let builder = Producer::builder().coordinator(daemon.url()).redis(wrong_server.url());
    let producer = builder.stream("orders").start().await.unwrap();

    let blames_database = |reason: Option<String>| reason.expect("it is ready").contains("database");
    wait_until("the consumer notices", async || blames_database(wrong.member_health().not_ready_reason()))
        .await;
    let reason = wrong.member_health().not_ready_reason().unwrap();
    assert!(reason.starts_with("stream orders does not exist in this Redis"), "{reason}");
    wait_for_heartbeats(&right, 2).await;
    assert_eq!(wrong.member_health().since_heartbeat, None, "the consumer has joined");
    wait_until("the other consumer owns all shards", async || right.owned_shards().len() == 2).await;
    wait_until("the producer has routing", async || producer.health().routing_age.is_some()).await;
    assert!(blames_database(producer.health().not_ready_reason()));
    assert_eq!(right.member_health().not_ready_reason(), None);
}
