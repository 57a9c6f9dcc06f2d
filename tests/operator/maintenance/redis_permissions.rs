//! Verifies that the permissions in deploy/redis/users.acl are sufficient and minimal.

use std::path::Path;

use rsc_protocol::keys::Keys;
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{
    Api, Cli, Daemon, DaemonBuilder, Member, RedisServer, Stream, Tool, heartbeat_until_stable,
    monitoring_path, wait_until,
};
use serde_json::json;

const PASSWORD: &str = "COORDINATOR_PASSWORD";

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Only needed after `NOSCRIPT`, in a cluster, or with replicas.
const NOT_EXERCISED: [&str; 7] =
    ["eval", "cluster|slots", "cluster|nodes", "asking", "wait", "subscribe", "client|info"];

/// Returns the rules for `user` in the ACL file.
fn permissions(user: &str) -> String {
    let text = read("deploy/redis/users.acl");
    let line = text.lines().find_map(|line| line.strip_prefix(&format!("user {user} off >"))).unwrap();
    line.split_once(' ').unwrap().1.replace("<stream>", "orders")
}

/// Starts Redis with the ACL file, keeping the default user enabled for the test itself.
fn server(directory: &tempfile::TempDir) -> RedisServer {
    let path = directory.path().join("users.acl");
    let users = read("deploy/redis/users.acl").replace("<stream>", "orders");
    // Without these permissions, Redis drops the writes of scripts when it loads its append-only file.
    let default_user = "user default off ~* &* +@all\n";
    assert!(users.contains(default_user), "{users}");
    std::fs::write(&path, users.replace(default_user, "").replace(" off >", " on >")).unwrap();
    RedisServer::start_with(&["--aclfile", path.to_str().unwrap()])
}

fn daemon(redis: &RedisServer) -> DaemonBuilder {
    let daemon = Daemon::redis(redis).set("redis", "username", "coordinator");
    daemon.set("redis", "password", PASSWORD).set("audit", "sink", "redis").long_lease().short_routing_ttl()
}

/// Returns the entries of `ACL LOG`.
async fn acl_log(redis: &RedisServer) -> Vec<String> {
    let rows: Vec<Vec<redis::Value>> = redis.command(&["ACL", "LOG"]).await;
    rows.iter().map(|row| format!("{row:?}")).collect()
}

/// Returns the granted commands that have never run.
async fn unused(redis: &RedisServer) -> Vec<String> {
    let used: String = redis.command(&["INFO", "COMMANDSTATS"]).await;
    let permissions = permissions("coordinator");
    let commands = permissions.split([' ', '(', ')']).filter_map(|permission| permission.strip_prefix('+'));
    let unused =
        commands.filter(|name| !NOT_EXERCISED.contains(name) && !used.contains(&format!("cmdstat_{name}:")));
    unused.map(str::to_owned).collect()
}

