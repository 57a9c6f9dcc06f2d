//! Says why shards are behind, and which jobs a handoff waits for. Performs no I/O.
//!
//! A shard can be behind for several causes at once, and none of them hides another. However, a backlog says
//! nothing about capacity while most messages fail, so a shard with failures then reports only those.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_group_core::ShardSet;
use rsc_protocol::pending::KeyState;
use rsc_protocol::problems::{Action, NextStep, Problem, ProblemKind, Severity, sentence};
use rsc_protocol::{format_duration, pluralize};

use crate::monitoring::sample::Sample;
use crate::monitoring::sample::reports::{Job, age_of, queue_age};
use crate::monitoring::sample::shard::{Head, ShardState};
use crate::monitoring::sample::stalls::stall_of;

/// Why a shard is behind. Each cause has one problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// Messages wait for a handler, or to be read.
    Load,
    /// An earlier cause has ended, the lag will soon be gone, or a key's backlog shrinks.
    CatchingUp,
    /// Handlers are idle, but a key's messages run one at a time.
    BusyKey,
    /// Its oldest message waits for those from before a resize.
    KeyOrder,
    LongJob,
    /// Its oldest message waits for another attempt.
    Delayed,
    /// It has no owner at the moment.
    Unowned,
}

/// An unpaused shard in which something has waited for longer than the stall timeout.
struct LateShard<'s> {
    index: u32,
    head: &'s Head,
    cause: Cause,
    age: Duration,
    /// The job, if that is the cause.
    job: Option<&'s Job>,
}

/// Describes the delays of the shards that are not stalled, and the jobs that delay a handoff.
pub(super) fn find(sample: &Sample, previous: Option<&Sample>, timeout: Duration) -> Vec<Problem> {
    // A backlog says nothing about capacity until the consumers have had time to work it off.
    let is_recovering = sample.disrupted_at.is_some_and(|at| sample.at - at < timeout);
    let is_catching_up =
        is_recovering || previous.is_some_and(|previous| is_catching_up(sample, previous, timeout));
    let mostly_fails = sample.mostly_fails();
    let has_failures = |shard: u32| {
        let activity = sample.activity.get(&shard);
        // So few long jobs end between two samples that one failing key would outnumber them.
        let has_long_job = activity.is_some_and(|activity| activity.job.is_some());
        let has_failing_keys = activity.is_some_and(|activity| activity.failing.is_some());
        !has_long_job && (has_failing_keys || sample.has_new_dead_letters())
    };

    let mut late_handoffs = BTreeSet::new();
    let mut by_cause: BTreeMap<Cause, Vec<LateShard<'_>>> = BTreeMap::new();
    for late in sample.shards.iter().flat_map(|(index, state)| delays_of(sample, *index, state, timeout)) {
        if let Some(job) = late.job.filter(|job| delays_handoff(sample, job)) {
            late_handoffs.insert(job.member_id.as_str());
            continue;
        }
        let cause = match late.cause {
            Cause::BusyKey | Cause::Load | Cause::CatchingUp if mostly_fails && has_failures(late.index) => {
                continue;
            }
            Cause::BusyKey | Cause::Load if is_catching_up => Cause::CatchingUp,
            cause => cause,
        };
        by_cause.entry(cause).or_default().push(late);
    }
    let behind = by_cause.iter().map(|(cause, shards)| describe(sample, *cause, shards));
    behind.chain(handoffs(sample, &late_handoffs)).collect()
}

