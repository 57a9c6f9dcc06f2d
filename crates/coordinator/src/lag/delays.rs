//! Says why shards are behind, and which jobs a handoff waits for (protocol: "Problems"). Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_core::ShardSet;
use rsc_protocol::pending::KeyState;
use rsc_protocol::problems::{Problem, ProblemKind, Severity};
use rsc_protocol::{GroupKey, pluralize};

use super::reports::Job;
use super::retained::waiting_age_ms;
use super::sampler::Sample;
use super::shard::Head;
use crate::stream::shell_arguments;

const HANDOFF_HINT: &str = "the shard is released when the job ends; set or lower the consumer's handoff_wait, so \
    that only the job's key waits";

/// Why a shard is behind. Each cause has one problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    LongJob,
    /// Its oldest message waits for another attempt.
    Delayed,
    /// An earlier cause has ended, or the lag will soon be gone.
    CatchingUp,
    /// Handlers are idle, but a key's messages run one at a time.
    BusyKey,
    /// Its oldest message waits for those from before a resize.
    KeyOrder,
    /// Its owner is at work, and does not keep up.
    Load,
    Unknown,
}

/// An unpaused shard whose oldest message is older than the stall timeout.
struct LateShard<'s> {
    index: u32,
    head: &'s Head,
    age: Duration,
    /// The job that it waits for.
    job: Option<&'s Job>,
}

/// The result of [`find`].
pub(super) struct Delays {
    pub(super) problems: Vec<Problem>,
    /// Whether a shard is late because of a job.
    pub(super) has_long_job: bool,
}

/// Describes the delays that the problems already `found` do not explain.
pub(super) fn find(
    key: &GroupKey,
    sample: &Sample,
    previous: Option<&Sample>,
    found: &[Problem],
    timeout: Duration,
) -> Delays {
    let late_shards = late_shards(sample, timeout);
    let late_jobs = || late_shards.iter().filter_map(|late| late.job);
    let has_long_job = late_jobs().next().is_some();
    let late_handoffs: BTreeSet<&str> =
        late_jobs().filter(|job| delays_handoff(sample, job)).map(|job| job.member_id.as_str()).collect();
    // A backlog says nothing about capacity until the consumers have had time to work it off.
    let is_recovering = sample.disrupted_at.is_some_and(|at| sample.at - at < timeout);
    let is_catching_up =
        is_recovering || previous.is_some_and(|previous| is_catching_up(sample, previous, timeout));

    let mut by_cause: BTreeMap<Cause, Vec<LateShard<'_>>> = BTreeMap::new();
    for mut late in late_shards {
        if late.job.is_some_and(|job| late_handoffs.contains(job.member_id.as_str())) {
            continue;
        }
        let cause = match cause_of(sample, &late, timeout) {
            Cause::BusyKey | Cause::Load if is_catching_up => Cause::CatchingUp,
            Cause::Unknown => {
                // Whatever made the message late, it is running now.
                let job = sample.activity.get(&late.index).and_then(|activity| activity.job.as_ref());
                late.job = job.filter(|job| late.head.pending_id == Some(job.id));
                if late.job.is_some() { Cause::LongJob } else { Cause::Unknown }
            }
            cause => cause,
        };
        // Failures and stalls use up handlers and hold back other shards, so only a cause that the shard's
        // owner names is certain to be a different one.
        let is_named = matches!(cause, Cause::LongJob | Cause::Delayed);
        let is_stalled =
            |problem: &Problem| problem.kind == ProblemKind::Stalled && problem.shards.contains(late.index);
        if found.is_empty() || (is_named && !found.iter().any(is_stalled)) {
            by_cause.entry(cause).or_default().push(late);
        }
    }
    let behind = by_cause.iter().map(|(cause, shards)| describe(key, sample, *cause, shards));
    Delays { problems: behind.chain(handoffs(sample, &late_handoffs)).collect(), has_long_job }
}

fn jobs(sample: &Sample) -> impl Iterator<Item = &Job> {
    sample.activity.values().filter_map(|activity| activity.job.as_ref())
}

