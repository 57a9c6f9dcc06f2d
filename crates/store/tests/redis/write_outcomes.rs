//! Write outcomes: an error reply means that nothing was written; a lost reply means that the
//! outcome is unknown.

use std::assert_matches;
use std::time::Duration;

use crate::support::stores::{
    METADATA, MUTEX, largest_write, scripts_obey_min_replicas, store, store_with_timeout, stored_fields,
};
use crate::support::{create_group, eventually, expect_applied, group, lock_and_load, token};
use rsc_group_core::{StoreVersion, Tombstone};
use rsc_protocol::{GroupKey, LiveRevision, StoreRevision};
use rsc_store::{
    Conflict, HealthCheck, LockResult, MetadataStore, MutexToken, RedisStore, StoreError, WriteOutcome,
};
use rsc_testkit::{Proxy, RedisServer, free_port};

#[track_caller]
fn assert_rejected(outcome: &WriteOutcome, code: &str) {
    match outcome {
        WriteOutcome::NotApplied(StoreError::Rejected(text)) => {
            assert!(text.to_string().contains(code), "{text}")
        }
        other => panic!("expected {code}, got {other:?}"),
    }
}

/// Asserts that a commit fails with `code` and writes nothing after `break_command`, and succeeds
/// after `repair_command`.
async fn assert_commit_rejected(code: &str, break_command: &[&str], repair_command: &[&str]) {
    let server = RedisServer::start();
    let store = store(server.url());
    let group = group("orders");
    let version = create_group(&store, &group).await;
    let (token, _) = lock_and_load(&store, &group, None).await;
    let before = stored_fields(&server);
    server.exec(break_command);
    assert_rejected(&store.commit(&group, &token, &version, &largest_write(2)).await, code);
    assert_eq!(stored_fields(&server), before);
    server.exec(repair_command);
    expect_applied(store.commit(&group, &token, &version, &largest_write(2)).await);
}

#[tokio::test]
async fn replica_rejects_commit() {
    assert_commit_rejected("READONLY", &["REPLICAOF", "127.0.0.1", "1"], &["REPLICAOF", "NO", "ONE"]).await;
}

#[tokio::test]
async fn reconnects_after_readonly_error() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let store = store(proxy.redis_url());
    create_group(&store, &group("orders")).await;
    server.exec(&["REPLICAOF", "127.0.0.1", "1"]);
    for connections in 1..4 {
        let error = store.lock_and_load(&group("orders"), &token(), None, None).await.unwrap_err();
        assert_matches!(&error, StoreError::Rejected(text) if text.to_string().contains("READONLY"));
        assert_eq!(proxy.accepted_connections(), connections);
    }
}

#[tokio::test]
async fn missing_replicas_reject_commit() {
    if !scripts_obey_min_replicas() {
        return;
    }
    let setting = "min-replicas-to-write";
    assert_commit_rejected("NOREPLICAS", &["CONFIG", "SET", setting, "1"], &["CONFIG", "SET", setting, "0"])
        .await;
}

#[tokio::test]
async fn busy_server_rejects_commit() {
    let server = RedisServer::start();
    let store = store(server.url());
    let group = group("orders");
    let version = create_group(&store, &group).await;
    let (holder, _) = lock_and_load(&store, &group, None).await;
    server.exec(&["CONFIG", "SET", "lua-time-limit", "1"]);
    let mut other = server.blocking_connection();
    let endless = std::thread::spawn(move || {
        redis::cmd("EVAL").arg("while true do end").arg(0).query::<redis::Value>(&mut other)
    });
    eventually("the server is busy", || async {
        server.try_query::<redis::Value>(&["PING"]).is_err_and(|error| error.code() == Some("BUSY"))
    })
    .await;
    assert_rejected(&store.commit(&group, &holder, &version, &largest_write(2)).await, "BUSY");
    server.exec(&["SCRIPT", "KILL"]);
    assert!(endless.join().unwrap().is_err());
    expect_applied(store.commit(&group, &holder, &version, &largest_write(2)).await);
}

