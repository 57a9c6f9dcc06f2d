//! Behaviour with a misconfigured Redis: exit code 2 at startup, degraded health at runtime.

use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use reqwest::StatusCode;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{
    Api, Cli, Daemon, Hook, Proxy, RedisServer, Tool, join_request, monitoring_path, wait_until,
};
use serde_json::Value;

/// Asserts that `rsc serve` fails to start, and returns its error line.
fn startup_error(arguments: &[&str], variables: &[(&str, &str)]) -> String {
    let mut child = Command::new(env!("CARGO_BIN_EXE_rsc"))
        .args(["serve", "--insecure", "--listen", "127.0.0.1:0"])
        .args(arguments)
        .env_remove("RSC_REDIS__PASSWORD")
        .envs(variables.iter().copied())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Kill the server if it starts unexpectedly.
    let deadline = Instant::now() + rsc_testkit::DEADLINE;
    while child.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    let _ended_already = child.kill();
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    let errors: Vec<&str> = stderr.lines().filter(|line| line.starts_with("error: ")).collect();
    assert_eq!(errors.len(), 1, "{stderr}");
    assert!(
        !stderr.contains("WARN") && !stderr.contains("ERROR"),
        "the error should not also be logged: {stderr}"
    );
    assert!(!stderr.contains("hunter2"), "{stderr}");
    errors[0].to_owned()
}

async fn command(redis: &RedisServer, args: &[&str]) {
    redis.command::<redis::Value>(args).await;
}

/// Makes a server behave like Redis 6.0, which takes the option `NOMKSTREAM` for an invalid ID.
#[derive(Clone)]
struct WithoutNomkstream;

impl Hook for WithoutNomkstream {
    fn on_request(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        while let Some(start) = bytes.windows(10).position(|word| word == b"NOMKSTREAM") {
            bytes[start] = b'X';
        }
        ControlFlow::Continue(())
    }
}

#[tokio::test]
async fn redis_6_0_fails_startup_and_is_no_matter_of_permissions() {
    let redis = RedisServer::start();
    let proxy = Proxy::with_hook(Some(redis.port()), WithoutNomkstream);
    let error = startup_error(&["--redis-url", &proxy.redis_url()], &[]);
    assert!(error.contains("Redis 6.2"), "{error}");
    let report = Tool::at(&proxy.redis_url()).doctor().await;
    report.expect("commands.arguments", "error", "XADD");
    assert!(!report.problems().contains(&"acl"), "{report:#?}");
}

#[tokio::test]
async fn misconfiguration_fails_startup() {
    let redis = RedisServer::start();
    let url = redis.url();
    for (arguments, variables, expected) in [
        (vec!["--redis-mode", "cluster"], vec![], vec!["redis.mode is cluster", "standalone"]),
        (
            vec!["--redis-mode", "sentinel"],
            vec![("RSC_REDIS__SENTINEL_MASTER", "m")],
            vec!["redis.mode is sentinel", "redis.urls"],
        ),
        (
            vec![],
            vec![("RSC_REDIS__USERNAME", "u"), ("RSC_REDIS__PASSWORD", "hunter2")],
            vec!["redis.password"],
        ),
    ] {
        let arguments = [arguments, vec!["--redis-url", &url]].concat();
        let output = startup_error(&arguments, &variables);
        assert!(expected.iter().all(|fragment| output.contains(fragment)), "{output}");
    }
    let database = format!("redis://127.0.0.1:{}/99", redis.port());
    let output = startup_error(&["--redis-url", &database], &[]);
    assert!(output.contains("the database in redis.urls"), "{output}");
    let tls = url.replace("redis://", "rediss://");
    let output = startup_error(&["--redis-url", &tls], &[("RSC_REDIS__CONNECT_TIMEOUT", "2s")]);
    assert!(output.contains("without TLS") && output.contains("use redis:// in redis.urls"), "{output}");
    let output = startup_error(&["--redis-url", &tls], &[("RSC_REDIS__TLS__CA_FILE", "/nowhere/ca.pem")]);
    assert!(output.contains("redis.tls.ca-file") && output.contains("/nowhere/ca.pem"), "{output}");

    command(&redis, &["ACL", "SETUSER", "u", "on", ">hunter2", "~*", "+@all", "-hset", "-xadd"]).await;
    let login = [("RSC_REDIS__USERNAME", "u"), ("RSC_REDIS__PASSWORD", "hunter2")];
    let output = startup_error(&["--redis-url", &url], &login);
    assert!(
        output.contains("HSET") && output.contains("XADD") && output.contains("redis-stream:coord:*"),
        "{output}"
    );
}

