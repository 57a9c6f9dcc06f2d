//! Holds what the coordinator has said about the replicas of Redis (protocol: "Replicas").

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::replicas::ReplicatedMaster;
use rsc_redis::ReplicaPolicy;

/// The policy from the latest routing or heartbeat response. Before the first, no write waits.
#[derive(Default)]
pub(crate) struct AnnouncedPolicy(Mutex<Arc<ReplicaPolicy>>);

impl AnnouncedPolicy {
    pub(crate) fn get(&self) -> Arc<ReplicaPolicy> {
        Arc::clone(&self.0.lock())
    }

    /// See [`ReplicaPolicy::minimum`].
    pub(crate) fn minimum(&self) -> u32 {
        self.0.lock().minimum()
    }

    /// Applies the `waitReplicas` and `replicatedMasters` of a response that was asked for `age` ago.
    pub(crate) fn update(&self, minimum: u32, masters: &[ReplicatedMaster], age: Duration) {
        let announced = ReplicaPolicy::announced(minimum, masters, age);
        let mut policy = self.0.lock();
        if **policy != announced {
            *policy = Arc::new(announced);
        }
    }
}
