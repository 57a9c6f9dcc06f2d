//! Atomic check-and-delete of shards, and drain checks over long pending lists (protocol:
//! "Resizing").

use std::assert_matches;
use std::time::Duration;

use crate::support::stores::{store, store_with_timeout};
use rsc_group_core::ShardSet;
use rsc_protocol::resize::BlockReason;
use rsc_store::{DrainBlocker, DrainStatus, HealthCheck, RedisStore, ShardDeletion, StoreError, StreamAdmin};
use rsc_testkit::{Proxy, RedisServer};

const KEY: &str = "orders:0";

/// Adds `ARGV[1]` messages, delivers them to the listed groups, then acknowledges the even IDs and
/// deletes the odd ones.
const SCATTERED: &str = "
for id = 1, tonumber(ARGV[1]) do redis.call('XADD', KEYS[1], id .. '-0', 'f', 'v') end
for at = 2, #ARGV do
  redis.call('XREADGROUP', 'GROUP', ARGV[at], 'c', 'COUNT', ARGV[1], 'STREAMS', KEYS[1], '>')
  for id = 2, tonumber(ARGV[1]), 2 do redis.call('XACK', KEYS[1], ARGV[at], id .. '-0') end
end
for id = 1, tonumber(ARGV[1]), 2 do redis.call('XDEL', KEYS[1], id .. '-0') end";

/// Adds and delivers `ARGV[1]` messages to `billing`, then trims to the last `ARGV[2]`.
const CONTIGUOUS: &str = "
for id = 1, tonumber(ARGV[1]) do redis.call('XADD', KEYS[1], id .. '-0', 'f', 'v') end
redis.call('XREADGROUP', 'GROUP', 'billing', 'c', 'COUNT', ARGV[1], 'STREAMS', KEYS[1], '>')
redis.call('XTRIM', KEYS[1], 'MAXLEN', ARGV[2])";

async fn provisioned(server: &RedisServer, groups: &[&str]) -> RedisStore {
    let store = store(server.url());
    for group in groups {
        store.provision("orders", group, &ShardSet::from([0])).await.unwrap();
    }
    store
}

fn run(server: &RedisServer, script: &str, arguments: &[&str]) {
    server.exec(&[&["EVAL", script, "1", KEY], arguments].concat());
    server.exec(&["CONFIG", "RESETSTAT"]);
}

async fn check(store: &RedisStore) -> DrainStatus {
    store.check_drained("orders", &ShardSet::from([0]), &billing()).await.unwrap().remove(&0).unwrap()
}

async fn deletion(store: &RedisStore) -> ShardDeletion {
    store.delete_shard("orders", 0, &billing(), &[], rsc_protocol::Timestamp::MAX).await.unwrap()
}

fn billing() -> [String; 1] {
    ["billing".to_owned()]
}

#[track_caller]
fn only(blockers: &[DrainBlocker]) -> &DrainBlocker {
    assert_eq!(blockers.len(), 1, "{blockers:?}");
    &blockers[0]
}

#[tokio::test]
async fn skips_contiguous_dangling_entries() {
    let server = RedisServer::start();
    let store = provisioned(&server, &["billing"]).await;
    run(&server, CONTIGUOUS, &["100000", "1"]);
    let DrainStatus::NotEmpty { blockers } = check(&store).await else { panic!("unexpectedly drained") };
    let blocker = only(&blockers);
    assert_eq!(
        (blocker.reason, blocker.pending, blocker.dangling),
        (BlockReason::Pending, 1, 99_999),
        "{blocker:?}"
    );
    assert_eq!(blocker.oldest_id.as_deref(), Some("100000-0"));
    server.exec(&["XTRIM", KEY, "MAXLEN", "0"]);
    assert_eq!(check(&store).await, DrainStatus::Empty { key_exists: true, dangling: 100_000 });
    assert_eq!(server.call_count("evalsha"), 2);
    assert!(server.call_count("xpending") < 10);
    assert_eq!(deletion(&store).await, ShardDeletion::Deleted);
}

