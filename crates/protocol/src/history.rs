//! The events in a group's history (protocol: "Redis storage").

use serde::{Deserialize, Serialize};

use crate::MetadataVersion;
use crate::diagnostics::Termination;
use crate::resize::MigrationState;

/// An event for the log and the group history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
        step: StepKind,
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

/// The kind of step that a migration applied to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepKind {
    /// Added the migration to the group.
    Prepare,
    /// Noted that the Redis consumer group exists on every shard.
    Provisioned,
    /// Published the new shard count.
    Activate,
    /// Noted that every shard fence has reached the new epoch.
    Fenced,
    /// Started draining.
    BeginDrain,
    /// Removed drained shards from the read set.
    Retire,
    /// Returned shards to the read set after a late write.
    Reopen,
    /// Disallowed rollback, before the keys of removed shards are deleted.
    BeginDelete,
    /// Completed the migration or its rollback.
    Finish,
    /// Started a rollback.
    Rollback,
    /// Published the old shard count during a rollback.
    RestoreCount,
    /// Restarted the migration's wait after a clock jump.
    #[serde(rename = "wait-anew")]
    RestartWait,
}

impl StepKind {
    /// Returns the wire name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            StepKind::Prepare => "prepare",
            StepKind::Provisioned => "provisioned",
            StepKind::Activate => "activate",
            StepKind::Fenced => "fenced",
            StepKind::BeginDrain => "begin-drain",
            StepKind::Retire => "retire",
            StepKind::Reopen => "reopen",
            StepKind::BeginDelete => "begin-delete",
            StepKind::Finish => "finish",
            StepKind::Rollback => "rollback",
            StepKind::RestoreCount => "restore-count",
            StepKind::RestartWait => "wait-anew",
        }
    }
}

/// A kind of consumer misbehaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum WarningKind {
    /// Keeps reporting shards with its old epoch after being fenced or removed.
    Zombie,
    /// Is repeatedly fenced for reporting shards it does not own.
    FencedAgain,
    /// Several processes share a member id and supersede each other.
    DuplicateId,
    /// Keeps reporting shards with epoch 0, where reports are ignored.
    KeepsJoining,
    /// Repeatedly exceeds the rebalance timeout.
    NeverDrains,
}
