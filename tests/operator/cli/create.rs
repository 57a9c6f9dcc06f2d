//! `rsc create`.

use rsc_testkit::{Cli, ClusterSettings, Daemon, RedisCluster, RedisServer};

#[tokio::test]
async fn if_not_exists_succeeds_and_reports_differences() {
    let daemon = Daemon::memory().start();
    let cli = Cli::for_daemon(&daemon);
    for (arguments, result, warnings) in [
        ("orders billing --shards 2 --lease 5s", "created group", &[][..]),
        ("orders billing --shards 2 --lease 5s", "orders/billing already exists", &[]),
        ("orders", "stream orders already exists", &[]),
        ("orders billing sms --dry-run", "would create groups: sms", &[]),
        ("orders billing sms --shards 3", "exists: created groups: sms", &["2 shards, not 3"]),
        ("orders sms", "orders/sms already exists", &[]),
        ("orders mail", "created groups: mail", &[]),
        ("orders billing --lease 6s", "orders/billing already", &["5s, not 6s"]),
    ] {
        let run = cli.run(&Vec::from_iter(format!("create {arguments} --if-not-exists").split(' '))).await;
        assert!(run.code == 0 && run.stdout.contains(result), "{arguments}: {run:?}");
        if !result.contains("create") {
            assert_eq!(run.stderr.lines().count(), warnings.len(), "{arguments}: {run:?}");
        }
        assert!(warnings.iter().all(|warning| run.stderr.contains(warning)), "{arguments}: {run:?}");
    }
}

#[tokio::test]
async fn adds_all_groups_or_none() {
    let daemon = Daemon::memory().start();
    let cli = Cli::for_daemon(&daemon);
    for (arguments, code, expected) in [
        ("orders a b --shards 2", 0, "created stream orders with 2 shards, groups: a, b"),
        ("orders c d --shards 3", 4, "SHARD_COUNT_MISMATCH"),
        ("orders c a", 4, "GROUP_ALREADY_EXISTS"),
        ("orders c d", 0, "created groups: c, d"),
        ("orders/e", 0, "created group orders/e with 2 shards"),
    ] {
        let run = cli.run(&Vec::from_iter(format!("create {arguments}").split(' '))).await;
        let shown = run.stdout + &run.stderr;
        assert!(run.code == code && shown.contains(expected), "{arguments}: {shown}");
    }
}

#[tokio::test]
async fn warns_about_a_redis_stream_with_the_same_name() {
    let redis = RedisServer::start();
    redis.exec(&["XADD", "orders", "*", "key", "anna"]);
    redis.exec(&["SET", "users", "not a stream"]);
    let daemon = Daemon::redis(&redis).start();
    let cli = Cli::for_daemon(&daemon);
    for (arguments, warns) in [
        ("orders --dry-run", true),
        ("orders billing --shards 1", true),
        ("users", false),
        ("payments", false),
    ] {
        let run = cli.run(&Vec::from_iter(format!("create {arguments}").split(' '))).await;
        assert_eq!(run.code, 0, "{arguments}: {run:?}");
        assert_eq!(run.stderr.contains("is not a shard"), warns, "{arguments}: {run:?}");
        assert_eq!(run.stderr.contains(r#"point its writer at "orders:0""#), warns, "{arguments}: {run:?}");
    }
}

#[tokio::test]
async fn does_not_look_at_a_redis_stream_that_the_acl_hides() {
    let redis = RedisServer::start();
    redis.exec(&["XADD", "orders", "*", "key", "anna"]);
    redis.exec(&["ACL", "SETUSER", "u", "on", ">secret", "~redis-stream:coord:*", "~orders:*", "+@all"]);
    let daemon = Daemon::redis(&redis).set("redis", "username", "u").set("redis", "password", "secret");
    let daemon = daemon.start();
    redis.exec(&["ACL", "LOG", "RESET"]);

    let run = Cli::for_daemon(&daemon).run(&["create", "orders", "billing"]).await;
    assert!(run.code == 0 && run.stderr.is_empty(), "{run:?}");
    let denied: Vec<redis::Value> = redis.command(&["ACL", "LOG"]).await;
    assert_eq!(denied, []);
}

#[tokio::test]
async fn create_and_scale_warn_about_uneven_masters() {
    let cluster = RedisCluster::start_with(ClusterSettings { masters: 6, ..ClusterSettings::default() });
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]).start();
    let cli = Cli::for_daemon(&daemon);
    let warning = "one of the 6 Redis masters has 4 of the 12 shards, so a backlog takes 2.0 times its share \
                   of that master's memory, and is refused sooner; with 48 shards, no master has more than 1.5 times its share";
    for (command, warns) in [
        ("create orders --dry-run", true),
        ("create orders --shards 1", false),
        ("scale orders 48 --dry-run", false),
        ("scale orders 12 --dry-run", true),
        ("scale orders 12", true),
    ] {
        let run = cli.run(&Vec::from_iter(command.split(' '))).await.expect_success();
        let shown = run.stdout + &run.stderr;
        assert_eq!(shown.contains("Redis masters"), warns, "{command}: {shown}");
        assert_eq!(shown.contains(warning), warns, "{command}: {shown}");
    }
    rsc_testkit::wait_until("a group is added without the warning", async || {
        let run = cli.run(&["create", "orders", "audit", "--dry-run"]).await;
        run.code == 0 && !(run.stdout + &run.stderr).contains("Redis masters")
    })
    .await;
}

#[tokio::test]
async fn error_shows_how_to_name_a_stream_with_a_slash() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let cli = Cli::for_daemon(&daemon);
    cli.run(&["create", "webapp/user.created", "mail"]).await.expect_success();
    let url = redis.url();
    for (command, flags) in
        [("produce", &["--count", "1", "--redis-url", &url][..]), ("tail", &[]), ("lag", &[])]
    {
        let run = cli.run(&[&[command, "webapp/user.created"], flags].concat()).await;
        assert!(run.code != 0 && run.stderr.contains("write webapp/user.created/"), "{command}: {run:?}");
        cli.run(&[&[command, "webapp/user.created/"], flags].concat()).await.expect_success();
    }
}
