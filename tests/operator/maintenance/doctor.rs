//! `rsc doctor` checks of servers, connections, permissions, clocks and configuration.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use rsc_testkit::{Daemon, Hook, Proxy, RedisServer, Tool, wait_until};

/// Starts a server that passes every check.
async fn healthy() -> RedisServer {
    let redis = RedisServer::start();
    redis.command::<()>(&["CONFIG", "SET", "appendonly", "yes"]).await;
    wait_until("the append-only file is written", async || {
        redis.command::<String>(&["INFO", "persistence"]).await.contains("aof_rewrite_in_progress:0")
    })
    .await;
    redis
}

fn default_tool(redis: &RedisServer) -> Tool {
    Tool::on(redis)
}

#[tokio::test]
async fn healthy_deployment_has_no_problems() {
    let redis = healthy().await;
    let daemon = Daemon::redis(&redis).start();
    daemon.api().create_stream("orders", 4).await;
    let before = redis.contents().await;
    let report = default_tool(&redis).doctor().await;
    assert_eq!(report.problems(), [""; 0], "{report:#?}");
    let ok: Vec<&str> = report
        .findings
        .iter()
        .filter(|finding| finding.level == "ok")
        .map(|finding| finding.id.as_str())
        .collect();
    let areas = "connection nodes mode role commands eviction persistence server-timeouts timeouts clock deployment acl index records mutexes shards";
    assert_eq!(ok, areas.split(' ').collect::<Vec<_>>());
    report.expect("version", "info", &redis.port().to_string());
    report.expect("commands.ack", "info", "XACKDEL");
    assert_eq!(redis.contents().await, before, "the doctor leaves the data unchanged");

    let document = &report.document;
    assert_eq!((&document["version"], &document["level"]), (&1.into(), &"info".into()));
    assert_eq!(document["counts"]["ok"], 16, "{}", document["counts"]);
    assert!(document["checkedAt"].as_str().unwrap().ends_with('Z'));
    assert_eq!(
        (&document["mode"], &document["keyPrefix"]),
        (&"standalone".into(), &"redis-stream:coord".into())
    );

    let text = default_tool(&redis).run(&["doctor"]).await.expect_success().stdout;
    assert_eq!(text.lines().count(), report.findings.len() + 1, "{text}");
    assert_eq!(text.lines().last(), Some("error: 0, warning: 0, unknown: 0, info: 2, ok: 16"));
}

#[tokio::test]
async fn connection_failure_is_the_only_finding() {
    let redis = RedisServer::start();
    redis.command::<()>(&["ACL", "SETUSER", "anna", "on", ">right", "~*", "+@all"]).await;
    let only = async |url: &str, part: &str| {
        let report = Tool::at(url).set("redis", "command-timeout", "300ms").doctor().await;
        report.expect("connection", "error", part);
        assert_eq!(report.findings.len(), 1, "{report:#?}");
        assert!(report.document["checkedAt"].is_null());
        report.findings[0].clone()
    };
    let port = redis.port();
    let wrong = only(&format!("redis://anna:hunter2@127.0.0.1:{port}"), "wrong user or password").await;
    assert!(!format!("{wrong:?}").contains("hunter2"), "{wrong:?}");
    assert!(wrong.message.contains("redis.password"), "{wrong:?}");
    redis.command::<()>(&["CONFIG", "SET", "requirepass", "secret"]).await;
    assert!(only(&redis.url(), "NOAUTH").await.message.contains("redis.password"));
    redis.pause();
    only(&redis.url(), "is unavailable").await;
    redis.resume();
    redis.kill();
    only(&redis.url(), "Connection refused").await;
}

#[tokio::test]
async fn invalid_arguments_exit_with_2() {
    for (arguments, part) in [
        (&["doctor", "--store", "memory"][..], "store.type"),
        (&["backup", "-", "--store", "memory"][..], "store.type"),
        (&["doctor", "--output", "yaml"][..], "--output"),
        (&["doctor", "--redis-mode", "nothing"][..], "redis.mode"),
        (&["repair", "index", "--scan-count", "0"][..], "--scan-count"),
    ] {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_rsc"));
        let output = command.args(arguments).env_clear().output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {text}");
        assert!(text.contains(part), "{arguments:?}: {text}");
    }
}

