//! `--status-listen` and the logs.

use std::process::{Command, Stdio};

use reqwest::Method;
use rsc_testkit::{Api, RawConnection, RedisServer, free_port, wait_until};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

use crate::cli::fixture::{Fixture, stop_with};

#[tokio::test]
async fn logs_json_or_text_without_module_paths() {
    let fixture = Fixture::new(1).await;
    let application = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let forward = format!("orders/g=http://{}", application.local_addr().unwrap());
    let log_with = async |option: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command.args(["sidecar", "--forward", &forward, option]);
        command.args(["--redis-url", &fixture.redis.url(), "--coordinator", &fixture.daemon.url()]);
        let process = fixture.spawn_observed(command);
        wait_until("it has joined", async || fixture.stderr().contains("assignment changed")).await;
        assert_eq!(stop_with(process, Signal::TERM).await.0, Some(0));
        fixture.stderr()
    };
    let json = log_with("--log-format=json").await;
    assert!(json.lines().all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()), "{json}");
    assert!(!log_with("--log-format=text").await.contains("rsc_client::"));
    assert!(log_with("--log-filter=debug").await.contains("rsc_client::"));
}

#[tokio::test]
async fn is_not_ready_with_a_wrong_address() {
    let fixture = Fixture::new(1).await;
    let application = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let forward = format!("sidecar --group g --forward orders=http://{}", application.local_addr().unwrap());
    let listen = "sidecar --listen 127.0.0.1:0";
    let closed = format!("127.0.0.1:{}", free_port());
    let closed_redis = format!("redis://{closed}");
    let other_redis = RedisServer::start();
    let coordinator = fixture.daemon.url();
    for (arguments, redis, coordinator, reason) in [
        (forward.as_str(), &closed_redis, &coordinator, closed.as_str()),
        (&forward, &other_redis.url(), &coordinator, "stream orders does not exist"),
        (listen, &closed_redis, &coordinator, &closed),
        (listen, &format!("{}?db=2", fixture.redis.url()), &coordinator, "database is empty"),
        (listen, &fixture.redis.url(), &format!("http://{closed}"), &closed),
        ("consume orders g --discard", &closed_redis, &coordinator, &closed),
        ("produce orders", &closed_redis, &coordinator, &closed),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command.args(arguments.split(' ')).args(["--redis-url", redis, "--coordinator", coordinator]);
        command.arg("--status-listen=127.0.0.1:0").stdin(Stdio::piped());
        let _process = fixture.spawn_observed(command);
        fixture.wait_for_status("/readyz", reason).await;
    }
}

#[tokio::test]
async fn answers_head_like_get_and_names_the_allowed_methods() {
    let fixture = Fixture::new(1).await;
    let command = fixture.command("sidecar", &["--listen=127.0.0.1:0", "--status-listen=127.0.0.1:0"]);
    let _sidecar = fixture.spawn_observed(command);
    fixture.wait_for_status("/readyz", "UP").await;
    let api = Api::new(&fixture.address("status on http://").await);
    for path in ["/livez", "/readyz", "/metrics"] {
        assert_eq!(api.request(Method::HEAD, path).send().await.unwrap().status(), 200, "{path}");
        let refused = api.request(Method::POST, path).send().await.unwrap();
        assert_eq!(refused.status(), 405, "{path}");
        assert_eq!(refused.headers()["allow"], "GET, HEAD", "{path}");
    }
}

#[tokio::test]
async fn answers_despite_silent_connections() {
    rsc_process::open_files::raise_limit();
    let fixture = Fixture::new(1).await;
    let command = fixture.command("sidecar", &["--listen=127.0.0.1:0", "--status-listen=127.0.0.1:0"]);
    let _sidecar = fixture.spawn_observed(command);
    for prefix in ["status on http://", "listening on http://"] {
        let address = fixture.address(prefix).await;
        let mut silent = Vec::new();
        for _ in 0..900 {
            silent.push(TcpStream::connect(&address).await.unwrap());
        }
        if prefix.starts_with("status") {
            Api::new(&address).get("/livez").await.success();
        } else {
            let mut connection = RawConnection::open(&address).await;
            assert_eq!(connection.request("POST", "/publish/orders", "[]").await.status, 200);
        }
        assert!(is_any_closed_silently(silent).await, "{prefix}");
    }
}

/// A server that only waits for the time limit of a request sends a 408 on every connection.
async fn is_any_closed_silently(connections: Vec<TcpStream>) -> bool {
    for mut connection in connections {
        if connection.read(&mut [0]).await.unwrap() == 0 {
            return true;
        }
    }
    false
}
