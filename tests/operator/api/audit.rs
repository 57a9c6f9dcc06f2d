//! The audit log, with both sinks.

use std::assert_matches;

use reqwest::{Method, StatusCode};
use rsc_protocol::audit::{AuditEntry, AuditOutcome, AuditResponse};
use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, Status};
use rsc_testkit::{
    Api, Cli, Daemon, Member, RawConnection, RedisServer, Stream, group_path, heartbeat_until_stable,
    monitoring_path, wait_until,
};
use serde_json::{Value, json};

const USERS: &str = "[security]\nusers = [\n\
     { username = 'ops', password = 'pw-ops', roles = ['WRITE'] },\n\
     { username = 'app', password = 'pw-app', roles = ['READ', 'KEYS'] },\n\
     { username = 'tool', password = 'pw-tool', roles = ['WRITE', 'KEYS'] },\n\
     { username = 'producer', password = 'pw-producer', roles = ['PRODUCER'] },\n\
     { username = 'reader', password = 'pw-reader', roles = ['READ'] },\n]\n";

async fn trail(api: &Api) -> AuditResponse {
    let request =
        api.request(Method::GET, "/coord/v1/monitoring/audit").basic_auth("reader", Some("pw-reader"));
    api.send(request).await.parse()
}

/// Returns the operators' entries, oldest first.
async fn entries(api: &Api) -> Vec<AuditEntry> {
    trail(api).await.entries.into_iter().rev().map(|row| row.entry.unwrap()).collect()
}

/// Returns the users in the applications' list, oldest first, as `rsc audit` shows them.
async fn application_users(daemon: &Daemon) -> Value {
    let cli = Cli::for_daemon(daemon).env("RSC_PASSWORD", "pw-reader");
    let audit = cli.run(&["audit", "--user", "reader", "--output", "json"]).await.expect_success().json();
    let rows = audit["applications"]["entries"].as_array().unwrap();
    rows.iter().rev().map(|row| row["entry"]["user"].clone()).collect()
}

async fn send(api: &Api, method: Method, path: &str, user: Option<&str>, body: &Value) -> StatusCode {
    let request = api.request(method, path).header("x-request-id", "the-request").json(body);
    let request = match user {
        Some(user) => request.basic_auth(user, Some(format!("pw-{user}"))),
        None => request,
    };
    api.send(request).await.status
}

fn sha256(body: &Value) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, body.to_string().as_bytes());
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

