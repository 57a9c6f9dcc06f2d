//! The warning about another client that reads in the consumer's group.

use rsc_testkit::{ChildGuard, Proxy, wait_until};

use super::fixture::Fixture;
use crate::support::add_message;

const WARNING: &str = "another client reads this group";

async fn start_consumer(fixture: &Fixture) -> ChildGuard {
    let mut command = fixture.command("consume", &[]);
    command.arg("--log").arg(fixture.path("log"));
    let consumer = fixture.spawn_observed(command);
    wait_until("the shard is assigned", async || !fixture.events("assigned").is_empty()).await;
    consumer
}

/// Adds a message, and reads it as `name` before the consumer can. `options` are those of `XREADGROUP`.
async fn take_message(fixture: &Fixture, name: &str, options: &[&str]) {
    let script = "redis.call('XADD', KEYS[1], '*', 'number', 0) \
                  redis.call('XREADGROUP', 'GROUP', 'g', unpack(ARGV))";
    let command = [&["EVAL", script, "1", "orders:0", name], options, &["STREAMS", "orders:0", ">"]].concat();
    fixture.redis.command::<redis::Value>(&command).await;
}

async fn wait_until_handled(fixture: &Fixture, messages: usize) {
    wait_until("the message is handled", async || fixture.events("handled").len() >= messages).await;
}

#[tokio::test]
async fn warns_once_about_a_plain_loop() {
    let fixture = Fixture::new(1).await;
    let _consumer = start_consumer(&fixture).await;
    for messages in 1..=6 {
        take_message(&fixture, "old-worker", &[]).await;
        wait_until_handled(&fixture, messages).await;
    }
    wait_until("the consumer warns", async || fixture.stderr().contains(WARNING)).await;
    let log = fixture.stderr();
    assert!(log.matches(WARNING).count() == 1 && log.contains("old-worker"), "{log}");
}

#[tokio::test]
async fn warns_about_a_loop_that_leaves_nothing_pending() {
    let fixture = Fixture::new(1).await;
    take_message(&fixture, "old-worker", &["NOACK"]).await;
    let _consumer = start_consumer(&fixture).await;
    wait_until("the consumer warns", async || {
        let has_warned = fixture.stderr().contains(WARNING);
        take_message(&fixture, "old-worker", &["NOACK"]).await;
        has_warned
    })
    .await;
}

#[tokio::test]
async fn does_not_warn_after_a_handoff_a_lost_reply_or_lost_writes() {
    let fixture = Fixture::new(1).await;
    let redis = &fixture.redis;
    take_message(&fixture, "former-owner", &[]).await;
    let before_takeover = redis.dump("orders:0").await.unwrap();
    let proxy = Proxy::start(redis.port());
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_rsc"));
    command.args(["consume", "orders", "g", "--discard", "--coordinator", &fixture.daemon.url()]);
    command.args(["--redis-url", &proxy.redis_url(), "--log"]).arg(fixture.path("log"));
    let _consumer = fixture.spawn_observed(command);
    wait_until_handled(&fixture, 1).await;

    // Another project's client has one late read. This library can have one for each request that timed out.
    let late_readers = ["former-owner", "a:0123abcd", "a:0123abcd", "a:0123abcd"];
    for (name, handled) in late_readers.into_iter().zip(2..) {
        take_message(&fixture, name, &[]).await;
        wait_until_handled(&fixture, handled).await;
    }

    // A failover to a replica that is behind makes the former owner's message pending again.
    redis.restore("orders:0", &before_takeover).await;
    redis.exec(&["DEL", &rsc_protocol::keys::fence_key("orders", 0)]);
    add_message(redis, 0, 0).await;
    wait_until_handled(&fixture, 7).await;

    // From here on, the reply to every read is lost.
    let mut lost_replies = proxy.lose_replies_to("XREADGROUP");
    add_message(redis, 0, 0).await;
    lost_replies.reached().await;
    lost_replies.release();
    wait_until_handled(&fixture, 8).await;
    for handled in 9..=10 {
        add_message(redis, 0, 0).await;
        wait_until_handled(&fixture, handled).await;
    }
    assert!(!fixture.stderr().contains(WARNING), "{}", fixture.stderr());
}
