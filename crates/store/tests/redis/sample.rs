//! Lag samples, on servers with and without the `lag` of `XINFO GROUPS`.

use crate::support::stores::store;
use rsc_group_core::ShardSet;
use rsc_store::{
    CounterScope, DrainStatus, GroupSample, ShardSample, ShardView, StreamAdmin, StreamReads, StreamSample,
};
use rsc_testkit::RedisServer;

fn run(server: &RedisServer, command: &str) {
    server.exec(&command.split(' ').collect::<Vec<_>>());
}

/// Adds `count` messages from time `from`, with `per_ms` of them in every `step`th millisecond.
fn add(server: &RedisServer, count: u32, from: u32, step: u32, per_ms: u32) {
    let script = format!(
        "for i = 0, {count} - 1 do
           redis.call('XADD', KEYS[1], ({from} + math.floor(i / {per_ms}) * {step}) .. '-' .. i % {per_ms}, 'a', 'b')
         end"
    );
    server.exec(&["EVAL", &script, "1", "orders:0"]);
}

fn start() -> RedisServer {
    let server = RedisServer::start();
    run(&server, "XGROUP CREATE orders:0 billing 0 MKSTREAM");
    server
}

async fn stream(server: &RedisServer, groups: &[String]) -> StreamSample {
    match store(server.url()).sample_shard("orders", 0, groups, Default::default()).await.unwrap() {
        ShardSample::Stream(stream) => stream,
        other => panic!("{other:?}"),
    }
}

async fn billing(server: &RedisServer) -> GroupSample {
    stream(server, &["billing".to_owned()]).await.groups["billing"]
}

#[tokio::test]
async fn counts_exactly_near_either_end_despite_deletions() {
    let server = start();
    let lag = async || {
        let sample = billing(&server).await;
        (sample.unread, sample.unread_is_at_least)
    };
    assert_eq!(lag().await, (0, false));
    add(&server, 14_090, 1, 1, 1);
    assert_eq!(lag().await, (14_090, false));
    run(&server, "XREADGROUP GROUP billing a COUNT 10 STREAMS orders:0 >");
    run(&server, "XDEL orders:0 1-0 2-0 500-0 14090-0");
    assert_eq!(lag().await, (14_078, false));
    let sample = billing(&server).await;
    let ids = [sample.oldest_pending_id, sample.next_id].map(|id| id.unwrap().to_string());
    assert_eq!(
        (sample.pending, ids),
        (10, ["3-0", "11-0"].map(String::from)),
        "deleted messages have no age"
    );
    run(&server, "XREADGROUP GROUP billing a COUNT 14000 NOACK STREAMS orders:0 >");
    assert_eq!(lag().await, (78, false));
    run(&server, "XGROUP SETID orders:0 billing 18446744073709551615-18446744073709551615");
    assert_eq!(lag().await, (0, false));
}

#[tokio::test]
async fn gives_a_lower_bound_of_a_long_backlog_at_bounded_cost() {
    let server = start();
    add(&server, 20_000, 1, 7, 1);
    run(&server, "XREADGROUP GROUP billing a COUNT 5000 NOACK STREAMS orders:0 >");
    let found = stream(&server, &[]).await;
    let sample = found.groups["billing"];
    let expected =
        if found.counter_scope == CounterScope::Persistent { (15_000, false) } else { (1_000, true) };
    assert_eq!((sample.unread, sample.unread_is_at_least), expected);
    // After this, no version of Redis knows the lag.
    run(&server, "XADD orders:0 99000000-0 a b");
    run(&server, "XDEL orders:0 99000000-0");
    let found = stream(&server, &[]).await;
    let sample = found.groups["billing"];
    assert_eq!((sample.unread, sample.unread_is_at_least), (1_000, true));
    assert!(found.cost <= 130, "cost {}", found.cost);

    run(&server, "XREADGROUP GROUP billing a COUNT 14001 NOACK STREAMS orders:0 >");
    let sample = billing(&server).await;
    assert_eq!((sample.unread, sample.unread_is_at_least), (999, false));
}

#[tokio::test]
async fn splits_many_groups_over_several_calls() {
    let server = start();
    add(&server, 150, 1, 1, 1);
    let names: Vec<String> = (0..60).map(|number| format!("g{number}")).collect();
    names.iter().for_each(|name| run(&server, &format!("XGROUP CREATE orders:0 {name} 60-0")));
    let sample = stream(&server, &[names.clone(), vec!["absent".to_owned()]].concat()).await;
    assert_eq!(sample.groups.len(), 60);
    assert!(sample.groups.values().all(|group| group.unread == 90), "{sample:?}");
    assert!(server.call_count("xinfo") + server.call_count("xinfo|groups") >= 3);
    assert_eq!(stream(&server, &[]).await.groups.len(), 61);
}