async fn assert_audits_every_mutation(daemon: &Daemon, sink: &str) {
    let api = daemon.api();
    let create = json!({"initialShardCount": 2, "requestedBy": "anna", "reason": "a new stream"});
    let scale = json!({"targetShardCount": 4, "requestedBy": "anna", "reason": "more load"});
    let mut dry = scale.clone();
    dry["dryRun"] = json!(true);
    let delete = json!({"requestedBy": "anna", "reason": "over", "force": true});
    let stream = "/coord/v1/streams/orders";
    for (method, path, user, body, status) in [
        (Method::POST, stream.to_owned(), Some("ops"), &create, 201),
        (Method::POST, stream.to_owned(), Some("ops"), &create, 409),
        (Method::POST, format!("{stream}/scale"), Some("reader"), &scale, 403),
        (Method::POST, format!("{stream}/scale"), None, &scale, 401),
        (Method::POST, format!("{stream}/scale"), Some("ops"), &dry, 200),
        (Method::POST, format!("{stream}/scale"), Some("ops"), &scale, 202),
        (Method::POST, format!("{stream}/scale?dryRun=true"), Some("ops"), &scale, 400),
        (Method::DELETE, format!("{stream}/groups/orders"), Some("ops"), &delete, 200),
    ] {
        assert_eq!(send(&api, method, &path, user, body).await, status, "{path}");
    }
    let by_key = json!({"key": "k", "requestedBy": "anna", "dryRun": true});
    for (user, action) in [("app", "retry"), ("app", "pause"), ("tool", "retry"), ("producer", "retry")] {
        send(&api, Method::POST, &format!("{stream}/groups/orders/{action}"), Some(user), &by_key).await;
    }
    assert_eq!(application_users(daemon).await, json!([null, "app", "app", "tool", "producer"]));
    assert_eq!(json!(trail(&api).await.sink), sink);
    let recorded = entries(&api).await;
    let rows: Vec<_> = recorded
        .iter()
        .map(|it| (it.action.as_str(), it.user.as_deref(), it.outcome, it.status, it.error_code))
        .collect();
    use AuditOutcome::{Done, Planned, Refused};
    assert_eq!(
        rows,
        [
            ("create_stream", Some("ops"), Done, 201, None),
            ("create_stream", Some("ops"), Refused, 409, Some(ErrorCode::StreamPrefixAlreadyExists)),
            ("scale_stream", Some("reader"), Refused, 403, Some(ErrorCode::Forbidden)),
            ("scale_stream", Some("ops"), Planned, 200, None),
            ("scale_stream", Some("ops"), Done, 202, None),
            ("scale_stream", Some("ops"), Refused, 400, Some(ErrorCode::InvalidRequest)),
            ("delete_group", Some("ops"), Done, 200, None),
        ]
    );
    let scaled = &recorded[4];
    assert_eq!((scaled.method.as_str(), scaled.path.as_str()), ("POST", "/coord/v1/streams/orders/scale"));
    assert_eq!((scaled.requested_by.as_deref(), scaled.reason.as_deref()), (Some("anna"), Some("more load")));
    assert_eq!((scaled.address.as_deref(), scaled.request_id.as_str()), (Some("127.0.0.1"), "the-request"));
    assert_eq!(scaled.before, Some(json!({"shardCount": 2})));
    assert_eq!(scaled.after.as_ref().unwrap()["shardCount"], 4);
    assert_eq!(scaled.body_sha256, Some(sha256(&scale)));
    assert_eq!((recorded[3].dry_run, recorded[3].after.clone()), (true, None));
    // The body of a forbidden request is never read.
    assert_eq!((recorded[2].body_sha256.clone(), recorded[2].requested_by.clone()), (None, None));
    assert_eq!(recorded[6].before.as_ref().unwrap()["consumerGroup"], "orders");
    assert_eq!(recorded[6].after, None);
    for entry in &recorded {
        daemon.wait_for_log(&format!("action=\"{}\"", entry.action)).await;
    }
    let log = daemon.wait_for_log(" audit request_id=").await;
    assert!(!log.contains("pw-ops") && !log.contains("pw-reader"));
}

#[tokio::test]
async fn log_sink_records_every_mutation() {
    let daemon = Daemon::with_own_redis().secure(USERS).start();
    assert_audits_every_mutation(&daemon, "log").await;
}

#[tokio::test]
async fn redis_sink_survives_restart() {
    let redis = RedisServer::start();
    let file = format!("{USERS}[audit]\nsink = 'redis'\n");
    let daemon = Daemon::redis(&redis).secure(&file).start();
    assert_audits_every_mutation(&daemon, "redis").await;
    let before = entries(&daemon.api()).await;
    drop(daemon);
    let daemon = Daemon::redis(&redis).secure(&file).start();
    assert_eq!(entries(&daemon.api()).await, before);
    assert_eq!(redis.command::<i64>(&["PTTL", &Keys::default().audit()]).await, -1);
    // Pagination returns the same entries.
    let page = |query: String| {
        let api = daemon.api();
        async move {
            let path = format!("/coord/v1/monitoring/audit?limit=3{query}");
            let request = api.request(Method::GET, &path).basic_auth("reader", Some("pw-reader"));
            api.send(request).await.parse::<AuditResponse>()
        }
    };
    let mut seen = Vec::new();
    let mut query = String::new();
    loop {
        let page = page(query).await;
        seen.extend(page.entries.into_iter().map(|row| row.entry.unwrap()));
        let Some(next) = page.next else { break };
        query = format!("&before={next}");
    }
    seen.reverse();
    assert_eq!(seen, before);
    // An entry written by another program is returned as unreadable.
    redis.command::<String>(&["XADD", &Keys::default().audit(), "*", "entry", "scribble"]).await;
    let newest = trail(&daemon.api()).await.entries.remove(0);
    assert_eq!((newest.entry, newest.unreadable.as_deref()), (None, Some("scribble")));
}

