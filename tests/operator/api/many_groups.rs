//! The cost and completeness of reads when there are many groups or members.

use reqwest::Method;
use rsc_protocol::instance::GroupList;
use rsc_protocol::keys::Keys;
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::streams::StreamList;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{Api, Cli, Daemon, Member, RedisServer, Stream, Tool, group_path, wait_until};
use serde_json::json;

const GROUPS: &str = "/coord/v1/monitoring/groups";
const HEALTH: &str = "/coord/v1/monitoring/health";
const STREAM_ROUTING: &str = "/coord/v1/streams/orders/producer-routing";
const LARGE_INDEX_BYTES: u64 = 300_000;

/// Starts a coordinator that does not look for new groups in the background.
fn start_quiet(redis: &RedisServer, routing_ttl: &str) -> Daemon {
    let daemon = Daemon::redis(redis).long_lease().set("coordination", "index-refresh-interval", "1h");
    daemon.set("producer", "routing-cache-ttl", routing_ttl).start()
}

/// Creates the groups `g00` to `g49` in each of the streams `s00` and up.
async fn create_groups(api: &Api, streams: usize) {
    let names: Vec<String> = (0..50).map(|at| format!("g{at:02}")).collect();
    for at in 0..streams {
        let body = json!({"initialShardCount": 1, "requestedBy": "test", "consumerGroups": names});
        api.post(&format!("/coord/v1/streams/s{at:02}"), &body).await.success();
    }
}

/// Returns the bytes that Redis sends for `request`, including the reply to one `INFO`.
///
/// Takes the cheapest of several samples, since the others may include background work.
async fn cost(redis: &RedisServer, mut prepare: impl AsyncFnMut(), request: impl AsyncFn()) -> u64 {
    let mut cheapest = u64::MAX;
    for _ in 0..8 {
        prepare().await;
        let before = bytes_sent(redis);
        request().await;
        cheapest = cheapest.min(bytes_sent(redis) - before);
    }
    cheapest
}

#[tokio::test]
async fn routing_cost_does_not_depend_on_members_or_other_streams() {
    let redis = RedisServer::start();
    let (daemon, peer) = (start_quiet(&redis, "30s"), start_quiet(&redis, "30s"));
    let (api, peer) = (daemon.api(), peer.api());
    let groups = Stream::create(&api, "orders", 4, &["billing", "mail"]).await.groups;
    let mut members = 0;
    let mut join = async || {
        members += 1;
        Member::new(&api, &groups[0], &format!("m{members}")).heartbeat().await;
    };
    let mut costs = [Vec::new(), Vec::new()];
    for (round, costs) in costs.iter_mut().enumerate() {
        if round == 1 {
            create_groups(&api, 2).await;
            // Large groups use partial writes.
            for _ in 0..128 {
                join().await;
            }
        }
        for path in [STREAM_ROUTING.to_owned(), format!("{}/producer-routing", group_path(&groups[1]))] {
            for (status, etag) in [(200, "\"other\""), (304, "*")] {
                // Every poll follows a metadata change, on an instance that has not seen it.
                let poll = async || {
                    let request = peer.request(Method::GET, &path).header("if-none-match", etag);
                    assert_eq!(peer.send(request).await.status, status);
                };
                costs.push(cost(&redis, &mut join, poll).await);
            }
        }
    }
    for (few, many) in costs[0].iter().zip(&costs[1]) {
        assert!(*many < few + 200, "{costs:?}");
    }
}

/// The group that the instance does not know has a shorter TTL, which shows when it is read.
#[tokio::test]
async fn routing_reads_unknown_group_once_a_migration_runs() {
    let redis = RedisServer::start();
    let (daemon, peer) = (start_quiet(&redis, "30s"), start_quiet(&redis, "7s"));
    let (api, peer) = (daemon.api(), peer.api());
    Stream::create(&api, "orders", 4, &["billing"]).await;
    api.get(STREAM_ROUTING).await.success();
    peer.create_group(&GroupKey::new("orders", "mail").unwrap(), 4).await;
    let scale = json!({"targetShardCount": 2, "requestedBy": "test", "reason": "test"});
    peer.post("/coord/v1/streams/orders/scale", &scale).await.success();
    let routing: ProducerRouting = api.get(STREAM_ROUTING).await.parse();
    assert_eq!((routing.shard_count, routing.routing_cache_ttl_ms), (2, 7_000));
}

