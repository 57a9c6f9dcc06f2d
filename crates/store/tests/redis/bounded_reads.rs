//! The size of Redis's replies to the coordinator is bounded, whatever an application has written.

use std::collections::BTreeSet;

use rsc_group_core::{ScanRequest, ShardFence, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::ShardLayout;
use rsc_store::{
    Fences, PendingMessages, RedisStore, SampleOptions, StoreError, StreamAdmin, StreamData, StreamReads,
    TrimScope, WhenFull,
};
use rsc_testkit::RedisServer;

use crate::support::stores::store;

const FENCE: &str = "orders:fence:{orders:0}";
const MAILBOX: &str = "orders:{orders:0}:g:mailbox";
const LAYOUT: ShardLayout = ShardLayout { epoch: 10, shard_count: 1, previous_shard_count: 1 };
/// Defines `junk` for a script. It is several times [`MAX_SENT_BYTES`].
const JUNK: &str = "local junk = string.rep('7', 2 * 1048576)";
const MAX_SENT_BYTES: u64 = 512 << 10;

fn setup(script: &str) -> (RedisServer, RedisStore) {
    let server = RedisServer::start();
    server.exec(&["XGROUP", "CREATE", "orders:0", "g", "0", "MKSTREAM"]);
    server.exec(&["EVAL", &format!("{JUNK} {script}"), "3", "orders:0", FENCE, MAILBOX]);
    let store = store(server.url());
    (server, store)
}

fn assert_little_was_sent(server: &RedisServer) {
    let stats: String = server.query(&["INFO", "stats"]);
    let sent = stats.lines().find_map(|line| line.strip_prefix("total_net_output_bytes:")).unwrap();
    assert!(sent.parse::<u64>().unwrap() < MAX_SENT_BYTES, "{sent} bytes");
}

async fn raise(store: &RedisStore) -> Result<ShardFence, StoreError> {
    let mut fences = store.fences("orders", &ShardSet::from(0..1), Some(LAYOUT), Some("g")).await?;
    Ok(fences.remove(&0).unwrap())
}

async fn probe_permissions(store: &RedisStore) {
    assert!(store.missing_shard_permissions(&BTreeSet::from(["orders"])).await.unwrap().is_empty());
}

#[tokio::test]
async fn leaves_junk_in_a_fence_and_a_shard_in_redis() {
    // The size of a fence with many fields is estimated from a sample. With both kinds of junk in one
    // fence, a sample that includes a large field would make it count as damaged.
    let many_fields =
        "for i = 1, 20000 do redis.call('HSET', KEYS[2], 'owner:' .. i, string.rep('x', 40)) end";
    let large_fields = "redis.call('HSET', KEYS[2], '', junk, junk, '', 'after:1', junk) \
         redis.call('HSET', KEYS[3], 'report', junk, 'keys:0', junk, 'requests', junk)";
    for fill_fence in [many_fields, large_fields] {
        assert_junk_stays_in_redis(fill_fence).await;
    }
}

async fn assert_junk_stays_in_redis(fill_fence: &str) {
    let (server, store) = setup(&format!(
        "{fill_fence} \
         redis.call('XADD', KEYS[1], '0-1', 'rsc-key', junk, 'rsc-epoch', junk) \
         redis.call('XCLAIM', KEYS[1], 'g', junk, 0, '0-1', 'FORCE', 'JUSTID')"
    ));
    let group = GroupKey::new("orders", "g").unwrap();
    let hash = Some(key_hash(&vec![b'7'; 2 << 20]));
    let fence = raise(&store).await.unwrap();
    assert_eq!((fence.layout, fence.oldest_key_hash), (Some(LAYOUT), hash));
    let request = ScanRequest::Messages { after: EntryId::MIN, limit: 9 };
    assert_eq!(store.scan(&group, 0, &request).await.unwrap().messages[0].key_hash, hash);
    assert_eq!(store.pending(&group, 0, &[]).await.unwrap().count, 1);
    store.blocked(&group, 0).await.unwrap();
    // The hash of the empty key is 0.
    store.key_view(&group, 0, b"").await.unwrap();
    let shards = ShardSet::from(0..1);
    store.shard_views("orders", "g", &shards, &shards).await.unwrap();
    assert_eq!(
        store.shard_counters("orders", &shards, Default::default()).await.unwrap()[&0].groups["g"].pending,
        1
    );
    probe_permissions(&store).await;
    assert_little_was_sent(&server);
}

#[tokio::test]
async fn rejects_a_fence_beyond_its_limits() {
    for script in [
        "redis.call('HSET', KEYS[2], 'epoch', 11, 'shardCount', junk)",
        "for i = 1, 10001 do redis.call('HSET', KEYS[2], 'after:' .. i, '1-1') end",
        "for i = 1, 17 do redis.call('HSET', KEYS[2], i, junk) end",
    ] {
        let (server, store) = setup(script);
        let error = raise(&store).await.unwrap_err().to_string();
        assert!(error.contains("not a valid fence"), "{script}: {error}");
        store.append("orders", 0, LAYOUT, &[], WhenFull::Reject).await.unwrap();
        assert_little_was_sent(&server);
    }
}

#[tokio::test]
async fn rejects_an_oversized_list_of_consumer_groups() {
    let (server, store) =
        setup("redis.call('XGROUP', 'CREATE', KEYS[1], junk, 0) redis.call('XADD', KEYS[1], '1-1', 'n', 1)");
    server.exec(&["XGROUP", "CREATE", "orders:1", "g", "0", "MKSTREAM"]);
    let shards = ShardSet::from(0..2);
    let scope = TrimScope { prefix: "orders".to_owned(), ..TrimScope::default() };
    for error in [
        store.sample_shard("orders", 0, &[], SampleOptions::default()).await.unwrap_err(),
        store.shard_views("orders", "g", &shards, &shards).await.unwrap_err(),
        store.check_drained("orders", &shards, &[]).await.unwrap_err(),
        store.trim(&scope, 1, None).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("too many consumer groups"), "{error}");
    }
    assert_eq!(
        Vec::from_iter(
            store.shard_counters("orders", &shards, Default::default()).await.unwrap().into_keys()
        ),
        [1]
    );
    probe_permissions(&store).await;
    assert_little_was_sent(&server);
}
