//! Events and counters for logs, the group history and metrics.

use rsc_protocol::MetadataVersion;
use rsc_protocol::resize::MigrationState;
use serde::Serialize;

use crate::model::group::Group;
use crate::model::member::Termination;
use crate::model::warning::WarningKind;

/// The most JSON that the transitions of one history entry may take.
const MAX_TRANSITION_BYTES: usize = 32 << 10;

/// An event for the log and the group history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "SCREAMING_SNAKE_CASE", rename_all_fields = "camelCase")]
pub enum Transition {
    /// The group was created.
    GroupCreated {
        /// Its shard count.
        shard_count: u32,
    },
    /// A new member joined.
    MemberJoined {
        /// The member.
        member_id: String,
    },
    /// A terminated member joined again.
    MemberRejoined {
        /// The member.
        member_id: String,
    },
    /// A live incarnation stopped all reading and joined again.
    MemberRestarted {
        /// The member.
        member_id: String,
    },
    /// A new incarnation replaced a live one.
    MemberSuperseded {
        /// The member.
        member_id: String,
        /// The shards on hold.
        held: String,
    },
    /// A member began to leave.
    MemberLeaving {
        /// The member.
        member_id: String,
    },
    /// A member expired, left or was fenced.
    MemberGone {
        /// The member.
        member_id: String,
        /// The cause.
        cause: Termination,
        /// The shards it owned.
        held: String,
    },
    /// The target assignment changed.
    TargetChanged {
        /// The number of reassigned shards.
        moved: usize,
        /// The number of assignable members.
        members: usize,
    },
    /// Shards were granted to a member.
    Granted {
        /// The member.
        member_id: String,
        /// The shards.
        shards: String,
    },
    /// A metadata correction started.
    CorrectionBegun {
        /// The highest version seen from a client or coordinator.
        observed_metadata_version: MetadataVersion,
        /// Whether this restarted an active correction.
        again: bool,
    },
    /// The metadata correction ended.
    CorrectionEnded {},
    /// Shards reported by a divergent client were put on hold.
    Held {
        /// The reporting member.
        member_id: String,
        /// The shards.
        shards: String,
    },
    /// A migration step was applied.
    MigrationStep {
        /// The migration.
        resharding_id: String,
        /// The step.
        step: &'static str,
        /// The resulting state.
        state: MigrationState,
        /// The resulting shard count.
        shard_count: u32,
    },
    /// The group may process the messages of later layouts.
    WatermarkRaised {
        /// The new watermark.
        watermark: u64,
        /// Whether an operator gave up the order of older messages.
        overridden: bool,
    },
    /// A consumer is repeatedly misbehaving.
    Warning {
        /// The member.
        member_id: String,
        /// The kind of misbehaviour.
        kind: WarningKind,
        /// A description with advice.
        message: String,
    },
    /// The group's timing, pauses or seek changed.
    ControlsChanged {
        /// A description of the change.
        message: String,
    },
    /// An operator restored a backup.
    Restored {},
    /// A rebalance completed.
    GroupStable {},
    /// A member released shards.
    Released {
        /// The member.
        member_id: String,
        /// The shards.
        shards: String,
    },
}

impl Transition {
    /// Returns whether the event gets a history entry even without a new metadata version.
    pub(crate) fn is_milestone(&self) -> bool {
        matches!(
            self,
            Transition::GroupStable {}
                | Transition::CorrectionBegun { again: false, .. }
                | Transition::CorrectionEnded {}
                | Transition::Warning { .. }
        )
    }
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
