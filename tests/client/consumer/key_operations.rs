//! An operator asks about one key, retries it, and skips its backlog.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rsc_client::consumer::{Consumer, ConsumerBuilder, Message};
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_protocol::hash::shard_of;
use rsc_protocol::key_operations::KeyStatus;
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::pending::KeyState;
use rsc_testkit::{Cli, Daemon, RedisCluster, RedisServer, Stream, wait_until};

use crate::support::{
    EventLog, add_keyed, add_with_distinct_keys, consumer_builder, ms, number, recording_handler, setup,
    wait_until_acked,
};

const HOUR: Duration = Duration::from_hours(1);
/// Messages with a lower number fail until the endpoint is fixed.
const HEALTHY: u64 = 1_000_000;

/// The service that the handlers call. It logs only the messages that succeed.
#[derive(Clone, Default)]
struct Endpoint {
    is_fixed: Arc<AtomicBool>,
    log: EventLog,
}

impl Endpoint {
    async fn start(&self, builder: ConsumerBuilder) -> Consumer {
        let Endpoint { is_fixed, log } = self.clone();
        let handler = move |message: Message| {
            let succeeds = number(&message) >= HEALTHY || is_fixed.load(Ordering::Relaxed);
            if succeeds {
                log.record_delivery(&message);
            }
            std::future::ready(if succeeds { Ok(()) } else { Err("endpoint is down") })
        };
        builder.retry_delay(HOUR).max_retry_delay(HOUR).start(handler).await.unwrap()
    }

    fn fix(&self) {
        self.is_fixed.store(true, Ordering::Relaxed);
    }
}

/// Waits until the key in `query` has this state and this number of waiting messages.
async fn wait_for_status(daemon: &Daemon, query: &str, state: KeyState, waiting: u64) -> KeyStatus {
    let path = format!("/coord/v1/monitoring/streams/orders/groups/g/pending?{query}");
    let mut last = None;
    wait_until(&format!("{query} is {state:?} with {waiting} messages"), async || {
        let status: &KeyStatus = last.insert(daemon.api().get(&path).await.parse());
        (status.state, status.waiting) == (state, Some(waiting))
    })
    .await;
    last.unwrap()
}

/// Runs `rsc`, which must succeed, and returns its output.
async fn rsc(daemon: &Daemon, command: &str) -> String {
    let run = Cli::for_daemon(daemon).run(&Vec::from_iter(command.split(' '))).await;
    assert_eq!(run.code, 0, "{command}: {run:?}");
    run.stdout
}

fn add(redis: &RedisServer, shard: u32, key: &str, number: u64) {
    redis.exec(&["XADD", &shard_key("orders", shard), "*", "rsc-key", key, "number", &number.to_string()]);
}

