//! `rsc create`, `delete`, `evict` and `rollback`, with and without `--dry-run`.

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::GroupKey;
use rsc_protocol::admin::GroupState;
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, wait_until};

#[tokio::test]
async fn dry_run_changes_nothing_and_agrees_with_the_real_command() {
    let redis = RedisServer::start();
    // The member and the migration must outlast some eighty commands.
    let daemon = Daemon::redis(&redis).lease(300_000, 300_000).set("producer", "routing-cache-ttl", "300s");
    let daemon = daemon.set("streams", "max-shard-count", "9").start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 4, &["a", "b"]).await;
    let moving = Stream::create(&api, "moving", 2, &["g"]).await;
    let id = moving.scale(3).await;
    moving.wait_until_fenced().await;
    Stream::create(&api, "x:y", 1, &["z"]).await;
    redis.exec(&["SET", "pay:0", "x"]);
    redis.exec(&["SET", "orders:7", "x"]);
    let group = stream.group().clone();
    let mut members = [Member::new(&api, &group, "m1")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let cli = Cli::for_daemon(&daemon);
    let long = "r".repeat(5_000);
    let before = dump_without_audit_log(&redis).await;
    let mut rejected = Vec::new();
    for (arguments, code, expected) in [
        (vec!["create", "new", "x", "--shards", "3"], 0, "would be created with 3 shards"),
        (vec!["create", "pay"], 5, "PROVISIONING_FAILED"),
        (vec!["create", "new", "--lease", "1ms"], 2, "the lease must be at least"),
        (vec!["scale", "orders", "8", "--reason", "r"], 5, "PROVISIONING_FAILED"),
        (vec!["create", "moving"], 4, "STREAM_PREFIX_ALREADY_EXISTS"),
        (vec!["create", "orders", "c"], 0, "with 4 shards"),
        (vec!["create", "orders", "a"], 4, "GROUP_ALREADY_EXISTS"),
        (vec!["create", "orders", "c", "--shards", "9"], 4, "SHARD_COUNT_MISMATCH"),
        (vec!["create", "moving", "c"], 0, "with 3 shards"),
        (vec!["scale", "orders", "2", "--reason", "r"], 0, "4 -> 2"),
        (vec!["scale", "orders", "6", "--reason", "r", "--retire", "delete"], 0, "deleted"),
        (vec!["scale", "moving", "6", "--reason", "r"], 4, "would be rejected"),
        // Repeating the request resumes the migration.
        (vec!["scale", "moving", "3", "--reason", "r"], 0, "2 -> 3"),
        (vec!["scale", "moving", "3", "--reason", "r", "--retire", "delete"], 4, "retire KEEP"),
        (vec!["create", "new", "--shards", "0"], 2, "1 to 9 are allowed"),
        (vec!["create", "new", "--shards", "10"], 2, "initialShardCount is 10: 1 to 9 are allowed"),
        (vec!["create", "new"], 0, "would be created with 9 shards"),
        (vec!["create", "a{b"], 2, "INVALID_REQUEST"),
        (vec!["create", "x", "y:z"], 4, "GROUP_KEY_COLLISION"),
        (vec!["create", "new", "--reason", &long], 2, "reason has 5000 bytes"),
        (vec!["rollback", "moving", "g", &id, "--reason", &long], 2, "reason has 5000 bytes"),
        (vec!["scale", "orders", "0", "--reason", "r"], 0, "publishing would fail"),
        (
            vec!["evict", "orders", "a", "m1", "--reason", "r"],
            0,
            "shards 0-3 would be under a shard hold until",
        ),
        (vec!["evict", "orders", "a", "m1", "--reason", "r"], 0, "then unowned until a consumer joins"),
        (vec!["evict", "orders", "a", "m2", "--reason", "r"], 3, "no member m2"),
        (vec!["delete", "orders", "a", "--reason", "r"], 4, "GROUP_HAS_ACTIVE_MEMBERS"),
        (vec!["delete", "orders", "a", "--reason", "r", "--force"], 0, "1 live member"),
        (vec!["delete", "orders", "c", "--reason", "r"], 3, "GROUP_NOT_FOUND"),
        (vec!["delete", "moving", "g", "--reason", "r"], 4, "ACTIVE_MIGRATION_EXISTS"),
        (vec!["delete", "moving", "g", "--reason", "r", "--force"], 0, "would be deleted"),
        (vec!["rollback", "moving", "g", &id, "--reason", "r"], 0, "back from 3 to 2 shards"),
        (vec!["rollback", "moving", "g", "nope", "--reason", "r"], 3, "MIGRATION_NOT_FOUND"),
    ] {
        let run = cli.run(&[arguments.as_slice(), &["--dry-run"]].concat()).await;
        assert_eq!(run.code, code, "{arguments:?} {run:?}");
        assert!(run.stdout.contains(expected) || run.stderr.contains(expected), "{arguments:?} {run:?}");
        let json = cli.run(&[arguments.as_slice(), &["--dry-run", "--output", "json"]].concat()).await;
        assert_eq!(json.code, code, "{json:?}");
        if code == 0 {
            assert!(run.stdout.contains("dry run, nothing was changed"), "{arguments:?} {run:?}");
            assert_eq!(json.json()["dryRun"], true, "{json:?}");
        } else if arguments[0] != "scale" {
            rejected.push((arguments, run));
        }
    }
    assert_eq!(dump_without_audit_log(&redis).await, before);
    let audit = cli.run(&["audit", "--output", "json"]).await.expect_success().json();
    let entries = audit["entries"].as_array().unwrap().iter().map(|row| &row["entry"]);
    let planned = entries.filter(|entry| entry["outcome"] == "PLANNED" && entry["after"].is_null());
    let actions: BTreeSet<&str> = planned.map(|entry| entry["action"].as_str().unwrap()).collect();
    let expected =
        ["create_group", "create_stream", "delete_group", "evict_member", "roll_back", "scale_stream"];
    assert_eq!(actions, expected.into());

    for (arguments, planned) in rejected {
        let real = cli.run(&arguments).await;
        assert_eq!((real.code, real.stderr), (planned.code, planned.stderr), "{arguments:?}");
    }
    let real = cli.run(&["scale", "orders", "8", "--reason", "r"]).await;
    assert!(real.code == 5 && real.stderr.contains("PROVISIONING_FAILED"), "{real:?}");
}

