//! An in-memory store for demos and tests.
//!
//! It uses the same keys and fields as the Redis store, so the same code decodes both. It has no
//! messages, and so does not implement [`MessageStore`].

mod clock;
mod history;
mod keyspace;
mod stream_metadata;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use rsc_group_core::{RawFields, RoutingState, StoreVersion, Tombstone, Write, WriteKind, changes_since};
use rsc_protocol::instance::StoreType;
use rsc_protocol::keys::Keys;
use rsc_protocol::replicas::ReplicatedMaster;
use rsc_protocol::{GroupKey, Timestamp};

use self::clock::Clock;
pub use self::keyspace::{Content, Keyspace};
use crate::api::traits::{GroupIndex, GroupStore, HealthCheck, MessageStore, MetadataStore};
use crate::api::types::{
    AccessCheck, Conflict, LockResult, MutexToken, ReadResult, RenewOutcome, ReplicaShortfall, StoreError,
    WriteOutcome,
};
use crate::fields::{
    HashUpdate, LIVE_REVISION, REVISION, TOMBSTONE_IDENTITY_LEN, WRITE_ID, blocked_deletion, initial_version,
    parse_tombstone, partial_create, tombstone_fields, wrong_index_type, wrong_mutex_type,
};
use crate::metrics::{self, Operation};

/// Group metadata in process memory. Clones share their data.
#[derive(Clone, Debug)]
pub struct MemoryStore {
    keys: Keys,
    mutex_ttl_ms: i64,
    clock: Clock,
    keyspace: Arc<Mutex<Keyspace>>,
}

const MAX_HISTORY_ENTRIES: usize = 1000;

impl MemoryStore {
    /// Creates an empty store whose time follows tokio's clock. `mutex_ttl` is raised to at least 1 ms.
    #[must_use]
    pub fn new(keys: Keys, mutex_ttl: Duration) -> Self {
        let mutex_ttl_ms = i64::try_from(mutex_ttl.as_millis()).unwrap_or(i64::MAX).max(1);
        MemoryStore { keys, mutex_ttl_ms, clock: Clock::start(), keyspace: Arc::default() }
    }

    /// Moves the store's time ahead of tokio's clock, to simulate a jump of the Redis clock.
    pub fn jump_clock(&self, by: Duration) {
        self.clock.jump(by);
    }

    /// Accesses the keyspace atomically, for example to simulate data loss or corruption.
    pub fn edit<T>(&self, edit: impl FnOnce(&mut Keyspace) -> T) -> T {
        edit(&mut self.locked().0)
    }

    /// Locks the keyspace and removes expired keys.
    fn locked(&self) -> (MutexGuard<'_, Keyspace>, Timestamp) {
        let mut keyspace = self.keyspace.lock();
        let now = self.clock.now();
        keyspace.set_now(now);
        (keyspace, now)
    }

