//! Limits how far redrives take a Redis node past `maxmemory`.
//!
//! Deleting a dead letter need not make up for its copy. On a cluster the two can be on different
//! nodes, and Redis frees a deleted entry only together with its neighbours. So the limit applies to
//! the measured memory, and not to a count of bytes.
//!
//! Consumers can already have taken a node past `maxmemory` by any amount. The limit therefore starts
//! from a baseline, which all redrives share until the node has room again.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use rsc_store::{MemoryUsage, NodeMemory};

/// A node that has grown by this much since its baseline takes no further batch.
const HEADROOM_BYTES: u64 = 4 << 20;

/// The memory that this instance's redrives may use in full nodes.
#[derive(Default)]
pub(crate) struct Headroom {
    /// Held from a measurement until the batch that it has allowed is appended.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// By node, the bytes that it used when it first rejected a redrive.
    baselines: Mutex<HashMap<String, u64>>,
}

impl Headroom {
    /// Returns whether a node that has rejected a batch may be given it all the same.
    pub(super) fn allows_batch(&self, node: &str, usage: MemoryUsage) -> bool {
        let MemoryUsage::Limited { used_bytes, max_bytes } = usage else { return false };
        let baseline = *self.baselines.lock().entry(node.to_owned()).or_insert(used_bytes);
        used_bytes < baseline.max(max_bytes).saturating_add(HEADROOM_BYTES)
    }

    /// Forgets the baselines of those of `nodes` that are below `maxmemory`.
    pub(crate) fn forget_nodes_with_room(&self, nodes: &BTreeMap<String, NodeMemory>) {
        self.baselines.lock().retain(|node, _| match nodes.get(node).map(|memory| memory.usage) {
            Some(MemoryUsage::Limited { used_bytes, max_bytes }) => used_bytes >= max_bytes,
            Some(MemoryUsage::Unlimited { .. }) => false,
            Some(MemoryUsage::Hidden) | None => true,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn baseline_stays_until_the_node_has_room() {
        let using =
            |mebibytes: u64| MemoryUsage::Limited { used_bytes: mebibytes << 20, max_bytes: 100 << 20 };
        let headroom = Headroom::default();
        let allows = |mebibytes| {
            let usage = using(mebibytes);
            let memory = NodeMemory {
                usage,
                is_full: false,
                rejected_commands: 0,
                evicts_keys: false,
                evicting_policy: None,
                persistence_gap: None,
            };
            headroom.forget_nodes_with_room(&BTreeMap::from([("a".to_owned(), memory)]));
            headroom.allows_batch("a", usage)
        };
        assert_eq!([150, 153, 154, 154, 153].map(allows), [true, true, false, false, true]);
        assert_eq!([99, 103, 104].map(allows), [true, true, false]);
        assert!(!headroom.allows_batch("b", MemoryUsage::Hidden));
    }
}
