//! Explains why a group is not stable, with one row per condition and member.

use std::collections::{BTreeMap, BTreeSet};

use rsc_cli::process::time::{ago, due};
use rsc_coordinator::GroupSnapshot;
use rsc_core::{Group, Member, Warning, WarningKind};
use rsc_protocol::diagnostics::{Assignments, HoldCause, Reason, ReasonRow, ShardState, WaitsFor};
use rsc_protocol::{ShardSet, pluralize};

use super::deadlines::{Deadlines, hold_deadline};

const SLOW_DRAIN_HINT: &str = "to finish sooner, kill the consumer with SIGKILL (SIGTERM lets it finish \
    first); evicting it helps only if it stops reading when fenced";
const IDLE_HINT: &str = "the consumer sends heartbeats but has not started reading; check it, or evict it \
    and stop its process";

/// Lists warnings and everything the group is waiting for. Never empty for a reconciling group.
pub(super) fn reasons(snapshot: &GroupSnapshot, assignments: &Assignments) -> Vec<ReasonRow> {
    if let Some(cause) = &assignments.blocked {
        return vec![row(Reason::Blocked, None, &ShardSet::new(), cause.clone())];
    }
    let group = &snapshot.group;
    let mut rows = Vec::new();
    rows.extend(correction(group));
    rows.extend(delayed_grants(snapshot));
    rows.extend(pauses(group));
    rows.extend(seek(group));
    rows.extend(draining(snapshot, assignments));
    rows.extend(holds(snapshot, assignments));
    rows.extend(pending_grants(snapshot, assignments));
    rows.extend(group.live_members().filter_map(|(id, member)| unconfirmed(snapshot, id, member)));
    rows.extend(no_member(group, assignments));

    for Warning { kind, member_id, .. } in &group.warnings {
        match kind {
            // Each rejoin resets the member's deadlines, so reporting them would mislead.
            WarningKind::FencedAgain | WarningKind::KeepsJoining => {
                rows.retain(|row| !row.is_about(member_id))
            }
            // The member would rejoin, so do not suggest evicting it.
            WarningKind::DuplicateId | WarningKind::NeverDrains => {
                rows.iter_mut().filter(|row| row.is_about(member_id)).for_each(|row| row.hint = None);
            }
            WarningKind::Zombie => {}
        }
    }
    rows.splice(0..0, group.warnings.iter().map(|warning| warning_row(group, warning)));
    rows.extend(silent_members(snapshot, &rows));
    rows
}

fn row(reason: Reason, member_id: Option<&str>, shards: &ShardSet, message: String) -> ReasonRow {
    ReasonRow {
        reason,
        member_id: member_id.map(str::to_owned),
        shard_indexes: shards.iter().collect(),
        until: None,
        silent_since: None,
        since: None,
        in_flight: None,
        message,
        hint: None,
    }
}

/// Creates a row about a live member, including its expiry time if its heartbeats have stopped.
fn member_row(
    snapshot: &GroupSnapshot,
    reason: Reason,
    id: &str,
    shards: &ShardSet,
    message: String,
) -> ReasonRow {
    let deadlines = Deadlines::of(snapshot, id);
    let Deadlines { silent_since: Some(since), free_at: Some(expiry), .. } = deadlines else {
        return row(reason, Some(id), shards, message);
    };
    let message = format!(
        "{message}; its last heartbeat was {} and it will expire {}{}",
        ago(since, snapshot.read_at),
        due(expiry, snapshot.read_at),
        caveat(snapshot, deadlines)
    );
    ReasonRow { until: Some(expiry), silent_since: Some(since), ..row(reason, Some(id), shards, message) }
}

/// Qualifies a deadline that is postponed or that another coordinator enforces.
fn caveat(snapshot: &GroupSnapshot, deadlines: Deadlines) -> &'static str {
    match (snapshot.is_served_by_other_instance, deadlines.is_delayed) {
        (true, true) => " at the latest (another coordinator served the group and may have stopped)",
        (true, false) => " (another coordinator serves the group and may act up to one lease later)",
        (false, true) => " (delayed by the expiry grace period)",
        (false, false) => "",
    }
}

