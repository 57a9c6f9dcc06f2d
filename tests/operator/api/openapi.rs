//! Checks `/openapi.json` and `/docs` against the server's actual behaviour.

use std::collections::{BTreeMap, BTreeSet};

use reqwest::{Method, StatusCode};
use rsc_protocol::audit::AuditOutcome;
use rsc_protocol::keys::Keys;
use rsc_protocol::resize::MigrationState;
use rsc_protocol::will::WillRequest;
use rsc_protocol::{ErrorBody, ErrorCode, GroupKey, HeartbeatEpoch, HeartbeatRequest};
use rsc_testkit::{
    Api, Daemon, Member, RedisServer, Response, Stream, heartbeat_until_stable, scale_body, wait_until,
};
use serde_json::{Value, json};

async fn document(api: &Api) -> Value {
    let response = api.get("/openapi.json").await;
    assert_eq!((response.status, response.header("content-type")), (StatusCode::OK, "application/json"));
    response.json()
}

/// Returns the method, path and OpenAPI object of every operation.
fn operations(document: &Value) -> Vec<(Method, String, &Value)> {
    let mut found = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let method = Method::from_bytes(method.to_uppercase().as_bytes()).unwrap();
            found.push((method, path.clone(), operation));
        }
    }
    found
}

/// Validates responses against the OpenAPI document and tracks coverage.
struct Contract {
    document: Value,
    /// The (operation ID, response key) pairs checked so far.
    seen: BTreeSet<(String, String)>,
    /// Validators by the text of their schema. Building one is slow.
    validators: BTreeMap<String, jsonschema::Validator>,
}

fn deny_unknown_fields(schema: &mut Value) {
    match schema {
        Value::Object(fields) => {
            if fields.contains_key("properties") && !fields.contains_key("additionalProperties") {
                fields.insert("additionalProperties".to_owned(), json!(false));
            }
            fields.values_mut().for_each(deny_unknown_fields);
        }
        Value::Array(values) => values.iter_mut().for_each(deny_unknown_fields),
        _ => {}
    }
}

impl Contract {
    async fn of(api: &Api) -> Self {
        let mut document = document(api).await;
        deny_unknown_fields(&mut document["components"]["schemas"]);
        Contract { document, seen: BTreeSet::new(), validators: BTreeMap::new() }
    }

    /// Returns the documented response for a status and marks it as covered.
    fn documented(&mut self, id: &str, status: StatusCode) -> Value {
        let operations = operations(&self.document);
        let (_, _, operation) =
            operations.iter().find(|(_, _, operation)| operation["operationId"] == id).unwrap();
        let exact = &operation["responses"][status.as_str()];
        assert!(!status.is_success() || exact.is_object(), "{id}: {status} is not in the document");
        let (name, documented) = if exact.is_object() {
            (status.as_str(), exact)
        } else {
            ("default", &operation["responses"]["default"])
        };
        self.seen.insert((id.to_owned(), name.to_owned()));
        documented.clone()
    }

    /// Returns the schema violations in `value`.
    fn errors(&mut self, schema: &Value, value: &Value) -> Vec<String> {
        let validator = self.validators.entry(schema.to_string()).or_insert_with(|| {
            let mut schema = schema.clone();
            schema["components"] = self.document["components"].clone();
            jsonschema::options().should_validate_formats(true).build(&schema).unwrap()
        });
        validator.iter_errors(value).map(|error| format!("{}: {error}", error.instance_path())).collect()
    }

    /// Asserts that a response matches the document.
    fn check(&mut self, id: &str, response: &Response) {
        let documented = self.documented(id, response.status);
        let media_type = response.header("content-type").split(';').next().unwrap().to_owned();
        let Some(content) = documented["content"].as_object() else {
            assert!(response.body.is_empty() && media_type.is_empty(), "{id}: {media_type}");
            return;
        };
        let content =
            content.get(&media_type).unwrap_or_else(|| panic!("{id}: {media_type} is not documented"));
        if media_type == "application/json" {
            let errors = self.errors(&content["schema"], &response.json());
            assert!(errors.is_empty(), "{id} {}: {errors:#?} {}", response.status, response.json());
        }
    }

