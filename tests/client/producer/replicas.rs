//! Publishing with `redis.wait-replicas`, to a primary whose replica is frozen or promoted.

use std::assert_matches;

use futures_util::future::join_all;
use rsc_client::producer::{Producer, ProducerBuilder, PublishError};
use rsc_testkit::{Proxy, RedisServer, wait_until};

use super::fixture::{NEW, SINGLE, builder_with_replicas, numbers, publish, start_redis};
use crate::support::ms;

async fn builder(primary: &RedisServer) -> ProducerBuilder {
    builder_with_replicas(primary, SINGLE, 1).await.command_timeout(ms(2_000))
}

async fn wait_for_waits(primary: &RedisServer, count: u64) {
    let before = primary.call_count("wait");
    wait_until("the producer goes on waiting", async || primary.call_count("wait") >= before + count).await;
}

/// Returns once the publish has had several `WAIT`s, and panics if it ends before.
async fn assert_waits<F: Future<Output: std::fmt::Debug>>(publish: F, primary: &RedisServer) {
    tokio::select! {
        outcome = publish => panic!("the publish did not wait for the replica: {outcome:?}"),
        () = wait_for_waits(primary, 5) => {}
    }
}

fn replication_error(producer: &Producer) -> String {
    producer.health().replication_error.map(|error| error.to_string()).unwrap_or_default()
}

/// Newer servers confirm at once if the connection has written nothing, like the one of this resend.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_replica_does_not_confirm_a_resend() {
    let primary = start_redis();
    let replica = primary.start_replica();
    let producer = builder(&primary).await.start().await.unwrap();
    publish(&producer, "key", 0).await.unwrap();
    replica.pause();

    let mut second = Box::pin(publish(&producer, "key", 1));
    assert_waits(&mut second, &primary).await;
    primary.exec(&["CLIENT", "KILL", "TYPE", "normal"]);
    assert_waits(&mut second, &primary).await;
    let reported = wait_until("health reports the shortfall", async || {
        replication_error(&producer).contains("0 of 1 replica ")
    });
    tokio::select! {
        outcome = &mut second => panic!("the publish did not wait for the replica: {outcome:?}"),
        () = reported => {}
    }

    replica.resume();
    second.await.unwrap();
    assert_eq!(numbers(&replica), [0, 1]);
    assert_eq!(replication_error(&producer), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unconfirmed_batch_is_written_once_on_the_promoted_replica() {
    let primary = start_redis();
    let replica = primary.start_replica();
    let proxy = Proxy::start(primary.port());
    let producer = builder(&primary).await.redis(proxy.redis_url()).start().await.unwrap();
    publish(&producer, "key", 0).await.unwrap();
    replica.exec(&["REPLICAOF", "NO", "ONE"]);
    let second_replica = replica.start_replica();

    let mut second = Box::pin(publish(&producer, "key", 1));
    assert_waits(&mut second, &primary).await;
    proxy.set_upstream(Some(replica.port()));
    primary.kill();

    second.await.unwrap();
    assert_eq!(numbers(&second_replica), [0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lasting_shortfall_is_unknown_and_stops_later_batches() {
    let primary = start_redis();
    let replica = primary.start_replica();
    let producer = builder(&primary).await.publish_timeout(ms(3_000)).start().await.unwrap();
    publish(&producer, "key", 0).await.unwrap();
    replica.pause();

    let error = publish(&producer, "key", 1).await.unwrap_err();
    assert!(error.may_be_published() && error.to_string().contains("wait-replicas"), "{error}");
    let error = publish(&producer, "key", 2).await.unwrap_err();
    assert_matches!(error, PublishError::Unavailable { .. }, "{error}");
    assert_eq!(numbers(&primary), [0, 1]);

    replica.resume();
    primary.write_replicated(&["INCR", "marker"], 1);
    wait_until("the producer publishes again", async || publish(&producer, "key", 3).await.is_ok()).await;
    assert_eq!(numbers(&replica), [0, 1, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_of_one_server_share_a_wait() {
    let primary = start_redis();
    let _replica = primary.start_replica();
    let producer = builder_with_replicas(&primary, NEW, 1).await.start().await.unwrap();
    let keys: Vec<String> = (0..60).map(|number| format!("key-{number}")).collect();
    primary.exec(&["CONFIG", "RESETSTAT"]);
    for number in 0..20 {
        let outcomes = join_all(keys.iter().map(|key| publish(&producer, key, number))).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }
    let scripts = primary.call_count("evalsha");
    let waits = primary.call_count("wait");
    assert!(0 < waits && waits < scripts, "{waits} waits for {scripts} scripts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_nothing_without_wait_or_pexpire() {
    let primary = start_redis();
    let _replica = primary.start_replica();
    for command in ["WAIT", "PEXPIRE"] {
        primary.exec(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", &format!("-{command}")]);
        let url = format!("redis://app:secret@127.0.0.1:{}", primary.port());
        let producer = builder(&primary).await.redis(url).start().await.unwrap();
        let error = publish(&producer, "key", 0).await.unwrap_err();
        assert!(error.to_string().contains(&format!("run {command} on")), "{error}");
        assert!(!error.may_be_published() && !producer.health().can_route());
    }
    assert_eq!(numbers(&primary), [0; 0]);
}
