//! The retention of new streams, which yields to a shortage of memory.

use rsc_protocol::ErrorCode;
use rsc_testkit::{Daemon, RedisCluster, RedisServer, Stream, Tool, wait_until};
use serde_json::json;

use super::Fixture;

/// Appends `ARGV[1]` messages of 1,000 bytes, and lets every consumer group acknowledge them.
const PUBLISH_AND_ACKNOWLEDGE: &str = "
    for _ = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'body', string.rep('x', 1000)) end
    for _, group in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
        redis.call('XGROUP', 'SETID', KEYS[1], group[2], '$')
    end";

fn handle(redis: &RedisServer, key: &str, count: u32) {
    redis.exec(&["EVAL", PUBLISH_AND_ACKNOWLEDGE, "1", key, &count.to_string()]);
}

fn used_memory(redis: &RedisServer) -> u64 {
    redis.info("memory").unwrap()["used_memory"].parse().unwrap()
}

#[tokio::test]
async fn applies_to_new_streams_but_not_to_existing_keys() {
    let fixture = Fixture::new().await;
    let default = ["up to 24 hours", "70% of maxmemory"];
    fixture.expect("create new --dry-run", 0, &default).await;
    fixture.expect("create new --shards 1", 0, &default).await;
    fixture.expect("create other billing", 0, &default).await;
    fixture.expect("streams", 0, &["up to 1 day"]).await;
    fixture.fill("old:0", 3);
    fixture.expect("create old --shards 1", 0, &["is off", "rsc retention old --default"]).await;
    fixture.exec("XGROUP SETID old:0 old $");
    fixture.fill("new:0", 3);
    handle(&fixture.redis, "new:0", 1);
    wait_until("the messages outside the window are trimmed", async || fixture.length("new:0") == 1).await;
    assert_eq!(fixture.length("old:0"), 3);

    fixture.expect("retention old --default --reason r", 0, &default).await;
    wait_until("the existing key is trimmed", async || fixture.length("old:0") == 0).await;
    fixture.expect("create orders sms", 0, &["is off"]).await;
    let both = json!({"windowMs": 1, "default": true, "requestedBy": "t", "reason": "r"});
    let response = fixture.daemon.api().post("/coord/v1/streams/old/retention", &both).await;
    response.expect_error(ErrorCode::InvalidRequest);

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup").to_str().unwrap().to_owned();
    let tool = Tool::on(&fixture.redis);
    tool.run(&["backup", &file]).await.expect_success();
    fixture.exec("DEL redis-stream:coord:streams");
    tool.run(&["restore", &file]).await.expect_success();
    fixture.expect("retention new", 0, &default).await;
}

#[tokio::test]
async fn large_streams_take_turns_and_do_not_delay_an_operators_window() {
    const LARGE_STREAMS: [&str; 3] = ["a", "b", "c"];
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).set("coordination", "index-refresh-interval", "1h").start();
    let stream = Stream::create(&daemon.api(), "orders", 2, &["billing", "mail"]).await;
    let fixture = Fixture { redis, daemon, stream };
    for name in LARGE_STREAMS {
        // Its shards and groups use up a whole pass.
        Stream::create(&fixture.daemon.api(), name, 98, &["billing", "mail"]).await;
        fixture.fill_acknowledged(&format!("{name}:0"), "1-1");
    }

    // This unread message holds its stream back.
    fixture.fill("a:1", 1);

    let run_pass = async |pass: usize| {
        fixture.fill_acknowledged("orders:0", &format!("1-{pass}"));
        // The change starts a pass, which ends with this stream.
        fixture.expect("retention orders --window 1h --reason r", 0, &[]).await;
        wait_until("the pass ends", async || fixture.length("orders:0") == 0).await;
    };

    for pass in 1..=LARGE_STREAMS.len() {
        run_pass(pass).await;
        let trimmed = LARGE_STREAMS.iter().filter(|name| fixture.length(&format!("{name}:0")) == 0);
        assert_eq!(trimmed.count(), pass);
    }

    // A stream that is held back does not wait for the others.
    for pass in 4..=5 {
        fixture.fill_acknowledged("a:0", &format!("1-{pass}"));
        run_pass(pass).await;
        assert_eq!(fixture.length("a:0"), 0);
    }
}

#[tokio::test]
async fn failed_creation_leaves_no_setting_and_its_retry_gets_the_default() {
    let fixture = Fixture::new().await;
    fixture.exec("SET new:1 text");
    assert_ne!(fixture.rsc("create new --shards 2").await.code, 0);
    fixture.expect("retention new", 3, &["STREAM_NOT_FOUND"]).await;
    fixture.exec("DEL new:1");
    fixture.expect("create new --shards 2", 0, &["is the default"]).await;
}

#[tokio::test]
async fn does_not_delay_the_deletion_of_a_removed_shard() {
    let fixture = Fixture::new().await;
    fixture.expect("create new --shards 2", 0, &["is the default"]).await;
    handle(&fixture.redis, "new:1", 3);
    fixture.expect("scale new 1 --retire delete --reason r --wait", 0, &["completed"]).await;
    assert!(!fixture.redis.exists("new:1"));
}

