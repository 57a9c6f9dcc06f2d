//! The retention scripts remove exactly the old, acknowledged messages.

use rsc_protocol::Timestamp;
use rsc_protocol::keys::mailbox_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::streams::RetentionHoldReason;
use rsc_store::{RedisStore, StreamData, StreamReads, Trim, TrimScope};
use rsc_testkit::RedisServer;

use crate::support::stores::store;

const KEY: &str = "orders:0";
const FENCE: &str = "orders:fence:{orders:0}";

/// Starts a server whose shard has the messages `1-1` to `1-{count}`.
fn shard(count: u32) -> (RedisServer, RedisStore) {
    let server = RedisServer::start();
    let script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], '1-' .. i, 'n', i) end";
    server.exec(&["EVAL", script, "1", KEY, &count.to_string()]);
    let store = store(server.url());
    (server, store)
}

fn scope(window_ms: u64) -> TrimScope {
    TrimScope { prefix: "orders".to_owned(), window_ms, ..TrimScope::default() }
}

fn ids(text: &str) -> Vec<EntryId> {
    text.split(' ').map(|id| id.parse().unwrap()).collect()
}

async fn trim(store: &RedisStore, window_ms: u64, required: &[&str]) -> (u64, String) {
    let required: Vec<String> = required.iter().map(|name| (*name).to_owned()).collect();
    let scope = TrimScope { required, ..scope(window_ms) };
    let counted = store.trim(&scope, u64::MAX, None).await.unwrap();
    let trimmed = store.trim(&scope, u64::MAX, Some(Timestamp::MAX)).await.unwrap();
    assert_eq!(counted.count, trimmed.count);
    let holder =
        trimmed.holder.map(|held| format!("{} {:?} {}", held.consumer_group, held.reason, held.oldest_id));
    (trimmed.count, holder.unwrap_or_default())
}

#[tokio::test]
async fn keeps_what_any_group_needs() {
    let (server, store) = shard(300);
    assert_eq!(trim(&store, 0, &[]).await, (0, String::new()), "no group has read anything");
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "$"]);
    assert_eq!(trim(&store, 0, &["billing", "new"]).await, (0, "new GroupMissing 1-1".into()));
    server.exec(&["XGROUP", "CREATE", KEY, "foreign", "1-9"]);
    assert_eq!(trim(&store, 0, &["billing"]).await, (9, "foreign Undelivered 1-10".into()));
    server.exec(&["XGROUP", "SETID", KEY, "foreign", "1-149"]);
    server.exec(&["XREADGROUP", "GROUP", "foreign", "c", "COUNT", "3", "STREAMS", KEY, ">"]);
    server.exec(&["XACK", KEY, "foreign", "1-150", "1-152"]);
    server.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(trim(&store, 0, &["billing"]).await, (141, "foreign Pending 1-151".into()));
    assert_eq!(trim(&store, 0, &["billing", "foreign"]).await, (0, "foreign Undelivered 1-153".into()));
    server.exec(&["XDEL", KEY, "1-151"]);
    assert_eq!(trim(&store, 0, &["billing"]).await, (1, "foreign Undelivered 1-153".into()));
    server.exec(&["XREADGROUP", "GROUP", "foreign", "c", "NOACK", "STREAMS", KEY, ">"]);
    assert_eq!(trim(&store, 0, &["billing"]).await, (148, String::new()));
    assert_eq!((server.query::<u64>(&["XLEN", KEY]), server.exists(KEY)), (0, true));
}