#[tokio::test]
async fn routing_ignores_field_left_by_an_earlier_write() {
    let redis = RedisServer::start();
    let daemon = start_quiet(&redis, "30s");
    let api = daemon.api();
    let group = api.create_stream("orders", 4).await;
    let outdated = redis.metadata_field(&group, "routing").await.unwrap();
    let scale = json!({"targetShardCount": 2, "requestedBy": "test", "reason": "test"});
    api.post("/coord/v1/streams/orders/scale", &scale).await.success();
    // Another program changes the metadata without updating the field.
    redis.exec(&["HSET", &Keys::default().metadata(&group), "routing", &outdated]);
    assert_eq!(api.get(STREAM_ROUTING).await.parse::<ProducerRouting>().shard_count, 2);
}

#[tokio::test]
async fn pages_contain_every_entry_once() {
    let redis = RedisServer::start();
    let daemon = start_quiet(&redis, "30s");
    let api = daemon.api();
    let names = [("a", "z"), ("a", "b:d"), ("a:b", "c"), ("a-b", "g"), ("a", "lost"), ("é &", "g")];
    for (stream, group) in names {
        api.create_group(&GroupKey::new(stream, group).unwrap(), 1).await;
    }
    redis.exec(&["DEL", &Keys::default().metadata(&GroupKey::new("a", "lost").unwrap())]);
    redis.exec(&["SADD", &Keys::default().groups(), "", "junk"]);
    let whole: GroupList = api.get(GROUPS).await.parse();
    assert_eq!((whole.groups.len(), whole.missing.len(), &whole.next), (5, 3, &None));
    for limit in [1, 3, 8] {
        let (mut all, mut pages) = (GroupList::default(), 0);
        while pages == 0 || all.next.is_some() {
            let mut query = url::form_urlencoded::Serializer::new(String::new());
            query.append_pair("limit", &limit.to_string()).extend_pairs(all.next.map(|next| ("after", next)));
            let page: GroupList = api.get(&format!("{GROUPS}?{}", query.finish())).await.parse();
            all.groups.extend(page.groups);
            all.missing.extend(page.missing);
            (all.next, pages) = (page.next, pages + 1);
        }
        all.sort();
        assert_eq!((&all, pages), (&whole, 8_usize.div_ceil(limit)));
    }
    for (stream, expected) in [("a", &["b:d", "z"][..]), ("a:b", &["c"]), ("b", &[])] {
        let list: GroupList = api.get(&format!("{GROUPS}?stream={stream}")).await.parse();
        assert_eq!(list.groups.iter().map(|group| &group.consumer_group).collect::<Vec<_>>(), expected);
    }
    let (mut streams, mut after) = (Vec::new(), Some(String::new()));
    while let Some(cursor) = after {
        let page: StreamList =
            api.get(&format!("/coord/v1/monitoring/streams?limit=1&after={cursor}")).await.parse();
        streams.extend(page.streams.into_iter().map(|it| (it.stream_prefix, it.consumer_groups.len())));
        after = page.next;
    }
    assert_eq!(json!(streams), json!([["a", 3], ["a-b", 1], ["a:b", 1], ["é &", 1]]));
    api.get(&format!("{GROUPS}?limit=0")).await.expect_error(ErrorCode::InvalidRequest);
}

/// Creates a group, given as `stream/groups/name`, and returns its shard count.
async fn create_group(api: &Api, path: &str) -> u64 {
    let created = api.post(&format!("/coord/v1/streams/{path}"), &json!({"requestedBy": "test"})).await;
    created.success()["shardCount"].as_u64().unwrap()
}

/// Adds 20,000 entries to the index, which take more than [`LARGE_INDEX_BYTES`] to read.
fn enlarge_index(redis: &RedisServer) {
    let fill = "for i = 1, 20000 do redis.call('SADD', KEYS[1], 'entry-' .. i) end";
    redis.exec(&["EVAL", fill, "1", &Keys::default().groups()]);
}

fn bytes_sent(redis: &RedisServer) -> u64 {
    redis.info("stats").unwrap()["total_net_output_bytes"].parse().unwrap()
}

#[tokio::test]
async fn creation_sees_the_groups_of_a_peer_without_reading_the_whole_index() {
    let redis = RedisServer::start();
    let (daemon, peer) = (start_quiet(&redis, "30s"), start_quiet(&redis, "30s"));
    let (api, peer) = (daemon.api(), peer.api());
    create_group(&api, "first/groups/a").await;
    Stream::create(&peer, "orders", 3, &["a"]).await;
    enlarge_index(&redis);

    let before = bytes_sent(&redis);
    assert_eq!(create_group(&api, "orders/groups/b").await, 3);
    create_group(&api, "new/groups/a").await;
    create_group(&api, "new/groups/b").await;
    // The second actor of a stream starts a comparison of its groups, for which a creation waits.
    for name in ["a", "b"] {
        Member::new(&api, &GroupKey::new("new", name).unwrap(), "m").heartbeat().await;
    }
    create_group(&api, "new/groups/c").await;
    let sent = bytes_sent(&redis) - before;
    assert!(sent < LARGE_INDEX_BYTES, "{sent}");
}

