//! `rsc describe`.

use rsc_protocol::{GroupKey, Timestamp};
use rsc_testkit::{
    Api, Cli, Daemon, Member, Proxy, RedisServer, Stream, heartbeat_until_stable, join_request, wait_until,
};

async fn group(api: &Api, shards: u32) -> GroupKey {
    Stream::create(api, "orders", shards, &["g"]).await.group().clone()
}

/// Runs `rsc describe orders g` with `more` arguments until the output contains all `parts`.
async fn expect(cli: &Cli, more: &[&str], parts: &[&str]) -> String {
    let mut shown = String::new();
    wait_until(&format!("{more:?} prints {parts:?}"), async || {
        shown = cli.run(&[&["describe", "orders", "g"], more].concat()).await.expect_success().stdout;
        parts.iter().all(|part| shown.contains(part))
    })
    .await;
    shown
}

#[tokio::test]
async fn explains_empty_and_stable_groups() {
    let daemon = Daemon::memory().long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = group(&api, 3).await;
    expect(&cli, &[], &["not stable: it is EMPTY, with 0 live members", "Shards 0-2", "Start a consumer"])
        .await;
    let selected = expect(&cli, &["--shard", "1-2"], &["UNOWNED", "no live member"]).await;
    assert_eq!(selected.matches("UNOWNED").count(), 2, "{selected}");
    let mut members = [Member::new(&api, &group, "m1"), Member::new(&api, &group, "m2")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    expect(&cli, &[], &["orders/g is stable: 2 members read 3 shards"]).await;
    let document = cli.run(&["describe", "orders", "g", "--shard", "1", "--output", "json"]).await.json();
    assert_eq!((&document["stable"], &document["shardIndex"]), (&true.into(), &1.into()));
}

#[tokio::test]
async fn counts_one_message_in_the_singular() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("lag", "sample-interval", "200ms").start();
    group(&daemon.api(), 1).await;
    redis.exec(&["XADD", "orders:0", "*", "data", "1"]);
    redis.exec(&["XREADGROUP", "GROUP", "g", "reader", "STREAMS", "orders:0", ">"]);
    expect(&Cli::for_daemon(&daemon), &[], &["1 message, 0 dead letters", "1 pending message,"]).await;
}

