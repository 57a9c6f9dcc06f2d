//! Reasons for rejecting a command.

use rsc_protocol::resize::MigrationState;
use rsc_protocol::{ErrorCode, GroupKey, ShardSet, Timestamp, pluralize};
use thiserror::Error;

use crate::model::migration::Migration;

/// A command was rejected and had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages document the variants and their fields")]
pub enum CommandError {
    #[error("group {group} has reached its limit of {}", live_members(*.limit))]
    GroupFull { group: GroupKey, limit: usize },
    #[error("the IDs and names of the members of group {group} have reached their limit of {limit} bytes")]
    MembersTooLarge { group: GroupKey, limit: usize },
    #[error("group {group} has no member {member_id}")]
    MemberNotFound { group: GroupKey, member_id: String },
    #[error("cannot evict {member_id}: group {group} is recovering from lost Redis writes")]
    EvictDuringCorrection { group: GroupKey, member_id: String },
    #[error("cannot delete group {group}: it is recovering from lost Redis writes")]
    DeleteDuringCorrection { group: GroupKey },
    #[error("cannot delete group {group}: migration {resharding_id} is running")]
    DeleteDuringMigration { group: GroupKey, resharding_id: String, can_roll_back: bool },
    #[error("group {group} has {}", live_members(*.count))]
    DeleteWithLiveMembers { group: GroupKey, count: usize },
    #[error(
        "migration {} of stream {stream_prefix} ({}, {}) is running",
        .migration.resharding_id,
        .migration.kind().describe(.migration.from_shard_count, .migration.to_shard_count),
        .migration.state.as_str()
    )]
    MigrationRunning { stream_prefix: String, migration: Box<Migration> },
    #[error("group {group} rejected step `{step}` of migration {resharding_id}: {cause}")]
    Step { group: GroupKey, resharding_id: String, step: &'static str, cause: Box<StepError> },
    #[error("cannot change group {group}: {cause}")]
    Control { group: GroupKey, cause: ControlError },
    #[error("{subject} {change} since the plan, so nothing was changed")]
    PlanOutdated { subject: String, change: &'static str },
    #[error("the plan for {subject} {cause}, so nothing was changed")]
    PlanUnusable { subject: String, cause: &'static str },
}

/// The reason why a group's controls cannot be changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages document the variants and their fields")]
pub enum ControlError {
    #[error("it is recovering from lost Redis writes")]
    Correcting,
    #[error("the rebalance timeout of {timeout_ms} ms is shorter than the lease of {lease_ms} ms")]
    TimeoutBelowLease { timeout_ms: u64, lease_ms: u64 },
    #[error("it does not read {}", .0.describe())]
    UnknownShards(ShardSet),
    #[error("a seek is in progress")]
    SeekRunning,
    #[error("its cursors have just been moved, by a seek or to its start position")]
    SeekEnding,
    #[error("no seek is in progress")]
    NoSeek,
    #[error("its wait has ended, or its stream was resized or its cursors moved in the meantime")]
    NotWaiting,
    #[error("{} being deleted by a resize", .0.describe_with_verb())]
    ShardsBeingDeleted(ShardSet),
}

/// The precondition of a migration step that was not met.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages document the variants and their fields")]
pub enum StepError {
    #[error("the group is recovering from lost Redis writes")]
    Correcting,
    #[error("the group is still being created")]
    GroupNotReady,
    #[error("no such migration")]
    NotFound,
    #[error("the migration is {}", .0.as_str())]
    WrongState(MigrationState),
    #[error("its shards are not provisioned")]
    NotProvisioned,
    #[error("a finished migration has the same id")]
    DuplicateId,
    #[error("migration {0} is newer")]
    NewerExists(String),
    #[error("migration {0} is running")]
    OtherRunning(String),
    #[error("producers may use the former count until {0}")]
    RoutingLeasesActive(Timestamp),
    #[error("{} not yet drained", .0.describe_with_verb())]
    NotDrained(ShardSet),
    #[error("{} not yet released", .0.describe_with_verb())]
    NotReleased(ShardSet),
    #[error("it is scheduled to finish no earlier than {0}")]
    TooEarly(Timestamp),
    #[error("a finished migration cannot be rolled back")]
    RollbackAfterFinish,
    #[error("a repair after lost writes cannot be rolled back")]
    RollbackOfRepair,
    #[error("its removed shards are already being deleted")]
    RollbackAfterDelete,
}

impl CommandError {
    /// Creates the error for a change that conflicts with a stream's running migration.
    #[must_use]
    pub fn migration_running(stream_prefix: &str, migration: &Migration) -> Self {
        Self::MigrationRunning {
            stream_prefix: stream_prefix.to_owned(),
            migration: Box::new(migration.clone()),
        }
    }

    /// Returns the HTTP API error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::GroupFull { .. } | Self::MembersTooLarge { .. } => ErrorCode::GroupMaxSizeReached,
            Self::MemberNotFound { .. } => ErrorCode::NotFound,
            Self::PlanOutdated { .. } | Self::PlanUnusable { .. } => ErrorCode::PlanOutdated,
            Self::EvictDuringCorrection { .. } | Self::DeleteDuringCorrection { .. } => {
                ErrorCode::MetadataSyncInProgress
            }
            Self::DeleteDuringMigration { .. } | Self::MigrationRunning { .. } => {
                ErrorCode::ActiveMigrationExists
            }
            Self::DeleteWithLiveMembers { .. } => ErrorCode::GroupHasActiveMembers,
            Self::Control { cause, .. } => match cause {
                ControlError::Correcting => ErrorCode::MetadataSyncInProgress,
                ControlError::TimeoutBelowLease { .. } => ErrorCode::InvalidRequest,
                ControlError::UnknownShards(_) | ControlError::NoSeek => ErrorCode::NotFound,
                ControlError::SeekRunning | ControlError::SeekEnding => ErrorCode::SeekInProgress,
                ControlError::NotWaiting => ErrorCode::GroupNotWaiting,
                ControlError::ShardsBeingDeleted(_) => ErrorCode::ActiveMigrationExists,
            },
            Self::Step { cause, .. } => match **cause {
                StepError::Correcting => ErrorCode::MetadataSyncInProgress,
                StepError::GroupNotReady => ErrorCode::GroupNotReady,
                StepError::NotFound => ErrorCode::MigrationNotFound,
                StepError::RollbackAfterFinish
                | StepError::RollbackOfRepair
                | StepError::RollbackAfterDelete => ErrorCode::RollbackNotAllowed,
                _ => ErrorCode::StateVersionConflict,
            },
        }
    }

    /// Returns advice for the operator, if there is any.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::GroupFull { .. } => "raise coordination.max-members-per-group",
            Self::MembersTooLarge { .. } => {
                "use shorter member IDs and names, or raise coordination.max-members-per-group"
            }
            Self::MemberNotFound { .. } => "check the group's members",
            Self::PlanOutdated { .. } | Self::PlanUnusable { .. } => "check the new plan",
            Self::EvictDuringCorrection { .. } | Self::DeleteDuringCorrection { .. } => {
                "try again after its members have synchronised"
            }
            Self::DeleteDuringMigration { can_roll_back: true, .. } => {
                "wait for it to finish, roll it back, or force the deletion; a deleted group's backlog \
                 still blocks a scale-in, so seek the group to latest to give that up"
            }
            Self::DeleteDuringMigration { .. } => {
                "wait for it to finish, or force the deletion; a deleted group's backlog still blocks \
                 a scale-in, so seek the group to latest to give that up"
            }
            Self::DeleteWithLiveMembers { .. } => "stop its consumers first, or force the deletion",
            Self::MigrationRunning { migration, .. } if migration.can_roll_back() => {
                "wait for it to finish, or roll it back"
            }
            Self::MigrationRunning { .. } => "wait for it to finish",
            Self::Control { cause, .. } => match cause {
                ControlError::Correcting => "try again after its members have synchronised",
                ControlError::SeekRunning => "wait for it to finish, or cancel it",
                ControlError::SeekEnding => "try again in a few seconds",
                ControlError::ShardsBeingDeleted(_) => "seek only the other shards",
                _ => return None,
            },
            Self::Step { cause, .. } => match **cause {
                StepError::RollbackAfterFinish => "scale to the former count instead",
                StepError::RollbackAfterDelete => "scale to the former count once it has finished",
                _ => return None,
            },
        })
    }
}

fn live_members(count: usize) -> String {
    pluralize(u64::try_from(count).unwrap_or(u64::MAX), "live member")
}