/// Attempts a commit, a creation and a deletion.
async fn every_write(
    store: &RedisStore,
    group: &GroupKey,
    token: &MutexToken,
    version: &StoreVersion,
) -> [WriteOutcome; 3] {
    [
        store.commit(group, token, version, &largest_write(2)).await,
        store.create(group, token, None, &largest_write(1)).await,
        store.delete(group, token, Some(version), &Tombstone::default()).await,
    ]
}

#[tokio::test]
async fn unreachable_server_yields_not_applied() {
    let store = store(format!("redis://127.0.0.1:{}", free_port()));
    for outcome in every_write(&store, &group("orders"), &token(), &StoreVersion::default()).await {
        match outcome {
            WriteOutcome::NotApplied(StoreError::Unavailable(text)) => {
                assert!(text.to_string().contains("127.0.0.1"), "{text}")
            }
            other => panic!("{other:?}"),
        }
    }
    let error = store.ping().await.unwrap_err();
    assert_matches!(&error, StoreError::Unavailable(text) if text.to_string().contains("refused"),
        "{error}");
}

#[tokio::test]
async fn commit_fails_if_server_dies_after_lock() {
    let server = RedisServer::start();
    let store = store(server.url());
    let group = group("orders");
    let version = create_group(&store, &group).await;
    let (holder, _) = lock_and_load(&store, &group, None).await;
    server.kill();
    // The outcome depends on whether the commit is sent before the disconnect is detected.
    let first = store.commit(&group, &holder, &version, &largest_write(2)).await;
    assert_matches!(first, WriteOutcome::Unknown(_) | WriteOutcome::NotApplied(StoreError::Unavailable(_)));
    for outcome in every_write(&store, &group, &holder, &version).await {
        assert_matches!(outcome, WriteOutcome::NotApplied(StoreError::Unavailable(_)));
    }
}

/// Retries because a slow machine may not detect the disconnect before the commit.
#[tokio::test]
async fn reconnects_before_writing_to_closed_connection() {
    let server = RedisServer::start();
    let store = store(server.url());
    let group = group("orders");
    let version = create_group(&store, &group).await;
    for _ in 0..30 {
        let (holder, _) = lock_and_load(&store, &group, None).await;
        server.exec(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
        eventually("the server has closed the connection", || async {
            let clients: String = server.try_query(&["INFO", "clients"]).unwrap();
            clients.contains("connected_clients:1\r\n")
        })
        .await;
        tokio::time::sleep(Duration::from_millis(10)).await;
        match store.commit(&group, &holder, &version, &largest_write(2)).await {
            WriteOutcome::Applied(_) => return,
            WriteOutcome::Unknown(_) => store.unlock(&group, &holder).await.unwrap(),
            other => panic!("{other:?}"),
        }
    }
    panic!("every write was handed to a dead connection");
}

#[tokio::test]
async fn commit_timeout_yields_unknown() {
    let server = RedisServer::start();
    let timeout = Duration::from_millis(1500);
    let store = store_with_timeout(server.url(), timeout);
    let group = group("orders");
    let version = eventually_created(&store, &group).await;
    let (holder, _) = lock_and_load(&store, &group, None).await;
    server.pause();
    let started = std::time::Instant::now();
    let outcome = store.commit(&group, &holder, &version, &largest_write(2)).await;
    let took = started.elapsed();
    assert_matches!(outcome, WriteOutcome::Unknown(StoreError::Unavailable(_)));
    assert!(took >= timeout && took < timeout * 5, "{took:?}");
    // The server is still paused, so reconnecting fails and nothing is sent.
    let outcome = store.commit(&group, &holder, &version, &largest_write(2)).await;
    assert_matches!(outcome, WriteOutcome::NotApplied(StoreError::Unavailable(_)));
    server.resume();
    eventually("the store works again", || async { store.ping().await.is_ok() }).await;
    // The delayed commit may or may not have run. Take over its token and reload.
    let fresh = token();
    let mut lock_result = store.lock_and_load(&group, &fresh, Some(&holder), Some(&version)).await;
    while let Err(error) = lock_result {
        assert_matches!(error, StoreError::Unavailable(_));
        lock_result = store.lock_and_load(&group, &fresh, Some(&holder), Some(&version)).await;
    }
    let revision = match lock_result.unwrap() {
        LockResult::Unchanged { .. } => 1,
        LockResult::Loaded { fields, .. } => {
            assert_eq!(fields["aggregate"], b"{\"full\":1}");
            2
        }
        other => panic!("{other:?}"),
    };
    // Either way, the old token can no longer write.
    let late = store.commit(&group, &holder, &version, &largest_write(2)).await;
    assert_matches!(late, WriteOutcome::Conflict(Conflict::MutexLost), "{late:?} at {revision}");
}

/// Waits for the server first, because the store's timeout is short.
async fn eventually_created(store: &RedisStore, group: &GroupKey) -> StoreVersion {
    eventually("the server replies in time", || async { store.ping().await.is_ok() }).await;
    create_group(store, group).await
}

#[tokio::test]
async fn lost_reply_yields_unknown() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let store = store_with_timeout(proxy.redis_url(), Duration::from_secs(2));
    let group = group("orders");
    let version = create_group(&store, &group).await;
    let (holder, _) = lock_and_load(&store, &group, None).await;
    proxy.discard_replies(true);
    let outcome = store.commit(&group, &holder, &version, &largest_write(2)).await;
    assert_matches!(outcome, WriteOutcome::Unknown(StoreError::Unavailable(_)));
    assert_eq!(stored_fields(&server)["revision"], b"2");
    assert!(!server.exists(MUTEX));
    proxy.discard_replies(false);
    let (_, lock_result) = lock_and_load(&store, &group, Some(&version)).await;
    assert_matches!(lock_result, LockResult::Loaded { .. });
}

