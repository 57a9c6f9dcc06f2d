//! Adds the problems that a group's metadata shows to those of its lag sample.
//!
//! The metadata shows who reads which shard, and the lag sample shows whether that works.

use rsc_actors::error::CoordinatorError;
use rsc_group_core::Group;
use rsc_protocol::lag::GroupLag;
use rsc_protocol::problems::{Action, NextStep, Problem, ProblemKind, Severity, capitalized, sentence};
use rsc_protocol::{ErrorCode, ShardSet, pluralize};

use super::ownership;
use crate::query::group::GroupSnapshot;

/// Lists a group's problems, most serious first. `lag` has those that the sampler found.
pub fn problems(snapshot: Result<&GroupSnapshot, &CoordinatorError>, lag: &GroupLag) -> Vec<Problem> {
    // The sample names the jobs that delay a handoff, but only the metadata shows whether it still lasts.
    let (jobs, mut problems): (Vec<Problem>, Vec<Problem>) =
        lag.problems.iter().cloned().partition(|problem| problem.kind == ProblemKind::Rebalancing);
    match snapshot {
        Err(error) | Ok(GroupSnapshot { blocked: Some(error), .. }) => {
            // A stale sample has the same cause.
            problems.retain(|problem| problem.kind != ProblemKind::SampleStale);
            problems.push(unavailable(error));
        }
        Ok(snapshot) => {
            let group = &snapshot.group;
            add_no_consumer(group, lag, &mut problems);
            problems.extend(correction(group));
            problems.extend(pauses(snapshot));
            problems.extend(seek(snapshot));
            problems.extend(resize(group));
            problems.extend(key_order_wait(group, lag));
            problems.extend(ownership::problems(snapshot, &jobs));
        }
    }
    // The first problem is the group's status, which a warning about its Redis node must not hide.
    problems.sort_by_key(|problem| {
        (problem.severity, problem.is_about_node() && !problem.is_error(), problem.kind)
    });
    problems
}

/// Describes a group whose metadata cannot be read or written.
#[must_use]
pub fn unavailable(error: &CoordinatorError) -> Problem {
    let title = match error.code {
        ErrorCode::GroupMetadataMissing => "The metadata is missing",
        ErrorCode::GroupMetadataCorrupt => "The metadata is corrupt",
        _ => "The group is unavailable",
    };
    let step = capitalized(error.hint().unwrap_or("check Redis"));
    Problem::new(ProblemKind::Unavailable, Severity::Error, ShardSet::new(), title, sentence(error.message()))
        .with_next_step(step, Action::RunDoctor)
}

/// Reports the shards that no member can be assigned. The sampler makes that an error once messages
/// have waited for the stall timeout.
fn add_no_consumer(group: &Group, lag: &GroupLag, problems: &mut Vec<Problem>) {
    let mut unassigned = group.read_set().to_set().minus(&group.paused_shards());
    let targets: ShardSet = group.targets.iter().flat_map(|(_, target)| target.iter()).collect();
    unassigned = unassigned.minus(&targets).minus(&group.owners().into_keys().collect());
    if unassigned.is_empty() {
        return;
    }
    let next_step = Some(no_consumer_step(group));
    if let Some(sampled) = problems.iter_mut().find(|problem| problem.kind == ProblemKind::NoConsumer) {
        sampled.next_step = next_step;
        return;
    }
    let cause = match group.live_members().next() {
        Some(_) => "every live member is leaving",
        None => "there is no live member",
    };
    let mut detail = format!("{} unassigned because {cause}", unassigned.describe_with_verb());
    let mut severity = Severity::Info;
    if let Some(backlog) = lag.total.filter(|backlog| backlog.lag > 0) {
        detail += &format!(", and the group has {}", backlog.describe());
        severity = Severity::Warning;
    }
    let problem =
        Problem::new(ProblemKind::NoConsumer, severity, unassigned, "No consumer", sentence(&detail));
    problems.push(Problem { next_step, ..problem });
}

