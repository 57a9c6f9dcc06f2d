//! Why a group is not stable, in words: what `/assignments` says shard by shard, put together for people.

use std::collections::{BTreeMap, BTreeSet};

use rsc_actors::GroupSnapshot;
use rsc_core::{Group, HoldCause, Member, ShardSet, WarningKind};
use rsc_protocol::{Timestamp, pluralize};
use serde::Serialize;
use utoipa::ToSchema;

use crate::diagnostics::deadlines::Then;
use crate::http::handlers::assignments::{Assignments, WaitsFor, free_at, looked_at, wait_end, why_blocked};

/// One thing that the group waits for.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReasonRow<'a> {
    reason: Reason,
    /// Who is waited for, or whom a hold is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    member_id: Option<&'a str>,
    /// The shards that wait; empty: all.
    shard_indexes: Vec<u32>,
    /// When the wait ends at the latest, as far as it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<Timestamp>,
    /// No heartbeat has come from the member since then.
    #[serde(skip_serializing_if = "Option::is_none")]
    silent_since: Option<Timestamp>,
    /// Since when it is so, where that is on record.
    #[serde(skip_serializing_if = "Option::is_none")]
    since: Option<Timestamp>,
    /// Of `DRAINING`: records in flight in these shards, if the member has said so of each.
    #[serde(skip_serializing_if = "Option::is_none")]
    in_flight: Option<u64>,
    /// The same for people.
    message: String,
}

/// What a group can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Reason {
    /// Nothing can be recorded of the group; nothing else is told then, for nothing else happens.
    Blocked,
    /// Redis lost writes: members are being brought back to what it still has.
    Correction,
    /// A group of this name was there before: nobody starts a shard until the last lease of that one is over.
    GrantsWait,
    /// A member has to give shards back, or to expire.
    Draining,
    /// Somebody outside of the membership may still be reading.
    Hold,
    /// The next heartbeat of a member, which will be granted the shards.
    Heartbeat,
    /// A member was granted shards and has not said that it reads them.
    NotConfirmed,
    /// There is nobody to whom the shards could be assigned.
    NoMember,
    /// A member has stopped sending heartbeats, and no other reason says so; also where the group is stable.
    Silent,
    /// A member is fenced, comes back and reports again what is not its own: nothing else is told of it, for no wait for it ends.
    FencedAgain,
    /// A process that is no member any more goes on reporting shards; also where the group is stable.
    Zombie,
    /// Processes with one member id take each other's place; also where the group is stable.
    DuplicateId,
    /// A member reports shards with epoch 0 each time: nothing else is told of it.
    KeepsJoining,
    /// A member is fenced by the rebalance timeout again and again.
    NeverDrains,
}

/// Everything that a group waits for. A group with live members that is not stable has at least one.
pub(crate) fn of<'a>(look: &'a GroupSnapshot, view: &Assignments<'a>) -> Vec<ReasonRow<'a>> {
    let group = &look.group;
    if let Some(why) = why_blocked(look) {
        return vec![blocked(why)];
    }
    let mut rows = Vec::new();
    rows.extend(correction(group));
    rows.extend(grants_wait(look));
    rows.extend(draining(look, view));
    rows.extend(holds(look, view));
    rows.extend(heartbeats(look, view));
    rows.extend(not_confirmed(look));
    rows.extend(no_member(group, view));
    let no_wait_ends = |id: &str| {
        group.warnings.iter().any(|it| {
            matches!(it.kind, WarningKind::FencedAgain | WarningKind::KeepsJoining) && it.member_id == id
        })
    };
    rows.retain(|row| !row.member_id.is_some_and(no_wait_ends));
    rows.splice(0..0, warnings(group));
    let told = rows.iter().filter(|row| row.silent_since.is_some() || row.reason == Reason::FencedAgain);
    let told: BTreeSet<&str> = told.filter_map(|row| row.member_id).collect();
    rows.extend(silent(look, &told));
    rows
}

fn blocked<'a>(why: &str) -> ReasonRow<'a> {
    ReasonRow {
        in_flight: None,
        reason: Reason::Blocked,
        member_id: None,
        shard_indexes: Vec::new(),
        until: None,
        silent_since: None,
        since: None,
        message: why.to_owned(),
    }
}

