//! Warnings about consumers that violate the protocol.

use rsc_testkit::{Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, wait_until};

/// Sends a heartbeat that claims all shards, regardless of the assignment.
async fn report_all_shards(member: &mut Member) {
    member.owned = (0..6).collect();
    member.draining.clear();
    let mut request = member.request();
    // A stale token would be treated as evidence of metadata loss.
    request.metadata_token = None;
    member.send(&request).await;
}

async fn wait_until_warning_clears(cli: &Cli, survivor: &mut Member) {
    wait_until("the warning clears", async || {
        survivor.heartbeat().await;
        let output = cli.run(&["describe", "orders", "g"]).await.expect_success().stdout;
        output.starts_with("orders/g is stable: 1 member reads 6 shards\n")
    })
    .await;
}

#[tokio::test]
async fn all_commands_warn_about_zombie() {
    let redis = RedisServer::start();
    let [serving, other] = [(); 2].map(|()| Daemon::redis(&redis).lease(4_000, 20_000).start());
    let (api, cli) = (serving.api(), Cli::for_daemon(&other));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "hung")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    let ([mut zombie], mut good) = (members, Member::new(&api, stream.group(), "good"));
    let evicted =
        cli.run(&["evict", "orders", "g", "hung", "--reason", "hangs"]).await.expect_success().stdout;
    assert!(evicted.contains("may end the shard hold early"), "{evicted}");
    let two = "shards 0-5 are granted to \"good\", so two consumers may be reading";
    for (command, part) in [
        ("describe orders g", "is stable but needs attention"),
        ("describe orders g --shard 3", two),
        ("describe orders g --member hung", two),
        ("groups", "A former member still reads"),
        ("describe orders g", two),
        ("evict orders g hung --reason again --dry-run", two),
        ("events orders g", "warning: a process of"),
    ] {
        let arguments: Vec<&str> = command.split(' ').collect();
        wait_until(command, async || {
            zombie.heartbeat_ignoring_response().await;
            good.heartbeat().await;
            let run = cli.run(&arguments).await.expect_success();
            (run.stdout + &run.stderr).contains(part)
        })
        .await;
    }
    wait_until_warning_clears(&cli, &mut good).await;
}

#[tokio::test]
async fn warns_about_duplicate_member_id() {
    let daemon = Daemon::memory().lease(4_000, 20_000).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    let [mut one, mut other] = [(); 2].map(|()| Member::without_instance_id(&api, stream.group(), "twin"));
    wait_until("the warning is reported", async || {
        one.heartbeat().await;
        other.heartbeat().await;
        let output = cli.run(&["describe", "orders", "g"]).await.expect_success().stdout;
        output.contains("Member id \"twin\" is used by more than one process")
    })
    .await;
    wait_until_warning_clears(&cli, &mut one).await;
}

#[tokio::test]
async fn warns_when_scaling_to_zero() {
    let daemon = Daemon::with_own_redis().start();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let output = Cli::for_daemon(&daemon)
        .run(&["scale", "orders", "0", "--reason", "over"])
        .await
        .expect_success()
        .stderr;
    assert!(output.contains("publishing will fail"), "{output}");
}

#[tokio::test]
async fn renewed_hold_has_no_deadline() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(15_000, 60_000).short_routing_ttl().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    for shard in 2..6 {
        redis.command::<String>(&["XADD", &format!("orders:{shard}"), "*", "a", "b"]).await;
    }
    let [mut bad, mut good] = ["bad", "good"].map(|id| Member::without_instance_id(&api, stream.group(), id));
    bad.heartbeat().await;
    cli.run(&["evict", "orders", "g", "bad", "--reason", "hangs"]).await.expect_success();
    wait_until("--wait names the blocking member", async || {
        good.heartbeat().await;
        report_all_shards(&mut bad).await;
        let output =
            cli.run(&["scale", "orders", "2", "--reason", "r", "--wait", "--timeout", "100ms"]).await.stderr;
        output.contains("orders/g: MEMBER_MISBEHAVING") && output.contains("Member \"bad\" was fenced")
    })
    .await;
    let output = cli.run(&["migrations", "orders"]).await.expect_success().stdout;
    assert!(output.contains("Member \"bad\" was fenced"), "{output}");
    let output = cli.run(&["describe", "orders", "g", "--all"]).await.expect_success().stdout;
    let without_time = output.lines().filter(|line| line.contains("HELD") && line.trim_end().ends_with('-'));
    assert_eq!(without_time.count(), 6, "{output}");
}