#[tokio::test]
async fn startup_reports_key_missing_from_acl() {
    let redis = RedisServer::start();
    let url = redis.url();
    let login = [("RSC_REDIS__USERNAME", "u"), ("RSC_REDIS__PASSWORD", "hunter2")];
    let audited = [login[0], login[1], ("RSC_AUDIT__SINK", "redis")];
    for (keys, variables, named) in [
        (&["~redis-stream:coord:{*"][..], &login[..], "redis-stream:coord:groups (grant with ACL"),
        (
            &["~redis-stream:coord:{*", "~redis-stream:coord:groups"],
            &audited,
            "redis-stream:coord:audit (grant with ACL",
        ),
        (
            &["~redis-stream:coord:{*}:[^h]*", "~redis-stream:coord:groups"],
            &login,
            ":history (grant with ACL",
        ),
        (
            &["~redis-stream:coord:{*}:[^s]*", "~redis-stream:coord:groups"],
            &login,
            ":stream-mutex (grant with ACL",
        ),
    ] {
        let user = ["ACL", "SETUSER", "u", "reset", "on", ">hunter2", "~orders:*", "+@all"];
        command(&redis, &[&user, keys].concat()).await;
        let output = startup_error(&["--redis-url", &url], variables);
        assert!(output.contains(named) && output.contains("'~redis-stream:coord:*'"), "{output}");
    }
    // With the log sink, access to the audit key is not required.
    let keys =
        ["~redis-stream:coord:{*", "~redis-stream:coord:groups", "~redis-stream:coord:streams", "~orders:*"];
    command(&redis, &[&["ACL", "SETUSER", "u", "reset", "on", ">hunter2", "+@all"], &keys[..]].concat())
        .await;
    let daemon = Daemon::redis(&redis).set("redis", "username", "u").set("redis", "password", "hunter2");
    let daemon = daemon.long_lease().start();
    daemon.api().create_stream("orders", 1).await;
    let health = daemon.api().get("/coord/v1/monitoring/health").await.success();
    assert_eq!(health["status"], "UP", "{health}");
}

#[tokio::test]
async fn reports_missing_redis_commands() {
    for name in ["EVALSHA", "XINFO", "HSET"] {
        let redis = RedisServer::start_with(&["--rename-command", name, ""]);
        let output = startup_error(&["--redis-url", &redis.url()], &[]);
        assert!(
            output.contains(&format!("has no command {name};")) && output.contains("rename-command"),
            "{output}"
        );
    }
    // Without permission to run COMMAND.
    let redis = RedisServer::start_with(&["--rename-command", "EVALSHA", ""]);
    command(&redis, &["ACL", "SETUSER", "u", "on", ">hunter2", "~*", "+@all", "-command"]).await;
    let variables = [("RSC_REDIS__USERNAME", "u"), ("RSC_REDIS__PASSWORD", "hunter2")];
    let output = startup_error(&["--redis-url", &redis.url()], &variables);
    assert!(output.contains("has no command EVALSHA;"), "{output}");
    // At runtime, after Redis restarts without the command.
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    wait_until("the server is healthy", async || api.metric("rsc_degraded").await == 0.0).await;
    redis.kill();
    redis.start_again_with(&["--rename-command", "XACK", ""]);
    wait_until("health reports the command", async || {
        let health = api.get("/coord/v1/monitoring/health").await.json();
        health["reason"].as_str().is_some_and(|reason| reason.contains("has no command XACK;"))
    })
    .await;
    wait_until("the metric reports degraded health", async || api.metric("rsc_degraded").await == 1.0).await;
}

