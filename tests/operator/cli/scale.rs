//! `rsc scale --wait` and reports about blocked migrations.

use rsc_testkit::{Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, wait_until};

fn daemon(redis: &RedisServer) -> Daemon {
    Daemon::redis(redis).long_lease().short_routing_ttl().start()
}

#[tokio::test]
async fn waits_for_completion() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis);
    let stream = Stream::create(&daemon.api(), "orders", 4, &["a", "b"]).await;
    let cli = Cli::for_daemon(&daemon);
    let up = cli.run(&["scale", "orders", "6", "--reason", "r", "--wait"]).await.expect_success();
    assert!(up.stdout.contains("completed: orders has 6 shards"), "{up:?}");
    stream.expect_settled_at(6).await;
    let arguments =
        ["scale", "orders", "3", "--reason", "r", "--wait", "--retire", "delete", "--timeout", "1m"];
    let down = cli.run(&arguments).await.expect_success();
    assert_eq!(down.stdout, "resize completed: orders has 3 shards\n");
    assert!(down.stderr.lines().all(|line| line.starts_with("warning: deleting shards")), "{down:?}");
    stream.expect_settled_at(3).await;
    assert_eq!(stream.shard_keys(&redis).await.len(), 3);
    let same = cli.run(&["scale", "orders", "3", "--reason", "r", "--wait"]).await.expect_success();
    assert!(same.stdout.contains("nothing was changed"), "{same:?}");
}

#[tokio::test]
async fn waits_for_rollback() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis);
    let stream = Stream::create(&daemon.api(), "orders", 2, &["a", "b"]).await;
    let cli = Cli::for_daemon(&daemon);
    cli.run(&["scale", "orders", "3", "--deprecated-after", "1h"]).await.expect_success();
    let id = stream.migrations_of(stream.group()).await.active_resharding_id.unwrap();
    let run = cli.run(&["rollback", "orders/a", &id, "--wait"]).await.expect_success();
    assert!(run.stdout.starts_with("rollback completed") && run.stdout.lines().count() == 1, "{run:?}");
    assert!(stream.migration(&id).await.iter().all(|row| row.state.is_terminal()));
}

#[tokio::test]
async fn shows_time_left_of_a_wait() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let cli = Cli::for_daemon(&daemon);
    let waited = cli.run(&["scale", "orders", "3", "--reason", "r", "--wait", "--timeout", "2s"]).await;
    // Only the timeout error says what the resize waits for.
    assert_eq!(waited.stderr.matches("Z (in ").count(), 1, "{waited:?}");
}

#[tokio::test]
async fn reports_owner_that_does_not_release_removed_shard() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis);
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 4, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "slow")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    let [mut slow] = members;
    slow.drains_slowly = true;
    redis.command::<String>(&["XADD", &stream.key(3), "*", "a", "b"]).await;
    let id = stream.scale(2).await;
    let mut next = Member::new(&api, stream.group(), "next");
    // Shard 2 is drained and shard 3 is not. The member still owns both.
    stream
        .wait_until("shard 2 is drained", &id, |row| {
            row.retired_shards.iter().any(|shard| shard.shard_index == 2)
        })
        .await;
    wait_until("shard 3 is reassigned", async || {
        slow.heartbeat().await;
        next.heartbeat().await;
        let row = &stream.migration(&id).await[0];
        row.drain.iter().any(|shard| shard.next_owner.as_deref() == Some("next"))
    })
    .await;
    let cli = Cli::for_daemon(&daemon);
    let shown = cli.run(&["migrations", "orders"]).await.expect_success().stdout;
    for part in ["groups with a backlog: g", "\"slow\" has not released shard 2"] {
        assert!(shown.contains(part), "{part} is missing in {shown}");
    }
}

#[tokio::test]
async fn advises_on_group_without_consumers() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis);
    let stream = Stream::create(&daemon.api(), "orders", 2, &["idle"]).await;
    redis.command::<String>(&["XADD", &stream.key(1), "*", "a", "b"]).await;
    let cli = Cli::for_daemon(&daemon);
    let planned = cli.run(&["scale", "orders", "1", "--reason", "r", "--dry-run"]).await.expect_success();
    let forecast =
        "waits for group \"idle\", which has no consumers, to finish 1 unprocessed message in shard 1";
    assert!(planned.stdout.contains(forecast), "{planned:?}");
    let deletion =
        cli.run(&["delete", "orders", "idle", "--reason", "r", "--dry-run"]).await.expect_success();
    for plan in [planned, deletion] {
        assert!(plan.stdout.contains("--from-redis"), "{plan:?}");
    }
    let id = stream.scale(1).await;
    stream.wait_until("the drain check has run", &id, |row| !row.drain.is_empty()).await;
    let waited = cli.run(&["scale", "orders", "1", "--reason", "r", "--wait", "--timeout", "0s"]).await;
    assert_eq!(waited.code, 1, "{waited:?}");
    for part in [
        "orders/idle: NO_CONSUMER",
        &format!("rsc rollback orders idle {id}"),
        "on every shard with rsc delete --from-redis --force",
    ] {
        assert!(waited.stderr.contains(part), "{part} is missing in {waited:?}");
    }
    // Starting a consumer unblocks the migration.
    Member::new(&daemon.api(), stream.group(), "m").heartbeat().await;
    let waited = cli.run(&["scale", "orders", "1", "--reason", "r", "--wait", "--timeout", "0s"]).await;
    assert!(!waited.stderr.contains("NO_CONSUMER"), "{waited:?}");
}

