//! Users who are limited to some streams, to a group, or to publishing.

use reqwest::{Method, StatusCode};
use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{Cli, Daemon, RedisServer, Response, join_request};
use serde_json::{Value, json};

const USERS: &str = "[security]\nusers = [\n\
    { username = 'root', password = 'pw', roles = ['ADMIN'] },\n\
    { username = 'shop', password = 'pw', roles = ['ADMIN'], streams = ['orders*', 'a', 'x:y'] },\n\
    { username = 'consumer', password = 'pw', roles = ['MEMBER', 'KEYS'], group = 'g' },\n\
    { username = 'producer', password = 'pw', roles = ['PRODUCER'] },\n]\n";

struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
}

impl Fixture {
    /// Starts a coordinator with these streams and groups.
    async fn new(groups: &[(&str, &str)]) -> Self {
        let redis = RedisServer::start();
        let fixture = Fixture { daemon: Daemon::redis(&redis).secure(USERS).start(), redis };
        for (stream, group) in groups {
            fixture.create("root", stream, group).await.success();
        }
        fixture
    }

    /// Like [`Self::new`], with groups that are older than the users.
    async fn with_older(groups: &[(&str, &str)]) -> Self {
        let redis = RedisServer::start();
        let open_daemon = Daemon::redis(&redis).start();
        for (stream, group) in groups {
            open_daemon.api().create_group(&GroupKey::new(*stream, *group).unwrap(), 1).await;
        }
        drop(open_daemon);
        Fixture { daemon: Daemon::redis(&redis).secure(USERS).start(), redis }
    }

    async fn send(&self, user: &str, method: Method, path: &str, body: Option<Value>) -> Response {
        let api = self.daemon.api();
        let request = api.request(method, path).basic_auth(user, Some("pw"));
        api.send(match body {
            Some(body) => request.json(&body),
            None => request,
        })
        .await
    }

    async fn create(&self, user: &str, stream: &str, group: &str) -> Response {
        let body = json!({"initialShardCount": 1, "requestedBy": "t"});
        self.send(user, Method::POST, &format!("/coord/v1/streams/{stream}/groups/{group}"), Some(body)).await
    }

    async fn monitor(&self, user: &str, path: &str) -> Response {
        self.send(user, Method::GET, &format!("/coord/v1/monitoring/{path}"), None).await
    }

    async fn join(&self, user: &str, stream: &str) {
        let path = format!("/coord/v1/streams/{stream}/groups/g/members/m/heartbeat");
        self.send(user, Method::POST, &path, Some(json!(join_request("m")))).await.success();
    }

    async fn corrupt(&self, stream: &str, group: &str) {
        let key = Keys::default().metadata(&GroupKey::new(stream, group).unwrap());
        self.redis.command::<i64>(&["HSET", &key, "aggregate", "{"]).await;
    }
}

/// Covers future routes too, because it takes them from the OpenAPI document.
#[tokio::test]
async fn no_route_reveals_or_changes_other_streams() {
    let fixture =
        Fixture::new(&[("orders", "g"), ("secret", "g"), ("secret", "bad"), ("secret", "lost")]).await;
    fixture.join("shop", "orders").await;
    fixture.join("root", "secret").await;
    fixture.corrupt("secret", "bad").await;
    let lost = Keys::default().metadata(&GroupKey::new("secret", "lost").unwrap());
    fixture.redis.command::<i64>(&["DEL", &lost]).await;

    let document = fixture.daemon.api().get("/openapi.json").await.success();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            if operation["security"] == json!([]) || operation["operationId"] == "events" {
                continue;
            }
            let method: Method = method.to_uppercase().parse().unwrap();
            let send = async |stream: &str| {
                let url = path.replace("{p}", stream).replace("{i}", "0").replace(['{', '}'], "");
                fixture.send("shop", method.clone(), &url, None).await
            };
            let own = send("%6Frders").await;
            let text = String::from_utf8_lossy(&own.body);
            assert!(!text.contains("secret"), "{method} {path}: {text}");
            assert_eq!(own.status == StatusCode::FORBIDDEN, path == "/metrics", "{method} {path}: {text}");
            if path.contains("/streams/{") {
                let message = send("secret").await.expect_error(ErrorCode::Forbidden);
                assert!(message.contains("may not access stream"), "{method} {path}: {message}");
            }
        }
    }
    let groups = fixture.monitor("shop", "groups").await.success();
    assert_eq!(groups["groups"][0]["streamPrefix"], "orders");
    let health = fixture.monitor("shop", "health").await.success();
    assert_eq!((&health["status"], &health["groupCount"]), (&json!("UP"), &json!(1)), "{health}");
    assert_eq!(fixture.monitor("root", "health").await.success()["status"], "DEGRADED");

    let cli = Cli::for_daemon(&fixture.daemon).env("RSC_PASSWORD", "pw");
    let dry_run = cli.run(&["create", "secret2", "--dry-run", "--user", "shop"]).await;
    assert!(dry_run.code != 0 && dry_run.stderr.contains("FORBIDDEN"), "{dry_run:?}");
}

