//! Polls the memory of the Redis nodes (protocol: "Redis memory").
//!
//! Each reading has two uses. [`pressure`] trims a node that is short of memory at once. A separate
//! job reports what fills a node, because its many reads must not delay trimming.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::runtime::Job;
use tokio::sync::watch;

use crate::data::DataOperations;
use crate::data::pressure::{self, TrimOutcome};
use crate::lag::filling::MemoryReading;

/// At 1% of `maxmemory` a second, a node is full 20 s after default retention starts to shrink.
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(3);
/// After a check that found nothing to trim, the next one waits this many times as long as it took.
const IDLE_DELAY_FACTOR: u32 = 10;
const MAX_IDLE_DELAY: Duration = Duration::from_secs(10);

/// Costs one `INFO` per node, and further reads only while a node is short of memory.
pub(crate) struct MemoryCheck {
    data: Arc<DataOperations>,
    reading: watch::Sender<MemoryReading>,
    last_trim: TrimOutcome,
    /// The nodes whose eviction policy has been logged.
    evicting_nodes: BTreeSet<String>,
}

impl MemoryCheck {
    pub(crate) fn new(data: Arc<DataOperations>) -> Self {
        let reading = watch::Sender::new(MemoryReading::new());
        MemoryCheck { data, reading, last_trim: TrimOutcome::NothingToTrim, evicting_nodes: BTreeSet::new() }
    }

    /// Returns a receiver of the latest reading.
    pub(crate) fn subscribe(&self) -> watch::Receiver<MemoryReading> {
        self.reading.subscribe()
    }

    /// Logs each node that may evict messages once, at startup or when its policy changes.
    fn warn_of_eviction(&mut self, nodes: &MemoryReading) {
        for (node, memory) in nodes {
            let Some(policy) = &memory.evicting_policy else {
                self.evicting_nodes.remove(node);
                continue;
            };
            if self.evicting_nodes.insert(node.clone()) {
                let hint = "set maxmemory-policy to noeviction, and use another Redis for caches";
                tracing::warn!(node, policy, hint, "Redis may evict unprocessed messages");
            }
        }
    }
}

impl Job for MemoryCheck {
    const NAME: &'static str = "memory_check";
    const RUNS_AT_START: bool = true;

    async fn run_once(&mut self) {
        let Ok(messages) = self.data.storage.messages() else { return };
        // The health check reports that Redis is unavailable. Without nodes, the report is cleared.
        let nodes = messages.memory_by_node().await;
        let nodes = nodes
            .inspect_err(|error| tracing::debug!(%error, "failed to check the memory of Redis"))
            .unwrap_or_default();
        self.data.headroom.forget_nodes_with_room(&nodes);
        self.warn_of_eviction(&nodes);
        self.reading.send_replace(nodes.clone());
        self.last_trim = pressure::trim(&self.data, &nodes).await;
    }

    async fn wait(&self, last_pass: Duration) {
        let delay = match self.last_trim {
            // A real backlog keeps a node short of memory, and each check then inspects all its shards.
            TrimOutcome::NothingToTrim => (last_pass * IDLE_DELAY_FACTOR).clamp(MIN_DELAY, MAX_IDLE_DELAY),
            TrimOutcome::Trimmed | TrimOutcome::Failed => last_pass.clamp(MIN_DELAY, MAX_DELAY),
        };
        tokio::time::sleep(delay).await;
    }
}
