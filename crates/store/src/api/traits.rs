//! The storage traits.
//!
//! Every round trip is bounded by the command timeout. Methods fail with a [`StoreError`] if Redis
//! is unavailable or rejects a command. Callers must derive deadlines from the returned Redis time,
//! never from a local clock (protocol: "Redis storage").

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use async_trait::async_trait;
use rsc_group_core::{RoutingState, ShardSet, StoreVersion, Tombstone, Write};
use rsc_protocol::instance::StoreType;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::replicas::ReplicatedMaster;
use rsc_protocol::{GroupKey, Timestamp};

use crate::api::cursors::Cursors;
use crate::api::drain::{DrainStatus, ShardDeletion};
use crate::api::fences::Fences;
use crate::api::manifest::Manifest;
use crate::api::node_memory::RedisNodes;
use crate::api::pending::PendingMessages;
use crate::api::stream_data::{DecodedSettings, StreamData, StreamSettings};
use crate::api::stream_reads::{HistoryPage, StreamReads};
use crate::api::types::{
    AccessCheck, LockResult, MutexToken, ProvisionError, ReadResult, RenewOutcome, ReplicaShortfall,
    StoreError, WriteOutcome,
};

/// A storage backend for the coordinator.
pub trait GroupStore: MetadataStore + GroupIndex + GroupHistory + StreamMetadata + HealthCheck {
    /// Returns the operations on shards and dead letters, or `None` if the store has no messages.
    fn message_store(&self) -> Option<&dyn MessageStore>;
}

/// The operations on shards, their fences and dead letters. Only Redis has them.
pub trait MessageStore:
    StreamAdmin + StreamData + StreamReads + Cursors + Fences + PendingMessages + RedisNodes
{
    /// Returns the shortest recent round trip to Redis, or zero if none has been measured.
    fn round_trip(&self) -> Duration;

    /// Returns how many calls to keep in flight, given the number that suits a Redis nearby.
    ///
    /// Calls to a distant Redis spend their time on the way, where they delay no other client.
    fn concurrency(&self, nearby: usize) -> usize {
        /// The time in which Redis works off the calls that suit a Redis nearby.
        const WORK_MS: u128 = 16;
        /// The calls arrive together, and the last one must still meet its command timeout.
        const MAX_FACTOR: u128 = 8;
        let factor = (1 + self.round_trip().as_millis() / WORK_MS).min(MAX_FACTOR);
        nearby * factor as usize
    }
}

/// Group metadata and the mutex that protects it.
#[async_trait]
pub trait MetadataStore: Send + Sync + 'static {
    /// Acquires the group mutex and loads the metadata unless it is still at version `cached`.
    ///
    /// `takeover` is the token of an earlier attempt with an unknown outcome. If it still holds the
    /// mutex, `token` replaces it, so that a delayed commit from that attempt fails.
    ///
    /// # Errors
    /// After an error the mutex may be held until its TTL expires.
    async fn lock_and_load(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        takeover: Option<&MutexToken>,
        cached: Option<&StoreVersion>,
    ) -> Result<LockResult, StoreError>;

    /// Applies `write` if `token` holds the mutex and the stored version is `expected`.
    ///
    /// Also removes any TTL from the metadata key and appends to the history. Releases the mutex,
    /// even on a conflict.
    async fn commit(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> WriteOutcome;

    /// Renews member leases in one round trip, without taking the group mutex.
    ///
    /// The write is applied atomically, and only if:
    /// - the group is unlocked and has no tombstone,
    /// - the metadata key exists, has no TTL and is at version `expected`, and
    /// - Redis `TIME` is within `times`.
    ///
    /// Otherwise returns `Declined`; retry on the locked path. Without a write, only checks the
    /// conditions.
    async fn try_renew_leases(
        &self,
        group: &GroupKey,
        expected: &StoreVersion,
        write: Option<&Write>,
        times: RangeInclusive<Timestamp>,
    ) -> RenewOutcome;

    /// Returns `false` if [`Self::try_renew_leases`] always declines.
    fn supports_fast_path(&self) -> bool;

    /// Returns whether replicas may have to confirm the changes of `group`.
    fn is_replicated(&self, group: &GroupKey) -> bool;

    /// Returns whether the replicas confirm a write to the master of `group` within `max_wait`.
    async fn replicas_confirm(&self, group: &GroupKey, max_wait: Duration) -> bool;

    /// Returns the masters whose replicas the clients must wait for (protocol: "Replicas").
    fn replicated_masters(&self) -> Vec<ReplicatedMaster>;

    /// Like [`Self::commit`], but also waits for the replicas, at most for `max_wait`.
    ///
    /// A shortfall is reported but does not undo the write.
    async fn commit_replicated(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
        max_wait: Duration,
    ) -> (WriteOutcome, Option<ReplicaShortfall>);

    /// Releases the group mutex if `token` holds it. After an error the mutex expires by its TTL.
    async fn unlock(&self, group: &GroupKey, token: &MutexToken) -> Result<(), StoreError>;

    /// Resets the TTL of the group mutex. Returns `false` if `token` no longer holds it.
    async fn extend_lock(&self, group: &GroupKey, token: &MutexToken) -> Result<bool, StoreError>;

    /// Creates the metadata key from a full `write` and removes the tombstone.
    ///
    /// Conflicts if the key exists, another token holds the mutex, or the stored tombstone is not
    /// `tombstone`. On success `token` **keeps** the mutex, so that the group stays locked until
    /// its shards are provisioned.
    async fn create(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        tombstone: Option<&Tombstone>,
        write: &Write,
    ) -> WriteOutcome;

    /// Deletes the metadata and history, writes `tombstone` and releases the mutex.
    ///
    /// Without `expected`, the metadata key is deleted even if it is corrupt or of the wrong type.
    /// Nothing is deleted if the history or tombstone key has the wrong type, because it may belong
    /// to another application.
    async fn delete(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: Option<&StoreVersion>,
        tombstone: &Tombstone,
    ) -> WriteOutcome;

    /// Reads a group without taking the mutex.
    async fn read(&self, group: &GroupKey) -> Result<ReadResult, StoreError>;

    /// Reads only the stored version. Returns `None` if the metadata is missing or has no valid
    /// version.
    async fn read_version(&self, group: &GroupKey) -> Result<Option<StoreVersion>, StoreError>;

    /// Reads only the state that routing needs, at a cost that does not depend on the members.
    ///
    /// Returns `None` if the caller must use [`Self::read`] instead. The state can belong to another
    /// group with the same key.
    async fn read_routing(&self, group: &GroupKey) -> Result<Option<RoutingState>, StoreError>;
}

