//! A resize that has to wait: the warning before it, and the commands that unblock it.

use rsc_protocol::problems::{GroupProblems, ProblemKind};
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, wait_until};
use serde_json::json;

fn start(redis: &RedisServer) -> Daemon {
    let daemon = Daemon::redis(redis).long_lease().short_routing_ttl();
    daemon.set("lag", "sample-interval", "50ms").set("lag", "stall-timeout", "300ms").start()
}

/// Runs a command that must succeed, and returns all of its output.
async fn run(cli: &Cli, line: &str) -> String {
    let run = cli.run(&Vec::from_iter(line.split(' '))).await.expect_success();
    run.stdout + &run.stderr
}

/// Adds messages to a shard, and returns the last ID.
fn publish(redis: &RedisServer, shard: u32, count: u32) -> String {
    let script = "local id for i = 1, ARGV[1] do id = redis.call('XADD', KEYS[1], '*', 'n', i) end return id";
    redis.query(&["EVAL", script, "1", &format!("orders:{shard}"), &count.to_string()])
}

fn deliver(redis: &RedisServer, group: &str, shard: u32) {
    redis.exec(&["XREADGROUP", "GROUP", group, "m", "STREAMS", &format!("orders:{shard}"), ">"]);
}

fn kinds(group: &GroupProblems) -> Vec<(ProblemKind, Vec<u32>)> {
    group.problems.iter().map(|problem| (problem.kind, problem.shards.iter().collect())).collect()
}

/// Stores the report of shard 0, and returns the exit code of a resize's dry run.
async fn plan_with_report(redis: &RedisServer, cli: &Cli, mut report: serde_json::Value) -> i32 {
    report["memberId"] = json!("m");
    redis.exec(&["HSET", "orders:{orders:0}:g:mailbox", "report", &report.to_string()]);
    cli.run(&["scale", "orders", "8", "--dry-run"]).await.code
}

#[tokio::test]
async fn refuses_a_resize_or_rollback_if_one_message_would_stop_the_group() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let cli = Cli::for_daemon(&daemon);
    let stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let keyed: String = redis.query(&["XADD", "orders:0", "*", "rsc-key", "a"]);
    let finished = publish(&redis, 0, 1);
    let keyed_by_field = publish(&redis, 0, 1);
    deliver(&redis, "g", 0);
    redis.exec(&["XACK", "orders:0", "g", &finished]);
    for (id, state, key_list, code) in [
        (&keyed, "FAILING", "COMPLETE", 0),
        (&keyed, "FAILING", "SHARD_BLOCKED", 4),
        (&keyed, "RUNNING", "SHARD_BLOCKED", 0),
        (&finished, "FAILING", "SHARD_BLOCKED", 0),
        (&keyed_by_field, "DELAYED", "COMPLETE", 0),
        (&keyed_by_field, "FAILING", "COMPLETE", 4),
    ] {
        let row = json!({"id": id, "state": state, "key": "a", "attempts": 1, "queueLength": 1});
        let report = json!({"keys": [row], "keyList": key_list});
        assert_eq!(plan_with_report(&redis, &cli, report).await, code, "{row} {key_list}");
    }
    let refused = cli.run(&["scale", "orders", "8", "--yes"]).await;
    assert!(refused.code == 4 && refused.stderr.contains("--force"), "{refused:?}");
    assert!(run(&cli, "scale orders 8 --force --deprecated-after 1h").await.contains("has no rsc-key"));

    let id = &stream.migrations_of(stream.group()).await.migrations[0].resharding_id;
    for flag in ["--dry-run", "--yes", "--wait"] {
        let refused = cli.run(&["rollback", "orders", "g", id, flag]).await;
        assert!(refused.code == 4 && refused.stderr.contains("--force"), "{refused:?}");
    }
    assert!(!stream.migration(id).await[0].state.is_rollback());
    assert!(run(&cli, &format!("rollback orders g {id} --force")).await.contains("has no rsc-key"));
}