#[tokio::test]
async fn narrow_users_reach_only_their_routes() {
    let fixture = Fixture::new(&[("p", "g"), ("p", "other")]).await;
    let document = fixture.daemon.api().get("/openapi.json").await.success();
    let admitted = async |user: &str, group: &str| {
        let mut admitted = Vec::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            let url = path.replace("{g}", group).replace(['{', '}'], "") + "?key=k";
            for (method, operation) in methods.as_object().unwrap() {
                let response = fixture.send(user, method.to_uppercase().parse().unwrap(), &url, None).await;
                let needs_role = operation["security"] != json!([]) && operation["operationId"] != "logout";
                if needs_role && response.status != StatusCode::FORBIDDEN {
                    admitted.push(operation["operationId"].as_str().unwrap());
                }
            }
        }
        admitted.sort_unstable();
        admitted.join(" ")
    };
    assert_eq!(admitted("producer", "g").await, "producer_routing stream_routing");
    let own = "dead_letters heartbeat pending producer_routing redrive_dead_letters retry skip will";
    assert_eq!(admitted("consumer", "%67").await, own);
    for group in ["other", "G", "g:x", "g%2F..%2Fother"] {
        assert_eq!(admitted("consumer", group).await, "", "{group}");
    }
}

#[tokio::test]
async fn percent_encoding_hides_nothing_from_authorization_or_audit() {
    let fixture = Fixture::new(&[("secret", "g")]).await;
    let body = Some(json!({"requestedBy": "test"}));
    let hidden = "/%63oord/v1/%6donitoring/%73treams/%73ecret/groups/g";
    fixture.send("shop", Method::GET, hidden, None).await.expect_error(ErrorCode::Forbidden);
    // The second name is the longest that a group can have.
    for (sent, recorded) in
        [("%67%2fh".to_owned(), "g%2Fh".to_owned()), ("%c3%a9".repeat(256), "%C3%A9".repeat(256))]
    {
        let path = format!("/coord/%761/%73treams/%6Frders/groups/{sent}");
        fixture.send("root", Method::POST, &path, body.clone()).await.success();
        let audit = fixture.monitor("shop", "audit?limit=1").await.success();
        assert_eq!(
            audit["entries"][0]["entry"]["path"],
            format!("/coord/v1/streams/orders/groups/{recorded}")
        );
    }
}

#[tokio::test]
async fn pages_audit_log_of_own_streams() {
    let fixture = Fixture::new(&[("orders1", "g"), ("secret", "g"), ("orders2", "g"), ("secret", "h")]).await;
    let first = fixture.monitor("shop", "audit?limit=1").await.success();
    assert_eq!(first["entries"][0]["entry"]["path"], "/coord/v1/streams/orders2/groups/g");
    let before = first["next"].as_str().unwrap();
    let second = fixture.monitor("shop", &format!("audit?limit=1&before={before}")).await.success();
    assert_eq!(second["entries"][0]["entry"]["path"], "/coord/v1/streams/orders1/groups/g");
    assert_eq!(second["next"], Value::Null);
}

#[tokio::test]
async fn new_stream_is_refused_if_the_redis_user_of_another_would_reach_it() {
    let fixture = Fixture::with_older(&[("a:old", "g")]).await;
    let message = fixture.create("root", "a:new", "g").await.expect_error(ErrorCode::InvalidRequest);
    assert!(message.contains("the user shop may use only a"), "{message}");
    let body = json!({"requestedBy": "t", "dryRun": true});
    let plan = fixture.send("root", Method::POST, "/coord/v1/streams/a:new", Some(body)).await;
    plan.expect_error(ErrorCode::InvalidRequest);

    for stream in ["a:old", "orders:eu", "other:eu"] {
        fixture.create("root", stream, "second").await.success();
    }
}

#[tokio::test]
async fn colliding_names_give_no_access_to_other_streams() {
    let fixture = Fixture::with_older(&[("a:b", "c"), ("x", "y:z")]).await;
    // The keys are reserved for `a:b`, whether or not its group exists.
    for group in ["b:c", "b:new"] {
        fixture.create("shop", "a", group).await.expect_error(ErrorCode::Forbidden);
        let body = json!({"requestedBy": "t", "consumerGroups": [group]});
        let response = fixture.send("shop", Method::POST, "/coord/v1/streams/a", Some(body)).await;
        response.expect_error(ErrorCode::Forbidden);
    }
    let message = fixture.create("shop", "x:y", "z").await.expect_error(ErrorCode::GroupKeyCollision);
    assert!(!message.contains("stream x"), "{message}");
    fixture.create("root", "x:y", "z").await.expect_error(ErrorCode::GroupKeyCollision);
    let audit = fixture.monitor("shop", "audit").await.success().to_string();
    assert!(!audit.contains("of stream x"), "{audit}");
    fixture.create("shop", "x:y", "g").await.success();
    fixture.join("shop", "x:y").await;
    fixture.monitor("shop", "streams/x:y/groups/g/history").await.success();

    for (owner, alias) in [(("a:b", "c"), "streams/a/groups/b:c"), (("x", "y:z"), "streams/x:y/groups/z")] {
        let (history, path) = (format!("{alias}/history"), format!("/coord/v1/{alias}"));
        let force = json!({"requestedBy": "t", "reason": "r", "force": true});
        for expected in [ErrorCode::GroupNotFound, ErrorCode::Forbidden] {
            fixture.monitor("shop", &history).await.expect_error(expected);
            fixture.send("shop", Method::DELETE, &path, Some(force.clone())).await.expect_error(expected);
            // Without metadata, nothing shows who owns the keys.
            let key = Keys::default().metadata(&GroupKey::new(owner.0, owner.1).unwrap());
            fixture.redis.command::<()>(&["SET", &key, "damaged"]).await;
        }
    }
    let groups = fixture.monitor("shop", "groups").await.success();
    assert_eq!(groups["groups"].as_array().unwrap().len(), 1, "{groups}");
}
