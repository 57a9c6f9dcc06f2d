//! The memory use of the Redis masters.

use std::collections::BTreeMap;

use async_trait::async_trait;
use rsc_protocol::replicas::ReplicaWarning;

use crate::api::types::{ReplicaShortfall, StoreError};

/// Reads the state of each Redis master.
#[async_trait]
pub trait RedisNodes: Send + Sync + 'static {
    /// Returns the memory use of each master that replies, by its name. Costs one `INFO` on each.
    ///
    /// [`PersistenceGap::OnlyReplicas`] is left out where a provider may run the master, because providers
    /// replace a crashed master instead of restarting it.
    ///
    /// # Errors
    /// Fails if no master replies.
    async fn memory_by_node(&self) -> Result<BTreeMap<String, NodeMemory>, StoreError>;

    /// Returns, by master, the shortfall of a write, or `None` if the replicas have confirmed it.
    ///
    /// Leaves out the masters that accept no write. Empty if `redis.wait-replicas` is 0.
    async fn missing_replicas(&self) -> BTreeMap<String, Option<ReplicaShortfall>>;

    /// Returns the masters whose writes do not wait for the replicas that they have or have had.
    fn replica_warnings(&self) -> Vec<ReplicaWarning>;

    /// Returns the names of the masters that have had replicas, and now confirm writes without one.
    fn masters_without_replicas(&self) -> Vec<String>;

    /// Returns Redis's estimate of the memory that `key` takes, in bytes, or 0 if it does not exist.
    ///
    /// # Errors
    /// Also fails if `MEMORY USAGE` is denied.
    async fn key_memory(&self, key: &str) -> Result<u64, StoreError>;

    /// Returns the ID of the deployment that has claimed database 0, if this store uses another database and
    /// its login can read that claim (protocol: "Deployments").
    ///
    /// # Errors
    /// Fails if Redis is unavailable.
    async fn claim_in_database_0(&self) -> Result<Option<String>, StoreError>;

    /// Returns the name of the master that owns `key`, according to the cached topology.
    fn node_of(&self, key: &str) -> Option<String>;

    /// Returns the number of masters that own keys, according to the cached topology.
    fn master_count(&self) -> usize;
}

/// The state of one Redis master's memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeMemory {
    /// How much of it is used.
    pub usage: MemoryUsage,
    /// Whether the node rejects even the smallest command that adds data.
    pub is_full: bool,
    /// How many commands of any client it has rejected for lack of memory, or 0 if it does not say.
    pub rejected_commands: u64,
    /// Whether its `maxmemory-policy` evicts any keys, if only those with a TTL.
    pub evicts_keys: bool,
    /// Its `maxmemory-policy`, if that can evict keys without a TTL, such as shards and metadata.
    pub evicting_policy: Option<String>,
    /// Set if it is known to be a master without an append-only file.
    pub persistence_gap: Option<PersistenceGap>,
}

/// The protection that a master has instead of an append-only file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PersistenceGap {
    /// The master has no replica either.
    NoCopy,
    /// The master has replicas, which it empties if it restarts before one of them has replaced it.
    OnlyReplicas,
}

/// Returns whether a `maxmemory-policy` can evict shards and group metadata.
///
/// The `volatile-*` policies evict only keys with a TTL, which neither of them has.
pub(crate) fn evicts_any_key(policy: &str) -> bool {
    policy != "noeviction" && !policy.starts_with("volatile-")
}

/// The memory use of one Redis master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryUsage {
    /// The node has a `maxmemory`.
    Limited {
        /// The bytes that count towards the limit.
        used_bytes: u64,
        /// The value of `maxmemory`, which is not 0.
        max_bytes: u64,
    },
    /// The node has no `maxmemory`.
    Unlimited {
        /// The bytes that would count towards a limit.
        used_bytes: u64,
    },
    /// `INFO` is denied, or does not have the figures.
    Hidden,
}