#[tokio::test]
async fn reports_blocker_in_other_group() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis);
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 2, &["idle", "reads"]).await;
    let reads = stream.groups.iter().find(|group| group.consumer_group() == "reads").unwrap();
    heartbeat_until_stable(&api, reads, &mut [Member::new(&api, reads, "m")]).await;
    redis.command::<String>(&["XADD", &stream.key(1), "*", "a", "b"]).await;
    let id = stream.scale(1).await;
    stream.wait_until("the drain check has run", &id, |row| !row.drain.is_empty()).await;
    let cli = Cli::for_daemon(&daemon);
    let shown = cli.run(&["migrations", "orders", "reads"]).await.expect_success().stdout;
    for part in ["orders/idle: NO_CONSUMER", &format!("rsc rollback orders idle {id}")] {
        assert!(shown.contains(part), "{part} is missing in {shown}");
    }
    assert!(!shown.contains("orders/reads: NO_CONSUMER"), "{shown}");
}

#[tokio::test]
async fn does_not_suggest_rollback_during_rollback() {
    let redis = RedisServer::start();
    // Once the margin has passed, a new resize would replace the rollback instead of waiting.
    let daemon = Daemon::redis(&redis).long_lease().set("producer", "publish-margin", "60s").start();
    let stream = Stream::create(&daemon.api(), "orders", 2, &["idle"]).await;
    let cli = Cli::for_daemon(&daemon);
    let later = ["--deprecated-after", "2100-01-01T00:00:00Z"];
    cli.run(&[&["scale", "orders", "3", "--reason", "r"][..], &later].concat()).await.expect_success();
    let id = stream.migrations_of(stream.group()).await.active_resharding_id.unwrap();
    let dry_run = ["rollback", "orders", "idle", &id, "--reason", "r", "--dry-run"];
    let planned = cli.run(&dry_run).await.expect_success();
    assert!(!planned.stderr.contains("waits for"), "{planned:?}");
    redis.command::<String>(&["XADD", &stream.key(2), "*", "a", "b"]).await;
    let forecast =
        "waits for group \"idle\", which has no consumers, to finish 1 unprocessed message in shard 2";
    wait_until("the backlog is detected", async || {
        cli.run(&dry_run).await.expect_success().stderr.contains(forecast)
    })
    .await;
    stream.roll_back(&id).await;
    stream.wait_until("the drain check has run", &id, |row| !row.drain.is_empty()).await;
    for arguments in [&["migrations", "orders"][..], &["describe", "orders", "idle"]] {
        let shown = cli.run(arguments).await.expect_success().stdout;
        assert!(shown.contains("Start a consumer, because the resize waits"), "{shown}");
        assert!(!shown.contains("rsc rollback"), "{shown}");
    }
    // Shard 2 still exists, so it does not count as added.
    let planned = cli.run(&["scale", "orders", "4", "--reason", "r", "--dry-run", "--output", "json"]).await;
    assert_eq!(planned.code, 4, "{planned:?}");
    assert!(
        planned.stderr.contains("is running; wait for it to finish")
            && !planned.stderr.contains("roll it back")
    );
    assert_eq!(planned.json()["addedShards"], serde_json::json!([{"shardIndex": 3}]));
    let planned = cli.run(&["scale", "orders", "1", "--reason", "r", "--dry-run", "--output", "json"]).await;
    assert_eq!(planned.json()["shardsToDrain"], serde_json::json!([{"shardIndex": 1}, {"shardIndex": 2}]));
}

#[tokio::test]
async fn drain_starts_after_producer_caches_expire() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("producer", "publish-margin", "60s").start();
    let stream = Stream::create(&daemon.api(), "orders", 2, &["idle"]).await;
    redis.command::<String>(&["XADD", &stream.key(1), "*", "a", "b"]).await;
    let id = stream.scale(1).await;
    stream.wait_until("the drain check has run", &id, |row| !row.drain.is_empty()).await;
    assert_eq!(stream.migration(&id).await[0].drain[0].since, None);
}

#[tokio::test]
async fn wait_continues_if_one_group_is_deleted() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis);
    let stream = Stream::create(&daemon.api(), "orders", 2, &["a", "b"]).await;
    // This message blocks the migration until both groups skip it.
    redis.exec(&["XADD", &stream.key(1), "1-1", "a", "b"]);
    let cli = Cli::for_daemon(&daemon);
    let delete = async {
        wait_until("the migration waits for the drain", async || {
            let migrations = stream.migrations_of(stream.group()).await.migrations;
            migrations.iter().any(|row| !row.drain.is_empty())
        })
        .await;
        cli.run(&["delete", "orders", "b", "--reason", "r", "--force"]).await.expect_success();
        for group in ["a", "b"] {
            redis.exec(&["XGROUP", "SETID", &stream.key(1), group, "$"]);
        }
    };
    let (waited, ()) = tokio::join!(cli.run(&["scale", "orders", "1", "--reason", "r", "--wait"]), delete);
    assert!(waited.code == 0 && waited.stdout.contains("completed: orders has 1 shard"), "{waited:?}");
}

#[tokio::test]
async fn wait_fails_on_rollback() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis);
    let stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let cli = Cli::for_daemon(&daemon);
    let later = ["--deprecated-after", "2100-01-01T00:00:00Z"];
    let arguments = [&["scale", "orders", "4", "--reason", "r", "--wait"][..], &later].concat();
    let waiting = cli.run(&arguments);
    let back = async {
        let mut id = None;
        wait_until("the migration runs", async || {
            id = stream.migrations_of(stream.group()).await.active_resharding_id;
            id.is_some()
        })
        .await;
        let id = id.unwrap();
        stream.wait_for(&id, rsc_protocol::resize::MigrationState::Active).await;
        stream.roll_back(&id).await;
    };
    let (waited, ()) = tokio::join!(waiting, back);
    assert_eq!(waited.code, 4, "{waited:?}");
    assert!(waited.stderr.contains("is being rolled back (test: no longer needed)"), "{waited:?}");
}