/// Returns each member's longest job among `jobs`.
fn longest_by_member<'s>(jobs: impl Iterator<Item = &'s Job>) -> BTreeMap<&'s str, &'s Job> {
    let mut longest: BTreeMap<&str, &Job> = BTreeMap::new();
    for job in jobs {
        let known = longest.entry(&job.member_id).or_insert(job);
        if job.since < known.since {
            *known = job;
        }
    }
    longest
}

fn late_shards(sample: &Sample, timeout: Duration) -> Vec<LateShard<'_>> {
    let group = &sample.group;
    let member_jobs = longest_by_member(jobs(sample));
    let mut late = Vec::new();
    for (index, state) in &sample.shards {
        let Some(head) = state.head.as_deref() else { continue };
        if !group.read_set.contains(*index) || group.paused.contains(*index) {
            continue;
        }
        let activity = sample.activity.get(index);
        let own_job = activity.and_then(|activity| activity.job.as_ref());
        let mut age = Duration::from_millis(waiting_age_ms(sample, *index, state));
        // That age leaves out a retained job, but the later messages of its key are late all the same.
        if let Some(job) = own_job.filter(|job| job.queue_length > 1) {
            age = age.max(sample.at - job.since);
        }
        if age <= timeout {
            continue;
        }
        // A job is the cause if it accounts for most of the delay, or would make a shard late by itself.
        let is_long = |job: &&Job| sample.at - job.since >= timeout.min(age / 2);
        let waits_for_handler = activity.is_none_or(|activity| {
            !activity.has_idle_handlers && activity.head_state.is_none_or(|state| state == KeyState::Busy)
        });
        let has_stopped = sample.at - head.seen_at >= timeout / 2;
        let other_job = group.owner(*index).and_then(|owner| member_jobs.get(owner).copied());
        let other_job = other_job.filter(|_| waits_for_handler && has_stopped);
        let job = own_job.filter(is_long).or(other_job.filter(is_long));
        late.push(LateShard { index: *index, head, age, job });
    }
    late
}

fn cause_of(sample: &Sample, late: &LateShard<'_>, timeout: Duration) -> Cause {
    let activity = sample.activity.get(&late.index);
    let head_state = activity.and_then(|activity| activity.head_state);
    let has_advanced = late.head.advances.last.is_some_and(|last| sample.at - last < timeout);
    let is_moving = has_advanced || late.head.started_calls.is_some();
    if late.job.is_some() {
        Cause::LongJob
    } else if head_state == Some(KeyState::Delayed) {
        Cause::Delayed
    } else if sample.wait.delayed.contains(late.index)
        || (head_state == Some(KeyState::Held) && sample.group.is_in_transition())
    {
        Cause::KeyOrder
    } else if !is_moving || sample.group.owner(late.index).is_none() {
        Cause::Unknown
    } else if activity.is_some_and(|activity| activity.has_idle_handlers && activity.longest_queue > 1) {
        Cause::BusyKey
    } else {
        Cause::Load
    }
}

/// Returns whether the lag falls so fast that it will be gone within `timeout`.
fn is_catching_up(sample: &Sample, previous: &Sample, timeout: Duration) -> bool {
    let decrease = previous.total.lag.saturating_sub(sample.total.lag);
    let interval = sample.at - previous.at;
    !sample.total.lag_is_at_least
        && u128::from(decrease) * timeout.as_millis() > u128::from(sample.total.lag) * interval.as_millis()
}

