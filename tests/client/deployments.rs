//! Clients with the coordinator of one deployment and the Redis of another (protocol: "Deployments").

use std::assert_matches;

use rsc_client::consumer::{Consumer, MemberRejected};
use rsc_client::producer::{Producer, PublishError};
use rsc_client::{OtherDeployment, RequestError, StartError};
use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, wait_until};

use crate::support::{
    EventLog, add_message, consumer_builder, pending_entries, read_count, recording_handler,
    wait_for_heartbeats,
};

const CLAIM: &str = "redis-stream:coord:deployment";

/// Starts a coordinator of the deployment `id`, and creates stream `orders` with group `g`.
async fn deployment(redis_url: &str, id: Option<&str>) -> Daemon {
    let mut builder = Daemon::builder(&["--redis-url", redis_url]).long_lease();
    if let Some(id) = id {
        builder = builder.set("store", "deployment-id", id);
    }
    let daemon = builder.start();
    Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    daemon
}

async fn start_producer(daemon: &Daemon, redis_url: &str) -> Result<Producer, StartError> {
    Producer::builder().coordinator(daemon.url()).redis(redis_url).stream("orders").start().await
}

/// Expects that clients of `daemon` stop without using `production`, and returns the consumer's reason.
async fn expect_clients_to_stop(daemon: &Daemon, production: &RedisServer) -> OtherDeployment {
    add_message(production, 0, 1).await;
    let builder = Consumer::builder().coordinator(daemon.url()).redis(production.url());
    let started = builder.stream("orders").group("g").subscribe().await;
    let Err(StartError::Terminated(MemberRejected::OtherDeployment { cause, .. })) = started else {
        panic!("the consumer has not stopped for the deployment");
    };
    assert_eq!(read_count(production, 0).await, 0);

    // On a busy machine, the start does not wait for the routing.
    let error = match start_producer(daemon, &production.url()).await {
        Err(StartError::Rejected(error)) => error,
        started => started.unwrap().fatal_error().await,
    };
    assert_matches!(error, RequestError::OtherDeployment(_), "{error}");
    cause
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_another_database_stop_even_without_deployment_ids() {
    let redis = RedisServer::start();
    let _production = deployment(&redis.url(), None).await;
    let staging = deployment(&format!("{}/1", redis.url()), None).await;

    let cause = expect_clients_to_stop(&staging, &redis).await;

    assert_matches!(cause, OtherDeployment::Database { client: 0, coordinator: 1 }, "{cause}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_another_server_stop() {
    let [redis, staging_redis] = [(); 2].map(|()| RedisServer::start());
    let _production = deployment(&redis.url(), Some("production")).await;
    let staging = deployment(&staging_redis.url(), Some("staging")).await;

    let cause = expect_clients_to_stop(&staging, &redis).await;

    assert_matches!(&cause, OtherDeployment::Claim { redis, .. } if redis == "production", "{cause}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_refuse_to_reconnect_to_another_deployment_but_not_to_an_unclaimed_database() {
    let [other, redis] = [(); 2].map(|()| RedisServer::start());
    let mut production = deployment(&other.url(), Some("production")).await;
    let staging = deployment(&redis.url(), Some("staging")).await;
    let proxy = Proxy::start(redis.port());
    let log = EventLog::default();
    let builder = consumer_builder(&staging, &redis, &log, "a").redis(proxy.redis_url());
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    let producer = start_producer(&staging, &proxy.redis_url()).await.unwrap();
    producer.publish_fields("key", [("number", "1")]).await.unwrap();
    wait_until("the message is acknowledged", async || {
        log.numbers() == [1] && pending_entries(&redis, 0).await.is_empty()
    })
    .await;

    add_message(&other, 0, 2).await;
    proxy.set_upstream(Some(other.port()));
    wait_until("the producer names the cause", async || {
        let error = producer.publish_fields("key", [("number", "3")]).await.unwrap_err();
        matches!(error, PublishError::Misconfigured { .. }) && error.to_string().contains("\"production\"")
    })
    .await;
    wait_until("the consumer names the cause", async || {
        consumer.health().await.to_string().contains("\"production\"")
    })
    .await;
    assert_eq!((read_count(&other, 0).await, other.query::<u64>(&["XLEN", "orders:0"])), (0, 1));

    production.kill();
    other.exec(&["DEL", CLAIM]);
    wait_until("the producer publishes again", async || {
        producer.publish_fields("key", [("number", "4")]).await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_work_if_they_may_not_read_the_claim() {
    let redis = RedisServer::start();
    let daemon = deployment(&redis.url(), Some("production")).await;
    redis.exec(&["ACL", "SETUSER", "app", "on", ">secret", "~orders:*", "+@all"]);
    let url = format!("redis://app:secret@127.0.0.1:{}", redis.port());
    let log = EventLog::default();
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(&url);
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    let producer = start_producer(&daemon, &url).await.unwrap();

    producer.publish_fields("key", [("number", "1")]).await.unwrap();

    log.wait_for_messages(1).await;
    wait_for_heartbeats(&consumer, 1).await;
}
