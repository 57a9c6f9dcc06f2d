//! Acquires and releases the group mutex. Acquiring it loads the metadata in the same round trip.
//!
//! This is Redis's single-instance lock, not Redlock, with the deadline in the value instead of a
//! TTL. It can expire or be lost in a failover, so a commit checks its token and the store version.
//! <https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>

use rsc_group_core::{LoadError, RawFields, StoreVersion, Tombstone};
use rsc_protocol::Timestamp;
use rsc_store::{Conflict, LockResult, MutexToken, ReadResult, WriteOutcome};
use tokio::time::Instant;

use super::context::Txn;
use crate::error::{Absence, Corruption, TxnError, may_have_executed};
use crate::group::state::MutexState;
use crate::metrics;
use crate::runtime::backoff::MutexBackoff;

/// An acquired group mutex.
pub(super) struct GroupLock {
    pub(super) token: MutexToken,
    /// Redis time at acquisition.
    pub(super) now: Timestamp,
    /// When the request was sent. The mutex TTL started no earlier than this.
    pub(super) requested_at: Instant,
    /// The metadata key has a TTL, which must be removed before it deletes the group.
    pub(super) key_has_ttl: bool,
}

impl GroupLock {
    /// Extends the mutex before a write if a third of its TTL has passed.
    ///
    /// # Errors
    /// Returns the outcome to report instead of sending the write.
    pub(super) async fn renew_if_needed(&self, txn: &Txn<'_>) -> Result<(), WriteOutcome> {
        if txn.now() - self.requested_at <= txn.env.settings.mutex_ttl / 3 {
            return Ok(());
        }
        match txn.env.store.extend_lock(txn.group, &self.token).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(WriteOutcome::Conflict(Conflict::MutexLost)),
            Err(error) => Err(WriteOutcome::NotApplied(error)),
        }
    }
}

/// A metadata key that does not hold this group's valid metadata.
pub(super) enum UnusableKey {
    /// The tombstone may belong to another group with the same key.
    Missing { tombstone: Option<Box<Tombstone>> },
    /// The key belongs to another group.
    Collision,
    /// The version is set if that much could be decoded.
    Corrupt { cause: Corruption, version: Option<StoreVersion> },
}

impl UnusableKey {
    /// Distinguishes a group that does not exist from data loss (protocol: "Group lifecycle").
    pub(super) async fn classify(self, txn: &Txn<'_>) -> TxnError {
        match self {
            Self::Missing { tombstone: Some(tombstone) } if tombstone.belongs_to(txn.group) => {
                TxnError::Absent(Absence::of(&tombstone))
            }
            Self::Missing { .. } if txn.state.cache.last_seen().is_some() => TxnError::Missing,
            // Not cached, because an operator may repair the index.
            Self::Missing { .. } => match txn.env.index.index_contains(txn.group).await {
                Ok(true) => TxnError::Missing,
                Ok(false) => TxnError::Absent(Absence::Unknown),
                Err(error) => TxnError::Store(error),
            },
            Self::Collision => TxnError::Absent(Absence::KeyCollision),
            Self::Corrupt { cause, .. } => {
                metrics::corrupt_load();
                TxnError::Corrupt(cause)
            }
        }
    }
}

/// `Ok` if the cache now matches the stored metadata.
pub(super) type LoadResult = Result<(), UnusableKey>;

