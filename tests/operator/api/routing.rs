//! Producer routing and its ETag (protocol: "Producer routing").

use reqwest::Method;
use rsc_protocol::hash::redis_slot;
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{Api, Daemon, Member, RedisServer, Response, Stream, group_path};
use serde_json::json;

const STREAM_ROUTING: &str = "/coord/v1/streams/orders/producer-routing";

async fn routing(api: &Api, group: &GroupKey, if_none_match: &[&str]) -> Response {
    let path = format!("{}/producer-routing", group_path(group));
    let mut request = api.request(Method::GET, &path);
    for value in if_none_match {
        request = request.header("if-none-match", *value);
    }
    api.send(request).await
}

#[tokio::test]
async fn lists_every_shard() {
    let daemon = Daemon::memory().set("producer", "routing-cache-ttl", "7s").start();
    let api = daemon.api();
    let group = api.create_stream("orders", 3).await;
    let response = routing(&api, &group, &[]).await;
    assert_eq!(response.header("cache-control"), "no-cache");
    let body: ProducerRouting = response.parse();
    assert_eq!(
        response.json()["shards"][1],
        json!({"shardIndex": 1, "streamKey": "orders:1", "redisSlot": redis_slot("orders:1")})
    );
    assert_eq!((body.shard_count, body.shards.len()), (3, 3));
    assert_eq!((body.stream_key_pattern.as_str(), body.hash.as_str()), ("orders:{shardIndex}", "murmur3_32"));
    assert_eq!(body.routing_cache_ttl_ms, 7_000);
    assert_eq!(body.metadata_version, api.group(&group).await.metadata_version);
}

#[tokio::test]
async fn etag_is_consistent_across_instances() {
    let redis = RedisServer::start();
    let (one, other) = (Daemon::redis(&redis).start(), Daemon::redis(&redis).start());
    let (one, other) = (one.api(), other.api());
    let group = one.create_stream("orders", 3).await;
    let first = routing(&one, &group, &[]).await;
    let tag = first.header("etag").to_owned();
    assert!(tag.starts_with('"') && tag.ends_with('"') && tag.is_ascii(), "{tag}");

    let weak = format!("W/{tag}");
    let listed = format!("\"x\", {tag} , \"y\"");
    for known in [&[tag.as_str()][..], &[&weak], &[&listed], &["*"], &["\"x\"", &tag]] {
        for api in [&one, &other] {
            let response = routing(api, &group, known).await;
            assert_eq!((response.status.as_u16(), response.body.len()), (304, 0), "{known:?}");
            assert_eq!(response.header("etag"), tag);
            assert_eq!(response.header("cache-control"), "no-cache");
        }
    }
    for unknown in ["\"x\"", tag.trim_matches('"'), "", "W/"] {
        let response = routing(&one, &group, &[unknown]).await;
        assert_eq!((response.status.as_u16(), &response.body), (200, &first.body), "{unknown}");
    }

    // The other instance must see a change immediately, because a 304 renews the routing lease.
    Member::new(&one, &group, "m1").heartbeat().await;
    let second = routing(&other, &group, &[&tag]).await;
    assert_eq!(second.status, 200);
    assert_ne!(second.header("etag"), tag);
    assert!(
        second.parse::<ProducerRouting>().metadata_version
            > first.parse::<ProducerRouting>().metadata_version
    );

    // A recreated group has a different tag.
    let forced = json!({"requestedBy": "test", "reason": "again", "force": true});
    one.delete(&group_path(&group), &forced).await.success();
    routing(&other, &group, &["*"]).await.expect_error(ErrorCode::GroupNotFound);
    one.create_group(&group, 5).await;
    let third = routing(&other, &group, &[&tag, second.header("etag")]).await;
    assert_eq!((third.status.as_u16(), third.parse::<ProducerRouting>().shard_count), (200, 5));
}

#[tokio::test]
async fn never_returns_304_while_redis_is_unavailable() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(6_000, 12_000).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 3).await;
    let tag = routing(&api, &group, &[]).await.header("etag").to_owned();
    redis.pause();
    routing(&api, &group, &[&tag]).await.expect_error(ErrorCode::RedisUnavailable);
    redis.resume();
    redis.kill();
    routing(&api, &group, &[&tag, "*"]).await.expect_error(ErrorCode::RedisUnavailable);
}

#[tokio::test]
async fn fails_for_corrupt_or_missing_metadata() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 3).await;
    let tag = routing(&api, &group, &[]).await.header("etag").to_owned();
    let key = rsc_protocol::keys::Keys::default().metadata(&group);
    let mut connection = redis.connection().await;
    let aggregate = redis.metadata_field(&group, "aggregate").await.unwrap();
    let set = |value: &str| redis::cmd("HSET").arg(&key).arg("aggregate").arg(value).to_owned();
    set("{broken").exec_async(&mut connection).await.unwrap();
    routing(&api, &group, &[&tag]).await.expect_error(ErrorCode::GroupMetadataCorrupt);
    set(&aggregate).exec_async(&mut connection).await.unwrap();
    assert_eq!(routing(&api, &group, &[&tag]).await.status, 304);
    redis::cmd("DEL").arg(&key).exec_async(&mut connection).await.unwrap();
    routing(&api, &group, &[&tag]).await.expect_error(ErrorCode::GroupMetadataMissing);
}

