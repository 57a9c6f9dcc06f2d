//! Checks a confirmed plan against the current state (protocol: "Confirming a plan").
//!
//! One rule applies to all operations: a plan is outdated by any admin change to what it covers, and a
//! plan that traffic can outgrow expires. [`AdminState`] says what such a change is for a group.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use rsc_protocol::Timestamp;
use rsc_protocol::controls::Pause;
use rsc_protocol::plan::{PlanBasis, PlanLimit, fingerprint};
use serde::Serialize;

use super::command::Command;
use super::error::CommandError;
use super::txn::GroupTxn;
use crate::model::controls::ControlChange;
use crate::model::group::Group;

/// The part of a group's metadata that admin requests change, and that traffic and heartbeats do not.
#[derive(Serialize)]
struct AdminState<'a> {
    created_at: Timestamp,
    member_lease_ttl_ms: Option<u64>,
    rebalance_timeout_ms: Option<u64>,
    /// The pauses that last until they are resumed. The others are in [`PlanBasis::timed_pauses`].
    pauses: Vec<&'a Pause>,
    /// The ID of the seek that has yet to move its cursors.
    unmoved_seek: Option<&'a str>,
    /// The number of seeks that have moved their cursors, or were cancelled.
    past_seeks: u64,
    shard_count: u32,
    /// The ID of the latest resize, and whether it was rolled back.
    latest_resize: Option<(&'a str, bool)>,
}

impl<'a> AdminState<'a> {
    fn of(group: &'a Group) -> Self {
        let controls = &group.controls;
        let pauses = controls.pauses.iter().filter(|pause| pause.until.is_none());
        // A seek stays stored for a while after its moves.
        let has_moved_seek = controls.seek.as_ref().is_some_and(|seek| seek.moved_at.is_some());
        let latest = group.migrations_by_age().pop();
        AdminState {
            created_at: group.created_at,
            member_lease_ttl_ms: controls.member_lease_ttl_ms,
            rebalance_timeout_ms: controls.rebalance_timeout_ms,
            pauses: pauses.collect(),
            unmoved_seek: group.unmoved_seek().map(|seek| seek.seek_id.as_str()),
            past_seeks: group.ordering.seeks.wrapping_add(u64::from(has_moved_seek)),
            shard_count: group.shard_count,
            latest_resize: latest.map(|resize| (resize.resharding_id.as_str(), resize.state.is_rollback())),
        }
    }
}

/// Returns a plan that any admin change to one of `groups` outdates. It has no bounds and does not expire.
///
/// `operation` names the change, with anything else that its plan shows and that must stay the same.
#[must_use]
pub fn plan_covering(groups: &[&Group], operation: &impl Serialize, now: Timestamp) -> PlanLimit {
    let states: BTreeMap<&str, AdminState<'_>> =
        groups.iter().map(|group| (group.key.consumer_group(), AdminState::of(group))).collect();
    let state = PlanBasis {
        fingerprint: fingerprint(&(operation, states)),
        timed_pauses: timed_pauses(groups, now),
        read_at: now,
        ..PlanBasis::default()
    };
    PlanLimit { state, ..PlanLimit::default() }
}

fn timed_pauses(groups: &[&Group], now: Timestamp) -> BTreeSet<(Timestamp, String)> {
    let mut running = BTreeSet::new();
    for group in groups {
        for pause in &group.controls.pauses {
            // A pause stays stored after its end, until the group's next tick.
            if let Some(until) = pause.until.filter(|until| *until > now) {
                running.insert((until, fingerprint(&(group.key.consumer_group(), pause))));
            }
        }
    }
    running
}

/// Returns the plan of deleting a group. `group` is `None` if its metadata is missing or corrupt.
#[must_use]
pub fn plan_of_deletion(group: Option<&Group>, from_redis: bool, now: Timestamp) -> PlanLimit {
    let has_members = group.is_some_and(|group| group.live_members().next().is_some());
    PlanLimit { has_members, ..plan_covering(group.as_slice(), &("delete", from_redis), now) }
}

/// Fails unless the `confirmed` plan for `subject` still holds, given the `current` one.
///
/// A request without a plan always passes.
///
/// # Errors
/// [`CommandError::PlanOutdated`] or [`CommandError::PlanUnusable`].
pub fn check_plan(
    confirmed: Option<&PlanLimit>,
    current: &PlanLimit,
    subject: impl Display,
) -> Result<(), CommandError> {
    let Some(PlanLimit { state: basis, .. }) = confirmed else { return Ok(()) };
    if basis.fingerprint.is_empty() {
        let cause = "is from a coordinator of another version";
        return Err(CommandError::PlanUnusable { subject: subject.to_string(), cause });
    }
    if basis.differs_from(&current.state) {
        return Err(CommandError::PlanOutdated { subject: subject.to_string(), change: "has changed" });
    }
    if basis.has_expired(current.state.read_at) {
        return Err(CommandError::PlanUnusable { subject: subject.to_string(), cause: "has expired" });
    }
    check_bounds(confirmed, current, subject)
}

/// The part of [`check_plan`] that compares members and messages. It ignores the `state` of both plans.
///
/// # Errors
/// [`CommandError::PlanOutdated`].
pub fn check_bounds(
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
    /// Returns the plan of applying this command to `group`.
    #[must_use]
    pub fn plan_limit(&self, group: &Group, now: Timestamp) -> PlanLimit {
        match self {
            Command::Evict { member_id } => {
                let has_successor =
                    group.members.iter().any(|(id, member)| id != member_id && member.state.is_assignable());
                let member = (member_id, group.instance_id_of(member_id), group.is_live(member_id));
                plan_covering(&[group], &("evict", member, has_successor), now)
            }
            // A plan of another control has no bounds, so it must not pass for that of a seek.
            Command::Control(change) if matches!(**change, ControlChange::StartSeek(_)) => {
                plan_covering(&[group], &"seek", now)
            }
            _ => plan_covering(&[group], &"control", now),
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

impl ControlChange {
    /// Replaces a pause by the stored one if `plan` has been confirmed before, so that its end does not move.
    #[must_use]
    pub fn unless_repeated(self, group: &Group, plan: Option<&PlanLimit>) -> Self {
        let (Self::Pause(pause), Some(plan)) = (&self, plan) else { return self };
        let is_effect = |stored: &&Pause| stored.since >= plan.state.read_at && repeats(pause, stored);
        let stored = group.controls.pauses.iter().find(is_effect).cloned();
        stored.map_or(self, Self::Pause)
    }
}

/// Fails unless `plan` still describes `command`.
///
/// A command that has been applied already passes, because its reply may have been lost.
pub(super) fn check(txn: &GroupTxn<'_>, plan: &PlanLimit, command: &Command) -> Result<(), CommandError> {
    let group: &Group = &txn.group;
    let is_repeat = match command {
        Command::Evict { member_id } => !group.is_live(member_id),
        Command::Control(change) => match &**change {
            ControlChange::Pause(pause) => group.controls.pauses.iter().any(|stored| repeats(pause, stored)),
            other => other.preview(group, txn.defaults, txn.now).is_ok_and(|after| after == group.controls),
        },
        _ => false,
    };
    if is_repeat {
        return Ok(());
    }
    check_plan(Some(plan), &command.plan_limit(group, txn.now), format_args!("group {}", group.key))
}

/// Returns whether `pause` differs from `stored` only in the time of its request.
fn repeats(pause: &Pause, stored: &Pause) -> bool {
    let delay_ms = pause.since.since(stored.since);
    let until = stored.until.map(|until| until.plus(delay_ms));
    *pause == Pause { since: pause.since, until, ..stored.clone() }
}
