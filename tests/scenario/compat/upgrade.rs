//! Data written by version 0.2.0, described in `v0.2.0/README.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use rsc_core::{Group, RawFields, Settings};
use rsc_protocol::admin::GroupState;
use rsc_protocol::diagnostics::Assignments;
use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, HeartbeatEpoch, MetadataVersion, RevokingState, Status};
use rsc_testkit::{
    Api, Cli, Daemon, Member, RedisServer, ShiftedClock, Stream, Tool, group_path, heartbeat_until_stable,
    monitoring_path,
};
use serde::Deserialize;
use serde_json::Value;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scenario/compat/v0.2.0");
/// The Unix time in seconds just after the last write.
const RECORDED_AT: i64 = 1_798_309_439;
const TOMBSTONE_EPOCH: u64 = 4;

/// Fencing tokens by shard.
type Tokens = BTreeMap<u32, u64>;

/// A line of `members.jsonl`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RecordedMember {
    stream: String,
    id: String,
    epoch: HeartbeatEpoch,
    metadata_version: MetadataVersion,
    metadata_token: String,
    sequence: u64,
    tokens: Tokens,
    draining: Vec<u32>,
}

impl RecordedMember {
    fn of_stream(stream: &str) -> Vec<Self> {
        let lines = include_str!("v0.2.0/members.jsonl").lines();
        let all = lines.map(|line| serde_json::from_str::<Self>(line).unwrap());
        let members: Vec<_> = all.filter(|member| member.stream == stream).collect();
        assert!(!members.is_empty(), "no members of {stream} were recorded");
        members
    }

    /// Returns a client that continues where the recording ended.
    fn resume(&self, api: &Api) -> Member {
        let mut member = Member::new(api, &group(&self.stream), &self.id);
        member.instance_id = Some(self.id.clone());
        member.epoch = self.epoch;
        member.metadata_version = self.metadata_version;
        member.metadata_token = Some(self.metadata_token.clone());
        member.sequence = self.sequence;
        member.owned = self.tokens.keys().copied().collect();
        member.draining = self.draining.iter().map(|shard| (*shard, RevokingState::Draining)).collect();
        member
    }
}

fn resume_members(api: &Api, stream: &str) -> Vec<Member> {
    RecordedMember::of_stream(stream).iter().map(|member| member.resume(api)).collect()
}

fn group(stream: &str) -> GroupKey {
    GroupKey::new(stream, "g").unwrap()
}

/// Starts a Redis with the recorded keys. Its clock continues from the recording, so that the leases
/// are valid.
fn start_redis() -> (ShiftedClock, RedisServer) {
    let now = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let clock = ShiftedClock::with_offset_secs(RECORDED_AT - now);
    let redis = RedisServer::start_with_clock(&clock);
    for line in include_str!("v0.2.0/redis.tsv").lines() {
        redis.exec(&line.replace("\\n", "\n").split('\t').collect::<Vec<_>>());
    }
    (clock, redis)
}

fn start_daemon(redis: &RedisServer) -> Daemon {
    Daemon::redis(redis).long_lease().short_routing_ttl().start()
}

/// Asserts that the controls, the retention window and the tombstone are in effect.
async fn expect_operator_settings(api: &Api) {
    let settings = api.get(&format!("{}/settings", group_path(&group("paused")))).await.success();
    assert_eq!(settings["memberLeaseTtlMs"], 90_000, "{settings}");
    let assignments = api.checked_assignments(&group("paused")).await;
    assert_eq!(assignments["shards"][1]["state"], "PAUSED", "{assignments}");

    let retention = api.get("/coord/v1/streams/stable/retention").await.success();
    assert_eq!(retention["windowMs"], 24 * 3_600_000, "{retention}");

    let recreated = api.create_group(&group("deleted"), 1).await;
    assert!(recreated.group_epoch.0 > TOMBSTONE_EPOCH, "{recreated:?}");
}

#[tokio::test]
async fn groups_keep_assignments_fencing_tokens_and_settings() {
    let (_clock, redis) = start_redis();
    let daemon = start_daemon(&redis);
    let api = daemon.api();

    for stream in ["stable", "rebalancing", "paused", "shrinking", "joining"] {
        for recorded in RecordedMember::of_stream(stream) {
            let response = recorded.resume(&api).heartbeat().await;
            assert_eq!(response.status, Status::Ok, "{stream}: {response:?}");
            let shards = response.assignment.assigned_shards.iter();
            let tokens: Tokens =
                shards.map(|shard| (shard.shard_index, shard.fencing_token.unwrap().0)).collect();
            assert!(tokens.keys().eq(recorded.tokens.keys()), "{stream}: {response:?}");
            if stream == "shrinking" {
                // A resize raises tokens while the shards keep their owners.
                assert!(tokens.iter().all(|(shard, token)| *token >= recorded.tokens[shard]), "{tokens:?}");
            } else {
                assert_eq!(tokens, recorded.tokens, "{stream}: {}", recorded.id);
            }
        }
        let group = group(stream);
        api.checked_assignments(&group).await;
        api.get(&format!("{}/history", monitoring_path(&group))).await.success();
        assert_eq!(api.group(&group).await.ordered, stream != "stable", "{stream}");
    }
    expect_operator_settings(&api).await;
}

