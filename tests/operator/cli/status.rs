//! Text and JSON output of the read-only commands.

use rsc_testkit::{
    Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, join_request, monitoring_path,
    wait_until,
};
use serde_json::Value;

/// A name with terminal escape sequences and a bidirectional override.
const EVIL: &str = "x\u{1b}[2J\u{9b}31m\u{202e}y";

/// Removes the fields that depend on the time of the request.
fn without_times(mut response: Value) -> Value {
    if let Some(response) = response.as_object_mut() {
        response.retain(|name, _| !["readAt", "expirySuspendedUntil", "flow"].contains(&name.as_str()));
        for group in response.get_mut("groups").and_then(Value::as_array_mut).into_iter().flatten() {
            group["flow"] = Value::Null;
        }
        for member in response.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten() {
            member["leaseRemainingMs"] = Value::Null;
        }
    }
    response
}

#[tokio::test]
async fn prints_tables_and_api_responses() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 4, &["audit", "billing"]).await;
    let group = stream.groups[1].clone();
    let mut members = [Member::new(&api, &group, "m1"), Member::new(&api, &group, "m2")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let cli = Cli::for_daemon(&daemon);
    wait_until("the groups are sampled", async || cli.run(&["groups"]).await.stdout.contains("OK")).await;
    let monitored = monitoring_path(&group);
    let all = "/coord/v1/monitoring";
    for (arguments, path, shown) in [
        (vec!["groups"], format!("{all}/groups"), vec!["STREAM", "billing", "OK", "NO_CONSUMER"]),
        (vec!["migrations", "orders", "billing"], format!("{monitored}/migrations"), vec!["no resizes"]),
        (vec!["audit"], format!("{all}/audit"), vec!["create_stream", "DONE", "orders"]),
    ] {
        let text = cli.run(&arguments).await.expect_success();
        for part in shown {
            assert!(text.stdout.contains(part), "{arguments:?}: {part} is missing in\n{}", text.stdout);
        }
        assert!(!text.stdout.contains('\u{1b}'), "no colours without a terminal: {text:?}");
        assert_eq!(text.stderr, "", "{arguments:?}");
        let with_json = [arguments.as_slice(), &["--output", "json"]].concat();
        let mut response: Value = cli.run(&with_json).await.expect_success().json();
        // `audit` adds a second response.
        response.as_object_mut().unwrap().remove("applications");
        assert_eq!(without_times(response), without_times(api.get(&path).await.success()), "{arguments:?}");
    }

    let text = cli.run(&["describe", "orders/billing"]).await.expect_success().stdout;
    for part in ["STABLE", "2 live", "4 of them owned", "m1", "m2", "ACTIVE", "OWNED"] {
        assert!(text.contains(part), "{part} is missing in\n{text}");
    }
    let mut document = cli.run(&["describe", "orders/billing", "--output", "json"]).await.json();
    for (name, path) in [("group", monitored.clone()), ("assignments", format!("{monitored}/assignments"))] {
        assert_eq!(without_times(document[name].take()), without_times(api.get(&path).await.success()));
    }
    let members = without_times(api.get(&format!("{monitored}/members")).await.success());
    assert_eq!(without_times(document)["members"], members["members"]);
}

#[tokio::test]
async fn status_is_unknown_without_a_sample() {
    let daemon = Daemon::memory().long_lease().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    heartbeat_until_stable(&api, &group, &mut [Member::new(&api, &group, "m1")]).await;
    let cli = Cli::for_daemon(&daemon);
    for command in [&["groups"][..], &["describe", "orders", group.consumer_group()]] {
        let text = cli.run(command).await.expect_success().stdout;
        assert!(text.contains("unknown") && !text.contains("OK"), "{command:?}: {text}");
    }
}

#[tokio::test]
async fn pages_through_the_events_of_all_groups() {
    let daemon = Daemon::memory().long_lease().start();
    Stream::create(&daemon.api(), "orders", 2, &["a", "b"]).await;
    Stream::create(&daemon.api(), "mail", 2, &["c"]).await;
    let cli = Cli::for_daemon(&daemon);
    let all = cli.run(&["events"]).await.expect_success().stdout;
    assert_eq!(all.matches("the group was created").count(), 3, "{all}");
    assert!(!cli.run(&["events", "orders"]).await.expect_success().stdout.contains("mail/c"));

    let mut pages = cli.run(&["events", "--limit", "1"]).await.expect_success().stdout;
    while let Some(before) = pages.lines().last().unwrap().strip_prefix("older events: --before ") {
        let older = cli.run(&["events", "--limit", "1", "--before", before]).await.expect_success().stdout;
        pages += &older;
    }
    assert!(all.lines().all(|line| pages.matches(line).count() == 1), "{all}\n{pages}");
}

