//! `rsc explain`: why a group is not stable, and who has a shard.

use crate::support::{Api, Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, wait_until};
use rsc_protocol::{GroupKey, Timestamp};

async fn group(api: &Api, shards: u32) -> GroupKey {
    Stream::create(api, "orders", shards, &["g"]).await.group().clone()
}

/// Runs `rsc explain orders g` with more, and demands every part.
async fn expect(cli: &Cli, more: &[&str], parts: &[&str]) -> String {
    let mut shown = String::new();
    // What the history said is kept for a second.
    wait_until(&format!("{more:?} says {parts:?}"), async || {
        shown = cli.run(&[&["explain", "orders", "g"], more].concat()).await.expect_success().stdout;
        parts.iter().all(|part| shown.contains(part))
    })
    .await;
    shown
}

#[tokio::test]
async fn a_stable_group_says_so_and_an_empty_one_what_it_lacks() {
    let daemon = Daemon::memory().long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = group(&api, 3).await;
    expect(&cli, &[], &["not stable: it is EMPTY, with 0 live members", "shards 0-2", "start a consumer"])
        .await;
    expect(&cli, &["--shard", "1"], &["is UNOWNED", "no live member"]).await;
    let mut members = [Member::new(&api, &group, "m1"), Member::new(&api, &group, "m2")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    expect(&cli, &[], &["orders/g is stable: 2 members read 3 shards"]).await;
    let owner = if members[0].owned.contains(&1) { "m1" } else { "m2" };
    let other = if owner == "m1" { "m2" } else { "m1" };
    let owns = format!("member \"{owner}\" owns it");
    expect(&cli, &["--shard", "1"], &["shard 1 of orders/g is OWNED", &owns, "m1 was granted"]).await;
    expect(&cli, &["--shard", "1", "--member", owner], &[&format!("{owner:?} owns shard 1")]).await;
    let elsewhere = format!("{other:?} does not own shard 1 and should not");
    expect(&cli, &["--shard", "1", "--member", other], &[&elsewhere, "gives it to member"]).await;
    expect(&cli, &["--member", "m1"], &["is ACTIVE", "of 3 shards over 2 live members", "m1 joined"]).await;
    let document = cli.run(&["explain", "orders", "g", "--shard", "1", "--output", "json"]).await.json();
    assert_eq!((&document["stable"], &document["shardIndex"]), (&true.into(), &1.into()));
    assert!(document["explanation"][0].as_str().unwrap().contains("OWNED"), "{document}");
    assert!(document["history"].as_array().is_some_and(|history| !history.is_empty()), "{document}");
}

#[tokio::test]
async fn a_consumer_that_refuses_to_drain_is_named_with_shard_in_flight_and_deadline() {
    let daemon = Daemon::memory().long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = group(&api, 4).await;
    let mut members = [Member::new(&api, &group, "stubborn")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let [mut stubborn] = members;
    stubborn.drains_slowly = true;
    let mut waiting = Member::new(&api, &group, "waiting");
    waiting.heartbeat().await;
    wait_until("it drains and never ends", async || {
        stubborn.heartbeat().await;
        waiting.heartbeat().await;
        stubborn.draining.len() == 2
    })
    .await;
    // Once more, so that it has reported what is in flight.
    stubborn.heartbeat().await;
    let shards: Vec<u32> = stubborn.draining.keys().copied().collect();
    let shard = shards[0].to_string();
    let view = api.get(&format!("{}/assignments", crate::support::monitoring_path(&group))).await.success();
    let deadline = view["revokeProgress"][0]["deadline"].as_str().unwrap().to_owned();
    let named = format!("shards {}-{}", shards[0], shards[1]);
    let free = view["revokeProgress"][0]["until"].as_str().unwrap().to_owned();
    let parts = ["it is RECONCILING", "\"stubborn\"", &named, "2 records in flight", &deadline, &free];
    expect(&cli, &[], &parts).await;
    let parts = [
        "is DRAINING",
        "\"stubborn\" holds it",
        "\"waiting\" should own it",
        "1 record in flight",
        &deadline,
    ];
    expect(&cli, &["--shard", &shard], &parts).await;
    // What is so for both is said once.
    let parts = [&*format!("- {named} go to somebody else"), "2 records in flight", &deadline];
    expect(&cli, &["--member", "stubborn"], &parts).await;
    let parts = [&*format!("- {named} are not its own yet"), "\"stubborn\"", "waiting joined"];
    expect(&cli, &["--member", "waiting"], &parts).await;
    let still = format!("\"stubborn\" still holds shard {shard} and should not");
    expect(&cli, &["--member", "stubborn", "--shard", &shard], &[&still, &deadline]).await;
    let not_yet = format!("\"waiting\" should own shard {shard} and does not yet");
    expect(&cli, &["--member", "waiting", "--shard", &shard], &[&not_yet]).await;
    // And in the table.
    let table = cli.run(&["assignments", "orders", "g"]).await.expect_success().stdout;
    let row = table.lines().find(|line| line.starts_with(&format!("{shard} "))).unwrap();
    for part in ["waiting", "stubborn", "DRAINING", "its holder"] {
        assert!(row.contains(part), "{part}: {row}");
    }
    // Another may read it when the member has been fenced and its lease has run out, 60 s each.
    assert!(row.contains(" 1m ") || row.contains(" 2m 0s"), "{row}");
}

#[tokio::test]
async fn a_heartbeat_that_is_missing_is_named() {
    let daemon = Daemon::memory().long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = group(&api, 2).await;
    let mut members = [Member::new(&api, &group, "m1")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let [mut m1] = members;
    let mut m2 = Member::new(&api, &group, "m2");
    m2.heartbeat().await;
    // It gives back at once; who should get it is silent.
    m1.heartbeat().await;
    m1.heartbeat().await;
    let free = (0..2).find(|shard| !m1.owned.contains(shard)).unwrap().to_string();
    expect(&cli, &[], &["\"m2\" with its next heartbeat"]).await;
    expect(&cli, &["--shard", &free], &["PENDING", "\"m2\" with its next heartbeat; the last one came 20"])
        .await;
    expect(&cli, &["--member", "m2"], &[&format!("shard {free} is not its own yet")]).await;
}

#[tokio::test]
async fn a_member_that_expired_says_when_and_why() {
    let daemon = Daemon::memory().fast().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = group(&api, 2).await;
    Member::new(&api, &group, "gone").heartbeat().await;
    wait_until("it expires", async || api.group(&group).await.live_members == 0).await;
    let parts = ["is EXPIRED", "sent no heartbeat within its lease, at 20", "gone joined"];
    expect(&cli, &["--member", "gone"], &parts).await;
    expect(&cli, &["--member", "gone", "--shard", "0"], &["does not own shard 0: it expired"]).await;
}

/// Nobody writes any more, and a coordinator that has just started expires nobody for one lease (protocol 4.1 rule 1).
#[tokio::test]
async fn who_crashed_alone_is_named_and_gone_no_earlier_than_a_new_coordinator_can_tell() {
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
    let silent = "no heartbeat has come from member \"alone\" since 20";
    expect(&cli, &[], &["is stable: 1 member reads 2 shards", silent, "later than usual"]).await;
    expect(&cli, &["--member", "alone"], &["no heartbeat has come from it since 20", "later than usual"])
        .await;
    let view = daemon.api().get(&format!("{}/assignments", crate::support::monitoring_path(&group))).await;
    let until: Timestamp = serde_json::from_value(view.success()["reasons"][0]["until"].clone()).unwrap();
    assert!(until >= restarted_at.plus(LEASE_MS), "{until} {restarted_at}");
    let members = cli.run(&["members", "orders", "g"]).await.expect_success().stdout;
    assert!(members.contains("it expires and fences nobody before 20"), "{members}");
    wait_until("it is gone", async || daemon.api().group(&group).await.live_members == 0).await;
}
