//! With `handoff_wait`, a shard moves while its long jobs go on (protocol: "Retained keys").
//!
//! Each test has one shard. Its first message is a job of the key `job`, which the consumer `a` retains.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use rsc_client::consumer::{Consumer, ConsumerBuilder, Delivery, Message, Order, Permanent, Receiver};
use rsc_protocol::retained::RetainedKeys;
use rsc_testkit::{Daemon, DaemonBuilder, Proxy, RedisServer, wait_until};
use serde_json::json;
use tokio::sync::Semaphore;

use crate::support::{
    EventLog, add_keyed, add_message, consumer_builder, gated_handler, ms, number, pending_entries,
    recording_handler, setup_with, short_lease, wait_for_heartbeats, wait_until_acked,
};

const FENCE: &str = "orders:fence:{orders:0}";
const HOUR: Duration = Duration::from_hours(1);

struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
    log: EventLog,
}

impl Fixture {
    async fn new(configure: impl FnOnce(DaemonBuilder) -> DaemonBuilder) -> Self {
        let (redis, daemon, _stream, log) = setup_with(1, configure).await;
        Fixture { redis, daemon, log }
    }

    fn builder(&self, id: &str) -> ConsumerBuilder {
        consumer_builder(&self.daemon, &self.redis, &self.log, id).drain_timeout(HOUR)
    }

    fn retaining(&self) -> ConsumerBuilder {
        self.builder("a").handoff_wait(Duration::ZERO)
    }

    async fn add(&self, key: &str, number: u64) {
        let number = number.to_string();
        self.redis.command::<String>(&["XADD", "orders:0", "*", "rsc-key", key, "number", &number]).await;
    }

    /// Has `a` receive message 0 of `job`, followed by message 1, and stop. Returns once it has left.
    async fn retain_job(&self, a: ConsumerBuilder) -> (Receiver, Delivery) {
        add_keyed(&self.redis, ["job", "job"]).await;
        let receiver = a.subscribe().await.unwrap();
        let job = receiver.receive(1).await.unwrap().remove(0);
        receiver.consumer().begin_stop();
        wait_until("a has left", async || receiver.consumer().member_health().is_terminated).await;
        (receiver, job)
    }

    /// Starts a consumer, and returns once it has handled a new message of another key.
    async fn take_over(&self, next: ConsumerBuilder, number: u64) -> Consumer {
        let consumer = next.start(recording_handler(&self.log)).await.unwrap();
        self.add("other", number).await;
        self.wait_for(number).await;
        consumer
    }

    async fn wait_for(&self, number: u64) {
        wait_until(&format!("{number} is delivered"), async || self.log.numbers().contains(&number)).await;
    }

    fn records(&self) -> RetainedKeys {
        let json: Option<Vec<u8>> = self.redis.query(&["HGET", FENCE, "retained:g"]);
        RetainedKeys::decode(&json.unwrap_or_default(), b"", b"")
    }

    /// Waits until the only record has had this many new stamps.
    async fn wait_for_renewals(&self, count: usize) {
        for _ in 0..count {
            let before = self.records();
            wait_until("the record is renewed", async || self.records() != before).await;
        }
        assert_eq!(self.records().0.len(), 1);
    }

