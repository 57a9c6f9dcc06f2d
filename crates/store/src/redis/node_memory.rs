//! Reads the memory use of each master.

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures_util::future::join_all;
use rsc_protocol::replicas::ReplicaWarning;
use rsc_redis::{CommandError, RedisClient};
use tokio::time::Instant;

use super::RedisStore;
use super::reply::{number, optional, text, unexpected};
use crate::api::node_memory::{MemoryUsage, NodeMemory, PersistenceGap, RedisNodes, evicts_any_key};
use crate::api::types::{ReplicaShortfall, StoreError};

/// `MEMORY USAGE` extrapolates from this many of a stream's oldest nodes. With its default of five, a few
/// large dead letters would make all later ones count as large.
const MEMORY_SAMPLES: u32 = 10_000;

#[async_trait]
impl RedisNodes for RedisStore {
    async fn memory_by_node(&self) -> Result<BTreeMap<String, NodeMemory>, StoreError> {
        let keys = self.probe_keys();
        let replies = join_all(keys.iter().map(|key| self.memory_of_owner(key))).await;
        let mut nodes = BTreeMap::new();
        let mut failure = None;
        for (key, reply) in keys.iter().zip(replies) {
            match reply {
                Ok(memory) => nodes.extend(self.node_of(key).map(|node| (node, memory))),
                Err(error) => failure = Some(error),
            }
        }
        if nodes.is_empty() {
            return Err(failure.unwrap_or_else(|| unexpected("no master is known")));
        }
        Ok(nodes)
    }

    async fn missing_replicas(&self) -> BTreeMap<String, Option<ReplicaShortfall>> {
        self.probe_replicas().await
    }

    fn replica_warnings(&self) -> Vec<ReplicaWarning> {
        self.client.replica_warnings()
    }

    fn masters_without_replicas(&self) -> Vec<String> {
        self.client.masters_without_replicas()
    }

    async fn key_memory(&self, key: &str) -> Result<u64, StoreError> {
        let usage = redis::cmd("MEMORY").arg("USAGE").arg(key).arg("SAMPLES").arg(MEMORY_SAMPLES).to_owned();
        let reply = self.run_command("memory", key, &usage).await?;
        Ok(optional(reply, number)?.unwrap_or(0))
    }

    async fn claim_in_database_0(&self) -> Result<Option<String>, StoreError> {
        self.read_claim_in_database_0().await
    }

    fn node_of(&self, key: &str) -> Option<String> {
        self.client.owner_name(key)
    }

    fn master_count(&self) -> usize {
        self.probe_keys().len()
    }
}

impl RedisStore {
    /// Reads the memory use of the master that owns the scratch key `key`.
    async fn memory_of_owner(&self, key: &str) -> Result<NodeMemory, StoreError> {
        // Redis 6.2 takes only one section, and the default ones include `memory` and `errorstats`.
        let info = match self.run_command("memory", key, &redis::cmd("INFO")).await {
            Ok(reply) => text(reply)?,
            Err(error) if error.is_command_unavailable() => String::new(),
            Err(error) => return Err(error),
        };
        let memory = NodeMemory::from_info(&info);
        let is_full = match memory.usage {
            // A node that evicts other keys stays at its limit, and still accepts messages.
            MemoryUsage::Limited { used_bytes, max_bytes } if used_bytes >= max_bytes => {
                self.rejects_writes(key).await.unwrap_or(true)
            }
            MemoryUsage::Limited { .. } | MemoryUsage::Unlimited { .. } => false,
            MemoryUsage::Hidden => self.rejects_writes(key).await?,
        };
        let persistence_gap = match memory.persistence_gap {
            Some(PersistenceGap::OnlyReplicas) if !self.is_self_hosted(key).await? => None,
            gap => gap,
        };
        Ok(NodeMemory { is_full, persistence_gap, ..memory })
    }

    /// Returns whether the master that owns `key` is known not to be a provider's.
    ///
    /// Providers offer no sentinels, and remove the command `CONFIG`. A single address shows neither who
    /// is behind it nor how a crash is handled.
    async fn is_self_hosted(&self, key: &str) -> Result<bool, StoreError> {
        let RedisClient::Cluster(_) = &self.client else { return Ok(self.uses_sentinel) };
        let Some(node) = self.node_of(key) else { return Ok(false) };
        if let Some(&has_config) = self.has_config_by_node.lock().get(&node) {
            return Ok(has_config);
        }
        let deadline = Instant::now() + self.command_timeout;
        let unknown = self.client.unknown_commands(key, &["CONFIG"], deadline).await;
        let has_config = unknown.map_err(CommandError::into_error)?.is_empty();
        self.has_config_by_node.lock().insert(node, has_config);
        Ok(has_config)
    }

    /// Returns whether the master that owns the scratch key `key` rejects writes for lack of memory.
    async fn rejects_writes(&self, key: &str) -> Result<bool, StoreError> {
        // `XX` makes this a no-op, which a full Redis rejects all the same.
        let probe = redis::cmd("SET").arg(key).arg("").arg("PX").arg(1_000).arg("XX").to_owned();
        match self.run_command("memory", key, &probe).await {
            Ok(_) => Ok(false),
            Err(StoreError::Rejected(error)) if error.is_out_of_memory() => Ok(true),
            Err(error) => Err(error),
        }
    }
}

impl NodeMemory {
    /// Parses an `INFO` reply. `is_full` is false, because only a rejected write shows that.
    #[must_use]
    pub fn from_info(info: &str) -> Self {
        let policy = field(info, "maxmemory_policy");
        NodeMemory {
            usage: parse_usage(info).unwrap_or(MemoryUsage::Hidden),
            is_full: false,
            rejected_commands: parse_rejected_commands(info).unwrap_or(0),
            evicts_keys: policy.is_some_and(|policy| policy != "noeviction"),
            evicting_policy: policy.filter(|policy| evicts_any_key(policy)).map(str::to_owned),
            persistence_gap: parse_persistence_gap(info),
        }
    }
}

/// Returns the value of one field of an `INFO` reply.
fn field<'i>(info: &'i str, name: &str) -> Option<&'i str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

/// Parses the `memory` section of `INFO`. Returns `None` if it lacks a figure.
fn parse_usage(info: &str) -> Option<MemoryUsage> {
    let figure = |name: &str| -> Option<u64> { field(info, name)?.parse().ok() };
    // Redis leaves the buffers for replicas and the append-only file out of its own comparison.
    let buffer_bytes = figure("mem_not_counted_for_evict").unwrap_or(0);
    let used_bytes = figure("used_memory")?.saturating_sub(buffer_bytes);
    Some(match figure("maxmemory")? {
        0 => MemoryUsage::Unlimited { used_bytes },
        max_bytes => MemoryUsage::Limited { used_bytes, max_bytes },
    })
}

fn parse_persistence_gap(info: &str) -> Option<PersistenceGap> {
    if field(info, "role")? != "master" || field(info, "aof_enabled")? != "0" {
        return None;
    }
    Some(match field(info, "connected_slaves")? {
        "0" => PersistenceGap::NoCopy,
        _ => PersistenceGap::OnlyReplicas,
    })
}

/// Parses `errorstat_OOM:count=3`, which is absent until the first rejection.
fn parse_rejected_commands(info: &str) -> Option<u64> {
    field(info, "errorstat_OOM")?.strip_prefix("count=")?.parse().ok()
}