#[tokio::test]
async fn skip_of_an_application_does_not_outdate_a_plan() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).secure(&format!("{USERS}[audit]\nsink = 'redis'\n")).start();
    let api = daemon.api().with_basic_auth("ops", "pw-ops");
    Stream::create(&api, "orders", 1, &["billing"]).await;
    redis.exec(&["XADD", "orders:0", "*", "rsc-key", "k"]);
    let path = "/coord/v1/streams/orders/retention";
    let mut retention = json!({"windowMs": 1_000, "requestedBy": "ops", "reason": "r", "dryRun": true});
    let plan = api.post(path, &retention).await.success();

    let application = daemon.api().with_basic_auth("app", "pw-app");
    let skip = json!({"key": "k", "backlog": true, "requestedBy": "app"});
    application.post("/coord/v1/streams/orders/groups/billing/skip", &skip).await.success();

    retention["dryRun"] = false.into();
    retention["plan"] = plan["confirmWith"]["plan"].clone();
    assert_eq!(api.post(path, &retention).await.success()["windowMs"], 1_000);
}

#[tokio::test]
async fn sink_failure_is_logged_and_does_not_block_mutation() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).secure(&format!("{USERS}[audit]\nsink = 'redis'\n")).start();
    redis.command::<String>(&["SET", &Keys::default().audit(), "something else"]).await;
    let create = json!({"requestedBy": "anna"});
    assert_eq!(
        send(&daemon.api(), Method::POST, "/coord/v1/streams/orders", Some("ops"), &create).await,
        201
    );
    let unreadable = daemon
        .api()
        .send(
            daemon
                .api()
                .request(Method::GET, "/coord/v1/monitoring/audit")
                .basic_auth("reader", Some("pw-reader")),
        )
        .await;
    assert!(unreadable.expect_error(ErrorCode::RedisKeyInvalid).contains("not the audit trail"));
    let log = daemon.wait_for_log("failed to write audit entry").await;
    let lost = log.lines().find(|line| line.contains("failed to write audit entry")).unwrap();
    assert!(lost.contains("WRONGTYPE") && lost.contains("create_stream") && lost.contains("anna"), "{lost}");
    let reader = daemon.api().with_basic_auth("reader", "pw-reader");
    assert!(reader.metric("rsc_audit_write_failures_total").await >= 1.0);
}

#[tokio::test]
async fn limits_audited_denials() {
    let daemon = Daemon::memory().secure(USERS).start();
    let api = daemon.api();
    for user in [None, Some("reader")] {
        for _ in 0..20 {
            let status = send(&api, Method::POST, "/coord/v1/streams/orders", user, &json!({})).await;
            assert_eq!(status, if user.is_some() { 403 } else { 401 });
        }
    }
    // Per caller: the quota of five, plus the first denial over it.
    assert_eq!(application_users(&daemon).await, Value::Array(vec![Value::Null; 6]));
    assert_eq!(entries(&api).await.len(), 6);
    assert_eq!(trail(&api).await.dropped_refusals, Some(14));
}

#[tokio::test]
async fn command_hides_dry_runs_unless_asked() {
    let daemon = Daemon::memory().start();
    let cli = rsc_testkit::Cli::for_daemon(&daemon);
    cli.run(&["create", "orders"]).await.expect_success();
    cli.run(&["delete-stream", "orders", "--dry-run"]).await.expect_success();
    let newest = cli.run(&["audit", "--limit", "1"]).await.expect_success().stdout;
    assert!(newest.contains("create_stream") && !newest.contains("PLANNED"), "{newest}");
    assert!(cli.run(&["audit", "--dry-runs"]).await.expect_success().stdout.contains("PLANNED"));
}

