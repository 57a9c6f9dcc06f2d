//! Tracks groups whose last commit reached fewer than `redis.wait-replicas` replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::GroupKey;
use rsc_store::ReplicaShortfall;
use tokio::time::Instant;

use crate::metrics;

/// The time of each under-replicated group's last commit.
#[derive(Debug, Default)]
pub struct ReplicationTracker(Mutex<BTreeMap<GroupKey, Instant>>);

impl ReplicationTracker {
    /// Tracks the replication result of a group's latest commit.
    pub(crate) fn track(&self, group: &GroupKey, shortfall: Option<&ReplicaShortfall>) {
        let mut groups = self.0.lock();
        let changed = match shortfall {
            Some(_) => groups.insert(group.clone(), Instant::now()).is_none(),
            None => groups.remove(group).is_some(),
        };
        metrics::unreplicated_groups(groups.len());
        match shortfall {
            Some(ReplicaShortfall { required, confirmed, .. }) => {
                metrics::replica_shortfall();
                if changed {
                    tracing::warn!(%group, required, confirmed, "commit is under-replicated; withholding new grants");
                }
            }
            None if changed => tracing::info!(%group, "replicas caught up"),
            None => {}
        }
    }

    pub(crate) fn remove(&self, group: &GroupKey) {
        let mut groups = self.0.lock();
        if groups.remove(group).is_some() {
            metrics::unreplicated_groups(groups.len());
        }
    }

    /// Counts under-replicated groups. Entries older than `max_age` are dropped, since this
    /// instance may no longer serve them.
    pub fn count(&self, max_age: Duration) -> usize {
        let mut groups = self.0.lock();
        groups.retain(|_, at| at.elapsed() <= max_age);
        metrics::unreplicated_groups(groups.len());
        groups.len()
    }
}
