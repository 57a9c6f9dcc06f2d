//! Finds the problems of a group's members, and the shards that are moving between them.

use std::collections::BTreeMap;

use rsc_group_core::{Group, Member, Warning, WarningKind};
use rsc_protocol::diagnostics::{HoldCause, ShardRow, ShardState};
use rsc_protocol::problems::{Action, Problem, ProblemKind, Severity, capitalized, sentence};
use rsc_protocol::time::{ago, due};
use rsc_protocol::{ShardSet, pluralize};

use crate::query::deadlines::{Deadlines, hold_deadline};
use crate::query::group::GroupSnapshot;
use crate::query::shard_state::{revoke_progress, shard_rows};

/// `SIGTERM` would let the consumer finish first, and an eviction helps only if it stops reading when fenced.
const SLOW_DRAIN_STEP: &str = "To finish sooner, kill the consumer with SIGKILL";
const IDLE_STEP: &str = "If the consumer does not start reading, stop its process and evict it";

/// Lists misbehaving and silent members, and everything that a rebalance is waiting for.
///
/// `jobs` are the sample's problems about the jobs that keep members from releasing shards.
pub(super) fn problems(snapshot: &GroupSnapshot, jobs: &[Problem]) -> Vec<Problem> {
    let group = &snapshot.group;
    let shards = shard_rows(snapshot);
    let mut problems = Vec::new();
    problems.extend(delayed_grants(snapshot));
    problems.extend(draining(snapshot, jobs));
    problems.extend(holds(snapshot, &shards));
    problems.extend(pending_grants(&shards));
    problems.extend(group.live_members().filter_map(|(id, member)| unconfirmed(snapshot, id, member)));
    problems.extend(group.live_members().filter_map(|(id, member)| silent(snapshot, id, member)));

    for Warning { kind, member_id, .. } in &group.warnings {
        match kind {
            // Each rejoin resets the member's deadlines, so reporting them would mislead.
            WarningKind::FencedAgain | WarningKind::KeepsJoining => {
                problems.retain(|problem| !problem.is_about(member_id))
            }
            // The member would rejoin, so do not suggest evicting it.
            WarningKind::DuplicateId | WarningKind::NeverDrains => {
                for problem in problems.iter_mut().filter(|problem| problem.is_about(member_id)) {
                    problem.next_step = None;
                }
            }
            WarningKind::Zombie => {}
        }
    }
    problems.extend(group.warnings.iter().map(|warning| misbehaving(group, warning)));
    problems
}

fn rebalancing(member_id: &str, shards: ShardSet, title: &str, detail: &str) -> Problem {
    let problem = Problem::new(ProblemKind::Rebalancing, Severity::Info, shards, title, sentence(detail));
    Problem { member_id: Some(member_id.to_owned()), ..problem }
}