async fn expect_degraded(api: &Api, fragment: &str) {
    let body = serde_json::json!({"initialShardCount": 1, "requestedBy": "test"});
    let response = api.post("/coord/v1/streams/other", &body).await;
    response.expect_error(ErrorCode::RedisUnavailable);
    assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(!response.header("retry-after").is_empty());
    let health = api.get("/coord/v1/monitoring/health").await.success();
    assert_eq!(health["status"], "DEGRADED", "{health}");
    assert!(health["reason"].as_str().unwrap().contains(fragment), "{health}");
    api.get("/livez").await.success();
}

#[tokio::test]
async fn degrades_and_recovers_from_runtime_errors() {
    let redis = RedisServer::start();
    command(&redis, &["ACL", "SETUSER", "u", "on", ">hunter2", "~*", "&*", "+@all"]).await;
    let daemon = Daemon::redis(&redis)
        .set("redis", "username", "u")
        .set("redis", "password", "hunter2")
        .long_lease()
        .start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    let join = join_request("m");
    assert_eq!(api.heartbeat(&group, &join).await.status, rsc_protocol::Status::Ok);

    // Change the password and drop existing connections.
    command(&redis, &["ACL", "SETUSER", "u", "resetpass", ">changed"]).await;
    command(&redis, &["CLIENT", "KILL", "USER", "u"]).await;
    expect_degraded(
        &api,
        &format!("wrong user or password (127.0.0.1:{}); check redis.username", redis.port()),
    )
    .await;
    assert_eq!(api.get("/readyz").await.status, StatusCode::SERVICE_UNAVAILABLE);
    daemon.wait_for_log("wrong user or password").await;
    assert!(!daemon.log().contains("hunter2"));
    command(&redis, &["ACL", "SETUSER", "u", "resetpass", ">hunter2"]).await;
    wait_until("heartbeats succeed", async || api.try_heartbeat(&group, &join).await.status.is_success())
        .await;

    // Revoke a permission.
    command(&redis, &["ACL", "SETUSER", "u", "-hset"]).await;
    let response = api.try_heartbeat(&group, &join_request("n")).await;
    response.expect_error(ErrorCode::RedisCommandDenied);
    wait_until("the permission is logged", async || daemon.log().to_lowercase().contains("may not run hset"))
        .await;
    command(&redis, &["ACL", "SETUSER", "u", "+hset"]).await;
    assert_eq!(api.heartbeat(&group, &join_request("n")).await.status, rsc_protocol::Status::Ok);

    // Redis rejects all writes.
    command(&redis, &["CONFIG", "SET", "min-replicas-to-write", "1"]).await;
    let response = api.try_heartbeat(&group, &join_request("o")).await;
    response.expect_error(ErrorCode::RedisUnavailable);
    daemon.wait_for_log("NOREPLICAS").await;
    // The earlier authentication failure stays cached for 100 ms.
    wait_until("health reports the error", async || {
        let health = api.get("/coord/v1/monitoring/health").await.success();
        health["status"] == "DEGRADED" && health["reason"].as_str().unwrap().contains("NOREPLICAS")
    })
    .await;
    // The instance stays ready, because Redis is reachable and reads work.
    wait_until("the server is ready", async || api.get("/readyz").await.status.is_success()).await;
    let health = api.get("/coord/v1/monitoring/health").await.success();
    assert_eq!(health["status"], "DEGRADED", "health should stay degraded while ready: {health}");
    // Heartbeats cannot be persisted, so member ages must not advance.
    let members = api.get(&format!("{}/members", monitoring_path(&group))).await.success();
    assert_eq!(members["readAt"], members["updatedAt"], "{members}");
    command(&redis, &["CONFIG", "SET", "min-replicas-to-write", "0"]).await;
    assert_eq!(api.heartbeat(&group, &join_request("o")).await.status, rsc_protocol::Status::Ok);
    wait_until("health recovers", async || {
        api.get("/coord/v1/monitoring/health").await.success()["status"] == "UP"
    })
    .await;

    // Health detects the error and the recovery without any client writes.
    command(&redis, &["CONFIG", "SET", "min-replicas-to-write", "1"]).await;
    wait_until("health reports the error", async || {
        let health = api.get("/coord/v1/monitoring/health").await.success();
        health["reason"].as_str().is_some_and(|reason| reason.contains("reconnect enough replicas"))
    })
    .await;
    command(&redis, &["CONFIG", "SET", "min-replicas-to-write", "0"]).await;
    let forgotten = Instant::now();
    wait_until("health recovers", async || {
        api.get("/coord/v1/monitoring/health").await.success()["status"] == "UP"
    })
    .await;
    assert!(forgotten.elapsed() < Duration::from_secs(5), "{:?}", forgotten.elapsed());

    // The master is demoted to a replica, then promoted again.
    command(&redis, &["REPLICAOF", "127.0.0.1", "1"]).await;
    let response = api.try_heartbeat(&group, &join_request("p")).await;
    response.expect_error(ErrorCode::RedisUnavailable);
    daemon.wait_for_log("READONLY").await;
    command(&redis, &["REPLICAOF", "NO", "ONE"]).await;
    wait_until("heartbeats succeed", async || {
        api.try_heartbeat(&group, &join_request("p")).await.status.is_success()
    })
    .await;
    command(&redis, &["SCRIPT", "FLUSH"]).await;
    assert_eq!(api.heartbeat(&group, &join_request("q")).await.status, rsc_protocol::Status::Ok);
}

