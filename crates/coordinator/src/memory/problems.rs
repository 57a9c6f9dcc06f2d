//! The text, severity and next step of each problem with a node's memory or persistence. Performs no I/O.

use rsc_actors::storage::trackers::LostWritesTracker;
use rsc_protocol::memory::{LargeStream, MemoryCondition, MemoryProblem};
use rsc_protocol::problems::{Action, NextStep, Problem, ProblemKind, Severity};
use rsc_protocol::{GroupKey, ShardSet, format_bytes};
use rsc_store::{MemoryUsage, NodeMemory, PersistenceGap};

use super::decision::{Cause, Holder, shortage};
use super::thresholds::{Level, REFUSE_PERCENT, percent};

/// The order matters: a server that starts with the setting loads the append-only file, and ignores its snapshot.
pub const ENABLE_APPEND_ONLY_FILE: &str = "On every server, run CONFIG SET appendonly yes and CONFIG SET \
     appendfsync always, and wait until INFO persistence shows aof_rewrite_in_progress:0 and \
     aof_rewrite_scheduled:0. Only then set them in redis.conf, or a restart loses all data. If your \
     provider has removed CONFIG, use its console to enable persistence, or to add a replica if there is none";

/// Describes a node that is full, is filling up or has no limit, as far as one reading shows that.
#[must_use]
pub fn memory_problem(node: &str, memory: &NodeMemory) -> Option<Problem> {
    // Only a measurement shows whether a backlog is close to being refused, so any node at that level counts.
    let may_refuse_soon = (Level::of(memory) >= Level::Warn).then_some(MemoryCondition::Filling);
    match shortage(memory, false).or(may_refuse_soon) {
        Some(condition) => Some(shortage_problem(node, memory, condition, None, None)),
        None => no_limit_problem(node, memory),
    }
}

/// Describes a node that is full or filling up, and has `other_bytes` outside the streams.
///
/// `outgrowing_bytes` is the memory that it would need if consumers parked their backlogs.
pub(super) fn shortage_problem(
    node: &str,
    memory: &NodeMemory,
    condition: MemoryCondition,
    other_bytes: Option<u64>,
    outgrowing_bytes: Option<u64>,
) -> Problem {
    let (severity, title) = match condition {
        MemoryCondition::Full => (Severity::Error, "Publishing fails: Redis is full"),
        _ => (Severity::Warning, "Redis is filling up"),
    };
    let effect = match (condition, outgrowing_bytes) {
        (MemoryCondition::Full, _) => "rejects new messages".to_owned(),
        (_, Some(bytes)) => format!("needs up to {} if consumers park their backlogs", format_bytes(bytes)),
        _ if Level::of(memory) < Level::Filling => {
            format!("from {REFUSE_PERCENT}% the shards with the largest backlogs refuse new messages")
        }
        _ if memory.evicting_policy.is_some() => "evicts keys when it is full".to_owned(),
        _ => "will reject new messages when it is full".to_owned(),
    };
    let usage = match memory.usage {
        MemoryUsage::Limited { used_bytes, max_bytes } => format!(
            "uses {}% of maxmemory ({} of {})",
            percent(used_bytes, max_bytes),
            format_bytes(used_bytes),
            format_bytes(max_bytes)
        ),
        MemoryUsage::Unlimited { .. } | MemoryUsage::Hidden => "has reached maxmemory".to_owned(),
    };
    let step = match other_bytes {
        Some(bytes) => {
            format!("Find the {} outside the streams with redis-cli --memkeys", format_bytes(bytes))
        }
        None => "Shrink the largest streams, or raise maxmemory".to_owned(),
    };
    let mut detail = format!("Redis node {node} {usage}, and {effect}.");
    if condition == MemoryCondition::Full {
        // This is not the next step, which a group's own advice replaces.
        detail.push_str(
            " A group whose handler publishes cannot catch up: pause it, raise maxmemory, and resume it.",
        );
    }
    Problem::new(ProblemKind::RedisMemory, severity, ShardSet::new(), title, detail)
        .with_next_step(step, Action::ShowHealth)
}

/// Describes a node's eviction policy, if that can remove messages.
#[must_use]
pub fn eviction_problem(node: &str, memory: &NodeMemory) -> Option<Problem> {
    let policy = memory.evicting_policy.as_ref()?;
    let when = match memory.usage {
        MemoryUsage::Unlimited { .. } => "once it has a maxmemory and reaches it",
        MemoryUsage::Limited { .. } | MemoryUsage::Hidden => "when it is full",
    };
    let detail = format!(
        "Redis node {node} has maxmemory-policy {policy}, so it can delete unprocessed messages {when}."
    );
    let title = "Redis may evict messages";
    let problem = Problem::new(ProblemKind::RedisMemory, Severity::Warning, ShardSet::new(), title, detail)
        .with_next_step(
            "Run CONFIG SET maxmemory-policy noeviction, set it in redis.conf too, and use another Redis for \
             caches",
            Action::ShowHealth,
        );
    Some(problem)
}

/// Describes a master that has no append-only file.
#[must_use]
pub fn persistence_problem(node: &str, memory: &NodeMemory) -> Option<Problem> {
    let (title, risk) = match memory.persistence_gap? {
        PersistenceGap::NoCopy => (
            "Redis loses messages if it crashes",
            "has neither an append-only file nor a replica, so a crash loses every message",
        ),
        PersistenceGap::OnlyReplicas => (
            "Redis loses messages if it restarts",
            "has no append-only file. If it restarts before a replica has replaced it, it and its replicas \
             lose every message",
        ),
    };
    let detail = format!("Redis node {node} {risk} since its last snapshot, or all of them if it has none.");
    let problem =
        Problem::new(ProblemKind::RedisPersistence, Severity::Warning, ShardSet::new(), title, detail);
    Some(problem.with_next_step(ENABLE_APPEND_ONLY_FILE, Action::ShowHealth))
}