fn warnings(group: &Group) -> impl Iterator<Item = ReasonRow<'_>> {
    group.warnings.iter().map(|warning| ReasonRow {
        in_flight: None,
        reason: match warning.kind {
            WarningKind::Zombie => Reason::Zombie,
            WarningKind::FencedAgain => Reason::FencedAgain,
            WarningKind::DuplicateId => Reason::DuplicateId,
            WarningKind::KeepsJoining => Reason::KeepsJoining,
            WarningKind::NeverDrains => Reason::NeverDrains,
        },
        member_id: Some(&warning.member_id),
        shard_indexes: warning.shards.iter().collect(),
        until: None,
        silent_since: None,
        since: Some(warning.since),
        message: warning.message(group),
    })
}

fn correction(group: &Group) -> Option<ReasonRow<'_>> {
    let round = group.metadata_correction.as_ref()?;
    Some(ReasonRow {
        in_flight: None,
        reason: Reason::Correction,
        member_id: None,
        shard_indexes: Vec::new(),
        until: None,
        silent_since: None,
        since: None,
        message: format!(
            "Redis lost writes: it had version {}, and somebody had seen {}. Every member is being brought back to what Redis has; \
             until then no shard is handed out, and mutations are refused",
            round.target_metadata_version, round.observed_metadata_version
        ),
    })
}

fn grants_wait(look: &GroupSnapshot) -> Option<ReasonRow<'_>> {
    let until = look.group.grants_from.filter(|until| *until > look.read_at)?;
    Some(ReasonRow {
        in_flight: None,
        reason: Reason::GrantsWait,
        member_id: None,
        shard_indexes: Vec::new(),
        until: Some(until),
        silent_since: None,
        since: None,
        message: format!(
            "a group of this name was there before, and its members may be reading until {until}: no shard is handed out before"
        ),
    })
}

fn draining<'a>(look: &GroupSnapshot, view: &Assignments<'a>) -> Vec<ReasonRow<'a>> {
    let read_set = look.group.read_set();
    let mut of_members: BTreeMap<(&str, Then), (ShardSet, Option<u64>)> = BTreeMap::new();
    for row in &view.revoke_progress {
        let then = if read_set.contains(row.shard_index) { Then::Read } else { Then::Removed };
        let (shards, in_flight) =
            of_members.entry((row.member_id, then)).or_insert((ShardSet::new(), Some(0)));
        shards.insert(row.shard_index);
        // Of what a member has not answered about nobody knows how much is in flight.
        *in_flight = in_flight.zip(row.in_flight).map(|(sum, more)| sum.saturating_add(more));
    }
    let row = |((member_id, then), (shards, in_flight)): ((&'a str, Then), (ShardSet, Option<u64>))| {
        let end = wait_end(&look.group, member_id, looked_at(look));
        let records = match in_flight {
            Some(records) => format!("{} in flight", pluralize(records, "record")),
            None => "in flight: unknown".to_owned(),
        };
        ReasonRow {
            in_flight,
            reason: Reason::Draining,
            member_id: Some(member_id),
            message: format!(
                "member {member_id:?} has not given back {} ({records}){}",
                shards.describe(),
                end.sentence(then)
            ),
            shard_indexes: shards.iter().collect(),
            until: end.free_at,
            silent_since: end.silent_since,
            since: None,
        }
    };
    of_members.into_iter().map(row).collect()
}

fn holds<'a>(look: &'a GroupSnapshot, view: &Assignments<'a>) -> Vec<ReasonRow<'a>> {
    let group = &look.group;
    // Of the shards that wait for nothing else.
    let pending = view.pending_shards.iter().map(|row| (row.shard_index, row.waits_for));
    let unowned = view.unowned_shards.iter().map(|row| (row.shard_index, row.waits_for));
    let waiting: ShardSet = pending
        .chain(unowned)
        .filter(|(_, waits_for)| *waits_for == WaitsFor::Hold)
        .map(|(it, _)| it)
        .collect();
    let mut of_members: BTreeMap<(&str, Timestamp), (HoldCause, ShardSet)> = BTreeMap::new();
    for hold in group.holds.iter().filter(|hold| waiting.contains(hold.shard_index)) {
        if let Some(end) = free_at(group, hold).filter(|end| *end > look.read_at) {
            let (_, shards) =
                of_members.entry((&hold.member_id, end)).or_insert((hold.cause, ShardSet::new()));
            shards.insert(hold.shard_index);
        }
    }
    let row =
        |((member_id, end), (cause, shards)): ((&'a str, Timestamp), (HoldCause, ShardSet))| ReasonRow {
            in_flight: None,
            reason: Reason::Hold,
            member_id: Some(member_id),
            message: format!(
                "{member_id:?} {} and may still be reading {}: on hold until {end}",
                what_happened(cause),
                shards.describe()
            ),
            shard_indexes: shards.iter().collect(),
            until: Some(end),
            silent_since: None,
            since: None,
        };
    of_members.into_iter().map(row).collect()
}

fn what_happened(cause: HoldCause) -> &'static str {
    match cause {
        HoldCause::OwnershipViolation => "was fenced, for it reported shards that were not its own,",
        HoldCause::RebalanceTimeout => "was fenced, for it did not give shards back in time,",
        HoldCause::Superseded => "was superseded by another process of the same member id",
        HoldCause::Evicted => "was evicted by an operator",
        HoldCause::LostFuture => "speaks from writes that Redis lost",
        HoldCause::Other => "was fenced",
    }
}

