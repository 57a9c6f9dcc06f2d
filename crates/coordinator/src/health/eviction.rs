//! Describes a Redis node that may evict messages (protocol: "Redis memory").

use rsc_store::{MemoryUsage, NodeMemory};

/// Describes the risk from a node's eviction policy as a clause, if there is one.
pub(crate) fn describe_eviction(node: &str, memory: &NodeMemory) -> Option<String> {
    let policy = memory.evicting_policy.as_ref()?;
    let when = match memory.usage {
        MemoryUsage::Unlimited { .. } => "once it has a maxmemory and reaches it",
        MemoryUsage::Limited { .. } | MemoryUsage::Hidden => "when it is full",
    };
    Some(format!(
        "Redis node {node} has maxmemory-policy {policy}, so it can delete unprocessed messages {when}"
    ))
}