/// Describes a recent loss of metadata. It names no group, because any stream on that master may have lost
/// messages too.
pub(crate) fn lost_writes_problem() -> Problem {
    let title = "Redis has lost writes";
    let detail = format!(
        "In the last {} minutes, the coordinator found that Redis had lost changes to a group, as after a \
         failover or a restart. Groups recover by themselves, but published messages may be lost too.",
        LostWritesTracker::MEMORY.as_secs() / 60
    );
    let step = "Check the latest messages with the owners of the applications, and run rsc doctor";
    Problem::new(ProblemKind::RedisPersistence, Severity::Warning, ShardSet::new(), title, detail)
        .with_next_step(step, Action::RunDoctor)
}

/// Describes a node that is known to have no `maxmemory`, on which nothing is trimmed early or refused.
pub(crate) fn no_limit_problem(node: &str, memory: &NodeMemory) -> Option<Problem> {
    let MemoryUsage::Unlimited { .. } = memory.usage else { return None };
    let detail = format!(
        "On Redis node {node}, maxmemory is not set, so streams keep a day of acknowledged messages by \
         default, which can exhaust the memory of its machine or container."
    );
    let title = "Redis has no memory limit";
    let step = "Set maxmemory to about half of that memory, also in redis.conf";
    let problem = Problem::new(ProblemKind::RedisMemory, Severity::Warning, ShardSet::new(), title, detail);
    Some(problem.with_next_step(step, Action::ShowHealth))
}

/// Describes marked shards without their cause, which only a measurement shows.
#[must_use]
pub fn marked_shards_problem(prefix: &str, shards: ShardSet) -> Problem {
    let title = format!("Publishing fails: {} full", shards.describe_with_verb());
    let detail = format!("Stream {prefix:?} refuses new messages for {}.", shards.describe());
    Problem::new(ProblemKind::ShardFull, Severity::Error, shards, title, detail)
        .with_next_step("Ask a running coordinator which group would fill Redis", Action::ShowHealth)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fullness {
    Full,
    NearlyFull,
}

pub(super) fn shards_problem(prefix: &str, shards: ShardSet, fullness: Fullness, cause: &Cause) -> Problem {
    let holder = match cause.holder {
        Holder::Backlog | Holder::Unmanaged => "the backlog of",
        Holder::Key => "one key's backlog in",
        Holder::DeadLetters => "the dead letters of",
    };
    let reason = format!("because {holder} group {:?} would otherwise fill Redis", cause.group);
    let names = shards.describe();
    let problem = match fullness {
        Fullness::Full => {
            let detail = format!("Stream {prefix:?} refuses new messages for {names}, {reason}.");
            Problem { detail, ..marked_shards_problem(prefix, shards) }
        }
        // The kind is not `SHARD_FULL`, because alert rules page for that whatever its severity.
        Fullness::NearlyFull => {
            let title = format!("Publishing may soon fail: {} nearly full", shards.describe_with_verb());
            let detail =
                format!("Stream {prefix:?} is close to refusing new messages for {names}, {reason}.");
            Problem::new(ProblemKind::RedisMemory, Severity::Warning, shards, title, detail)
        }
    };
    Problem { next_step: Some(next_step(cause)), ..problem }
}

pub(super) fn next_step(cause: &Cause) -> NextStep {
    let (text, action) = match cause.holder {
        Holder::Backlog => {
            ("Let the group catch up, or delete it if it is no longer needed", Action::ShowLag)
        }
        Holder::Key => ("Get the key with most messages moving, or discard its backlog", Action::ShowKeys),
        Holder::Unmanaged => (
            "If nothing reads that group, remove it from Redis",
            Action::RemoveFromRedis { consumer_group: cause.group.clone() },
        ),
        Holder::DeadLetters => ("Redrive or purge the dead letters", Action::ShowDeadLetters),
    };
    NextStep::new(text, action)
}

/// The problems that keep a group behind. Each must end before the steps of the later ones can help.
const CAUSES_OF_BACKLOG: [ProblemKind; 8] = [
    ProblemKind::ShardMissing,
    ProblemKind::Paused,
    ProblemKind::NoConsumer,
    ProblemKind::Failing,
    ProblemKind::Declining,
    ProblemKind::Stalled,
    ProblemKind::MemberMisbehaving,
    ProblemKind::Behind,
];

/// Returns the step of the one among a group's `problems` that keeps it behind, in `shards` if they are given.
pub(super) fn step_of_own_problem<'p>(
    problems: &'p [Problem],
    shards: Option<&ShardSet>,
) -> Option<&'p NextStep> {
    let is_relevant = |problem: &&Problem| {
        problem.shards.is_empty()
            || shards.is_none_or(|shards| shards.iter().any(|shard| problem.shards.contains(shard)))
    };
    CAUSES_OF_BACKLOG.iter().find_map(|kind| {
        let of_kind = problems.iter().filter(|problem| problem.kind == *kind);
        of_kind.filter(is_relevant).find_map(|problem| problem.next_step.as_ref())
    })
}

/// Returns a node's problem, with the step for `group` if that is the one to free most memory.
pub(super) fn problem_of_group(node: &MemoryProblem, group: &GroupKey) -> Problem {
    let is_own = |stream: &&LargeStream| {
        stream.stream_prefix == group.stream_prefix()
            && stream.consumer_group.as_deref().is_none_or(|name| name == group.consumer_group())
    };
    let mut problem = node.problem.clone();
    if let Some(largest) = node.largest_streams.first().filter(is_own) {
        problem.next_step = Some(largest.next_step.clone());
    }
    problem
}
