//! Helpers for the store tests.

pub(crate) mod backend;
pub(crate) mod stores;

use std::future::Future;
use std::time::Duration;

use rsc_group_core::{StoreVersion, Write, WriteKind};
use rsc_protocol::{GroupKey, StoreRevision, Timestamp};
use rsc_store::{GroupStore, LockResult, MetadataStore, MutexToken, RedisStore, WriteOutcome};
use tokio::time::Instant;

/// Polls `condition` until it holds. Panics after 20 seconds.
pub(crate) async fn eventually<F: Future<Output = bool>>(
    description: &str,
    mut condition: impl FnMut() -> F,
) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < Duration::from_secs(20), "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) fn group(stream_prefix: &str) -> GroupKey {
    GroupKey::new(stream_prefix, "billing").unwrap()
}

pub(crate) fn token() -> MutexToken {
    MutexToken::generate("test")
}

/// Builds a write that replaces the snapshot.
pub(crate) fn full_write(aggregate: &str, revision: u64) -> Write {
    let kind = WriteKind::Full { snapshot: aggregate.to_owned(), revision: StoreRevision(revision) };
    Write::new(kind, None, Timestamp::from_millis(1_700_000_000_000))
}

/// Builds a write that only renews leases, from `(member id, lease JSON)` pairs.
pub(crate) fn lease_write(live: &[(&str, &str)]) -> Write {
    Write {
        leases: live.iter().map(|(id, json)| ((*id).to_owned(), (*json).to_owned())).collect(),
        ..Write::new(WriteKind::LeaseOnly, None, Timestamp::from_millis(1_700_000_001_000))
    }
}

/// Asserts that the write was applied and returns the new version.
#[track_caller]
pub(crate) fn expect_applied(outcome: WriteOutcome) -> StoreVersion {
    match outcome {
        WriteOutcome::Applied(version) => version,
        other => panic!("not applied: {other:?}"),
    }
}

/// Creates a group at revision 1, releases its mutex and returns its version.
pub(crate) async fn create_group(store: &dyn GroupStore, group: &GroupKey) -> StoreVersion {
    let token = token();
    let version =
        expect_applied(store.create(group, &token, None, &full_write("{\"storeRevision\":1}", 1)).await);
    store.unlock(group, &token).await.unwrap();
    version
}

/// Locks and loads the group. Panics if it is already locked.
pub(crate) async fn lock_and_load(
    store: &dyn GroupStore,
    group: &GroupKey,
    cached: Option<&StoreVersion>,
) -> (MutexToken, LockResult) {
    let token = token();
    let locked = store.lock_and_load(group, &token, None, cached).await.unwrap();
    assert!(!matches!(locked, LockResult::Busy { .. }), "busy: {locked:?}");
    (token, locked)
}

/// Checks whether the group mutex is free by briefly acquiring it.
pub(crate) async fn is_unlocked(store: &dyn GroupStore, group: &GroupKey) -> bool {
    let token = token();
    let free =
        !matches!(store.lock_and_load(group, &token, None, None).await.unwrap(), LockResult::Busy { .. });
    store.unlock(group, &token).await.unwrap();
    free
}

/// Commits `revision`, retrying during a slot migration or failover.
pub(crate) async fn commit_until_applied(store: &RedisStore, group: &GroupKey, revision: u64) {
    eventually("a commit is applied", || async {
        let lock_token = token();
        let Ok(lock_result) = store.lock_and_load(group, &lock_token, None, None).await else { return false };
        let LockResult::Loaded { fields, .. } = lock_result else { return false };
        let version = rsc_group_core::read_version(&fields).unwrap();
        let write = full_write(&format!("{{\"storeRevision\":{revision}}}"), revision);
        matches!(store.commit(group, &lock_token, &version, &write).await, WriteOutcome::Applied(_))
    })
    .await;
}