#[tokio::test]
async fn rejects_ambiguous_dry_run() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    api.post("/coord/v1/streams/orders", &json!({"requestedBy": "anna"})).await.success();
    for (field, value) in [("dryRun", json!("true")), ("dryrun", json!(true)), ("dry_run", json!(true))] {
        let delete = json!({"requestedBy": "anna", "reason": "r", field: value});
        let response = api.delete("/coord/v1/streams/orders/groups/orders", &delete).await;
        response.expect_error(ErrorCode::InvalidRequest);
    }
    // With a duplicate key the last value wins, and the other fields are still audited.
    let twice = r#"{"requestedBy": "anna", "reason": "r", "dryRun": false, "dryRun": true}"#;
    let request = api.request(Method::DELETE, "/coord/v1/streams/orders/groups/orders");
    let response = api.send(request.header("content-type", "application/json").body(twice)).await;
    response.expect_error(ErrorCode::InvalidRequest);
    let trail: AuditResponse = api.get("/coord/v1/monitoring/audit").await.parse();
    let newest = trail.entries[0].entry.clone().unwrap();
    assert_eq!((newest.outcome, newest.requested_by.as_deref()), (AuditOutcome::Refused, Some("anna")));
}

#[tokio::test]
async fn audits_mutation_after_client_disconnects() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    redis.pause();
    let body = json!({"requestedBy": "anna"}).to_string();
    let mut connection = RawConnection::open(daemon.address()).await;
    let request = format!(
        "POST /coord/v1/streams/orders HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    connection.send(request.as_bytes()).await;
    wait_until("the request is in flight", async || {
        daemon.api().metric("rsc_http_requests_in_flight").await >= 2.0
    })
    .await;
    drop(connection);
    redis.resume();
    wait_until("the mutation is audited", async || daemon.log().contains("action=\"create_stream\"")).await;
    let response: AuditResponse = daemon.api().get("/coord/v1/monitoring/audit").await.parse();
    let entry = response.entries[0].entry.clone().unwrap();
    assert_eq!((entry.action.as_str(), entry.requested_by.as_deref()), ("create_stream", Some("anna")));
    assert_matches!(entry.outcome, AuditOutcome::Done | AuditOutcome::Failed);
}

#[tokio::test]
async fn eviction_fences_member_and_is_audited() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(4_000, 8_000).start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 4, &["g"]).await;
    let group = stream.group().clone();
    let mut members = [Member::new(&api, &group, "p"), Member::new(&api, &group, "m")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let path = |member: &str| format!("{}/members/{member}", group_path(&group));
    let body = json!({"requestedBy": "anna", "reason": "it hangs"});
    let message =
        api.delete(&path("p"), &json!({"reason": "x"})).await.expect_error(ErrorCode::InvalidRequest);
    assert!(message.contains("requestedBy"), "{message}");
    let message = api.delete(&path("q"), &body).await.expect_error(ErrorCode::NotFound);
    assert!(message.contains("has no member q"), "{message}");
    let missing = format!("{}/members/p", group_path(&group).replace("orders", "nowhere"));
    api.delete(&missing, &body).await.expect_error(ErrorCode::GroupNotFound);
    let evicted = api.delete(&path("p"), &body).await.success();
    assert_eq!((&evicted["previousState"], &evicted["state"]), (&json!("ACTIVE"), &json!("FENCED")));
    assert_eq!(evicted["heldShards"].as_array().unwrap().len(), 2);
    let again = api.delete(&path("p"), &body).await.success();
    assert_eq!((&again["previousState"], &again["state"]), (&json!("FENCED"), &json!("FENCED")));
    let [mut p, mut m] = members;
    // The evicted member's shards are held until its lease ends.
    let assignments = api.get(&format!("{}/assignments", monitoring_path(&group))).await.success();
    assert!(assignments.to_string().contains("EVICTED"), "{assignments}");
    let recorded = p.heartbeat().await;
    assert_eq!(recorded.status, Status::FencedMemberEpoch);
    wait_until("the remaining member owns all shards", async || {
        m.heartbeat().await;
        m.owned.len() == 4
    })
    .await;
    let trail: AuditResponse = api.get("/coord/v1/monitoring/audit").await.parse();
    let entry = trail.entries.iter().filter_map(|row| row.entry.as_ref()).find(|entry| {
        entry.action == "evict_member"
            && entry.before.as_ref().is_some_and(|before| before["state"] == "ACTIVE")
    });
    let entry = entry.unwrap();
    assert_eq!(
        (entry.reason.as_deref(), &entry.after),
        (Some("it hangs"), &Some(json!({"state": "FENCED"})))
    );
    assert!(api.metric("rsc_eviction_total").await >= 1.0);
}