/// Returns one element for each cause of a delay in a shard.
fn delays_of<'s>(
    sample: &'s Sample,
    index: u32,
    state: &'s ShardState,
    timeout: Duration,
) -> Vec<LateShard<'s>> {
    let group = &sample.group;
    let Some((head, backlog)) = state.head.as_deref().zip(state.backlog) else { return Vec::new() };
    let activity = sample.activity.get(&index);
    let has_stuck_handlers =
        activity.and_then(|activity| activity.handlers_taken).is_some_and(|all| all.is_stuck);
    // A stall is the same delay, and has a problem of its own.
    let is_stalled = has_stuck_handlers || stall_of(sample, index, head, timeout).is_some();
    if !group.read_set.contains(index) || group.paused.contains(index) || is_stalled {
        return Vec::new();
    }
    let mut delays = Vec::new();
    let mut add = |cause, age, job| delays.push(LateShard { index, head, cause, age, job });

    // A retained job delays nothing, unless its key has further messages.
    let job = activity.and_then(|activity| activity.job.as_ref());
    let job = job.filter(|job| (job.holds_shard || job.queue_length > 1) && sample.at - job.since > timeout);
    if let Some(job) = job {
        add(Cause::LongJob, sample.at - job.since, Some(job));
    }
    let head_age = Duration::from_millis(backlog.oldest_unacked_age_ms);
    let head_state = activity.and_then(|activity| activity.head_state);
    if head_age > timeout && head_state == Some(KeyState::Delayed) {
        add(Cause::Delayed, head_age, None);
    }
    if head_age > timeout && sample.wait.delayed.contains(index) && !waits_for_blocked_keys(sample) {
        add(Cause::KeyOrder, head_age, None);
    }
    let catching_up_id = activity.and_then(|activity| activity.catching_up_id);
    if let Some(age) = catching_up_id.map(|id| age_of(sample, id)).filter(|age| *age > timeout) {
        add(Cause::CatchingUp, age, None);
    }
    // All messages of a blocked shard wait for its first one, so the causes above are theirs too.
    let is_held_up = activity.is_some_and(|activity| {
        activity.is_shard_blocked && (job.is_some() || activity.blocked_messages > 0)
    });
    let waits_for_order = sample.wait.delayed.contains(index) && head_state != Some(KeyState::Held);
    let age = queue_age(sample, index, state);
    if age > timeout && !is_held_up && !waits_for_order {
        let cause = if group.owner(index).is_none() {
            Cause::Unowned
        } else if activity.is_some_and(|activity| activity.has_idle_handlers && activity.has_busy_key) {
            Cause::BusyKey
        } else {
            Cause::Load
        };
        add(cause, age, None);
    }
    delays
}

/// Returns whether only single keys wait after a resize, and their own older messages are blocked.
///
/// Their newer messages would wait without the resize too, and are no lag.
fn waits_for_blocked_keys(sample: &Sample) -> bool {
    let is_blocked =
        |shard: u32| sample.activity.get(&shard).is_some_and(|activity| activity.is_head_blocked);
    sample.group.ordering.group_wait_cause().is_none() && sample.wait.blocking.iter().all(is_blocked)
}

/// Returns whether the lag falls so fast that it will be gone within `timeout`.
fn is_catching_up(sample: &Sample, previous: &Sample, timeout: Duration) -> bool {
    let lag_of = |sample: &Sample| sample.total.lag.saturating_sub(sample.blocked_messages);
    let decrease = lag_of(previous).saturating_sub(lag_of(sample));
    let interval = sample.at - previous.at;
    !sample.total.lag_is_at_least
        && u128::from(decrease) * timeout.as_millis() > u128::from(lag_of(sample)) * interval.as_millis()
}

