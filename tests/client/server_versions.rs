//! Optional commands and ACL permissions across Redis and Valkey versions.
//!
//! `scripts/test servers` repeats these tests on each supported server.

use rsc_client::consumer::{AckMode, Consumer};
use rsc_client::producer::Producer;
use rsc_protocol::keys::mailbox_key;
use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};

use crate::support::{
    EventLog, add_message, consumer_builder, failing_handler, ms, pending_entries, recording_handler,
    wait_for_heartbeats, wait_until_acked,
};

const MAILBOX: &str = "orders:{orders:0}:g:mailbox";

/// A one-shard stream. The coordinator uses a separate Redis, so all commands are the client's.
struct Fixture {
    redis: RedisServer,
    _coordinator_redis: RedisServer,
    daemon: Daemon,
    log: EventLog,
}

impl Fixture {
    async fn new() -> Fixture {
        let (redis, coordinator_redis) = (RedisServer::start(), RedisServer::start());
        let daemon = Daemon::redis(&coordinator_redis).lease(6_000, 20_000).start();
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        redis.command::<()>(&["XGROUP", "CREATE", "orders:0", "g", "0", "MKSTREAM"]).await;
        Fixture { redis, _coordinator_redis: coordinator_redis, daemon, log: EventLog::default() }
    }

    async fn length(&self) -> u64 {
        self.redis.command(&["XLEN", "orders:0"]).await
    }

    /// Creates or replaces an ACL user and returns its URL.
    async fn user(&self, permissions: &str) -> String {
        let expected: Vec<&str> = permissions.split_whitespace().collect();
        self.redis
            .command::<()>(&[&["ACL", "SETUSER", "app", "reset", "on", ">pw"], &expected[..]].concat())
            .await;
        format!("redis://app:pw@127.0.0.1:{}", self.redis.port())
    }

