//! The fence script raises fences and finds the epoch of a group's oldest unacknowledged message.

use rsc_core::{ShardFence, ShardSet};
use rsc_protocol::Timestamp;
use rsc_protocol::ordering::ShardLayout;
use rsc_store::{Fences, RedisStore, StoreError, StreamAdmin};
use rsc_testkit::RedisServer;

use crate::support::stores::store;

const KEY: &str = "orders:0";
const FENCE: &str = "orders:fence:{orders:0}";

fn setup() -> (RedisServer, RedisStore) {
    let server = RedisServer::start();
    server.exec(&["XGROUP", "CREATE", KEY, "g", "0", "MKSTREAM"]);
    let store = store(server.url());
    (server, store)
}

async fn try_raise(store: &RedisStore, epoch: u64, shard_count: u32) -> Result<ShardFence, StoreError> {
    let layout = ShardLayout { epoch, shard_count, previous_shard_count: 1 };
    let mut fences = store.fences("orders", &ShardSet::from(0..1), Some(layout), Some("g")).await?;
    Ok(fences.remove(&0).unwrap())
}

async fn raise(store: &RedisStore, epoch: u64) -> ShardFence {
    try_raise(store, epoch, 2).await.unwrap()
}

#[tokio::test]
async fn only_moves_up_even_at_maxmemory() {
    let (server, store) = setup();
    try_raise(&store, 9, 8).await.unwrap();
    server.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(raise(&store, 10).await.epoch(), 10);
    let fence = try_raise(&store, 9, 8).await.unwrap();
    assert_eq!(fence.layout, Some(ShardLayout { epoch: 10, shard_count: 2, previous_shard_count: 1 }));
    assert_eq!((fence.max_shard_count, fence.finished_before()), (8, Some(10)));
}

#[tokio::test]
async fn finds_the_epoch_of_the_oldest_unacknowledged_message() {
    let (server, store) = setup();
    server.exec(&["XADD", KEY, "1-0", "unstamped", ""]);
    raise(&store, 10).await;
    server.exec(&["XADD", KEY, "2-0", "unstamped", ""]);
    server.exec(&["XADD", KEY, "3-0", "rsc-epoch", "99"]);
    // A producer raised the fence before the coordinator did.
    server.exec(&["XADD", KEY, "4-0", "rsc-epoch", "20"]);
    server.exec(&["XADD", KEY, "5-0", "rsc-epoch", "20"]);
    raise(&store, 20).await;
    let oldest = async || raise(&store, 30).await.oldest_epoch;
    assert_eq!(oldest().await, Some(1), "older than every layout");
    server.exec(&["XREADGROUP", "GROUP", "g", "c", "COUNT", "4", "STREAMS", KEY, ">"]);
    assert_eq!(oldest().await, Some(1), "pending");
    server.exec(&["XDEL", KEY, "1-0"]);
    assert_eq!(oldest().await, Some(10), "by position, after a deleted message");
    server.exec(&["XACK", KEY, "g", "2-0"]);
    assert_eq!(oldest().await, Some(10), "the stamp is above the fence");
    server.exec(&["XACK", KEY, "g", "3-0", "4-0"]);
    assert_eq!(oldest().await, Some(20), "undelivered");
    server.exec(&["XGROUP", "SETID", KEY, "g", "$"]);
    assert_eq!(oldest().await, None);
    server.exec(&["XGROUP", "DESTROY", KEY, "g"]);
    assert_eq!(oldest().await, Some(10), "a missing group starts at the first message");
}

/// The consumer waits with the first message, and would never reach the second.
#[tokio::test]
async fn ignores_unstamped_message_behind_a_pending_one() {
    let (server, store) = setup();
    raise(&store, 10).await;
    server.exec(&["XADD", KEY, "1-0", "rsc-epoch", "20"]);
    server.exec(&["XADD", KEY, "2-0", "unstamped", ""]);
    server.exec(&["XREADGROUP", "GROUP", "g", "c", "COUNT", "1", "STREAMS", KEY, ">"]);
    assert_eq!(raise(&store, 20).await.oldest_epoch, Some(20));
}

#[tokio::test]
async fn drops_the_boundaries_of_epochs_without_messages() {
    let (server, store) = setup();
    for epoch in [9, 10, 11] {
        raise(&store, epoch).await;
        server.exec(&["XADD", KEY, &format!("{epoch}-0"), "n", ""]);
    }
    server.exec(&["XTRIM", KEY, "MAXLEN", "2"]);
    assert_eq!(raise(&store, 12).await.boundaries.into_keys().collect::<Vec<_>>(), [10, 11, 12]);
}

#[tokio::test]
async fn exists_only_with_its_shard() {
    let (server, store) = setup();
    raise(&store, 10).await;
    store.delete_shard("orders", 0, &["g".to_owned()], Timestamp::MAX).await.unwrap();
    assert_eq!(raise(&store, 20).await, ShardFence::default());
    assert!(!server.exists(FENCE));
}

#[tokio::test]
async fn rejects_damaged_fence() {
    let (server, store) = setup();
    raise(&store, 10).await;
    server.exec(&["HSET", FENCE, "maxShardCount", "4000000000"]);
    let error = try_raise(&store, 10, 2).await.unwrap_err().to_string();
    assert!(error.contains("orders:fence:{orders:0} is not a valid fence"), "{error}");
}