#[tokio::test]
async fn deletes_behind_a_pending_message_only_what_no_group_needs_by_then() {
    let (server, store) = shard(9);
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "1-8"]);
    server.exec(&["XGROUP", "CREATE", KEY, "mail", "1-7"]);
    server.exec(&["XCLAIM", KEY, "billing", "c", "0", "1-1", "FORCE"]);
    server.exec(&["XCLAIM", KEY, "mail", "c", "0", "1-3", "FORCE"]);
    let page = store.list_delivered(&scope(0), EntryId::MIN).await.unwrap();
    let pending = Vec::from_iter(page.messages.iter().map(|message| message.pending_entries > 0));
    assert_eq!((pending, page.more), (vec![true, false, true, false, false, false], false));
    assert_eq!(store.still_pending(&scope(0), &ids("1-2 1-3")).await.unwrap(), ids("1-3"));

    let delete = async |scope: &TrimScope, text: &str, not_after| {
        store.delete_acknowledged(scope, &ids(text), not_after).await.unwrap()
    };
    let with_new_group = TrimScope { required: vec!["new".to_owned()], ..scope(0) };
    let older = TrimScope { before_ms: Some(1), ..scope(0) };
    for (scope, text) in
        [(&scope(0), "1-2 1-3"), (&scope(0), "1-2 1-7"), (&with_new_group, "1-2"), (&older, "1-2")]
    {
        assert_eq!(delete(scope, text, Timestamp::MAX).await, None, "{text}");
    }
    assert_eq!(delete(&scope(0), "1-2", Timestamp::MIN).await, None);
    server.exec(&["XGROUP", "SETID", KEY, "mail", "1-4"]);
    assert_eq!(delete(&scope(0), "1-2 1-5", Timestamp::MAX).await, None, "a seek has moved back");
    assert_eq!(server.query::<u64>(&["XLEN", KEY]), 9);

    server.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    let with_last = TrimScope { includes_last_delivered: true, ..scope(0) };
    assert_eq!(delete(&with_last, "1-2 1-4", Timestamp::MAX).await, Some(2));
    assert_eq!(server.query::<u64>(&["HGET", FENCE, "completeFrom"]), 2);
}

#[tokio::test]
async fn deleting_leaves_the_lag_that_redis_counts() {
    let (server, store) = shard(3_000);
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "0"]);
    let read = || {
        server.exec(&["XREADGROUP", "GROUP", "billing", "c", "COUNT", "600", "NOACK", "STREAMS", KEY, ">"])
    };
    let lag = async || {
        let counters = store.shard_counters("orders", &[0].into(), Default::default()).await.unwrap();
        counters[&0].groups["billing"].unread
    };
    read();
    server.exec(&["XCLAIM", KEY, "billing", "c", "0", "1-1", "FORCE"]);
    let before = lag().await;
    let mut position = ids("1-1")[0];
    for has_more in [true, false] {
        let page = store.list_delivered(&scope(0), position).await.unwrap();
        assert_eq!(page.more, has_more);
        let listed = Vec::from_iter(page.messages.iter().map(|message| message.id));
        store.delete_acknowledged(&scope(0), &listed, Timestamp::MAX).await.unwrap().unwrap();
        position = *listed.last().unwrap();
    }
    assert_eq!((server.query::<u64>(&["XLEN", KEY]), lag().await), (2_402, before));
    read();
    assert_eq!(lag().await, before.map(|lag| lag - 600));
}

#[tokio::test]
async fn trims_a_number_of_acknowledged_messages() {
    let (server, store) = shard(1_000);
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "1-500"]);
    for (requested, expected) in [(1, 1), (99, 99), (250, 250), (900, 150)] {
        assert!(store.acknowledged_range(KEY).await.unwrap().is_some());
        let trim = store.trim(&scope(0), requested, Some(Timestamp::MAX)).await.unwrap();
        assert_eq!(trim.count, expected);
    }
    assert_eq!(store.acknowledged_range(KEY).await.unwrap(), None);
}

/// The IDs share one node and are far apart, which breaks an exact `MINID` on Redis 6.2.6.
#[tokio::test]
async fn keeps_the_replay_window() {
    let (server, store) = shard(0);
    let now = store.time_and_length(KEY).await.unwrap().0.as_millis();
    const DAY: i64 = 86_400_000;
    for age in [90, 60, 30, 0, -40] {
        server.exec(&["XADD", KEY, &format!("{}-0", now - age * DAY), "n", "1"]);
    }
    server.exec(&["XADD", KEY, &format!("{0}-{0}", u64::MAX), "n", "1"]);
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "$"]);
    for (days, expected) in [(30_000, 0), (45, 2), (1, 1)] {
        assert_eq!(trim(&store, days * DAY.unsigned_abs(), &[]).await, (expected, String::new()), "{days}");
    }
}