    /// Returns the entries of `ACL LOG`.
    async fn denied(&self) -> Vec<String> {
        let rows: Vec<Vec<redis::Value>> = self.redis.command(&["ACL", "LOG"]).await;
        rows.iter().map(|row| format!("{row:?}")).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_on_ack_only_if_asked_and_supported() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    let can = redis.has_command("XACKDEL").await;
    let builder = consumer_builder(&fixture.daemon, redis, log, "a").ack_mode(AckMode::Auto);
    let consumer = builder.start(recording_handler(log)).await.unwrap();
    for number in 0..10 {
        add_message(redis, 0, number).await;
    }
    log.wait_for_messages(10).await;
    wait_until_acked(redis, 1).await;
    assert_eq!(fixture.length().await, if can { 0 } else { 10 });
    consumer.stop().await;
    let result = consumer_builder(&fixture.daemon, redis, log, "b")
        .ack_mode(AckMode::XackDel)
        .start(recording_handler(log))
        .await;
    assert_eq!(result.is_ok(), can, "{:?}", result.err());
    if let Ok(consumer) = result {
        consumer.stop().await;
    }
    // The default never deletes.
    let consumer =
        consumer_builder(&fixture.daemon, redis, log, "c").start(recording_handler(log)).await.unwrap();
    add_message(redis, 0, 10).await;
    log.wait_for_messages(11).await;
    wait_until_acked(redis, 1).await;
    assert_eq!(fixture.length().await, if can { 1 } else { 11 });
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skips_deleted_pending_message() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    let first = add_message(redis, 0, 1).await;
    add_message(redis, 0, 2).await;
    let read = ["XREADGROUP", "GROUP", "g", "dead", "COUNT", "2", "STREAMS", "orders:0", ">"];
    let _: redis::Value = redis.command(&read).await;
    redis.command::<i64>(&["XDEL", "orders:0", &first]).await;
    let consumer =
        consumer_builder(&fixture.daemon, redis, log, "a").start(recording_handler(log)).await.unwrap();
    log.wait_for_messages(1).await;
    wait_until_acked(redis, 1).await;
    assert_eq!(log.numbers(), [2]);
    consumer.stop().await;
}

/// Returns the rules of a user in `users.acl`, one per item, with `XACKDEL` if Redis has it.
async fn shipped_rules(redis: &RedisServer, user: &str) -> Vec<String> {
    let users = include_str!("../../deploy/redis/users.acl");
    let line = users.lines().find(|line| line.starts_with(&format!("user {user} "))).unwrap();
    let rules = line.split_once("_PASSWORD ").unwrap().1;
    // Only a coordinator with a deployment ID makes clients use this selector.
    let rules = rules.strip_suffix(" (~redis-stream:coord:deployment +get)").unwrap();
    let mut rules: Vec<String> = rules.split(' ').map(|rule| rule.replace("<stream>", "orders")).collect();
    if !has_selectors(redis).await {
        rules = without_selectors(&rules);
    }
    if user == "consumer" && redis.has_command("XACKDEL").await {
        rules.push("+xackdel".to_owned());
    }
    rules
}

/// Redis 7 added both selectors and functions.
async fn has_selectors(redis: &RedisServer) -> bool {
    redis.has_command("FUNCTION").await
}

/// Grants the commands of the selectors on all of the user's keys.
fn without_selectors(rules: &[String]) -> Vec<String> {
    rules.iter().map(|rule| rule.trim_matches(['(', ')']).to_owned()).collect()
}

/// Returns each required command, and the rules without it.
fn without_each_command(rules: &[String]) -> Vec<(String, String)> {
    // The last two are required with `redis.wait-replicas`, which has tests of its own.
    let optional = [
        "client|setname",
        "client|info",
        "subscribe",
        "info",
        "cluster|slots",
        "cluster|nodes",
        "asking",
        "wait",
        "pexpire",
    ];
    let rules = without_selectors(rules);
    let commands = rules.iter().filter_map(|rule| rule.strip_prefix('+'));
    let without = |command: &str| {
        let others: Vec<&str> =
            rules.iter().map(String::as_str).filter(|rule| rule[1..] != *command).collect();
        (command.to_uppercase(), others.join(" "))
    };
    commands.filter(|command| !optional.contains(command)).map(without).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shipped_permissions_are_sufficient_for_a_consumer() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    let url = fixture.user(&shipped_rules(redis, "consumer").await.join(" ")).await;
    // Simulate a crashed consumer with two pending messages, one of them deleted.
    let deleted = add_message(redis, 0, 100).await;
    add_message(redis, 0, 0).await;
    let read = ["XREADGROUP", "GROUP", "g", "dead", "COUNT", "2", "STREAMS", "orders:0", ">"];
    let _: redis::Value = redis.command(&read).await;
    redis.command::<i64>(&["XDEL", "orders:0", &deleted]).await;
    redis.command::<()>(&["XGROUP", "CREATECONSUMER", "orders:0", "g", "unused"]).await;
    let consumer = consumer_builder(&fixture.daemon, redis, log, "a")
        .redis(&url)
        .max_retry_delay(ms(200))
        .max_deliveries(2)
        .start(failing_handler(log, 7))
        .await
        .unwrap();
    for number in 1..10 {
        add_message(redis, 0, number).await;
    }
    wait_until("the failing message is dead-lettered", async || {
        redis.command::<u64>(&["XLEN", "orders:g:dlq"]).await == 1
    })
    .await;
    wait_until_acked(redis, 1).await;
    wait_until("idle names are removed", async || {
        let names: Vec<std::collections::HashMap<String, redis::Value>> =
            redis.command(&["XINFO", "CONSUMERS", "orders:0", "g"]).await;
        names.len() == 1
    })
    .await;
    assert!(consumer.health().await.is_ok(), "{}", consumer.health().await);
    wait_for_heartbeats(&consumer, 1).await;
    consumer.stop().await;
    assert_eq!(fixture.denied().await, [""; 0]);
}

async fn wait_for_denial(consumer: &Consumer, expected: &str) {
    wait_until(&format!("health says {expected}"), async || {
        let health = consumer.health().await;
        !health.is_ok() && health.to_string().contains(expected) && consumer.owned_shards().is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_handles_nothing_until_it_has_every_command() {
    let fixture = Fixture::new().await;
    let redis = &fixture.redis;
    let rules = shipped_rules(redis, "consumer").await;
    let mut cases = without_each_command(&rules);
    cases.push(("orders:fence:".to_owned(), "~orders:0 ~*:mailbox ~orders:g:dlq +@all".to_owned()));
    cases.push((MAILBOX.to_owned(), "~orders:0 ~orders:fence:* ~orders:g:dlq +@all".to_owned()));
    cases.push(("orders:g:dlq".to_owned(), "~orders:0 ~orders:fence:* ~*:mailbox +@all".to_owned()));
    for (expected, restricted) in cases {
        let log = EventLog::default();
        add_message(redis, 0, 1).await;
        let builder = consumer_builder(&fixture.daemon, redis, &log, "a").max_deliveries(2);
        let builder = builder.ack_mode(AckMode::Auto).redis(fixture.user(&restricted).await);
        let consumer = builder.start(recording_handler(&log)).await.unwrap();
        wait_for_denial(&consumer, &format!(" {expected}")).await;
        assert_eq!(log.all(), [], "{expected}");
        fixture.user(&rules.join(" ")).await;
        log.wait_for_messages(1).await;
        wait_until_acked(redis, 1).await;
        consumer.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_releases_its_shards_while_a_command_is_revoked() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    let builder = consumer_builder(&fixture.daemon, redis, log, "a").redis(fixture.user("~* +@all").await);
    let consumer = builder.start(recording_handler(log)).await.unwrap();
    // The first two fail an acknowledgement, and the last is found by the periodic check.
    for (number, command) in [(10, "EVAL"), (20, "XACK"), (30, "XRANGE")] {
        add_message(redis, 0, number).await;
        wait_until("the consumer works", async || log.numbers().contains(&number)).await;
        wait_until_acked(redis, 1).await;
        fixture.user(&format!("~* +@all -{command}")).await;
        add_message(redis, 0, number + 1).await;
        wait_for_denial(&consumer, &format!("run {command} on")).await;
        if command != "XRANGE" && log.numbers().contains(&(number + 1)) {
            assert_eq!(pending_entries(redis, 0).await.len(), 1, "nothing is acknowledged unfenced");
        }
        fixture.user("~* +@all").await;
        wait_until("the consumer is healthy", async || consumer.health().await.is_ok()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_waits_for_a_damaged_fence_or_mailbox() {
    let damaged = [("orders:fence:{orders:0}", "a shard's ownership record"), (MAILBOX, "a group's mailbox")];
    for (key, purpose) in damaged {
        let fixture = Fixture::new().await;
        let (redis, log) = (&fixture.redis, &fixture.log);
        redis.exec(&["SET", key, "damaged"]);
        add_message(redis, 0, 1).await;
        let consumer =
            consumer_builder(&fixture.daemon, redis, log, "a").start(recording_handler(log)).await.unwrap();
        wait_until("health names the key", async || {
            consumer.health().await.to_string().contains(&format!("{key} is not {purpose}"))
        })
        .await;
        assert_eq!(log.numbers(), [0; 0]);
        redis.exec(&["DEL", key]);
        log.wait_for_messages(1).await;
    }
}

#[tokio::test]
async fn producer_can_neither_read_nor_write_a_mailbox() {
    let redis = RedisServer::start();
    let rules = shipped_rules(&redis, "producer").await.join(" ");
    // The second user has a pattern of streams, and the rules for Redis 6.2.
    for rules in [rules.clone(), rules.replace("~orders:", "~o*:").replace(['(', ')'], "")] {
        redis.exec(&Vec::from_iter(format!("ACL SETUSER app reset on >pw {rules}").split(' ')));
        let client = redis::Client::open(format!("redis://app:pw@127.0.0.1:{}", redis.port())).unwrap();
        let mut connection = client.get_connection().unwrap();
        let mut run = |command: &str| {
            let (name, arguments) = command.split_once(' ').unwrap();
            redis::cmd(name).arg(Vec::from_iter(arguments.split(' '))).exec(&mut connection)
        };
        for shard in [0, 10, 1_023] {
            run(&format!("XADD orders:{shard} * a b")).unwrap();
        }
        for stream in ["orders", "orders:1", "orders:fence", "orders:receipt"] {
            for group in ["g", "0", "fence", "receipt"] {
                let mailbox = mailbox_key(stream, 0, group);
                for command in [
                    format!("HMGET {mailbox} report"),
                    format!("HSET {mailbox} requests discard:99999999999999-0:YQ=="),
                    format!("SET {mailbox} damaged"),
                    format!("XADD {mailbox} * a b"),
                    format!("EVAL redis.call('HMGET',ARGV[1],'report') 0 {mailbox}"),
                ] {
                    let error = run(&command).expect_err(&command).to_string();
                    assert!(error.contains("access"), "{command}: {error}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producer_publishes_nothing_until_it_has_every_command() {
    let fixture = Fixture::new().await;
    let rules = shipped_rules(&fixture.redis, "producer").await;
    for (command, restricted) in without_each_command(&rules) {
        let builder = Producer::builder().coordinator(fixture.daemon.url()).stream("orders");
        let producer = builder.redis(fixture.user(&restricted).await).start().await.unwrap();
        let assert_denied = async || {
            let length = fixture.length().await;
            let error = producer.publish_fields("key", [("number", "1")]).await.unwrap_err();
            assert!(error.to_string().contains(&format!("run {command} on")), "{command}: {error}");
            assert!(!error.may_be_published() && !producer.health().can_route(), "{command}");
            assert_eq!(fixture.length().await, length, "{command}");
        };
        assert!(producer.health().permission_error.is_some(), "{command}");
        assert_denied().await;
        fixture.user(&rules.join(" ")).await;
        wait_until("the producer is healthy", async || producer.health().can_route()).await;
        producer.publish_fields("key", [("number", "1")]).await.unwrap();
        fixture.user(&restricted).await;
        // Few batches use these, so only the periodic check notices.
        if command == "EVAL" || command == "HSET" {
            wait_until("the producer is unhealthy", async || !producer.health().can_route()).await;
        }
        assert_denied().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_name_a_renamed_command() {
    let redis = RedisServer::start_without(&["XRANGE", "HMGET"]);
    let log = EventLog::default();
    let fixture = Fixture::new().await;
    let consumer = consumer_builder(&fixture.daemon, &redis, &log, "a").start(recording_handler(&log)).await;
    wait_for_denial(&consumer.unwrap(), "has no command XRANGE").await;
    let builder = Producer::builder().coordinator(fixture.daemon.url()).redis(redis.url()).stream("orders");
    let error = builder.start().await.unwrap().publish_fields("key", [("number", "1")]).await.unwrap_err();
    assert!(error.to_string().contains("has no command HMGET"), "{error}");
}