async fn exercise_all_commands(api: &Api, redis: &RedisServer) {
    let stream = Stream::create(api, "orders", 2, &["billing", "mail"]).await;
    let mut memberships = Vec::new();
    for group in &stream.groups {
        let mut members: Vec<Member> = ["a", "b"].map(|id| Member::new(api, group, id)).into();
        heartbeat_until_stable(api, group, &mut members).await;
        memberships.push((group.clone(), members));
    }
    redis.command::<String>(&["XADD", "orders:0", "*", "n", "1"]).await;
    let out = stream.scale(4).await;
    stream.wait_for(&out, MigrationState::Deprecated).await;
    let unfinished = json!({"deprecatedAfter": "2100-01-01T00:00:00Z"});
    let rolled_back = stream.scale_with(5, &unfinished).await.resharding_id;
    stream.roll_back(&rolled_back).await;
    stream.wait_for(&rolled_back, MigrationState::RolledBack).await;
    let shrunk = stream.scale_with(1, &json!({"retire": "DELETE"})).await.resharding_id;
    wait_until("the removed shards are gone", async || {
        for member in memberships.iter_mut().flat_map(|(_, members)| members) {
            member.heartbeat().await;
        }
        stream.migration(&shrunk).await.iter().all(|row| row.state == MigrationState::Deprecated)
    })
    .await;
    assert!(!redis.command::<bool>(&["EXISTS", "orders:1"]).await);
    for group in &stream.groups {
        api.get(&format!("{}/producer-routing", rsc_testkit::group_path(group))).await.success();
        let path = monitoring_path(group);
        for view in ["members", "assignments", "offsets", "lag", "migrations", "history", "shards/0/messages"]
        {
            api.get(&format!("{path}/{view}")).await.success();
        }
        api.get(&format!("{path}/messages?key=k")).await.success();
    }
    let (group, members) = &mut memberships[0];
    members.remove(0).leave().await;
    let change = json!({"requestedBy": "test", "reason": "test", "force": true});
    api.delete(&format!("{}/members/b", rsc_testkit::group_path(group)), &change).await.success();
    let removal = json!({"requestedBy": "test", "reason": "test", "force": true, "fromRedis": true});
    api.delete(&rsc_testkit::group_path(group), &removal).await.success();
    let (mail, root) = (rsc_testkit::group_path(&stream.groups[1]), "/coord/v1/streams/orders");
    redis.exec(&["XADD", "orders:mail:dlq", "*", "rsc-stream", "orders:0", "n", "2"]);
    let all = json!({"requestedBy": "test", "reason": "test", "all": true});
    api.post(&format!("{mail}/dead-letters/redrive"), &all).await.success();
    let window = json!({"requestedBy": "test", "reason": "test", "windowMs": 0});
    api.post(&format!("{root}/retention"), &window).await.success();
    for member in &mut memberships[1].1 {
        member.leave().await;
    }
    redis.exec(&["XADD", "orders:0", "9000000000000-0", "n", "3"]);
    redis.exec(&[
        "XCLAIM",
        "orders:0",
        stream.groups[1].consumer_group(),
        "gone",
        "0",
        "9000000000000-0",
        "FORCE",
    ]);
    api.get(&format!("{}/pending", monitoring_path(&stream.groups[1]))).await.success();
    let selection = json!({"requestedBy": "test", "reason": "test", "error": "none"});
    api.post(&format!("{mail}/skip"), &selection).await.success();
    let backlog = json!({"requestedBy": "test", "key": "none", "backlog": true});
    api.post(&format!("{mail}/skip"), &backlog).await.success();
    let skip = json!({"requestedBy": "test", "reason": "test", "shardIndex": 0, "id": "9000000000000-0"});
    api.post(&format!("{mail}/skip"), &skip).await.success();
    let seek = json!({"requestedBy": "test", "reason": "test", "to": "earliest"});
    api.post(&format!("{mail}/seek"), &seek).await.success();
    wait_until("the cursor is moved", async || redis.call_count("xgroup|setid") > 0).await;
    redis.exec(&["XADD", "orders:0", "*", "rsc-key", "k"]);
    let erasure = json!({"requestedBy": "test", "reason": "test", "key": "k"});
    api.post(&format!("{root}/erase"), &erasure).await.success();
    let deletion = json!({"requestedBy": "test", "reason": "test", "force": true, "deleteData": true});
    api.delete(root, &deletion).await.success();
    let audit = api.get("/coord/v1/monitoring/audit").await.success();
    assert!(audit["entries"].as_array().unwrap().len() >= 6, "{audit}");
    assert_eq!(api.get("/coord/v1/monitoring/health").await.success()["status"], "UP");
}

#[tokio::test]
async fn coordinator_needs_exactly_the_shipped_permissions() {
    let directory = tempfile::tempdir().unwrap();
    let redis = server(&directory);
    let daemon = daemon(&redis).start();
    exercise_all_commands(&daemon.api(), &redis).await;
    assert_eq!(acl_log(&redis).await, [""; 0]);
    assert_eq!(unused(&redis).await, [""; 0]);
    assert!(!daemon.log().contains("rejects required commands"), "{}", daemon.log());
}

#[tokio::test]
async fn skip_in_a_mistyped_stream_is_not_a_missing_permission() {
    let directory = tempfile::tempdir().unwrap();
    let redis = server(&directory);
    let daemon = daemon(&redis).start();
    let output = Cli::for_daemon(&daemon).run(&["skip", "order", "billing", "--key", "a", "--yes"]).await;
    assert!(output.stderr.contains("GROUP_NOT_FOUND"), "{output:?}");
}