/// The set of all groups, used to discover them after a restart.
#[async_trait]
pub trait GroupIndex: Send + Sync + 'static {
    /// Returns the metadata keys in the index, in no particular order.
    async fn index(&self) -> Result<Vec<String>, StoreError>;

    /// Returns the groups of one stream that [`Self::index_add`] has added and that are still in the index.
    ///
    /// The cost does not depend on other streams. The result lacks groups from before 0.11.
    async fn stream_index(&self, stream_prefix: &str) -> Result<Vec<GroupKey>, StoreError>;

    /// Returns whether the group is in the index.
    async fn index_contains(&self, group: &GroupKey) -> Result<bool, StoreError>;

    /// Adds the group to the index.
    async fn index_add(&self, group: &GroupKey) -> Result<(), StoreError>;

    /// Removes a deleted group from the index, and schedules the removal of its tombstone.
    async fn index_remove(&self, group: &GroupKey) -> Result<(), StoreError>;

    /// Removes the scheduled tombstones that are older than [`Tombstone::TTL_MS`].
    async fn remove_expired_tombstones(&self) -> Result<(), StoreError>;
}

/// The recent changes of each group.
#[async_trait]
pub trait GroupHistory: Send + Sync + 'static {
    /// Returns up to `limit` history entries older than `before`, newest first.
    async fn history(
        &self,
        group: &GroupKey,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryPage, StoreError>;
}