#[tokio::test]
async fn wrong_mode_skips_key_checks() {
    let redis = RedisServer::start_with(&["--cluster-enabled", "yes"]);
    let report = default_tool(&redis).doctor().await;
    let finding = report.expect("mode", "error", "runs as cluster");
    assert!(finding.hint.as_ref().unwrap().contains("redis.mode to cluster"), "{finding:?}");
    for id in ["acl", "index", "records", "mutexes", "shards"] {
        report.expect(id, "unknown", "see the `mode` check");
    }
}

#[tokio::test]
async fn reports_unresponsive_server() {
    let redis = healthy().await;
    let proxy = Proxy::start(redis.port());
    let _held = proxy.delay_next("PING");
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    let report = Tool::at(&url).set("redis", "command-timeout", "500ms").doctor().await;
    let finding = report.expect("nodes", "error", &proxy.port().to_string());
    assert!(finding.hint.as_ref().unwrap().contains("redis.node-mappings"), "{finding:?}");
}

#[tokio::test]
async fn reports_replication_problems() {
    let (master, replica) = (healthy().await, healthy().await);
    replica.command::<()>(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]).await;
    wait_until("the replica is connected", async || {
        replica.command::<String>(&["INFO", "replication"]).await.contains("master_link_status:up")
    })
    .await;
    let report = default_tool(&replica).doctor().await;
    report.expect("role", "error", "is a replica");
    report.expect("writes", "error", "READONLY");
    report.expect("acl", "unknown", "writes are rejected");

    master.write_replicated(&["SET", "marker", "1"], 1);
    let report = default_tool(&master).set("redis", "wait-replicas", "0").doctor().await;
    assert_eq!(report.problems(), ["replicas"], "{report:#?}");
    report.expect("replicas", "warning", "a failover can lose acknowledged messages");
    for (rule, command) in [("-subscribe", "SUBSCRIBE"), ("-client", "CLIENT|INFO")] {
        master.exec(&["ACL", "SETUSER", "default", rule]);
        default_tool(&master).doctor().await.expect("replicas", "warning", &format!("{command} is denied"));
        master.exec(&["ACL", "SETUSER", "default", "+@all"]);
    }
    master.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "1"]).await;
    default_tool(&master).doctor().await.expect("replicas", "warning", "the new master refuses writes");
    master.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "2"]).await;
    default_tool(&master).doctor().await.expect("writes", "error", "NOREPLICAS");

    master.exec(&["CONFIG", "SET", "repl-diskless-sync", "yes"]);
    master.exec(&["CONFIG", "SET", "repl-diskless-sync-delay", "600"]);
    let empty = RedisServer::start();
    empty.exec(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]);
    wait_until("the second replica waits for its copy", async || {
        master.command::<String>(&["INFO", "replication"]).await.contains("connected_slaves:2")
    })
    .await;
    default_tool(&master).doctor().await.expect("replicas", "warning", "1 of 2 replicas is still");
}

#[tokio::test]
async fn rejected_writes_are_not_reported_as_acl_errors() {
    let redis = healthy().await;
    let daemon = Daemon::redis(&redis).start();
    for stream in ["orders", "bills", "mails"] {
        daemon.api().create_stream(stream, 2).await;
    }
    drop(daemon);
    redis.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "2"]).await;
    let no_replicas = default_tool(&redis).doctor().await;
    redis.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "0"]).await;
    redis.command::<()>(&["REPLICAOF", "127.0.0.1", "1"]).await;
    let read_only = default_tool(&redis).doctor().await;
    for (report, message) in [(no_replicas, "NOREPLICAS"), (read_only, "READONLY")] {
        report.expect("writes", "error", message);
        report.expect("shards", "unknown", message);
        assert_eq!(report.level("shard.rights"), None, "{report:#?}");
        let lines = report.findings.iter().filter(|finding| finding.id == "shards").count();
        assert_eq!(lines, 1, "one finding per cause: {report:#?}");
        report.expect("shards", "unknown", "3 streams: bills, mails, orders");
    }
}

#[tokio::test]
async fn reports_missing_commands() {
    let redis = RedisServer::start_without(&["XPENDING", "XGROUP", "XCLAIM"]);
    let report = Tool::on(&redis).doctor().await;
    report.expect("commands", "error", ": XGROUP, XPENDING");
    report.expect("commands.consumers", "error", ": XCLAIM");
    // A missing command is not an ACL problem.
    assert_eq!(report.level("acl"), Some("ok"), "{report:#?}");
    for name in ["EVALSHA", "EVAL"] {
        let redis = RedisServer::start_without(&[name, "COMMAND"]);
        let report = Tool::on(&redis).doctor().await;
        report.expect("commands", "error", &format!(": {name}"));
        let hints = report.findings.iter().filter_map(|finding| finding.hint.as_ref());
        assert!(!hints.into_iter().any(|hint| hint.contains("ACL SETUSER")), "{report:#?}");
    }
}

