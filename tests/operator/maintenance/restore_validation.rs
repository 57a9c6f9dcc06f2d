//! Validation of edited backups and of the maintenance commands' configuration.

use rsc_protocol::keys::Keys;
use rsc_testkit::{CommandOutput, Daemon, Member, RedisServer, Tool, heartbeat_until_stable};
use serde_json::{Value, json};

/// A backup of `orders:orders`, with four shards and one member.
struct Saved {
    lines: Vec<Value>,
    directory: tempfile::TempDir,
}

impl Saved {
    /// Restores the backup after applying `change` to its snapshot.
    async fn restore(&self, tool: &Tool, more: &[&str], change: impl FnOnce(&mut Value)) -> CommandOutput {
        let mut lines = self.lines.clone();
        let fields = &mut lines[1]["fields"];
        let mut aggregate: Value = serde_json::from_str(fields["aggregate"].as_str().unwrap()).unwrap();
        change(&mut aggregate);
        fields["aggregate"] = aggregate.to_string().into();
        let file = self.directory.path().join("edited");
        std::fs::write(&file, lines.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
        tool.run(&[&["restore", file.to_str().unwrap()][..], more].concat()).await
    }
}

#[tokio::test]
async fn rejects_edited_backup() {
    let redis = RedisServer::start();
    let mut daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 4).await;
    heartbeat_until_stable(&api, &group, &mut [Member::new(&api, &group, "m")]).await;
    daemon.terminate();
    daemon.wait_for_exit();
    let (key, tool) =
        (Keys::default().metadata(&group), Tool::on(&redis).set("coordination", "mutex-ttl", "1s"));
    let run = tool.run(&["backup", "-"]).await.expect_success();
    let lines = run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let saved = Saved { lines, directory: tempfile::tempdir().unwrap() };

    // Reformatting the JSON is not a change.
    let run = saved.restore(&tool, &[], |_| ()).await.expect_success();
    assert!(run.stdout.starts_with("unchanged"), "{run:?}");
    // Different content at the same version.
    let before = redis.dump(&key).await;
    for dry_run in [&["--dry-run"][..], &[]] {
        let edit = |aggregate: &mut Value| aggregate["members"]["m"]["memberName"] = json!("edited");
        let run = saved.restore(&tool, dry_run, edit).await;
        assert!(run.code == 1 && run.stdout.contains("one of them was edited"), "{run:?}");
    }
    assert_eq!(redis.dump(&key).await, before);
    let run =
        saved.restore(&tool, &["--force"], |it| it["members"]["m"]["memberName"] = json!("edited")).await;
    assert!(run.code == 0 && run.stdout.starts_with("restored"), "{run:?}");
    assert_eq!(redis.snapshot(&group).await.unwrap()["members"]["m"]["memberName"], "edited");

    redis.command::<redis::Value>(&["FLUSHALL"]).await;
    type Edit = fn(&mut Value);
    let edits: [(Edit, &str, bool); 5] = [
        (|it| it["shardCount"] = json!(0), "breaks an invariant (legal-target", true),
        (|it| it["shardCount"] = json!(999_999), "streams.max-shard-count is 10000", true),
        (
            |it| it["targetAssignments"]["unknown"] = json!([{"shardIndex": 0}]),
            "breaks an invariant (legal-target",
            true,
        ),
        (|it| it["updatedAt"] = json!("2999-01-01T00:00:00Z"), "updatedAt is 2999-01-01", false),
        (
            |it| it["members"]["m"]["memberLeaseExpiresAt"] = json!("2999-01-01T00:00:00Z"),
            "member m: memberLeaseExpiresAt is 2999-01-01",
            false,
        ),
    ];
    for (edit, part, may_be_forced) in edits {
        for arguments in [&["--dry-run"][..], &[]] {
            let run = saved.restore(&tool, arguments, edit).await;
            assert!(run.code == 1 && run.stdout.starts_with("refused"), "{part}: {run:?}");
            assert!(run.stdout.contains(part), "{part}: {run:?}");
            assert_eq!(run.stdout.contains("--force"), may_be_forced, "{part}: {run:?}");
        }
        assert!(!redis.command::<bool>(&["EXISTS", &key]).await, "{part}");
    }
    let run = saved.restore(&tool, &["--force"], |it| it["updatedAt"] = json!("2999-01-01T00:00:00Z")).await;
    assert_eq!(run.code, 1, "{run:?}");
    saved.restore(&tool, &[], |_| ()).await.expect_success();
}

#[tokio::test]
async fn misconfigured_redis_exits_with_2() {
    let redis = RedisServer::start();
    Daemon::redis(&redis).long_lease().start().api().create_stream("orders", 1).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("b");
    let file = file.to_str().unwrap();
    Tool::on(&redis).run(&["backup", file]).await.expect_success();
    let wrong_password = Tool::on(&redis).set("redis", "username", "u").set("redis", "password", "wrong");
    let wrong_mode = Tool::on(&redis).set("redis", "mode", "cluster");
    for (tool, part) in [(&wrong_password, "redis.password"), (&wrong_mode, "redis.mode is cluster")] {
        for arguments in [
            &["restore", file][..],
            &["restore", file, "--dry-run", "--output", "json"],
            &["backup", "-"],
            &["repair", "index"],
        ] {
            let run = tool.run(arguments).await;
            assert_eq!(run.code, 2, "{arguments:?}: {run:?}");
            assert!(run.stderr.starts_with("error: ") && run.stderr.contains(part), "{arguments:?}: {run:?}");
            assert_eq!(run.stderr.lines().count(), 1, "{arguments:?}: {run:?}");
        }
    }
    let memory = Tool::on(&redis).set("store", "type", "memory");
    assert_eq!(memory.run(&["restore", "/nowhere"]).await.code, 2);
}
