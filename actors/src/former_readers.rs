//! Members of groups that are not there. Somebody who reports an epoch was a member once: Redis has lost the group, index and all, and nothing
//! is left that tells of it (protocol 5). Others of that group may still be reading under their leases, so a group created in its
//! place grants nothing before those are over (ADR 0011).

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rsc_core::Command;
use rsc_protocol::GroupKey;

use crate::inbox::Request;

/// Groups remembered, at most: their names are whatever a sender invents. Who is one too many counts for all groups.
const MAX_GROUPS: usize = 1_000;

/// Until when somebody may be reading, by group.
#[derive(Debug, Default)]
pub(crate) struct OrphanedLeases(Mutex<Deadlines>);

#[derive(Debug, Default)]
struct Deadlines {
    groups: HashMap<GroupKey, Instant>,
    overflow: Option<Instant>,
}

impl OrphanedLeases {
    /// A request came for a group that is not there and that nobody has deleted.
    pub(crate) fn track(&self, group: &GroupKey, request: &Request, lease: Duration) {
        let Request::Command(Command::Heartbeat { request, .. }) = request else { return };
        if request.member_epoch <= 0 {
            return;
        }
        let now = Instant::now();
        let mut deadlines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The first one counts: nobody has renewed a lease since the loss, which was before it.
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

    /// For how long somebody may still be reading shards of such a group.
    pub(crate) fn remaining(&self, group: &GroupKey) -> Option<Duration> {
        let deadlines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let until = deadlines.groups.get(group).copied().max(deadlines.overflow)?;
        let remaining = until.saturating_duration_since(Instant::now());
        (!remaining.is_zero()).then_some(remaining)
    }
}
