//! Tells a long job or a wait for other keys from a stall (protocol: "Lag and message flow").
//!
//! Samples show only that a shard's oldest message is not being finished. The owner's reports show
//! whether a handler is at work. That handler may occupy the member's only worker, so it explains a
//! wait in any of the member's shards. They also show whether the message merely waits for its turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_core::ShardSet;
use rsc_protocol::pending::{KeyReport, KeyState, ShardReport};

use super::sampler::Sample;
use super::shard::Queued;

/// Returns all shards of the members that have a shard without progress for `timeout`.
pub(super) fn shards_to_examine(sample: &Sample, timeout: Duration) -> ShardSet {
    let group = &sample.group;
    let overdue = sample
        .shards
        .iter()
        .filter(|(_, state)| state.head.as_ref().is_some_and(|head| sample.at - head.since >= timeout));
    let members: BTreeSet<&str> = overdue.filter_map(|(shard, _)| group.owner(*shard)).collect();
    let is_examined = |shard: &u32| group.owner(*shard).is_some_and(|owner| members.contains(owner));
    group.read_set.iter().filter(is_examined).collect()
}

/// Records what the owners' reports say about each shard's oldest message.
pub(super) fn apply(sample: &mut Sample, reports: &BTreeMap<u32, ShardReport>) {
    mark_long_jobs(sample, reports);
    mark_queued(sample, reports);
}

/// Notes when the owner was last seen starting other calls while the oldest message waited for its turn.
fn mark_queued(sample: &mut Sample, reports: &BTreeMap<u32, ShardReport>) {
    for (shard, state) in &mut sample.shards {
        let Some(head) = &mut state.head else { continue };
        let owner = sample.group.owner(*shard);
        let report = reports.get(shard).filter(|report| owner == Some(&report.member_id));
        let Some(reported) = report.and_then(|report| report.queued) else { continue };
        let has_started_calls = head.queued.is_none_or(|known| known.started_calls != reported.started_calls);
        if head.pending_id == Some(reported.id) && has_started_calls {
            head.queued = Some(Queued { started_calls: reported.started_calls, seen_at: sample.at });
        }
    }
}

/// Marks the oldest messages that wait for a long job, and unmarks those that have a fault.
///
/// A mark outlasts its job, because the member's next job is reported only after two seconds.
fn mark_long_jobs(sample: &mut Sample, reports: &BTreeMap<u32, ShardReport>) {
    let group = &sample.group;
    // A retained job occupies a worker of the former owner, although the new one reports it.
    let mut working: BTreeSet<&str> = sample.retained.members().collect();
    let mut faulty = BTreeSet::new();
    for (shard, report) in reports {
        let Some(owner) = group.owner(*shard).filter(|owner| *owner == report.member_id) else { continue };
        for row in &report.keys {
            if has_fault(row) {
                faulty.insert((*shard, row.id));
            } else if row.state == KeyState::Running && !sample.retained.contains(*shard, row.id) {
                working.insert(owner);
            }
        }
    }
    for (shard, state) in &mut sample.shards {
        let Some(head) = &mut state.head else { continue };
        if head.pending_id.is_some_and(|id| faulty.contains(&(*shard, id))) {
            head.waits_for_long_job = false;
        } else if group.owner(*shard).is_some_and(|owner| working.contains(owner)) {
            head.waits_for_long_job = true;
        }
    }
}

/// Returns whether the message has failed, or waits for something other than a handler.
fn has_fault(row: &KeyReport) -> bool {
    row.last_error.is_some() || !matches!(row.state, KeyState::Running | KeyState::Busy)
}
