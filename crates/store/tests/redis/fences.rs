//! The fence script raises fences and finds the epoch of a group's oldest unacknowledged message.
//! The scan script lists the keys of the others.

use rsc_group_core::{ScanReply, ScanRequest, ScannedMessage, ShardFence, ShardSet};
use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{Fences, RedisStore, StoreError, StreamAdmin, StreamData, WhenFull};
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
async fn redrive_appends_to_a_full_shard() {
    let (server, store) = setup();
    let shards = ShardSet::from(0..1);
    assert_eq!(store.mark_full("orders", &shards).await.unwrap(), shards);
    for when_full in [WhenFull::Reject, WhenFull::Exceed] {
        let message = vec![(b"a".to_vec(), b"b".to_vec())];
        store.append("orders", 0, ShardLayout::initial(1), &[message], when_full).await.unwrap();
    }
    assert_eq!(server.query::<u64>(&["XLEN", KEY]), 2);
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
    assert_eq!(oldest().await, Some(0), "older than every layout");
    server.exec(&["XREADGROUP", "GROUP", "g", "c", "COUNT", "4", "STREAMS", KEY, ">"]);
    assert_eq!(oldest().await, Some(0), "pending");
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
    store.delete_shard("orders", 0, &["g".to_owned()], &[FENCE.to_owned()], Timestamp::MAX).await.unwrap();
    assert_eq!(raise(&store, 20).await, ShardFence::default());
    assert!(!server.exists(FENCE));
}

#[tokio::test]
async fn rejects_damaged_fence() {
    let (server, store) = setup();
    raise(&store, 10).await;
    server.exec(&["HSET", FENCE, "maxShardCount", "4000000000"]);
    let error = try_raise(&store, 10, 2).await.unwrap_err().to_string();
    assert!(error.contains("orders:fence:{orders:0} holds a damaged value, not a valid fence"), "{error}");
}

fn id(milliseconds: u64) -> EntryId {
    EntryId { milliseconds, sequence: 0 }
}

async fn scan(store: &RedisStore, request: ScanRequest) -> ScanReply {
    store.scan(&GroupKey::new("orders", "g").unwrap(), 0, &request).await.unwrap()
}

fn ids(page: &ScanReply) -> Vec<u64> {
    page.messages.iter().map(|message| message.id.milliseconds).collect()
}

fn deliver(server: &RedisServer, count: u32) {
    server.exec(&["XREADGROUP", "GROUP", "g", "c", "COUNT", &count.to_string(), "STREAMS", KEY, ">"]);
}

/// Returns whether `action` makes Redis read any message.
async fn reads_messages(server: &RedisServer, action: impl Future<Output = ()>) -> bool {
    server.exec(&["CONFIG", "RESETSTAT"]);
    action.await;
    server.query::<String>(&["INFO", "commandstats"]).contains("range:")
}

#[tokio::test]
async fn reads_a_large_oldest_message_once_per_position() {
    let (server, store) = setup();
    let payload = "x".repeat(4 << 20);
    server.exec(&["XADD", KEY, "1-0", "rsc-epoch", "10", "rsc-key", "a", "payload", &payload]);
    server.exec(&["XADD", KEY, "2-0", "rsc-epoch", "20", "rsc-key", "b", "payload", &payload]);
    let expect = async |epoch, key: &[u8]| {
        let fence = raise(&store, 30).await;
        assert_eq!((fence.oldest_epoch, fence.oldest_key_hash), (Some(epoch), Some(key_hash(key))));
    };
    expect(10, b"a").await;
    assert!(!reads_messages(&server, expect(10, b"a")).await, "undelivered");
    deliver(&server, 2);
    expect(10, b"a").await;
    assert!(!reads_messages(&server, expect(10, b"a")).await, "pending");
    server.exec(&["XACK", KEY, "g", "1-0"]);
    assert!(reads_messages(&server, expect(20, b"b")).await);
    server.exec(&["XGROUP", "SETID", KEY, "g", "0"]);
    deliver(&server, 1);
    expect(10, b"a").await;
}