#[tokio::test]
async fn paginates_history_and_audit() {
    let daemon = Daemon::memory().long_lease().start();
    let api = daemon.api();
    let group = Stream::create(&api, "orders", 2, &["g"]).await.group().clone();
    let mut members = [Member::new(&api, &group, "m1"), Member::new(&api, &group, "m2")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let cli = Cli::for_daemon(&daemon);
    let first = cli.run(&["events", "orders", "g", "--limit", "1"]).await.expect_success().stdout;
    let before = first.lines().last().unwrap().strip_prefix("older events: --before ").unwrap();
    let arguments = ["events", "orders", "g", "--limit", "1", "--before", before, "--output", "json"];
    let second = cli.run(&arguments).await.expect_success().json();
    let id = second["entries"][0]["id"].as_str().unwrap();
    assert_ne!(id, before, "{first} {second}");
    let rejected = cli.run(&["events", "orders", "g", "--limit", "0"]).await;
    assert_eq!(rejected.code, 2, "{rejected:?}");
    let page = cli.run(&["audit", "--limit", "1", "--before", "0-1"]).await.expect_success();
    assert!(page.stdout.contains("no entries"), "{page:?}");
}

#[tokio::test]
async fn lists_migrations_of_all_groups() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("producer", "routing-cache-ttl", "60s").start();
    let stream = Stream::create(&daemon.api(), "orders", 2, &["a", "b"]).await;
    let id = stream.scale(3).await;
    let cli = Cli::for_daemon(&daemon);
    let text = cli.run(&["migrations", "orders"]).await.expect_success().stdout;
    assert_eq!(
        text.lines().filter(|line| line.contains(&id) && line.contains("2 -> 3")).count(),
        2,
        "{text}"
    );
    assert!(text.contains("is waiting: "), "{text}");
    let document = cli.run(&["migrations", "orders", "--output", "json"]).await.expect_success().json();
    let groups: Vec<_> =
        document["groups"].as_array().unwrap().iter().map(|row| &row["consumerGroup"]).collect();
    assert_eq!(groups, ["a", "b"]);
    assert_eq!(document["groups"][0]["activeReshardingId"], id.as_str());
    assert_eq!(cli.run(&["migrations", "nope"]).await.code, 3);
}

#[tokio::test]
async fn escapes_client_supplied_names() {
    let daemon = Daemon::memory().long_lease().start();
    let api = daemon.api();
    let group = Stream::create(&api, "orders", 2, &["g"]).await.group().clone();
    let mut request = join_request("m\u{202e}\u{200b}1");
    request.member_name = Some(EVIL.to_owned());
    api.heartbeat(&group, &request).await;
    let cli = Cli::for_daemon(&daemon);
    let evict = ["evict", "orders", "g", "m\u{202e}\u{200b}1", "--reason", EVIL, "--dry-run"];
    let mut printed = Vec::new();
    for arguments in [
        &["groups"][..],
        &["describe", "orders", "g"],
        &["describe", "orders", "g", "--all"],
        &["events", "orders", "g"],
        &["audit"],
        &["describe", "orders", "g", "--shard", "0"],
        &["describe", "orders", "g", "--member", "m\u{202e}\u{200b}1"],
        &["describe", "orders", "g", "--member", EVIL],
        &["events"],
        &evict,
        &["describe", EVIL, EVIL],
    ] {
        for output in ["text", "json"] {
            let run = cli.run(&[arguments, &["--output", output]].concat()).await;
            let is_raw = |it: char| (it.is_control() && it != '\n') || matches!(it, '\u{202e}' | '\u{200b}');
            assert!(!run.stdout.contains(is_raw) && !run.stderr.contains(is_raw), "{arguments:?} {run:?}");
            printed.push(run.stdout);
        }
    }
    let text = &printed[4];
    assert!(
        text.contains("m\\u{202e}\\u{200b}1") && text.contains("x\\u{1b}[2J\\u{9b}31m\\u{202e}y"),
        "{text}"
    );
    // JSON escaping preserves the value.
    let members: Value = serde_json::from_str(&printed[5]).unwrap();
    assert_eq!(members["members"][0]["memberId"], "m\u{202e}\u{200b}1");
    assert_eq!(members["members"][0]["memberName"], EVIL);
}