/// Returns the values of one field of the dead letters.
fn dead_letter_values(redis: &RedisServer, name: &str) -> Vec<String> {
    let letters: Vec<(String, Vec<(String, String)>)> = redis.query(&["XRANGE", "orders:g:dlq", "-", "+"]);
    let fields = letters.into_iter().flat_map(|(_, fields)| fields);
    fields.filter(|(found, _)| found == name).map(|(_, value)| value).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_shard_has_no_healthy_keys_and_its_requests_say_that_they_wait() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["failing", "job"]).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(HOUR).max_retry_delay(HOUR);
    let receiver = builder.drain_timeout(HOUR).subscribe().await.unwrap();
    receiver.receive(1).await.unwrap().remove(0).fail("endpoint is down");
    let _job = receiver.receive(1).await.unwrap();
    wait_for_status(&daemon, "key=failing", KeyState::Failing, 1).await;
    wait_for_status(&daemon, "key=idle", KeyState::Ok, 0).await;

    receiver.consumer().begin_stop();
    let is_unknown = async || rsc(&daemon, "pending orders g --key idle").await.contains("is being drained");
    wait_until("the status is unknown", is_unknown).await;
    for (command, warning) in [
        ("retry orders g --key failing", "wait for an owner"),
        ("retry orders g --key idle", "may be waiting all the same"),
        ("skip orders g --key idle", "may be waiting all the same"),
    ] {
        let run = Cli::for_daemon(&daemon).run(&Vec::from_iter(command.split(' '))).await;
        assert!(run.stderr.contains(warning), "{command}: {run:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backlog_skip_keeps_the_order_across_a_resize_and_spares_other_groups() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let stream = Stream::create(&daemon.api(), "orders", 2, &["g", "other"]).await;
    let endpoint = Endpoint::default();
    let _consumer = endpoint.start(consumer_builder(&daemon, &redis, &EventLog::default(), "a")).await;
    add(&redis, 1, "dead", 0);
    add(&redis, 1, "dead", 1);
    wait_for_status(&daemon, "key=dead", KeyState::Failing, 2).await;
    stream.scale(1).await;
    stream.wait_until_fenced().await;
    let epoch: String = redis.query(&["HGET", &fence_key("orders", 0), "epoch"]);
    redis.exec(&["XADD", "orders:0", "*", "rsc-key", "dead", "rsc-epoch", &epoch, "number", "2"]);
    let status = wait_for_status(&daemon, "key=dead", KeyState::Failing, 3).await;
    assert_eq!(status.shards[1].state, KeyState::Held);

    rsc(&daemon, "skip orders g --key dead --backlog").await;
    wait_until_acked(&redis, 2).await;
    assert_eq!(dead_letter_values(&redis, "number"), ["0", "1", "2"]);
    let log = EventLog::default();
    let other = consumer_builder(&daemon, &redis, &log, "b").group("other");
    let _other = other.start(recording_handler(&log)).await.unwrap();
    log.wait_for_messages(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discard_frees_a_full_redis() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let endpoint = Endpoint::default();
    let _consumer = endpoint.start(consumer_builder(&daemon, &redis, &log, "a")).await;
    // Another key's failing message is older, so the discarded ones cannot simply be trimmed.
    add(&redis, 0, "other", 0);
    let fill = "for i = 1, 4000 do redis.call('XADD', KEYS[1], '*', 'rsc-key', 'dead', 'number', i, \
                'data', string.rep('x', 5000)) end";
    redis.exec(&["EVAL", fill, "1", "orders:0"]);
    wait_for_status(&daemon, "key=dead", KeyState::Failing, 4_000).await;
    redis.exec(&["CONFIG", "SET", "maxmemory", "16mb"]);
    let publish = async || {
        let command = redis::cmd("XADD").arg(&["orders:0", "*", "number"]).arg(HEALTHY).to_owned();
        command.query_async::<String>(&mut redis.connection().await).await.is_ok()
    };
    assert!(!publish().await);

    rsc(&daemon, "skip orders g --key dead --backlog --discard --reason gone").await;
    let started = Instant::now();
    wait_until("publishing resumes", publish).await;
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    assert!(!redis.exists("orders:g:dlq"));
    wait_for_status(&daemon, "key=other", KeyState::Failing, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_a_long_key_that_comes_from_a_field() {
    let (redis, daemon, _stream, log) = setup(2).await;
    let [key, similar] = ["a", "b"].map(|end| format!("{}{end}", "x".repeat(300)));
    let shard = shard_key("orders", 1 - shard_of(key.as_bytes(), 2).unwrap());
    for (customer, number) in [(&key, "0"), (&similar, "1"), (&key, "2"), (&key, "3")] {
        redis.exec(&["XADD", &shard, "*", "customer", customer, "number", number]);
    }
    let builder = consumer_builder(&daemon, &redis, &log, "a").key_field("customer");
    let _consumer = Endpoint::default().start(builder).await;
    wait_for_status(&daemon, &format!("key={key}"), KeyState::Failing, 3).await;
    assert!(rsc(&daemon, &format!("retry orders g --key {key} --dry-run")).await.contains(": 1 message "));
    rsc(&daemon, &format!("skip orders g --key {key}")).await;
    rsc(&daemon, &format!("skip orders g --key {key} --backlog")).await;
    wait_for_status(&daemon, &format!("key={key}"), KeyState::Ok, 0).await;
    assert_eq!(dead_letter_values(&redis, "number"), ["0", "2", "3"]);
    assert_eq!(dead_letter_values(&redis, "rsc-field-key"), [key.as_str(); 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_with_a_binary_key_on_a_cluster() {
    let cluster = RedisCluster::start();
    let urls = cluster.urls()[..2].to_vec();
    let daemon = Daemon::builder(&["--redis-mode", "cluster"]).set("redis", "urls", &urls.join(","));
    let daemon = daemon.long_lease().start();
    let _stream = Stream::create(&daemon.api(), "orders", 4, &["g"]).await;
    let shard = shard_key("orders", shard_of(b"\xff ", 4).unwrap());
    let add = |number: &str| {
        let script = r"return redis.call('XADD', KEYS[1], '*', 'rsc-key', '\255 ', 'number', ARGV[1])";
        let _: String = cluster.command_for(&shard, &["EVAL", script, "1", &shard, number]);
    };
    add("0");
    add("1");
    let redis = ConnectionSettings { mode: RedisMode::Cluster, urls, ..ConnectionSettings::new("") };
    let endpoint = Endpoint::default();
    let builder = Consumer::builder().coordinator(daemon.url()).redis(redis).stream("orders").group("g");
    let _consumer = endpoint.start(builder).await;
    let query = "keyBase64=%2FyA%3D";
    wait_for_status(&daemon, query, KeyState::Failing, 2).await;
    rsc(&daemon, "skip orders g --key-base64 /yA= --backlog").await;
    add("2");
    wait_for_status(&daemon, query, KeyState::Failing, 1).await;
    endpoint.fix();
    rsc(&daemon, "retry orders g --key-base64 /yA=").await;
    endpoint.log.wait_for_messages(1).await;
    assert_eq!(endpoint.log.numbers(), [2]);
    assert!(rsc(&daemon, "dlq list orders g --key-base64 /yA=").await.starts_with("2 dead letters"));
    assert!(rsc(&daemon, "tail orders --key-base64 /yA=").await.contains("number=2"));
}

mod long {
    use super::*;

    /// The retries of one shard need several rounds.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_command_retries_five_thousand_keys() {
        let (redis, daemon, _stream, log) = setup(1).await;
        add_with_distinct_keys(&redis, 0..5_000).await;
        let endpoint = Endpoint::default();
        let _consumer = endpoint.start(consumer_builder(&daemon, &redis, &log, "a").concurrency(64)).await;
        wait_until("every key is listed", async || {
            // Dry runs count towards the rate limit for mutations.
            tokio::time::sleep(ms(500)).await;
            rsc(&daemon, "retry orders g --all --dry-run").await.contains(": 5000 messages")
        })
        .await;
        endpoint.fix();
        let output = rsc(&daemon, "retry orders g --error down").await;
        assert!(output.starts_with("5000 messages will be retried now"), "{output}");
        wait_until_acked(&redis, 1).await;
    }
}