    fn try_commit(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> Result<WriteOutcome, StoreError> {
        let metadata = self.keys.metadata(group);
        let mutex = self.keys.mutex(group);
        let (mut keyspace, _) = self.locked();
        if !self.holds(&keyspace, &mutex, token)? {
            return Ok(WriteOutcome::Conflict(Conflict::MutexLost));
        }
        keyspace.remove(&mutex);
        if let Some(conflict) = find_conflict(&keyspace, &metadata, expected) {
            return Ok(WriteOutcome::Conflict(conflict));
        }
        let update = HashUpdate::new(expected, write);
        if let Some(fields) = keyspace.hash_mut(&metadata) {
            apply(fields, &update);
        }
        if keyspace.persist(&metadata) {
            metrics::ttl_removed();
        }
        self.remove_tombstone(&mut keyspace, group);
        self.append_history(&mut keyspace, group, write);
        Ok(WriteOutcome::Applied(update.version))
    }

    fn try_create(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        tombstone: Option<&Tombstone>,
        write: &Write,
    ) -> Result<WriteOutcome, StoreError> {
        if !matches!(write.kind, WriteKind::Full { .. }) {
            return Err(partial_create());
        }
        let metadata = self.keys.metadata(group);
        let mutex = self.keys.mutex(group);
        let (mut keyspace, _) = self.locked();
        let holder = mutex_holder(&keyspace, &mutex)?;
        if holder.is_some_and(|holder| holder != token.as_str()) {
            return Ok(WriteOutcome::Conflict(Conflict::MutexLost));
        }
        let stored = read_tombstone(&keyspace, &self.keys.tombstone(group));
        let conflict = match keyspace.content(&metadata) {
            Some(Content::Hash(_)) => Some(Conflict::Exists),
            Some(_) => Some(Conflict::WrongType),
            None if identity(stored.as_ref()) != identity(tombstone) => Some(Conflict::TombstoneMismatch),
            None => None,
        };
        if let Some(conflict) = conflict {
            keyspace.remove(&mutex);
            return Ok(WriteOutcome::Conflict(conflict));
        }
        let update = HashUpdate::new(&initial_version(tombstone), write);
        let mut fields = RawFields::new();
        apply(&mut fields, &update);
        keyspace.set(&metadata, Content::Hash(fields));
        self.remove_tombstone(&mut keyspace, group);
        self.acquire_mutex(&mut keyspace, &mutex, token);
        self.append_history(&mut keyspace, group, write);
        Ok(WriteOutcome::Applied(update.version))
    }

    fn try_delete(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: Option<&StoreVersion>,
        tombstone: &Tombstone,
    ) -> Result<WriteOutcome, StoreError> {
        let metadata = self.keys.metadata(group);
        let mutex = self.keys.mutex(group);
        let (mut keyspace, _) = self.locked();
        if !self.holds(&keyspace, &mutex, token)? {
            return Ok(WriteOutcome::Conflict(Conflict::MutexLost));
        }
        for (key, kind, purpose) in [
            (self.keys.history(group), "stream", "history"),
            (self.keys.tombstone(group), "hash", "tombstone"),
        ] {
            if let Some(found) = keyspace.content(&key).map(Content::kind).filter(|found| *found != kind) {
                return Err(blocked_deletion(&key, found, purpose));
            }
        }
        keyspace.remove(&mutex);
        if let Some(conflict) = expected.and_then(|expected| find_conflict(&keyspace, &metadata, expected)) {
            return Ok(WriteOutcome::Conflict(conflict));
        }
        keyspace.remove(&metadata);
        keyspace.remove(&self.keys.history(group));
        let fields = tombstone_fields(tombstone);
        let fields = fields.into_iter().map(|(name, text)| (name.to_owned(), text.into_bytes())).collect();
        let key = self.keys.tombstone(group);
        keyspace.set(&key, Content::Hash(fields));
        keyspace.expire_in(&key, i64::try_from(Tombstone::TTL_MS).unwrap_or(i64::MAX));
        Ok(WriteOutcome::Applied(StoreVersion::default()))
    }

    /// Keeps a key of another type, which may belong to another application.
    fn remove_tombstone(&self, keyspace: &mut Keyspace, group: &GroupKey) {
        let key = self.keys.tombstone(group);
        if matches!(keyspace.content(&key), Some(Content::Hash(_))) {
            keyspace.remove(&key);
        }
    }

    fn acquire_mutex(&self, keyspace: &mut Keyspace, mutex: &str, token: &MutexToken) {
        keyspace.set(mutex, Content::Text(token.as_str().as_bytes().to_vec()));
        keyspace.expire_in(mutex, self.mutex_ttl_ms);
    }

    /// Limits another holder's TTL to the configured one, like `busy` in `common.lua`.
    fn cap_mutex_ttl(&self, keyspace: &mut Keyspace, mutex: &str) {
        if keyspace.ttl_ms(mutex).is_none_or(|left| left > self.mutex_ttl_ms) {
            keyspace.expire_in(mutex, self.mutex_ttl_ms);
        }
    }

    fn append_history(&self, keyspace: &mut Keyspace, group: &GroupKey, write: &Write) {
        let Some(entry) = &write.history else { return };
        if !keyspace.append(&self.keys.history(group), entry, MAX_HISTORY_ENTRIES) {
            metrics::history_failed();
        }
    }

    fn read_group(&self, keyspace: &Keyspace, group: &GroupKey, now: Timestamp) -> ReadResult {
        let metadata = self.keys.metadata(group);
        match keyspace.content(&metadata) {
            None => {
                ReadResult::Missing { now, tombstone: read_tombstone(keyspace, &self.keys.tombstone(group)) }
            }
            Some(Content::Hash(fields)) => ReadResult::Metadata {
                now,
                fields: fields.clone(),
                has_ttl: keyspace.ttl_ms(&metadata).is_some(),
                invalid_mutex_type: None,
            },
            Some(other) => ReadResult::WrongType { now, found: other.kind().to_owned() },
        }
    }

    fn try_lock_and_load(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        takeover: Option<&MutexToken>,
        cached: Option<&StoreVersion>,
    ) -> Result<LockResult, StoreError> {
        let mutex = self.keys.mutex(group);
        let (mut keyspace, now) = self.locked();
        let is_own_token = |holder: &str| {
            holder == token.as_str() || takeover.is_some_and(|takeover| holder == takeover.as_str())
        };
        if let Some(holder) = mutex_holder(&keyspace, &mutex)?.filter(|holder| !is_own_token(holder)) {
            self.cap_mutex_ttl(&mut keyspace, &mutex);
            return Ok(LockResult::Busy { holder });
        }
        self.acquire_mutex(&mut keyspace, &mutex, token);
        Ok(match self.read_group(&keyspace, group, now) {
            ReadResult::Metadata { now, fields, has_ttl, .. }
                if cached.is_some_and(|cached| has_version(&fields, cached)) =>
            {
                LockResult::Unchanged { now, has_ttl }
            }
            ReadResult::Metadata { now, fields, has_ttl, .. } => {
                match cached.and_then(|cached| changes_since(&fields, cached)) {
                    Some(changes) => LockResult::Changed { now, changes, has_ttl },
                    None => LockResult::Loaded { now, fields, has_ttl },
                }
            }
            ReadResult::Missing { now, tombstone } => LockResult::Missing { now, tombstone },
            ReadResult::WrongType { now, found } => LockResult::WrongType { now, found },
        })
    }

    fn with_index<T>(&self, work: impl FnOnce(&mut BTreeSet<String>) -> T) -> Result<T, StoreError> {
        let key = self.keys.groups();
        let (mut keyspace, _) = self.locked();
        match keyspace.set_mut(&key) {
            Some(index) => Ok(work(index)),
            None => Err(wrong_index_type(&key)),
        }
    }

    /// Whether `token` holds the mutex.
    fn holds(&self, keyspace: &Keyspace, mutex: &str, token: &MutexToken) -> Result<bool, StoreError> {
        Ok(mutex_holder(keyspace, mutex)?.as_deref() == Some(token.as_str()))
    }

    fn release_mutex(&self, mutex: &str, token: &MutexToken) -> Result<(), StoreError> {
        let (mut keyspace, _) = self.locked();
        if self.holds(&keyspace, mutex, token)? {
            keyspace.remove(mutex);
        }
        Ok(())
    }

    fn renew_mutex(&self, mutex: &str, token: &MutexToken) -> Result<bool, StoreError> {
        let (mut keyspace, _) = self.locked();
        let held = self.holds(&keyspace, mutex, token)?;
        if held {
            keyspace.expire_in(mutex, self.mutex_ttl_ms);
        }
        Ok(held)
    }
}

/// Returns the token that holds the mutex. Fails if the key is not a string.
fn mutex_holder(keyspace: &Keyspace, mutex: &str) -> Result<Option<String>, StoreError> {
    match keyspace.content(mutex) {
        None => Ok(None),
        Some(Content::Text(token)) => Ok(Some(String::from_utf8_lossy(token).into_owned())),
        Some(other) => Err(wrong_mutex_type(mutex, other.kind())),
    }
}

fn read_tombstone(keyspace: &Keyspace, key: &str) -> Option<Tombstone> {
    match keyspace.content(key) {
        Some(Content::Hash(fields)) => parse_tombstone(fields),
        _ => None,
    }
}

/// Returns the fields by which `create` compares tombstones.
fn identity(tombstone: Option<&Tombstone>) -> Option<Vec<String>> {
    let fields = tombstone.map(tombstone_fields)?;
    Some(fields.into_iter().take(TOMBSTONE_IDENTITY_LEN).map(|(_, text)| text).collect())
}

fn has_version(fields: &RawFields, version: &StoreVersion) -> bool {
    let field_or =
        |name: &str, default: &'static str| fields.get(name).map_or(default.as_bytes(), Vec::as_slice);
    field_or(REVISION, "") == version.revision.to_string().as_bytes()
        && field_or(LIVE_REVISION, "0") == version.live_revision.to_string().as_bytes()
        && field_or(WRITE_ID, "") == version.write_id.as_bytes()
}

fn find_conflict(keyspace: &Keyspace, metadata: &str, expected: &StoreVersion) -> Option<Conflict> {
    match keyspace.content(metadata) {
        None => Some(Conflict::Missing),
        Some(Content::Hash(fields)) if has_version(fields, expected) => None,
        Some(Content::Hash(_)) => Some(Conflict::VersionMismatch),
        Some(_) => Some(Conflict::WrongType),
    }
}

fn apply(fields: &mut RawFields, update: &HashUpdate<'_>) {
    for (name, text) in &update.set {
        fields.insert(name.clone().into_owned(), text.as_bytes().to_vec());
    }
    for name in &update.remove {
        fields.remove(name);
    }
}

impl GroupStore for MemoryStore {
    fn message_store(&self) -> Option<&dyn MessageStore> {
        None
    }
}

#[async_trait]
impl MetadataStore for MemoryStore {
    async fn lock_and_load(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        takeover: Option<&MutexToken>,
        cached: Option<&StoreVersion>,
    ) -> Result<LockResult, StoreError> {
        let result = self.try_lock_and_load(group, token, takeover, cached);
        metrics::record_lock(&result);
        result
    }

