//! Tracks leases that may outlive a group lost together with all Redis data.
//!
//! A heartbeat with a positive epoch for an unknown group is the only evidence of such a loss.
//! Other members may still be reading, so a recreated group must not grant shards until their
//! leases have expired (protocol: "Metadata correction").

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::heartbeat::HeartbeatRequest;
use rsc_protocol::{GroupKey, HeartbeatEpoch};
use tokio::time::Instant;

/// Bounds memory, since clients choose the names. Beyond it, one deadline applies to all groups.
const MAX_GROUPS: usize = 1_000;

/// The time until which members of each lost group may still be reading.
#[derive(Debug, Default)]
pub struct OrphanedLeases(Mutex<Deadlines>);

#[derive(Debug, Default)]
struct Deadlines {
    groups: HashMap<GroupKey, Instant>,
    overflow: Option<Instant>,
}

impl OrphanedLeases {
    /// Tracks a heartbeat for a group that has neither metadata nor a tombstone.
    pub(crate) fn track(&self, group: &GroupKey, request: &HeartbeatRequest, lease: Duration) {
        if request.member_epoch <= HeartbeatEpoch::JOIN {
            return;
        }
        let now = Instant::now();
        let mut deadlines = self.0.lock();
        // Keep the first deadline: no lease has been renewed since the loss.
        if deadlines.groups.get(group).is_some_and(|until| now < *until) {
            return;
        }
        if deadlines.groups.len() >= MAX_GROUPS {
            deadlines.groups.retain(|_, until| now < *until);
        }
        if deadlines.groups.len() < MAX_GROUPS {
            deadlines.groups.insert(group.clone(), now + lease);
        } else {
            deadlines.overflow = Some(now + lease);
        }
    }

    /// Returns how much longer former members of `group` may be reading.
    pub fn remaining(&self, group: &GroupKey) -> Option<Duration> {
        let deadlines = self.0.lock();
        let until = deadlines.groups.get(group).copied().max(deadlines.overflow)?;
        let remaining = until.saturating_duration_since(Instant::now());
        (!remaining.is_zero()).then_some(remaining)
    }
}
