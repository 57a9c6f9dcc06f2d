//! Concurrent joins and group creations (protocol: "Group lifecycle").

use std::collections::{BTreeMap, BTreeSet};

use reqwest::StatusCode;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::keys::shard_key;
use rsc_protocol::{ErrorCode, GroupKey, HeartbeatResponse, Status};
use rsc_testkit::{Api, Daemon, Member, RedisServer, Response, group_path, heartbeat_until_stable};
use serde_json::{Value, json};
use tokio::task::JoinSet;

/// Returns the responses in completion order.
async fn post_concurrently(requests: Vec<(Api, String, Value)>) -> Vec<Response> {
    let mut running = JoinSet::new();
    for (api, path, body) in requests {
        running.spawn(async move { api.post(&path, &body).await });
    }
    running.join_all().await
}

#[tokio::test]
async fn concurrent_joins_give_each_shard_one_owner() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 120).await;
    let mut joining = JoinSet::new();
    for index in 0..50 {
        let mut member = Member::new(&api, &group, &format!("m{index}"));
        joining.spawn(async move {
            let response = member.heartbeat().await;
            (member, response)
        });
    }
    let (mut members, responses): (Vec<Member>, Vec<HeartbeatResponse>) =
        joining.join_all().await.into_iter().unzip();
    assert!(responses.iter().all(|response| response.status == Status::Ok), "{responses:?}");
    let view = api.group(&group).await;
    assert_eq!(view.live_members, 50);

    heartbeat_until_stable(&api, &group, &mut members).await;
    let mut owners: BTreeMap<u32, &str> = BTreeMap::new();
    for member in &members {
        assert!((2..=3).contains(&member.owned.len()), "{}: {:?}", member.id(), member.owned);
        for &shard in &member.owned {
            assert_eq!(owners.insert(shard, member.id()), None, "shard {shard} has two owners");
        }
    }
    assert_eq!(owners.len(), 120);
}

#[tokio::test]
async fn concurrent_creates_make_one_group() {
    let redis = RedisServer::start();
    let daemons = [Daemon::redis(&redis).long_lease().start(), Daemon::redis(&redis).long_lease().start()];
    let apis = daemons.each_ref().map(Daemon::api);
    // Race through the same coordinator and through different ones.
    for (index, (first, second)) in [(0, 0), (0, 1), (1, 0), (1, 1)].into_iter().enumerate() {
        let prefix = format!("orders{index}");
        let stream = format!("/coord/v1/streams/{prefix}");
        let late_group = GroupKey::new(prefix.as_str(), "late").unwrap();
        let paths = [
            (stream, ErrorCode::StreamPrefixAlreadyExists),
            (group_path(&late_group), ErrorCode::GroupAlreadyExists),
        ];
        for (path, rejected) in paths {
            let body = json!({"initialShardCount": 3, "requestedBy": "test"});
            let request = |which: usize| (apis[which].clone(), path.clone(), body.clone());
            let mut responses = post_concurrently(vec![request(first), request(second)]).await;
            responses.sort_by_key(|response| response.status);
            assert_eq!(responses[0].status, StatusCode::CREATED, "{responses:?}");
            responses[1].expect_error(rejected);
        }
        for shard in 0..3 {
            let key = shard_key(&prefix, shard);
            let groups: Vec<BTreeMap<String, redis::Value>> = redis.command(&["XINFO", "GROUPS", &key]).await;
            let names: BTreeSet<String> =
                groups.iter().map(|group| redis::from_redis_value(group["name"].clone()).unwrap()).collect();
            assert_eq!(names, BTreeSet::from([prefix.clone(), "late".to_owned()]));
        }
    }
}

#[tokio::test]
async fn concurrent_creates_agree_on_shard_count() {
    let redis = RedisServer::start();
    let daemons = [Daemon::redis(&redis).long_lease().start(), Daemon::redis(&redis).long_lease().start()];
    let apis = daemons.each_ref().map(Daemon::api);
    let group = |index: usize| GroupKey::new("orders", format!("g{index}")).unwrap();
    // Request each count from 1 to 8 twice. Four more groups omit the count.
    let requested = |index: usize| (index < 16).then_some(index % 8 + 1);
    let requests = (0..20).map(|index| {
        let body = json!({"initialShardCount": requested(index), "requestedBy": "test"});
        (apis[index % 2].clone(), group_path(&group(index)), body)
    });
    let responses = post_concurrently(requests.collect()).await;
    let created: Vec<GroupResponse> = responses
        .iter()
        .filter(|response| response.status == StatusCode::CREATED)
        .map(Response::parse)
        .collect();
    for rejected in responses.iter().filter(|response| response.status != StatusCode::CREATED) {
        rejected.expect_error(ErrorCode::ShardCountMismatch);
    }
    let counts: BTreeSet<u32> = created.iter().map(|group| group.shard_count).collect();
    assert_eq!(counts.len(), 1, "{created:?}");
    let count = *counts.first().unwrap();
    // A request succeeds if it has the winning count or none.
    for index in 0..20 {
        let exists = created.iter().any(|created| created.consumer_group == format!("g{index}"));
        let fits = requested(index).is_none_or(|requested| requested == count as usize);
        assert_eq!(exists, fits, "g{index}, {count} shards");
        match fits {
            true => assert_eq!(apis[0].group(&group(index)).await.shard_count, count),
            false => {
                drop(apis[1].get(&group_path(&group(index))).await.expect_error(ErrorCode::GroupNotFound))
            }
        }
    }
    let mut shards: Vec<String> = redis.command(&["KEYS", "orders:[0-9]*"]).await;
    shards.sort();
    assert_eq!(shards.len(), count as usize, "{shards:?}");
}
