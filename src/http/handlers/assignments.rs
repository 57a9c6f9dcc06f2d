//! `GET …/assignments`: who should own what, who does, and what each missing piece waits for.

use std::collections::BTreeMap;

use rsc_actors::GroupSnapshot;
use rsc_core::{Correction, Group, Hold, HoldCause, Member, ShardSet};
use rsc_protocol::admin::GroupState;
use rsc_protocol::{RevokingState, Timestamp};
use serde::Serialize;
use utoipa::ToSchema;

use super::members::readable;
use crate::diagnostics::deadlines::{LookedAt, WaitEnd};
use crate::diagnostics::reasons;
use crate::diagnostics::reasons::ReasonRow;

/// The answer.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Assignments<'a> {
    stream_prefix: &'a str,
    consumer_group: &'a str,
    state: GroupState,
    group_epoch: u64,
    assignment_epoch: u64,
    metadata_version: u64,
    shard_count: u32,
    /// When the record was last written, by the store's clock.
    updated_at: Timestamp,
    /// The store's time when the record was read.
    read_at: Timestamp,
    /// The coordinator that answers has begun to serve the group, or was interrupted, less than a lease ago, and expires and
    /// fences nobody before; another one may.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_nobody_before: Option<Timestamp>,
    /// Why nothing can be recorded of the group, with what to do: no heartbeat counts then, and nobody is expired or fenced.
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked: Option<&'a str>,
    /// Another coordinator serves the group: when that one expires and fences is told as the record has it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    served_elsewhere: bool,
    #[schema(value_type = BTreeMap<String, ShardSet>)]
    target_assignment: &'a rsc_core::Targets,
    /// What each live member last reported to own.
    current_assignments: BTreeMap<&'a str, &'a ShardSet>,
    /// What each live member was allowed to read and has not given back.
    granted_assignments: BTreeMap<&'a str, ShardSet>,
    holds: Vec<HoldRow<'a>>,
    /// The correction round, if Redis lost writes and not everybody is back on what it still has.
    metadata_correction: Option<&'a Correction>,
    /// Shards that members have yet to give back.
    pub(crate) revoke_progress: Vec<RevokeRow<'a>>,
    /// Shards that the member of their target may not read yet.
    pub(crate) pending_shards: Vec<PendingRow<'a>>,
    /// Shards that no live member holds.
    pub(crate) unowned_shards: Vec<UnownedRow<'a>>,
    /// Everything that the group waits for, in words; empty when nothing is.
    reasons: Vec<ReasonRow<'a>>,
    invariant_violations: Vec<ViolationRow>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct HoldRow<'a> {
    shard_index: u32,
    member_id: &'a str,
    cause: HoldCause,
    until: Timestamp,
    /// It is set anew again and again, by a consumer that `reasons` names: `until` frees nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    renewed: bool,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RevokeRow<'a> {
    pub(crate) member_id: &'a str,
    pub(crate) shard_index: u32,
    /// `null`: the member has not answered about this shard yet.
    state: Option<RevokingState>,
    pub(crate) in_flight: Option<u64>,
    /// When the member is fenced.
    deadline: Option<Timestamp>,
    /// When others may read it at the latest: what a fenced member holds is on hold until its lease has run out.
    until: Option<Timestamp>,
    /// No heartbeat has come from the member since then; if none does, `until` is when it is gone.
    #[serde(skip_serializing_if = "Option::is_none")]
    silent_since: Option<Timestamp>,
}

/// What a shard waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum WaitsFor {
    /// A member that can be assigned shards: there is none.
    Member,
    /// Another member that has to give it back, or to expire.
    Holder,
    /// The end of a hold; where it is nobody's target a member has to come, too.
    Hold,
    /// The next heartbeat of the member of its target, which will be granted it.
    Heartbeat,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PendingRow<'a> {
    pub(crate) shard_index: u32,
    /// Whose target it is.
    pub(crate) member_id: &'a str,
    pub(crate) waits_for: WaitsFor,
    /// The holder, or the member that the hold is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    held_by: Option<&'a str>,
    /// When the wait ends at the latest, as far as it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<Timestamp>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct UnownedRow<'a> {
    pub(crate) shard_index: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) target_member_id: Option<&'a str>,
    pub(crate) waits_for: WaitsFor,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<Timestamp>,
}

#[derive(Serialize, ToSchema)]
struct ViolationRow {
    invariant: &'static str,
    detail: String,
}