/// Makes a problem a warning with a next step, because its member is overdue.
fn overdue(problem: Problem, step: &str, action: Action) -> Problem {
    Problem { severity: Severity::Warning, ..problem.with_next_step(step, action) }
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

fn misbehaving(group: &Group, warning: &Warning) -> Problem {
    let title = match warning.kind {
        WarningKind::KeepsJoining => "A member keeps joining",
        WarningKind::NeverDrains => "A member never releases shards",
        WarningKind::Zombie => "A former member still reads",
        WarningKind::FencedAgain => "A member reads others' shards",
        WarningKind::DuplicateId => "Processes share a member ID",
    };
    let detail = sentence(&warning.message(group));
    let shards = warning.shards.clone();
    let problem = Problem::new(ProblemKind::MemberMisbehaving, Severity::Warning, shards, title, detail);
    Problem {
        member_id: Some(warning.member_id.clone()),
        since: Some(warning.since),
        ..problem.with_next_step(capitalized(&warning.hint()), Action::ShowMembers)
    }
}

fn silent(snapshot: &GroupSnapshot, id: &str, member: &Member) -> Option<Problem> {
    let deadlines = Deadlines::of(snapshot, id);
    let since = deadlines.silent_since?;
    let expiry = deadlines.free_at?;
    let title = "A member sends no heartbeats";
    let detail = format!(
        "The last heartbeat of member {id:?} was {}, and it will expire {}{}.",
        ago(since, snapshot.read_at),
        due(expiry, snapshot.read_at),
        caveat(snapshot, deadlines)
    );
    Some(Problem {
        member_id: Some(id.to_owned()),
        since: Some(since),
        until: Some(expiry),
        ..Problem::new(ProblemKind::MemberSilent, Severity::Warning, member.ownership(), title, detail)
    })
}

fn delayed_grants(snapshot: &GroupSnapshot) -> Option<Problem> {
    let until = snapshot.group.grants_from.filter(|until| *until > snapshot.read_at)?;
    let title = "Waiting for former members";
    let detail = format!(
        "Fenced members, or members of a previous group with this name, may still be reading, so grants start {}.",
        due(until, snapshot.read_at)
    );
    let problem = Problem::new(ProblemKind::Rebalancing, Severity::Info, ShardSet::new(), title, detail);
    Some(Problem { until: Some(until), ..problem })
}

fn draining(snapshot: &GroupSnapshot, jobs: &[Problem]) -> impl Iterator<Item = Problem> {
    let group = &snapshot.group;
    let read_set = group.read_set();
    let mut by_member = BTreeMap::new();
    for shard in revoke_progress(snapshot) {
        let goal = match read_set.contains(shard.shard_index) {
            true if group.controls.is_paused(shard.shard_index) => "pause",
            true => "handoff",
            false => "removal",
        };
        let (shards, in_flight) =
            by_member.entry((shard.member_id, goal)).or_insert((ShardSet::new(), Some(0_u64)));
        shards.insert(shard.shard_index);
        *in_flight = in_flight.zip(shard.in_flight).map(|(sum, count)| sum.saturating_add(count));
    }
    by_member.into_iter().map(move |((id, goal), (shards, in_flight))| {
        let deadlines = Deadlines::of(snapshot, &id);
        let work = match in_flight {
            Some(count) => format!("{} in flight", pluralize(count, "message")),
            None => "drain progress not reported".to_owned(),
        };
        let mut detail = format!("member {id:?} has not released {} ({work})", shards.describe());
        if let Deadlines { fenced_at: Some(fenced), free_at: Some(free), silent_since: None, .. } = deadlines
        {
            detail = format!(
                "{detail}: it will be fenced {}{}, and the {goal} completes {} at the latest",
                due(fenced, snapshot.read_at),
                caveat(snapshot, deadlines),
                due(free, snapshot.read_at)
            );
        }
        let job = jobs
            .iter()
            .find(|job| job.is_about(&id) && job.shards.iter().any(|shard| shards.contains(shard)));
        let job = job.filter(|_| deadlines.silent_since.is_none());
        if let Some(job) = job {
            detail = format!("{}, so {detail}", job.detail.trim_end_matches('.'));
        }
        let mut problem = rebalancing(&id, shards, "A member is releasing shards", &detail);
        problem.until = deadlines.free_at;
        if let Some(job) = job {
            problem.title.clone_from(&job.title);
            problem.severity = job.severity;
            problem.next_step.clone_from(&job.next_step);
        }
        if deadlines.is_drain_overdue {
            overdue(problem, SLOW_DRAIN_STEP, Action::ShowMembers)
        } else {
            problem
        }
    })
}

fn holds(snapshot: &GroupSnapshot, shards: &[ShardRow]) -> impl Iterator<Item = Problem> {
    let group = &snapshot.group;
    let held = shards.iter().filter(|shard| shard.state == ShardState::Held);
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
        let detail = format!(
            "{} under a shard hold that ends {}, because {id:?} {cause} and may still be reading",
            shards.describe_with_verb(),
            due(end, snapshot.read_at)
        );
        Problem { until: Some(end), ..rebalancing(id, shards, "Shards wait for a former owner", &detail) }
    })
}

fn pending_grants(shards: &[ShardRow]) -> impl Iterator<Item = Problem> {
    let mut by_member: BTreeMap<&str, ShardSet> = BTreeMap::new();
    for shard in shards.iter().filter(|shard| shard.state == ShardState::Pending) {
        if let Some(target) = &shard.target_member_id {
            by_member.entry(target).or_default().insert(shard.shard_index);
        }
    }
    by_member.into_iter().map(|(id, shards)| {
        let detail =
            format!("{} will be granted to member {id:?} with its next heartbeat", shards.describe());
        rebalancing(id, shards, "Shards are being granted", &detail)
    })
}

fn unconfirmed(snapshot: &GroupSnapshot, id: &str, member: &Member) -> Option<Problem> {
    let shards = member.unconfirmed_grants(&snapshot.group.target(id));
    if shards.is_empty() {
        return None;
    }
    let since = member.unconfirmed.map(|grants| grants.since);
    let age = since.map(|since| format!(", granted {}", ago(since, snapshot.read_at))).unwrap_or_default();
    let detail = format!("member {id:?} has not confirmed {}{age}", shards.describe());
    let problem = Problem { since, ..rebalancing(id, shards, "A member has not started reading", &detail) };
    let is_overdue = Deadlines::of(snapshot, id).is_confirmation_overdue;
    Some(if is_overdue {
        overdue(problem, IDLE_STEP, Action::Evict { member_id: id.to_owned() })
    } else {
        problem
    })
}
