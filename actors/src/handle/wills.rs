//! Counts the last wills that this instance holds (protocol: "Last will").
//!
//! A member can have its will on one instance while the others wait for their shards on another.
//! If more members report a will than this instance holds, it must look for a peer's commits often.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rsc_protocol::GroupKey;

use crate::metrics;

/// The number of wills per group. A group without any has no entry.
#[derive(Default)]
pub(crate) struct HeldWills(Mutex<HashMap<GroupKey, usize>>);

/// Counts as one of its group's wills until it is dropped.
pub struct HeldWill {
    wills: Arc<HeldWills>,
    group: GroupKey,
}

impl HeldWills {
    pub(crate) fn add(self: &Arc<Self>, group: GroupKey) -> HeldWill {
        *self.0.lock().entry(group.clone()).or_default() += 1;
        metrics::will_registered();
        HeldWill { wills: Arc::clone(self), group }
    }

    pub(crate) fn count(&self, group: &GroupKey) -> usize {
        self.0.lock().get(group).copied().unwrap_or_default()
    }
}

impl HeldWill {
    /// Returns the member's group.
    #[must_use]
    pub fn group(&self) -> &GroupKey {
        &self.group
    }
}

impl Drop for HeldWill {
    fn drop(&mut self) {
        let mut counts = self.wills.0.lock();
        match counts.get_mut(&self.group) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.group)),
        }
        metrics::will_ended();
    }
}
