//! Events and counters for logs, the group history and metrics.

pub use rsc_protocol::history::Transition;

use crate::model::group::Group;

/// The most JSON that the transitions of one history entry may take.
const MAX_TRANSITION_BYTES: usize = 32 << 10;

/// Returns whether the event gets a history entry even without a new metadata version.
pub(crate) fn is_milestone(transition: &Transition) -> bool {
    matches!(
        transition,
        Transition::GroupStable {}
            | Transition::CorrectionBegun { again: false, .. }
            | Transition::CorrectionEnded {}
            | Transition::Warning { .. }
    )
}

/// Counters from one decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecisionStats {
    /// Requests that revealed lost writes.
    pub evidence_of_loss: u64,
    /// Progress rows dropped as duplicates or for shards that the member does not have.
    pub progress_rows_dropped: u64,
    /// Members fenced by the ownership check.
    pub ownership_violations: u64,
    /// Members fenced by the rebalance timeout.
    pub rebalance_timeouts: u64,
    /// Members that an operator evicted.
    pub evictions: u64,
    /// Members whose lease expired.
    pub leases_expired: u64,
    /// Members whose last will reported the end of their process.
    pub wills_executed: u64,
    /// The members that rejoined after such a report, which was therefore false.
    pub false_wills: Vec<String>,
    /// Incarnations superseded.
    pub superseded: u64,
    /// Shards granted.
    pub grants: u64,
    /// Shards released.
    pub releases: u64,
    /// Corrections started, including restarts.
    pub corrections_started: u64,
    /// Restarts of an active correction.
    pub corrections_restarted: u64,
    /// Holds lifted early.
    pub holds_lifted: u64,
    /// Parked heartbeats that were compared with the group.
    pub long_polls_checked: usize,
}

/// Encodes an entry of the group history. Protocol rules never read it.
pub(crate) fn history_entry(group: &Group, transitions: &[Transition]) -> String {
    let mut members = group.members.values();
    let mut room = MAX_TRANSITION_BYTES;
    let mut stored = Vec::new();
    for transition in transitions {
        let bytes = serde_json::to_vec(transition).map_or(usize::MAX, |json| json.len());
        if bytes < room {
            room -= bytes + 1;
            stored.push(transition);
        }
    }
    let mut entry = serde_json::json!({
        "at": group.updated_at,
        "metadataVersion": group.metadata_version,
        "groupEpoch": group.group_epoch,
        "assignmentEpoch": group.assignment_epoch,
        "state": group.state,
        "shardCount": group.shard_count,
        "transitions": stored,
    });
    if stored.len() < transitions.len() {
        entry["omittedTransitions"] = (transitions.len() - stored.len()).into();
    }
    // Repeated regrants bump the version without a history entry (`drop_repeated_regrants`). Flag
    // this, so that recreating the group from its history does not reuse a version.
    if members.any(|member| member.unconfirmed.is_some_and(|grants| grants.logged)) {
        entry["moreVersionsFollow"] = true.into();
    }
    entry.to_string()
}
