//! Revoking tokens (ADR 0031).

use std::time::{Duration, Instant};

use reqwest::{Method, StatusCode};
use rsc_protocol::ErrorCode;
use rsc_testkit::{Daemon, DaemonBuilder, RawConnection, RedisServer, Response, wait_until};
use serde_json::json;

const KEY: &str = "redis-stream:coord:revoked-tokens";
const SECRET: &str = "0123456789abcdef0123456789abcdef";

fn with_users(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.secure(&format!(
        "[security]\ntoken-secret = '{SECRET}'\n\
         users = [{{ username = 'anna', password = 'pw', roles = ['ADMIN'] }}]\n"
    ))
}

async fn log_in(daemon: &Daemon) -> String {
    let login = json!({"username": "anna", "password": "pw"});
    let response = daemon.api().post("/coord/v1/auth/login", &login).await.success();
    response["accessToken"].as_str().unwrap().to_owned()
}

async fn log_out(daemon: &Daemon, token: &str) -> Response {
    let api = daemon.api();
    api.send(api.request(Method::POST, "/coord/v1/auth/logout").bearer_auth(token)).await
}

async fn status_with(daemon: &Daemon, token: &str) -> StatusCode {
    let api = daemon.api();
    api.send(api.request(Method::GET, "/coord/v1/monitoring/session").bearer_auth(token)).await.status
}

async fn wait_until_refused(daemon: &Daemon, token: &str) {
    wait_until("the token is refused", async || status_with(daemon, token).await == 401).await;
}

#[tokio::test]
async fn every_coordinator_refuses_only_the_revoked_token() {
    let redis = RedisServer::start();
    let [first, second] = [(); 2].map(|()| with_users(Daemon::redis(&redis)).start());
    let (revoked, kept) = (log_in(&first).await, log_in(&first).await);
    assert_eq!(status_with(&second, &revoked).await, 200);

    // A full Redis must not prevent a logout.
    redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(log_out(&first, &revoked).await.success()["user"], "anna");
    let logged_out = Instant::now();
    redis.exec(&["CONFIG", "SET", "maxmemory", "0"]);
    assert_eq!(status_with(&first, &revoked).await, 401);
    wait_until_refused(&second, &revoked).await;
    assert!(logged_out.elapsed() < Duration::from_secs(5));
    log_out(&second, &revoked).await.success();
    log_out(&second, "a.b.c").await.expect_error(ErrorCode::Unauthorized);

    let restarted = with_users(Daemon::redis(&redis)).start();
    for daemon in [&first, &second, &restarted] {
        assert_eq!(status_with(daemon, &revoked).await, 401);
        assert_eq!(status_with(daemon, &kept).await, 200);
    }
}

#[tokio::test]
async fn revoked_tokens_outlast_an_outage_that_loses_the_list() {
    let redis = RedisServer::start();
    let running = with_users(Daemon::redis(&redis)).start();
    let (before, during, kept) = (log_in(&running).await, log_in(&running).await, log_in(&running).await);
    log_out(&running, &before).await.success();

    redis.kill();
    let message = log_out(&running, &during).await.expect_error(ErrorCode::RedisUnavailable);
    assert!(
        message.ends_with("; it repeats the write until it succeeds or the coordinator stops"),
        "{message}"
    );
    assert_eq!(status_with(&running, &before).await, 401);
    assert_eq!(status_with(&running, &during).await, 401);
    assert_eq!(status_with(&running, &kept).await, 200);
    // Without a list, a coordinator accepts only the tokens that are younger than itself.
    let started = with_users(Daemon::redis(&redis)).start();
    assert_eq!(status_with(&started, &before).await, 503);
    assert_eq!(status_with(&started, &log_in(&started).await).await, 200);
    // A heartbeat gets past that check, and as far as its empty body.
    let api = started.api();
    let heartbeat = api.request(Method::POST, "/coord/v1/streams/s/groups/g/members/m/heartbeat");
    assert_eq!(api.send(heartbeat.bearer_auth(&kept).json(&json!({}))).await.status, 400);

    redis.start_again();
    wait_until_refused(&started, &before).await;
    wait_until_refused(&started, &during).await;
    assert_eq!(status_with(&started, &kept).await, 200);
}

#[tokio::test]
async fn list_ends_with_its_last_token() {
    let redis = RedisServer::start();
    let daemon = with_users(Daemon::redis(&redis)).set("security", "token-ttl", "3s").start();
    log_out(&daemon, &log_in(&daemon).await).await.success();
    assert!(redis.exists(KEY));
    wait_until("the list is removed", async || !redis.exists(KEY)).await;
}

#[tokio::test]
async fn change_whose_body_arrives_after_the_logout_is_refused() {
    let daemon = with_users(Daemon::memory()).start();
    let token = log_in(&daemon).await;
    let body = json!({"initialShardCount": 1, "requestedBy": "test"}).to_string();
    let head = format!(
        "POST /coord/v1/streams/orders HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let mut connection = RawConnection::open(daemon.address()).await;
    connection.send(head.as_bytes()).await;
    let api = daemon.api().with_basic_auth("anna", "pw");
    // The request for the metrics is in flight too.
    wait_until("the change has begun", async || api.metric("rsc_http_requests_in_flight").await == 2.0).await;
    log_out(&daemon, &token).await.success();
    connection.send(body.as_bytes()).await;
    assert_eq!(connection.read_response(false).await.json()["errorCode"], "UNAUTHORIZED");
}
