//! The retention script removes exactly the old, acknowledged messages.

use rsc_protocol::Timestamp;
use rsc_protocol::streams::RetentionHoldReason;
use rsc_store::{RedisStore, StreamData, Trim};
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

async fn trim(store: &RedisStore, window_ms: u64, required: &[&str]) -> (u64, String) {
    let required: Vec<String> = required.iter().map(|name| (*name).to_owned()).collect();
    let counted = store.trim(KEY, window_ms, &required, None, None).await.unwrap();
    let trimmed = store.trim(KEY, window_ms, &required, None, Some(Timestamp::MAX)).await.unwrap();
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
    server.exec(&["XDEL", KEY, "1-151"]);
    assert_eq!(trim(&store, 0, &["billing"]).await, (1, "foreign Undelivered 1-153".into()));
    server.exec(&["XREADGROUP", "GROUP", "foreign", "c", "NOACK", "STREAMS", KEY, ">"]);
    assert_eq!(trim(&store, 0, &["billing"]).await, (148, String::new()));
    assert_eq!((server.query::<u64>(&["XLEN", KEY]), server.exists(KEY)), (0, true));
}

#[tokio::test]
async fn trims_a_number_of_acknowledged_messages() {
    let (server, store) = shard(1_000);
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "1-500"]);
    for (requested, expected) in [(1, 1), (99, 99), (250, 250), (900, 150)] {
        assert!(store.acknowledged_range(KEY).await.unwrap().is_some());
        let trim = store.trim_oldest(KEY, requested, &[], None, Some(Timestamp::MAX)).await.unwrap();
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
    let late = store.trim(KEY, 0, &[], None, Some(Timestamp::MIN)).await.unwrap();
    assert_eq!(late, Trim { more: true, ..Trim::default() });
    assert!(!store.destroy_group(KEY, FENCE, "billing", Timestamp::MIN).await.unwrap());
    assert!(!store.delete_stream_key(KEY, None, Timestamp::MIN).await.unwrap());
    for expected in [(10_100, true), (4_899, false)] {
        let trimmed = store.trim(KEY, 0, &[], None, Some(Timestamp::MAX)).await.unwrap();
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
    let pass = async || store.trim(KEY, 3_600_000, &[], None, Some(Timestamp::MAX)).await.unwrap();
    pass().await;
    // The commands of a script appear in the slow log, so that their replies can be measured.
    server.exec(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    let pass_without_payloads = async || {
        server.exec(&["SLOWLOG", "RESET"]);
        let trim = pass().await;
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
async fn destroying_a_group_removes_only_its_fields_from_the_fence() {
    let (server, store) = shard(1);
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "0"]);
    for field in [
        "owner:billing",
        "report:billing",
        "failures:billing",
        "skip:billing",
        "retained:billing",
        "skip:mail",
    ] {
        server.exec(&["HSET", FENCE, field, "x"]);
    }
    assert!(store.destroy_group(KEY, FENCE, "billing", Timestamp::MAX).await.unwrap());
    assert_eq!(server.query::<Vec<String>>(&["HKEYS", FENCE]), ["skip:mail"]);
}
