//! Startup, probes and graceful shutdown (protocol: "Shutdown").

use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use reqwest::StatusCode;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{
    Api, Daemon, DaemonBuilder, RawConnection, RedisServer, group_path, join_request, wait_until,
};
use serde_json::json;

const HEALTH: &str = "/coord/v1/monitoring/health";

async fn wait_until_ready(api: &Api) {
    wait_until("the daemon is ready", async || api.get("/readyz").await.status == StatusCode::OK).await;
}

fn with_long_redis_timeout(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.set("coordination", "member-lease-ttl", "60s").set("coordination", "mutex-ttl", "20s").set(
        "redis",
        "command-timeout",
        "15s",
    )
}

#[tokio::test]
async fn starts_without_redis_and_recovers() {
    let port = rsc_testkit::free_port();
    let daemon =
        Daemon::builder(&["--redis-url", &format!("redis://127.0.0.1:{port}")]).lease(6_000, 12_000).start();
    let api = daemon.api();
    assert_eq!(api.get("/livez").await.success()["status"], "UP");
    api.get("/readyz").await.expect_error(ErrorCode::RedisUnavailable);
    let health = api.get(HEALTH).await.success();
    assert_eq!((&health["status"], &health["groupCount"]), (&json!("DEGRADED"), &json!(null)), "{health}");
    assert_eq!(health["store"], json!({"kind": "redis", "reachable": false}));
    assert!(health["reason"].is_string(), "{health}");
    let create = api.post("/coord/v1/streams/orders", &json!({"requestedBy": "test"})).await;
    create.expect_error(ErrorCode::RedisUnavailable);
    let group = GroupKey::new("orders", "orders").unwrap();
    api.get(&group_path(&group)).await.expect_error(ErrorCode::RedisUnavailable);

    daemon.wait_for_log("requests will fail until it recovers").await;

    let mut redis = None;
    wait_until("Redis starts", async || {
        redis = RedisServer::try_start(port);
        redis.is_some()
    })
    .await;
    wait_until_ready(&api).await;
    api.try_create_stream("orders", 1).await.success();
}

#[tokio::test]
async fn stays_live_but_not_ready_while_redis_hangs() {
    let redis = RedisServer::start();
    // A probe that blocked on Redis would take 15 s.
    let daemon = with_long_redis_timeout(Daemon::redis(&redis)).set("server", "workers", "1").start();
    let api = daemon.api();
    wait_until_ready(&api).await;
    let group = api.create_stream("orders", 1).await;
    redis.pause();
    let waiting: Vec<_> = (0..100)
        .map(|index| {
            let (api, group) = (api.clone(), group.clone());
            tokio::spawn(async move { api.try_heartbeat(&group, &join_request(&format!("m{index}"))).await })
        })
        .collect();
    for _ in 0..20 {
        let started = Instant::now();
        api.get("/livez").await.success();
        assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    }
    let started = Instant::now();
    wait_until("readyz notices", async || api.get("/readyz").await.status != StatusCode::OK).await;
    let message = api.get("/readyz").await.expect_error(ErrorCode::RedisUnavailable);
    assert!(!message.is_empty());
    assert_eq!(api.get(HEALTH).await.success()["status"], "DEGRADED");
    assert!(started.elapsed() < Duration::from_secs(12), "{:?}", started.elapsed());
    redis.resume();
    wait_until_ready(&api).await;
    for response in waiting {
        let response = response.await.unwrap();
        assert!(response.status == 200 || response.status == 503, "{response:?}");
    }
    wait_until("heartbeats succeed again", async || {
        let response = api.try_heartbeat(&group, &join_request("late")).await;
        response.status == 200 && response.json()["status"] == "OK"
    })
    .await;
}

#[tokio::test]
async fn serves_only_reads_during_drain_delay() {
    let mut daemon = Daemon::memory()
        .set("server", "shutdown-drain-delay", "20s")
        .set("server", "shutdown-timeout", "25s")
        .start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    api.get("/readyz").await.success();
    daemon.terminate();
    daemon.wait_for_log("terminating").await;

    api.get("/readyz").await.expect_error(ErrorCode::CoordinatorTerminating);
    let alive = api.get("/livez").await;
    assert_eq!((alive.status, alive.header("connection")), (StatusCode::OK, "close"));
    assert_eq!(api.get(HEALTH).await.success()["status"], "TERMINATING");
    assert_eq!(api.group(&group).await.shard_count, 1);
    let fresh = Api::new(daemon.address());
    fresh.get(&format!("{}/producer-routing", group_path(&group))).await.success();
    let beat = fresh.try_heartbeat(&group, &join_request("m1")).await;
    beat.expect_error(ErrorCode::CoordinatorTerminating);
    let body = json!({"requestedBy": "test", "reason": "test"});
    api.post("/coord/v1/streams/late", &body).await.expect_error(ErrorCode::CoordinatorTerminating);
    api.delete(&group_path(&group), &body).await.expect_error(ErrorCode::CoordinatorTerminating);
    let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
    assert!(metrics.contains("rsc_terminating 1"), "{metrics}");
    assert!(!daemon.has_exited());

    // A second signal skips the delay.
    daemon.interrupt();
    assert_eq!(daemon.wait_for_exit().code(), Some(1));
    assert!(daemon.log().contains("received second signal"));
}