    async fn control(&self, action: &str, fields: serde_json::Value) -> serde_json::Value {
        let mut body = json!({"requestedBy": "test", "reason": "test"});
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.daemon.api().post(&format!("/coord/v1/streams/orders/groups/g/{action}"), &body).await.success()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_outlasts_its_member_and_two_more_handoffs() {
    let test = Fixture::new(short_lease).await;
    add_keyed(&test.redis, ["job", "job", "other"]).await;
    let gate = Arc::new(Semaphore::new(0));
    let a = test.retaining().start(gated_handler(&test.log, &gate)).await.unwrap();
    test.wait_for(0).await;
    let stopping = tokio::spawn(async move { a.stop().await });

    test.take_over(test.builder("b"), 3).await.stop().await;
    let _c = test.take_over(test.builder("c"), 4).await;
    // A message without a key waits for the job, and later ones wait for it.
    add_message(&test.redis, 0, 5).await;
    test.add("other", 6).await;
    // This takes longer than a lease.
    test.wait_for_renewals(12).await;
    assert_eq!(test.log.numbers(), [0, 2, 3, 4]);
    assert!(!stopping.is_finished());

    gate.add_permits(1);
    let report = stopping.await.unwrap();
    assert_eq!((report.drained, report.abandoned, report.unconfirmed), (vec![0], vec![], false));
    test.wait_for(6).await;
    assert_eq!(test.log.deliveries(), [0, 2, 3, 4, 1, 5, 6].map(|number| (number, 1)));
    wait_until_acked(&test.redis, 1).await;
    assert!(test.records().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_owner_continues_from_the_result() {
    type Settle = fn(Delivery);
    type Deliveries = &'static [(u64, u64)];
    let cases: [(Settle, Deliveries, u64); 3] = [
        (|job| job.fail("out of stock"), &[(0, 2), (1, 1)], 0),
        (|job| job.release(), &[(0, 1), (1, 1)], 0),
        (|job| job.fail(Permanent::new("invalid")), &[(1, 1)], 1),
    ];
    for (settle, expected, dead_letters) in cases {
        let test = Fixture::new(DaemonBuilder::long_lease).await;
        let configure = |builder: ConsumerBuilder| builder.max_retry_delay(ms(1_000));
        let (_a, job) = test.retain_job(configure(test.retaining())).await;
        let _b = test.take_over(configure(test.builder("b")), 2).await;
        settle(job);
        test.log.wait_for_messages(1 + expected.len()).await;
        wait_until_acked(&test.redis, 1).await;
        assert_eq!(test.log.deliveries()[1..], *expected);
        assert_eq!(test.redis.query::<u64>(&["XLEN", "orders:g:dlq"]), dead_letters);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_of_a_batch_continues_when_its_messages_have_a_result() {
    let test = Fixture::new(DaemonBuilder::long_lease).await;
    let a = test.retaining().subscribe().await.unwrap();
    add_keyed(&test.redis, ["job", "job", "job", "second"]).await;
    wait_until("all are read", async || pending_entries(&test.redis, 0).await.len() == 4).await;
    let mut batch = Vec::new();
    while batch.len() < 4 {
        batch.clear();
        batch = a.receive_in_order(4).await.unwrap();
        if batch.len() < 4 {
            batch.drain(..).for_each(Delivery::release);
        }
    }
    batch.sort_by_key(|delivery| number(delivery));
    a.consumer().begin_stop();
    test.add("second", 4).await;
    let _b = test.take_over(test.builder("b"), 5).await;

    let [first, second, third, other] = <[Delivery; 4]>::try_from(batch).unwrap();
    let finished = Message::clone(&other);
    first.ack().unwrap();
    second.fail("out of stock");
    other.ack().unwrap();
    test.wait_for(4).await;
    finished.lost().await;
    assert!(third.is_current() && !finished.is_current());
    assert_eq!(test.log.numbers(), [5, 4]);
    third.ack().unwrap();
    test.wait_for(2).await;
    assert_eq!(test.log.numbers(), [5, 4, 1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_consumer_cancels_its_job_and_retains_the_key_until_that_ends() {
    let test = Fixture::new(short_lease).await;
    let (a, job) = test.retain_job(test.retaining()).await;
    let _b = test.take_over(test.builder("b"), 2).await;
    drop(a);
    job.lost().await;
    // This takes longer than a lease.
    test.wait_for_renewals(12).await;
    assert_eq!(test.log.numbers(), [2]);
    drop(job);
    test.wait_for(1).await;
    assert_eq!(test.log.deliveries(), [(2, 1), (0, 2), (1, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_is_cancelled_before_its_record_can_expire() {
    let test = Fixture::new(short_lease).await;
    let proxy = Proxy::start(test.redis.port());
    let (a, job) = test.retain_job(test.retaining().redis(proxy.redis_url())).await;
    let _b = test.take_over(test.builder("b"), 2).await;
    proxy.set_partitioned(true);
    wait_until("the record is removed", async || test.records().is_empty()).await;
    assert!(!job.is_current() && job.lease_remaining().is_zero());
    job.lost().await;
    assert_eq!(a.consumer().stop().await.abandoned, [0]);
    test.wait_for(1).await;
    assert_eq!(test.log.deliveries(), [(2, 1), (0, 2), (1, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_record_cancels_the_job_and_prevents_its_acknowledgement() {
    for is_noticed in [true, false] {
        let test = Fixture::new(short_lease).await;
        let (a, job) = test.retain_job(test.retaining()).await;
        test.redis.exec(&["HDEL", FENCE, "retained:g"]);
        if is_noticed {
            job.lost().await;
        }
        let _ = job.ack();
        assert_eq!(a.consumer().stop().await.abandoned, [0]);
        assert_eq!(pending_entries(&test.redis, 0).await[0].2, 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeouts_cancel_a_retained_handler_and_free_its_key_at_once() {
    type Limit = fn(ConsumerBuilder, Duration) -> ConsumerBuilder;
    for limit in [ConsumerBuilder::drain_timeout as Limit, ConsumerBuilder::handler_timeout] {
        let test = Fixture::new(DaemonBuilder::long_lease).await;
        add_keyed(&test.redis, ["job"]).await;
        let never = Arc::new(Semaphore::new(0));
        let a = limit(test.retaining(), ms(1_500)).start(gated_handler(&test.log, &never)).await.unwrap();
        test.wait_for(0).await;
        a.begin_stop();
        wait_until("the key is retained", async || !test.records().is_empty()).await;
        a.stop().await;
        assert!(test.records().is_empty());
        let (_, name, count) = pending_entries(&test.redis, 0).await.remove(0);
        assert!(name.contains(":waiting") && count == 1, "{name} {count}");
    }
}

/// A record can be lost while its handler hangs, but its own consumer knows better.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_that_returns_runs_other_keys_but_not_that_of_a_hanging_handler() {
    let test = Fixture::new(short_lease).await;
    add_keyed(&test.redis, ["job", "job"]).await;
    let a = test.retaining().handler_timeout(ms(1_000)).command_timeout(ms(500)).subscribe().await.unwrap();
    let job = a.receive(1).await.unwrap().remove(0);
    test.control("pause", json!({})).await;
    wait_until("the key is retained", async || !test.records().is_empty()).await;
    test.control("resume", json!({})).await;
    job.lost().await;
    // This takes longer than a lease.
    test.wait_for_renewals(12).await;
    test.redis.exec(&["HDEL", FENCE, "retained:g"]);
    wait_for_heartbeats(a.consumer(), 1).await;

    test.add("other", 2).await;
    let others = a.receive(10).await.unwrap();
    assert_eq!(others.iter().map(|delivery| number(delivery)).collect::<Vec<_>>(), [2]);
    drop(job);
    assert_eq!(number(&a.receive(1).await.unwrap()[0]), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_that_returns_while_the_record_is_on_its_way_starts_afresh() {
    let test = Fixture::new(DaemonBuilder::long_lease).await;
    let proxy = Proxy::start(test.redis.port());
    add_keyed(&test.redis, ["job", "job"]).await;
    let a = test.retaining().redis(proxy.redis_url()).command_timeout(HOUR).subscribe().await.unwrap();
    let job = a.receive(1).await.unwrap().remove(0);
    let mut store = proxy.delay_next("leaseMs");
    test.control("pause", json!({})).await;
    store.reached().await;
    test.control("resume", json!({})).await;
    wait_until("the shard is back", async || a.consumer().owned_shards() == [0]).await;
    job.ack().unwrap();
    store.release();

    assert_eq!(number(&a.receive(1).await.unwrap()[0]), 1);
    assert_eq!(test.log.shard_events(), ["+0", "-0", "+0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_waits_for_a_job_that_runs_in_shard_order() {
    for order in [Order::Key, Order::Shard] {
        let test = Fixture::new(short_lease).await;
        match order {
            Order::Key => drop(add_message(&test.redis, 0, 0).await),
            Order::Shard => test.add("job", 0).await,
        }
        let a = test.retaining().order(order).subscribe().await.unwrap();
        let job = a.receive(1).await.unwrap().remove(0);
        a.consumer().begin_stop();
        wait_for_heartbeats(a.consumer(), 2).await;
        assert_eq!(test.log.shard_events(), ["+0"]);
        job.ack().unwrap();
        assert_eq!(a.consumer().stop().await.drained, [0]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_owner_that_orders_by_shard_waits_with_all_keys() {
    let test = Fixture::new(short_lease).await;
    let (_a, job) = test.retain_job(test.retaining()).await;
    test.add("other", 2).await;
    let b = test.builder("b").order(Order::Shard).start(recording_handler(&test.log)).await.unwrap();
    wait_until("b has read", async || b.health().await.shards.iter().any(|shard| shard.parked > 0)).await;
    job.fail("out of stock");
    test.wait_for(2).await;
    assert_eq!(test.log.numbers(), [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_is_repeated_in_order_if_redis_loses_the_result() {
    let test = Fixture::new(DaemonBuilder::long_lease).await;
    let (_a, job) = test.retain_job(test.retaining()).await;
    let b = test.builder("b").subscribe().await.unwrap();
    wait_until("b has claimed", async || {
        b.consumer().health().await.shards.iter().any(|shard| shard.parked > 0)
    })
    .await;
    let job_id = job.entry_id().to_owned();
    let owner: String = test.redis.query(&["HGET", FENCE, "owner:g"]);
    job.ack().unwrap();
    let next = b.receive(1).await.unwrap().remove(0);

    let lose = "redis.call('XCLAIM', KEYS[1], 'g', 'a', 0, ARGV[1], 'FORCE', 'JUSTID')
                redis.call('HSET', KEYS[2], 'owner:g', ARGV[2])";
    test.redis.exec(&["EVAL", lose, "2", "orders:0", FENCE, &job_id, &owner]);
    next.ack().unwrap();
    for expected in [0, 1] {
        let repeated = b.receive(1).await.unwrap().remove(0);
        assert_eq!(number(&repeated), expected);
        repeated.ack().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_while_redis_is_full_and_without_hdel() {
    let test = Fixture::new(DaemonBuilder::long_lease).await;
    add_keyed(&test.redis, ["job", "job", "other"]).await;
    // The documented user of a consumer lacks that command.
    test.redis.exec(&["ACL", "SETUSER", "consumer", "on", ">secret", "~*", "+@all", "-hdel"]);
    let url = format!("redis://consumer:secret@127.0.0.1:{}", test.redis.port());
    let a = test.retaining().redis(url.clone()).subscribe().await.unwrap();
    let job = a.receive(1).await.unwrap().remove(0);
    let _b = test.builder("b").redis(url).start(recording_handler(&test.log)).await.unwrap();
    test.redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    a.consumer().begin_stop();
    wait_until("the key is retained", async || !test.records().is_empty()).await;
    job.ack().unwrap();
    wait_until("the record is removed", async || test.records().is_empty()).await;
    test.redis.exec(&["CONFIG", "SET", "maxmemory", "0"]);
    test.wait_for(1).await;
    assert!(!test.log.numbers().contains(&0));
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn polls_renewals_and_results_do_not_rewrite_the_keys() {
        const KEYS: usize = 2_000;
        let test = Fixture::new(short_lease).await;
        let script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'rsc-key', i, 'number', i) end";
        test.redis.exec(&["EVAL", script, "1", "orders:0", &KEYS.to_string()]);
        let a = test.retaining().subscribe().await.unwrap();
        let mut jobs = Vec::new();
        while jobs.len() < KEYS {
            jobs.extend(a.receive(KEYS).await.unwrap());
        }
        a.consumer().begin_stop();
        let _b = test.take_over(test.builder("b"), 0).await;

        let monitor = redis::Client::open(test.redis.url()).unwrap().get_async_monitor().await.unwrap();
        let mut commands = monitor.into_on_message::<String>();
        test.wait_for_renewals(2).await;
        jobs.pop().unwrap().ack().unwrap();
        test.wait_for_renewals(2).await;
        test.redis.exec(&["ECHO", "done"]);
        while let Some(command) = commands.next().await.filter(|command| !command.contains("\"ECHO\"")) {
            let is_rewrite = command.contains("lua] \"HSET\"")
                && command.contains("\"retained")
                && command.len() > KEYS / 2;
            assert!(!is_rewrite, "{command}");
        }
    }
}
