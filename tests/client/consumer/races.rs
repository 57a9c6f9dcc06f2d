//! Delayed reads, and races between a query and the command based on it.

use std::sync::Arc;
use std::time::Duration;

use rsc_client::consumer::AckMode;
use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, wait_until};
use tokio::sync::Semaphore;

use crate::support::{
    EventLog, add_message, add_messages, consumer_builder, gated_handler, pending_entries, recording_handler,
    setup, setup_with, wait_until_acked,
};

/// Longer than any test.
const NEVER: Duration = Duration::from_mins(10);

async fn setup_with_proxy() -> (RedisServer, Daemon, Stream, EventLog, Proxy) {
    let (redis, daemon, stream, log) = setup(1).await;
    let proxy = Proxy::start(redis.port());
    (redis, daemon, stream, log, proxy)
}

/// Messages taken by the late read count as redeliveries. The messages after them do not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_previous_owners_late_read_in_order() {
    let (redis, daemon, _stream, log, _proxy) = setup_with_proxy().await;
    let gate = Arc::new(Semaphore::new(0));
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .max_retry_delay(NEVER)
        .read_ahead(1)
        .start(gated_handler(&log, &gate))
        .await
        .unwrap();
    let late = async || {
        let read = ["XREADGROUP", "GROUP", "g", "former", "COUNT", "2", "STREAMS", "orders:0", ">"];
        let _: redis::Value = redis.command(&read).await;
    };
    add_message(&redis, 0, 0).await;
    log.wait_for_messages(1).await;
    add_message(&redis, 0, 1).await;
    // The buffer is full with one message in the handler and one prefetched.
    wait_until("the second is prefetched", async || pending_entries(&redis, 0).await.len() == 2).await;
    add_messages(&redis, 1, 2..4).await;
    late().await;
    add_messages(&redis, 1, 4..6).await;
    gate.add_permits(4);
    log.wait_for_messages(5).await;
    // A late read is also detected when no newer message follows.
    wait_until("another is prefetched", async || pending_entries(&redis, 0).await.len() == 2).await;
    add_messages(&redis, 1, 6..8).await;
    late().await;
    gate.add_permits(10);
    log.wait_for_messages(8).await;
    assert_eq!(log.deliveries(), [(0, 1), (1, 1), (2, 2), (3, 2), (4, 1), (5, 1), (6, 2), (7, 2)]);
    wait_until("all messages are acknowledged", async || pending_entries(&redis, 0).await.is_empty()).await;
    consumer.stop().await;
}

/// Deleting a consumer name would discard its pending entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_idle_consumer_name_that_becomes_active() {
    // A name is removed once it has been idle for a lease.
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(6_000, 20_000)).await;
    let proxy = Proxy::start(redis.port());
    redis.command::<i64>(&["XGROUP", "CREATECONSUMER", "orders:0", "g", "old"]).await;
    add_messages(&redis, 1, 0..2).await;
    let gate = Arc::new(Semaphore::new(0));
    let mut removal = proxy.delay_next("DELCONSUMER");
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .redis(proxy.redis_url())
        .command_timeout(Duration::from_secs(20))
        .read_ahead(1)
        .start(gated_handler(&log, &gate))
        .await
        .unwrap();
    removal.reached().await;
    // The buffer is full, so the consumer cannot read the next message.
    wait_until("two messages are read", async || pending_entries(&redis, 0).await.len() == 2).await;
    let id = add_message(&redis, 0, 7).await;
    let _: redis::Value =
        redis.command(&["XREADGROUP", "GROUP", "g", "old", "COUNT", "1", "STREAMS", "orders:0", ">"]).await;
    assert_eq!(pending_entries(&redis, 0).await[2], (id, "old".to_owned(), 1));
    removal.release();
    // Acknowledgements follow the removal on the same connection.
    gate.add_permits(3);
    log.wait_for_messages(3).await;
    assert_eq!(log.numbers(), [0, 1, 7]);
    consumer.stop().await;
}

/// `XCLAIM` omits the message because another client acknowledged it, not because it was deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_treat_unclaimable_message_as_deleted() {
    let (redis, daemon, _stream, log, proxy) = setup_with_proxy().await;
    let id = add_message(&redis, 0, 1).await;
    let _: redis::Value =
        redis.command(&["XREADGROUP", "GROUP", "g", "dead", "COUNT", "1", "STREAMS", "orders:0", ">"]).await;
    let mut claim = proxy.delay_next("XCLAIM");
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .redis(proxy.redis_url())
        .ack_mode(AckMode::Xack)
        .command_timeout(NEVER)
        .start(recording_handler(&log))
        .await
        .unwrap();
    claim.reached().await;
    redis.command::<i64>(&["XACK", "orders:0", "g", &id]).await;
    // Only a deleted message is acknowledged outside a script. The reader would wait for that for ever.
    let _plain_ack = proxy.delay_next("*4\r\n$4\r\nXACK\r\n");
    claim.release();
    add_message(&redis, 0, 2).await;
    log.wait_for_messages(1).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers(), [2]);
    consumer.stop().await;
}