    async fn commit(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> WriteOutcome {
        let outcome = self.try_commit(group, token, expected, write).unwrap_or_else(WriteOutcome::NotApplied);
        metrics::record_write(Operation::of(&write.kind), &outcome);
        outcome
    }

    async fn try_renew_leases(
        &self,
        _: &GroupKey,
        _: &StoreVersion,
        _: Option<&Write>,
        _: RangeInclusive<Timestamp>,
    ) -> RenewOutcome {
        RenewOutcome::Declined
    }

    /// There is no round trip to save.
    fn supports_fast_path(&self) -> bool {
        false
    }

    fn is_replicated(&self, _: &GroupKey) -> bool {
        false
    }

    async fn replicas_confirm(&self, _: &GroupKey, _: Duration) -> bool {
        true
    }

    fn replicated_masters(&self) -> Vec<ReplicatedMaster> {
        Vec::new()
    }

    /// The configuration requires no replicas of a memory store, so none can be missing.
    async fn commit_replicated(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
        _max_wait: Duration,
    ) -> (WriteOutcome, Option<ReplicaShortfall>) {
        (self.commit(group, token, expected, write).await, None)
    }

    async fn unlock(&self, group: &GroupKey, token: &MutexToken) -> Result<(), StoreError> {
        self.release_mutex(&self.keys.mutex(group), token)
    }

    async fn extend_lock(&self, group: &GroupKey, token: &MutexToken) -> Result<bool, StoreError> {
        self.renew_mutex(&self.keys.mutex(group), token)
    }

    async fn create(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        tombstone: Option<&Tombstone>,
        write: &Write,
    ) -> WriteOutcome {
        let outcome =
            self.try_create(group, token, tombstone, write).unwrap_or_else(WriteOutcome::NotApplied);
        metrics::record_write(Operation::Create, &outcome);
        outcome
    }

    async fn delete(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: Option<&StoreVersion>,
        tombstone: &Tombstone,
    ) -> WriteOutcome {
        let outcome =
            self.try_delete(group, token, expected, tombstone).unwrap_or_else(WriteOutcome::NotApplied);
        metrics::record_write(Operation::Delete, &outcome);
        outcome
    }

    async fn read(&self, group: &GroupKey) -> Result<ReadResult, StoreError> {
        let (keyspace, now) = self.locked();
        Ok(self.read_group(&keyspace, group, now))
    }

    async fn read_version(&self, group: &GroupKey) -> Result<Option<StoreVersion>, StoreError> {
        Ok(match self.read(group).await? {
            ReadResult::Metadata { fields, .. } => rsc_group_core::read_version(&fields).ok(),
            ReadResult::Missing { .. } | ReadResult::WrongType { .. } => None,
        })
    }

    /// Sends the caller to [`Self::read`], which transfers nothing here.
    async fn read_routing(&self, _: &GroupKey) -> Result<Option<RoutingState>, StoreError> {
        Ok(None)
    }
}

#[async_trait]
impl GroupIndex for MemoryStore {
    async fn index(&self) -> Result<Vec<String>, StoreError> {
        self.with_index(|index| index.iter().cloned().collect())
    }

