//! Limits on the time, number and memory of connections.

use std::time::Duration;

use rsc_testkit::{Daemon, RawConnection, join_request, wait_until};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

const HEARTBEAT: &str = "/coord/v1/streams/s/groups/s/members/m/heartbeat";

/// Opens a connection that has carried a heartbeat.
async fn member(daemon: &Daemon) -> RawConnection {
    daemon.api().create_stream("s", 1).await;
    let mut member = RawConnection::open(daemon.address()).await;
    assert_eq!(member.request("POST", HEARTBEAT, &json!(join_request("m")).to_string()).await.status, 200);
    member
}

/// Opens `count` connections that send `bytes` and read nothing.
async fn stall(daemon: &Daemon, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
    let mut sockets = Vec::new();
    for _ in 0..count {
        let mut socket = TcpStream::connect(daemon.address()).await.unwrap();
        // The server may close the connection or stop reading.
        let _sent = timeout(Duration::from_millis(200), socket.write_all(bytes)).await;
        sockets.push(socket);
    }
    sockets
}

#[tokio::test]
async fn closes_connections_with_an_unfinished_head() {
    let daemon = Daemon::memory().long_lease().start();
    let mut idle = member(&daemon).await;
    let mut silent = RawConnection::open(daemon.address()).await;
    let mut reused = RawConnection::open(daemon.address()).await;
    assert_eq!(reused.request("GET", "/livez", "").await.status, 200);
    reused.send(b"G").await;
    reused.expect_closed().await;
    silent.expect_closed().await;
    assert_eq!(idle.request("GET", "/livez", "").await.status, 200);
}

#[tokio::test]
async fn makes_room_for_new_connections() {
    let daemon = Daemon::memory().long_lease().set("server", "max-connections", "32").start();
    let mut member = member(&daemon).await;
    let _stalled = stall(&daemon, 200, b"G").await;
    let open = timeout(Duration::from_secs(5), daemon.api().metric("rsc_http_connections")).await;
    assert!(open.unwrap() <= 32.0);
    assert_eq!(member.request("GET", "/livez", "").await.status, 200);
}

#[tokio::test]
async fn rejects_large_login_before_its_body() {
    let daemon = Daemon::memory().start();
    let mut raw = RawConnection::open(daemon.address()).await;
    raw.send(b"POST /coord/v1/auth/login HTTP/1.1\r\nhost: a\r\ncontent-length: 1048576\r\n\r\n").await;
    assert_eq!(raw.read_response(false).await.status, 413);
}

mod long {
    use super::*;

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    async fn bounds_memory_of_stalled_connections() {
        let body = format!(
            "POST {HEARTBEAT} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1048576\r\n\r\n{}",
            " ".repeat(1_048_575)
        );
        let unread_responses = "GET /openapi.json HTTP/1.1\r\nhost: a\r\n\r\n".repeat(1_500);
        for (count, bytes) in [(400, body), (200, unread_responses)] {
            let daemon = Daemon::memory().long_lease().start();
            let mut member = member(&daemon).await;
            let before = daemon.peak_memory_mib();
            let _stalled = stall(&daemon, count, bytes.as_bytes()).await;
            let api = daemon.api();
            let closed = async || api.metric("rsc_http_connections_closed_total").await;
            wait_until("connections are closed", async || closed().await > 0.0).await;
            assert_eq!(member.request("GET", "/livez", "").await.status, 200);
            let grown = daemon.peak_memory_mib() - before;
            assert!(grown < 250, "{grown} MiB for {}", &bytes[..20]);
        }
    }
}

mod exclusive {
    use super::*;

    #[tokio::test]
    async fn serves_long_pipelines() {
        let daemon = Daemon::memory().start();
        let mut raw = RawConnection::open(daemon.address()).await;
        let request = "GET /coord/v1/monitoring/session HTTP/1.1\r\nhost: localhost\r\n\r\n";
        raw.send(request.repeat(1_000).as_bytes()).await;
        for _ in 0..1_000 {
            assert_eq!(raw.read_response(false).await.status, 200);
        }
    }
}
