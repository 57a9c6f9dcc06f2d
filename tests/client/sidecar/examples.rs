//! Runs the programs in `examples`, and the one in the README, between real sidecars.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use rsc_testkit::{RawConnection, Stream, free_port, wait_until};

use crate::cli::fixture::{Fixture, finish, spawn};
use crate::support::{add_keyed, add_message, wait_until_acked};

const SECRET: &str = "a-secret-of-the-examples";
const ORDER: &str = r#"{"id":"1-0","key":"forged","fields":{}}"#;
const ORIGIN: &str = "origin: https://example.org\r\n";

/// Posts `body` to an application, and returns the status.
async fn post(port: u16, headers: &str, body: &str) -> u16 {
    let mut connection = RawConnection::open(&format!("127.0.0.1:{port}")).await;
    let length = body.len();
    let head = format!("POST /orders HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {length}");
    connection.send(format!("{head}\r\n\r\n{body}").as_bytes()).await;
    connection.read_response(true).await.status
}

/// Checks that `application` publishes an invoice for each order, and rejects one without a key, web
/// pages, and callers without the secret.
async fn check(application: &mut Command) {
    const KEY: &str = "caf\u{e9} \"7\"";
    let fixture = Fixture::new(1).await;
    Stream::create(&fixture.daemon.api(), "invoices", 1, &["accounting"]).await;
    let ids = add_keyed(&fixture.redis, [KEY; 3]).await;
    add_message(&fixture.redis, 0, 3).await;
    let port = free_port();
    let publish_address = format!("127.0.0.1:{}", free_port());

    let mut producer = Command::new(env!("CARGO_BIN_EXE_rsc"));
    producer.args(["produce", "invoices", "--listen", &publish_address]);
    producer.args(["--coordinator", &fixture.daemon.url(), "--redis-url", &fixture.redis.url()]);
    application.env("PORT", port.to_string()).env("PUBLISH_URL", format!("http://{publish_address}/publish"));
    let url = format!("http://127.0.0.1:{port}/orders");
    let mut consumer = fixture.command("consume", &["--forward", &url, "--max-deliveries", "100"]);
    let _processes = [&mut producer, application, &mut consumer]
        .map(|command| spawn(command.env("RSC_SIDECAR_SECRET", SECRET)));

    wait_until("the last order is dead-lettered", async || fixture.redis.exists("orders:g:dlq")).await;
    wait_until_acked(&fixture.redis, 1).await;
    assert_eq!(post(port, &format!("{ORIGIN}authorization: Bearer {SECRET}\r\n"), ORDER).await, 403);
    assert_eq!(post(port, "authorization: Bearer wrong\r\n", ORDER).await, 401);
    assert_eq!(post(port, "", ORDER).await, 401);
    let read = async |key: &str, field: &str| -> Vec<String> {
        let entries: Vec<(String, BTreeMap<String, String>)> =
            fixture.redis.command(&["XRANGE", key, "-", "+"]).await;
        entries.iter().map(|(_, fields)| fields[field].clone()).collect()
    };
    let references: Vec<String> = ids.iter().map(|id| format!("0/{id}")).collect();
    assert_eq!(read("invoices:0", "order").await, references);
    assert_eq!(read("invoices:0", "rsc-key").await, [KEY; 3]);
    assert_eq!(read("orders:g:dlq", "rsc-error").await, ["HTTP 422: the order has no customer"]);
}

#[tokio::test]
async fn node_example_consumes_and_publishes() {
    let guide = fs::read_to_string("docs/guides/other-languages.md").unwrap();
    let program = fs::read_to_string("examples/node/app.mjs").unwrap();
    assert!(guide.contains(program.split_once('\n').unwrap().1), "the guide shows another program");
    check(Command::new("node").arg("examples/node/app.mjs")).await;
}

#[tokio::test]
async fn go_example_consumes_and_publishes() {
    // Killing `go run` would leave the program running.
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("app");
    let mut build = Command::new("go");
    build.args(["build", "-o"]).arg(&program).arg("examples/go/main.go");
    assert!(build.env("GOCACHE", format!("{}/go", env!("CARGO_TARGET_TMPDIR"))).status().unwrap().success());
    check(&mut Command::new(program)).await;
}

#[tokio::test]
async fn java_example_consumes_and_publishes() {
    check(Command::new("java").arg("examples/java/App.java")).await;
}

#[tokio::test]
async fn readme_example_acknowledges() {
    let fixture = Fixture::new(1).await;
    add_keyed(&fixture.redis, ["a"]).await;
    let port = free_port();
    let readme = fs::read_to_string("README.md").unwrap();
    let program = readme.split("```js\n").nth(1).unwrap().split("```").next().unwrap();
    let program = program.replace("3000", &port.to_string());
    let _application = spawn(Command::new("node").args(["--input-type=module", "--eval", &program]));
    let sidecar = fixture.consume(&["--forward", &format!("http://127.0.0.1:{port}"), "--count", "1"]);
    let (code, stderr) = finish(sidecar).await;
    assert_eq!(code, Some(0), "{stderr}");

    for (headers, body, status) in [(ORIGIN, ORDER, 400), ("", "{", 400), ("", "{}", 400), ("", ORDER, 200)] {
        assert_eq!(post(port, headers, body).await, status, "{headers}{body}");
    }
}
