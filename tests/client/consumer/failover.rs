//! Failovers that lose a consumer's writes, and `redis.wait-replicas`, which prevents that.

use std::sync::Arc;

use rsc_client::consumer::{AckMode, Consumer, ConsumerBuilder, Message, Permanent};
use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, wait_until};
use tokio::sync::Semaphore;

use crate::support::{
    EventLog, add_message, add_messages, consumer_builder, gated_handler, ms, pending_entries,
    recording_handler, wait_until_acked,
};

/// A primary with one replica. Only the consumer goes through the proxy.
struct Fixture {
    primary: RedisServer,
    replica: RedisServer,
    proxy: Proxy,
    daemon: Daemon,
    log: EventLog,
    gate: Arc<Semaphore>,
}

impl Fixture {
    async fn new(wait_replicas: u32) -> Self {
        let primary = RedisServer::start();
        let replica = primary.start_replica();
        let daemon = Daemon::redis(&primary).long_lease().set("redis", "command-timeout", "3s");
        let daemon = daemon.set("redis", "wait-replicas", &wait_replicas.to_string()).start();
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        let proxy = Proxy::start(primary.port());
        Fixture {
            primary,
            replica,
            proxy,
            daemon,
            log: EventLog::default(),
            gate: Arc::new(Semaphore::new(0)),
        }
    }

    /// Uses `XACKDEL` where the server has it.
    fn builder(&self) -> ConsumerBuilder {
        let builder = consumer_builder(&self.daemon, &self.primary, &self.log, "a");
        builder.redis(self.proxy.redis_url()).ack_mode(AckMode::Auto).command_timeout(ms(2_000))
    }

    async fn start_gated(&self) -> Consumer {
        self.builder().start(gated_handler(&self.log, &self.gate)).await.unwrap()
    }

    /// Promotes the replica with everything so far. The consumer stays on the old primary.
    fn promote_replica(&self) {
        self.primary.write_replicated(&["INCR", "marker"], 1);
        self.replica.exec(&["REPLICAOF", "NO", "ONE"]);
    }

    async fn wait_for_pending(&self, count: usize) {
        let has_count = async || pending_entries(&self.primary, 0).await.len() == count;
        wait_until(&format!("{count} messages are pending"), has_count).await;
    }

    async fn wait_for_calls(&self, command: &str, count: u64) {
        let before = self.primary.call_count(command);
        wait_until("the consumer retries", async || self.primary.call_count(command) >= before + count).await;
    }
}

async fn wait_for_health(consumer: &Consumer, text: &str) {
    wait_until(&format!("health says {text}"), async || consumer.health().await.to_string().contains(text))
        .await;
}