#[tokio::test]
async fn reports_eviction_policy_and_memory_pressure() {
    let redis = healthy().await;
    let set = async |name: &str, value: &str| redis.command::<()>(&["CONFIG", "SET", name, value]).await;
    set("maxmemory", "0").await;
    default_tool(&redis).doctor().await.expect("memory", "warning", "maxmemory is not set");
    set("maxmemory-policy", "allkeys-lru").await;
    default_tool(&redis).doctor().await.expect("eviction", "warning", "allkeys-lru");
    set("maxmemory", "1gb").await;
    set("maxmemory-policy", "noeviction").await;
    let report = default_tool(&redis).doctor().await;
    assert_eq!((report.level("eviction"), report.level("memory")), (Some("ok"), None));
    set("maxmemory", "1mb").await;
    let report = default_tool(&redis).doctor().await;
    report.expect("memory", "error", "Publishing fails: Redis is full");
    assert_eq!(report.level("acl"), Some("ok"), "{report:#?}");
}

#[tokio::test]
async fn reports_persistence_status() {
    let redis = RedisServer::start();
    redis.command::<()>(&["CONFIG", "SET", "save", "3600 1"]).await;
    default_tool(&redis).doctor().await.expect("persistence", "warning", "neither");
    // Make the snapshot fail by removing its directory.
    let directory: BTreeMap<String, String> = redis.command(&["CONFIG", "GET", "dir"]).await;
    std::fs::remove_dir_all(&directory["dir"]).unwrap();
    redis.command::<()>(&["SET", "something", "to save"]).await;
    redis.command::<redis::Value>(&["BGSAVE"]).await;
    wait_until("the snapshot has failed", async || {
        redis.command::<String>(&["INFO", "persistence"]).await.contains("rdb_last_bgsave_status:err")
    })
    .await;
    default_tool(&redis).doctor().await.expect("persistence", "error", "BGSAVE");
}

#[tokio::test]
async fn reports_default_user_that_cannot_load_append_only_file() {
    let redis = healthy().await;
    let anna = user(&redis, "~* &* +@all").await;
    let mut connection = redis.connection().await;
    let mut run = async |command: &str| {
        let words: Vec<&str> = command.split(' ').collect();
        redis::Cmd::new().arg(words).exec_async(&mut connection).await.unwrap();
    };
    run("AUTH anna pw").await;

    for rules in ["off", "off ~* +@stream", "on ~redis-stream:* +@all"] {
        run(&format!("ACL SETUSER default reset {rules}")).await;
        let report = anna.doctor().await;
        report.expect("persistence.acl", "warning", "drop messages and metadata");
        assert_eq!(report.problems(), ["persistence.acl"], "{rules}");
    }

    run("ACL SETUSER default reset off ~* &* +@all").await;
    assert_eq!(anna.doctor().await.level("persistence.acl"), None);

    run("ACL SETUSER default reset off").await;
    run("ACL SETUSER anna -acl|dryrun").await;
    anna.doctor().await.expect("persistence.acl", "unknown", "NOPERM");

    run("CONFIG SET appendonly no").await;
    assert_eq!(anna.doctor().await.level("persistence.acl"), None);
}

#[tokio::test]
async fn reports_risky_server_timeouts() {
    let redis = healthy().await;
    for (name, value) in [("timeout", "30"), ("tcp-keepalive", "0"), ("lua-time-limit", "100")] {
        let before: BTreeMap<String, String> = redis.command(&["CONFIG", "GET", name]).await;
        redis.command::<()>(&["CONFIG", "SET", name, value]).await;
        let report = default_tool(&redis).doctor().await;
        report.expect("server-timeouts", "warning", name);
        assert_eq!(report.problems(), ["server-timeouts"]);
        redis.command::<()>(&["CONFIG", "SET", name, &before[name]]).await;
    }
}

#[tokio::test]
async fn reports_conflicting_timeouts() {
    let redis = healthy().await;
    let short = default_tool(&redis).set("producer", "publish-margin", "4s").doctor().await;
    short.expect("timeouts", "warning", "producer.publish-margin");
    let slow = default_tool(&redis).set("redis", "command-timeout", "1700ms");
    let finding = slow.doctor().await.expect("timeouts", "warning", "redis.command-timeout").clone();
    assert!(finding.hint.unwrap().contains("1666ms"));
}