impl<'a> Assignments<'a> {
    /// What a group says about its shards.
    pub(crate) fn of(look: &'a GroupSnapshot) -> Self {
        let group = &look.group;
        let view = View::of(group, looked_at(look));
        let mut answer = Assignments {
            stream_prefix: group.key.stream_prefix(),
            consumer_group: group.key.consumer_group(),
            state: group.state,
            group_epoch: group.group_epoch,
            assignment_epoch: group.assignment_epoch,
            metadata_version: group.metadata_version,
            shard_count: group.shard_count,
            updated_at: group.updated_at,
            read_at: look.read_at,
            expires_nobody_before: look.expiry_suspended_until,
            blocked: why_blocked(look),
            served_elsewhere: look.is_served_elsewhere,
            target_assignment: &group.targets,
            current_assignments: of_live(group, |member| &member.current),
            granted_assignments: of_live(group, |member| member.granted.keys().copied().collect()),
            holds: group.holds.iter().map(|hold| hold_row(group, hold)).collect(),
            metadata_correction: group.metadata_correction.as_ref(),
            revoke_progress: revoke_progress(look),
            pending_shards: view.pending(),
            unowned_shards: view.unowned(),
            reasons: Vec::new(),
            invariant_violations: violations(group),
        };
        answer.reasons = reasons::of(look, &answer);
        answer
    }
}

/// The group's shards, looked up by shard.
struct View<'a> {
    group: &'a Group,
    looked: LookedAt,
    holders: BTreeMap<u32, &'a str>,
    targets: BTreeMap<u32, &'a str>,
    /// The hold of each shard that lasts longest.
    holds: BTreeMap<u32, &'a Hold>,
}

impl<'a> View<'a> {
    fn of(group: &'a Group, looked: LookedAt) -> Self {
        let targets =
            group.targets.iter().flat_map(|(id, target)| target.iter().map(|shard| (shard, id.as_str())));
        let mut holds: BTreeMap<u32, &Hold> = BTreeMap::new();
        for hold in group.holds.iter().filter(|hold| group.hold_end(hold) > looked.now) {
            let longest = holds.entry(hold.shard_index).or_insert(hold);
            if group.hold_end(hold) > group.hold_end(longest) {
                *longest = hold;
            }
        }
        View { group, looked, holders: group.owners(), targets: targets.collect(), holds }
    }

    fn pending(&self) -> Vec<PendingRow<'a>> {
        let of_member = |(id, target): (&'a String, &'a ShardSet)| {
            let readable =
                self.group.members.get(id).map(|member| readable(target, member)).unwrap_or_default();
            target.minus(&readable).iter().map(|shard| self.pending_row(shard, id)).collect::<Vec<_>>()
        };
        let mut rows: Vec<_> = self.group.targets.iter().flat_map(of_member).collect();
        rows.sort_unstable_by_key(|row| row.shard_index);
        rows
    }

    fn pending_row(&self, shard_index: u32, member_id: &'a str) -> PendingRow<'a> {
        let row =
            |waits_for, held_by, until| PendingRow { shard_index, member_id, waits_for, held_by, until };
        match (self.holders.get(&shard_index), self.holds.get(&shard_index)) {
            (Some(&holder), _) if holder != member_id => {
                row(WaitsFor::Holder, Some(holder), wait_end(self.group, holder, self.looked).free_at)
            }
            (None, Some(hold)) => {
                row(WaitsFor::Hold, Some(hold.member_id.as_str()), free_at(self.group, hold))
            }
            _ => row(WaitsFor::Heartbeat, None, None),
        }
    }

    fn unowned(&self) -> Vec<UnownedRow<'a>> {
        let free = self.group.read_set().to_set();
        let free = free.iter().filter(|shard| !self.holders.contains_key(shard));
        free.map(|shard_index| {
            let target_member_id = self.targets.get(&shard_index).copied();
            let hold = self.holds.get(&shard_index);
            UnownedRow {
                shard_index,
                target_member_id,
                waits_for: match (target_member_id, hold) {
                    (_, Some(_)) => WaitsFor::Hold,
                    (None, None) => WaitsFor::Member,
                    (Some(_), None) => WaitsFor::Heartbeat,
                },
                until: hold.and_then(|hold| free_at(self.group, hold)),
            }
        })
        .collect()
    }
}

/// One shard as one flat row.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AssignmentRow {
    stream_prefix: String,
    consumer_group: String,
    shard_index: u32,
    /// Who should own it.
    target_member_id: Option<String>,
    /// Who holds it: may be reading it.
    holder_member_id: Option<String>,
    state: ShardState,
    /// When the wait ends at the latest, as far as it is known.
    until: Option<Timestamp>,
}

/// How it is with a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum ShardState {
    /// The member of its target holds it.
    Owned,
    /// Another member has to give it back first.
    Draining,
    /// Somebody outside of the membership may still be reading it.
    Held,
    /// It is granted with the next heartbeat of the member of its target.
    Pending,
    /// Nobody is there to own it.
    Unowned,
}

