//! Finds the Redis masters whose writes too few replicas confirm (protocol: "Replicas").

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_actors::storage::Storage;
use rsc_store::ReplicaShortfall;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::metrics;

const CACHE_TTL: Duration = Duration::from_secs(1);

/// Probes the masters on demand, so that an instance without traffic knows too.
#[derive(Default)]
pub(super) struct ReplicaChecker {
    last_check: Mutex<LastCheck>,
}

#[derive(Default)]
struct LastCheck {
    at: Option<Instant>,
    missing: BTreeMap<String, ReplicaShortfall>,
}

impl ReplicaChecker {
    /// Returns the shortfall of each master that has one.
    pub(super) async fn check(&self, storage: &Storage) -> BTreeMap<String, ReplicaShortfall> {
        let Some(messages) = storage.store.message_store() else { return BTreeMap::new() };
        let mut last_check = self.last_check.lock().await;
        if last_check.at.is_none_or(|at| at.elapsed() >= CACHE_TTL) {
            let probes = messages.missing_replicas().await;
            // A former master must not keep its last value.
            for node in last_check.missing.keys().filter(|node| !probes.contains_key(*node)) {
                metrics::missing_replicas(node, 0);
            }
            let mut missing = BTreeMap::new();
            for (node, shortfall) in probes {
                let count =
                    shortfall.as_ref().map_or(0, |shortfall| shortfall.required - shortfall.confirmed);
                metrics::missing_replicas(&node, count);
                missing.extend(shortfall.map(|shortfall| (node, shortfall)));
            }
            *last_check = LastCheck { at: Some(Instant::now()), missing };
        }
        last_check.missing.clone()
    }
}