#[tokio::test]
async fn rebalance_completes() {
    let (_clock, redis) = start_redis();
    let daemon = start_daemon(&redis);
    let api = daemon.api();
    let group = group("rebalancing");
    assert_eq!(api.group(&group).await.state, GroupState::Reconciling);

    let mut members = resume_members(&api, "rebalancing");
    members[0].finish_drains();
    heartbeat_until_stable(&api, &group, &mut members).await;
    assert_eq!(members[1].owned, BTreeSet::from([2, 3]));
}

#[tokio::test]
async fn resize_completes_in_key_order() {
    let (_clock, redis) = start_redis();
    let daemon = start_daemon(&redis);
    let api = daemon.api();
    let group = group("shrinking");
    assert!(api.group(&group).await.active_migration.is_some());
    for member in &mut resume_members(&api, "shrinking") {
        member.leave().await;
    }

    let consume = ["consume", "shrinking", "g", "--count", "24", "--log", "-", "--redis-url", &redis.url()];
    let log = Cli::for_daemon(&daemon).run(&consume).await.expect_success().stdout;
    let events = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let handled = events.filter(|event| event["event"] == "handled");
    let sequences: Vec<u64> = handled.map(|event| event["sequence"].as_u64().unwrap()).collect();
    // The producer cycled through six keys.
    for key in 0..6 {
        let of_key: Vec<u64> = sequences.iter().copied().filter(|sequence| sequence % 6 == key).collect();
        assert_eq!(of_key, [key, key + 6, key + 12, key + 18], "{sequences:?}");
    }

    let stream = Stream { api, prefix: "shrinking".to_owned(), groups: vec![group] };
    stream.settle_at(2).await;
    assert_eq!(stream.shard_keys(&redis).await, BTreeSet::from([0, 1]));
}

#[tokio::test]
async fn correction_continues_with_its_holds() {
    let (_clock, redis) = start_redis();
    let daemon = start_daemon(&redis);
    let api = daemon.api();
    let group = group("correcting");

    let response = Member::new(&api, &group, "new").heartbeat().await;
    assert!(response.assignment.assigned_shards.is_empty(), "{response:?}");

    // This process already has a hold, and each process can set holds only once per correction.
    let mut unknown = Member::new(&api, &group, "unknown");
    unknown.instance_id = Some("unknown".to_owned());
    unknown.epoch = HeartbeatEpoch(3);
    unknown.metadata_version = response.metadata_version + 5;
    unknown.sequence = 1;
    unknown.owned = BTreeSet::from([0]);
    assert_eq!(unknown.heartbeat().await.status, Status::UnknownMemberId);

    let assignments: Assignments = serde_json::from_value(api.checked_assignments(&group).await).unwrap();
    assert!(assignments.metadata_correction.is_some(), "{assignments:?}");
    let holds: Vec<_> =
        assignments.holds.iter().map(|hold| (hold.shard_index, hold.member_id.as_str())).collect();
    assert_eq!(holds, [(2, "a"), (3, "unknown")]);
}

/// These fields are optional, so a name that is no longer recognized would load as the default.
#[test]
fn renamed_fields_keep_their_values() {
    let (_clock, redis) = start_redis();
    let load = |stream: &str| -> Group {
        let key = group(stream);
        let fields: RawFields = redis.query(&["HGETALL", &Keys::default().metadata(&key)]);
        rsc_core::load(&key, &fields, &Settings::default()).unwrap().group
    };

    let correcting = load("correcting");
    let follows_lease: Vec<bool> = correcting.holds.iter().map(|hold| hold.follows_lease).collect();
    assert_eq!(follows_lease, [true, false]);
    assert!(load("unconfirmed").members["a"].unconfirmed.unwrap().logged);
}

#[tokio::test]
async fn backup_restores() {
    let (_clock, redis) = start_redis();
    for key in redis.query::<Vec<String>>(&["KEYS", "redis-stream:coord:*"]) {
        redis.exec(&["DEL", &key]);
    }
    Tool::on(&redis).run(&["restore", &format!("{DIRECTORY}/backup.jsonl")]).await.expect_success();
    let daemon = start_daemon(&redis);
    let api = daemon.api();

    for (stream, shards) in [("stable", 4), ("rebalancing", 4), ("shrinking", 2)] {
        let view = api.group(&group(stream)).await;
        assert_eq!(view.shard_count, shards, "{stream}");
        assert_eq!(view.active_migration.is_some(), stream == "shrinking", "{stream}");
    }
    for recorded in RecordedMember::of_stream("stable") {
        let mut member = recorded.resume(&api);
        member.heartbeat().await;
        assert_eq!(member.owned, recorded.tokens.into_keys().collect());
    }
    expect_operator_settings(&api).await;
}

#[tokio::test]
async fn sample_configuration_is_valid() {
    let config = format!("{DIRECTORY}/rsc.toml");
    Cli::for_urls(&[]).run(&["config", "check", "--config", &config]).await.expect_success();
}