/// Dumps every key except the audit log, which also records dry runs.
pub(super) async fn dump_without_audit_log(redis: &RedisServer) -> BTreeMap<String, String> {
    let mut keys = redis.contents().await;
    keys.retain(|key, _| !key.ends_with("audit"));
    keys
}

#[tokio::test]
async fn deleting_corrupt_group_requires_force() {
    let redis = RedisServer::start();
    let metadata_key = "redis-stream:coord:{since:since}:metadata";
    redis.command::<()>(&["HSET", metadata_key, "aggregate", "x", "revision", "9"]).await;
    redis.command::<()>(&["SADD", "redis-stream:coord:groups", metadata_key]).await;
    let daemon = Daemon::redis(&redis).long_lease().start();
    let cli = Cli::for_daemon(&daemon);
    let delete = ["delete", "since", "since", "--reason", "r"];
    for (arguments, code) in [
        (&[&delete[..], &["--dry-run"]].concat(), 5),
        (&["create", "since", "since", "--dry-run"].to_vec(), 5),
        (&delete.to_vec(), 5),
        (&["create", "since", "since"].to_vec(), 5),
    ] {
        let run = cli.run(arguments).await;
        assert_eq!(run.code, code, "{arguments:?} {run:?}");
        assert!(run.stderr.contains("GROUP_METADATA_CORRUPT"), "{arguments:?} {run:?}");
        assert!(!run.stdout.contains(" 0 ") && !run.stdout.contains("EMPTY"), "unknown is not 0: {run:?}");
        assert!(arguments[0] == "create" || run.stderr.contains("with --force"), "{run:?}");
    }
    let forced = [&delete[..], &["--force"]].concat();
    let plan = cli.run(&[&forced[..], &["--dry-run"]].concat()).await.expect_success().stdout;
    assert!(plan.contains("state, shards and members unknown"), "{plan}");
    cli.run(&forced).await.expect_success();
    cli.run(&["create", "since", "since"]).await.expect_success();
}