#[tokio::test]
async fn disconnect_before_reply_yields_unknown() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let store = store(proxy.redis_url());
    let group = group("orders");

    let creator = token();
    store.ping().await.unwrap();
    proxy.disconnect_on_next_reply();
    let outcome = store.create(&group, &creator, None, &largest_write(1)).await;
    assert_matches!(outcome, WriteOutcome::Unknown(StoreError::Unavailable(_)));
    let write_id = String::from_utf8(stored_fields(&server)["writeId"].clone()).unwrap();
    let version = StoreVersion { revision: StoreRevision(1), live_revision: LiveRevision(1), write_id };

    proxy.disconnect_on_next_reply();
    store.lock_and_load(&group, &creator, None, None).await.unwrap_err();
    // The cut may have hit the handshake, which starts the reconnect backoff.
    eventually("locking succeeds again", || async {
        store.lock_and_load(&group, &creator, None, None).await.is_ok()
    })
    .await;
    proxy.disconnect_on_next_reply();
    let outcome = store.commit(&group, &creator, &version, &largest_write(2)).await;
    assert_matches!(outcome, WriteOutcome::Unknown(StoreError::Unavailable(_)));
    assert_eq!(stored_fields(&server)["revision"], b"2");

    let (holder, _) = lock_and_load(&store, &group, None).await;
    proxy.disconnect_on_next_reply();
    let outcome = store.delete(&group, &holder, None, &Tombstone::default()).await;
    assert_matches!(outcome, WriteOutcome::Unknown(StoreError::Unavailable(_)));
    assert!(!server.exists(METADATA));
}

#[tokio::test]
async fn reports_non_redis_server() {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let _ = tokio::io::AsyncWriteExt::write_all(&mut client, b"HTTP/1.1 400 Bad Request\r\n\r\n")
                    .await;
            });
        }
    });
    let store = store(format!("redis://127.0.0.1:{port}"));
    let error = store.ping().await.unwrap_err();
    let StoreError::Misconfigured(message) = error else { panic!("{error:?}") };
    assert!(message.to_string().contains("does not speak the Redis protocol"), "{message}");
    for outcome in every_write(&store, &group("orders"), &token(), &StoreVersion::default()).await {
        assert_matches!(outcome, WriteOutcome::NotApplied(_) | WriteOutcome::Unknown(_));
    }
}