#[tokio::test]
async fn creation_sees_a_group_that_has_just_been_restored() {
    let source = RedisServer::start();
    let source_daemon = start_quiet(&source, "30s");
    Stream::create(&source_daemon.api(), "orders", 3, &["a"]).await;
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup.jsonl");
    Tool::on(&source).run(&["backup", backup.to_str().unwrap()]).await.expect_success();
    let redis = RedisServer::start();
    enlarge_index(&redis);
    let daemon = start_quiet(&redis, "30s");
    let api = daemon.api();
    create_group(&api, "first/groups/a").await;

    Tool::on(&redis).run(&["restore", backup.to_str().unwrap()]).await.expect_success();
    let created = api.post("/coord/v1/streams/orders", &json!({"requestedBy": "test"})).await;
    created.expect_error(ErrorCode::StreamPrefixAlreadyExists);
}

#[tokio::test]
async fn creation_copes_with_a_stale_or_damaged_stream_index() {
    const STREAM_INDEX: &str = "redis-stream:coord:{orders}:index";
    let redis = RedisServer::start();
    let daemon = start_quiet(&redis, "30s");
    let api = daemon.api();
    redis.exec(&["SADD", STREAM_INDEX, "deleted"]);
    Stream::create(&api, "orders", 3, &["a"]).await;
    assert_eq!(redis.query::<Vec<String>>(&["SMEMBERS", STREAM_INDEX]), ["a"]);

    redis.exec(&["SET", STREAM_INDEX, "foreign"]);
    assert_eq!(create_group(&api, "orders/groups/b").await, 3);
    assert_eq!(redis.query::<String>(&["GET", STREAM_INDEX]), "foreign");
}

#[tokio::test]
async fn status_of_a_resize_does_not_load_all_groups_for_each_of_them() {
    let redis = RedisServer::start();
    let daemon = start_quiet(&redis, "30s");
    let stream = Stream::create(&daemon.api(), "orders", 2, &["a", "b", "c", "d", "e", "f", "g", "h"]).await;
    let id = stream.scale(1).await;
    // Only a load of a group sends `PTTL`. Background work loads groups too, and the watermarks rise.
    wait_until("8 statuses take fewer than 8 times 8 loads", async || {
        redis.exec(&["CONFIG", "RESETSTAT"]);
        assert_eq!(stream.migration(&id).await.len(), 8);
        redis.call_count("pttl") <= 16
    })
    .await;
}

#[tokio::test]
async fn seek_does_not_load_the_group_for_each_batch_of_shards() {
    let redis = RedisServer::start();
    let daemon = start_quiet(&redis, "30s");
    let api = daemon.api();
    let mut loads = Vec::new();
    for (stream, shards) in [("few", 2), ("many", 320)] {
        redis.exec(&["CONFIG", "RESETSTAT"]);
        let body = json!({"initialShardCount": shards, "startPosition": "latest", "requestedBy": "test"});
        // The cursors of a new group move before the response.
        api.post(&format!("/coord/v1/streams/{stream}/groups/g"), &body).await.success();
        loads.push(redis.call_count("pttl"));
    }
    // The larger stream has nine more batches. Background work can add a few loads.
    assert!(loads[1] < loads[0] + 5, "{loads:?}");
}

#[tokio::test]
async fn retention_loads_a_group_once_however_many_shards_it_has() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("coordination", "index-refresh-interval", "1h");
    let daemon = daemon.set("lag", "sample-interval", "1m").set("lag", "stall-timeout", "10m").start();
    let api = daemon.api();
    let mut loads = Vec::new();
    for (stream, shards) in [("few", 2), ("many", 600)] {
        Stream::create(&api, stream, shards, &["g"]).await;
        redis.remove_retention();
        let last_shard = format!("{stream}:{}", shards - 1);
        redis.exec(&["XADD", &last_shard, "1-1", "n", "1"]);
        redis.exec(&["XGROUP", "SETID", &last_shard, "g", "$"]);
        redis.exec(&["CONFIG", "RESETSTAT"]);
        let window = json!({"windowMs": 0, "requestedBy": "test", "reason": "test"});
        api.post(&format!("/coord/v1/streams/{stream}/retention"), &window).await.success();
        wait_until("the pass ends", async || redis.query::<u64>(&["XLEN", &last_shard]) == 0).await;
        // Only a load of a group sends this command.
        loads.push(redis.call_count("pttl"));
    }
    assert_eq!(loads[0], loads[1]);
}

