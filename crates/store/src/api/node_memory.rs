//! The memory use of the Redis masters.

use std::collections::BTreeMap;

use async_trait::async_trait;

use crate::api::types::{ReplicaShortfall, StoreError};

/// Reads the state of each Redis master.
#[async_trait]
pub trait RedisNodes: Send + Sync + 'static {
    /// Returns the memory use of each master that replies, by its name. Costs one `INFO` on each.
    ///
    /// # Errors
    /// Fails if no master replies.
    async fn memory_by_node(&self) -> Result<BTreeMap<String, NodeMemory>, StoreError>;

    /// Returns, by master, the shortfall of a write, or `None` if the replicas have confirmed it.
    ///
    /// Leaves out the masters that accept no write. Empty without `redis.wait-replicas`.
    async fn missing_replicas(&self) -> BTreeMap<String, Option<ReplicaShortfall>>;

    /// Returns Redis's estimate of the memory that `key` takes, in bytes, or 0 if it does not exist.
    ///
    /// # Errors
    /// Also fails if `MEMORY USAGE` is denied.
    async fn key_memory(&self, key: &str) -> Result<u64, StoreError>;

    /// Returns the name of the master that owns `key`, according to the cached topology.
    fn node_of(&self, key: &str) -> Option<String>;
}

/// The memory use of one Redis master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeMemory {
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
    Hidden {
        /// Whether the node rejects commands that add data.
        is_full: bool,
    },
}