    /// Like `check`, but also asserts the status and returns the body.
    fn check_as(&mut self, id: &str, status: u16, response: &Response) -> Value {
        assert_eq!(response.status.as_u16(), status, "{id}: {}", String::from_utf8_lossy(&response.body));
        self.check(id, response);
        response.json()
    }

    /// Checks every `GET` operation for the given group and migration.
    async fn read_everything(&mut self, api: &Api, stream: &str, group: &str, migration: &str) {
        for (method, path, operation) in operations(&self.document.clone()) {
            let id = operation["operationId"].as_str().unwrap();
            if method != Method::GET || id == "events" || id == "root" {
                continue;
            }
            let named =
                [("{p}", stream), ("{g}", group), ("{id}", migration), ("{i}", "0"), ("{asset}", "icon.svg")];
            let url = named.iter().fold(path, |path, (name, value)| path.replace(name, value));
            self.check(id, &api.get(&url).await);
        }
    }
}

#[tokio::test]
async fn documented_routes_exist_with_documented_security() {
    let users = "[security]\n\
                 users = [{ username = 'a', password = 'b', roles = ['READ'] }]\n";
    let daemon = Daemon::memory().secure(users).start();
    let api = daemon.api();
    let document = document(&api).await;
    let operations = operations(&document);
    assert!(operations.len() > 35, "{}", operations.len());
    for (method, path, operation) in operations {
        if operation["operationId"] == "events" {
            continue;
        }
        let url = path.replace("{i}", "0").replace("{asset}", "console.js").replace(['{', '}'], "");
        let response = api.send(api.request(method.clone(), &url)).await;
        let open = operation["security"].as_array().unwrap().is_empty();
        let is_route = !matches!(response.status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED);
        assert!(is_route, "{method} {url}: {}", response.status);
        assert_eq!(response.status == StatusCode::UNAUTHORIZED, !open, "{method} {url}: {}", response.status);
    }
}

#[tokio::test]
async fn documents_the_roles_that_each_operation_admits() {
    let roles = ["ADMIN", "KEYS", "MEMBER", "MESSAGES", "MONITOR", "PRODUCER", "READ", "WRITE"];
    let users = roles.map(|role| format!("{{ username = '{role}', password = 'pw', roles = ['{role}'] }}"));
    let daemon = Daemon::memory().secure(&format!("[security]\nusers = [{}]\n", users.join(", "))).start();
    let api = daemon.api();
    let document = document(&api).await;
    for (method, path, operation) in operations(&document) {
        if operation["security"] == json!([]) {
            continue;
        }
        // `KEYS` needs a key. Other routes reject the parameter only after they have checked the role.
        let url = path.replace(['{', '}'], "") + "?key=k";
        let mut admitted = BTreeSet::new();
        for role in roles {
            let response = api.send(api.request(method.clone(), &url).basic_auth(role, Some("pw"))).await;
            if response.status != StatusCode::FORBIDDEN {
                admitted.insert(role);
            }
        }
        let documented = operation["x-roles"].as_array().unwrap().iter().map(|role| role.as_str().unwrap());
        assert_eq!(documented.collect::<BTreeSet<_>>(), admitted, "{method} {path}");
    }
}

