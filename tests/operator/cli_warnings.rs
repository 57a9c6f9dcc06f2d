//! Consumers that do not do as they are told, until their processes end (ADR 0030).

use crate::support::{Cli, Daemon, Member, RedisServer, Stream, beat_until_stable, wait_until};

/// One heartbeat of a consumer that reads all shards, whatever it is told.
async fn beat_stubbornly(member: &mut Member) {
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
    let (api, cli) = (daemon.api(), Cli::of(&daemon));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "reader1")];
    beat_until_stable(&api, stream.group(), &mut members).await;
    let [mut stubborn] = members;
    let mut good = Member::new(&api, stream.group(), "reader2");
    good.beat().await;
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
    let mut said = Vec::new();
    wait_until("everything is said", async || {
        beat_stubbornly(&mut stubborn).await;
        good.beat().await;
        said.clear();
        for more in [&[][..], &["--member", "reader1"]] {
            let words = [&["explain", "orders", "g"], more].concat();
            said.push(cli.run(&words).await.expect_success().stdout);
        }
        said.iter().all(|said| parts.iter().all(|part| said.contains(part)))
    })
    .await;
    for said in &said {
        assert!(!said.contains("rsc evict") && !said.contains("on hold"), "{said}");
    }
    beat_stubbornly(&mut stubborn).await;
    let plan = cli.run(&["evict", "orders", "g", "reader1", "--reason", "hangs", "--dry-run"]).await;
    let plan = plan.expect_success().stdout;
    assert!(plan.contains("is FENCED already") && plan.contains(&instance), "{plan}");

    // Its process has ended.
    until_nobody_is_blamed(&cli, &mut good).await;
}

async fn until_nobody_is_blamed(cli: &Cli, left: &mut Member) {
    wait_until("nobody is blamed", async || {
        left.beat().await;
        let said = cli.run(&["explain", "orders", "g"]).await.expect_success().stdout;
        said == "orders/g is stable: 1 member reads 6 shards\n"
    })
    .await;
}

#[tokio::test]
async fn who_keeps_its_epoch_and_reads_on_is_told_of_by_every_command_at_every_coordinator() {
    let redis = RedisServer::start();
    let [serving, other] = [(); 2].map(|()| Daemon::redis(&redis).lease(4_000, 20_000).start());
    let (api, cli) = (serving.api(), Cli::of(&other));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "deaf")];
    beat_until_stable(&api, stream.group(), &mut members).await;
    let ([mut deaf], mut good) = (members, Member::new(&api, stream.group(), "good"));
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
        let words: Vec<&str> = command.split(' ').collect();
        wait_until(command, async || {
            deaf.beat_unheard().await;
            good.beat().await;
            cli.run(&words).await.expect_success().stdout.contains(part)
        })
        .await;
    }
    until_nobody_is_blamed(&cli, &mut good).await;
}

#[tokio::test]
async fn two_processes_with_one_id_are_named_as_the_reason() {
    let daemon = Daemon::memory().lease(4_000, 20_000).start();
    let (api, cli) = (daemon.api(), Cli::of(&daemon));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    let [mut one, mut other] = [(); 2].map(|()| Member::simple(&api, stream.group(), "twin"));
    wait_until("it is said", async || {
        one.beat().await;
        other.beat().await;
        let said = cli.run(&["explain", "orders", "g"]).await.expect_success().stdout;
        said.contains("member id \"twin\" is used by more than one process")
    })
    .await;
    until_nobody_is_blamed(&cli, &mut one).await;
}

#[tokio::test]
async fn who_takes_all_shards_away_is_warned_also_where_nobody_is_asked() {
    let daemon = Daemon::memory().start();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let said =
        Cli::of(&daemon).run(&["scale", "orders", "0", "--reason", "over"]).await.expect_success().stderr;
    assert!(said.contains("publishing fails from now on"), "{said}");
}

#[tokio::test]
async fn neither_a_hold_that_is_renewed_nor_a_migration_behind_it_is_promised_an_end() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(15_000, 60_000).short_caches().start();
    let (api, cli) = (daemon.api(), Cli::of(&daemon));
    let stream = Stream::create(&api, "orders", 6, &["g"]).await;
    for shard in 2..6 {
        redis.command::<String>(&["XADD", &format!("orders:{shard}"), "*", "a", "b"]).await;
    }
    let [mut bad, mut good] = ["bad", "good"].map(|id| Member::simple(&api, stream.group(), id));
    bad.beat().await;
    cli.run(&["evict", "orders", "g", "bad", "--reason", "hangs"]).await.expect_success();
    wait_until("waiting says who is in the way", async || {
        good.beat().await;
        beat_stubbornly(&mut bad).await;
        let said =
            cli.run(&["scale", "orders", "2", "--reason", "r", "--wait", "--timeout", "100ms"]).await.stderr;
        said.contains("it may not go on by itself") && said.contains("member \"bad\" was fenced")
    })
    .await;
    let said = cli.run(&["migrations", "orders"]).await.expect_success().stdout;
    assert!(said.contains("member \"bad\" was fenced"), "{said}");
    let said = cli.run(&["assignments", "orders", "g"]).await.expect_success().stdout;
    let without_time = said.lines().filter(|line| line.contains("HELD") && line.trim_end().ends_with('-'));
    assert_eq!(without_time.count(), 6, "{said}");
}