#[tokio::test]
async fn limits_its_work_and_obeys_the_deadline() {
    let (server, store) = shard(15_000);
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "1-14999"]);
    let late = store.trim(&scope(0), u64::MAX, Some(Timestamp::MIN)).await.unwrap();
    assert_eq!(late, Trim { more: true, ..Trim::default() });
    assert!(!store.destroy_group("orders", 0, "billing", Timestamp::MIN).await.unwrap());
    assert!(!store.delete_stream_key(KEY, &[], Timestamp::MIN).await.unwrap());
    for expected in [(10_100, true), (4_899, false)] {
        let trimmed = store.trim(&scope(0), u64::MAX, Some(Timestamp::MAX)).await.unwrap();
        assert_eq!((trimmed.count, trimmed.more), expected);
    }
}

/// A script that receives a large payload blocks Redis while it copies and hashes it.
#[tokio::test]
async fn does_not_copy_a_large_message_at_rest() {
    const SIZE: u64 = 4 << 20;
    let (server, store) = shard(0);
    let append = "redis.call('XADD', KEYS[1], ARGV[1], 'n', string.rep('x', ARGV[2]))";
    for id in ["1-1", "*"] {
        server.exec(&["EVAL", append, "1", KEY, id, &SIZE.to_string()]);
    }
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "0"]);
    let pass = async || store.trim(&scope(3_600_000), u64::MAX, Some(Timestamp::MAX)).await.unwrap();
    pass().await;
    // The commands of a script appear in the slow log, so that their replies can be measured.
    server.exec(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    let pass_without_payloads = async || {
        server.exec(&["SLOWLOG", "RESET"]);
        let trim = pass().await;
        store.list_delivered(&scope(3_600_000), EntryId::MIN).await.unwrap();
        store.time_and_length(KEY).await.unwrap();
        let log: Vec<Vec<redis::Value>> = server.query(&["SLOWLOG", "GET", "100"]);
        let commands = log.into_iter().map(|entry| redis::from_redis_value(entry[3].clone()).unwrap());
        let is_read = |command: &Vec<String>| ["XINFO", "XRANGE", "XREVRANGE"].contains(&command[0].as_str());
        let reads: Vec<Vec<String>> = commands.filter(is_read).collect();
        assert!(!reads.is_empty());
        for command in reads {
            let reply: redis::Value = server.query(&Vec::from_iter(command.iter().map(String::as_str)));
            assert!(format!("{reply:?}").len() < 10_000, "{command:?}");
        }
        (trim.count, trim.holder.map(|holder| holder.reason))
    };

    assert_eq!(pass_without_payloads().await, (0, Some(RetentionHoldReason::Undelivered)));
    server.exec(&["XREADGROUP", "GROUP", "billing", "c", "STREAMS", KEY, ">"]);
    assert_eq!(pass_without_payloads().await, (0, Some(RetentionHoldReason::Pending)));
    server.exec(&["XACK", KEY, "billing", "1-1"]);
    assert_eq!(pass_without_payloads().await, (1, None));
    assert_eq!(pass_without_payloads().await, (0, None));
    assert_eq!(server.query::<u64>(&["XLEN", KEY]), 1);
}

#[tokio::test]
async fn destroying_a_group_removes_only_its_mailbox_and_its_fields_of_the_fence() {
    let (server, store) = shard(1);
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "0"]);
    for field in
        ["owner:billing", "retained:billing", "retained-ended:billing", "retained-keys:billing", "owner:mail"]
    {
        server.exec(&["HSET", FENCE, field, "x"]);
    }
    for group in ["billing", "mail"] {
        server.exec(&["HSET", &mailbox_key("orders", 0, group), "report", "x"]);
    }
    assert!(store.destroy_group("orders", 0, "billing", Timestamp::MAX).await.unwrap());
    assert_eq!(server.query::<Vec<String>>(&["KEYS", "*:mailbox"]), [mailbox_key("orders", 0, "mail")]);
    assert_eq!(server.query::<Vec<String>>(&["HKEYS", FENCE]), ["owner:mail"]);
}
