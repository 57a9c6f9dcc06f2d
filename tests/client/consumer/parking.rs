//! A blocked key delays only itself: its messages are parked in Redis, and the others continue.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rsc_client::consumer::{Declined, Message};
use rsc_testkit::wait_until;

use crate::support::{
    EventLog, add_keyed, consumer_builder, ms, pending_entries, recording_handler, setup, setup_with,
    short_lease, wait_until_acked,
};

/// The first number of the messages whose key is not blocked.
const OTHER: u64 = 10_000_000;

/// A handler that fails the key `blocked` until `unblock` is called. It logs only successful deliveries.
#[derive(Clone, Default)]
struct Blocker {
    handled: EventLog,
    is_unblocked: Arc<AtomicBool>,
}

impl Blocker {
    fn handler(&self) -> impl Fn(Message) -> Ready<Result<(), &'static str>> + use<> {
        let this = self.clone();
        move |message| {
            if message.key() == Some(b"blocked") && !this.is_unblocked.load(Ordering::Relaxed) {
                return ready(Err("out of stock"));
            }
            this.handled.record_delivery(&message);
            ready(Ok(()))
        }
    }

    fn unblock(&self) {
        self.is_unblocked.store(true, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashes_count_no_delivery_for_parked_or_declined_messages() {
    let (redis, daemon, _stream, log) = setup_with(1, short_lease).await;
    add_keyed(&redis, ["a"; 3]).await;
    let builder = |id| consumer_builder(&daemon, &redis, &log, id).max_deliveries(1);
    for id in ["a", "b"] {
        let receiver = builder(id).subscribe().await.unwrap();
        receiver.receive(1).await.unwrap().remove(0).fail(Declined::after(Duration::MAX));
        wait_until("the delivery is no longer counted", async || {
            let pending = pending_entries(&redis, 0).await;
            pending.len() == 3 && pending.iter().all(|(_, owner, _)| !owner.contains(":running"))
        })
        .await;
    }
    let _consumer = builder("c").start(recording_handler(&log)).await.unwrap();
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.deliveries(), [(0, 1), (1, 1), (2, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_continues_after_its_parked_messages_were_removed_by_hand() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["blocked"; 6]).await;
    let blocker = Blocker::default();
    let builder = consumer_builder(&daemon, &redis, &log, "a").max_retry_delay(ms(50));
    let consumer = builder.stalled_after(ms(1)).start(blocker.handler()).await.unwrap();
    let wait_for_failure = async |id: &str| {
        wait_until("the message fails", async || consumer.health().await.to_string().contains(id)).await;
    };
    wait_for_failure(&ids[0]).await;
    wait_until("all messages are read", async || pending_entries(&redis, 0).await.len() == 6).await;
    redis.exec(&["XDEL", "orders:0", &ids[4]]);
    redis.exec(&["XACK", "orders:0", "g", &ids[2]]);
    redis.exec(&["XTRIM", "orders:0", "MINID", &ids[2]]);
    wait_for_failure(&ids[3]).await;
    blocker.unblock();
    wait_until_acked(&redis, 1).await;
    assert_eq!(blocker.handled.numbers(), [3, 5]);
}

/// Each key counts as ten more messages, so fewer than 90,000 of them reach the limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow in an unoptimized build"]
async fn shard_waits_at_the_limit_and_other_shards_continue() {
    let (redis, daemon, _stream, log) = setup(2).await;
    let keys: Vec<String> = (0..100_000).map(|key| format!("blocked-{key}")).collect();
    for chunk in keys.chunks(1_000) {
        add_keyed(&redis, chunk.iter().map(String::as_str)).await;
    }
    let seen = log.clone();
    let handler = move |message: Message| {
        if message.shard() == 0 {
            return std::future::ready(Err(Declined::after(Duration::MAX)));
        }
        seen.record_delivery(&message);
        std::future::ready(Ok(()))
    };
    let consumer = consumer_builder(&daemon, &redis, &log, "a").start(handler).await.unwrap();
    wait_until("the health report names the limit", async || {
        consumer.health().await.to_string().starts_with("orders:0: not read: the limit is reached")
    })
    .await;
    redis.exec(&["XADD", "orders:1", "*", "rsc-key", "other", "number", "1"]);
    log.wait_for_messages(1).await;
    let parked = consumer.health().await.shards[0].parked;
    assert!((85_000..90_000).contains(&parked), "{parked}");
    assert_eq!(consumer.stop().await.drained, [0, 1]);
}

mod long {
    use super::*;

    /// The payloads need several scripts, and lie among messages that need a claim.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn new_owner_loads_only_the_keys_of_parked_messages() {
        const BACKLOG: u64 = 1_000;
        let (redis, daemon, _stream, log) = setup(1).await;
        let payload = "x".repeat(20_000);
        let add_with = |number: u64, fields: &[&str]| -> String {
            let command = ["XADD", "orders:0", "*", "number", &number.to_string(), "payload", &payload];
            redis.query(&[&command, fields].concat())
        };
        for number in 0..BACKLOG {
            match number % 100 {
                10 => add_with(OTHER + number, &["rsc-key", "other", "customer", "blocked"]),
                20 => add_with(number, &["customer", "blocked", "rsc-only-group", "another"]),
                _ => String::new(),
            };
            add_with(number, &["customer", "other", "customer", "blocked", "rsc-only-group", "g"]);
        }
        let deleted = add_with(BACKLOG, &["customer", "blocked"]);
        add_with(OTHER + BACKLOG, &["customer", "other"]);
        // With `max_deliveries`, a read does not count as an attempt.
        redis.exec(&["XREADGROUP", "GROUP", "g", "former", "STREAMS", "orders:0", ">"]);
        redis.exec(&["XDEL", "orders:0", &deleted]);

        let sent_bytes = || redis.info("stats").unwrap()["total_net_output_bytes"].parse::<usize>().unwrap();
        let sent_before = sent_bytes();
        let blocker = Blocker::default();
        let builder =
            consumer_builder(&daemon, &redis, &log, "a").key_field("customer").max_deliveries(1_000);
        let _consumer = builder.read_ahead(8).start(blocker.handler()).await.unwrap();
        blocker.handled.wait_for_messages(11).await;
        assert!(sent_bytes() - sent_before < 200 * payload.len());

        blocker.unblock();
        wait_until_acked(&redis, 1).await;
        assert!(blocker.handled.numbers()[11..].iter().copied().eq(0..BACKLOG));
    }
}