#[tokio::test]
async fn warns_that_deleting_a_removed_shard_leaves_gaps_in_a_replay() {
    const WARNING: &str = "also deletes the acknowledged messages";
    let fixture = Fixture::new().await;
    let warns = async |arguments: &str| {
        let output = fixture.rsc(&format!("scale new {arguments} --reason r --output json")).await;
        assert_eq!(output.code, 0, "{}", output.stderr);
        output.stdout.contains(WARNING)
    };
    fixture.expect("create new --shards 2", 0, &["is the default"]).await;
    assert!(warns("1 --retire delete --dry-run").await);
    assert!(!warns("1 --dry-run").await);
    assert!(!warns("3 --retire delete --dry-run").await);

    fixture.expect("retention new --window 24h --reason r", 0, &[]).await;
    assert!(!warns("1 --retire delete --dry-run").await);
    fixture.expect("retention new --off --reason r", 0, &[]).await;
    assert!(warns("1 --retire delete").await);
}

#[tokio::test]
async fn frees_the_oldest_messages_and_only_as_many_as_needed() {
    let fixture = Fixture::new().await;
    let redis = &fixture.redis;
    for prefix in ["older", "newer"] {
        Stream::create(&fixture.daemon.api(), prefix, 6, &["g"]).await;
    }
    handle(redis, "older:5", 15_000);
    handle(redis, "newer:0", 5_000);
    let limit = used_memory(redis) * 100 / 90;
    fixture.exec(&format!("CONFIG SET maxmemory {limit}"));
    wait_until("the node is below 70%", async || used_memory(redis) < limit * 70 / 100).await;
    assert!(fixture.length("older:5") > 5_000, "{}", fixture.length("older:5"));
    assert_eq!(fixture.length("newer:0"), 5_000);
}

#[tokio::test]
async fn keeps_windows_and_unacknowledged_messages_on_a_full_redis() {
    for hides_info in [false, true] {
        let fixture = Fixture::new().await;
        let redis = &fixture.redis;
        for prefix in ["window", "held", "deleted", "free"] {
            Stream::create(&fixture.daemon.api(), prefix, 1, &["g"]).await;
        }
        fixture.expect("retention window --window 24h --reason r", 0, &[]).await;
        fixture.expect("delete deleted g --reason r", 0, &[]).await;
        for key in ["orders:0", "window:0", "held:0", "deleted:0", "free:0"] {
            handle(redis, key, 10);
        }
        // Health names only the streams that take a noticeable part of the memory.
        redis.exec(&["XADD", "held:0", "*", "data", &"x".repeat(200_000)]);
        fixture.exec("XREADGROUP GROUP g c NOACK STREAMS held:0 >");
        fixture.exec("XGROUP CREATE held:0 foreign 0");
        fixture.exec("XREADGROUP GROUP foreign c COUNT 3 NOACK STREAMS held:0 >");
        fixture.exec("XREADGROUP GROUP foreign c COUNT 1 STREAMS held:0 >");
        fixture.exec("XREADGROUP GROUP foreign c NOACK STREAMS held:0 >");
        if hides_info {
            fixture.exec("ACL SETUSER default -info -memory");
        }
        fixture.exec("CONFIG SET maxmemory 1");
        let lengths = |keys: &[&str]| Vec::from_iter(keys.iter().map(|key| fixture.length(key)));
        // The pending message stays, and so does the last delivered one.
        wait_until("trimming has started", async || lengths(&["held:0"]) == [2]).await;
        wait_until("later messages follow", async || lengths(&["free:0"]) < vec![8]).await;
        assert_eq!(lengths(&["orders:0", "window:0", "held:0", "deleted:0"]), [10, 10, 2, 10]);
        if !hides_info {
            let is_named = async || fixture.rsc("health").await.stdout.contains("\"foreign\" holds back");
            wait_until("health names the unmanaged group", is_named).await;
        }
    }
}

#[tokio::test]
async fn trims_only_the_cluster_node_that_is_short_of_memory() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]);
    let daemon = daemon.long_lease().start();
    Stream::create(&daemon.api(), "orders", 9, &["g"]).await;
    let keys: Vec<String> = (0..9).map(|shard| format!("orders:{shard}")).collect();
    for key in &keys {
        handle(cluster.node(cluster.master_of(key)), key, 10);
    }
    let full = cluster.master_of(&keys[0]);
    let (on_full, elsewhere): (Vec<_>, Vec<_>) = keys.iter().partition(|key| cluster.master_of(key) == full);
    cluster.node(full).exec(&["CONFIG", "SET", "maxmemory", "1"]);
    let length = |key: &str| cluster.command_for::<u64>(key, &["XLEN", key]);
    wait_until("the full node is trimmed", async || on_full.iter().all(|key| length(key) == 0)).await;
    assert!(!elsewhere.is_empty() && elsewhere.iter().all(|key| length(key) == 10));
}