fn describe(sample: &Sample, cause: Cause, late: &[LateShard<'_>]) -> Problem {
    let shards: ShardSet = late.iter().map(|shard| shard.index).collect();
    let age = format_duration(late.iter().map(|shard| shard.age).max().unwrap_or_default());
    let behind = format!("{} up to {age} behind", shards.describe_with_verb());
    let job = late.iter().filter_map(|shard| shard.job).min_by_key(|job| job.since);
    let (title, detail, next_step) = match cause {
        Cause::Load => {
            ("Consumers are behind", behind, Some(NextStep::new(load_remedy(sample, late), Action::ShowLag)))
        }
        Cause::CatchingUp => {
            ("Catching up", format!("{behind}, and the consumers are working off the backlog"), None)
        }
        Cause::BusyKey => (
            "A busy key is behind",
            format!("{behind} although handlers are idle, because a key's messages run one at a time"),
            Some(NextStep::new(
                "Speed up the handler, or spread the messages over more keys",
                Action::ShowKeys,
            )),
        ),
        Cause::KeyOrder => (
            "Behind after a resize",
            format!("{behind}, waiting for older messages from before a resize"),
            Some(NextStep::new("Find out why the older messages wait", Action::ShowLag)),
        ),
        Cause::LongJob => (
            "A long job is running",
            job.map_or(behind, |job| describe_jobs(sample, job, late.len())),
            Some(NextStep::new(
                "If it hangs, restart the member and lower handler_timeout",
                Action::ShowKeys,
            )),
        ),
        Cause::Delayed => {
            let oldest = late.iter().filter_map(|shard| Some((shard.head.pending_id?, shard.index))).min();
            let (id, index) = oldest.unwrap_or_default();
            (
                "Declined messages wait",
                format!(
                    "message {id} in shard {index} was declined or interrupted, and such messages have waited \
                     for up to {age}"
                ),
                Some(NextStep::new("Skip a message that will never be accepted", Action::ShowKeys)),
            )
        }
        Cause::Unowned => ("Shards are behind", behind, None),
    };
    let problem = Problem::new(ProblemKind::Behind, Severity::Warning, shards, title, sentence(&detail));
    Problem { member_id: job.map(|job| job.member_id.clone()), next_step, ..problem }
}

/// Names the `longest` job of several shards, and counts the other shards.
fn describe_jobs(sample: &Sample, longest: &Job, shard_count: usize) -> String {
    let job = format!("{} in member {:?}", longest.describe(sample.at), longest.member_id);
    match shard_count.saturating_sub(1) as u64 {
        0 => job,
        others => format!("{job}, with long jobs in {} too", pluralize(others, "other shard")),
    }
}

/// A further member helps only if it can take over one of several late shards of another.
fn load_remedy(sample: &Sample, late: &[LateShard<'_>]) -> &'static str {
    let owners: BTreeSet<&str> = late.iter().filter_map(|shard| sample.group.owner(shard.index)).collect();
    if late.len() > owners.len() {
        "If the lag keeps growing, add consumers or concurrency"
    } else {
        "If the lag keeps growing, raise the concurrency or add shards"
    }
}

fn delays_handoff(sample: &Sample, job: &Job) -> bool {
    job.holds_shard && sample.group.revoked.contains(job.shard)
}

/// Names the longest job that keeps each member from releasing a shard. It is a warning for the `late`
/// members. The problem that the metadata shows for the same handoff absorbs it.
fn handoffs(sample: &Sample, late: &BTreeSet<&str>) -> Vec<Problem> {
    let jobs = sample.activity.values().filter_map(|activity| activity.job.as_ref());
    let mut longest: BTreeMap<&str, &Job> = BTreeMap::new();
    for job in jobs.filter(|job| delays_handoff(sample, job)) {
        let known = longest.entry(&job.member_id).or_insert(job);
        if job.since < known.since {
            *known = job;
        }
    }
    let describe = |(member_id, job): (&str, &Job)| {
        let severity = if late.contains(member_id) { Severity::Warning } else { Severity::Info };
        let detail = sentence(&job.describe(sample.at));
        let title = "A handoff waits for a job";
        let problem = Problem::new(ProblemKind::Rebalancing, severity, [job.shard].into(), title, detail)
            .with_next_step("Set or lower handoff_wait, so that only the job's key waits", Action::ShowKeys);
        Problem { member_id: Some(member_id.to_owned()), ..problem }
    };
    longest.into_iter().map(describe).collect()
}
