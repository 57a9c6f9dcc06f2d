//! `rsc sidecar --listen`.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use rsc_testkit::{Api, ChildGuard, RawConnection, RawResponse, Stream, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cli::fixture::{Fixture, finish, spawn};

const MESSAGE: &str = r#"{"key":"k","fields":{"n":"1"}}"#;
const JSON: &str = "host: localhost\r\ncontent-type: application/json\r\n";

fn command(fixture: &Fixture, listen: &str, arguments: &[&str]) -> Command {
    let mut command = fixture.command("sidecar", arguments);
    command.args(["--listen", listen]);
    command
}

async fn start(fixture: &Fixture, arguments: &[&str]) -> (ChildGuard, String) {
    let process = fixture.spawn_observed(command(fixture, "127.0.0.1:0", arguments));
    (process, fixture.address("listening on http://").await)
}

/// Sends a request's head, and leaves its body to the caller.
async fn begin(address: &str, stream: &str, headers: &str, length: usize) -> RawConnection {
    let mut connection = RawConnection::open(address).await;
    let head = format!("POST /publish/{stream} HTTP/1.1\r\n{headers}content-length: {length}\r\n\r\n");
    connection.send(head.as_bytes()).await;
    connection
}

async fn post(address: &str, headers: &str, body: &str) -> RawResponse {
    post_to(address, "orders", headers, body).await
}

/// Posts `body`, and checks the response against the OpenAPI document.
async fn post_to(address: &str, stream: &str, headers: &str, body: &str) -> RawResponse {
    let mut connection = begin(address, stream, headers, body.len()).await;
    connection.try_send(body.as_bytes()).await;
    let response = connection.read_response(false).await;
    let pointer = format!("responses/{}/content/application~1json/schema", response.status);
    assert!(is_documented(&pointer, &response.json()), "{}", response.json());
    response
}

fn is_documented(pointer: &str, value: &Value) -> bool {
    let mut document: Value =
        serde_json::from_str(include_str!("../../../docs/reference/sidecar.openapi.json")).unwrap();
    document["$ref"] = format!("#/paths/~1publish~1%7Bstream%7D/post/{pointer}").into();
    jsonschema::is_valid(&document, value)
}

async fn length(fixture: &Fixture) -> u64 {
    fixture.redis.command(&["XLEN", "orders:0"]).await
}

#[tokio::test]
async fn publishes_in_order_and_returns_each_outcome() {
    let fixture = Fixture::new(1).await;
    let (_process, publish) = start(&fixture, &["--status-listen", "127.0.0.1:0"]).await;
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let body = r#"[{"key":"k","fields":{"z":"é","a":""},"binaryFields":{"raw":"/wA="}},
        {"keyBase64":"/w==","fields":{"n":"2"}}]"#;
    assert!(is_documented(
        "requestBody/content/application~1json/schema",
        &serde_json::from_str(body).unwrap()
    ));
    let response = post(
        &publish,
        &format!("{JSON}traceparent: {parent}\r\ntracestate: a=b\r\ntracestate: c=d\r\n"),
        body,
    )
    .await;
    let entries: Vec<(String, Vec<Vec<u8>>)> = fixture.redis.command(&["XRANGE", "orders:0", "-", "+"]).await;
    let outcomes: Value =
        entries.iter().map(|(id, _)| json!({ "shard": 0, "id": format!("{id}@0"), "entryId": id })).collect();
    assert_eq!((response.status, response.json()), (200, outcomes));
    let fields: [&[u8]; 6] = [b"z", "é".as_bytes(), b"a", b"", b"raw", b"\xff\0"];
    assert_eq!(entries[0].1[..6], fields);
    let envelope: [(&str, &[u8]); 3] =
        [("rsc-key", b"\xff"), ("rsc-traceparent", parent.as_bytes()), ("rsc-tracestate", b"a=b,c=d")];
    for (name, value) in envelope {
        assert!(entries[1].1.chunks(2).any(|field| field == [name.as_bytes(), value]), "{name}");
    }

    fixture.redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    let response = post(&publish, JSON, &format!("[{MESSAGE}]")).await;
    let outcome = &response.json()[0];
    assert_eq!(response.status, 503);
    assert_eq!((&outcome["retryable"], &outcome["mayBePublished"]), (&json!(true), &json!(false)));
    fixture.redis.exec(&["CONFIG", "SET", "maxmemory", "0"]);

    // Only one more ID exists.
    fixture.redis.exec(&["XSETID", "orders:0", &format!("{}-{}", u64::MAX, u64::MAX - 1)]);
    let response = post(&publish, JSON, &format!("[{MESSAGE},{MESSAGE}]")).await;
    let outcomes = response.json();
    assert!(response.status == 424 && outcomes[0]["id"].is_string(), "{outcomes}");
    assert_eq!(outcomes[1]["mayBePublished"], false);

    let status = Api::new(&fixture.address("status on http://").await);
    status.get("/livez").await.success();
    fixture.wait_for_status("/readyz", "UP").await;
    assert_eq!(status.metric("rsc_client_producer_published_total").await, 3.0);
}