#[tokio::test]
async fn explains_stuck_drain() {
    let daemon = Daemon::memory().long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = group(&api, 4).await;
    let mut members = [Member::new(&api, &group, "stubborn")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let [mut stubborn] = members;
    stubborn.drains_slowly = true;
    let mut waiting = Member::new(&api, &group, "waiting");
    waiting.heartbeat().await;
    wait_until("the member is draining", async || {
        stubborn.heartbeat().await;
        waiting.heartbeat().await;
        stubborn.draining.len() == 2
    })
    .await;
    // The next heartbeat reports the in-flight count.
    stubborn.heartbeat().await;
    let shards: Vec<u32> = stubborn.draining.keys().copied().collect();
    let shard = shards[0].to_string();
    let named = format!("shards {}-{}", shards[0], shards[1]);
    let reason =
        format!("\"stubborn\" has not released {named} (2 messages in flight): it will be fenced in ");
    expect(&cli, &[], &["it is RECONCILING", &reason, "the handoff completes in "]).await;
    expect(&cli, &["--shard", &shard], &["DRAINING", &reason]).await;
    for member in ["stubborn", "waiting"] {
        expect(&cli, &["--member", member], &["LEASE LEFT", &reason]).await;
    }
    let kept = (0..4).find(|shard| !shards.contains(shard)).unwrap().to_string();
    assert!(!expect(&cli, &["--shard", &kept], &["OWNED"]).await.contains(&reason));
    let overview = expect(&cli, &[], &["release by stubborn, at most ", "; releasing ", "awaiting "]).await;
    assert!(overview.starts_with("info: REBALANCING"), "{overview}");
    let table = cli.run(&["describe", "orders", "g", "--all"]).await.expect_success().stdout;
    for internal in ["\nactor ", "0 restarts", "\nmetadata "] {
        assert!(table.contains(internal) && !overview.contains(internal), "{overview}\n{table}");
    }
    let row = table.lines().find(|line| line.starts_with(&format!("{shard} "))).unwrap();
    for part in ["waiting", "stubborn", "DRAINING", "release"] {
        assert!(row.contains(part), "{part}: {row}");
    }
    // The deadline is the rebalance timeout plus the lease, 60 s each.
    assert!(row.contains(" 1m ") || row.contains(" 2m 0s"), "{row}");
}

/// A restarted coordinator suspends expiry for one lease (protocol: "Heartbeat processing").
#[tokio::test]
async fn explains_expiry_delayed_by_grace_period() {
    const LEASE_MS: i64 = 12_000;
    let redis = RedisServer::start();
    let start = || Daemon::redis(&redis).lease(12_000, 60_000).start();
    let mut daemon = start();
    let group = group(&daemon.api(), 2).await;
    heartbeat_until_stable(&daemon.api(), &group, &mut [Member::new(&daemon.api(), &group, "alone")]).await;
    daemon.kill();
    let (seconds, micros) = redis.command::<(i64, i64)>(&["TIME"]).await;
    let restarted_at = Timestamp::from_millis(seconds * 1_000 + micros / 1_000);
    let daemon = start();
    let cli = Cli::for_daemon(&daemon);
    let silent = "last heartbeat of member \"alone\"";
    expect(&cli, &[], &["needs attention: 1 member reads 2 shards", silent, "expiry grace period"]).await;
    expect(&cli, &["--member", "alone"], &[silent, "expiry grace period"]).await;
    let view = daemon.api().get(&format!("{}/assignments", rsc_testkit::monitoring_path(&group))).await;
    let until: Timestamp = serde_json::from_value(view.success()["problems"][0]["until"].clone()).unwrap();
    assert!(until >= restarted_at.plus(LEASE_MS), "{until} {restarted_at}");
    let members = cli.run(&["describe", "orders", "g"]).await.expect_success().stdout;
    assert!(members.contains("resumes expiring and fencing members in "), "{members}");
}

#[tokio::test]
async fn shortens_the_lists_of_a_large_group() {
    let daemon = Daemon::memory().long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = group(&api, 1_000).await;
    // None of them releases a shard to the later ones.
    for index in 0..40 {
        Member::new(&api, &group, &format!("m{index}")).heartbeat().await;
    }
    let shown = expect(&cli, &[], &["and 28 more members; --all lists them"]).await;
    assert!(shown.lines().count() < 60, "{shown}");
    expect(&cli, &["--all"], &["\nm39 ", "\n999 "]).await;
    let document = cli.run(&["describe", "orders/g", "--output", "json"]).await.json();
    assert_eq!(document["members"].as_array().unwrap().len(), 40);
    assert_eq!(document["assignments"]["shards"].as_array().unwrap().len(), 1_000);
}

#[tokio::test]
async fn log_explains_a_killed_redis_in_words_and_notes_its_return() {
    let redis = RedisServer::start();
    let proxy = Proxy::start(redis.port());
    let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease().start();
    let api = daemon.api();
    let group = group(&api, 1).await;
    let join_until_logged = async |text: &str| {
        wait_until(text, async || {
            api.try_heartbeat(&group, &join_request("m")).await;
            daemon.log().contains(text)
        })
        .await;
    };

    // Like a dying server, the proxy then accepts connections and closes them.
    proxy.set_upstream(None);
    join_until_logged("group is unavailable").await;
    join_until_logged("cannot connect to redis").await;
    let log = daemon.log();
    let line = log.lines().find(|line| line.contains("group is unavailable")).unwrap();
    assert!(line.contains("redis is unavailable: ") && !line.contains("ErrorDetail"), "{line}");
    assert!(log.contains("it may have stopped") && !log.contains("rediss://"), "{log}");

    proxy.set_upstream(Some(redis.port()));
    join_until_logged("group is available again").await;
}
