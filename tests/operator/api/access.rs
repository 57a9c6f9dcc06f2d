//! Authentication, roles, rate limits and security headers.

use reqwest::{Method, StatusCode};
use rsc_protocol::ErrorCode;
use rsc_testkit::{Api, Daemon, RawConnection, Response, group_path, join_request, monitoring_path};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

/// Configures one user per role, plus `hashed`, whose password comes from `rsc config hash-password`.
fn users(more: &str) -> String {
    let hash = hashed("sécret ß");
    format!(
        "[security]\n{more}\nusers = [\n\
         {{ username = 'root', password = 'pw-root', roles = ['ADMIN'] }},\n\
         {{ username = 'ops', password = 'pw-ops', roles = ['WRITE'] }},\n\
         {{ username = 'reader', password = 'pw-reader', roles = ['READ'] }},\n\
         {{ username = 'prom', password = 'pw-prom', roles = ['monitor'] }},\n\
         {{ username = 'app', password = 'pw-app', roles = ['MEMBER'] }},\n\
         {{ username = 'hashed', password = '{hash}', roles = ['READ'] }},\n]\n"
    )
}

fn hashed(password: &str) -> String {
    use std::io::Write;
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_rsc"))
        .args(["config", "hash-password"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    writeln!(child.stdin.take().unwrap(), "{password}").unwrap();
    String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap().trim().to_owned()
}

async fn as_user(api: &Api, method: Method, path: &str, user: &str, body: Option<&Value>) -> Response {
    let request = api.request(method, path).basic_auth(user, Some(format!("pw-{user}")));
    api.send(match body {
        Some(body) => request.json(body),
        None => request,
    })
    .await
}

fn create() -> Value {
    json!({"initialShardCount": 2, "requestedBy": "test", "reason": "r"})
}

#[tokio::test]
async fn keys_and_errors_of_changes_need_the_messages_role() {
    let redis = rsc_testkit::RedisServer::start();
    let daemon = Daemon::redis(&redis).secure(&users("")).start();
    let api = daemon.api();
    let post = async |user: &str, action: &str, mut body: Value| {
        body["requestedBy"] = "test".into();
        body["reason"] = "r".into();
        as_user(&api, Method::POST, &format!("/coord/v1/streams/orders/groups/g{action}"), user, Some(&body))
            .await
    };
    post("ops", "", json!({"initialShardCount": 1})).await.success();
    redis.exec(&["XADD", "orders:0", "*", "rsc-key", "secret"]);
    let fields = ["rsc-stream", "orders:0", "rsc-id", "1-1", "rsc-error", "secret", "rsc-key", "secret"];
    redis.exec(&[&["XADD", "orders:g:dlq", "*"], &fields[..]].concat());

    for action in ["/retry", "/skip", "/dead-letters/redrive", "/dead-letters/purge"] {
        for name in ["key", "error"] {
            let body = json!({name: "secret", "dryRun": true});
            post("ops", action, body.clone()).await.expect_error(ErrorCode::Forbidden);
            post("root", action, body).await.success();
        }
        post("root", action, json!({"key": ""})).await.expect_error(ErrorCode::InvalidRequest);
    }
    post("root", "/skip", json!({"key": 1_491_114_911})).await.expect_error(ErrorCode::InvalidRequest);
    let audit = as_user(&api, Method::GET, "/coord/v1/monitoring/audit", "reader", None).await.success();
    assert!(
        audit["entries"].as_array().unwrap()[..21].iter().all(|row| row["entry"]["bodySha256"].is_null())
    );

    let erasure = json!({"prefix": "secret", "requestedBy": "test", "dryRun": true});
    let erase = async |user| {
        as_user(&api, Method::POST, "/coord/v1/streams/orders/erase", user, Some(&erasure)).await
    };
    erase("ops").await.expect_error(ErrorCode::Forbidden);
    assert_eq!(erase("root").await.success()["result"]["keys"], json!(["secret"]));

    let all = json!({"all": true, "dryRun": true});
    let shown = post("root", "/dead-letters/redrive", all.clone()).await.success();
    assert_eq!(shown["errors"][0]["error"], "secret");
    let hidden = post("ops", "/dead-letters/redrive", all).await.success();
    assert_eq!(hidden["count"], 1);
    let audit = as_user(&api, Method::GET, "/coord/v1/monitoring/audit", "reader", None).await.success();
    for text in [hidden.to_string(), audit.to_string()] {
        assert!(!text.contains("secret") && !text.contains("1491114911"), "{text}");
    }
}

#[tokio::test]
async fn enforces_roles() {
    let daemon = Daemon::with_own_redis().secure(&users("")).start();
    let api = daemon.api();
    let group = rsc_protocol::GroupKey::new("orders", "g").unwrap();
    let (path, monitored) = (group_path(&group), monitoring_path(&group));
    assert_eq!(as_user(&api, Method::POST, &path, "ops", Some(&create())).await.status, StatusCode::CREATED);
    let beat = serde_json::to_value(join_request("m")).unwrap();
    let reads: Vec<String> = ["/health", "/session", "/groups", "/lag", "/audit"]
        .iter()
        .map(|end| format!("/coord/v1/monitoring{end}"))
        .chain(
            [
                "",
                "/members",
                "/assignments",
                "/migrations",
                "/offsets",
                "/lag",
                "/lag/history",
                "/ordering",
                "/actor",
                "/history",
            ]
            .iter()
            .map(|end| format!("{monitored}{end}")),
        )
        .chain([path.clone(), "/metrics".to_owned()])
        .collect();
    // These are sent without a body: an authorized caller gets 400, any other 403.
    let writes = [
        (Method::POST, "/coord/v1/streams/other".to_owned()),
        (Method::POST, "/coord/v1/streams/orders/scale".to_owned()),
        (Method::POST, "/coord/v1/streams/orders/repair".to_owned()),
        (Method::POST, format!("{path}/scale")),
        (Method::POST, format!("{path}/migrations/x/rollback")),
        (Method::POST, format!("{path}/settings")),
        (Method::POST, format!("{path}/pause")),
        (Method::POST, format!("{path}/retry")),
        (Method::POST, format!("{path}/skip")),
        (Method::POST, format!("{path}/give-up-order")),
        (Method::POST, format!("{path}/resume")),
        (Method::POST, format!("{path}/seek")),
        (Method::DELETE, format!("{path}/seek")),
        (Method::POST, path.clone()),
        (Method::DELETE, path.clone()),
        (Method::DELETE, "/coord/v1/streams/orders".to_owned()),
        (Method::POST, "/coord/v1/streams/orders/retention".to_owned()),
        (Method::POST, format!("{path}/dead-letters/redrive")),
        (Method::POST, format!("{path}/dead-letters/purge")),
        (Method::DELETE, format!("{path}/members/m")),
    ];
    for (user, can_read, can_write, can_heartbeat) in [
        ("root", true, true, true),
        ("ops", true, true, false),
        ("reader", true, false, false),
        ("prom", true, false, false),
        ("app", false, false, true),
    ] {
        for read in &reads {
            for method in [Method::GET, Method::HEAD] {
                let status = as_user(&api, method, read, user, None).await.status;
                let expected = if can_read { StatusCode::OK } else { StatusCode::FORBIDDEN };
                assert_eq!(status, expected, "{user} {read}");
            }
        }
        for (method, write) in &writes {
            let response = as_user(&api, method.clone(), write, user, None).await;
            if can_write {
                assert_eq!(response.status, StatusCode::BAD_REQUEST, "{user} {method} {write}");
            } else {
                let message = response.expect_error(ErrorCode::Forbidden);
                assert!(message.contains(user) && message.contains("ADMIN, WRITE"), "{message}");
            }
        }
        let heartbeat = format!("{path}/members/m/heartbeat");
        let status = as_user(&api, Method::POST, &heartbeat, user, Some(&beat)).await.status;
        assert_eq!(status, if can_heartbeat { StatusCode::OK } else { StatusCode::FORBIDDEN }, "{user}");
        // This connection is not a will's, which the coordinator checks after the role.
        let will = json!(rsc_protocol::will::WillRequest::new("secret".to_owned(), 1_460));
        let status =
            as_user(&api, Method::POST, &format!("{path}/members/m/will"), user, Some(&will)).await.status;
        assert_eq!(
            status,
            if can_heartbeat { StatusCode::CONFLICT } else { StatusCode::FORBIDDEN },
            "{user}"
        );
        let routing = as_user(&api, Method::GET, &format!("{path}/producer-routing"), user, None).await;
        assert_eq!(routing.status, StatusCode::OK, "{user}");
    }
    // Anonymous callers reach only the public routes.
    for open in ["/livez", "/readyz"] {
        assert_eq!(api.get(open).await.status, StatusCode::OK, "{open}");
    }
    for read in reads.iter().chain([&format!("{path}/producer-routing")]) {
        let response = api.get(read).await;
        response.expect_error(ErrorCode::Unauthorized);
        let challenges: Vec<_> = response
            .headers
            .get_all("www-authenticate")
            .iter()
            .map(|value| value.to_str().unwrap())
            .collect();
        assert_eq!(challenges, ["Bearer realm=\"rsc\"", "Basic realm=\"rsc\", charset=\"UTF-8\""], "{read}");
    }
    assert_eq!(
        api.post(&format!("{path}/members/m/heartbeat"), &beat).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(api.get("/nowhere").await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn payloads_require_messages_role() {
    let config = users("").replace("roles = ['MEMBER']", "roles = ['MESSAGES']");
    let daemon = Daemon::with_own_redis().secure(&config).start();
    let api = daemon.api();
    as_user(&api, Method::POST, "/coord/v1/streams/s", "ops", Some(&create())).await.success();
    for path in [
        "streams/s/groups/s/shards/0/messages",
        "streams/s/groups/s/messages?key=k",
        "streams/s/groups/s/dead-letters",
        "streams/s/groups/s/pending",
    ] {
        let path = format!("/coord/v1/monitoring/{path}");
        for user in ["prom", "reader", "ops"] {
            let response = as_user(&api, Method::GET, &path, user, None).await;
            assert!(response.expect_error(ErrorCode::Forbidden).contains("ADMIN, MESSAGES"));
        }
        for user in ["root", "app"] {
            as_user(&api, Method::GET, &path, user, None).await.success();
        }
    }
}

#[tokio::test]
async fn member_api_requires_authentication_by_default() {
    let daemon = Daemon::memory().secure("").start();
    let (api, path) = (daemon.api(), "/coord/v1/streams/s/groups/g");
    let heartbeat = api.post(&format!("{path}/members/m/heartbeat"), &json!(join_request("m"))).await;
    heartbeat.expect_error(ErrorCode::Unauthorized);
    api.get(&format!("{path}/producer-routing")).await.expect_error(ErrorCode::Unauthorized);
    assert!(!daemon.log().contains("authenticate-member-api"), "{}", daemon.log());
}

#[tokio::test]
async fn opting_out_opens_member_api_with_warning() {
    let daemon = Daemon::memory().secure(&users("authenticate-member-api = false")).start();
    let is_warning = |line: &str| line.contains("WARN") && line.contains("authenticate-member-api is false");
    assert!(daemon.log().lines().any(is_warning), "{}", daemon.log());
    let api = daemon.api();
    let group = rsc_protocol::GroupKey::new("orders", "g").unwrap();
    let path = group_path(&group);
    assert!(as_user(&api, Method::POST, &path, "root", Some(&create())).await.status.is_success());
    // Invalid credentials are ignored on these routes.
    let routing = format!("{path}/producer-routing");
    for request in [
        api.request(Method::GET, &routing),
        api.request(Method::GET, &routing).bearer_auth("over"),
        api.request(Method::POST, &format!("{path}/members/m/heartbeat")).json(&join_request("m")),
    ] {
        assert_eq!(api.send(request).await.status, StatusCode::OK);
    }
    assert_eq!(api.get("/coord/v1/monitoring/groups").await.status, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn metrics_need_a_login_unless_the_operator_opts_out() {
    let status = async |daemon: &Daemon| daemon.api().get("/metrics").await.status;
    assert_eq!(status(&Daemon::memory().secure(&users("")).start()).await, StatusCode::UNAUTHORIZED);
    assert_eq!(status(&Daemon::memory().start()).await, StatusCode::OK);

    let open = Daemon::memory().secure(&users("metrics-require-auth = false")).start();
    assert_eq!(status(&open).await, StatusCode::OK);
    open.wait_for_log("metrics-require-auth is false").await;
}

#[tokio::test]
async fn token_survives_restart_with_same_secret_and_password() {
    let secret = "token-secret = '0123456789abcdef0123456789abcdef'";
    let daemon = Daemon::memory().secure(&users(secret)).start();
    let api = daemon.api();
    let log_in = |api: Api, user: &'static str, password: &'static str| async move {
        api.post("/coord/v1/auth/login", &json!({"username": user, "password": password})).await
    };
    let response = log_in(api.clone(), "hashed", "sécret ß").await.success();
    assert_eq!((&response["tokenType"], &response["roles"]), (&json!("Bearer"), &json!(["READ"])));
    assert_eq!(response["expiresInSeconds"], 7 * 24 * 3600);
    assert!(response["expiresAt"].as_str().unwrap().ends_with('Z'), "{response}");
    let token = response["accessToken"].as_str().unwrap().to_owned();
    let session = |api: Api, token: String| async move {
        api.send(api.request(Method::GET, "/coord/v1/monitoring/session").bearer_auth(token)).await
    };
    let expected = json!({"authenticationRequired": true, "user": "hashed", "roles": ["READ"]});
    assert_eq!(session(api.clone(), token.clone()).await.success(), expected);
    for (user, password) in [("hashed", "hunter2"), ("missing", "sécret ß"), ("reader", "")] {
        let message = log_in(api.clone(), user, password).await.expect_error(ErrorCode::Unauthorized);
        assert!(message.contains("wrong user or password"), "{message}");
    }
    let again = api.post("/coord/v1/auth/login", &json!({"username": "reader", "pass": "x"})).await;
    again.expect_error(ErrorCode::InvalidRequest);
    drop(daemon);
    // `users` hashes the password with a new salt, which revokes that user's token. A role change
    // does not revoke a token.
    let daemon = Daemon::memory().secure(&users(secret)).start();
    assert_eq!(session(daemon.api(), token.clone()).await.status, StatusCode::UNAUTHORIZED, "another hash");
    let reader = log_in(daemon.api(), "reader", "pw-reader").await.success();
    let reader = reader["accessToken"].as_str().unwrap().to_owned();
    let changed = users(&format!("{secret}\ntoken-ttl = '1s'"))
        .replace("'pw-reader', roles = ['READ']", "'pw-reader', roles = ['WRITE']");
    let daemon = Daemon::memory().secure(&changed).start();
    let expected = json!({"authenticationRequired": true, "user": "reader", "roles": ["WRITE"]});
    assert_eq!(session(daemon.api(), reader).await.success(), expected);
    let other_secret = Daemon::memory().secure(&users("")).start();
    let message = session(other_secret.api(), token).await.expect_error(ErrorCode::Unauthorized);
    assert!(message.contains("security.token-secret"), "{message}");
}

#[tokio::test]
async fn logs_generated_password_once() {
    let daemon = Daemon::memory().secure("").start();
    let log = daemon.log();
    let shown: Vec<_> = log.lines().filter(|line| line.contains("no user is configured")).collect();
    assert_eq!(shown.len(), 1, "{log}");
    let password =
        shown[0].split_once("password=").unwrap().1.split(' ').next().unwrap().trim_matches('"').to_owned();
    assert_eq!(password.len(), 24, "{}", shown[0]);
    let api = daemon.api();
    let request =
        api.request(Method::GET, "/coord/v1/monitoring/session").basic_auth("admin", Some(&password));
    assert_eq!(api.send(request).await.success()["roles"], json!(["ADMIN"]));
    assert_eq!(api.get("/coord/v1/monitoring/session").await.status, StatusCode::UNAUTHORIZED);
    assert_eq!(daemon.log().matches(&password).count(), 1);
}

#[tokio::test]
async fn insecure_mode_grants_admin_and_disables_login() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    let session = api.get("/coord/v1/monitoring/session").await.success();
    assert_eq!(session, json!({"authenticationRequired": false, "user": null, "roles": ["ADMIN"]}));
    let message = api
        .post("/coord/v1/auth/login", &json!({"username": "admin", "password": "x"}))
        .await
        .expect_error(ErrorCode::InvalidRequest);
    assert!(message.contains("--insecure"), "{message}");
    assert!(daemon.log().contains("authentication is disabled (--insecure)"), "{}", daemon.log());
}

#[tokio::test]
async fn rate_limits_failed_logins() {
    let limit = "rate-limit.failed-logins-per-minute = 3";
    let daemon = Daemon::memory().secure(&users(limit)).start();
    let api = daemon.api();
    let guess =
        async || api.post("/coord/v1/auth/login", &json!({"username": "root", "password": "x"})).await;
    let token = api
        .post("/coord/v1/auth/login", &json!({"username": "reader", "password": "pw-reader"}))
        .await
        .success()["accessToken"]
        .clone();
    for _ in 0..3 {
        guess().await.expect_error(ErrorCode::Unauthorized);
    }
    let rejected = guess().await;
    assert_eq!(rejected.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(rejected.json()["errorCode"], "RATE_LIMIT_EXCEEDED");
    let seconds: u64 = rejected.header("retry-after").parse().unwrap();
    assert!((1..=60).contains(&seconds), "{seconds}");
    // The correct password is now rejected too.
    let right = as_user(&api, Method::GET, "/coord/v1/monitoring/groups", "root", None).await;
    assert_eq!(right.status, StatusCode::TOO_MANY_REQUESTS);
    let request =
        api.request(Method::GET, "/coord/v1/monitoring/groups").bearer_auth(token.as_str().unwrap());
    assert_eq!(api.send(request).await.status, StatusCode::OK);
    assert!(!daemon.log().contains("pw-reader"));
}

#[tokio::test]
async fn failed_logins_do_not_lock_out_authenticated_member() {
    let daemon = Daemon::memory().secure(&users("")).start();
    as_user(&daemon.api(), Method::POST, "/coord/v1/streams/s", "ops", Some(&create())).await.success();
    let heartbeat = async |api: &Api, password: &str| {
        let request = api.request(Method::POST, "/coord/v1/streams/s/groups/s/members/m/heartbeat");
        api.send(request.basic_auth("app", Some(password)).json(&join_request("m"))).await.status
    };
    let log_in = async |user: &str, password: &str, token: &str| {
        let (api, body) = (daemon.api(), json!({"username": user, "password": password}));
        api.send(api.request(Method::POST, "/coord/v1/auth/login").bearer_auth(token).json(&body)).await
    };
    // Each `Api` has its own connection.
    let connected = daemon.api();
    assert_eq!(heartbeat(&connected, "pw-app").await, StatusCode::OK);
    let token = log_in("app", "pw-app", "none").await.success()["accessToken"].clone();

    for user in ["other", "app"].repeat(11) {
        log_in(user, "guess", "none").await;
    }
    assert_eq!(log_in("app", "pw-app", "none").await.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(heartbeat(&daemon.api(), "pw-app").await, StatusCode::OK);

    // Guesses that imitate the member are limited too, and do not affect its connection or token.
    for _ in 0..10 {
        assert_eq!(heartbeat(&daemon.api(), "guess").await, StatusCode::UNAUTHORIZED);
    }
    assert_eq!(heartbeat(&daemon.api(), "pw-app").await, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(heartbeat(&connected, "pw-app").await, StatusCode::OK);
    log_in("app", "pw-app", token.as_str().unwrap()).await.success();
}

#[tokio::test]
async fn limits_and_audits_clients_behind_trusted_proxy() {
    let config = users("trusted-proxies = ['127.0.0.0/8']\nrate-limit.failed-logins-per-minute = 1");
    let daemon = Daemon::memory().secure(&config).start();
    let api = daemon.api();
    for (client, password, expected) in
        [("1.1.1.1", "guess", 401), ("1.1.1.1", "pw-ops", 429), ("2.2.2.2", "pw-ops", 201)]
    {
        let request = api.request(Method::POST, "/coord/v1/streams/s").header("x-forwarded-for", client);
        let response = api.send(request.basic_auth("ops", Some(password)).json(&create())).await;
        assert_eq!(response.status, expected, "{client} {password}");
    }
    let audit = as_user(&api, Method::GET, "/coord/v1/monitoring/audit", "root", None).await.success();
    assert_eq!(audit["entries"][0]["entry"]["address"], "2.2.2.2");
}

#[tokio::test]
async fn rate_limits_mutations_per_user() {
    let limit = "rate-limit.mutations-per-minute = 2";
    let daemon = Daemon::memory().secure(&users(limit)).start();
    let api = daemon.api();
    let make = |user: &'static str, name: &'static str| {
        let (api, path) = (api.clone(), format!("/coord/v1/streams/{name}"));
        async move { as_user(&api, Method::POST, &path, user, Some(&create())).await }
    };
    // Dry runs have a limit of their own, so those of a burst cannot keep its changes from being made.
    let mut plan = create();
    plan["dryRun"] = true.into();
    for is_limited in [false, false, true] {
        let response = as_user(&api, Method::POST, "/coord/v1/streams/a", "ops", Some(&plan)).await;
        assert_eq!(response.status == StatusCode::TOO_MANY_REQUESTS, is_limited);
    }
    assert_eq!(make("ops", "a").await.status, StatusCode::CREATED);
    // Failed mutations count too.
    assert_eq!(make("ops", "a").await.status, StatusCode::CONFLICT);
    let rejected = make("ops", "b").await;
    assert_eq!(rejected.status, StatusCode::TOO_MANY_REQUESTS);
    assert!((1..=60).contains(&rejected.header("retry-after").parse::<u64>().unwrap()));
    assert_eq!(make("root", "c").await.status, StatusCode::CREATED);
    let groups = as_user(&api, Method::GET, "/coord/v1/monitoring/groups", "ops", None).await.success();
    let names: Vec<_> =
        groups["groups"].as_array().unwrap().iter().map(|group| &group["streamPrefix"]).collect();
    assert_eq!(names, ["a", "c"]);
}

#[tokio::test]
async fn sets_security_headers() {
    let daemon = Daemon::memory().secure(&users("")).start();
    let api = daemon.api();
    for path in ["/livez", "/nowhere", "/coord/v1/monitoring/groups", "/metrics"] {
        let response = api.get(path).await;
        for (name, value) in [
            ("x-content-type-options", "nosniff"),
            ("x-frame-options", "DENY"),
            ("referrer-policy", "no-referrer"),
            ("content-security-policy", "default-src 'none'; frame-ancestors 'none'"),
            ("strict-transport-security", ""),
        ] {
            assert_eq!(response.header(name), value, "{path} {name}");
        }
        assert!(!response.header("x-request-id").is_empty());
    }
}

#[tokio::test]
async fn rejects_malformed_authorization() {
    let daemon = Daemon::memory().secure(&users("rate-limit.failed-logins-per-minute = 0")).start();
    let long = format!("Bearer {}", "a".repeat(6_000));
    for header in [
        "",
        "Basic",
        "Basic =",
        "Basic cm9vdA==",
        "Basic Og==",
        "Basic cm9vdDo=",
        "bearer",
        "Bearer ",
        "Bearer a.b.c",
        "Bearer eyJhbGciOiJub25lIn0.eyJzdWIiOiJyb290In0.",
        "Digest x",
        "\u{e9}",
        long.as_str(),
    ] {
        let mut connection = RawConnection::open(daemon.address()).await;
        let request = format!(
            "GET /coord/v1/monitoring/groups HTTP/1.1\r\nhost: x\r\nauthorization: {header}\r\nconnection: close\r\n\r\n"
        );
        connection.send(request.as_bytes()).await;
        assert_eq!(connection.read_response(false).await.status, 401, "{header:?}");
    }
    let mut connection = RawConnection::open(daemon.address()).await;
    let twice = "GET /coord/v1/monitoring/groups HTTP/1.1\r\nhost: x\r\nauthorization: Basic cm9vdDpwdy1yb290\r\n\
                 authorization: Basic cm9vdDpwdy1yb290\r\nconnection: close\r\n\r\n";
    connection.send(twice.as_bytes()).await;
    let response = connection.read_response(false).await;
    assert!(response.status == 401 && response.json()["message"].as_str().unwrap().contains("twice"));
    assert_eq!(
        as_user(&daemon.api(), Method::GET, "/coord/v1/monitoring/groups", "root", None).await.status,
        200
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
async fn counts_password_checks_of_reset_connections() {
    let daemon = Daemon::memory().secure(&users("rate-limit.failed-logins-per-minute = 2")).start();
    let api = daemon.api();
    // The credentials are `missing:x`.
    let request =
        "GET /coord/v1/monitoring/groups HTTP/1.1\r\nhost: a\r\nauthorization: Basic bWlzc2luZzp4\r\n\r\n";
    for _ in 0..200 {
        let mut stream = tokio::net::TcpStream::connect(daemon.address()).await.unwrap();
        stream.set_zero_linger().unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        // Long enough for the hash to start, and too short for it to finish.
        tokio::time::sleep(std::time::Duration::from_millis(3)).await;
    }
    let next = as_user(&api, Method::GET, "/coord/v1/monitoring/groups", "missing", None).await;
    assert_eq!(next.status, StatusCode::TOO_MANY_REQUESTS);
    assert!(daemon.peak_memory_mib() < 250, "{} MiB", daemon.peak_memory_mib());
}

#[tokio::test]
async fn login_errors_never_echo_input() {
    let daemon = Daemon::memory().secure(&users("")).start();
    let api = daemon.api();
    for body in [
        json!({"username": "reader", "password": 13_579_246}),
        json!("reader:13579246"),
        json!({"13579246": 1}),
    ] {
        let message = api.post("/coord/v1/auth/login", &body).await.expect_error(ErrorCode::InvalidRequest);
        assert!(!message.contains("13579246"), "{message}");
    }
    api.post("/coord/v1/auth/login?13579246", &json!({})).await.expect_error(ErrorCode::InvalidRequest);
    assert!(!daemon.log().contains("13579246"), "{}", daemon.log());
}

#[tokio::test]
async fn concurrent_logins_do_not_bypass_limit() {
    let limit = "rate-limit.failed-logins-per-minute = 3";
    let daemon = Daemon::memory().secure(&users(limit)).start();
    let api = daemon.api();
    let guesses = (0..20).map(|number| {
        let (api, body) = (api.clone(), json!({"username": "hashed", "password": number.to_string()}));
        async move { api.post("/coord/v1/auth/login", &body).await.status }
    });
    let responses = futures_util::future::join_all(guesses).await;
    let wrong = responses.iter().filter(|status| **status == StatusCode::UNAUTHORIZED).count();
    // Two hashes run concurrently, so one extra attempt may get through.
    assert!((3..=4).contains(&wrong), "{responses:?}");
}

#[tokio::test]
async fn cached_token_is_refused_once_it_has_expired() {
    let daemon = Daemon::memory().secure(&users("token-ttl = '5s'")).start();
    let api = daemon.api();
    let login = json!({"username": "reader", "password": "pw-reader"});
    let token = api.post("/coord/v1/auth/login", &login).await.success()["accessToken"].clone();
    let status = async || {
        let request = api.request(Method::GET, "/coord/v1/monitoring/groups");
        api.send(request.bearer_auth(token.as_str().unwrap())).await.status
    };
    assert_eq!(status().await, StatusCode::OK);
    rsc_testkit::wait_until("the token is refused", async || status().await == StatusCode::UNAUTHORIZED)
        .await;
}

const APPLICATIONS: &str = "users = [\n\
    { username = 'root', password = 'pw-root', roles = ['ADMIN'] },\n\
    { username = 'app', password = 'pw-app', roles = ['MEMBER', 'KEYS'], streams = ['s'] },\n\
    { username = 'other', password = 'pw-other', roles = ['MEMBER', 'KEYS'], streams = ['t'] },\n\
    { username = 'publisher', password = 'pw-publisher', roles = ['MEMBER'], streams = ['s'] },\n]\n";

#[tokio::test]
async fn keys_role_allows_only_requests_for_one_key_of_its_streams() {
    let redis = rsc_testkit::RedisServer::start();
    let config = format!("[security]\nauthenticate-member-api = false\n{APPLICATIONS}");
    let daemon = Daemon::redis(&redis).secure(&config).start();
    let api = daemon.api();
    as_user(&api, Method::POST, "/coord/v1/streams/s", "root", Some(&create())).await.success();
    redis.exec(&["XADD", "s:s:dlq", "1-1", "rsc-stream", "s:0", "rsc-error", "secret", "rsc-key", "secret"]);
    let read = |rest: &str| (Method::GET, format!("/coord/v1/monitoring/streams/s/groups/s/{rest}"), None);
    let change = |action: &str, mut body: Value| {
        body["requestedBy"] = "test".into();
        body["reason"] = "r".into();
        (Method::POST, format!("/coord/v1/streams/s/groups/s/{action}"), Some(body))
    };

    for (method, path, body) in [
        read("pending?key=k"),
        read("pending?keyBase64=/w=="),
        read("dead-letters?key=k"),
        read("dead-letters?key=k&id=1-1"),
        change("retry", json!({"key": "k"})),
        change("skip", json!({"key": "k"})),
        change("skip", json!({"key": "k", "backlog": true, "discard": true})),
        change("dead-letters/redrive", json!({"key": "k", "dryRun": true})),
    ] {
        let response = as_user(&api, method.clone(), &path, "app", body.as_ref()).await.success();
        assert!(!response.to_string().contains("secret"), "{path}: {response}");
        for user in ["other", "publisher"] {
            as_user(&api, method.clone(), &path, user, body.as_ref())
                .await
                .expect_error(ErrorCode::Forbidden);
        }
        api.send(api.request(method, &path)).await.expect_error(ErrorCode::Unauthorized);
    }
    for (method, path, body) in [
        read("pending"),
        read("dead-letters"),
        read("dead-letters?id=1-1"),
        read("dead-letters?key=k&error=e"),
        read("messages?key=k"),
        read("lag"),
        change("retry", json!({"all": true})),
        change("retry", json!({"key": "k", "error": "e"})),
        change("skip", json!({"shardIndex": 0, "id": "1-1"})),
        change("retry", json!({"key": "k", "exactError": "e"})),
        change("skip", json!({"error": "e"})),
        change("dead-letters/redrive", json!({"all": true})),
        change("dead-letters/redrive", json!({"ids": ["1-1"]})),
        change("dead-letters/purge", json!({"key": "k"})),
        change("pause", json!({})),
        change("seek", json!({})),
    ] {
        as_user(&api, method, &path, "app", body.as_ref()).await.expect_error(ErrorCode::Forbidden);
    }
    // A key must not admit a request that also has a wider selection.
    for (method, path, body) in [
        change("retry", json!({"key": "k", "all": true})),
        change("skip", json!({"key": "k", "shardIndex": 0, "id": "1-1"})),
        change("dead-letters/redrive", json!({"key": "k", "all": true})),
        change("dead-letters/redrive", json!({"key": "k", "ids": ["1-1"]})),
    ] {
        as_user(&api, method, &path, "app", body.as_ref()).await.expect_error(ErrorCode::InvalidRequest);
    }

    let audit = as_user(&api, Method::GET, "/coord/v1/monitoring/audit?list=applications", "root", None)
        .await
        .success();
    let entries = audit["entries"].as_array().unwrap().iter().map(|row| &row["entry"]);
    let done = entries.filter(|entry| entry["user"] == "app" && entry["outcome"] == "DONE");
    assert_eq!(done.map(|entry| &entry["action"]).collect::<Vec<_>>(), ["skip", "skip", "retry"]);
}

#[tokio::test]
async fn rate_limits_reads_of_keys_per_application() {
    let config = format!("[security]\nrate-limit.mutations-per-minute = 2\n{APPLICATIONS}");
    let daemon = Daemon::with_own_redis().secure(&config).start();
    let api = daemon.api();
    for stream in ["/coord/v1/streams/s", "/coord/v1/streams/t"] {
        as_user(&api, Method::POST, stream, "root", Some(&create())).await.success();
    }
    let status = async |user: &str, stream: &str| {
        let path = format!("/coord/v1/monitoring/streams/{stream}/groups/{stream}/pending?key=k");
        as_user(&api, Method::GET, &path, user, None).await
    };
    for _ in 0..20 {
        status("app", "s").await.success();
    }
    assert_eq!(status("app", "s").await.status, StatusCode::TOO_MANY_REQUESTS);
    status("other", "t").await.success();
    status("root", "s").await.success();
    let retry = json!({"key": "k", "requestedBy": "test"});
    as_user(&api, Method::POST, "/coord/v1/streams/s/groups/s/retry", "app", Some(&retry)).await.success();
}
