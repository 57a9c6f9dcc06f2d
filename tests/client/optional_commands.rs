//! The coordinator, the clients and the tools work with only the essential Redis commands.

use rsc_client::consumer::Consumer;
use rsc_client::producer::Producer;
use rsc_testkit::{Daemon, RedisServer, Stream, Tool, wait_until};
use serde_json::json;

use crate::support::{EventLog, consumer_builder, recording_handler};

/// The commands that are optional for every component (docs/operations/redis.md).
const OPTIONAL: [&str; 10] =
    ["CLIENT", "INFO", "ROLE", "HELLO", "COMMAND", "CONFIG", "SCRIPT", "MEMORY", "PING", "SCAN"];

/// Publishes, consumes, hands a shard off, scales in, and runs `doctor` and `backup`.
async fn exercise(redis: &RedisServer) {
    let daemon = Daemon::redis(redis).lease(20_000, 20_000).short_routing_ttl().start();
    let (api, log) = (daemon.api(), EventLog::default());
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    let start = async |id: &str| -> Consumer {
        consumer_builder(&daemon, redis, &log, id).start(recording_handler(&log)).await.unwrap()
    };
    let builder = Producer::builder().coordinator(daemon.url()).redis(redis.url());
    let producer = builder.stream("orders").start().await.unwrap();
    producer.publish_fields("key", [("number", "1")]).await.unwrap();
    let a = start("a").await;
    log.wait_for_messages(1).await;
    let b = start("b").await;
    wait_until("a shard is handed off", async || b.owned_shards().len() == 1).await;
    assert!(b.health().await.is_ok(), "{}", b.health().await);
    stream.scale_with(1, &json!({"retire": "DELETE"})).await;
    stream.settle_at(1).await;
    assert!(!redis.exists("orders:1"));
    tokio::join!(a.stop(), b.stop(), producer.close());

    let health = api.get("/coord/v1/monitoring/health").await.success();
    assert_eq!(health["status"], "UP", "{health}");
    api.get("/coord/v1/monitoring/streams/orders/groups/g/offsets").await.success();
    let report = Tool::on(redis).doctor().await;
    assert_eq!(report.problems(), [""; 0], "{report:#?}");
    report.expect("commands", "ok", "all required commands");
    report.expect("acl.optional", "info", "CLIENT|SETNAME, MEMORY|USAGE, SCRIPT|LOAD");
    let backup = Tool::on(redis).run(&["backup", "-"]).await.expect_success();
    assert!(backup.stdout.contains("orders"), "{backup:?}");
}

fn deny(redis: &RedisServer, commands: &[&str]) {
    for command in commands {
        redis.exec(&["ACL", "SETUSER", "default", &format!("-{command}")]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_with_optional_commands_disabled() {
    exercise(&RedisServer::start_without(&OPTIONAL)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_with_optional_commands_denied() {
    let redis = RedisServer::start();
    deny(&redis, &OPTIONAL);
    exercise(&redis).await;
}