#[tokio::test]
async fn scans_scattered_dangling_entries_in_bounded_calls() {
    let server = RedisServer::start();
    let store = provisioned(&server, &["billing", "audit"]).await;
    run(&server, SCATTERED, &["24000", "billing", "audit"]);
    assert_eq!(check(&store).await, DrainStatus::Empty { key_exists: true, dangling: 24_000 });
    let calls = server.call_count("evalsha");
    assert!((12..=50).contains(&calls), "{calls}");
    let commands = server.call_count("xrange") + server.call_count("xpending");
    assert!((20_000..=2_050 * calls).contains(&commands), "{commands} in {calls}");
    let ShardDeletion::NotEmpty { blockers } = deletion(&store).await else { panic!("deleted") };
    assert!(blockers.iter().all(|blocker| blocker.reason == BlockReason::PendingUndecided), "{blockers:?}");
    assert!(
        blockers.iter().all(|blocker| blocker.pending == 12_000 && blocker.pending_is_upper_bound),
        "{blockers:?}"
    );
    assert!(server.exists(KEY));
    // Add a real pending message after the dangling entries.
    server.exec(&["XADD", KEY, "50000-0", "f", "v"]);
    server.exec(&["XREADGROUP", "GROUP", "billing", "c", "STREAMS", KEY, ">"]);
    server.exec(&["XGROUP", "SETID", KEY, "audit", "$"]);
    let DrainStatus::NotEmpty { blockers } = check(&store).await else { panic!("unexpectedly drained") };
    let real = blockers.iter().find(|blocker| blocker.reason == BlockReason::Pending).unwrap();
    assert_eq!((real.pending, real.dangling, real.oldest_id.as_deref()), (1, 12_000, Some("50000-0")));
    server.exec(&["XACK", KEY, "billing", "50000-0"]);
    server.exec(&["XTRIM", KEY, "MAXLEN", "0"]);
    assert_eq!(deletion(&store).await, ShardDeletion::Deleted);
    assert!(!server.exists(KEY));
    // Deletion must finish its check in one call, so it has a larger scan budget.
    store.provision("orders", "billing", &ShardSet::from([0])).await.unwrap();
    run(&server, SCATTERED, &["8000", "billing"]);
    assert_eq!(deletion(&store).await, ShardDeletion::Deleted);
}

#[tokio::test]
async fn limits_pending_scan_when_messages_are_undelivered() {
    let server = RedisServer::start();
    let store = provisioned(&server, &["billing"]).await;
    run(&server, SCATTERED, &["24000", "billing"]);
    server.exec(&["XADD", KEY, "50000-0", "f", "v"]);
    let DrainStatus::NotEmpty { blockers } = check(&store).await else { panic!("unexpectedly drained") };
    let blocker = only(&blockers);
    assert_eq!((blocker.reason, blocker.undelivered), (BlockReason::Undelivered, 1), "{blocker:?}");
    assert!(blocker.pending_is_upper_bound && blocker.pending == 12_000, "{blocker:?}");
    assert!(server.call_count("xpending") < 1000, "{}", server.call_count("xpending"));
}

#[tokio::test]
async fn stops_scanning_when_another_group_blocks() {
    let server = RedisServer::start();
    let store = provisioned(&server, &["billing"]).await;
    run(&server, SCATTERED, &["24000", "billing"]);
    let coordinated = ["billing".to_owned(), "missing".to_owned()];
    let checks = store.check_drained("orders", &ShardSet::from([0]), &coordinated).await.unwrap();
    let DrainStatus::NotEmpty { blockers } = &checks[&0] else { panic!("unexpectedly drained") };
    let reasons: Vec<_> = blockers.iter().map(|blocker| blocker.reason).collect();
    assert_eq!(reasons, [BlockReason::PendingUndecided, BlockReason::GroupMissing]);
    assert_eq!(server.call_count("evalsha"), 1);
    server.exec(&["XGROUP", "CREATE", KEY, "audit", "0"]);
    let DrainStatus::NotEmpty { blockers } = check(&store).await else { panic!("unexpectedly drained") };
    let reasons: Vec<_> = blockers.iter().map(|blocker| blocker.reason).collect();
    assert_eq!(reasons, [BlockReason::Undelivered, BlockReason::PendingUndecided]);
    assert_eq!(server.call_count("evalsha"), 2);
}