fn warning_row(group: &Group, warning: &Warning) -> ReasonRow {
    let reason = match warning.kind {
        WarningKind::Zombie => Reason::Zombie,
        WarningKind::FencedAgain => Reason::FencedAgain,
        WarningKind::DuplicateId => Reason::DuplicateId,
        WarningKind::KeepsJoining => Reason::KeepsJoining,
        WarningKind::NeverDrains => Reason::NeverDrains,
    };
    let row = row(reason, Some(&warning.member_id), &warning.shards, warning.message(group));
    ReasonRow { since: Some(warning.since), ..row }
}

fn correction(group: &Group) -> Option<ReasonRow> {
    let correction = group.metadata_correction.as_ref()?;
    let message = format!(
        "Redis lost writes (stored version {}, reported version {}); grants and admin changes are \
         suspended until all members have resynchronised",
        correction.target_metadata_version, correction.observed_metadata_version
    );
    Some(row(Reason::Correction, None, &ShardSet::new(), message))
}

fn delayed_grants(snapshot: &GroupSnapshot) -> Option<ReasonRow> {
    let until = snapshot.group.grants_from.filter(|until| *until > snapshot.read_at)?;
    let message = format!(
        "fenced members, or members of a previous group with this name, may still be reading; grants start {}",
        due(until, snapshot.read_at)
    );
    Some(ReasonRow { until: Some(until), ..row(Reason::GrantsWait, None, &ShardSet::new(), message) })
}

fn pauses(group: &Group) -> impl Iterator<Item = ReasonRow> {
    group.controls.pauses.iter().map(|pause| {
        let shards = group.read_set().iter().filter(|shard| pause.covers(*shard)).collect();
        let row = row(Reason::Paused, None, &shards, pause.to_string());
        ReasonRow { since: Some(pause.since), until: pause.until, ..row }
    })
}

fn seek(group: &Group) -> Option<ReasonRow> {
    let seek = group.controls.seek.as_ref()?;
    let phase = match (seek.moved_at, group.ready_seek()) {
        (Some(_), _) if seek.cancelled => "it was cancelled and ends in a few seconds",
        (Some(_), _) => "the cursors are moved and it ends in a few seconds",
        (None, Some(_)) => "moving the cursors; if this lasts, see the coordinator's log or cancel the seek",
        (None, None) => "waiting until no member can be reading",
    };
    let shards = seek.shards();
    let message = format!("{} paused for a seek to {}: {phase}", shards.describe_with_verb(), seek.to);
    Some(row(Reason::Seek, None, &shards, message))
}

fn draining(snapshot: &GroupSnapshot, assignments: &Assignments) -> impl Iterator<Item = ReasonRow> {
    let read_set = snapshot.group.read_set();
    let mut by_member = BTreeMap::new();
    for shard in &assignments.revoke_progress {
        let goal = match read_set.contains(shard.shard_index) {
            true if snapshot.group.controls.is_paused(shard.shard_index) => "pause",
            true => "handoff",
            false => "removal",
        };
        let (shards, in_flight) =
            by_member.entry((shard.member_id.as_str(), goal)).or_insert((ShardSet::new(), Some(0_u64)));
        shards.insert(shard.shard_index);
        *in_flight = in_flight.zip(shard.in_flight).map(|(sum, count)| sum.saturating_add(count));
    }
    by_member.into_iter().map(|((id, goal), (shards, in_flight))| {
        let deadlines = Deadlines::of(snapshot, id);
        let work = match in_flight {
            Some(count) => format!("{} in flight", pluralize(count, "message")),
            None => "drain progress not reported".to_owned(),
        };
        let mut message = format!("member {id:?} has not released {} ({work})", shards.describe());
        if let Deadlines { fenced_at: Some(fenced), free_at: Some(free), silent_since: None, .. } = deadlines
        {
            message = format!(
                "{message}; it will be fenced {}{}, and the {goal} completes {} at the latest",
                due(fenced, snapshot.read_at),
                caveat(snapshot, deadlines),
                due(free, snapshot.read_at)
            );
        }
        ReasonRow {
            in_flight,
            until: deadlines.free_at,
            hint: deadlines.is_drain_overdue.then(|| SLOW_DRAIN_HINT.to_owned()),
            ..member_row(snapshot, Reason::Draining, id, &shards, message)
        }
    })
}

