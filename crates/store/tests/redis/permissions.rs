//! Writes stay atomic and report the correct outcome when an ACL permission is missing.

use std::assert_matches;

use crate::support::stores::{METADATA, MUTEX, TOMBSTONE, largest_write, settings, store, stored_fields};
use crate::support::{create_group, expect_applied, group, lock_and_load, token};
use rsc_group_core::{ShardSet, Tombstone};
use rsc_protocol::monitoring::EntryId;
use rsc_store::{
    Fences, GroupHistory, GroupIndex, HealthCheck, LockResult, MessageRange, MetadataStore, RedisStore,
    ShardDeletion, ShardView, StoreError, StreamAdmin, StreamMetadata, StreamReads, WriteOutcome,
};
use rsc_testkit::RedisServer;

/// The commands that the scripts use.
const COMMANDS: [&str; 15] = [
    "get", "set", "del", "hset", "hdel", "hmget", "hgetall", "persist", "pexpire", "xadd", "type", "time",
    "pttl", "evalsha", "script",
];

/// Runs `work` while the default user is denied `command`.
async fn without_permission<T>(server: &RedisServer, command: &str, work: impl Future<Output = T>) -> T {
    server.exec(&["ACL", "SETUSER", "default", &format!("-{command}")]);
    let result = work.await;
    server.exec(&["ACL", "SETUSER", "default", &format!("+{command}")]);
    result
}