    async fn stream_index(&self, stream_prefix: &str) -> Result<Vec<GroupKey>, StoreError> {
        let entries = self.index().await?;
        let candidates = entries.iter().flat_map(|entry| self.keys.candidate_groups(entry));
        Ok(candidates.filter(|group| group.stream_prefix() == stream_prefix).collect())
    }

    async fn index_contains(&self, group: &GroupKey) -> Result<bool, StoreError> {
        self.with_index(|index| index.contains(&self.keys.metadata(group)))
    }

    async fn index_add(&self, group: &GroupKey) -> Result<(), StoreError> {
        self.with_index(|index| index.insert(self.keys.metadata(group))).map(|_| ())
    }

    async fn index_remove(&self, group: &GroupKey) -> Result<(), StoreError> {
        self.with_index(|index| index.remove(&self.keys.metadata(group))).map(|_| ())
    }

    async fn remove_expired_tombstones(&self) -> Result<(), StoreError> {
        // Tombstones have a TTL here, which locking the keyspace applies.
        drop(self.locked());
        Ok(())
    }
}

#[async_trait]
impl HealthCheck for MemoryStore {
    async fn ping(&self) -> Result<Timestamp, StoreError> {
        Ok(self.clock.now())
    }

    /// There is no server, and there are no permissions.
    async fn preflight(&self) -> Result<(), StoreError> {
        Ok(())
    }

    async fn check_access(&self, _: &[GroupKey]) -> Result<AccessCheck, StoreError> {
        Ok(AccessCheck::default())
    }

    fn kind(&self) -> StoreType {
        StoreType::Memory
    }
}