/// How it is with every shard that consumers read.
pub(crate) fn shard_states(group: &Group, now: Timestamp) -> impl Iterator<Item = ShardState> {
    let now = LookedAt { now, expires_nobody_before: None, is_served_elsewhere: false, is_blocked: false };
    rows_at(group, now).into_iter().map(|row| row.state)
}

/// Every shard that consumers read.
pub(crate) fn rows(look: &GroupSnapshot) -> Vec<AssignmentRow> {
    rows_at(&look.group, looked_at(look))
}

fn rows_at(group: &Group, looked: LookedAt) -> Vec<AssignmentRow> {
    let view = View::of(group, looked);
    let mut shards = group.read_set().to_set();
    shards.extend(view.holders.keys().copied());
    let row = |shard_index| {
        let (target, holder) = (view.targets.get(&shard_index), view.holders.get(&shard_index));
        let hold = view.holds.get(&shard_index).map(|hold| free_at(group, hold));
        let (state, until) = match (target, holder) {
            (_, Some(holder)) if target != Some(holder) => {
                (ShardState::Draining, wait_end(group, holder, looked).free_at)
            }
            (_, Some(_)) => (ShardState::Owned, None),
            (_, None) if hold.is_some() => (ShardState::Held, hold.flatten()),
            (Some(_), None) => (ShardState::Pending, None),
            (None, None) => (ShardState::Unowned, None),
        };
        AssignmentRow {
            stream_prefix: group.key.stream_prefix().to_owned(),
            consumer_group: group.key.consumer_group().to_owned(),
            shard_index,
            target_member_id: target.map(|id| (*id).to_owned()),
            holder_member_id: holder.map(|id| (*id).to_owned()),
            state,
            until,
        }
    };
    shards.iter().map(row).collect()
}

fn of_live<'a, T>(group: &'a Group, what: impl Fn(&'a Member) -> T) -> BTreeMap<&'a str, T> {
    group.live_members().map(|(id, member)| (id.as_str(), what(member))).collect()
}

fn hold_row<'a>(group: &Group, hold: &'a Hold) -> HoldRow<'a> {
    HoldRow {
        shard_index: hold.shard_index,
        member_id: &hold.member_id,
        cause: hold.cause,
        until: group.hold_end(hold),
        renewed: free_at(group, hold).is_none(),
    }
}

/// When a hold lets its shard go; `None`: not before a person has stopped its party.
pub(crate) fn free_at(group: &Group, hold: &Hold) -> Option<Timestamp> {
    (!group.warnings.iter().any(|warning| warning.renews(hold))).then(|| group.hold_end(hold))
}

pub(crate) fn looked_at(look: &GroupSnapshot) -> LookedAt {
    LookedAt {
        now: look.read_at,
        expires_nobody_before: look.expiry_suspended_until,
        is_served_elsewhere: look.is_served_elsewhere,
        is_blocked: look.blocked.is_some(),
    }
}

/// Why nothing can be recorded of the group, for people.
pub(crate) fn why_blocked(look: &GroupSnapshot) -> Option<&str> {
    look.blocked.as_ref().map(|refusal| refusal.message.as_str())
}

/// How the wait for a member ends if it does nothing.
pub(crate) fn wait_end(group: &Group, member_id: &str, looked: LookedAt) -> WaitEnd {
    let Some(member) = group.members.get(member_id) else { return WaitEnd::default() };
    let live = &member.lease;
    WaitEnd::of(live.last_heartbeat_at, live.member_lease_expires_at, member.rebalance_deadline_at, looked)
}

fn revoke_progress(look: &GroupSnapshot) -> Vec<RevokeRow<'_>> {
    let group = &look.group;
    let mut rows = Vec::new();
    for (id, member) in group.live_members() {
        let mut draining = member.ownership().minus(&group.target(id));
        draining.extend(member.revoking.keys().copied());
        let end = wait_end(group, id, looked_at(look));
        for shard_index in draining.iter() {
            let reported = member.revoking.get(&shard_index);
            rows.push(RevokeRow {
                member_id: id,
                shard_index,
                state: reported.map(|revoking| revoking.state),
                in_flight: reported.map(|revoking| revoking.in_flight),
                deadline: end.fenced_at,
                until: end.free_at,
                silent_since: end.silent_since,
            });
        }
    }
    rows
}

fn violations(group: &Group) -> Vec<ViolationRow> {
    let row = |violation: rsc_core::Violation| ViolationRow {
        invariant: violation.invariant,
        detail: violation.detail,
    };
    group.validate().into_iter().map(row).collect()
}
