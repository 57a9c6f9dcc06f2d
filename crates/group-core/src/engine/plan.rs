//! Checks a confirmed plan against the current state (protocol: "Confirming a plan").

use std::fmt::Display;

use rsc_protocol::plan::PlanLimit;

use super::command::Command;
use super::error::CommandError;
use super::txn::GroupTxn;
use crate::model::controls::ControlChange;
use crate::model::group::Group;

/// Fails if the `current` plan for `subject` goes beyond the `confirmed` one. Without one, anything goes.
///
/// # Errors
/// [`CommandError::PlanOutdated`].
pub fn check_plan(
    confirmed: Option<&PlanLimit>,
    current: &PlanLimit,
    subject: impl Display,
) -> Result<(), CommandError> {
    match confirmed.and_then(|confirmed| confirmed.exceeded_by(current)) {
        Some(change) => Err(CommandError::PlanOutdated { subject: subject.to_string(), change }),
        None => Ok(()),
    }
}

impl Command {
    /// Returns the facts of `group` that a plan of this command shows or would overwrite.
    #[must_use]
    pub fn plan_limit(&self, group: &Group) -> PlanLimit {
        let created_at = group.created_at;
        let controls = &group.controls;
        match self {
            Command::Evict { member_id } => {
                let is_live = group.members.get(member_id).is_some_and(|member| member.is_live());
                let has_successor =
                    group.members.iter().any(|(id, member)| id != member_id && member.state.is_assignable());
                PlanLimit::of(&(
                    created_at,
                    member_id,
                    group.instance_id_of(member_id),
                    is_live,
                    has_successor,
                ))
            }
            Command::Control(change) => match **change {
                ControlChange::Timing { .. } => {
                    PlanLimit::of(&(created_at, controls.member_lease_ttl_ms, controls.rebalance_timeout_ms))
                }
                ControlChange::Pause(_) | ControlChange::Resume(_) => {
                    PlanLimit::of(&(created_at, &controls.pauses))
                }
                ControlChange::CancelSeek => {
                    PlanLimit::of(&(created_at, controls.seek.as_ref().map(|seek| &seek.seek_id)))
                }
                ControlChange::StartSeek(_)
                | ControlChange::CursorsMoved(_)
                | ControlChange::FinishSeek(_) => PlanLimit::of(&created_at),
            },
            _ => PlanLimit::of(&created_at),
        }
    }

    /// Makes the command depend on a `confirmed` plan, if there is one.
    #[must_use]
    pub fn limited_to(self, confirmed: Option<PlanLimit>) -> Self {
        match confirmed {
            Some(plan) => Command::Confirmed { plan: Box::new(plan), command: Box::new(self) },
            None => self,
        }
    }
}

/// Fails unless `plan` still describes `command`.
///
/// A command that changes nothing passes, because it may be the repetition of one whose reply was lost.
pub(super) fn check(txn: &GroupTxn<'_>, plan: &PlanLimit, command: &Command) -> Result<(), CommandError> {
    let group: &Group = &txn.group;
    let changes_nothing = match command {
        Command::Evict { member_id } => !group.members.get(member_id).is_some_and(|member| member.is_live()),
        Command::Control(change) => {
            change.preview(group, txn.defaults, txn.now).is_ok_and(|controls| controls == group.controls)
        }
        _ => false,
    };
    if changes_nothing {
        return Ok(());
    }
    check_plan(Some(plan), &command.plan_limit(group), format_args!("group {}", group.key))
}