#[tokio::test]
async fn dry_run_predicts_rejection_after_flush() {
    expect_rejections_after(&["FLUSHALL"]).await;
}

#[tokio::test]
async fn dry_run_predicts_rejection_after_metadata_loss() {
    expect_rejections_after(&["DEL", "redis-stream:coord:{orders:billing}:metadata"]).await;
}

async fn expect_rejections_after(loss: &[&str]) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let group = Stream::create(&daemon.api(), "orders", 2, &["billing"]).await.group().clone();
    Member::new(&daemon.api(), &group, "m").heartbeat().await;
    redis.command::<redis::Value>(loss).await;
    let cli = Cli::for_daemon(&daemon);
    for arguments in [
        &["create", "orders"][..],
        &["create", "orders", "billing"],
        &["create", "orders", "other"],
        &["create", "orders", "other", "third"],
        &["scale", "orders", "3", "--reason", "r"],
        &["evict", "orders", "billing", "m", "--reason", "r"],
    ] {
        let dry = cli.run(&[arguments, &["--dry-run"]].concat()).await;
        assert_eq!(dry.code, 5, "{arguments:?} {dry:?}");
        assert!(dry.stderr.contains("GROUP_METADATA_MISSING"), "{arguments:?} {dry:?}");
        let real = cli.run(arguments).await;
        assert!(real.code == 5 && real.stderr.contains("GROUP_METADATA_MISSING"), "{arguments:?} {real:?}");
    }
    for arguments in [&["delete", "orders", "billing", "--reason", "r"][..], &["create", "orders"]] {
        cli.run(&[arguments, &["--dry-run"]].concat()).await.expect_success();
        cli.run(arguments).await.expect_success();
    }
}

#[tokio::test]
async fn creates_and_deletes_groups() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let arguments = ["create", "orders", "a", "b", "--shards", "3", "--reason", "why"];
    let created = cli.run(&arguments).await.expect_success();
    assert!(created.stdout.contains("3 shards, groups: a, b"), "{created:?}");
    let created = cli.run(&["create", "orders", "c", "--output", "json"]).await.expect_success().json();
    assert_eq!((created["consumerGroup"].as_str(), created["shardCount"].as_u64()), (Some("c"), Some(3)));
    let group = GroupKey::new("orders", "a").unwrap();
    Member::new(&api, &group, "m").heartbeat().await;
    let rejected = cli.run(&["delete", "orders", "a", "--reason", "r"]).await;
    assert!(rejected.code == 4 && rejected.stderr.contains("GROUP_HAS_ACTIVE_MEMBERS"), "{rejected:?}");
    cli.run(&["delete", "orders", "a", "--reason", "r", "--force", "--yes"]).await.expect_success();
    assert_eq!(cli.run(&["describe", "orders", "a"]).await.code, 3);
    let audit = cli.run(&["audit", "--output", "json"]).await.expect_success().json();
    let newest = &audit["entries"][0]["entry"];
    assert_eq!((&newest["action"], &newest["reason"]), (&"delete_group".into(), &"r".into()), "{newest}");
    assert!(!newest["requestedBy"].as_str().unwrap().is_empty(), "{newest}");
}