fn start_as_user(redis: &RedisServer) -> Daemon {
    Daemon::redis(redis)
        .set("redis", "username", "u")
        .set("redis", "password", "hunter2")
        .long_lease()
        .start()
}

/// Starts a healthy coordinator whose Redis user `u` has every permission.
async fn healthy_coordinator() -> (RedisServer, Daemon, GroupKey) {
    let redis = RedisServer::start();
    command(&redis, &["ACL", "SETUSER", "u", "on", ">hunter2", "~*", "&*", "+@all"]).await;
    let daemon = start_as_user(&redis);
    let group = daemon.api().create_stream("orders", 2).await;
    wait_for_health(&daemon.api(), "UP").await;
    (redis, daemon, group)
}

/// Returns the first health report that has `status`.
async fn wait_for_health(api: &Api, status: &str) -> Value {
    let mut health = Value::Null;
    wait_until(&format!("health is {status}"), async || {
        health = api.get("/coord/v1/monitoring/health").await.success();
        health["status"] == status
    })
    .await;
    health
}

/// Waits until the health report's reason contains all `parts`, and returns the reason.
async fn wait_for_reason(api: &Api, parts: &[&str]) -> String {
    let mut reason = String::new();
    wait_until(&format!("health reports {parts:?}"), async || {
        let health = wait_for_health(api, "DEGRADED").await;
        health["reason"].as_str().unwrap().clone_into(&mut reason);
        parts.iter().all(|part| reason.contains(part))
    })
    .await;
    reason
}

/// Asserts that health reports `parts` after the ACL rules `revoked`, and recovers after `granted`.
async fn expect_permission_tracked(revoked: &[&str], granted: &[&str], parts: Vec<&str>) {
    let (redis, daemon, _) = healthy_coordinator().await;
    let api = daemon.api();
    command(&redis, &[&["ACL", "SETUSER", "u"], revoked].concat()).await;
    let reason = wait_for_reason(&api, &parts).await;
    assert!(!reason.contains("log"), "{reason}");
    if revoked != ["-time"] {
        api.get("/readyz").await.success();
    }
    command(&redis, &[&["ACL", "SETUSER", "u"], granted].concat()).await;
    wait_for_health(&api, "UP").await;
    // The probes leave no keys behind.
    assert!(redis.command::<Vec<String>>(&["KEYS", "*rights*"]).await.is_empty());
    assert!(!daemon.log().contains("Redis rejects required commands"));
}

