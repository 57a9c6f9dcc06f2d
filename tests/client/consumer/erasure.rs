//! An operator erases keys while a consumer has their messages.

use std::sync::Arc;
use std::time::Duration;

use rsc_client::consumer::Consumer;
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_testkit::{Cli, CommandOutput, Daemon, RedisCluster, RedisServer, Stream, wait_until};
use tokio::sync::Semaphore;

use crate::support::{
    EventLog, add_keyed, consumer_builder, failing_handler, gated_handler, setup, wait_until_acked,
};

const HOUR: Duration = Duration::from_hours(1);
const MAILBOX: &str = "orders:{orders:0}:g:mailbox";

async fn erase(daemon: &Daemon, selection: &str) -> CommandOutput {
    let command = format!("erase orders {selection} --reason test");
    Cli::for_daemon(daemon).run(&Vec::from_iter(command.split(' '))).await
}

fn mailbox(redis: &RedisServer) -> String {
    redis.query::<Vec<String>>(&["HVALS", MAILBOX]).concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_key_loses_its_backlog_without_another_call_and_goes_on() {
    let (redis, daemon, _stream, log) = setup(1).await;
    // The backlog is longer than a page of the search.
    add_keyed(&redis, ["secret"; 600].into_iter().chain(["other"])).await;
    let builder = consumer_builder(&daemon, &redis, &EventLog::default(), "a");
    let _consumer =
        builder.retry_delay(HOUR).max_retry_delay(HOUR).start(failing_handler(&log, 0)).await.unwrap();
    log.wait_for_messages(2).await;
    wait_until("the key is reported", async || mailbox(&redis).contains("secret")).await;

    let run = erase(&daemon, "--key secret").await.expect_success();
    assert!(run.stdout.contains("erased 600 messages and 0 dead letters"), "{run:?}");
    let mailbox = mailbox(&redis);
    assert!(!mailbox.contains("secret") && !mailbox.contains("discard"), "{mailbox}");

    redis.exec(&["XADD", "orders:0", "*", "rsc-key", "secret", "number", "1000"]);
    log.wait_for_messages(3).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers(), [0, 600, 1_000]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_consumer_leaves_no_key_or_error_in_its_report() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["secret", "other"]).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(HOUR).max_retry_delay(HOUR);
    let handler = async |message: rsc_client::consumer::Message| {
        Err::<(), _>(format!("no account for {}", String::from_utf8_lossy(message.key().unwrap())))
    };
    let consumer = builder.start(handler).await.unwrap();
    let errors = ["no account for secret", "no account for other"];
    wait_until("both are reported", async || errors.iter().all(|error| mailbox(&redis).contains(error)))
        .await;
    consumer.stop().await;

    erase(&daemon, "--key secret").await.expect_success();
    let mailbox = mailbox(&redis);
    assert!(!mailbox.contains("secret") && mailbox.contains(errors[1]), "{mailbox}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_call_is_named_and_prevents_success() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["secret"; 3]).await;
    let gate = Arc::new(Semaphore::new(0));
    let builder = consumer_builder(&daemon, &redis, &EventLog::default(), "a");
    let _consumer = builder.start(gated_handler(&log, &gate)).await.unwrap();
    wait_until("the call is reported", async || mailbox(&redis).contains("RUNNING")).await;

    let run = erase(&daemon, "--key secret").await;
    let cause = format!("message {}@0: a call is still running in member \"a\"", ids[0]);
    assert!(run.code == 1 && run.stdout.contains(&cause) && run.stderr.contains("incomplete"), "{run:?}");
    let audit = daemon.api().get("/coord/v1/monitoring/audit").await.success();
    assert_eq!(audit["entries"][0]["entry"]["outcome"], "INCOMPLETE");

    gate.add_permits(3);
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers(), [0], "the rest of the backlog stays discarded");
    erase(&daemon, "--key secret").await.expect_success();
    assert_eq!(redis.query::<u64>(&["XLEN", "orders:0"]), 0);
}

/// The consumer knows no key, so the pending messages leave through the dead letters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erases_by_a_field_on_a_cluster() {
    let cluster = RedisCluster::start();
    let urls = cluster.urls()[..2].to_vec();
    let daemon = Daemon::builder(&["--redis-mode", "cluster"]).set("redis", "urls", &urls.join(","));
    let daemon = daemon.long_lease().start();
    let _stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    for (customer, number) in [("7", "0"), ("7", "1"), ("8", "2")] {
        let command = ["XADD", "orders:1", "*", "customer", customer, "number", number];
        let _: String = cluster.command_for("orders:1", &command);
    }
    let redis = ConnectionSettings { mode: RedisMode::Cluster, urls, ..ConnectionSettings::new("") };
    let builder = Consumer::builder().coordinator(daemon.url()).redis(redis).stream("orders").group("g");
    let log = EventLog::default();
    let _consumer =
        builder.retry_delay(HOUR).max_retry_delay(HOUR).start(failing_handler(&log, 0)).await.unwrap();
    log.wait_for_messages(1).await;

    erase(&daemon, "--key 7 --key-field customer").await.expect_success();
    log.wait_for_messages(2).await;
    assert_eq!(log.numbers(), [0, 2]);
    let lengths = ["orders:1", "orders:g:dlq"].map(|key| cluster.command_for::<u64>(key, &["XLEN", key]));
    assert_eq!(lengths, [1, 0]);
}