fn holds(snapshot: &GroupSnapshot, assignments: &Assignments) -> impl Iterator<Item = ReasonRow> {
    let group = &snapshot.group;
    let held = assignments.shards.iter().filter(|shard| shard.state == ShardState::Held);
    let held: ShardSet = held.map(|shard| shard.shard_index).collect();
    let mut by_member = BTreeMap::new();
    for hold in group.holds.iter().filter(|hold| held.contains(hold.shard_index)) {
        if let Some(end) = hold_deadline(group, hold).filter(|end| *end > snapshot.read_at) {
            let (_, shards) =
                by_member.entry((&hold.member_id, end)).or_insert((hold.cause, ShardSet::new()));
            shards.insert(hold.shard_index);
        }
    }
    by_member.into_iter().map(|((id, end), (cause, shards))| {
        let cause = match cause {
            HoldCause::OwnershipViolation => "was fenced for reporting shards that it was not granted",
            HoldCause::RebalanceTimeout => "was fenced for not releasing shards in time",
            HoldCause::Superseded => "was superseded by another process with the same member id",
            HoldCause::Evicted => "was evicted by an operator",
            HoldCause::LostWrites => "reported shards after metadata loss",
            HoldCause::Other => "was fenced",
        };
        let message = format!(
            "{} under a shard hold because {id:?} {cause} and may still be reading; the shard hold ends {}",
            shards.describe_with_verb(),
            due(end, snapshot.read_at)
        );
        ReasonRow { until: Some(end), ..row(Reason::Hold, Some(id), &shards, message) }
    })
}

fn pending_grants(snapshot: &GroupSnapshot, assignments: &Assignments) -> impl Iterator<Item = ReasonRow> {
    let mut by_member: BTreeMap<&str, ShardSet> = BTreeMap::new();
    for shard in assignments.pending_shards.iter().filter(|shard| shard.waits_for == WaitsFor::Heartbeat) {
        by_member.entry(&shard.member_id).or_default().insert(shard.shard_index);
    }
    by_member.into_iter().map(|(id, shards)| {
        let message =
            format!("{} will be granted to member {id:?} with its next heartbeat", shards.describe());
        member_row(snapshot, Reason::Heartbeat, id, &shards, message)
    })
}

fn unconfirmed(snapshot: &GroupSnapshot, id: &str, member: &Member) -> Option<ReasonRow> {
    let shards = member.unconfirmed_grants(&snapshot.group.target(id));
    if shards.is_empty() {
        return None;
    }
    let since = member.unconfirmed.map(|grants| grants.since);
    let age = since.map(|since| format!(", granted {}", ago(since, snapshot.read_at))).unwrap_or_default();
    let message = format!("member {id:?} has not confirmed {}{age}", shards.describe());
    let hint = Deadlines::of(snapshot, id).is_confirmation_overdue.then(|| IDLE_HINT.to_owned());
    Some(ReasonRow { since, hint, ..member_row(snapshot, Reason::NotConfirmed, id, &shards, message) })
}

fn no_member(group: &Group, assignments: &Assignments) -> Option<ReasonRow> {
    let unowned = assignments.unowned_shards.iter().filter(|shard| shard.target_member_id.is_none());
    let shards = unowned.map(|shard| shard.shard_index).collect::<ShardSet>().minus(&group.paused_shards());
    let cause = match group.live_members().next() {
        Some(_) => "every live member is leaving",
        None => "there is no live member",
    };
    let message = format!("{} unassigned because {cause}: start a consumer", shards.describe_with_verb());
    (!shards.is_empty()).then(|| row(Reason::NoMember, None, &shards, message))
}

/// Reports members whose heartbeats have stopped, unless `rows` already covers them.
fn silent_members(snapshot: &GroupSnapshot, rows: &[ReasonRow]) -> Vec<ReasonRow> {
    let covered = rows.iter().filter(|row| row.silent_since.is_some() || row.reason == Reason::FencedAgain);
    let covered: BTreeSet<&String> = covered.filter_map(|row| row.member_id.as_ref()).collect();
    snapshot
        .group
        .live_members()
        .filter(|(id, _)| !covered.contains(id) && Deadlines::of(snapshot, id).silent_since.is_some())
        .map(|(id, member)| {
            let message = format!("member {id:?} has stopped sending heartbeats");
            member_row(snapshot, Reason::Silent, id, &member.ownership(), message)
        })
        .collect()
}
