//! Runs the program in `examples/sidecar` behind a real sidecar.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use rsc_testkit::{RawConnection, Stream, free_port, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cli::fixture::{Fixture, spawn};
use crate::support::wait_until_acked;

const SECRET: &str = "a-secret-of-the-examples";
const ORDER: &str = r#"{"id":"1-0","key":"posted","shard":0,"data":{"amount":1},"fields":{}}"#;
const REQUEST: &str = "POST /orders HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n";
const ORIGIN: &str = "origin: https://example.org\r\n";

/// Posts `body` to an application, and returns the status.
async fn post(port: u16, headers: &str, body: &str) -> u16 {
    let mut connection = RawConnection::open(&format!("127.0.0.1:{port}")).await;
    let length = body.len();
    let head = format!("{REQUEST}{headers}content-length: {length}");
    connection.send(format!("{head}\r\n\r\n{body}").as_bytes()).await;
    connection.read_response(true).await.status
}

/// Reads the head of a response, which may be an interim one, and returns its status.
async fn read_status(connection: &mut TcpStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(connection.read_u8().await.unwrap().into());
    }
    head.split(' ').nth(1).unwrap().to_owned()
}

/// Checks that `application` publishes an invoice for each order, gives up one with a negative amount,
/// rejects web pages and callers without the secret, and finishes its requests on SIGTERM.
async fn check(application: &mut Command) {
    const KEY: &str = "caf\u{e9} \"7\"";
    let fixture = Fixture::new(1).await;
    Stream::create(&fixture.daemon.api(), "invoice-events", 1, &["accounting"]).await;
    let mut ids: Vec<String> = Vec::new();
    for data in [r#"{"amount":12}"#, r#"{"note": "rush", "amount": 5}"#, r#"{"amount":-1}"#] {
        ids.push(fixture.redis.command(&["XADD", "orders:0", "*", "rsc-key", KEY, "data", data]).await);
    }
    let port = free_port();
    let publish_address = format!("127.0.0.1:{}", free_port());
    let forward = format!("orders=http://127.0.0.1:{port}/orders");
    let mut sidecar = fixture.command("sidecar", &["--forward", &forward, "--listen", &publish_address]);
    application.env("PORT", port.to_string()).env("SIDECAR_URL", format!("http://{publish_address}"));
    let [_sidecar, mut application] =
        [&mut sidecar, application].map(|command| spawn(command.env("RSC_SIDECAR_SECRET", SECRET)));

    wait_until("the last order is dead-lettered", async || fixture.redis.exists("orders:g:dlq")).await;
    wait_until_acked(&fixture.redis, 1).await;
    assert_eq!(post(port, &format!("{ORIGIN}authorization: Bearer {SECRET}\r\n"), ORDER).await, 403);
    assert_eq!(post(port, "authorization: Bearer wrong\r\n", ORDER).await, 401);
    assert_eq!(post(port, "", ORDER).await, 401);
    let unparsable = ORDER.replace(r#"{"amount":1}"#, r#"{"amount":"1"}"#);
    assert_eq!(post(port, &format!("authorization: Bearer {SECRET}\r\n"), &unparsable).await, 400);
    let read = async |key: &str, field: &str| -> Vec<String> {
        let entries: Vec<(String, BTreeMap<String, String>)> =
            fixture.redis.command(&["XRANGE", key, "-", "+"]).await;
        entries.iter().map(|(_, fields)| fields[field].clone()).collect()
    };
    let invoices: Vec<Value> = read("invoice-events:0", "data")
        .await
        .iter()
        .map(|data| serde_json::from_str(data).unwrap())
        .collect();
    let invoice = |id: &str, amount: u32| json!({"order": format!("{id}@0"), "amount": amount});
    assert_eq!(invoices, [invoice(&ids[0], 12), invoice(&ids[1], 5)]);
    assert_eq!(read("invoice-events:0", "rsc-key").await, [KEY; 2]);
    assert_eq!(read("orders:g:dlq", "rsc-error").await, ["HTTP 422: the amount is negative"]);

    // The interim response shows that the request is running when the signal arrives.
    let mut running = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let headers = format!("authorization: Bearer {SECRET}\r\nexpect: 100-continue");
    let head = format!("{REQUEST}{headers}\r\ncontent-length: {}\r\n\r\n", ORDER.len());
    running.write_all(head.as_bytes()).await.unwrap();
    assert_eq!(read_status(&mut running).await, "100");
    application.signal(Signal::TERM);
    let is_closed = async || TcpStream::connect(("127.0.0.1", port)).await.is_err();
    wait_until("the port is closed", is_closed).await;
    running.write_all(ORDER.as_bytes()).await.unwrap();
    assert_eq!(read_status(&mut running).await, "204");
    assert_eq!(application.wait().await.status.code(), Some(0));
}

/// Checks that the guide's code in `language` is part of the file at `path`, apart from its indentation.
fn assert_guide_shows(language: &str, path: &str) {
    let unindent = |code: &str| code.lines().map(str::trim_start).collect::<Vec<_>>().join("\n");
    let guide = fs::read_to_string("docs/guides/other-languages.md").unwrap();
    let excerpt = guide.split("```").find_map(|block| block.strip_prefix(language)).unwrap();
    let source = fs::read_to_string(path).unwrap();
    assert!(unindent(&source).contains(&unindent(excerpt)), "the guide shows another handler");
}

#[tokio::test]
async fn node_example_consumes_and_publishes() {
    assert_guide_shows("js", "examples/sidecar/app.mjs");
    check(Command::new("node").arg("examples/sidecar/app.mjs")).await;
}