/// The runbooks end with a clean doctor run, so that must be possible for the recommended user.
#[tokio::test]
async fn doctor_passes_with_shipped_permissions() {
    let directory = tempfile::tempdir().unwrap();
    let redis = server(&directory);
    let tool = Tool::at(&format!("redis://coordinator:{PASSWORD}@127.0.0.1:{}", redis.port()));
    let daemon = daemon(&redis).start();
    for has_stream in [false, true] {
        if has_stream {
            Stream::create(&daemon.api(), "orders", 2, &["billing"]).await;
        }
        let report = tool.doctor().await;
        assert_eq!(report.document["counts"]["error"], 0, "{report:#?}");
        report.expect("acl", "ok", "user coordinator");
        report.expect("shards", "ok", if has_stream { "2 shards" } else { "0 shards" });
        assert_eq!(report.level("acl.optional"), None, "{report:#?}");
    }
}

#[tokio::test]
async fn maintenance_user_runs_every_maintenance_command() {
    let granted = permissions("maintenance");
    let granted: Vec<&str> = granted.split([' ', '(', ')']).collect();
    assert!(permissions("coordinator").split([' ', '(', ')']).all(|rule| granted.contains(&rule)));

    let directory = tempfile::tempdir().unwrap();
    let redis = server(&directory);
    let mut daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 2, &["billing", "mail"]).await;
    let change = json!({"requestedBy": "test", "reason": "test"});
    api.delete(&rsc_testkit::group_path(&stream.groups[1]), &change).await.success();
    let window = json!({"requestedBy": "test", "reason": "test", "windowMs": 0});
    api.post("/coord/v1/streams/orders/retention", &window).await.success();
    daemon.terminate();
    daemon.wait_for_exit();

    let tool = Tool::at(&format!("redis://maintenance:MAINTENANCE_PASSWORD@127.0.0.1:{}", redis.port()));
    let report = tool.doctor().await;
    for finding in &report.findings {
        // The user may not run `CONFIG GET`, which reveals passwords.
        let needs_config = finding.message.to_lowercase().contains("config");
        assert!(finding.level != "error" && (finding.level != "unknown" || needs_config), "{finding:#?}");
        assert!(!finding.message.contains("rsc doctor"), "{finding:#?}");
    }
    let file = directory.path().join("backup");
    let file = file.to_str().unwrap();
    tool.run(&["backup", "--history", file]).await.expect_success();
    let index = Keys::new("redis-stream:coord").unwrap().groups();
    redis.exec(&["DEL", &index]);
    tool.run(&["repair", "index"]).await.expect_success();
    assert!(redis.exists(&index));
    redis.exec(&["FLUSHALL"]);
    tool.run(&["restore", file]).await.expect_success();
    assert!(redis.exists(&index));
    let denied = acl_log(&redis).await;
    assert!(denied.iter().all(|entry| entry.contains("config|get")), "{denied:?}");
}

#[test]
fn clients_write_only_the_keys_that_they_need() {
    let directory = tempfile::tempdir().unwrap();
    let redis = server(&directory);
    let run_as = |role: &str, command: &str| {
        let login = format!("{role}:{}_PASSWORD", role.to_uppercase());
        let client = redis::Client::open(format!("redis://{login}@127.0.0.1:{}", redis.port())).unwrap();
        let (name, arguments) = command.split_once(' ').unwrap();
        let arguments: Vec<&str> = arguments.split(' ').collect();
        redis::cmd(name).arg(arguments).exec(&mut client.get_connection().unwrap())
    };
    run_as("producer", "XADD orders:0 * a b").unwrap();
    run_as("consumer", "XADD orders:billing:dlq * a b").unwrap();
    for (role, command) in [
        ("consumer", "XADD orders:0 MAXLEN 0 * a b"),
        ("consumer", "EVAL redis.call('XADD',KEYS[1],'MAXLEN',0,'*','a','b') 1 orders:0"),
        ("consumer", "XADD orders:fence:{orders:0} * a b"),
        ("consumer", "HSET orders:mail:dlq a b"),
        ("producer", "XADD orders:billing:dlq MAXLEN 0 * a b"),
        ("producer", "HSET orders:1 a b"),
    ] {
        let error = run_as(role, command).unwrap_err().to_string();
        assert!(error.contains("access"), "{role}: {command}: {error}");
    }
    assert_eq!(redis.query::<u64>(&["XLEN", "orders:0"]), 1);
}