/// The mutex, the settings and the manifest of each stream.
///
/// A write that fails may have been applied. All methods work while Redis is at `maxmemory`.
#[async_trait]
pub trait StreamMetadata: Send + Sync + 'static {
    /// Acquires the stream mutex, which serializes creation, resizing and data operations.
    ///
    /// Returns the holder if another token has it.
    async fn lock_stream(
        &self,
        stream_prefix: &str,
        token: &MutexToken,
    ) -> Result<Option<String>, StoreError>;

    /// Resets the TTL of the stream mutex. Returns `false` if `token` no longer holds it.
    async fn extend_stream_lock(&self, stream_prefix: &str, token: &MutexToken) -> Result<bool, StoreError>;

    /// Releases the stream mutex if `token` holds it. After an error the mutex expires by its TTL.
    async fn unlock_stream(&self, stream_prefix: &str, token: &MutexToken) -> Result<(), StoreError>;

    /// Returns the settings of every stream that has any, or why they are unreadable.
    async fn decode_stream_settings(&self) -> Result<DecodedSettings, StoreError>;

    /// Returns the settings of every stream that has readable ones, by stream prefix.
    async fn all_stream_settings(&self) -> Result<BTreeMap<String, StreamSettings>, StoreError> {
        let decoded = self.decode_stream_settings().await?;
        Ok(decoded.into_iter().filter_map(|(prefix, settings)| Some((prefix, settings.ok()?))).collect())
    }

    /// Returns the settings of one stream.
    ///
    /// # Errors
    /// [`StoreError::Unreadable`] if they cannot be decoded, so that no caller replaces them.
    async fn stream_settings(&self, prefix: &str) -> Result<Option<StreamSettings>, StoreError>;

    /// Replaces or removes the settings of a stream.
    async fn set_stream_settings(
        &self,
        prefix: &str,
        settings: Option<&StreamSettings>,
    ) -> Result<(), StoreError>;

    /// Returns the manifest of a stream, which is empty if none is stored.
    async fn manifest(&self, prefix: &str) -> Result<Manifest, StoreError>;

    /// Adds groups and shards to the manifest of a stream, replacing shards with the same index.
    async fn add_to_manifest(&self, prefix: &str, additions: &Manifest) -> Result<(), StoreError>;

    /// Removes one shard from the manifest of a stream.
    async fn remove_from_manifest(&self, prefix: &str, shard: u32) -> Result<(), StoreError>;

    /// Deletes the manifest of a stream.
    async fn delete_manifest(&self, prefix: &str) -> Result<(), StoreError>;
}

/// Creates, checks and deletes shards.
#[async_trait]
pub trait StreamAdmin: Send + Sync + 'static {
    /// Runs `XGROUP CREATE <shard> <group> 0 MKSTREAM` for each shard. Idempotent.
    ///
    /// # Errors
    /// Also fails if a shard key is not a stream.
    async fn provision(
        &self,
        stream_prefix: &str,
        consumer_group: &str,
        shards: &ShardSet,
    ) -> Result<(), ProvisionError>;

    /// Checks that Redis would accept [`Self::provision`], without creating anything.
    ///
    /// # Errors
    /// Those of [`Self::provision`].
    async fn check_provision(
        &self,
        stream_prefix: &str,
        consumer_group: &str,
        shards: &ShardSet,
    ) -> Result<(), ProvisionError>;

    /// Checks whether each shard is drained (protocol: "Resizing").
    ///
    /// A shard is drained if its stream does not exist, or if all `coordinated` groups exist on it
    /// and no Redis consumer group, coordinated or not, has undelivered or pending messages.
    ///
    /// Each shard is checked atomically, unless messages and dangling entries alternate more than
    /// about 1,000 times. The check then takes several calls and can miss an entry moved by `XCLAIM
    /// FORCE` or `XGROUP SETID` in between. [`Self::delete_shard`] never relies on such a result.
    async fn check_drained(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        coordinated: &[String],
    ) -> Result<BTreeMap<u32, DrainStatus>, StoreError>;

    /// Returns the time of the server that owns each shard, for [`Self::delete_shard`].
    async fn shard_times(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
    ) -> Result<BTreeMap<u32, Timestamp>, StoreError>;

    /// Atomically checks that a shard is drained and deletes its stream. Idempotent.
    ///
    /// If messages and dangling entries alternate more than about 5,000 times, the result is
    /// [`PendingUndecided`](rsc_protocol::resize::BlockReason::PendingUndecided) until those entries are
    /// acknowledged.
    ///
    /// The `hashes`, which must be in the shard's slot, are deleted with it.
    ///
    /// `not_after` is a deadline on the shard server's clock. It prevents a delayed command from
    /// deleting a stream that a later resize has recreated.
    ///
    /// # Errors
    /// After an error the stream may have been deleted.
    async fn delete_shard(
        &self,
        stream_prefix: &str,
        shard: u32,
        coordinated: &[String],
        hashes: &[String],
        not_after: Timestamp,
    ) -> Result<ShardDeletion, StoreError>;
}

/// Checks that the store is reachable and usable.
#[async_trait]
pub trait HealthCheck: Send + Sync + 'static {
    /// Returns Redis `TIME`.
    async fn ping(&self) -> Result<Timestamp, StoreError>;

    /// Checks connectivity, server mode and permissions at startup.
    ///
    /// # Errors
    /// [`StoreError::Misconfigured`] is permanent. Other errors may be transient.
    async fn preflight(&self) -> Result<(), StoreError>;

    /// Finds missing ACL permissions and server conditions that block writes.
    ///
    /// Covers the keys, shards and shard fences of `groups`. Writes only to a temporary probe key.
    async fn check_access(&self, groups: &[GroupKey]) -> Result<AccessCheck, StoreError>;

    /// Returns where the metadata is kept.
    fn kind(&self) -> StoreType;
}
