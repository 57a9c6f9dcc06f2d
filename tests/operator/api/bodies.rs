//! Request body limits and framing.

use rsc_protocol::ErrorCode;
use rsc_testkit::{Daemon, RawConnection, RawResponse, wait_until};
use serde_json::json;

const LIMIT: usize = 1 << 20;
const PATH: &str = "/coord/v1/streams/sized";

fn daemon() -> Daemon {
    Daemon::memory().start()
}

/// Returns a valid body of exactly `bytes` bytes.
fn body_of(bytes: usize) -> String {
    let empty = json!({"requestedBy": "test", "padding": ""}).to_string().len();
    json!({"requestedBy": "test", "padding": "x".repeat(bytes - empty)}).to_string()
}

/// Returns a request that sends `body` with chunked encoding.
fn chunked(body: &str) -> String {
    let mut request =
        format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n");
    for at in (0..body.len()).step_by(700) {
        let chunk = &body[at..body.len().min(at + 700)];
        request += &format!("{:x}\r\n{chunk}\r\n", chunk.len());
    }
    request + "0\r\n\r\n"
}

fn expect_too_large(response: &RawResponse) {
    assert_eq!(response.status, 413, "{response:?}");
    assert_eq!(response.header("content-type"), "application/json");
    let body = response.json();
    assert_eq!(
        (&body["status"], &body["errorCode"]),
        (&json!("PAYLOAD_TOO_LARGE"), &json!("PAYLOAD_TOO_LARGE"))
    );
    assert!(body["message"].as_str().unwrap().contains(&LIMIT.to_string()), "{body}");
}

#[tokio::test]
async fn enforces_exact_size_limit() {
    let daemon = daemon();
    let api = daemon.api();
    let message = api.post_bytes(PATH, body_of(LIMIT + 1)).await.expect_error(ErrorCode::PayloadTooLarge);
    assert!(message.contains(&LIMIT.to_string()), "{message}");
    let created = api.post_bytes(PATH, body_of(LIMIT)).await;
    assert_eq!(created.status, 201, "{created:?}");

    for (bytes, status) in [(LIMIT + 1, 413), (LIMIT, 409), (LIMIT + 1, 413)] {
        let mut raw = RawConnection::open(daemon.address()).await;
        raw.send(chunked(&body_of(bytes)).as_bytes()).await;
        let response = raw.read_response(false).await;
        assert_eq!(response.status, status, "{response:?}");
    }
}

#[tokio::test]
async fn client_can_read_413_after_oversized_upload() {
    let daemon = daemon();
    // Send everything before reading, as simple clients do. 16 MiB exceeds the socket buffers.
    let (chunk, chunks) = (vec![b'x'; 64 * 1024], 256);
    let mut declared = RawConnection::open(daemon.address()).await;
    let length = chunk.len() * chunks;
    declared
        .send(
            format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n").as_bytes(),
        )
        .await;
    for _ in 0..chunks {
        declared.send(&chunk).await;
    }
    let response = declared.read_response(false).await;
    expect_too_large(&response);
    assert_eq!(response.header("connection"), "close");

    let mut chunked = RawConnection::open(daemon.address()).await;
    chunked
        .send(
            format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n")
                .as_bytes(),
        )
        .await;
    for _ in 0..chunks {
        chunked.send(format!("{:x}\r\n", chunk.len()).as_bytes()).await;
        chunked.send(&chunk).await;
        chunked.send(b"\r\n").await;
    }
    chunked.send(b"0\r\n\r\n").await;
    expect_too_large(&chunked.read_response(false).await);
    daemon.api().get("/livez").await.success();
}

#[tokio::test]
async fn rejects_oversized_content_length_before_body() {
    let daemon = daemon();
    let mut raw = RawConnection::open(daemon.address()).await;
    raw.send(
        format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 999999999999\r\n\r\n").as_bytes(),
    )
    .await;
    expect_too_large(&raw.read_response(false).await);

    let mut raw = RawConnection::open(daemon.address()).await;
    let head = format!(
        "POST {PATH} HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 2000000\r\n\r\n"
    );
    raw.send(head.as_bytes()).await;
    expect_too_large(&raw.read_response(false).await);
}

#[tokio::test]
async fn rejects_truncated_body() {
    let daemon = daemon();
    for head in [
        "content-length: 100\r\n\r\n{\"requestedBy\"",
        "transfer-encoding: chunked\r\n\r\n20\r\n{\"requestedBy\"",
    ] {
        let mut raw = RawConnection::open(daemon.address()).await;
        raw.send(format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\n{head}").as_bytes()).await;
        raw.finish_sending().await;
        let response = raw.read_response(false).await;
        assert_eq!(
            (response.status, &response.json()["errorCode"]),
            (400, &json!("INVALID_REQUEST")),
            "{head}"
        );
    }
    let mut raw = RawConnection::open(daemon.address()).await;
    raw.send(
        format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\nnonsense\r\n")
            .as_bytes(),
    )
    .await;
    assert_eq!(raw.read_response(false).await.status, 400);
    daemon.api().get("/livez").await.success();
}

#[tokio::test]
async fn rejects_invalid_content_length() {
    let daemon = daemon();
    for headers in
        ["content-length: 5\r\ncontent-length: 6\r\n", "content-length: -1\r\n", "content-length: x\r\n"]
    {
        let mut raw = RawConnection::open(daemon.address()).await;
        raw.send(format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n{{}}").as_bytes()).await;
        assert_eq!(raw.read_response(false).await.status, 400, "{headers}");
    }
    assert_eq!(daemon.api().get("/coord/v1/monitoring/groups").await.success()["groups"], json!([]));
}

#[tokio::test]
async fn completes_mutation_after_client_disconnects() {
    let daemon = daemon();
    let api = daemon.api();
    let body = body_of(200);
    let mut raw = RawConnection::open(daemon.address()).await;
    raw.send(
        format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len())
            .as_bytes(),
    )
    .await;
    drop(raw);
    let path = "/coord/v1/streams/sized/groups/sized";
    wait_until("the stream exists", async || api.get(path).await.status == 200).await;
}

#[tokio::test]
async fn serves_pipelined_requests_in_order() {
    let daemon = daemon();
    let mut raw = RawConnection::open(daemon.address()).await;
    let body = body_of(LIMIT);
    let post =
        format!("POST {PATH} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let bad = "POST /coord/v1/streams/other HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\n{}";
    let get = "GET /coord/v1/monitoring/groups HTTP/1.1\r\nhost: localhost\r\n\r\n";
    raw.send([post.as_str(), bad, get].concat().as_bytes()).await;
    assert_eq!(raw.read_response(false).await.status, 201);
    assert_eq!(raw.read_response(false).await.status, 400);
    assert_eq!(raw.read_response(false).await.json()["groups"][0]["streamPrefix"], "sized");
}
