//! Lists the last wills that this instance holds (protocol: "Last will").
//!
//! A member can have its will on one instance while the others wait for their shards on another.
//! If a member reports a will that this instance does not hold, it must look for a peer's commits often.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rsc_group_core::Group;
use rsc_protocol::{GroupKey, StoreRevision};

use crate::metrics;

#[derive(Default)]
pub(crate) struct HeldWills {
    /// The number of wills per group and `instanceId`. No entry is empty or zero.
    counts: Mutex<HashMap<GroupKey, HashMap<String, usize>>>,
    /// Rises whenever a will begins or ends.
    version: AtomicU64,
}

/// Counts as a will of its incarnation until it is dropped.
pub struct HeldWill {
    wills: Arc<HeldWills>,
    group: GroupKey,
    instance_id: String,
}

impl HeldWills {
    pub(crate) fn add(self: &Arc<Self>, group: GroupKey, instance_id: String) -> HeldWill {
        *self.counts.lock().entry(group.clone()).or_default().entry(instance_id.clone()).or_default() += 1;
        self.version.fetch_add(1, Ordering::Release);
        metrics::will_registered();
        HeldWill { wills: Arc::clone(self), group, instance_id }
    }
}

/// Finds out whether a live member of one group reports a will that this instance does not hold.
///
/// Comparing the numbers would not do, because a member that has left keeps its will while it retains keys.
#[derive(Default)]
pub(crate) struct WillsElsewhere {
    /// The group's revision and the version of the held wills at the last check.
    checked: Option<(StoreRevision, u64)>,
    is_any: bool,
}

impl WillsElsewhere {
    pub(crate) fn is_any(&mut self, group: &Group, wills: &HeldWills) -> bool {
        // A lease renewal must not cost a pass over the members, and leaves the revision as it is.
        let current = (group.store_revision, wills.version.load(Ordering::Acquire));
        if self.checked.replace(current) != Some(current) {
            let counts = wills.counts.lock();
            let held = counts.get(&group.key);
            let is_held = |instance_id: &String| held.is_some_and(|held| held.contains_key(instance_id));
            self.is_any = group
                .live_members()
                .any(|(_, member)| member.has_will && !member.instance_id.as_ref().is_some_and(is_held));
        }
        self.is_any
    }
}

impl HeldWill {
    /// Returns the member's group.
    #[must_use]
    pub fn group(&self) -> &GroupKey {
        &self.group
    }

    /// Returns the member's incarnation.
    #[must_use]
    pub fn instance_id(&self) -> &str {
        &self.instance_id
    }
}

impl Drop for HeldWill {
    fn drop(&mut self) {
        metrics::will_ended();
        let mut groups = self.wills.counts.lock();
        self.wills.version.fetch_add(1, Ordering::Release);
        let Some(counts) = groups.get_mut(&self.group) else { return };
        match counts.get_mut(&self.instance_id) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.instance_id)),
        }
        if counts.is_empty() {
            groups.remove(&self.group);
        }
    }
}