#[tokio::test]
async fn keeps_shard_with_backlog() {
    let server = RedisServer::start();
    let store = provisioned(&server, &["billing", "audit"]).await;
    server.exec(&["XADD", KEY, "1-0", "f", "v"]);
    server.exec(&["XGROUP", "SETID", KEY, "billing", "$"]);
    let ShardDeletion::NotEmpty { blockers } = deletion(&store).await else { panic!("deleted") };
    assert_eq!((only(&blockers).consumer_group.as_str(), only(&blockers).undelivered), ("audit", 1));
    server.exec(&["XREADGROUP", "GROUP", "audit", "c", "STREAMS", KEY, ">"]);
    let ShardDeletion::NotEmpty { blockers } = deletion(&store).await else { panic!("deleted") };
    assert_eq!((only(&blockers).reason, only(&blockers).pending), (BlockReason::Pending, 1));
    server.exec(&["XACK", KEY, "audit", "1-0"]);
    server.exec(&["XGROUP", "DESTROY", KEY, "billing"]);
    let ShardDeletion::NotEmpty { blockers } = deletion(&store).await else { panic!("deleted") };
    assert_eq!(only(&blockers).reason, BlockReason::GroupMissing);
    assert!(server.exists(KEY));
    server.exec(&["XGROUP", "CREATE", KEY, "billing", "$"]);
    assert_eq!(deletion(&store).await, ShardDeletion::Deleted);
    assert_eq!(deletion(&store).await, ShardDeletion::Absent);
    server.exec(&["SET", KEY, "x"]);
    let ShardDeletion::NotEmpty { blockers } = deletion(&store).await else { panic!("deleted") };
    assert_eq!(only(&blockers).reason, BlockReason::WrongType);
    assert!(server.exists(KEY));
}

/// A stale producer writes with `NOMKSTREAM` while the shard is being deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_write_is_rejected_or_prevents_deletion() {
    let server = RedisServer::start();
    let store = provisioned(&server, &[]).await;
    let (mut rejected, mut seen) = (0, 0);
    let mut producer = server.blocking_connection();
    for round in 0..10_000_u64 {
        store.provision("orders", "billing", &ShardSet::from([0])).await.unwrap();
        let writing = tokio::task::spawn_blocking(move || {
            for _ in 0..round % 4 {
                let () = redis::cmd("PING").query(&mut producer).unwrap();
            }
            let mut command = redis::cmd("XADD");
            command.arg(KEY).arg("NOMKSTREAM").arg("*").arg("f").arg("v");
            (command.query::<Option<String>>(&mut producer).unwrap(), producer)
        });
        let deletion = deletion(&store).await;
        let (written, connection) = writing.await.unwrap();
        producer = connection;
        match (&deletion, &written) {
            (ShardDeletion::Deleted, None) => rejected += 1,
            (ShardDeletion::NotEmpty { .. }, Some(_)) => {
                seen += 1;
                server.exec(&["DEL", KEY]);
            }
            lost => panic!("{lost:?}"),
        }
        if rejected > 50 && seen > 50 {
            return;
        }
    }
    panic!("rejected {rejected}, seen {seen}");
}

#[tokio::test]
async fn deletion_can_be_retried_after_lost_reply() {
    let server = RedisServer::start();
    let direct_store = provisioned(&server, &["billing"]).await;
    let proxy = Proxy::start(server.port());
    let store = store_with_timeout(proxy.redis_url(), Duration::from_secs(10));
    store.ping().await.unwrap();
    proxy.disconnect_on_next_reply();
    let error =
        store.delete_shard("orders", 0, &billing(), &[], rsc_protocol::Timestamp::MAX).await.unwrap_err();
    assert_matches!(error, StoreError::Unavailable(_));
    assert_eq!(
        store.delete_shard("orders", 0, &billing(), &[], rsc_protocol::Timestamp::MAX).await.unwrap(),
        ShardDeletion::Absent
    );
    assert_eq!(check(&direct_store).await, DrainStatus::Empty { key_exists: false, dangling: 0 });
}

#[tokio::test]
async fn deletes_nothing_when_writes_are_rejected() {
    if !crate::support::stores::scripts_obey_min_replicas() {
        return;
    }
    let server = RedisServer::start();
    let store = provisioned(&server, &["billing"]).await;
    server.exec(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    let error =
        store.delete_shard("orders", 0, &billing(), &[], rsc_protocol::Timestamp::MAX).await.unwrap_err();
    assert_matches!(&error, StoreError::Rejected(text) if text.to_string().contains("NOREPLICAS"));
    let error = store.check_drained("orders", &ShardSet::from([0]), &billing()).await.unwrap_err();
    assert_matches!(&error, StoreError::Rejected(text) if text.to_string().contains("NOREPLICAS"));
    assert!(server.exists("orders:0"));
}

#[tokio::test]
async fn deletes_while_redis_is_full() {
    let server = RedisServer::start();
    let store = provisioned(&server, &["billing"]).await;
    server.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(deletion(&store).await, ShardDeletion::Deleted);
}