/// openapi-python-client refuses `"items": false`, and OpenAPI Generator a licence with only a name.
#[tokio::test]
async fn avoids_what_client_generators_refuse() {
    let daemon = Daemon::memory().start();
    let document = document(&daemon.api()).await;
    assert_eq!(document["info"]["license"]["identifier"], "MIT OR Apache-2.0");
    assert!(!document.to_string().contains(r#""items":false"#));
    let text = json!({"$ref": "#/components/schemas/FieldText"});
    assert_eq!(
        document["components"]["schemas"]["Message"]["properties"]["fields"]["items"],
        json!({"type": "array", "items": text, "prefixItems": [text, text], "minItems": 2, "maxItems": 2})
    );
}

#[tokio::test]
async fn responses_match_schemas() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().set("audit", "sink", "redis");
    let daemon = daemon.set("lag", "sample-interval", "100ms").start();
    let api = daemon.api();
    let mut contract = Contract::of(&api).await;
    let audit_fields = json!({"requestedBy": "t", "reason": "r"});
    let root = "/coord/v1/streams";

    // A group goes through handoff, resizing and eviction.
    let new = json!({"initialShardCount": 3, "requestedBy": "t", "consumerGroups": ["g"]});
    let plan = json!({"requestedBy": "t", "reason": "r", "dryRun": true});
    contract.check_as("create_stream", 200, &api.post(&format!("{root}/p"), &plan).await);
    contract.check_as("create_group", 200, &api.post(&format!("{root}/p/groups/h"), &plan).await);
    contract.check_as("create_stream", 201, &api.post(&format!("{root}/p"), &new).await);
    contract.check("create_stream", &api.post(&format!("{root}/p"), &new).await);
    let new = json!({"initialShardCount": 3, "requestedBy": "t"});
    contract.check_as("create_group", 201, &api.post(&format!("{root}/p/groups/h"), &new).await);
    contract.check("create_group", &api.post(&format!("{root}/p/groups/h"), &new).await);
    let group = GroupKey::new("p", "g").unwrap();
    let mut members = [Member::new(&api, &group, "m"), Member::new(&api, &group, "n")];
    members[0].drains_slowly = true;
    heartbeat_until_stable(&api, &group, &mut members[..1]).await;
    let script = "redis.call('XADD', KEYS[1], '*', 'name', 'value', string.char(255, 0), string.char(254))";
    redis.command::<()>(&["EVAL", script, "1", "p:0"]).await;
    for member in [1, 0, 1, 0] {
        let request = members[member].request();
        let response = api.try_heartbeat(&group, &request).await;
        contract.check_as("heartbeat", 200, &response);
        members[member].apply(&response.parse());
        contract.read_everything(&api, "p", "g", "none").await;
    }
    let unknown_member = Member::new(&api, &group, "x").request();
    let unknown_member = HeartbeatRequest { member_epoch: HeartbeatEpoch(9), ..unknown_member };
    contract.check_as("heartbeat", 200, &api.try_heartbeat(&group, &unknown_member).await);
    let will = json!(WillRequest::new("secret".to_owned(), 1_460));
    contract.check_as("will", 409, &api.post(&format!("{root}/p/groups/g/members/x/will"), &will).await);
    let mut scale = scale_body(2);
    scale["dryRun"] = json!(true);
    contract.check_as("scale_stream", 200, &api.post(&format!("{root}/p/scale"), &scale).await);
    scale["dryRun"] = json!(false);
    let scaled = contract.check_as("scale_stream", 202, &api.post(&format!("{root}/p/scale"), &scale).await);
    let migration = scaled["reshardingId"].as_str().unwrap().to_owned();
    contract.check("scale_stream", &api.post(&format!("{root}/p/scale"), &scale_body(9)).await);
    members[0].heartbeat().await;
    contract.read_everything(&api, "p", "g", &migration).await;
    let member = format!("{root}/p/groups/g/members/m");
    contract.check_as("evict_member", 200, &api.delete(&member, &audit_fields).await);
    contract.read_everything(&api, "p", "g", &migration).await;
    members[1].leave().await;
    contract.read_everything(&api, "p", "g", &migration).await;

    redis.command::<i64>(&["DEL", "p:1"]).await;
    wait_until("the sample has a problem", async || {
        let lag = api.get("/coord/v1/monitoring/streams/p/groups/g/lag").await;
        contract.check_as("group_lag", 200, &lag)["problems"][0]["severity"] == "ERROR"
    })
    .await;
    contract.check_as("lag", 200, &api.get("/coord/v1/monitoring/lag").await);
    contract.check_as("repair_shards", 200, &api.post(&format!("{root}/p/repair"), &audit_fields).await);

    // A single-group stream is scaled, rolled back and deleted.
    api.create_stream("s", 1).await;
    let path = format!("{root}/s/groups/s");
    redis.exec(&["XADD", "s:0", "*", "a", "b"]);
    redis.exec(&["XADD", "s:0", "9000000000000-0", "rsc-key", "k"]);
    redis.exec(&["XCLAIM", "s:0", "s", "gone", "0", "9000000000000-0", "FORCE", "JUSTID"]);
    contract.check_as("pending", 200, &api.get("/coord/v1/monitoring/streams/s/groups/s/pending").await);
    contract.check_as(
        "pending",
        200,
        &api.get("/coord/v1/monitoring/streams/s/groups/s/pending?key=k").await,
    );
    let erasure = json!({"prefix": "k", "requestedBy": "test", "dryRun": true});
    contract.check_as("erase", 200, &api.post(&format!("{root}/s/erase"), &erasure).await);
    let retry = json!({"key": "k", "requestedBy": "test", "dryRun": true});
    contract.check_as("retry", 200, &api.post(&format!("{path}/retry"), &retry).await);
    let backlog = json!({"key": {"base64": "/w=="}, "backlog": true, "requestedBy": "test", "dryRun": true});
    contract.check_as("skip", 200, &api.post(&format!("{path}/skip"), &backlog).await);
    let search = api.get("/coord/v1/monitoring/streams/s/groups/s/messages?key=k").await;
    assert_eq!(contract.check_as("search_messages", 200, &search)["messages"][0]["state"], "PENDING");
    let skip = json!({"shardIndex": 0, "id": "9000000000000-0", "requestedBy": "test", "reason": "test"});
    contract.check_as("skip", 200, &api.post(&format!("{path}/skip"), &skip).await);
    redis.exec(&["DEL", "s:s:dlq"]);
    let mut scale = scale_body(2);
    scale["deprecatedAfter"] = json!("2100-01-01T00:00:00Z");
    let scaled = contract.check_as("scale_group", 202, &api.post(&format!("{path}/scale"), &scale).await);
    let id = scaled["reshardingId"].as_str().unwrap().to_owned();
    let stream =
        Stream { api: api.clone(), prefix: "s".to_owned(), groups: vec![GroupKey::new("s", "s").unwrap()] };
    stream.wait_for(&id, MigrationState::Active).await;
    contract.check_as("ordering", 200, &api.get("/coord/v1/monitoring/streams/s/groups/s/ordering").await);
    contract.check_as("give_up_order", 200, &api.post(&format!("{path}/give-up-order"), &audit_fields).await);
    contract.check_as("roll_back", 200, &api.post(&format!("{path}/migrations/{id}/rollback"), &plan).await);
    contract.check_as("roll_back", 202, &stream.try_roll_back(&id).await);
    contract.read_everything(&api, "s", "s", &id).await;
    stream.wait_for(&id, MigrationState::RolledBack).await;
    scale["dryRun"] = json!(true);
    contract.check_as("scale_group", 200, &api.post(&format!("{path}/scale"), &scale).await);
    let stream_path = path.split_once("/groups/").unwrap().0;
    for (operation, parent) in [("stream_routing", stream_path), ("producer_routing", &path)] {
        let routing = format!("{parent}/producer-routing");
        let tag = api.get(&routing).await.header("etag").to_owned();
        let again = api.send(api.request(Method::GET, &routing).header("if-none-match", tag)).await;
        assert_eq!(again.status, StatusCode::NOT_MODIFIED);
        contract.check(operation, &again);
    }
    for (operation, action, status, mut body) in [
        ("change_settings", "settings", 200, json!({"memberLeaseTtlMs": 9_000})),
        ("pause", "pause", 200, json!({"shards": [0], "durationMs": 60_000})),
        ("resume", "resume", 200, json!({"dryRun": true})),
        ("seek", "seek", 200, json!({"to": "latest", "dryRun": true})),
        ("seek", "seek", 202, json!({"to": "latest"})),
    ] {
        (body["requestedBy"], body["reason"]) = (json!("ops"), json!("test"));
        contract.check_as(operation, status, &api.post(&format!("{path}/{action}"), &body).await);
    }
    contract.check_as("cancel_seek", 200, &api.delete(&format!("{path}/seek"), &audit_fields).await);
    contract.check_as("settings", 200, &api.get(&format!("{path}/settings")).await);
    contract.read_everything(&api, "s", "s", &id).await;
    redis.exec(&["XADD", "s:s:dlq", "1-1", "a", "b"]);
    let all = json!({"requestedBy": "t", "reason": "r", "all": true});
    for (id, action) in [("redrive_dead_letters", "redrive"), ("purge_dead_letters", "purge")] {
        contract.check_as(id, 200, &api.post(&format!("{path}/dead-letters/{action}"), &all).await);
    }
    let window = json!({"requestedBy": "t", "reason": "r", "windowMs": 0});
    contract.check_as("set_retention", 200, &api.post(&format!("{stream_path}/retention"), &window).await);
    contract.check_as("delete_group", 200, &api.delete(&path, &audit_fields).await);
    contract.check_as("delete_stream", 200, &api.delete(stream_path, &audit_fields).await);

    // Groups with corrupt or missing metadata.
    for name in ["broken", "gone"] {
        let group = api.create_stream(name, 1).await;
        let key = Keys::default().metadata(&group);
        let command: &[&str] =
            if name == "gone" { &["DEL", &key] } else { &["HSET", &key, "aggregate", "{"] };
        redis.command::<i64>(command).await;
        contract.read_everything(&api, name, name, "none").await;
        if name == "gone" {
            let beat = rsc_testkit::join_request("m");
            contract.check_as("heartbeat", 503, &api.try_heartbeat(&group, &beat).await);
        }
    }
    let operation = api.get("/coord/v1/monitoring/groups").await.json().to_string();
    assert!(operation.contains("GROUP_METADATA_CORRUPT"), "{operation}");

    // An error response from every operation.
    for (method, path, operation) in operations(&contract.document.clone()) {
        let id = operation["operationId"].as_str().unwrap();
        let url = path.replace("{i}", "0").replace("{asset}", "console.js").replace(['{', '}'], "");
        contract.check(id, &api.send(api.request(method, &format!("{url}?nonsense=1"))).await);
    }
    let audit = contract.check_as("audit", 200, &api.get("/coord/v1/monitoring/audit?limit=1000").await);
    for outcome in ["DONE", "PLANNED", "REFUSED"] {
        assert!(audit.to_string().contains(&format!("\"outcome\":\"{outcome}\"")), "{outcome}");
    }
    redis.kill();
    wait_until("readiness fails", async || !api.get("/readyz").await.status.is_success()).await;
    contract.read_everything(&api, "p", "g", &migration).await;
    contract.check("create_stream", &api.post(&format!("{root}/q"), &audit_fields).await);

    // With authentication enabled.
    let users = "[security]\n\
                 users = [{ username = 'a', password = 'b', roles = ['READ'] }]\n";
    let daemon = Daemon::memory().secure(users).start();
    let api = daemon.api();
    let login = "/coord/v1/auth/login";
    contract.check_as("login", 401, &api.post(login, &json!({"username": "a", "password": "x"})).await);
    let token =
        contract.check_as("login", 200, &api.post(login, &json!({"username": "a", "password": "b"})).await);
    let token = token["accessToken"].as_str().unwrap();
    let session = api.request(Method::GET, "/coord/v1/monitoring/session").bearer_auth(token);
    contract.check_as("session", 200, &api.send(session).await);
    let rejected = api.request(Method::POST, "/coord/v1/streams/p").bearer_auth(token).json(&new);
    contract.check_as("create_stream", 403, &api.send(rejected).await);
    let audit = api.request(Method::GET, "/coord/v1/monitoring/audit").bearer_auth(token);
    let audit = contract.check_as("audit", 200, &api.send(audit).await);
    assert!(audit.to_string().contains("\"errorCode\":\"FORBIDDEN\""), "{audit}");
    contract.read_everything(&api, "p", "g", "none").await;
    let logout = api.request(Method::POST, "/coord/v1/auth/logout").bearer_auth(token);
    contract.check_as("logout", 200, &api.send(logout).await);

    for (id, url) in [("console", "/console"), ("console_asset", "/console/icon.svg")] {
        let known = api.send(api.request(Method::GET, url).header("if-none-match", "*")).await;
        assert_eq!(known.status, StatusCode::NOT_MODIFIED, "{id}");
        contract.check(id, &known);
        contract.check_as(id, 400, &api.get(&format!("{url}?x=1")).await);
    }

    let staying = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let redirect = api.send(staying.get(daemon.url())).await;
    assert_eq!(redirect.header("location"), "console");
    contract.check("root", &redirect);

    let documented: BTreeSet<_> = operations(&contract.document)
        .iter()
        .flat_map(|(_, _, operation)| {
            let id = operation["operationId"].as_str().unwrap();
            let statuses = operation["responses"].as_object().unwrap().keys();
            statuses.map(|status| (id.to_owned(), status.clone())).collect::<Vec<_>>()
        })
        // `/livez` never fails.
        .filter(|(id, status)| id != "livez" || status != "default")
        // The response to an accepted will does not end.
        .filter(|(id, status)| id != "will" || status != "200")
        .collect();
    let unseen: Vec<_> = documented.difference(&contract.seen).collect();
    assert!(unseen.is_empty(), "documented responses not covered: {unseen:?}");
}

/// Covers the values that are hard to provoke through requests.
#[tokio::test]
async fn schemas_accept_all_enum_values() {
    let daemon = Daemon::memory().start();
    let mut contract = Contract::of(&daemon.api()).await;
    let named = |name: &str| json!({"$ref": format!("#/components/schemas/{name}")});
    let mut expect = |name: &str, value: Value| {
        let errors = contract.errors(&named(name), &value);
        assert!(errors.is_empty(), "{value}: {errors:?}");
    };
    for code in ErrorCode::ALL {
        let body = ErrorBody { in_doubt: true, ..ErrorBody::new(*code, "m") };
        expect("ErrorBody", serde_json::to_value(body).unwrap());
    }
    use AuditOutcome::{Done, Failed, Incomplete, Planned, Refused, Unanswered, Unchanged, Unknown};
    for outcome in [Done, Unchanged, Incomplete, Planned, Refused, Failed, Unknown, Unanswered] {
        expect("AuditOutcome", serde_json::to_value(outcome).unwrap());
    }
    for wrong in [json!("InvalidRequest"), json!(1), json!(null)] {
        assert!(!contract.errors(&named("ErrorCode"), &wrong).is_empty(), "{wrong}");
    }
}

#[tokio::test]
async fn documents_parameter_types_and_bounds() {
    let daemon = Daemon::memory().start();
    let document = document(&daemon.api()).await;
    let mut found = BTreeSet::new();
    for (_, _, operation) in operations(&document) {
        for parameter in operation["parameters"].as_array().unwrap() {
            assert!(!parameter["description"].as_str().unwrap().is_empty(), "{parameter}");
            let name = parameter["name"].as_str().unwrap();
            found.insert(format!(
                "{} {name} {}",
                parameter["in"].as_str().unwrap(),
                parameter["schema"]["type"]
            ));
            if name == "limit" {
                let bounds = (&parameter["schema"]["minimum"], &parameter["schema"]["maximum"]);
                assert_eq!(bounds, (&json!(1), &json!(1000)));
            }
        }
    }
    for expected in ["header If-None-Match \"string\"", "query limit \"integer\"", "path i \"integer\""] {
        assert!(found.contains(expected), "{expected}: {found:?}");
    }
}

#[tokio::test]
async fn reference_page_is_complete_and_self_contained() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    let response = api.get("/docs").await;
    assert_eq!(
        (response.status, response.header("content-type")),
        (StatusCode::OK, "text/html; charset=utf-8")
    );
    let policy = response.header("content-security-policy").to_owned();
    assert!(policy.starts_with("default-src 'none'; style-src 'sha256-"), "{policy}");
    let page = String::from_utf8(response.body.clone()).unwrap();
    for (_, path, operation) in operations(&document(&api).await) {
        let id = operation["operationId"].as_str().unwrap();
        assert!(page.contains(&format!("<h3 id=\"{id}\">")) && page.contains(&path), "{id}");
    }
    for outside in ["http://", "https://", "<script", "src=", "@import", "url("] {
        assert!(!page.contains(outside), "{outside}");
    }
    // Every internal link has a target.
    for link in page.match_indices("href=\"#").map(|(at, before)| &page[at + before.len()..]) {
        let target = link.split('"').next().unwrap();
        assert!(page.contains(&format!("id=\"{target}\"")), "{target}");
    }
}