#[tokio::test]
async fn blocked_rollback_accepts_the_commands_that_unblock_it() {
    let redis = RedisServer::start();
    let daemon = start(&redis);
    let cli = Cli::for_daemon(&daemon);
    let stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let options = json!({"deprecatedAfter": "2100-01-01T00:00:00Z", "retire": "DELETE"});
    let id = stream.scale_with(4, &options).await.resharding_id;
    publish(&redis, 3, 2);
    deliver(&redis, "g", 3);
    let rollback = format!("rollback orders g {id} --reason r");
    for line in [&format!("{rollback} --dry-run"), &rollback] {
        let shown = run(&cli, line).await;
        assert!(shown.contains("group \"g\" will wait"), "{line}: {shown}");
    }
    stream.wait_until("shard 2 is retired", &id, |row| !row.retired_shards.is_empty()).await;

    for line in [
        "pause orders g --shard 3",
        "resume orders g --shard 3",
        "give-up-order orders g --dry-run",
        "dlq redrive orders g --all",
        "dlq purge orders g --all",
        "delete orders g --force --dry-run",
        // Going back neither loses the messages nor lets the rollback delete them.
        "seek orders g --to earliest",
    ] {
        run(&cli, &format!("{line} --reason r")).await;
    }
    assert_eq!(stream.migration(&id).await[0].state, MigrationState::RollingBack);
    assert_eq!(redis.query::<u64>(&["XLEN", "orders:3"]), 2);

    run(&cli, "seek orders g --to latest --shard 3 --reason r").await;
    stream.wait_for(&id, MigrationState::RolledBack).await;
    assert!(!redis.exists("orders:3"));
}

mod long {
    use super::*;

    #[tokio::test]
    async fn refuses_a_resize_if_more_keys_are_blocked_than_can_be_held() {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).start();
        let cli = Cli::for_daemon(&daemon);
        let stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        for _ in 0..21 {
            publish(&redis, 0, 10_000);
            deliver(&redis, "g", 0);
        }
        for (held_keys, code) in [(1, 0), (0, 4)] {
            let report = json!({"blockedKeys": 200_001, "heldKeys": held_keys});
            assert_eq!(plan_with_report(&redis, &cli, report).await, code);
        }
        let accepted = stream.scale_with(8, &json!({})).await;
        assert!(accepted.warnings.concat().contains("200001 blocked keys"), "{accepted:?}");
    }
}

mod paired {
    use super::*;

    #[tokio::test]
    async fn says_which_groups_will_wait_and_why() {
        let redis = RedisServer::start();
        let daemon = start(&redis);
        let api = daemon.api();
        let cli = Cli::for_daemon(&daemon);
        let stream = Stream::create(&api, "orders", 4, &["busy", "idle"]).await;
        run(&cli, "pause orders busy --shard 0 --reason r").await;
        heartbeat_until_stable(&api, stream.group(), &mut [Member::new(&api, stream.group(), "m")]).await;
        let waits = async |count| {
            let warnings = stream.plan(count).await.warnings;
            Vec::from_iter(warnings.into_iter().filter(|warning| warning.contains("will wait")))
        };
        assert_eq!(waits(8).await, [""; 0]);

        publish(&redis, 0, 3);
        publish(&redis, 1, 3);
        publish(&redis, 2, 1);
        deliver(&redis, "busy", 2);
        let expected = [(ProblemKind::Stalled, vec![1, 2]), (ProblemKind::Paused, vec![0])];
        wait_until("the stuck shards are recognized", async || {
            // Later messages overtake the first one of shard 2.
            let id = publish(&redis, 2, 1);
            deliver(&redis, "busy", 2);
            redis.exec(&["XACK", "orders:2", "busy", &id]);
            kinds(&stream.plan(8).await.group_problems[0]) == expected
        })
        .await;
        assert_eq!(
            kinds(&stream.plan(8).await.group_problems[1]),
            [(ProblemKind::NoConsumer, vec![0, 1, 2])]
        );
        let [busy, idle] = waits(8).await.try_into().unwrap();
        assert!(
            busy.contains("only their keys wait") && idle.ends_with("the whole group waits"),
            "{busy}\n{idle}"
        );
        for _ in 0..20 {
            publish(&redis, 3, 10_000);
        }
        assert!(waits(8).await[0].contains("the whole group waits while these have more than"));
        assert_eq!(waits(4).await, [""; 0], "the count does not change");

        let planned = run(&cli, "scale orders 8 --reason r --dry-run").await;
        for part in
            ["group \"busy\" will wait", "orders/busy: PAUSED: Paused\n  Shard 0", "orders/idle: NO_CONSUMER"]
        {
            assert!(planned.contains(part), "{planned}");
        }
        assert!(!planned.contains("all live members keep key order"), "{planned}");
        assert!(run(&cli, "scale orders 8 --reason r").await.contains("group \"busy\" will wait"));
    }
}
