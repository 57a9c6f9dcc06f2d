//! Fuzzes the API: no request may cause a 500, and every error must be a valid error body.
//!
//! Inputs are random under `cargo test` and coverage-guided under `cargo bolero test`.

use std::pin::Pin;
use std::time::Duration;

use actix_web::body::{BoxBody, to_bytes};
use actix_web::dev::{Service, ServiceResponse};
use actix_web::http::header::{HeaderName, HeaderValue};
use actix_web::http::{Method, StatusCode, Uri};
use actix_web::test::{TestRequest, init_service};
use rsc_coordinator::Coordinator;
use rsc_protocol::ErrorBody;
use rsc_testkit::FuzzInput;
use serde_json::{Value, json};

/// Duration of each test when no fuzzer drives it.
const TEST_TIME: Duration = Duration::from_secs(3);
/// The server is replaced periodically, so that accumulated groups do not look like a memory leak.
const INPUTS_PER_SERVER: usize = 2_000;

const METHODS: &[&str] = &["GET", "POST", "DELETE", "HEAD", "PUT", "OPTIONS", "PATCH", "BREW"];
const NAMES: &[&str] = &["orders", "billing", "m1", "a b", "a%2Fb", "%00", "%ff", "x:y", "..", "{g}", ""];
const HEADERS: &[&str] = &[
    "authorization",
    "x-request-id",
    "content-type",
    "origin",
    "host",
    "traceparent",
    "accept",
    "cookie",
    "content-encoding",
    "expect",
    "x-forwarded-for",
];
const VALUES: &[&str] = &[
    "application/json",
    "Bearer x.y.z",
    "Basic YTpi",
    "http://evil.example",
    "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
    "1700000000000-0",
    "gzip",
    "100-continue",
    "",
];
const PATHS: &[&str] = &[
    "/coord/v1/streams/@",
    "/coord/v1/streams/@/scale",
    "/coord/v1/streams/@/producer-routing",
    "/coord/v1/streams/@/groups/@",
    "/coord/v1/streams/@/groups/@/scale",
    "/coord/v1/streams/@/groups/@/producer-routing",
    "/coord/v1/streams/@/groups/@/migrations/@",
    "/coord/v1/streams/@/groups/@/migrations/@/rollback",
    "/coord/v1/streams/@/groups/@/members/@/heartbeat",
    "/coord/v1/streams/@/groups/@/members/@/will",
    "/coord/v1/streams/@/groups/@/members/@",
    "/coord/v1/monitoring/streams/@/groups/@",
    "/coord/v1/monitoring/streams/@/groups/@/members",
    "/coord/v1/monitoring/streams/@/groups/@/assignments",
    "/coord/v1/monitoring/streams/@/groups/@/history",
    "/coord/v1/monitoring/streams/@/groups/@/offsets",
    "/coord/v1/monitoring/streams/@/groups/@/messages",
    "/coord/v1/monitoring/streams/@/groups/@/actor",
    "/coord/v1/monitoring/groups",
    "/coord/v1/monitoring/health",
    "/coord/v1/monitoring/audit",
    "/coord/v1/monitoring/session",
    "/coord/v1/auth/login",
    "/openapi.json",
    "/docs",
    "/console",
    "/console/@",
    "/livez",
    "/readyz",
    "/metrics",
    "/@",
];
const PARAMETERS: &[&str] = &["limit", "before", "stream", "shard", "order", "from", "to", "dryRun", "x"];