/// The required permissions listed in docs/operations/redis.md.
const PERMISSIONS: &str = "+evalsha +eval +script|load +time +type +get +set +del +pttl +pexpire +persist +hgetall +hmget +hset \
    +hdel +xadd +xrevrange +smembers +sismember +sadd +srem +xgroup|create +xinfo|groups +xinfo|stream +xrange +xpending +xack \
    +unlink +xlen +hget +hstrlen +xtrim +xdel +xgroup|setid +xgroup|destroy";

async fn user(redis: &RedisServer, rules: &str) -> Tool {
    let rules: Vec<&str> = rules.split_whitespace().collect();
    redis.command::<()>(&[&["ACL", "SETUSER", "anna", "reset", "on", ">pw"][..], &rules].concat()).await;
    Tool::at(&format!("redis://anna:pw@127.0.0.1:{}", redis.port()))
}

#[tokio::test]
async fn denied_server_queries_are_unknown() {
    let redis = healthy().await;
    let daemon = Daemon::redis(&redis).start();
    daemon.api().create_stream("orders", 2).await;
    let anna = user(&redis, &format!("~redis-stream:coord:* ~orders:* {PERMISSIONS}")).await;
    let report = anna.doctor().await;
    assert_eq!(report.problems(), [""; 0], "the documented permissions suffice: {report:#?}");
    for id in ["mode", "role", "version", "eviction", "persistence", "replicas"] {
        report.expect(id, "unknown", "NOPERM");
        assert_eq!(report.level(id), Some("unknown"));
    }
    report.expect("settings", "unknown", "as intended");
    assert_eq!(report.level("server-timeouts"), None);
    report.expect("index", "unknown", "SCAN".to_lowercase().as_str());
    report.expect("acl", "ok", "user anna");
    report.expect("acl.optional", "info", "CLIENT|SETNAME, MEMORY|USAGE");
    report.expect("records", "ok", "1 group");
    report.expect("shards", "ok", "2 shards");

    redis.command::<()>(&["ACL", "SETUSER", "anna", "-xlen"]).await;
    anna.doctor().await.expect("shard.rights", "error", "XLEN");
}

#[tokio::test]
async fn checks_blocked_by_acl_are_unknown() {
    let redis = healthy().await;
    let daemon = Daemon::redis(&redis).start();
    daemon.api().create_stream("orders", 2).await;
    drop(daemon);
    for (revoked, hidden) in
        [("-smembers", "index"), ("-hgetall", "records"), ("-pttl", "records"), ("-type", "mutexes")]
    {
        let anna = user(&redis, &format!("~* +@all {revoked}")).await;
        let report = anna.doctor().await;
        assert_eq!(report.level(hidden), Some("unknown"), "{revoked}: {report:#?}");
        if hidden != "index" {
            for id in ["records", "mutexes", "shards"] {
                assert_eq!(report.level(id), Some("unknown"), "{revoked}, {id}: {report:#?}");
            }
        }
        report.expect("acl", "error", &revoked[1..].to_uppercase());
        let others = report.problems().into_iter().filter(|id| !["acl", "shard.rights"].contains(id));
        assert_eq!(others.count(), 0, "{revoked}: {report:#?}");
    }
}

