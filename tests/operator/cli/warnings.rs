//! Consumers that do not do as they are told, until their processes end (ADR 0030).

use crate::support::{Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, wait_until};

/// One heartbeat of a consumer that reads all shards, whatever it is told.
async fn report_all_shards(member: &mut Member) {
    member.owned = (0..6).collect();
    member.draining.clear();
    let mut request = member.request();
    // Else it would tell of a state that is no longer there.
    request.metadata_token = None;
    member.send(&request).await;
}

#[tokio::test]
async fn who_comes_back_after_each_fence_is_named_with_all_that_it_reads_and_what_helps() {
    let daemon = Daemon::memory().lease(8_000, 20_000).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "reader1")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    let [mut stubborn] = members;
    let mut good = Member::new(&api, stream.group(), "reader2");
    good.heartbeat().await;
    let evict = ["evict", "--reason", "hangs", "--yes", "--", "orders", "g", "reader1"];
    cli.run(&evict).await.expect_success();

    let instance = format!("end its process (instance id {:?})", stubborn.instance_id.as_ref().unwrap());
    let parts = [
        "member \"reader1\" was fenced ",
        " times since 20",
        "may be reading shards 0-5; shards 3-5 are granted to \"reader2\": two may be reading there",
        "Neither waiting nor evicting it helps: ",
        &instance,
        "If it stops, ",
    ];
    let mut output = Vec::new();
    wait_until("everything is said", async || {
        report_all_shards(&mut stubborn).await;
        good.heartbeat().await;
        output.clear();
        for more in [&[][..], &["--member", "reader1"]] {
            let arguments = [&["explain", "orders", "g"], more].concat();
            output.push(cli.run(&arguments).await.expect_success().stdout);
        }
        output.iter().all(|output| parts.iter().all(|part| output.contains(part)))
    })
    .await;
    for output in &output {
        assert!(!output.contains("rsc evict") && !output.contains("on hold"), "{output}");
    }
    report_all_shards(&mut stubborn).await;
    let plan = cli.run(&["evict", "orders", "g", "reader1", "--reason", "hangs", "--dry-run"]).await;
    let plan = plan.expect_success().stdout;
    assert!(plan.contains("is FENCED already") && plan.contains(&instance), "{plan}");

    // Its process has ended.
    wait_until_warning_clears(&cli, &mut good).await;
}

async fn wait_until_warning_clears(cli: &Cli, survivor: &mut Member) {
    wait_until("nobody is blamed", async || {
        survivor.heartbeat().await;
        let output = cli.run(&["explain", "orders", "g"]).await.expect_success().stdout;
        output == "orders/g is stable: 1 member reads 6 shards\n"
    })
    .await;
}

#[tokio::test]
async fn who_keeps_its_epoch_and_reads_on_is_told_of_by_every_command_at_every_coordinator() {
    let redis = RedisServer::start();
    let [serving, other] = [(); 2].map(|()| Daemon::redis(&redis).lease(4_000, 20_000).start());
    let (api, cli) = (serving.api(), Cli::for_daemon(&other));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "deaf")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    let ([mut zombie], mut good) = (members, Member::new(&api, stream.group(), "good"));
    let evicted =
        cli.run(&["evict", "orders", "g", "deaf", "--reason", "hangs"]).await.expect_success().stdout;
    assert!(evicted.contains("can end a hold at once"), "{evicted}");
    let two = "shards 0-5 are granted to \"good\": two may be reading there";
    for (command, part) in [
        ("explain orders g", "is stable, but needs a person"),
        ("explain orders g --shard 3", two),
        ("explain orders g --member deaf", two),
        ("groups", two),
        ("group orders g", two),
        ("members orders g", two),
        ("assignments orders g", two),
        ("evict orders g deaf --reason again --dry-run", two),
        ("history orders g", "warning: a process of"),
    ] {
        let arguments: Vec<&str> = command.split(' ').collect();
        wait_until(command, async || {
            zombie.heartbeat_ignoring_response().await;
            good.heartbeat().await;
            cli.run(&arguments).await.expect_success().stdout.contains(part)
        })
        .await;
    }
    wait_until_warning_clears(&cli, &mut good).await;
}

#[tokio::test]
async fn two_processes_with_one_id_are_named_as_the_reason() {
    let daemon = Daemon::memory().lease(4_000, 20_000).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    let [mut one, mut other] = [(); 2].map(|()| Member::without_instance_id(&api, stream.group(), "twin"));
    wait_until("it is said", async || {
        one.heartbeat().await;
        other.heartbeat().await;
        let output = cli.run(&["explain", "orders", "g"]).await.expect_success().stdout;
        output.contains("member id \"twin\" is used by more than one process")
    })
    .await;
    wait_until_warning_clears(&cli, &mut one).await;
}

#[tokio::test]
async fn who_takes_all_shards_away_is_warned_also_where_nobody_is_asked() {
    let daemon = Daemon::memory().start();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let output = Cli::for_daemon(&daemon)
        .run(&["scale", "orders", "0", "--reason", "over"])
        .await
        .expect_success()
        .stderr;
    assert!(output.contains("publishing fails from now on"), "{output}");
}

#[tokio::test]
async fn neither_a_hold_that_is_renewed_nor_a_migration_behind_it_is_promised_an_end() {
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
    wait_until("waiting says who is in the way", async || {
        good.heartbeat().await;
        report_all_shards(&mut bad).await;
        let output =
            cli.run(&["scale", "orders", "2", "--reason", "r", "--wait", "--timeout", "100ms"]).await.stderr;
        output.contains("it may not go on by itself") && output.contains("member \"bad\" was fenced")
    })
    .await;
    let output = cli.run(&["migrations", "orders"]).await.expect_success().stdout;
    assert!(output.contains("member \"bad\" was fenced"), "{output}");
    let output = cli.run(&["assignments", "orders", "g"]).await.expect_success().stdout;
    let without_time = output.lines().filter(|line| line.contains("HELD") && line.trim_end().ends_with('-'));
    assert_eq!(without_time.count(), 6, "{output}");
}