/// The health check probes permissions itself, without waiting for a request to fail.
#[tokio::test]
async fn health_tracks_revoked_permissions() {
    let cases = [
        (
            &["-sadd"][..],
            &["+sadd"][..],
            vec!["may not run SADD on keys redis-stream:coord:*", "+sadd '~redis-stream:coord:*'"],
        ),
        (
            &["-xgroup"],
            &["+xgroup"],
            vec![
                "may not run XGROUP|CREATE, XGROUP|SETID, XGROUP|DESTROY on key orders:0",
                "'+xgroup|destroy' '~orders:*'",
            ],
        ),
        (
            &["-xinfo", "-xack"],
            &["+xinfo", "+xack"],
            vec!["may not run XINFO|GROUPS, XINFO|STREAM, XACK on key orders:0", "ACL SETUSER"],
        ),
        (&["resetkeys", "~redis-stream:coord:*"], &["~*"], vec!["no access to key orders:0", "~orders:*"]),
        // The readiness check needs TIME too.
        (&["-time"], &["+time"], vec!["may not run TIME on keys redis-stream:coord:*", "ACL SETUSER"]),
        // A pattern that covers every key except the index.
        (
            &["resetkeys", "~redis-stream:coord:{*", "~orders:*"],
            &["~*"],
            vec!["no access to key redis-stream:coord:groups (", "+smembers"],
        ),
        (
            &["resetkeys", "~redis-stream:coord:groups", "~redis-stream:coord:{probe*", "~orders:*"],
            &["~*"],
            vec!["no access to key redis-stream:coord:{orders", "~redis-stream:coord:*"],
        ),
        (
            &[
                "resetkeys",
                "%R~redis-stream:coord:{orders:orders}:tombstone",
                "~redis-stream:coord:{*}:[^t]*",
                "~redis-stream:coord:groups",
                "~orders:*",
            ],
            &["~*"],
            vec!["may not run EVALSHA, HSET, DEL on key redis-stream:coord:{orders:orders}:tombstone"],
        ),
    ];
    // Each case waits for two cached checks to expire, so they run side by side.
    join_all(cases.map(|(revoked, granted, parts)| expect_permission_tracked(revoked, granted, parts))).await;
}

#[tokio::test]
async fn denied_group_hides_no_other_group() {
    let (redis, daemon, _) = healthy_coordinator().await;
    let api = daemon.api();
    api.create_stream("mail", 1).await;
    let all_but_mail = ["~redis-stream:coord:[^{]*", "~redis-stream:coord:{[^m]*", "~orders:*", "~mail:*"];
    command(&redis, &[&["ACL", "SETUSER", "u", "resetkeys"], &all_but_mail[..]].concat()).await;

    let groups = Cli::for_daemon(&daemon).run(&["groups"]).await.expect_success().stdout;
    let is_unavailable =
        |stream: &str| groups.lines().any(|line| line.contains(stream) && line.contains("UNAVAILABLE"));
    assert!(groups.contains("orders") && !is_unavailable("orders") && is_unavailable("mail"), "{groups}");
    wait_for_reason(&api, &["no access to key redis-stream:coord:{mail"]).await;
}

#[tokio::test]
async fn granted_permission_clears_write_error_without_another_write() {
    let (redis, daemon, group) = healthy_coordinator().await;
    let api = daemon.api();
    command(&redis, &["ACL", "SETUSER", "u", "-hset"]).await;
    api.try_heartbeat(&group, &join_request("m")).await.expect_error(ErrorCode::RedisCommandDenied);
    wait_for_reason(&api, &["may not run HSET"]).await;
    command(&redis, &["ACL", "SETUSER", "u", "+hset"]).await;
    wait_for_health(&api, "UP").await;
    assert!(!daemon.log().contains("Redis rejects required commands"));
}

#[tokio::test]
async fn missing_shard_permission_only_warns_at_startup() {
    let (redis, _first, _) = healthy_coordinator().await;
    command(&redis, &["ACL", "SETUSER", "u", "-xgroup"]).await;
    start_as_user(&redis)
        .wait_for_log("may not run XGROUP|CREATE, XGROUP|SETID, XGROUP|DESTROY on key orders:0")
        .await;
}