/// Acquires the mutex, waiting until the transaction's lock deadline, and updates the cache.
pub(super) async fn acquire(txn: &mut Txn<'_>) -> Result<(GroupLock, LoadResult), TxnError> {
    let host = txn.env.host;
    let store = txn.env.store;
    let group = txn.group;
    let timing = txn.timing();
    let mut takeover = None;
    let mut backoff = MutexBackoff::new();
    loop {
        let state = &mut *txn.state;
        let token = state.tokens.generate();
        let requested_at = host.now();
        let result = store.lock_and_load(group, &token, takeover.as_ref(), state.cache.version()).await;
        let received_at = host.now();
        let (now, key_has_ttl, loaded) = match result {
            Ok(LockResult::Busy { holder }) => {
                // An actor runs one transaction at a time, so any earlier token of its own leaked.
                let leaked = state.tokens.recognize(&holder);
                if leaked.is_some() && leaked != takeover {
                    takeover = leaked;
                    continue;
                }
                state.mutex = MutexState::Released;
                tracing::debug!(%group, holder, "the mutex is busy");
                host.on_mutex_busy(group);
                let delay = backoff.next_delay(host.random());
                if received_at + delay >= txn.lock_deadline {
                    return Err(TxnError::LockTimeout);
                }
                host.sleep(delay).await;
                continue;
            }
            Ok(LockResult::Unchanged { now, has_ttl }) => (now, has_ttl, Ok(())),
            Ok(LockResult::Changed { now, changes, has_ttl }) => {
                state.peer_wrote_at = Some(received_at);
                state.replication.on_reload();
                if !state.cache.valid_mut().is_some_and(|cached| cached.apply_changes(&changes, timing)) {
                    // Lock again without a cached version to get a full load.
                    state.cache.invalidate();
                    takeover = Some(token);
                    continue;
                }
                if cfg!(debug_assertions) {
                    verify_cache(txn).await;
                }
                (now, has_ttl, Ok(()))
            }
            Ok(LockResult::Loaded { now, fields, has_ttl }) => {
                if state.cache.valid().is_some() {
                    state.peer_wrote_at = Some(received_at);
                }
                state.replication.on_reload();
                (now, has_ttl, decode_into_cache(txn, &fields))
            }
            Ok(LockResult::Missing { now, tombstone }) => {
                state.grace.on_key_missing();
                (now, false, Err(UnusableKey::Missing { tombstone: tombstone.map(Box::new) }))
            }
            Ok(LockResult::WrongType { now, found }) => {
                (now, false, Err(UnusableKey::Corrupt { cause: Corruption::WrongType(found), version: None }))
            }
            Err(error) => {
                tracing::debug!(%group, %error, "failed to acquire group mutex");
                if may_have_executed(&error) {
                    state.mutex = MutexState::MaybeHeld;
                }
                return Err(TxnError::Store(error));
            }
        };
        if loaded.is_err() {
            txn.state.cache.invalidate();
        }
        txn.state.mutex = MutexState::Held(token.clone());
        txn.observe_round_trip(requested_at, received_at, now);
        return Ok((GroupLock { token, now, requested_at, key_has_ttl }, loaded));
    }
}

/// Updates the mutex state after a locked write, whose script releases the mutex if it runs.
pub(super) fn after_write(txn: &mut Txn<'_>, outcome: &WriteOutcome) {
    txn.state.mutex = match outcome {
        WriteOutcome::Applied(_) | WriteOutcome::Conflict(_) => MutexState::Released,
        // Redis is responding, so the mutex can be released normally.
        WriteOutcome::NotApplied(error) if !may_have_executed(error) => return,
        WriteOutcome::NotApplied(_) | WriteOutcome::Unknown(_) => MutexState::MaybeHeld,
    };
}

pub(super) async fn unlock_if_held(txn: &mut Txn<'_>) {
    let MutexState::Held(token) = &txn.state.mutex else { return };
    txn.state.mutex = match txn.env.store.unlock(txn.group, token).await {
        Ok(()) => MutexState::Released,
        Err(error) => {
            tracing::debug!(group = %txn.group, %error, "failed to release group mutex");
            MutexState::MaybeHeld
        }
    };
}

fn decode_into_cache(txn: &mut Txn<'_>, fields: &RawFields) -> LoadResult {
    let loaded = rsc_group_core::load(txn.group, fields, txn.timing()).map_err(|error| match error {
        LoadError::Collision { .. } => UnusableKey::Collision,
        error => {
            UnusableKey::Corrupt { cause: error.into(), version: rsc_group_core::read_version(fields).ok() }
        }
    })?;
    txn.state.cache.replace(loaded, rsc_group_core::has_changelog(fields));
    Ok(())
}

/// Checks that applying a peer's changes gave the same result as a full load.
async fn verify_cache(txn: &mut Txn<'_>) {
    if let Ok(ReadResult::Metadata { fields, .. }) = txn.env.store.read(txn.group).await
        && let Ok(stored) = rsc_group_core::load(txn.group, &fields, txn.timing())
        && let Some(cached) = txn.state.cache.valid()
        && cached.store_version == stored.store_version
    {
        // The cause may be a manual edit rather than a bug, so only tests panic.
        if *cached != stored {
            txn.env.host.on_cache_mismatch(cached, &stored);
            tracing::error!(group = %txn.group, "cache differs from stored metadata");
            txn.state.cache.replace(stored, rsc_group_core::has_changelog(&fields));
        }
    }
}