#[tokio::test]
async fn stores_data_and_integer_keys_exactly() {
    let fixture = Fixture::new(1).await;
    let (_process, address) = start(&fixture, &[]).await;
    let data = r#"{"id": 123456789012345678901234567890, "price": 1.10, "note": "\u00e9"}"#;
    let body = format!(
        r#"[{{"key": 18446744073709551617, "data": {data}, "fields": {{"n": "1"}}}}, {{"key": -7, "data": null}}]"#
    );
    let schema = "requestBody/content/application~1json/schema";
    assert!(is_documented(schema, &json!([{"key": 7, "data": null}])));
    assert_eq!(post(&address, JSON, &body).await.status, 200);
    let entries: Vec<(String, BTreeMap<String, String>)> =
        fixture.redis.command(&["XRANGE", "orders:0", "-", "+"]).await;
    let stored: Vec<[&str; 2]> =
        entries.iter().map(|(_, fields)| [&*fields["rsc-key"], &*fields["data"]]).collect();
    assert_eq!(stored, [["18446744073709551617", data], ["-7", "null"]]);
    assert_eq!(entries[0].1["n"], "1");
}

#[tokio::test]
async fn starts_a_producer_only_for_a_stream_that_exists() {
    let fixture = Fixture::new(1).await;
    let (_process, address) = start(&fixture, &["--status-listen", "127.0.0.1:0"]).await;
    let body = format!("[{MESSAGE}]");
    for (stream, status) in [("later", 404), ("", 404), ("%7Ba%7D", 400), ("%2E%2E", 400), ("%ff", 400)] {
        assert_eq!(post_to(&address, stream, JSON, &body).await.status, status, "{stream}");
    }
    assert_eq!(post_to(&address, "%6Frders", JSON, &body).await.status, 200);
    let mut status = RawConnection::open(&fixture.address("status on http://").await).await;
    let metrics = String::from_utf8(status.request("GET", "/metrics", "").await.body).unwrap();
    assert!(metrics.contains(r#"stream="orders""#) && !metrics.contains("later"), "{metrics}");

    Stream::create(&fixture.daemon.api(), "later", 1, &["g"]).await;
    assert_eq!(post_to(&address, "later", JSON, &body).await.status, 200);

    drop(fixture.daemon);
    let response = post_to(&address, "unknown", JSON, &body).await;
    assert_eq!((response.status, &response.json()[0]["retryable"]), (503, &json!(true)));
}

/// Counts the sidecar's producers. The gauges of a closed one have no value.
async fn open_producers(status: &str) -> usize {
    let metrics = RawConnection::open(status).await.request("GET", "/metrics", "").await.body;
    let metrics = String::from_utf8(metrics).unwrap();
    let gauges = metrics.lines().filter(|line| line.starts_with("rsc_client_producer_routing_valid_seconds"));
    gauges.filter(|line| !line.ends_with("NaN")).count()
}

#[tokio::test]
async fn rejected_request_publishes_nothing() {
    let fixture = Fixture::new(1).await;
    let (_process, address) = start(&fixture, &[]).await;
    let with_fields = |count: usize| {
        let fields: Vec<String> = (0..count).map(|name| format!(r#""{name}":"""#)).collect();
        format!(r#"{{"key":"k","fields":{{{}}}}}"#, fields.join(","))
    };
    for (second, expected) in [
        (r#"{"key":"k","fields":{"n":1}}"#, "[1].fields.n: invalid type"),
        (r#"{"key":1.5,"data":1}"#, "[1].key: expected a string or an integer"),
        (r#"{"key":"k","data":{"a":}}"#, "[1].data: expected value"),
        (r#"{"key":"k","data":1,"fields":{"data":"1"}}"#, r#""data" appears twice"#),
        (r#"{"key":"k","feilds":{"n":"1"}}"#, "unknown field `feilds`"),
        (r#"{"fields":{"n":"1"}}"#, "[1]: a message needs either key or keyBase64"),
        (r#"{"key":"k","fields":{}}"#, "1 to 3900 fields"),
        (r#"{"key":"k","binaryFields":{"rsc-epoch":""}}"#, "reserved"),
        (r#"{"key":"k","fields":{"n":"1"},"binaryFields":{"n":""}}"#, "appears twice"),
        (r#"{"key":"k","binaryFields":{"raw":"*"}}"#, "base64"),
        (r#"["k",null,{"n":"1"},null]"#, "expected an object"),
        (&format!("{MESSAGE}]["), "trailing characters"),
        (&with_fields(3_901), "1 to 3900 fields"),
        (&vec![with_fields(1_000); 100].join(","), "100000 fields"),
        (&vec![MESSAGE; 10_000].join(","), "10000 messages"),
    ] {
        let response = post(&address, JSON, &format!("[{MESSAGE},{second}]")).await;
        let error = response.json();
        assert!(response.status == 400 && error["error"].as_str().unwrap().contains(expected), "{error}");
    }
    for (headers, status) in [
        (format!("{JSON}origin: http://localhost\r\n").as_str(), 403),
        ("host: rebound.example:9000\r\ncontent-type: application/json\r\n", 403),
        ("host: 127.0.0.1:9000\r\ncontent-type: text/plain\r\n", 415),
        ("host: [::1]\r\n", 415),
    ] {
        assert_eq!(post(&address, headers, &format!("[{MESSAGE}]")).await.status, status, "{headers}");
    }
    assert_eq!(length(&fixture).await, 0);
}

#[tokio::test]
async fn other_addresses_need_the_secret() {
    let fixture = Fixture::new(1).await;
    let (exit_code, stderr) = finish(spawn(&mut command(&fixture, "0.0.0.0:0", &[]))).await;
    assert!(exit_code == Some(2) && stderr.contains("RSC_SIDECAR_SECRET"), "{stderr}");

    let mut command = command(&fixture, "127.0.0.1:0", &[]);
    let (exit_code, stderr) = finish(spawn(command.env("RSC_SIDECAR_SECRET", "open/sesame"))).await;
    assert!(exit_code == Some(2) && stderr.contains("openssl rand -hex 32"), "{stderr}");

    command.env("RSC_SIDECAR_SECRET", "open-sesame\n");
    let _process = fixture.spawn_observed(command);
    let address = fixture.address("listening on http://").await;
    let headers = "host: sidecar\r\ncontent-type: application/json\r\n";
    for (authorization, status) in [
        ("", 401),
        ("authorization: Bearer open-sesam\r\n", 401),
        ("authorization: Bearer open-sesame\r\n", 200),
    ] {
        let response = post(&address, &format!("{headers}{authorization}"), &format!("[{MESSAGE}]")).await;
        assert_eq!(response.status, status, "{authorization}");
    }
    assert_eq!(length(&fixture).await, 1);
}

#[tokio::test]
async fn credentials_of_any_kind_need_the_secret() {
    let fixture = Fixture::new(1).await;
    let redis_url = fixture.redis.url();
    let redis_login = redis_url.replace("://", "://app:hunter2@");
    for variables in [
        &[("RSC_TOKEN", "hunter2")][..],
        &[("RSC_USER", "app"), ("RSC_PASSWORD", "hunter2")],
        &[("RSC_REDIS_PASSWORD", "hunter2")],
        &[("RSC_REDIS_PASSWORD_FILE", "password")],
        &[("RSC_REDIS_URL", redis_login.as_str())],
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command.args(["sidecar", "--listen=127.0.0.1:0"]).env_remove("RSC_SIDECAR_SECRET");
        command.env("RSC_COORDINATOR", fixture.daemon.url()).env("RSC_REDIS_URL", &redis_url);
        command.envs(variables.iter().copied()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let (exit_code, stderr) = finish(spawn(&mut command)).await;
        assert_eq!(exit_code, Some(2), "{variables:?}: {stderr}");
        assert!(stderr.contains("RSC_SIDECAR_SECRET") && !stderr.contains("hunter2"), "{stderr}");
    }
}

#[tokio::test]
async fn limits_the_memory_of_one_request_and_of_all() {
    const MAX_BODY: usize = 16 << 20;
    let fixture = Fixture::new(1).await;
    Stream::create(&fixture.daemon.api(), "other", 1, &["g"]).await;
    let (_process, address) = start(&fixture, &[]).await;
    assert_eq!(begin(&address, "orders", JSON, MAX_BODY + 1).await.read_response(false).await.status, 413);

    // Any four of these uploads fit into the memory, and none of them finishes.
    let mut stalled = Vec::new();
    for sent in [MAX_BODY - 1, MAX_BODY - 1, MAX_BODY - 1, MAX_BODY - 1, 5] {
        let mut connection = begin(&address, "orders", JSON, MAX_BODY).await;
        connection.send(&vec![b' '; sent]).await;
        stalled.push(connection);
    }
    assert_eq!(post_to(&address, "other", JSON, &format!("[{MESSAGE}]")).await.status, 200);
    let mut statuses = Vec::new();
    for connection in &mut stalled {
        statuses.push(connection.read_response(false).await.status);
    }
    statuses.sort_unstable();
    assert_eq!(statuses, [408, 408, 408, 408, 429]);
    assert_eq!(post(&address, JSON, &format!("[{MESSAGE}]")).await.status, 200);
}

#[tokio::test]
async fn signal_finishes_running_requests() {
    let fixture = Fixture::new(1).await;
    let (mut process, publish) = start(&fixture, &["--status-listen", "127.0.0.1:0"]).await;
    let status = Api::new(&fixture.address("status on http://").await);
    let body = format!("[{MESSAGE}]");
    let mut running = begin(&publish, "orders", JSON, body.len()).await;
    let mut idle = RawConnection::open(&publish).await;
    assert_eq!(idle.request("POST", "/publish/orders", &body).await.status, 200);

    process.signal(Signal::TERM);
    idle.expect_closed().await;
    assert_eq!(status.get("/readyz").await.status, 503);
    running.send(body.as_bytes()).await;
    assert_eq!(running.read_response(false).await.status, 200);
    assert_eq!(process.wait().await.status.code(), Some(0), "{}", fixture.stderr());
    assert_eq!(length(&fixture).await, 2);
}

mod long {
    use super::*;

    #[tokio::test]
    async fn replaces_unused_producers_beyond_the_limit() {
        const LIMIT: usize = 64;
        let fixture = Fixture::new(1).await;
        let (_process, address) = start(&fixture, &["--status-listen", "127.0.0.1:0"]).await;
        for number in 0..LIMIT + 3 {
            Stream::create(&fixture.daemon.api(), &format!("s{number}"), 1, &["g"]).await;
            let mut connection = RawConnection::open(&address).await;
            assert_eq!(connection.request("POST", &format!("/publish/s{number}"), "[]").await.status, 200);
        }
        let status = fixture.address("status on http://").await;
        wait_until("three producers have closed", async || open_producers(&status).await == LIMIT).await;
        // A slow response makes a producer probe Redis, on a second connection.
        let is_shared = async || fixture.redis.client_ports("rsc-sidecar").await.len() <= 2;
        wait_until("the producers share their connections", is_shared).await;
        assert_eq!(post_to(&address, "s0", JSON, &format!("[{MESSAGE}]")).await.status, 200);
    }

    #[tokio::test]
    async fn idle_connections_cannot_take_every_slot() {
        let fixture = Fixture::new(1).await;
        let (_process, address) = start(&fixture, &[]).await;
        let mut connections = Vec::new();
        let mut kept = 0;
        for _ in 0..800 {
            let mut connection = RawConnection::open(&address).await;
            let response = connection.request("POST", "/publish/orders", "[]").await;
            if response.header("connection") != "close" {
                kept += 1;
                connections.push(connection);
            }
        }
        assert!((500..=512).contains(&kept), "{kept}");
    }
}