fn no_consumer_step(group: &Group) -> NextStep {
    let Some(migration) = group.active_migration().filter(|migration| !migration.removed().is_empty()) else {
        return NextStep::new(
            "Start a consumer, or delete the group if it is no longer needed",
            Action::ShowMembers,
        );
    };
    if migration.state.is_rollback() || migration.is_irreversible() {
        return NextStep::new(
            "Start a consumer, because the resize waits for the group's backlog",
            Action::ShowResize,
        );
    }
    let roll_back = Action::RollBack { resharding_id: migration.resharding_id.clone() };
    NextStep::new("Start a consumer, because the resize waits for the group, or roll it back", roll_back)
}

/// Describes a group's running metadata correction.
#[must_use]
pub fn correction(group: &Group) -> Option<Problem> {
    let correction = group.metadata_correction.as_ref()?;
    let detail = format!(
        "The metadata has gone back to an earlier version, as after a restore or a failover. Grants and \
         admin changes are suspended until all members have resynchronised (stored version {}, reported \
         version {}).",
        correction.target_metadata_version, correction.observed_metadata_version
    );
    Some(Problem::new(
        ProblemKind::Correction,
        Severity::Warning,
        ShardSet::new(),
        "Members are resynchronising",
        detail,
    ))
}

fn pauses(snapshot: &GroupSnapshot) -> impl Iterator<Item = Problem> {
    let group = &snapshot.group;
    group.controls.pauses.iter().map(|pause| {
        let shards = group.read_set().iter().filter(|shard| pause.covers(*shard)).collect();
        let detail = match snapshot.describe_retained(&shards) {
            Some(jobs) => format!("{pause} (waiting for {jobs})"),
            None => pause.to_string(),
        };
        let problem = Problem::new(ProblemKind::Paused, Severity::Info, shards, "Paused", sentence(&detail))
            .with_next_step("Resume the group when it should continue", Action::Resume);
        Problem { since: Some(pause.since), until: pause.until, ..problem }
    })
}

fn seek(snapshot: &GroupSnapshot) -> Option<Problem> {
    let group = &snapshot.group;
    let seek = group.controls.seek.as_ref()?;
    let shards = seek.shards();
    let waiting = snapshot.describe_retained(&shards).map(|jobs| format!("waiting for {jobs}"));
    let phase = match (seek.moved_at, group.ready_seek()) {
        (Some(_), _) if seek.cancelled => "it was cancelled and ends in a few seconds",
        (Some(_), _) => "the cursors are moved and it ends in a few seconds",
        (None, Some(_)) => waiting.as_deref().unwrap_or("moving the cursors"),
        (None, None) => "waiting until no member can be reading",
    };
    let detail = format!("{} paused for a seek to {}: {phase}", shards.describe_with_verb(), seek.to);
    Some(Problem::new(ProblemKind::Seeking, Severity::Info, shards, "Seeking", sentence(&detail)))
}

fn resize(group: &Group) -> Option<Problem> {
    let migration = group.active_migration()?;
    let change = migration.kind().describe(migration.from_shard_count, migration.to_shard_count);
    let detail = format!("Migration {} ({change}) is {}.", migration.resharding_id, migration.state.as_str());
    let problem =
        Problem::new(ProblemKind::Resizing, Severity::Info, migration.removed(), "Resizing", detail)
            .with_next_step("Follow its progress", Action::ShowResize);
    Some(Problem { since: Some(migration.created_at), ..problem })
}

fn key_order_wait(group: &Group, lag: &GroupLag) -> Option<Problem> {
    let ordering = &group.ordering;
    if !ordering.is_waiting() {
        return None;
    }
    let detail = match ordering.group_wait_cause() {
        Some(cause) => {
            format!("To keep key order across a resize, all keys wait because {}.", cause.describe())
        }
        None => format!(
            "To keep key order across a resize, newer messages of {} wait until the older ones are finished.",
            pluralize(ordering.held_keys().len() as u64, "key")
        ),
    };
    let title = "Waiting for older messages";
    Some(Problem::new(ProblemKind::KeyOrderWait, Severity::Info, lag.waiting_for.clone(), title, detail))
}