#[tokio::test]
async fn commit_is_atomic_with_missing_permission() {
    for command in COMMANDS {
        let server = RedisServer::start();
        let store = store(server.url());
        let group = group("orders");
        let version = create_group(&store, &group).await;
        let (holder, _) = lock_and_load(&store, &group, None).await;
        server.exec(&["PEXPIRE", METADATA, "600000"]);
        let before = stored_fields(&server);
        let write = largest_write(2);
        let commit = store.commit(&group, &holder, &version, &write);
        match without_permission(&server, command, commit).await {
            WriteOutcome::NotApplied(StoreError::Rejected(text)) => {
                assert!(
                    text.to_string().starts_with("NOPERM") || text.to_string().starts_with("ERR"),
                    "{command}: {text}"
                );
                assert_eq!(stored_fields(&server), before, "{command}");
            }
            WriteOutcome::Applied(after) => {
                let fields = stored_fields(&server);
                assert_eq!(fields["writeId"], after.write_id.as_bytes(), "{command}");
                assert_eq!(fields.len(), 7 + 1500, "{command}");
            }
            other => panic!("{command}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn creation_is_atomic_with_missing_permission() {
    for command in COMMANDS {
        let server = RedisServer::start();
        let store = store(server.url());
        let group = group("orders");
        store.ping().await.unwrap();
        let write = largest_write(1);
        let creator = token();
        let create = store.create(&group, &creator, None, &write);
        match without_permission(&server, command, create).await {
            WriteOutcome::NotApplied(StoreError::Rejected(_)) => {
                assert!(!server.exists(METADATA), "{command}");
                assert!(!server.exists(MUTEX), "{command}");
            }
            WriteOutcome::Applied(_) => {
                assert_eq!(stored_fields(&server).len(), 7 + 1500, "{command}");
                assert!(server.exists(MUTEX), "{command}");
            }
            other => panic!("{command}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn deletion_is_atomic_with_missing_permission() {
    for command in COMMANDS {
        let server = RedisServer::start();
        let store = store(server.url());
        let group = group("orders");
        let version = create_group(&store, &group).await;
        let (holder, _) = lock_and_load(&store, &group, None).await;
        let left = Tombstone::default();
        let delete = store.delete(&group, &holder, Some(&version), &left);
        match without_permission(&server, command, delete).await {
            WriteOutcome::NotApplied(StoreError::Rejected(_)) => {
                assert!(server.exists(METADATA), "{command}");
                assert!(!server.exists(TOMBSTONE), "{command}");
            }
            WriteOutcome::Applied(_) => {
                assert!(!server.exists(METADATA), "{command}");
                assert!(server.exists(TOMBSTONE), "{command}");
            }
            other => panic!("{command}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn drain_check_and_shard_deletion_fail_with_missing_permission() {
    let coordinated = ["billing".to_owned()];
    let shards = ShardSet::from([0]);
    for command in ["type", "xack", "xinfo", "xrange", "xpending", "unlink", "evalsha"] {
        let server = RedisServer::start();
        let store = store(server.url());
        store.provision("orders", "billing", &shards).await.unwrap();
        server.exec(&["XADD", "orders:0", "1-1", "a", "b"]);
        server.exec(&["XREADGROUP", "GROUP", "billing", "me", "STREAMS", "orders:0", ">"]);
        server.exec(&["XDEL", "orders:0", "1-1"]);
        if command != "unlink" {
            let checking = store.check_drained("orders", &shards, &coordinated);
            let Err(StoreError::Rejected(text)) = without_permission(&server, command, checking).await else {
                panic!("{command}: drain check succeeded");
            };
            assert!(text.to_string().contains("orders:0"), "{command}: {text}");
        }
        let deleting = store.delete_shard("orders", 0, &coordinated, &[], rsc_protocol::Timestamp::MAX);
        let Err(StoreError::Rejected(text)) = without_permission(&server, command, deleting).await else {
            panic!("{command}: deleted");
        };
        assert!(text.to_string().contains("orders:0"), "{command}: {text}");
        assert!(server.exists("orders:0"), "{command}");
        assert_eq!(
            store.delete_shard("orders", 0, &coordinated, &[], rsc_protocol::Timestamp::MAX).await.unwrap(),
            ShardDeletion::Deleted
        );
    }
}

#[tokio::test]
async fn access_check_and_script_errors_name_a_denied_shard_command() {
    let server = RedisServer::start();
    let store = store(server.url());
    let groups = [group("orders")];
    store.provision("orders", "billing", &ShardSet::from([0])).await.unwrap();
    server.exec(&["XADD", "orders:0", "1-1", "a", "b"]);
    for command in ["XLEN", "XTRIM", "XDEL", "UNLINK", "HSTRLEN"] {
        let check = without_permission(&server, command, store.check_access(&groups)).await.unwrap();
        assert_eq!(check.missing_permissions[0].commands, [command]);
    }
    assert_eq!(server.query::<u64>(&["XLEN", "orders:0"]), 1);
    let sample = store.sample_shard("orders", 0, &[], Default::default());
    let error = without_permission(&server, "xlen", sample).await.unwrap_err();
    assert_eq!(rsc_store::unavailable_commands(&error).unwrap(), ["XLEN"]);
}

/// The commands that `docs/operations/redis.md` lists in the row that begins with `on`, as ACL rules.
fn documented(on: &str) -> Vec<String> {
    let page = include_str!("../../../../docs/operations/redis.md");
    let (_, table) = page.split_once("| Keys | Commands |").unwrap();
    let row = table.lines().find(|line| line.starts_with(&format!("| {on} |"))).unwrap();
    let commands = row.split('`').skip(1).step_by(2).filter(|word| !word.contains(' '));
    commands.map(|command| format!("+{}", command.replace("\\|", "|").to_lowercase())).collect()
}

/// Connects as a user that has exactly the documented permissions.
fn restricted_store(server: &RedisServer) -> RedisStore {
    let everywhere = documented("everything").join(" ");
    let selector = |keys: &str, on: &str| format!("(~{keys} {everywhere} {})", documented(on).join(" "));
    let own = selector("redis-stream:coord:*", "the coordinator's keys");
    let shards = selector("orders:*", "the shards");
    let rules: Vec<String> = documented("everything");
    let set = |rules: Vec<&str>| {
        server.try_query::<()>(&[vec!["ACL", "SETUSER", "rsc", "on", ">secret"], rules].concat())
    };
    set(rules.iter().map(String::as_str).collect()).unwrap();
    if set(vec![&own, &shards]).is_err() {
        // Without selectors, the same commands are allowed on all keys.
        for selector in [&own, &shards] {
            set(selector.trim_matches(['(', ')']).split(' ').collect()).unwrap();
        }
    }
    let mut settings = settings(server.url());
    settings.connection.username = Some("rsc".into());
    settings.connection.password = Some("secret".into());
    RedisStore::new(&settings).unwrap()
}

#[tokio::test]
async fn reloads_stale_cache_with_documented_permissions() {
    let server = RedisServer::start();
    let (store, group) = (restricted_store(&server), group("orders"));
    let stale = create_group(&store, &group).await;
    let (holder, _) = lock_and_load(&store, &group, None).await;
    expect_applied(store.commit(&group, &holder, &stale, &largest_write(2)).await);
    let result = store.lock_and_load(&group, &token(), None, Some(&stale)).await.unwrap();
    assert_matches!(result, LockResult::Loaded { .. });
}

#[tokio::test]
async fn documented_permissions_are_sufficient() {
    let server = RedisServer::start();
    let store = restricted_store(&server);

    let group = group("orders");
    let version = create_group(&store, &group).await;
    let (holder, _) = lock_and_load(&store, &group, Some(&version)).await;
    assert!(store.extend_lock(&group, &holder).await.unwrap());
    let version = expect_applied(store.commit(&group, &holder, &version, &largest_write(2)).await);
    store.read(&group).await.unwrap();
    store.index_add(&group).await.unwrap();
    assert!(store.index_contains(&group).await.unwrap());
    store.index().await.unwrap();
    store.index_remove(&group).await.unwrap();
    let lock = token();
    store.lock_stream("orders", &lock).await.unwrap();
    assert!(store.extend_stream_lock("orders", &lock).await.unwrap());
    store.unlock_stream("orders", &lock).await.unwrap();
    let shards = ShardSet::from([0]);
    store.provision("orders", "billing", &shards).await.unwrap();
    server.exec(&["XADD", "orders:0", "1-1", "a", "b"]);
    server.exec(&["XREADGROUP", "GROUP", "billing", "me", "STREAMS", "orders:0", ">"]);
    let views = store.shard_views("orders", "billing", &shards, &shards).await.unwrap();
    let ShardView::Stream(view) = &views[&0] else { panic!("{views:?}") };
    assert!(view.memory_bytes.is_some());
    let layout = rsc_protocol::ordering::ShardLayout { epoch: 2, shard_count: 1, previous_shard_count: 1 };
    assert_eq!(store.fences("orders", &shards, Some(layout), Some("billing")).await.unwrap()[&0].epoch(), 2);
    store.existing_streams("orders", 0..3).await.unwrap();
    for newest_first in [false, true] {
        let range = MessageRange { lowest: EntryId::MIN, highest: EntryId::MAX, newest_first, limit: 5 };
        assert_eq!(store.messages("orders", 0, &range).await.unwrap().messages.len(), 1);
    }
    assert_eq!(store.history(&group, None, 5).await.unwrap().entries.len(), 1);
    store.check_drained("orders", &shards, &["billing".into()]).await.unwrap();
    server.exec(&["XDEL", "orders:0", "1-1"]);
    let deletion = store
        .delete_shard("orders", 0, &["billing".into()], &[], rsc_protocol::Timestamp::MAX)
        .await
        .unwrap();
    assert_eq!(deletion, ShardDeletion::Deleted);
    store.ping().await.unwrap();
    let access = store.check_access(std::slice::from_ref(&group)).await.unwrap();
    assert!(access.missing_permissions.is_empty(), "{access:?}");
    assert!(access.write_error.is_none() && !access.all_masters_affected, "{access:?}");
    let (holder, _) = lock_and_load(&store, &group, Some(&version)).await;
    expect_applied(store.delete(&group, &holder, Some(&version), &Tombstone::default()).await);
    let (holder, _) = lock_and_load(&store, &group, None).await;
    store.unlock(&group, &holder).await.unwrap();
    // An empty ACL log shows that no undocumented command was attempted.
    let rejected: redis::Value = server.try_query(&["ACL", "LOG"]).unwrap();
    assert_eq!(rejected, redis::Value::Array(Vec::new()));
}