#[tokio::test]
async fn top_reads_only_the_groups_that_most_need_attention() {
    let redis = RedisServer::start();
    let daemon = start_quiet(&redis, "30s");
    let api = daemon.api();
    create_groups(&api, 1).await;
    Member::new(&api, &GroupKey::new("s00", "g48").unwrap(), "m").heartbeat().await;
    for (query, expected) in [("top=2", ["g00", "g48"]), ("top=2&prefer=S00/G17", ["g17", "g48"])] {
        let list: GroupList = api.get(&format!("{GROUPS}?{query}")).await.parse();
        assert_eq!(Vec::from_iter(list.groups.iter().map(|group| &group.consumer_group)), expected);
        assert_eq!(list.omitted.unwrap().count, 48);
    }
    let whole: GroupList = api.get(&format!("{GROUPS}?top=50")).await.parse();
    assert_eq!((whole.groups.len(), whole.omitted), (50, None));

    // All groups together have about 60 KB.
    let top = async || drop(api.get(&format!("{GROUPS}?top=2")).await.success());
    // On a slow machine, the first lag samples of 50 new groups can overlap with many requests.
    wait_until("a request costs under 10 KB", async || cost(&redis, async || {}, &top).await < 10_000).await;
    for query in ["top=0", "top=2&limit=2", "prefer=g"] {
        api.get(&format!("{GROUPS}?{query}")).await.expect_error(ErrorCode::InvalidRequest);
    }
}

#[tokio::test]
async fn damaged_group_among_many_degrades_health_and_keeps_its_series() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("coordination", "index-refresh-interval", "200ms");
    let daemon =
        daemon.set("telemetry", "max-metric-groups", "2").set("telemetry", "max-detail-series", "4").start();
    let api = daemon.api();
    create_groups(&api, 1).await;
    let [active, broken] = ["g48", "g49"].map(|name| GroupKey::new("s00", name).unwrap());
    Member::new(&api, &active, "m").heartbeat().await;
    let key = Keys::default().metadata(&broken);
    let aggregate = redis.metadata_field(&broken, "aggregate").await.unwrap();
    redis.exec(&["HSET", &key, "aggregate", "{"]);
    wait_until("health names the group", async || {
        api.get(HEALTH).await.success()["unhealthyGroups"][0]["consumerGroup"] == "g49"
    })
    .await;

    let text = String::from_utf8(api.get("/metrics").await.body).unwrap();
    let lines = |prefix: &str| text.lines().filter(|line| line.starts_with(prefix)).collect::<Vec<_>>();
    let healthy = [
        r#"rsc_group_healthy{group="g49",stream="s00"} 0"#,
        r#"rsc_group_healthy{group="g48",stream="s00"} 1"#,
    ];
    assert_eq!(lines("rsc_group_healthy"), healthy);
    assert_eq!(
        text.lines().filter(|line| line.contains("member=\"") || line.contains("shard=\"")).count(),
        4
    );
    assert_eq!(lines("rsc_metrics_omitted_groups"), ["rsc_metrics_omitted_groups 48"]);
    assert!(api.metric("rsc_metrics_omitted_series").await >= 2.0);

    redis.exec(&["HSET", &key, "aggregate", &aggregate]);
    wait_until("health recovers", async || api.get(HEALTH).await.success()["status"] == "UP").await;
    redis.kill();
    let health = api.get(HEALTH).await.success();
    assert_eq!((&health["status"], &health["groupCount"]), (&json!("DEGRADED"), &json!(null)));
}

mod long {
    use super::*;

    #[tokio::test]
    async fn lists_are_complete_and_health_and_pages_are_cheap() {
        let redis = RedisServer::start();
        let daemon = start_quiet(&redis, "30s");
        let api = daemon.api();
        create_groups(&api, 21).await;
        assert_eq!(api.get(GROUPS).await.parse::<GroupList>().groups.len(), 1_050);
        let listed =
            Cli::for_daemon(&daemon).run(&["groups", "--output", "json"]).await.expect_success().json();
        assert_eq!((listed["groups"].as_array().unwrap().len(), listed.get("next")), (1_050, None));

        // The index alone has 50 KB, and the metadata ten times as much.
        let health = async || assert_eq!(api.get(HEALTH).await.success()["groupCount"], 1_050);
        let page = async || drop(api.get(&format!("{GROUPS}?limit=2&after=s10:g10")).await.success());
        let costs = [cost(&redis, async || {}, health).await, cost(&redis, async || {}, page).await];
        assert!(costs.iter().all(|bytes| *bytes < 25_000), "{costs:?}");
    }
}
