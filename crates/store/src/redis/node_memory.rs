//! Reads the memory use of each master.

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures_util::future::join_all;

use super::RedisStore;
use super::reply::{number, optional, text, unexpected};
use crate::api::node_memory::{NodeMemory, RedisNodes};
use crate::api::types::{ReplicaShortfall, StoreError};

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

    async fn key_memory(&self, key: &str) -> Result<u64, StoreError> {
        let reply = self.run_command("memory", key, redis::cmd("MEMORY").arg("USAGE").arg(key)).await?;
        Ok(optional(reply, number)?.unwrap_or(0))
    }

    fn node_of(&self, key: &str) -> Option<String> {
        self.client.owner_name(key)
    }
}

impl RedisStore {
    /// Reads the memory use of the master that owns the scratch key `key`.
    async fn memory_of_owner(&self, key: &str) -> Result<NodeMemory, StoreError> {
        let reported = match self.run_command("memory", key, redis::cmd("INFO").arg("memory")).await {
            Ok(reply) => parse_memory(&text(reply)?),
            Err(error) if error.is_command_unavailable() => None,
            Err(error) => return Err(error),
        };
        if let Some(memory) = reported {
            return Ok(memory);
        }
        // `XX` makes this a no-op, which a full Redis rejects all the same.
        let probe = redis::cmd("SET").arg(key).arg("").arg("PX").arg(1_000).arg("XX").to_owned();
        match self.run_command("memory", key, &probe).await {
            Ok(_) => Ok(NodeMemory::Hidden { is_full: false }),
            Err(StoreError::Rejected(error)) if error.is_out_of_memory() => {
                Ok(NodeMemory::Hidden { is_full: true })
            }
            Err(error) => Err(error),
        }
    }
}

/// Parses `INFO memory`. Returns `None` if it lacks a figure.
fn parse_memory(info: &str) -> Option<NodeMemory> {
    let figure = |name: &str| -> Option<u64> {
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        value.trim().parse().ok()
    };
    // Redis leaves the buffers for replicas and the append-only file out of its own comparison.
    let buffer_bytes = figure("mem_not_counted_for_evict").unwrap_or(0);
    let used_bytes = figure("used_memory")?.saturating_sub(buffer_bytes);
    Some(match figure("maxmemory")? {
        0 => NodeMemory::Unlimited { used_bytes },
        max_bytes => NodeMemory::Limited { used_bytes, max_bytes },
    })
}