/// Message 2 is running during the failover, and 3 and 4 are buffered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeats_lost_acknowledgements_in_order_before_reading_on() {
    let fixture = Fixture::new(0).await;
    add_messages(&fixture.primary, 1, 0..5).await;
    let consumer = fixture.start_gated().await;
    fixture.wait_for_pending(5).await;
    fixture.promote_replica();
    fixture.gate.add_permits(2);
    fixture.log.wait_for_messages(3).await;
    fixture.wait_for_pending(3).await;
    wait_until("the acknowledgements are confirmed", async || {
        consumer.health().await.shards[0].in_flight == 3
    })
    .await;

    add_message(&fixture.replica, 0, 5).await;
    fixture.proxy.set_upstream(Some(fixture.replica.port()));
    wait_until("the consumer has started over", async || consumer.health().await.shards[0].in_flight == 6)
        .await;
    fixture.gate.add_permits(10);
    fixture.log.wait_for_messages(9).await;
    wait_until_acked(&fixture.replica, 1).await;
    assert_eq!(fixture.log.numbers(), [0, 1, 2, 0, 1, 2, 3, 4, 5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_a_message_only_after_its_read_is_confirmed() {
    let fixture = Fixture::new(1).await;
    let consumer = fixture.builder().start(recording_handler(&fixture.log)).await.unwrap();
    add_message(&fixture.primary, 0, 0).await;
    fixture.log.wait_for_messages(1).await;
    fixture.replica.pause();
    add_message(&fixture.primary, 0, 1).await;
    wait_for_health(&consumer, "redis.wait-replicas").await;
    // A new connection has no earlier write that would keep its `WAIT` from succeeding.
    fixture.proxy.set_upstream(Some(fixture.primary.port()));
    fixture.wait_for_calls("xclaim", 2).await;
    assert_eq!(fixture.log.numbers(), [0]);

    fixture.replica.resume();
    fixture.log.wait_for_messages(2).await;
    wait_until("the consumer is healthy", async || consumer.health().await.is_ok()).await;
    assert_eq!(fixture.log.numbers(), [0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeats_an_unconfirmed_acknowledgement_on_the_new_primary() {
    let fixture = Fixture::new(1).await;
    let consumer = fixture.start_gated().await;
    add_message(&fixture.primary, 0, 0).await;
    fixture.log.wait_for_messages(1).await;
    fixture.replica.pause();
    fixture.gate.add_permits(10);
    fixture.wait_for_pending(0).await;
    // The repeated acknowledgement finds nothing pending, on a connection that has written nothing.
    fixture.proxy.set_upstream(Some(fixture.primary.port()));
    fixture
        .wait_for_calls(if fixture.primary.has_command("XACKDEL").await { "xackdel" } else { "xack" }, 3)
        .await;
    assert_eq!(consumer.health().await.shards[0].in_flight, 1);

    fixture.primary.kill();
    fixture.replica.resume();
    fixture.replica.exec(&["REPLICAOF", "NO", "ONE"]);
    let _second_replica = fixture.replica.start_replica();
    add_message(&fixture.replica, 0, 1).await;
    fixture.proxy.set_upstream(Some(fixture.replica.port()));
    fixture.log.wait_for_messages(2).await;
    wait_until_acked(&fixture.replica, 1).await;
    assert_eq!(fixture.log.numbers(), [0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledges_only_after_the_dead_letter_is_confirmed() {
    let fixture = Fixture::new(1).await;
    let gated = gated_handler(&fixture.log, &fixture.gate);
    let handler = move |message: Message| {
        let handled = gated(message);
        async move { handled.await.and(Err::<(), _>(Permanent::new("invalid").into())) }
    };
    let _consumer = fixture.builder().start(handler).await.unwrap();
    add_message(&fixture.primary, 0, 0).await;
    fixture.log.wait_for_messages(1).await;
    fixture.replica.pause();
    fixture.gate.add_permits(1);
    fixture.wait_for_calls("xclaim", 3).await;
    assert_eq!(pending_entries(&fixture.primary, 0).await.len(), 1);
    assert!(fixture.primary.query::<u64>(&["XLEN", "orders:g:dlq"]) <= 1, "copies must not pile up");

    fixture.replica.resume();
    wait_until_acked(&fixture.primary, 1).await;
    assert!(fixture.replica.exists("orders:g:dlq"));
    assert_eq!(fixture.log.numbers(), [0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeats_a_takeover_while_redis_is_full() {
    let fixture = Fixture::new(0).await;
    add_message(&fixture.primary, 0, 0).await;
    fixture.primary.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    // The first call of the script only finds the previous owner.
    fixture.proxy.delay_next("NOFENCE").release();
    let mut takeover = fixture.proxy.delay_next("NOFENCE");
    let _consumer = fixture.builder().start(recording_handler(&fixture.log)).await.unwrap();
    takeover.reached().await;
    fixture.proxy.disconnect_on_next_reply();
    takeover.release();
    fixture.log.wait_for_messages(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_nothing_without_wait() {
    let fixture = Fixture::new(1).await;
    fixture.primary.exec(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-wait"]);
    add_message(&fixture.primary, 0, 0).await;
    let url = format!("redis://app:secret@127.0.0.1:{}", fixture.primary.port());
    let builder = consumer_builder(&fixture.daemon, &fixture.primary, &fixture.log, "a").redis(url);
    let consumer = builder.start(recording_handler(&fixture.log)).await.unwrap();
    wait_for_health(&consumer, "may not run WAIT").await;
    assert_eq!(pending_entries(&fixture.primary, 0).await, []);

    fixture.primary.exec(&["ACL", "SETUSER", "app", "+wait"]);
    fixture.log.wait_for_messages(1).await;
}
