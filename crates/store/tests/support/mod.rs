//! What the store's tests share: a real redis-server, a proxy in front of it, and hands that reach behind
//! the store's back.

// Every test binary compiles this module and uses its own part of it.
#![allow(dead_code, unreachable_pub)]

pub mod hands;
pub mod proxy;
pub mod server;
pub mod stores;

use std::future::Future;
use std::time::{Duration, Instant};

use rsc_core::{StoreVersion, Write, WriteKind};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{GroupStore, LockResult, MutexToken, WriteOutcome};

/// Asks again until `condition` holds, at most 20 s.
pub async fn eventually<F: Future<Output = bool>>(description: &str, mut condition: impl FnMut() -> F) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < Duration::from_secs(20), "never happened: {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A group of this stream prefix.
pub fn group(stream_prefix: &str) -> GroupKey {
    GroupKey::new(stream_prefix, "billing").unwrap()
}

/// A fresh token.
pub fn token() -> MutexToken {
    MutexToken::generate("test")
}

/// A structural write of `aggregate` that makes this revision.
pub fn full_write(aggregate: &str, revision: u64) -> Write {
    let kind = WriteKind::Full { snapshot: aggregate.to_owned(), revision };
    Write::new(kind, None, Timestamp::from_millis(1_700_000_000_000))
}

/// A lease-only write of these members' live fields.
pub fn lease_write(live: &[(&str, &str)]) -> Write {
    Write {
        leases: live.iter().map(|(id, json)| ((*id).to_owned(), (*json).to_owned())).collect(),
        ..Write::new(WriteKind::LeaseOnly, None, Timestamp::from_millis(1_700_000_001_000))
    }
}

/// The stamp of an applied write.
#[track_caller]
pub fn expect_applied(outcome: WriteOutcome) -> StoreVersion {
    match outcome {
        WriteOutcome::Applied(version) => version,
        other => panic!("not applied: {other:?}"),
    }
}

/// Creates a group at revision 1, releases its mutex, and returns its stamp.
pub async fn create_group(store: &dyn GroupStore, group: &GroupKey) -> StoreVersion {
    let token = token();
    let version =
        expect_applied(store.create(group, &token, None, &full_write("{\"storeRevision\":1}", 1)).await);
    store.unlock(group, &token).await.unwrap();
    version
}

/// Enters and panics when somebody else holds the mutex.
pub async fn lock_and_load(
    store: &dyn GroupStore,
    group: &GroupKey,
    cached: Option<&StoreVersion>,
) -> (MutexToken, LockResult) {
    let token = token();
    let locked = store.lock_and_load(group, &token, None, cached).await.unwrap();
    assert!(!matches!(locked, LockResult::Busy { .. }), "busy: {locked:?}");
    (token, locked)
}

/// Whether the group's mutex is free; takes it for a moment to find out.
pub async fn is_unlocked(store: &dyn GroupStore, group: &GroupKey) -> bool {
    let token = token();
    let free =
        !matches!(store.lock_and_load(group, &token, None, None).await.unwrap(), LockResult::Busy { .. });
    store.unlock(group, &token).await.unwrap();
    free
}
