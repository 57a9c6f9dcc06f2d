//! `rsc sidecar --forward`, with the application in `application.mjs`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Command;

use rsc_testkit::{ChildGuard, RawConnection, Stream, free_port, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cli::fixture::{Fixture, finish, spawn};
use crate::support::{pending_entries, wait_until_acked};

const SECRET: &str = "a-secret-of-the-forwarding-test";
const REJECTION: &str = "invalid card 4111111111111111";
const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// A stream with one shard, and the port of an application.
struct Forwarding {
    fixture: Fixture,
    port: u16,
}

impl Forwarding {
    async fn new() -> Self {
        Forwarding { fixture: Fixture::new(1).await, port: free_port() }
    }

    fn start_application(&self) -> ChildGuard {
        self.start_application_on(self.port)
    }

    fn start_application_on(&self, port: u16) -> ChildGuard {
        let requests = File::options().create(true).append(true).open(self.fixture.path("requests")).unwrap();
        let mut command = Command::new("node");
        spawn(command.args(["tests/client/sidecar/application.mjs", &port.to_string()]).stdout(requests))
    }

    fn start_sidecar(&self, arguments: &[&str]) -> ChildGuard {
        let forward = format!("--forward=orders=http://127.0.0.1:{}/orders?v=1", self.port);
        let mut command = self.fixture.command("sidecar", &[arguments, &[&forward]].concat());
        command.arg("--status-listen=127.0.0.1:0");
        command.args(["--retry-delay", "10ms"]).env("RSC_SIDECAR_SECRET", SECRET);
        // No request would arrive through this proxy.
        command.envs(["http_proxy", "HTTP_PROXY", "ALL_PROXY"].map(|name| (name, "http://127.0.0.1:1")));
        command.env_remove("no_proxy").env_remove("NO_PROXY");
        self.fixture.spawn_observed(command)
    }

    /// Publishes a message to which the application gives these responses, and then 204.
    async fn publish(&self, key: &str, responses: Value) {
        self.publish_to("orders", key, responses).await;
    }

    async fn publish_to(&self, stream: &str, key: &str, responses: Value) {
        let responses = responses.to_string();
        let command = ["XADD", &format!("{stream}:0"), "*", "rsc-key", key, "responses", &responses];
        self.fixture.redis.command::<String>(&command).await;
    }

    /// Waits until the application has received at least `count` requests, and returns all.
    async fn requests(&self, count: usize) -> Vec<Value> {
        let read = || fs::read_to_string(self.fixture.path("requests")).unwrap();
        wait_until(&format!("{count} requests arrive"), async || read().matches('\n').count() >= count).await;
        let text = read();
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Checks that other keys go on, and that the key `job` is repeated only after its held request.
    async fn assert_job_waits_for(&self, application: &mut ChildGuard) {
        // The delay gives the job's retry time to come due.
        self.publish("other", json!([{"status": 429, "headers": {"retry-after": "1"}}])).await;
        let requests = self.requests(3).await;
        assert_eq!((deliveries(&requests, "job"), deliveries(&requests, "other")), (vec![1], vec![1, 1]));

        application.signal(Signal::USR2);
        wait_until_acked(&self.fixture.redis, 1).await;
        assert_eq!(deliveries(&self.requests(4).await, "job"), [1, 2]);
    }

    /// Checks that the second request is that of a new key, although the first message is older.
    async fn assert_other_key_runs(&self) {
        self.publish("other", json!([])).await;
        assert_eq!(self.requests(2).await[1]["body"]["key"], "other");
    }

    /// Checks that the key `job` is repeated after a handler timeout of 15 s, and holds up no other key.
    async fn assert_job_waits_out_its_timeout(&self) {
        let _successor = self.start_sidecar(&[]);
        self.assert_other_key_runs().await;
        let requests = self.requests(3).await;
        assert_eq!(deliveries(&requests, "job"), [1, 2]);
        let waited_ms = requests[2]["atMs"].as_u64().unwrap() - requests[0]["atMs"].as_u64().unwrap();
        assert!(waited_ms >= 14_000, "{requests:?}");
    }

    /// Returns the error of each key's dead letter.
    async fn dead_letters(&self) -> BTreeMap<String, String> {
        let entries: Vec<(String, BTreeMap<String, String>)> =
            self.fixture.redis.command(&["XRANGE", "orders:g:dlq", "-", "+"]).await;
        entries.iter().map(|(_, fields)| (fields["rsc-key"].clone(), fields["rsc-error"].clone())).collect()
    }

    async fn wait_for_member(&self, state: &str) {
        let has_state = async || self.fixture.members().await.iter().any(|member| member["state"] == state);
        wait_until(&format!("the member is {state}"), has_state).await;
    }
}

fn deliveries(requests: &[Value], key: &str) -> Vec<u64> {
    let of_key = requests.iter().map(|request| &request["body"]).filter(|body| body["key"] == key);
    of_key.map(|body| body["deliveries"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn posts_any_message_as_documented() {
    let forwarding = Forwarding::new().await;
    let large = "x".repeat(8 << 20);
    let data = r#"{"id": 123456789012345678901234567890, "price": 1.10}"#;
    let messages: [&[(&[u8], &[u8])]; 4] = [
        &[
            (b"rsc-key", b"customer-7"),
            (b"rsc-traceparent", TRACEPARENT.as_bytes()),
            (b"rsc-tracestate", b"a=b"),
            (b"amount", b"\xff"),
            (b"amount", b"12"),
            (b"image", b"replaced"),
            (b"image", b"\xff\x00\x01"),
            (b"caf\xe9", b"\"\n"),
        ],
        &[(b"rsc-key", b"\xff"), (b"rsc-traceparent", b"not\r\nvalid"), (b"data", b"{not JSON")],
        &[(b"large", large.as_bytes())],
        &[(b"id", b"7"), (b"data", data.as_bytes())],
    ];
    let mut connection = forwarding.fixture.redis.connection().await;
    for (number, fields) in (1..).zip(messages) {
        let mut command = redis::cmd("XADD");
        command.arg("orders:0").arg(format!("{number}-0")).arg(fields);
        command.exec_async(&mut connection).await.unwrap();
    }
    let _application = forwarding.start_application();
    let _sidecar = forwarding.start_sidecar(&["--concurrency=1", "--key-field=id"]);

    let mut requests = forwarding.requests(4).await;
    requests.sort_by_key(|request| request["body"]["id"].to_string());
    let token = requests[0]["body"]["fencingToken"].as_u64().unwrap();
    let expected = json!({
        "id": "1-0@0", "entryId": "1-0", "key": "customer-7", "shard": 0, "deliveries": 1, "fencingToken": token,
        "publishedAt": "1970-01-01T00:00:00.001Z",
        "fields": {"amount": "12", "caf\\xe9": "\"\n"}, "binaryFields": {"image": "/wAB"},
    });
    assert_eq!(requests[0]["body"], expected);
    assert_eq!(requests[0]["url"], "/orders?v=1");
    let headers = &requests[0]["headers"];
    assert_eq!(headers["content-type"], "application/json");
    assert_eq!(headers["authorization"], format!("Bearer {SECRET}"));
    assert_eq!([&headers["traceparent"], &headers["tracestate"]], [TRACEPARENT, "a=b"]);
    assert_eq!([&requests[1]["body"]["key"], &requests[1]["headers"]["traceparent"]], [&Value::Null; 2]);
    assert_eq!(requests[1]["body"]["keyBase64"], "/w==");
    assert!(requests[2]["body"]["fields"]["large"] == large);
    assert_eq!(requests[1]["body"].get("data"), None);
    assert_eq!(requests[1]["body"]["fields"], json!({"data": "{not JSON"}));
    let raw = requests[3]["raw"].as_str().unwrap();
    assert!(raw.contains(&format!(r#""data":{data},"fields":{{"id":"7"}}"#)), "{raw}");
    assert_eq!(requests[3]["body"]["key"], "7");

    let document = fs::read_to_string("docs/reference/sidecar.openapi.json").unwrap();
    let mut document: Value = serde_json::from_str(&document).unwrap();
    let mut schema = document["components"]["schemas"]["ForwardedMessage"].take();
    schema["additionalProperties"] = json!(false);
    assert!(requests.iter().all(|request| jsonschema::is_valid(&schema, &request["body"])));
    wait_until_acked(&forwarding.fixture.redis, 1).await;
    forwarding.fixture.wait_for_status("/metrics", "rsc_client_").await;
}

#[tokio::test]
async fn response_decides_what_happens_to_the_message() {
    let forwarding = Forwarding::new().await;
    let twice = |response: Value| json!([response, response]);
    let delayed = |status: u16, delay: &str| json!({"status": status, "headers": {"retry-after": delay}});
    let dead_letter = |status: u16, value: &str| json!({"status": status, "headers": {"rsc-dead-letter": value}, "body": REJECTION});
    let rejected = format!("HTTP 422: {REJECTION}");
    let endless_error = format!("HTTP 500: {}", "x".repeat(1_000));
    // The key, the responses, the `deliveries` of each request, and the start of the dead letter's error.
    let cases: [(&str, Value, &[u64], Option<&str>); 16] = [
        ("large success", json!([{"status": 200, "body": "large"}]), &[1], None),
        ("stalled success", twice(json!({"status": 200, "body": "late"})), &[1, 2], Some("timed out")),
        ("permanent", json!([dead_letter(422, "true")]), &[1], Some(&rejected)),
        ("status alone", json!([{"status": 422, "body": REJECTION}]), &[1, 2], None),
        ("header alone", json!([dead_letter(500, "true")]), &[1, 2], None),
        ("header that says no", json!([dead_letter(422, "false")]), &[1, 2], None),
        ("gateway timeout", twice(json!({"status": 504, "body": REJECTION})), &[1, 2], Some("HTTP 504")),
        ("delayed", json!([delayed(429, "1"), delayed(503, "0")]), &[1, 1, 1], None),
        ("busy", twice(json!({"status": 503})), &[1, 2], Some("HTTP 503")),
        ("malformed delay", twice(delayed(429, "soon")), &[1, 2], Some("HTTP 429")),
        ("delay on another status", json!([delayed(500, "600")]), &[1, 2], None),
        ("redirect", twice(json!({"status": 307, "headers": {"location": "/"}})), &[1, 2], Some("HTTP 307")),
        ("echo", twice(json!({"status": 401, "body": "echo"})), &[1, 2], Some("HTTP 401: Bearer [secret]")),
        ("endless error", twice(json!({"status": 500, "body": "endless"})), &[1, 2], Some(&endless_error)),
        ("reset", twice(json!("reset")), &[1, 2], Some("no response from the application")),
        ("timeout", twice(json!("late")), &[1, 2], Some("timed out after 2s")),
    ];
    for (key, responses, ..) in &cases {
        forwarding.publish(key, responses.clone()).await;
    }
    let _application = forwarding.start_application();
    let _sidecar =
        forwarding.start_sidecar(&["--max-deliveries=2", "--handler-timeout=2s", "--log-filter=debug"]);
    forwarding.requests(cases.len()).await;
    wait_until_acked(&forwarding.fixture.redis, 1).await;

    let requests = forwarding.requests(0).await;
    let dead_letters = forwarding.dead_letters().await;
    for (key, _, expected, error) in cases {
        assert_eq!(deliveries(&requests, key), expected, "{key}");
        assert_eq!(dead_letters.contains_key(key), error.is_some(), "{key}: {dead_letters:?}");
        assert!(error.is_none_or(|error| dead_letters[key].starts_with(error)), "{key}: {dead_letters:?}");
    }
    let delayed = requests.iter().filter(|request| request["body"]["key"] == "delayed");
    let times: Vec<u64> = delayed.map(|request| request["atMs"].as_u64().unwrap()).collect();
    assert!(times[1] - times[0] >= 1_000, "{times:?}");
    let log = forwarding.fixture.stderr();
    assert!(log.contains("HTTP 422") && !log.contains(REJECTION) && !log.contains(SECRET), "{log}");
}

#[tokio::test]
async fn key_waits_out_a_gateway_timeout_in_the_next_sidecar_too() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("job", json!([{"status": 504}])).await;
    forwarding.publish("ended", json!([{"status": 504, "headers": {"retry-after": "0"}}])).await;
    let _application = forwarding.start_application();
    let mut first = forwarding.start_sidecar(&["--handler-timeout=10s", "--concurrency=1"]);
    assert_eq!(deliveries(&forwarding.requests(3).await, "ended"), [1, 2]);
    first.signal(Signal::TERM);
    assert_eq!(finish(first).await.0, Some(0));

    let _second = forwarding.start_sidecar(&[]);
    forwarding.publish("other", json!([])).await;
    let requests = forwarding.requests(5).await;
    assert_eq!(deliveries(&requests, "job"), [1, 2]);
    let time_of =
        |index: usize| requests[index]["atMs"].as_u64().unwrap() - requests[0]["atMs"].as_u64().unwrap();
    assert_eq!(requests[3]["body"]["key"], "other");
    assert!(time_of(3) < 9_000 && time_of(4) >= 9_500, "{requests:?}");
}

#[tokio::test]
async fn overdue_request_retains_its_key_when_a_sidecar_joins_until_its_own_exits() {
    let forwarding = Forwarding { fixture: Fixture::with_lease(2, 600_000).await, port: free_port() };
    let publish = async |shard: u32, key: &str, responses: &str| {
        let command = ["XADD", &format!("orders:{shard}"), "*", "rsc-key", key, "responses", responses];
        forwarding.fixture.redis.command::<String>(&command).await;
    };
    publish(0, "job 0", r#"["hold"]"#).await;
    publish(1, "job 1", r#"["hold"]"#).await;
    let _application = forwarding.start_application();
    let mut first = forwarding.start_sidecar(&["--handler-timeout=500ms", "--drain-timeout=100ms"]);
    forwarding.requests(2).await;

    let mut second = forwarding.start_sidecar(&[]);
    let is_retained = async || {
        let fences = [0, 1].map(|shard| rsc_protocol::keys::fence_key("orders", shard));
        let mut records = 0;
        for fence in fences {
            records += forwarding.fixture.redis.command::<u32>(&["HEXISTS", &fence, "retained:g"]).await;
        }
        records == 1
    };
    wait_until("one shard has moved", is_retained).await;
    publish(0, "other 0", "[]").await;
    publish(1, "other 1", "[]").await;
    let requests = forwarding.requests(4).await;
    assert_eq!([deliveries(&requests, "job 0"), deliveries(&requests, "job 1")], [[1], [1]]);

    first.signal(Signal::TERM);
    assert_eq!(finish(first).await.0, Some(3));
    let requests = forwarding.requests(6).await;
    assert_eq!([deliveries(&requests, "job 0"), deliveries(&requests, "job 1")], [[1, 2], [1, 2]]);
    assert!(!second.has_exited());
}

#[tokio::test]
async fn request_that_has_timed_out_is_overdue_and_blocks_only_its_key() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("job", json!(["hold"])).await;
    let mut application = forwarding.start_application();
    let _sidecar = forwarding.start_sidecar(&["--handler-timeout=1s", "--concurrency=1"]);
    let is_overdue = async || {
        let path = "/coord/v1/monitoring/streams/orders/groups/g/pending";
        forwarding.fixture.daemon.api().get(path).await.success()["keys"][0]["state"] == "OVERDUE"
    };
    wait_until("the request is overdue", is_overdue).await;

    forwarding.assert_job_waits_for(&mut application).await;
    assert!(forwarding.fixture.stderr().contains("timed out after 1s"));
}

#[tokio::test]
async fn key_waits_for_a_request_whose_lease_has_expired() {
    let forwarding = Forwarding { fixture: Fixture::with_lease(1, 3_000).await, port: free_port() };
    forwarding.publish("job", json!(["hold"])).await;
    let mut application = forwarding.start_application();
    let _sidecar = forwarding.start_sidecar(&[]);
    forwarding.requests(1).await;
    forwarding.fixture.redis.pause();
    wait_until("the shard is lost", async || forwarding.fixture.stderr().contains("shard lost")).await;
    forwarding.fixture.redis.resume();

    forwarding.assert_job_waits_for(&mut application).await;
}

#[tokio::test]
async fn success_counts_although_a_request_asks_to_cancel() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("running", json!(["hold"])).await;
    forwarding.publish("delayed", json!([{"status": 429, "headers": {"retry-after": "300"}}])).await;
    let mut application = forwarding.start_application();
    let _sidecar = forwarding.start_sidecar(&[]);
    forwarding.requests(2).await;
    for key in ["running", "delayed"] {
        let body = json!({"key": key, "backlog": true, "cancel": true, "requestedBy": "test"});
        forwarding.fixture.daemon.api().post("/coord/v1/streams/orders/groups/g/skip", &body).await.success();
    }
    wait_until("the requests are read", async || !forwarding.dead_letters().await.is_empty()).await;

    application.signal(Signal::USR2);
    wait_until_acked(&forwarding.fixture.redis, 1).await;
    assert_eq!(Vec::from_iter(forwarding.dead_letters().await.into_keys()), ["delayed"]);
}

#[tokio::test]
async fn success_that_is_cut_off_is_a_failure() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("a", json!([{"status": 200, "body": "cut"}])).await;
    let _processes = [forwarding.start_application(), forwarding.start_sidecar(&["--max-deliveries", "1"])];
    wait_until("it is dead-lettered", async || !forwarding.dead_letters().await.is_empty()).await;
    let error = &forwarding.dead_letters().await["a"];
    assert!(error.starts_with("HTTP 200, but the response was cut off"), "{error}");
}

#[tokio::test]
async fn failure_counts_only_while_the_health_check_passes() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("during the outage", json!(["down"])).await;
    let mut application = forwarding.start_application();
    let health = format!("--health-url=http://127.0.0.1:{}/health", forwarding.port);
    let _sidecar = forwarding.start_sidecar(&[&health, "--max-deliveries=1"]);
    forwarding.requests(1).await;
    forwarding.wait_for_member("EXPIRED").await;
    forwarding.fixture.wait_for_status("/readyz", "the health check failed: HTTP 502").await;

    application.signal(Signal::HUP);
    wait_until_acked(&forwarding.fixture.redis, 1).await;
    assert!(deliveries(&forwarding.requests(2).await, "during the outage").iter().all(|count| *count == 1));
    forwarding.publish("bad", json!(vec![json!({"status": 502}); 10])).await;
    wait_until("it is dead-lettered", async || !forwarding.dead_letters().await.is_empty()).await;
    assert_eq!(Vec::from_iter(forwarding.dead_letters().await.into_keys()), ["bad"]);
}

#[tokio::test]
async fn frozen_application_loses_its_shards_but_not_the_key_of_its_open_request() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("running", json!(["hold"])).await;
    let mut application = forwarding.start_application();
    let health = format!("--health-url=http://127.0.0.1:{}/health", forwarding.port);
    let _sidecar = forwarding.start_sidecar(&[&health, "--max-deliveries=1"]);
    forwarding.requests(1).await;

    application.signal(Signal::STOP);
    forwarding.wait_for_member("EXPIRED").await;

    application.signal(Signal::CONT);
    forwarding.assert_other_key_runs().await;
    application.signal(Signal::USR2);
    wait_until_acked(&forwarding.fixture.redis, 1).await;
    assert_eq!(deliveries(&forwarding.requests(2).await, "running"), [1]);
    assert_eq!(forwarding.dead_letters().await, BTreeMap::new());
}

#[tokio::test]
async fn trouble_of_one_stream_does_not_stop_the_others() {
    let forwarding = Forwarding::new().await;
    for stream in ["unreachable", "stuck"] {
        Stream::create(&forwarding.fixture.daemon.api(), stream, 1, &["g"]).await;
        forwarding.publish_to(stream, stream, json!(["hold"])).await;
    }
    let unreachable = format!("--forward=unreachable=http://127.0.0.1:{}", free_port());
    let stuck = format!("--forward=stuck=http://127.0.0.1:{}/stuck", forwarding.port);
    let missing = format!("--forward=missing=http://127.0.0.1:{}/missing", forwarding.port);
    let _application = forwarding.start_application();
    let _sidecar = forwarding.start_sidecar(&[&missing, &unreachable, &stuck, "--concurrency=1"]);
    assert_eq!(forwarding.requests(1).await[0]["url"], "/stuck");

    forwarding.publish("a", json!([])).await;
    assert_eq!(forwarding.requests(2).await[1]["url"], "/orders?v=1");
    forwarding.fixture.wait_for_status("/readyz", "missing: ").await;
    forwarding.fixture.wait_for_status("/readyz", "; unreachable: ").await;

    Stream::create(&forwarding.fixture.daemon.api(), "missing", 1, &["g"]).await;
    forwarding.publish_to("missing", "a", json!([])).await;
    assert_eq!(forwarding.requests(3).await[2]["url"], "/missing");
}

#[tokio::test]
async fn does_not_reuse_a_connection_that_the_application_may_be_closing() {
    let forwarding = Forwarding::new().await;
    let delayed = json!([{"status": 429, "headers": {"retry-after": "1.2"}}]);
    forwarding.publish("a", delayed).await;
    let _processes = [forwarding.start_application(), forwarding.start_sidecar(&["--max-deliveries", "1"])];
    forwarding.requests(2).await;
    wait_until_acked(&forwarding.fixture.redis, 1).await;
    assert_eq!(forwarding.dead_letters().await, BTreeMap::new());
}

#[tokio::test]
async fn is_a_member_only_while_the_application_listens() {
    let forwarding = Forwarding::new().await;
    let _sidecar = forwarding.start_sidecar(&[]);
    forwarding.fixture.wait_for_status("/readyz", "cannot connect to the application").await;
    assert!(forwarding.fixture.members().await.is_empty());

    // No request tells an idle sidecar of the crash.
    let application = forwarding.start_application();
    forwarding.fixture.wait_for_status("/readyz", "UP").await;
    drop(application);
    forwarding.wait_for_member("EXPIRED").await;

    // A message that crashes the application is counted once each time, and its refused retries are not.
    forwarding.publish("poison", json!(["crash"])).await;
    for _ in 0..2 {
        forwarding.start_application().wait().await;
        forwarding.wait_for_member("EXPIRED").await;
    }
    assert_eq!(deliveries(&forwarding.requests(2).await, "poison"), [1, 2]);
}

/// A failure would dead-letter both messages, because they have one delivery each.
#[tokio::test]
async fn crash_of_the_application_is_no_failure_of_any_stream() {
    let forwarding = Forwarding::new().await;
    let redis = &forwarding.fixture.redis;
    Stream::create(&forwarding.fixture.daemon.api(), "other", 1, &["g"]).await;
    forwarding.publish("innocent", json!(["hold"])).await;
    let application = forwarding.start_application();
    let other = format!("--forward=other=http://127.0.0.1:{}", forwarding.port);
    let _sidecar = forwarding.start_sidecar(&[&other, "--max-deliveries", "1"]);
    forwarding.requests(1).await;
    forwarding.publish_to("other", "poison", json!(["crash"])).await;
    application.wait().await;
    forwarding.wait_for_member("EXPIRED").await;

    let pending = pending_entries(redis, 0).await;
    assert!(pending[0].1.ends_with(":waiting-1-1"), "{pending:?}");
    assert!(!redis.exists("orders:g:dlq") && !redis.exists("other:g:dlq"));
}

#[tokio::test]
async fn refused_request_is_no_delivery_and_running_one_keeps_its_key() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("running", json!(["hold"])).await;
    let mut application = forwarding.start_application();
    let _sidecar = forwarding.start_sidecar(&["--max-deliveries", "1"]);
    forwarding.requests(1).await;
    application.signal(Signal::TERM);
    let is_closed = async || tokio::net::TcpStream::connect(("127.0.0.1", forwarding.port)).await.is_err();
    wait_until("the port is closed", is_closed).await;
    forwarding.publish("refused", json!([])).await;
    forwarding.wait_for_member("EXPIRED").await;
    assert_eq!(pending_entries(&forwarding.fixture.redis, 0).await.len(), 2);

    application.signal(Signal::USR2);
    let is_acknowledged = async || pending_entries(&forwarding.fixture.redis, 0).await.len() == 1;
    wait_until("the running message is acknowledged", is_acknowledged).await;
    let _application = forwarding.start_application();
    wait_until_acked(&forwarding.fixture.redis, 1).await;
    let requests = forwarding.requests(2).await;
    assert_eq!([deliveries(&requests, "running"), deliveries(&requests, "refused")], [[1], [1]]);
    assert_eq!(forwarding.dead_letters().await, BTreeMap::new());
}

#[tokio::test]
async fn sigterm_drains_requests_and_publishes_until_they_end() {
    let forwarding = Forwarding::new().await;
    let mut waiting = forwarding.start_sidecar(&[]);
    forwarding.fixture.wait_for_status("/readyz", "cannot connect to the application").await;
    waiting.signal(Signal::TERM);
    assert_eq!(finish(waiting).await.0, Some(0));

    forwarding.publish("a", json!(["hold"])).await;
    let mut application = forwarding.start_application();
    let mut sidecar = forwarding.start_sidecar(&["--listen=127.0.0.1:0"]);
    forwarding.requests(1).await;
    sidecar.signal(Signal::TERM);
    forwarding.wait_for_member("LEAVING").await;
    let mut connection = RawConnection::open(&forwarding.fixture.address("listening on http://").await).await;
    let body = r#"[{"key":"b","data":1}]"#;
    let headers = format!("authorization: Bearer {SECRET}\r\ncontent-type: application/json\r\n");
    let head = format!(
        "POST /publish/orders HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {}",
        body.len()
    );
    connection.send(format!("{head}\r\n\r\n{body}").as_bytes()).await;
    assert_eq!(connection.read_response(false).await.status, 200);
    application.signal(Signal::USR2);
    assert_eq!(finish(sidecar).await.0, Some(0));
    assert_eq!(pending_entries(&forwarding.fixture.redis, 0).await, []);
}

#[tokio::test]
async fn sidecar_that_exits_beside_a_request_leaves_its_group_and_a_wait() {
    let forwarding = Forwarding { fixture: Fixture::with_lease(1, 600_000).await, port: free_port() };
    forwarding.publish("job", json!(["hold"])).await;
    let _application = forwarding.start_application();
    let mut sidecar = forwarding.start_sidecar(&["--drain-timeout=100ms", "--handler-timeout=15s"]);
    forwarding.requests(1).await;
    sidecar.signal(Signal::TERM);
    assert_eq!(finish(sidecar).await.0, Some(3));

    forwarding.assert_job_waits_out_its_timeout().await;
}

#[tokio::test]
async fn sidecar_that_is_killed_during_its_shutdown_leaves_a_wait() {
    let forwarding = Forwarding { fixture: Fixture::with_lease(1, 3_000).await, port: free_port() };
    forwarding.publish("job", json!(["hold"])).await;
    let _application = forwarding.start_application();
    let mut sidecar = forwarding.start_sidecar(&["--handler-timeout=15s"]);
    forwarding.requests(1).await;
    sidecar.signal(Signal::TERM);
    let interrupted_with_delay = ":waiting-1-0-0-0-0-";
    let is_stored =
        async || pending_entries(&forwarding.fixture.redis, 0).await[0].1.contains(interrupted_with_delay);
    wait_until("the stop is stored", is_stored).await;
    drop(sidecar);

    forwarding.assert_job_waits_out_its_timeout().await;
}

#[tokio::test]
async fn sidecar_that_exits_while_its_health_check_fails_leaves_a_wait() {
    let forwarding = Forwarding { fixture: Fixture::with_lease(1, 600_000).await, port: free_port() };
    forwarding.publish("job", json!(["hold"])).await;
    let _application = forwarding.start_application();
    let health_port = free_port();
    let checked = forwarding.start_application_on(health_port);
    let health = format!("--health-url=http://127.0.0.1:{health_port}/health");
    let mut sidecar = forwarding.start_sidecar(&[&health, "--drain-timeout=100ms", "--handler-timeout=15s"]);
    forwarding.requests(1).await;
    drop(checked);
    forwarding.wait_for_member("EXPIRED").await;
    sidecar.signal(Signal::TERM);
    assert_eq!(finish(sidecar).await.0, Some(3));

    forwarding.assert_job_waits_out_its_timeout().await;
}

#[tokio::test]
async fn shard_moves_at_sigterm_while_a_request_retains_its_key() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("job", json!(["hold"])).await;
    forwarding.publish("job", json!([])).await;
    let mut application = forwarding.start_application();
    let mut stopping = forwarding.start_sidecar(&["--handoff-wait=0s"]);
    forwarding.requests(1).await;
    stopping.signal(Signal::TERM);
    forwarding.wait_for_member("EXPIRED").await;

    let _successor = forwarding.start_sidecar(&[]);
    forwarding.publish("other", json!([])).await;
    assert_eq!(forwarding.requests(2).await[1]["body"]["key"], "other");
    assert!(!stopping.has_exited());

    application.signal(Signal::USR2);
    assert_eq!(finish(stopping).await.0, Some(0));
    let requests = forwarding.requests(3).await;
    assert_eq!(deliveries(&requests, "job"), [1, 1]);
    assert_ne!(requests[0]["body"]["id"], requests[2]["body"]["id"]);
    wait_until_acked(&forwarding.fixture.redis, 1).await;
}

#[tokio::test]
async fn sidecar_stays_while_an_overdue_request_retains_its_key() {
    let forwarding = Forwarding::new().await;
    forwarding.publish("job", json!(["hold"])).await;
    let mut application = forwarding.start_application();
    let mut stopping = forwarding.start_sidecar(&["--handoff-wait=0s", "--drain-timeout=100ms"]);
    forwarding.requests(1).await;
    stopping.signal(Signal::TERM);
    let is_given_up = async || forwarding.fixture.stderr().contains("still running after the drain timeout");
    wait_until("the stop has given up", is_given_up).await;

    let _successor = forwarding.start_sidecar(&[]);
    forwarding.publish("other", json!([])).await;
    assert_eq!(forwarding.requests(2).await[1]["body"]["key"], "other");
    assert!(!stopping.has_exited());

    application.signal(Signal::USR2);
    assert_eq!(finish(stopping).await.0, Some(3));
    assert_eq!(deliveries(&forwarding.requests(3).await, "job"), [1, 2]);
}

#[tokio::test]
async fn rejects_invalid_arguments_without_waiting_for_the_application() {
    let fixture = Fixture::new(1).await;
    for (arguments, expected) in [
        (&[][..], "--forward <STREAM=URL>|--listen <ADDRESS>"),
        (&["--forward=http://127.0.0.1:1/?password=hunter2"], "expected STREAM=URL"),
        (&["--forward==http://127.0.0.1:1"], "--forward"),
        (&["--forward=a=localhost:3000"], "expected an http:// URL"),
        (&["--forward=a=https://127.0.0.1:1"], "expected an http:// URL"),
        (&["--forward=a=http://me:hunter2@127.0.0.1:1"], "must not contain credentials"),
        (&["--forward=a=http://127.0.0.1:1", "--forward=a=http://127.0.0.1:2"], "appears twice"),
        (&["--forward=a=http://127.0.0.1:1", "--health-url=/health"], "--health-url: expected"),
        (&["--forward=a=http://127.0.0.1:1", "--concurrency=0"], "--concurrency"),
        (&["--forward=a=http://127.0.0.1:1", "--fail-key=a"], "unexpected argument"),
        (&["--listen=127.0.0.1:0", "--publish-timeout=0s"], "--publish-timeout"),
    ] {
        let (code, stderr) = finish(spawn(&mut fixture.command("sidecar", arguments))).await;
        assert_eq!(code, Some(2), "{stderr}");
        assert!(stderr.contains(expected) && !stderr.contains("hunter2"), "{stderr}");
    }
}