#[tokio::test]
async fn evict_fences_member_and_holds_shards() {
    let daemon = Daemon::memory().long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = Stream::create(&api, "orders", 4, &["g"]).await.group().clone();
    let mut members = [Member::new(&api, &group, "m1"), Member::new(&api, &group, "m2")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let arguments = ["evict", "orders", "g", "m1", "--reason", "hangs", "--requested-by", "me"];
    let evicted = cli.run(&arguments).await.expect_success();
    assert!(
        evicted.stdout.contains("\"m1\" is FENCED") && evicted.stdout.contains("are under a shard hold"),
        "{evicted:?}"
    );
    assert!(!evicted.stdout.contains("unowned"), "m2 takes over: {evicted:?}");
    let shown = cli.run(&["describe", "orders", "g"]).await.expect_success().stdout;
    assert!(shown.lines().any(|line| line.starts_with("m1 ") && line.contains("FENCED")), "{shown}");
    let explanation = cli.run(&["describe", "orders", "g", "--member", "m1"]).await.expect_success().stdout;
    assert!(
        explanation.contains("was evicted by an operator")
            && explanation.contains("shard hold that ends in "),
        "{explanation}"
    );
    let again = cli.run(&arguments).await.expect_success();
    assert!(again.stdout.contains("already FENCED: nothing was changed"), "{again:?}");
    assert_eq!(api.group(&group).await.state, GroupState::Reconciling);
    let json = cli.run(&[&arguments[..], &["--output", "json"]].concat()).await.expect_success().json();
    assert_eq!(json["state"], "FENCED");
    // Evict the last member.
    let last = ["evict", "orders", "g", "m2", "--reason", "hangs"];
    let planned = cli.run(&[&last[..], &["--dry-run"]].concat()).await.expect_success();
    assert!(!planned.stdout.contains("reassigned"), "{planned:?}");
    for run in [planned, cli.run(&last).await.expect_success()] {
        assert!(run.stdout.contains("then unowned until a consumer joins"), "{run:?}");
    }
}

#[tokio::test]
async fn rolls_back_migration() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let cli = Cli::for_daemon(&daemon);
    let arguments = ["scale", "orders", "4", "--reason", "r", "--deprecated-after", "2100-01-01T00:00:00Z"];
    let scaled = cli.run(&[&arguments[..], &["--output", "json"]].concat()).await.expect_success().json();
    let id = scaled["reshardingId"].as_str().unwrap();
    let back = cli.run(&["rollback", "orders", "g", id, "--reason", "not needed"]).await.expect_success();
    assert!(back.stdout.contains("producers are back at 2 shards"), "{back:?}");
    stream.wait_for(id, MigrationState::RolledBack).await;
    // Rollback is idempotent, and is rejected once a migration has completed.
    let again = ["rollback", "orders", "g", id, "--reason", "r"];
    let planned = cli.run(&[&again[..], &["--dry-run"]].concat()).await.expect_success();
    assert!(planned.stdout.contains("already ROLLED_BACK: nothing would be changed"), "{planned:?}");
    let completed = stream.scale(3).await;
    stream.wait_for(&completed, MigrationState::Deprecated).await;
    let repeated = cli.run(&again).await.expect_success();
    assert_eq!(repeated.stdout, format!("nothing was changed: migration {id} is ROLLED_BACK\n"));
    wait_until("the audit log says that the repeat changed nothing", async || {
        cli.run(&["audit"]).await.stdout.contains("UNCHANGED")
    })
    .await;
    for command in ["migrations", "events"] {
        let shown = cli.run(&[command, "orders", "g"]).await.expect_success().stdout;
        assert!(shown.contains("COMPLETED") && !shown.contains("DEPRECATED"), "{shown}");
    }
    let late = ["rollback", "orders", "g", &completed, "--reason", "r"];
    for arguments in [&late[..], &[&late[..], &["--dry-run"]].concat()] {
        let rejected = cli.run(arguments).await;
        assert!(rejected.code == 4 && rejected.stderr.contains("ROLLBACK_NOT_ALLOWED"), "{rejected:?}");
    }
}