#[tokio::test]
async fn reports_missing_permissions() {
    let redis = healthy().await;
    let daemon = Daemon::redis(&redis).start();
    daemon.api().create_stream("orders", 2).await;
    let all = "~redis-stream:coord:* ~orders:*";
    let without = |keys: &str, revoked: &str| {
        let revoked: Vec<&str> = revoked.split(' ').collect();
        let left: Vec<&str> =
            PERMISSIONS.split_whitespace().filter(|permission| !revoked.contains(permission)).collect();
        assert!(keys != all || left.len() + revoked.len() == PERMISSIONS.split_whitespace().count());
        format!("{keys} {}", left.join(" "))
    };
    for (keys, revoked, named) in [
        (all, "+hset +xadd +xinfo|stream", ": HSET, XADD"),
        (all, "+evalsha +script|load", ": EVALSHA"),
        (all, "+set", ": SET; grant these to check the remaining"),
        (all, "+eval", ": EVAL; grant these to check the remaining"),
        (all, "+del +pexpire", ": PEXPIRE, DEL"),
        ("~orders:*", "", ": EVALSHA, EVAL"),
    ] {
        let report = user(&redis, &without(keys, revoked)).await.doctor().await;
        let finding = report.expect("acl", "error", named);
        assert!(finding.hint.as_ref().unwrap().contains("ACL SETUSER anna +"), "{finding:?}");
    }
    for (keys, named) in [
        ("~redis-stream:coord:{* ~orders:*", "on redis-stream:coord:groups: SMEMBERS"),
        (
            "~redis-stream:coord:{doctor* ~redis-stream:coord:groups ~orders:*",
            "redis-stream:coord:{orders:orders}:metadata: EVALSHA",
        ),
    ] {
        let report = user(&redis, &without(keys, "")).await.doctor().await;
        let finding = report.expect("acl", "error", named);
        assert!(finding.hint.as_ref().unwrap().contains("'~redis-stream:coord:*'"), "{finding:?}");
    }
    // The probe key expires even if the user cannot delete it.
    user(&redis, &without(all, "+del +unlink +pexpire")).await.doctor().await;
    wait_until("the probe is gone", async || {
        redis.command::<Vec<String>>(&["KEYS", "*doctor*"]).await.is_empty()
    })
    .await;
    // Shard commands are checked on the shards, and the hint grants them only there.
    for (keys, revoked, named) in [
        (all, "+xack +xinfo|stream", "on its shards: XINFO|STREAM, XACK"),
        ("~redis-stream:coord:*", "", "on its shards: EVALSHA, TYPE, XINFO|GROUPS, XINFO|STREAM, XRANGE,"),
    ] {
        let report = user(&redis, &without(keys, revoked)).await.doctor().await;
        assert_eq!(report.level("acl"), Some("ok"), "{report:#?}");
        let hint = report.expect("shard.rights", "error", named).hint.clone().unwrap();
        let rule = hint.split('\'').nth(1).unwrap();
        assert!(rule.starts_with("(~orders:* +") && rule.ends_with(')'), "{hint}");
        redis.command::<()>(&["ACL", "SETUSER", "anna", rule]).await;
        let report = Tool::at(&format!("redis://anna:pw@127.0.0.1:{}", redis.port())).doctor().await;
        assert_eq!(report.problems(), [""; 0], "the suggested rule suffices: {report:#?}");
    }
}

/// Adds this many seconds to `TIME` replies.
#[derive(Clone)]
struct ClockSkew(i64);

impl Hook for ClockSkew {
    fn on_reply(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        // A `TIME` reply is an array of two strings, the first with ten digits.
        const HEAD: &[u8] = b"*2\r\n$10\r\n";
        if bytes.starts_with(HEAD) {
            let digits = &mut bytes[HEAD.len()..HEAD.len() + 10];
            let time: i64 = std::str::from_utf8(digits).unwrap().parse().unwrap();
            digits.copy_from_slice((time + self.0).to_string().as_bytes());
        }
        ControlFlow::Continue(())
    }
}

/// Gives Redis two faults of Kvrocks 2.14: `XPENDING` has no exclusive start, and omits its end.
#[derive(Clone)]
struct LookAlike;

impl Hook for LookAlike {
    fn on_request(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        if let Ok(request) = std::str::from_utf8(bytes)
            && request.contains("$8\r\nXPENDING")
        {
            *bytes = request.replace("(1-1", "?1-1").replace("1-1\r\n$1\r\n", "1-0\r\n$1\r\n").into_bytes();
        }
        ControlFlow::Continue(())
    }
}

#[tokio::test]
async fn tries_the_commands_of_consumers() {
    let redis = RedisServer::start();
    let proxy = Proxy::with_hook(Some(redis.port()), LookAlike);
    let report = Tool::at(&proxy.redis_url()).doctor().await;
    report.expect("commands.consumers", "error", "`XPENDING KEY g (1-1 + 10` fails with ERR");
    report.expect("commands.consumers", "error", "`XPENDING KEY g 1-1 1-1 1` returns the wrong messages");
}

#[tokio::test]
async fn reports_clock_skew() {
    let redis = healthy().await;
    for (seconds, part) in [(100, "ms ahead of"), (-100, "ms behind")] {
        let proxy = Proxy::with_hook(Some(redis.port()), ClockSkew(seconds));
        let tool = Tool::at(&proxy.redis_url());
        let report = tool.doctor().await;
        report.expect("clock", "warning", part);
        assert_eq!(report.problems(), ["clock"]);
    }
    let proxy = Proxy::with_hook(Some(redis.port()), ClockSkew(0));
    assert_eq!(Tool::at(&proxy.redis_url()).doctor().await.level("clock"), Some("ok"));
}