/// Valid bodies to mutate.
fn bodies() -> Vec<Value> {
    let row = json!({"streamPrefix": "orders", "shardIndex": 0});
    vec![
        json!({"initialShardCount": 4, "consumerGroups": ["billing"], "requestedBy": "a", "reason": "b"}),
        json!({"initialShardCount": 4, "requestedBy": "a", "reason": "b"}),
        json!({"targetShardCount": 6, "requestedBy": "a", "reason": "b", "dryRun": true}),
        json!({"requestedBy": "a", "reason": "b", "force": true}),
        json!({"username": "u", "password": "p"}),
        json!({
            "protocolVersion": 1, "requestId": "r", "memberId": "m1", "memberEpoch": 0, "metadataVersion": 0, "instanceId": "i",
            "sequence": 1, "runtimeConsumerCapacity": {"runtimeMaxConcurrency": 4, "availableConcurrency": 3}, "ownedShards": [row],
            "revokingShards": [{"streamPrefix": "orders", "shardIndex": 1, "state": "DRAINING", "inFlight": 1}], "shardProgress": [],
        }),
    ]
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<ServiceResponse<BoxBody>, actix_web::Error>>>>;

struct TestServer {
    coordinator: Coordinator,
    call: Box<dyn Fn(actix_http::Request) -> ResponseFuture>,
    inputs: usize,
}

impl TestServer {
    async fn new(insecure: bool) -> Self {
        let state = super::state(insecure);
        let coordinator = state.coordinator.clone();
        let app = init_service(super::application(state)).await;
        TestServer { coordinator, call: Box::new(move |request| Box::pin(app.call(request))), inputs: 0 }
    }

    async fn shutdown(self) {
        let _late = self.coordinator.terminate(Duration::from_secs(5)).await;
    }
}

/// Generates a request, or `None` if the input does not yield valid HTTP.
fn request(input: &mut FuzzInput<'_>) -> Option<actix_http::Request> {
    let mut path = String::new();
    for part in input.pick(PATHS).split_inclusive('@') {
        path.push_str(part.trim_end_matches('@'));
        if part.ends_with('@') {
            match input.below(4) {
                0 => path.extend(input.text().bytes().map(|byte| format!("%{byte:02x}"))),
                _ => path.push_str(input.pick(NAMES)),
            }
        }
    }
    for at in 0..input.below(3) {
        path.push(if at == 0 { '?' } else { '&' });
        path.push_str(input.pick(PARAMETERS));
        path.push('=');
        match input.below(3) {
            0 => path.push_str(&input.number().to_string()),
            1 => path.push_str(input.pick(NAMES)),
            _ => path.extend(input.bytes(16).iter().map(|byte| format!("%{byte:02x}"))),
        }
    }
    let uri: Uri = path.parse().ok()?;
    let method = Method::from_bytes(input.pick(METHODS).as_bytes()).ok()?;
    let mut request =
        TestRequest::default().method(method).uri(&uri.to_string()).peer_addr(([127, 0, 0, 1], 1).into());
    for _ in 0..input.below(3) {
        let name = HeaderName::from_static(input.pick(HEADERS));
        let value = match input.below(2) {
            0 => HeaderValue::from_bytes(input.bytes(200)),
            _ => HeaderValue::from_str(input.pick(VALUES)),
        };
        request = request.append_header((name, value.ok()?));
    }
    let body = match input.below(8) {
        0 => input.bytes(1_000).to_vec(),
        1 => "[".repeat(input.below(256) * 100).into_bytes(),
        2 => Vec::new(),
        _ => {
            let bodies = bodies();
            let mut body = bodies[input.below(bodies.len())].clone();
            for _ in 0..input.below(3) {
                input.mutate(&mut body);
            }
            request = request.insert_header(("content-type", "application/json"));
            body.to_string().into_bytes()
        }
    };
    Some(request.set_payload(body).to_request())
}

async fn try_requests(server: &TestServer, bytes: &[u8]) {
    let mut input = FuzzInput(bytes);
    for _ in 0..4 {
        let Some(request) = request(&mut input) else { continue };
        let label = format!("{} {}", request.method(), request.uri());
        let is_head = request.method() == Method::HEAD;
        let response = match (server.call)(request).await {
            Ok(response) => response.into_parts().1,
            Err(error) => panic!("{label}: {error}"),
        };
        let status = response.status();
        assert!(status.as_u16() < 500 || status == StatusCode::SERVICE_UNAVAILABLE, "{label}: {status}");
        let is = |kind: &str| {
            let value = response.headers().get("content-type").and_then(|value| value.to_str().ok());
            value.is_some_and(|value| value.starts_with(kind))
        };
        if (status.is_client_error() || status.is_server_error()) && !is_head {
            assert!(is("application/json"), "{label}: {status} {:?}", response.headers());
            let body = to_bytes(response.into_body()).await.unwrap();
            let parsed: ErrorBody = serde_json::from_slice(&body)
                .unwrap_or_else(|error| panic!("{label}: {error}: {}", String::from_utf8_lossy(&body)));
            assert!(!parsed.message.is_empty(), "{label}");
        }
        if input.is_empty() {
            break;
        }
    }
}

fn run(insecure: bool) {
    let system = actix_rt::System::new();
    let server = std::cell::RefCell::new(Some(system.block_on(TestServer::new(insecure))));
    let system = std::panic::AssertUnwindSafe(system);
    let server = std::panic::AssertUnwindSafe(server);
    bolero::check!().with_test_time(TEST_TIME).with_max_len(1_024).for_each(move |bytes: &[u8]| {
        let system = &system;
        let server = &server;
        let mut current = server.borrow_mut().take();
        if current.as_ref().is_none_or(|server| server.inputs >= INPUTS_PER_SERVER) {
            if let Some(old) = current.take() {
                system.block_on(old.shutdown());
            }
            current = Some(system.block_on(TestServer::new(insecure)));
        }
        if let Some(mut current) = current {
            current.inputs += 1;
            system.block_on(try_requests(&current, bytes));
            *server.borrow_mut() = Some(current);
        }
    });
}

#[test]
fn fuzz_requests() {
    run(true);
}

#[test]
fn fuzz_requests_with_users() {
    run(false);
}