#[tokio::test]
async fn scan_lists_pending_and_undelivered_messages_in_pages() {
    let (server, store) = setup();
    for index in 1..=5 {
        server.exec(&[
            "XADD",
            KEY,
            &format!("{index}-0"),
            "rsc-key",
            "old",
            "rsc-key",
            "a",
            "rsc-epoch",
            "7",
        ]);
    }
    server.exec(&["XADD", KEY, "6-0", "rsc-epoch", "not a number"]);
    deliver(&server, 4);
    server.exec(&["XACK", KEY, "g", "1-0"]);
    server.exec(&["XDEL", KEY, "3-0"]);
    server.exec(&["CONFIG", "SET", "maxmemory", "1"]);

    let page = scan(&store, ScanRequest::Pending { after: EntryId::MIN, limit: 2 }).await;
    assert_eq!(page.messages, [ScannedMessage { id: id(2), stamp: Some(7), key_hash: Some(key_hash(b"a")) }]);
    assert_eq!(page.resume_after, Some(id(3)), "the entry of a deleted message counts for the limit");
    let page = scan(&store, ScanRequest::Pending { after: id(3), limit: 2 }).await;
    assert_eq!((ids(&page), page.resume_after, page.last_delivered), (vec![4], None, id(4)));
    let page = scan(&store, ScanRequest::Messages { after: id(4), limit: 9 }).await;
    assert_eq!((ids(&page), page.resume_after), (vec![5, 6], None));
    assert_eq!(page.messages[1], ScannedMessage { id: id(6), stamp: None, key_hash: None });
    assert!(scan(&store, ScanRequest::Messages { after: EntryId::MAX, limit: 9 }).await.messages.is_empty());

    server.exec(&["CONFIG", "SET", "maxmemory", "0"]);
    server.exec(&["XGROUP", "DESTROY", KEY, "g"]);
    assert_eq!(scan(&store, ScanRequest::Pending { after: id(0), limit: 9 }).await, ScanReply::default());
    server.exec(&["DEL", KEY]);
    assert_eq!(scan(&store, ScanRequest::Messages { after: id(0), limit: 9 }).await, ScanReply::default());
}

#[tokio::test]
async fn scan_lists_exactly_the_pending_messages_around_a_gap() {
    let (server, store) = setup();
    for number in 1..=40 {
        server.exec(&["XADD", KEY, &id(number).to_string(), "rsc-key", "a"]);
    }
    deliver(&server, 35);
    server.exec(&["XDEL", KEY, "12-0", "35-0"]);
    server.exec(&["XACK", KEY, "g", "22-0", "23-0"]);
    // The start moves the gaps through every position of a read.
    for after in 0..35 {
        let page = scan(&store, ScanRequest::Pending { after: id(after), limit: 500 }).await;
        let expected: Vec<u64> = (after + 1..35).filter(|number| ![12, 22, 23].contains(number)).collect();
        assert_eq!((ids(&page), page.resume_after), (expected, None));
    }
}

#[tokio::test]
async fn scan_ends_a_page_after_a_large_message() {
    let (server, store) = setup();
    server.exec(&["XADD", KEY, "1-0", "payload", &"x".repeat(2 << 20), "rsc-key", "a"]);
    server.exec(&["XADD", KEY, "2-0", "rsc-key", "a"]);
    let page = scan(&store, ScanRequest::Messages { after: EntryId::MIN, limit: 500 }).await;
    assert_eq!((ids(&page), page.resume_after), (vec![1], Some(id(1))));
}

#[tokio::test]
async fn scan_finds_acknowledged_messages_without_reading_them() {
    let (server, store) = setup();
    // The IDs differ in length, and the last two are equal as floating-point numbers.
    let all = [9, 10, 11, u64::MAX - 1, u64::MAX].map(id);
    for message in all {
        server.exec(&["XADD", KEY, &message.to_string(), "n", ""]);
    }
    deliver(&server, 4);
    server.exec(&["XACK", KEY, "g", "9-0", "11-0", &all[3].to_string()]);
    let check = async {
        let reply = scan(&store, ScanRequest::Acknowledged(all.to_vec())).await;
        assert_eq!(reply.acknowledged, [all[0], all[2], all[3]].into());
    };
    assert!(!reads_messages(&server, check).await);
}
