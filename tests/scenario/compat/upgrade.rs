//! Data written by version 0.1.0, described in `v0.1.0/README.md`. `scripts/upgrade-test` has the
//! tests that need its binary.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use rsc_protocol::admin::GroupState;
use rsc_protocol::{GroupKey, HeartbeatEpoch, MetadataVersion, RevokingState, Status};
use rsc_testkit::{
    Api, Cli, Daemon, Member, RedisServer, ShiftedClock, Stream, Tool, heartbeat_until_stable,
    monitoring_path,
};
use serde_json::Value;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scenario/compat/v0.1.0");
/// The Unix time in seconds just after the last write.
const RECORDED_AT: i64 = 1_798_265_097;
const TOMBSTONE_EPOCH: u64 = 4;

/// Fencing tokens by shard.
type Tokens = BTreeMap<u32, u64>;

fn group(stream: &str) -> GroupKey {
    GroupKey::new(stream, "g").unwrap()
}

/// Starts an empty Redis whose clock continues from the recording, so that the leases are valid.
fn start_redis() -> (ShiftedClock, RedisServer) {
    let now = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let clock = ShiftedClock::with_offset_secs(RECORDED_AT - now);
    let redis = RedisServer::start_with_clock(&clock);
    (clock, redis)
}

fn start_daemon(redis: &RedisServer) -> Daemon {
    Daemon::redis(redis).long_lease().short_routing_ttl().start()
}

fn load_keys(redis: &RedisServer) {
    for line in include_str!("v0.1.0/redis.tsv").lines() {
        redis.exec(&line.replace("\\n", "\n").split('\t').collect::<Vec<_>>());
    }
}

/// Returns the members of `stream` as 0.1.0 left them, and the tokens that it gave them.
fn members(api: &Api, stream: &str) -> (Vec<Member>, Vec<Tokens>) {
    type Row = (String, String, i64, u64, String, u64, Tokens, Vec<u32>);
    let lines = include_str!("v0.1.0/members.jsonl").lines();
    lines
        .map(|line| serde_json::from_str::<Row>(line).unwrap())
        .filter(|row| row.0 == stream)
        .map(|(_, id, epoch, version, metadata_token, sequence, tokens, draining)| {
            let mut member = Member::new(api, &group(stream), &id);
            member.instance_id = Some(id);
            member.epoch = HeartbeatEpoch(epoch);
            member.metadata_version = MetadataVersion(version);
            member.metadata_token = Some(metadata_token);
            member.sequence = sequence;
            member.owned = tokens.keys().copied().collect();
            member.draining = draining.into_iter().map(|shard| (shard, RevokingState::Draining)).collect();
            (member, tokens)
        })
        .unzip()
}

/// Asserts that a new group continues above the epoch in the tombstone.
async fn expect_tombstone(api: &Api) {
    let recreated = api.create_group(&group("deleted"), 1).await;
    assert!(recreated.group_epoch.0 > TOMBSTONE_EPOCH, "{recreated:?}");
}

#[tokio::test]
async fn groups_keep_assignments_and_fencing_tokens() {
    let (_clock, redis) = start_redis();
    load_keys(&redis);
    let daemon = start_daemon(&redis);
    let api = daemon.api();

    for (stream, count) in [("stable", 2), ("rebalancing", 2), ("shrinking", 2), ("large", 128)] {
        let (mut members, tokens) = members(&api, stream);
        assert_eq!(members.len(), count);
        for (member, expected) in members.iter_mut().zip(tokens) {
            let response = member.heartbeat().await;
            assert_eq!(response.status, Status::Ok, "{stream}: {response:?}");
            let shards = response.assignment.assigned_shards.iter();
            let found: Tokens = shards.map(|it| (it.shard_index, it.fencing_token.unwrap().0)).collect();
            assert_eq!(found, expected, "{stream}: {}", member.id());
        }
        let group = group(stream);
        api.checked_assignments(&group).await;
        api.get(&format!("{}/history", monitoring_path(&group))).await.success();
        assert!(!api.group(&group).await.ordered, "{stream}");
        assert_eq!(redis.metadata_field(&group, "schemaVersion").await.unwrap(), "1", "{stream}");
    }
    expect_tombstone(&api).await;
}

#[tokio::test]
async fn rebalance_completes() {
    let (_clock, redis) = start_redis();
    load_keys(&redis);
    let daemon = start_daemon(&redis);
    let (api, group) = (daemon.api(), group("rebalancing"));
    assert_eq!(api.group(&group).await.state, GroupState::Reconciling);

    let (mut members, _) = members(&api, "rebalancing");
    members[0].finish_drains();
    heartbeat_until_stable(&api, &group, &mut members).await;
    assert_eq!(members[1].owned, BTreeSet::from([2, 3]));
}

#[tokio::test]
async fn scale_in_completes_after_messages_are_consumed() {
    let (_clock, redis) = start_redis();
    load_keys(&redis);
    let daemon = start_daemon(&redis);
    let (api, group) = (daemon.api(), group("shrinking"));
    assert!(api.group(&group).await.active_migration.is_some());
    for member in &mut members(&api, "shrinking").0 {
        member.leave().await;
    }

    let consume = ["consume", "shrinking", "g", "--count", "12", "--log", "-", "--redis-url", &redis.url()];
    let log = Cli::for_daemon(&daemon).run(&consume).await.expect_success().stdout;
    let events = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let handled: BTreeSet<u64> =
        events.filter(|it| it["event"] == "handled").map(|it| it["sequence"].as_u64().unwrap()).collect();
    let acknowledged = [0, 1, 3, 13];
    assert_eq!(handled, (0..16).filter(|sequence| !acknowledged.contains(sequence)).collect());

    let stream = Stream { api, prefix: "shrinking".to_owned(), groups: vec![group] };
    stream.settle_at(2).await;
    assert_eq!(stream.shard_keys(&redis).await, BTreeSet::from([0, 1]));
    assert!(!stream.api.group(stream.group()).await.ordered);
}

#[tokio::test]
async fn backup_restores() {
    let (_clock, redis) = start_redis();
    load_keys(&redis);
    for key in redis.query::<Vec<String>>(&["KEYS", "redis-stream:coord:*"]) {
        redis.exec(&["DEL", &key]);
    }
    Tool::on(&redis).run(&["restore", &format!("{DIRECTORY}/backup.jsonl")]).await.expect_success();
    let daemon = start_daemon(&redis);
    let api = daemon.api();

    for (stream, shards) in [("stable", 4), ("rebalancing", 4), ("shrinking", 2), ("large", 8)] {
        let view = api.group(&group(stream)).await;
        assert_eq!((view.shard_count, view.ordered), (shards, false), "{stream}");
        assert_eq!(view.active_migration.is_some(), stream == "shrinking", "{stream}");
    }
    let (mut members, tokens) = members(&api, "stable");
    for (member, tokens) in members.iter_mut().zip(tokens) {
        member.heartbeat().await;
        assert_eq!(member.owned, tokens.into_keys().collect());
    }
    expect_tombstone(&api).await;
}

#[tokio::test]
async fn sample_configuration_is_valid() {
    let config = format!("{DIRECTORY}/rsc.toml");
    Cli::for_urls(&[]).run(&["config", "check", "--config", &config]).await.expect_success();
}