/// Adds a message of 64 MiB with the ID `id`.
fn add_large(server: &RedisServer, id: u32) {
    server.exec(&["XADD", "orders:0", &format!("{id}-0"), "a", &"x".repeat(64 << 20)]);
}

/// Returns the time that Redis has spent in the commands that copy messages, in microseconds.
fn copy_time(server: &RedisServer) -> u64 {
    let stats = server.info("commandstats").unwrap();
    let time = |name: &str| {
        let (_, rest) = stats.get(&format!("cmdstat_{name}"))?.split_once("usec=")?;
        rest.split(',').next()?.parse::<u64>().ok()
    };
    ["xrange", "xrevrange", "xinfo|stream", "xinfo"].into_iter().filter_map(time).sum()
}

/// Copying 64 MiB takes longer than this on any machine, and a few small reads take far less.
const COPY_MICROSECONDS: u64 = 5_000;

#[tokio::test]
async fn never_reads_a_large_message_that_the_counters_cover() {
    let server = start();
    add_large(&server, 1);
    add(&server, 3, 2, 1, 1);
    add_large(&server, 5);
    let check = async |command: &str, expected: (u64, u64)| {
        run(&server, command);
        run(&server, "CONFIG RESETSTAT");
        let sample = billing(&server).await;
        assert_eq!((sample.unread, sample.pending), expected, "{command}");
        assert!(!sample.unread_is_at_least && copy_time(&server) < COPY_MICROSECONDS, "{command}");
    };
    check("PING", (5, 0)).await;
    check("XREADGROUP GROUP billing a STREAMS orders:0 >", (0, 5)).await;
    check("XACK orders:0 billing 1-0 2-0 3-0 4-0 5-0", (0, 0)).await;
}

#[tokio::test]
async fn reads_a_large_message_only_once_until_it_is_deleted() {
    let server = start();
    // So many small messages hide the large ones, and the deletion invalidates the counters.
    add_large(&server, 1);
    add(&server, 20_000, 2, 1, 1);
    add_large(&server, 30_000);
    run(&server, "XDEL orders:0 20001-0");
    run(&server, "XGROUP SETID orders:0 billing 19999-0");
    run(&server, "XCLAIM orders:0 billing a 0 1-0 FORCE JUSTID");
    let store = store(server.url());
    let shards = ShardSet::from([0]);
    let measure = async || {
        let sample = store.sample_shard("orders", 0, &[], Default::default()).await.unwrap();
        let ShardSample::Stream(sample) = sample else { panic!("{sample:?}") };
        let view = store.shard_views("orders", "billing", &shards, &shards).await.unwrap().remove(&0);
        let Some(ShardView::Stream(view)) = view else { panic!("{view:?}") };
        let unread = sample.groups["billing"].unread;
        assert_eq!(view.groups[0].undelivered.unwrap().count, unread);
        let drain = store.check_drained("orders", &shards, &[]).await.unwrap().remove(&0).unwrap();
        (unread, matches!(drain, DrainStatus::Empty { .. }))
    };
    assert_eq!(measure().await, (2, false));
    run(&server, "CONFIG RESETSTAT");
    assert_eq!(measure().await, (2, false));
    assert!(copy_time(&server) < COPY_MICROSECONDS, "{} µs", copy_time(&server));
    run(&server, "XDEL orders:0 1-0 20000-0 30000-0");
    assert_eq!(measure().await, (0, true));
}

#[tokio::test]
async fn a_cached_large_message_does_not_make_a_deleted_one_the_oldest() {
    let server = start();
    server.exec(&["XADD", "orders:0", "1-0", "a", &"x".repeat(2 << 20)]);
    add(&server, 2, 2, 1, 1);
    run(&server, "XREADGROUP GROUP billing a STREAMS orders:0 >");
    run(&server, "XACK orders:0 billing 1-0 3-0");
    run(&server, "XDEL orders:0 2-0");
    let store = store(server.url());
    for is_cached in [false, true] {
        let sample = store.sample_shard("orders", 0, &[], Default::default()).await.unwrap();
        let ShardSample::Stream(sample) = sample else { panic!("{sample:?}") };
        assert_eq!(sample.has_large_messages, is_cached);
        assert_eq!(sample.groups["billing"].oldest_pending_id, None);
    }
}

#[tokio::test]
async fn reads_the_counters_of_many_shards_in_few_scripts_and_omits_unreadable_ones() {
    let server = start();
    run(&server, "SET orders:1 text");
    run(&server, "XADD orders:2 * a b");
    run(&server, "XADD orders:19 * a b");
    run(&server, "XADD orders:19 * a b");
    let counters = store(server.url())
        .shard_counters("orders", &ShardSet::from(0..20), Default::default())
        .await
        .unwrap();
    let lengths: Vec<_> = counters.iter().map(|(shard, counters)| (*shard, counters.length)).collect();
    assert_eq!(lengths, [(0, 0), (2, 1), (19, 2)]);
    assert_eq!(server.call_count("eval"), 1);
}
