//! A backlog fills Redis.

use std::time::Duration;

use rsc_client::consumer::{Consumer, Message};
use rsc_client::producer::Producer;
use rsc_testkit::{Cli, Daemon, RedisServer, Stream, wait_until};

use crate::support::{add_keyed, consumer_builder, failing_handler, recording_handler, setup, setup_with};

const HOUR: Duration = Duration::from_hours(1);
const BACKLOG: u64 = 4_000;

fn used_memory(redis: &RedisServer) -> u64 {
    let info: String = redis.query(&["INFO", "memory"]);
    info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
}

/// Fills Redis with the backlog of `acme`, which follows the failing message of another key.
async fn fill() -> (RedisServer, Daemon, Consumer) {
    let (redis, daemon, _stream, log) =
        setup_with(1, |daemon| daemon.long_lease().set("lag", "sample-interval", "200ms")).await;
    add_keyed(&redis, ["other"]).await;
    let script = "for i = 1, ARGV[1] do
        redis.call('XADD', KEYS[1], '*', 'rsc-key', 'acme', 'number', 0, 'data', string.rep('x', 8000))
        end";
    redis.exec(&["EVAL", script, "1", "orders:0", &BACKLOG.to_string()]);
    redis.exec(&["CONFIG", "SET", "maxmemory", &(used_memory(&redis) * 9 / 10).to_string()]);
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(HOUR).max_retry_delay(HOUR);
    let consumer = builder.start(failing_handler(&log, 0)).await.unwrap();
    let cli = Cli::for_daemon(&daemon);
    let is_named = async || cli.run(&["health"]).await.stdout.contains("key: \"acme\"");
    wait_until("health names the key", is_named).await;
    (redis, daemon, consumer)
}

async fn skip_backlog(daemon: &Daemon, flags: &[&str]) {
    let command = [&["skip", "orders", "g", "--key", "acme", "--backlog", "--reason", "r"], flags].concat();
    let run = Cli::for_daemon(daemon).run(&command).await;
    assert_eq!(run.code, 0, "{run:?}");
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn copies_of_a_backlog_take_the_room_of_their_originals() {
        let (redis, daemon, _consumer) = fill().await;
        let plan = ["skip", "orders", "g", "--key", "acme", "--backlog", "--dry-run"];
        let run = Cli::for_daemon(&daemon).run(&plan).await;
        assert!(run.stderr.contains("Redis is full"), "{run:?}");

        let limit = used_memory(&redis) + (16 << 20);
        let copy = wait_until("all messages are dead letters", async || {
            assert!(used_memory(&redis) < limit);
            redis.query::<u64>(&["XLEN", "orders:g:dlq"]) == BACKLOG
        });
        tokio::join!(skip_backlog(&daemon, &[]), copy);
    }

    /// Follows the runbook's section "A handler publishes".
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn pipeline_finishes_with_less_new_memory_than_its_backlog_takes() {
        let (redis, daemon, _stream, log) = setup(1).await;
        let cli = Cli::for_daemon(&daemon);
        Stream::create(&daemon.api(), "invoices", 1, &["g"]).await;
        let last_stage = consumer_builder(&daemon, &redis, &log, "b").stream("invoices");
        let _last_stage = last_stage.start(recording_handler(&log)).await.unwrap();
        let producer = Producer::builder().coordinator(daemon.url()).redis(redis.url()).stream("invoices");
        let producer = producer.start().await.unwrap();
        let script = "for i = 1, 400 do
            redis.call('XADD', KEYS[1], '*', 'rsc-key', i % 10, 'data', string.rep('x', 50000))
            end";
        redis.exec(&["EVAL", script, "1", "orders:0"]);
        let full = used_memory(&redis) * 9 / 10;
        redis.exec(&["CONFIG", "SET", "maxmemory", &full.to_string()]);
        let forward = move |message: Message| {
            let producer = producer.clone();
            async move { producer.publish("key", &message.text("data").unwrap()).await.map(drop) }
        };
        let first_stage =
            consumer_builder(&daemon, &redis, &log, "a").max_retry_delay(Duration::from_secs(1));
        let _first_stage = first_stage.start(forward).await.unwrap();
        wait_until("the handler fails, and health has the advice", async || {
            cli.run(&["pending", "orders", "g"]).await.stdout.contains("FAILING")
                && cli.run(&["health"]).await.stdout.contains("publishes")
        })
        .await;

        cli.run(&["pause", "orders", "g"]).await.expect_success();
        assert!(log.numbers().is_empty());
        redis.exec(&["CONFIG", "SET", "maxmemory", &(used_memory(&redis) * 3 / 2).to_string()]);
        cli.run(&["resume", "orders", "g"]).await.expect_success();
        log.wait_for_messages(400).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn key_is_not_blamed_if_its_stream_is_a_small_part_of_the_memory() {
        let (redis, daemon, _consumer) = fill().await;
        redis.exec(&["CONFIG", "SET", "maxmemory", "0"]);
        redis.exec(&["SETRANGE", "cache", "400000000", "x"]);
        redis.exec(&["CONFIG", "SET", "maxmemory", &used_memory(&redis).to_string()]);
        let cli = Cli::for_daemon(&daemon);
        wait_until("health names the group without the key", async || {
            let health = cli.run(&["health"]).await.stdout;
            health.contains("group \"g\" has about") && !health.contains("acme")
        })
        .await;
    }
}
