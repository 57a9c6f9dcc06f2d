//! Operations that race with another holder of the stream mutex.

use rsc_protocol::ErrorCode;
use rsc_protocol::keys::fence_key;
use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, wait_until};
use serde_json::json;

const ROOT: &str = "/coord/v1/streams/orders";

/// Starts a coordinator behind a proxy that refreshes the index only at startup.
async fn start(redis: &RedisServer) -> (Proxy, Daemon) {
    let proxy = Proxy::start(redis.port());
    let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease();
    let daemon = daemon.set("coordination", "index-refresh-interval", "10m").start();
    Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    redis.remove_retention();
    (proxy, daemon)
}

#[tokio::test]
async fn writes_nothing_after_losing_the_mutex() {
    let redis = RedisServer::start();
    let (proxy, daemon) = start(&redis).await;
    let api = daemon.api();
    redis.exec(&["XADD", "orders:g:dlq", "*", "n", "1"]);
    redis.exec(&["XGROUP", "DESTROY", "orders:0", "g"]);
    for (path, mut body, locked_step) in [
        ("groups/g/dead-letters/redrive", json!({"all": true}), "rsc-only-group"),
        ("retention", json!({"windowMs": 0}), "SMEMBERS"),
        ("repair", json!({}), "SMEMBERS"),
    ] {
        (body["requestedBy"], body["reason"]) = (json!("t"), json!("r"));
        let (path, mut lock) = (format!("{ROOT}/{path}"), proxy.delay_next("stream-mutex"));
        let (response, ()) = tokio::join!(api.post(&path, &body), async {
            lock.reached().await;
            let mut step = proxy.delay_next(locked_step);
            lock.release();
            step.reached().await;
            redis.exec(&["DEL", "redis-stream:coord:{orders}:stream-mutex"]);
            step.release();
        });
        response.expect_error(ErrorCode::MutexUnavailable);
        assert_eq!(response.json()["inDoubt"] == true, !path.ends_with("retention"), "{path}");
    }
    assert_eq!(redis.query::<u64>(&["XLEN", "orders:g:dlq"]), 1);
    let settings: String = redis.query(&["HGET", "redis-stream:coord:streams", "orders"]);
    let settings: serde_json::Value = serde_json::from_str(&settings).unwrap();
    assert_eq!(settings["retentionWindowMs"], json!(null));
    assert_eq!(settings["pending"].as_array().unwrap().len(), 2, "the redrive and the repair resume later");
    assert!(redis.query::<Vec<redis::Value>>(&["XINFO", "GROUPS", "orders:0"]).is_empty());
}

#[tokio::test]
async fn retention_sees_a_group_created_after_it_read_the_index() {
    let redis = RedisServer::start();
    let (proxy, daemon) = start(&redis).await;
    let peer =
        Daemon::redis(&redis).long_lease().set("coordination", "index-refresh-interval", "10m").start();
    let api = daemon.api();
    Stream::create(&api, "a", 1, &["g"]).await;
    Stream::create(&api, "z", 1, &["g"]).await;
    for key in ["orders:0", "z:0"] {
        redis.exec(&["XADD", key, "1-1", "n", "1"]);
        redis.exec(&["XGROUP", "SETID", key, "g", "$"]);
    }
    let on = r#"{"retentionWindowMs":0}"#;
    redis.exec(&["HSET", "redis-stream:coord:streams", "orders", on, "z", on]);
    // Changing `a` starts a pass over `a`, `orders` and `z`.
    let mut lock = proxy.delay_next("{orders}:stream-mutex");
    let body = json!({"windowMs": 0, "requestedBy": "t", "reason": "r"});
    api.post("/coord/v1/streams/a/retention", &body).await.success();
    lock.reached().await;
    peer.api().post(&format!("{ROOT}/groups/new"), &json!({"requestedBy": "t"})).await.success();
    redis.exec(&["XGROUP", "DESTROY", "orders:0", "new"]);
    redis.exec(&["CONFIG", "RESETSTAT"]);
    lock.release();
    wait_until("the pass ends", async || redis.query::<u64>(&["XLEN", "z:0"]) == 0).await;
    assert_eq!(redis.query::<u64>(&["XLEN", "orders:0"]), 1);
    assert!(!redis.query::<String>(&["INFO", "commandstats"]).contains("smembers"));
}

#[tokio::test]
async fn seek_promises_no_history_that_a_running_trim_removes() {
    const MUTEX: &str = "redis-stream:coord:{orders}:stream-mutex";
    let redis = RedisServer::start();
    let (proxy, daemon) = start(&redis).await;
    let api = daemon.api();
    // The test acts as another instance that is trimming.
    redis.exec(&["HSET", "redis-stream:coord:streams", "orders", r#"{"retentionWindowMs":0}"#]);
    redis.exec(&["SET", MUTEX, "other", "PX", "60000"]);
    let mut lock = proxy.delay_next(MUTEX);
    let path = format!("{ROOT}/groups/g/seek");
    let body = json!({"to": "earliest", "requestedBy": "t"});
    let (response, ()) = tokio::join!(api.post(&path, &body), async {
        lock.reached().await;
        redis.exec(&["HSET", &fence_key("orders", 0), "completeFrom", "5001"]);
        redis.exec(&["DEL", MUTEX]);
        lock.release();
    });
    assert_eq!(response.success()["impact"]["historyCompleteFrom"], "1970-01-01T00:00:05.001Z");
}