#[tokio::test]
async fn health_reports_wrong_server_on_redis_port() {
    for output in [
        "SSH-2.0-OpenSSH_9.2p1 Debian\r\n",
        "-DENIED Redis is running in protected mode because protected mode is enabled\r\n",
    ] {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).long_lease().start();
        let api = daemon.api();
        api.create_stream("orders", 1).await;
        redis.kill();
        let listener = std::net::TcpListener::bind(("127.0.0.1", redis.port())).unwrap();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                let Ok(mut client) = client else { return };
                let _ = client.write_all(output.as_bytes());
            }
        });
        let expected = output.trim_end().trim_start_matches('-');
        wait_until("health reports the server's greeting", async || {
            let health = api.get("/coord/v1/monitoring/health").await.success();
            health["reason"].as_str().is_some_and(|reason| reason.contains(&expected[..20]))
        })
        .await;
    }
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    api.create_stream("orders", 1).await;
    redis.kill();
    redis.start_again_with(&["--cluster-enabled", "yes"]);
    wait_until("health reports the cluster node", async || {
        let health = api.get("/coord/v1/monitoring/health").await.success();
        health["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("a cluster server") && reason.contains("set redis.mode"))
    })
    .await;
    api.get("/livez").await.success();
}

#[tokio::test]
async fn non_redis_server_fails_startup() {
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let Ok(mut client) = client else { return };
            let mut request = [0; 4096];
            let _ = client.read(&mut request);
            let body = "<html>Bad Request</html>";
            let length = body.len();
            let _ = write!(client, "HTTP/1.1 400 Bad Request\r\nContent-Length: {length}\r\n\r\n{body}");
        }
    });
    // The coordinator has a quarter of this time to identify the peer.
    let timeout = ("RSC_REDIS__CONNECT_TIMEOUT", "5s");
    let output = startup_error(&["--redis-url", &format!("redis://{address}")], &[timeout]);
    for part in [&address.to_string(), "does not speak the Redis protocol", "redis.urls"] {
        assert!(output.contains(part), "{output}");
    }
    assert!(!output.contains("parse") && !output.contains("Parse"), "{output}");
}

#[tokio::test]
async fn warns_about_writable_replica() {
    let (master, replica) = (RedisServer::start(), RedisServer::start());
    command(&replica, &["CONFIG", "SET", "replica-read-only", "no"]).await;
    command(&replica, &["REPLICAOF", "127.0.0.1", &master.port().to_string()]).await;
    wait_until("the replica is connected", async || {
        replica.command::<String>(&["INFO", "replication"]).await.contains("master_link_status:up")
    })
    .await;
    for (redis, is_replica) in [(&replica, true), (&master, false)] {
        let daemon = Daemon::redis(redis).long_lease().start();
        assert_eq!(daemon.log().contains("a writable replica"), is_replica, "{}", daemon.log());
    }
    let report = rsc_testkit::Tool::on(&replica).doctor().await;
    report.expect("role", "error", "replica-read-only is off");
}

#[tokio::test]
async fn health_prefers_current_error_over_stale_permission_error() {
    let redis = RedisServer::start();
    command(&redis, &["ACL", "SETUSER", "u", "on", ">hunter2", "~*", "&*", "+@all"]).await;
    command(&redis, &["CONFIG", "SET", "lua-time-limit", "50"]).await;
    let daemon = Daemon::redis(&redis).set("redis", "username", "u").set("redis", "password", "hunter2");
    let daemon = daemon.long_lease().start();
    let api = daemon.api();
    api.create_stream("orders", 2).await;
    let reason_contains = async |part: &str| {
        let health = api.get("/coord/v1/monitoring/health").await.success();
        health["reason"].as_str().is_some_and(|reason| reason.contains(part))
    };
    command(&redis, &["ACL", "SETUSER", "u", "-time", "-smembers"]).await;
    wait_until("health reports the permission", async || reason_contains("may not run TIME").await).await;

    // No health check runs between granting the permission and blocking Redis.
    command(&redis, &["ACL", "SETUSER", "u", "+@all"]).await;
    let mut connection = redis.connection().await;
    let endless = tokio::spawn(async move {
        let ended: redis::RedisResult<()> =
            redis::cmd("EVAL").arg("while true do end").arg(0).query_async(&mut connection).await;
        ended.unwrap_err()
    });
    wait_until("health reports the busy script", async || reason_contains("BUSY").await).await;
    assert!(!reason_contains("may not run").await);
    command(&redis, &["SCRIPT", "KILL"]).await;
    assert!(endless.await.unwrap().to_string().contains("killed"));
}