#[tokio::test]
async fn stream_without_groups_keeps_its_shard_count() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let api = daemon.api();
    let path = group_path(Stream::create(&api, "orders", 5, &["billing"]).await.group());
    let delete =
        async || api.delete(&path, &json!({"requestedBy": "test", "reason": "over"})).await.success();
    let create = async |count: Option<u32>| {
        api.post(&path, &json!({"requestedBy": "test", "initialShardCount": count})).await
    };
    redis.exec(&["XADD", "orders:4", "1-1", "data", "1"]);
    delete().await;

    let message = create(Some(3)).await.expect_error(ErrorCode::ShardCountMismatch);
    assert!(message.contains("has 5 shards with unhandled messages"), "{message}");
    assert_eq!(create(None).await.success()["shardCount"], 5);

    delete().await;
    redis.exec(&["DEL", &rsc_protocol::keys::fence_key("orders", 0)]);
    assert_eq!(create(None).await.success()["shardCount"], 5);

    delete().await;
    redis.exec(&["XREADGROUP", "GROUP", "billing", "reader", "STREAMS", "orders:4", ">"]);
    create(Some(3)).await.expect_error(ErrorCode::ShardCountMismatch);
    redis.exec(&["XACK", "orders:4", "billing", "1-1"]);
    assert_eq!(create(Some(3)).await.success()["shardCount"], 3);
}

#[tokio::test]
async fn both_routes_work_until_last_group_is_deleted() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let api = daemon.api();
    api.get(STREAM_ROUTING).await.expect_error(ErrorCode::StreamNotFound);
    let groups = Stream::create(&api, "orders", 3, &["billing", "mail"]).await.groups;
    let delete = async |group| {
        api.delete(&group_path(group), &json!({"requestedBy": "test", "reason": "over"})).await.success();
    };
    let both = async || -> [ProducerRouting; 2] {
        [api.get(STREAM_ROUTING).await.parse(), routing(&api, &groups[0], &[]).await.parse()]
    };
    let before = both().await;
    delete(&groups[0]).await;
    let deleted = both().await;
    assert_eq!([&deleted[0].shards, &deleted[1].shards], [&before[0].shards; 2]);
    assert_eq!([&deleted[0].consumer_group, &deleted[1].consumer_group], ["mail", "billing"]);
    assert_ne!(deleted[0].metadata_token, before[0].metadata_token);

    // Producers that ignore tokens never see the version decrease.
    assert!(deleted[1].metadata_version > before[1].metadata_version);
    api.create_group(&groups[0], 3).await;
    assert!(both().await[1].metadata_version > deleted[1].metadata_version);

    delete(&groups[0]).await;
    delete(&groups[1]).await;
    api.get(STREAM_ROUTING).await.expect_error(ErrorCode::StreamNotFound);
    routing(&api, &groups[0], &[]).await.expect_error(ErrorCode::GroupNotFound);
}

#[tokio::test]
async fn damaged_group_or_index_does_not_stop_routing() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let (api, keys) = (daemon.api(), rsc_protocol::keys::Keys::default());
    let groups = Stream::create(&api, "orders", 3, &["billing", "mail"]).await.groups;
    redis.exec(&["DEL", &keys.metadata(&groups[0])]);
    routing(&api, &groups[0], &[]).await.expect_error(ErrorCode::GroupMetadataMissing);
    for _ in 0..2 {
        api.get(STREAM_ROUTING).await.success();
        routing(&api, &groups[1], &[]).await.success();
        redis.exec(&["SET", &keys.groups(), "not a set"]);
    }
    redis.exec(&["DEL", &keys.metadata(&groups[1])]);
    api.get(STREAM_ROUTING).await.expect_error(ErrorCode::GroupMetadataMissing);
}

#[tokio::test]
async fn new_group_honours_leases_of_deleted_group() {
    let redis = RedisServer::start();
    let start = |ttl| Daemon::redis(&redis).set("producer", "routing-cache-ttl", ttl).start();
    let (first, daemon) = (start("1h"), start("10s"));
    let mut stream = Stream::create(&first.api(), "orders", 3, &["billing"]).await;
    drop(first);
    let (api, mail) = (daemon.api(), GroupKey::new("orders", "mail").unwrap());
    api.create_group(&mail, 3).await;
    api.delete(&group_path(stream.group()), &json!({"requestedBy": "test", "reason": "over"}))
        .await
        .success();
    stream.connect_to(&api);
    assert_eq!(stream.plan(1).await.producer_cache_wait_ms, 3_600_000 + 5_000);
}