fn heartbeats<'a>(look: &GroupSnapshot, view: &Assignments<'a>) -> Vec<ReasonRow<'a>> {
    let mut of_members: BTreeMap<&str, ShardSet> = BTreeMap::new();
    for row in view.pending_shards.iter().filter(|row| row.waits_for == WaitsFor::Heartbeat) {
        of_members.entry(row.member_id).or_default().insert(row.shard_index);
    }
    let row = |(member_id, shards): (&'a str, ShardSet)| {
        let end = wait_end(&look.group, member_id, looked_at(look));
        ReasonRow {
            in_flight: None,
            reason: Reason::Heartbeat,
            member_id: Some(member_id),
            message: format!(
                "{} will be granted to member {member_id:?} with its next heartbeat{}",
                shards.describe(),
                end.silence()
            ),
            shard_indexes: shards.iter().collect(),
            until: end.gone_at(),
            silent_since: end.silent_since,
            since: None,
        }
    };
    of_members.into_iter().map(row).collect()
}

fn not_confirmed(look: &GroupSnapshot) -> Vec<ReasonRow<'_>> {
    let group = &look.group;
    let mut rows = Vec::new();
    for (member_id, member) in group.live_members() {
        let shards = member.unconfirmed_grants(&group.target(member_id));
        if !shards.is_empty() {
            let end = wait_end(&look.group, member_id, looked_at(look));
            let since = member.unconfirmed.map(|unread| unread.since);
            let lease = member.lease.member_lease_expires_at.since(member.lease.last_heartbeat_at).max(0);
            rows.push(ReasonRow {
                in_flight: None,
                reason: Reason::NotConfirmed,
                member_id: Some(member_id),
                message: format!(
                    "member {member_id:?} was granted {} and has not reported yet that it reads{}",
                    shards.describe(),
                    end.unread(since, lease, look.read_at)
                ),
                shard_indexes: shards.iter().collect(),
                until: end.gone_at(),
                silent_since: end.silent_since,
                since,
            });
        }
    }
    rows
}

fn no_member<'a>(group: &Group, view: &Assignments<'a>) -> Option<ReasonRow<'a>> {
    let unowned = view.unowned_shards.iter().filter(|row| row.target_member_id.is_none());
    let shards: ShardSet = unowned.map(|row| row.shard_index).collect();
    (!shards.is_empty()).then(|| ReasonRow {
        in_flight: None,
        reason: Reason::NoMember,
        member_id: None,
        message: match group.live_members().next() {
            None => format!("there is no live member to own {}: start a consumer", shards.describe()),
            Some(_) => format!(
                "every live member is leaving, and nobody stays to own {}: start a consumer",
                shards.describe()
            ),
        },
        shard_indexes: shards.iter().collect(),
        until: None,
        silent_since: None,
        since: None,
    })
}

/// Who has fallen silent, but for those of whom it is `told` already.
fn silent<'a>(look: &'a GroupSnapshot, told: &BTreeSet<&str>) -> Vec<ReasonRow<'a>> {
    let row = |(member_id, member): (&'a String, &Member)| {
        let end = wait_end(&look.group, member_id, looked_at(look));
        Some(ReasonRow {
            in_flight: None,
            reason: Reason::Silent,
            member_id: Some(member_id),
            message: end.silence_of(&format!("member {member_id:?}"), Then::Read)?,
            shard_indexes: member.ownership().iter().collect(),
            until: end.gone_at(),
            silent_since: end.silent_since,
            since: None,
        })
    };
    look.group.live_members().filter(|(id, _)| !told.contains(id.as_str())).filter_map(row).collect()
}
