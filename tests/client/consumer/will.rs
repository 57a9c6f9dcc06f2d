//! A consumer's will stays unexecuted for as long as its process, this test, is alive.

use rsc_client::consumer::Consumer;
use rsc_testkit::{Daemon, wait_until};

use crate::support::{consumer_builder, recording_handler, setup_with, wait_for_heartbeats};

async fn wait_for_wills(daemon: &Daemon, count: u8) {
    let held = async || daemon.api().metric("rsc_wills").await;
    wait_until(&format!("{count} wills are held"), async || held().await == f64::from(count)).await;
}

async fn assert_none_executed(daemon: &Daemon) {
    wait_for_wills(daemon, 0).await;
    assert_eq!(daemon.api().metric("rsc_will_executed_total").await, 0.0);
}

#[tokio::test]
async fn dropped_consumer_keeps_its_will_for_a_lease_and_then_cancels_it() {
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(3_000, 3_000)).await;
    let consumer = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    wait_for_wills(&daemon, 1).await;
    wait_for_heartbeats(&consumer, 2).await;
    drop(consumer);
    wait_until("the connections to Redis are closed", async || {
        redis.client_ports("rsc-consumer").await.is_empty()
    })
    .await;
    assert_eq!(daemon.api().metric("rsc_wills").await, 1.0);
    assert_none_executed(&daemon).await;
}

#[tokio::test]
async fn will_follows_the_heartbeats_away_from_a_frozen_coordinator() {
    let (redis, first, _stream, log) = setup_with(1, |daemon| daemon.lease(20_000, 20_000)).await;
    let second = Daemon::redis(&redis).lease(20_000, 20_000).start();
    let builder = consumer_builder(&first, &redis, &log, "a").coordinator(second.url());
    let consumer: Consumer = builder.start(recording_handler(&log)).await.unwrap();
    let holds_will = async |daemon: &Daemon| daemon.api().metric("rsc_wills").await == 1.0;
    wait_until("the will is held", async || holds_will(&first).await || holds_will(&second).await).await;
    let (frozen, other) = if holds_will(&first).await { (&first, &second) } else { (&second, &first) };
    frozen.pause();
    wait_for_wills(other, 1).await;
    frozen.resume();
    assert_none_executed(frozen).await;
    consumer.stop().await;
    assert_none_executed(other).await;
}