#[tokio::test]
async fn exits_cleanly_after_drain_delay() {
    let delay = Duration::from_millis(400);
    let mut daemon = Daemon::memory().set("server", "shutdown-drain-delay", "400ms").start();
    let idle = RawConnection::open(daemon.address()).await;
    let mut kept_alive = RawConnection::open(daemon.address()).await;
    assert_eq!(kept_alive.request("GET", "/livez", "").await.status, 200);
    let started = Instant::now();
    daemon.interrupt();
    let status = daemon.wait_for_exit();
    assert_eq!(status.code(), Some(0), "{status:?}");
    // Idle connections do not delay the exit until the 25 s timeout.
    assert!(
        started.elapsed() >= delay && started.elapsed() < Duration::from_secs(20),
        "{:?}",
        started.elapsed()
    );
    kept_alive.expect_closed().await;
    drop(idle);
}

#[tokio::test]
async fn responds_to_partial_requests_during_shutdown() {
    let mut daemon = Daemon::memory().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    // Send part of each body before the signal and the rest after it.
    let body = serde_json::to_string(&join_request("m1")).unwrap();
    let head = format!(
        "POST {}/members/m1/heartbeat HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n",
        group_path(&group),
        body.len()
    );
    let (early, late) = body.split_at(20);
    let mut running = Vec::new();
    for _ in 0..5 {
        let mut raw = RawConnection::open(daemon.address()).await;
        raw.send(format!("{head}{early}").as_bytes()).await;
        running.push(raw);
    }
    wait_until("the requests are in flight", async || {
        let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
        // The count includes this scrape.
        metrics.contains("rsc_http_requests_in_flight 6")
    })
    .await;
    daemon.terminate();
    daemon.wait_for_log("terminating").await;
    assert!(!daemon.has_exited());
    for mut raw in running {
        raw.send(late.as_bytes()).await;
        let response = raw.read_response(false).await;
        assert_eq!(
            (response.status, &response.json()["errorCode"]),
            (503, &json!("COORDINATOR_TERMINATING"))
        );
        assert_eq!((response.header("retry-after"), response.header("connection")), ("1", "close"));
        raw.expect_closed().await;
    }
    assert_eq!(daemon.wait_for_exit().code(), Some(0));
}

#[tokio::test]
async fn finishes_in_flight_heartbeats_before_exit() {
    let redis = RedisServer::start();
    // Keep the requests in flight long enough to observe them on a slow machine.
    let mut daemon = with_long_redis_timeout(Daemon::redis(&redis)).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    api.heartbeat(&group, &join_request("m0")).await;
    redis.pause();
    let in_flight: Vec<_> = (0..10)
        .map(|index| {
            let (api, group) = (api.clone(), group.clone());
            tokio::spawn(async move { api.try_heartbeat(&group, &join_request(&format!("m{index}"))).await })
        })
        .collect();
    wait_until("the requests are in flight", async || {
        let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
        metrics.contains("rsc_http_requests_in_flight 11")
    })
    .await;
    daemon.terminate();
    daemon.wait_for_log("terminating").await;
    redis.resume();
    for response in in_flight {
        let response = response.await.unwrap();
        match response.status.as_u16() {
            200 => assert_eq!(response.json()["responseTo"].as_str().unwrap().len(), 36),
            _ => drop(response.expect_error(ErrorCode::CoordinatorTerminating)),
        }
    }
    assert_eq!(daemon.wait_for_exit().code(), Some(0));
    // The group mutex was released.
    let mutex = rsc_protocol::keys::Keys::default().mutex(&group);
    let held: bool =
        redis::cmd("EXISTS").arg(mutex).query_async(&mut redis.connection().await).await.unwrap();
    assert!(!held);
}

#[tokio::test]
async fn hung_redis_does_not_block_shutdown() {
    let redis = RedisServer::start();
    let mut daemon = Daemon::redis(&redis).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    redis.pause();
    let waiting = {
        let (api, group) = (api.clone(), group.clone());
        tokio::spawn(async move { api.try_heartbeat(&group, &join_request("m1")).await })
    };
    wait_until("the request is in flight", async || {
        if waiting.is_finished() {
            return true;
        }
        let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
        metrics.contains("rsc_http_requests_in_flight 2")
    })
    .await;
    daemon.terminate();
    assert_eq!(daemon.wait_for_exit().code(), Some(0), "{}", daemon.log());
    let response = waiting.await.unwrap();
    assert!(response.status == 200 || response.status == 503, "{response:?}");
}

#[tokio::test]
async fn stalled_upload_does_not_block_shutdown() {
    let mut daemon = Daemon::memory().start();
    let mut stalled = RawConnection::open(daemon.address()).await;
    let head = "POST /coord/v1/streams/orders HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 50\r\n\r\n";
    stalled.send(head.as_bytes()).await;
    stalled.send(b"{\"a").await;
    wait_until("the request is in flight", async || {
        let metrics = String::from_utf8(daemon.api().get("/metrics").await.body).unwrap();
        metrics.contains("rsc_http_requests_in_flight 2")
    })
    .await;
    daemon.terminate();
    let response = stalled.read_response(false).await;
    assert_eq!(
        (response.status, response.json()["errorCode"].as_str()),
        (503, Some("COORDINATOR_TERMINATING"))
    );
    assert_eq!(daemon.wait_for_exit().code(), Some(0), "{}", daemon.log());
}

#[tokio::test]
async fn fails_to_start_if_address_is_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_rsc"))
        .args(["serve", "--insecure", "--store", "memory", "--listen", &address])
        .env_clear()
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(text.contains(&format!("server.listen: cannot listen on {address}")), "{text}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn raises_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let maximum = getrlimit(Resource::Nofile).maximum.unwrap();
    // The daemon inherits this limit. It is still high enough for other tests in this process.
    setrlimit(Resource::Nofile, Rlimit { current: Some(maximum - 1), maximum: Some(maximum) }).unwrap();
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", daemon.pid())).unwrap();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    assert_eq!(line.split_whitespace().next(), Some(maximum.to_string().as_str()));
}