fn describe(key: &GroupKey, sample: &Sample, cause: Cause, late: &[LateShard<'_>]) -> Problem {
    let shards: ShardSet = late.iter().map(|shard| shard.index).collect();
    let seconds = late.iter().map(|shard| shard.age.as_secs()).max().unwrap_or(0);
    let behind = format!("{} up to {seconds}s behind", shards.describe_with_verb());
    let pending = format!("rsc pending {}", shell_arguments(key));
    let job = late.iter().filter_map(|shard| shard.job).min_by_key(|job| job.since);
    let (message, hint) = match (job, cause) {
        (Some(job), _) => (
            format!("{}; {behind}", describe_jobs(sample, job, late)),
            Some(format!("{}; to see its key: {pending}", long_job_hint(sample, job, late))),
        ),
        (None, Cause::Delayed) => {
            let oldest = late.iter().filter_map(|shard| Some((shard.head.pending_id?, shard.index))).min();
            let (id, index) = oldest.unwrap_or_default();
            (
                format!(
                    "message {id} in shard {index} was declined or interrupted, and waits for its next attempt; {behind}"
                ),
                Some(format!("to see the keys that wait: {pending}")),
            )
        }
        (None, Cause::KeyOrder) => {
            (format!("{behind}, waiting for older messages from before a resize"), None)
        }
        (None, Cause::CatchingUp) => (format!("{behind}; the consumers are working off the backlog"), None),
        (None, Cause::BusyKey) => (
            format!("{behind} although handlers are idle, because a key's messages run one at a time"),
            Some(format!(
                "speed up the handler, or spread the messages over more keys; to see the key: {pending}"
            )),
        ),
        (None, Cause::Load) => {
            (behind, Some(format!("if the lag keeps growing, {}", load_remedy(sample, late))))
        }
        (None, Cause::LongJob | Cause::Unknown) => (behind, None),
    };
    let member_id = job.map(|job| job.member_id.clone());
    Problem { member_id, hint, ..Problem::new(ProblemKind::Behind, Severity::Warning, shards, message) }
}

/// Names the `longest` of the jobs that the shards wait for, and counts the others.
fn describe_jobs(sample: &Sample, longest: &Job, late: &[LateShard<'_>]) -> String {
    let shards_with_jobs: ShardSet = late.iter().filter_map(|shard| Some(shard.job?.shard)).collect();
    let job = format!("{} in member {:?}", longest.describe(sample.at), longest.member_id);
    match shards_with_jobs.len().saturating_sub(1) as u64 {
        0 => job,
        others => format!("{job}, with long jobs in {} too", pluralize(others, "other shard")),
    }
}

fn long_job_hint(sample: &Sample, job: &Job, late: &[LateShard<'_>]) -> String {
    let if_hung = "if it hangs, restart the member, and lower handler_timeout";
    let has_free_handler = sample.group.owner(job.shard) != Some(&job.member_id)
        || sample.activity.get(&job.shard).is_some_and(|activity| activity.has_idle_handlers);
    let was_behind_before = late.iter().any(|shard| shard.age / 2 > sample.at - job.since);
    if has_free_handler {
        if_hung.to_owned()
    } else if was_behind_before {
        format!("{if_hung}; if such jobs are usual, {}", load_remedy(sample, late))
    } else {
        format!("{if_hung}; with a higher concurrency, other keys would not wait")
    }
}

/// A further member helps only if it can take over one of several late shards of another.
fn load_remedy(sample: &Sample, late: &[LateShard<'_>]) -> &'static str {
    let owners: BTreeSet<&str> = late.iter().filter_map(|shard| sample.group.owner(shard.index)).collect();
    if late.len() > owners.len() {
        "add consumers or concurrency, or speed up the handler"
    } else {
        "raise the concurrency, speed up the handler or add shards, because a shard has only one reader"
    }
}

fn delays_handoff(sample: &Sample, job: &Job) -> bool {
    job.holds_shard && sample.group.revoked.contains(job.shard)
}

/// Names the longest job that keeps each member from releasing a shard. It is a warning for the `late`
/// members. The problem that the metadata shows for the same handoff absorbs it.
fn handoffs(sample: &Sample, late: &BTreeSet<&str>) -> Vec<Problem> {
    let longest = longest_by_member(jobs(sample).filter(|job| delays_handoff(sample, job)));
    let describe = |(member_id, job): (&str, &Job)| {
        let severity = if late.contains(member_id) { Severity::Warning } else { Severity::Info };
        let problem =
            Problem::new(ProblemKind::Rebalancing, severity, [job.shard].into(), job.describe(sample.at));
        Problem { member_id: Some(member_id.to_owned()), ..problem.with_hint(HANDOFF_HINT) }
    };
    longest.into_iter().map(describe).collect()
}
