//! Describes a Redis node that is full, is filling up or may evict messages, and full shards.

use rsc_protocol::memory::{LargeStream, MemoryCondition, MemoryProblem};
use rsc_protocol::problems::{Action, Problem, ProblemKind, Severity};
use rsc_protocol::{GroupKey, ShardSet, format_bytes};
use rsc_store::{MemoryUsage, NodeMemory};

/// Describes a node that is full or filling up, and has `other_bytes` outside the streams.
///
/// `outgrowing_bytes` is the memory that it would need if consumers parked their backlogs.
pub(crate) fn shortage_problem(
    node: &str,
    memory: &NodeMemory,
    condition: MemoryCondition,
    other_bytes: Option<u64>,
    outgrowing_bytes: Option<u64>,
) -> Problem {
    let (severity, title, effect) = match (condition, &memory.evicting_policy) {
        (MemoryCondition::Full, _) => {
            (Severity::Error, "Publishing fails: Redis is full", "rejects new messages")
        }
        (_, Some(_)) => (Severity::Warning, "Redis is filling up", "evicts keys when it is full"),
        (_, None) => (Severity::Warning, "Redis is filling up", "will reject new messages when it is full"),
    };
    let usage = match memory.usage {
        MemoryUsage::Limited { used_bytes, max_bytes } => format!(
            "uses {}% of maxmemory ({} of {})",
            percent_used(used_bytes, max_bytes),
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
    let mut detail = match outgrowing_bytes.filter(|_| condition == MemoryCondition::Filling) {
        Some(bytes) => {
            let needed = format_bytes(bytes);
            format!("Redis node {node} {usage}, and needs up to {needed} if consumers park their backlogs.")
        }
        None => format!("Redis node {node} {usage}, and {effect}."),
    };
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
            "Set maxmemory-policy to noeviction, and use another Redis for caches",
            Action::ShowHealth,
        );
    Some(problem)
}

/// The reason why a shard is full, with the name of the group that it belongs to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FullCause {
    Backlog(String),
    DeadLetters(String),
}

impl FullCause {
    pub(crate) fn group(&self) -> &str {
        let (FullCause::Backlog(group) | FullCause::DeadLetters(group)) = self;
        group
    }
}

/// Describes full shards. `is_managed` says whether the coordinator manages the group of the `cause`.
pub(crate) fn full_shards_problem(
    prefix: &str,
    shards: ShardSet,
    cause: &FullCause,
    is_managed: bool,
) -> Problem {
    let (holder, step, action) = match cause {
        FullCause::DeadLetters(_) => {
            ("dead letters", "Redrive or purge the dead letters", Action::ShowDeadLetters)
        }
        FullCause::Backlog(_) if is_managed => {
            ("backlog", "Let the group catch up, or raise maxmemory", Action::ShowLag)
        }
        FullCause::Backlog(group) => (
            "backlog",
            "If nothing reads that group, remove it from Redis",
            Action::RemoveFromRedis { consumer_group: group.clone() },
        ),
    };
    let title = format!("Publishing fails: {} full", shards.describe_with_verb());
    let detail = format!(
        "Stream {prefix:?} refuses new messages for {}, because the {holder} of group {:?} would otherwise \
         fill Redis.",
        shards.describe(),
        cause.group()
    );
    Problem::new(ProblemKind::ShardFull, Severity::Error, shards, title, detail).with_next_step(step, action)
}

/// Returns a node's problem, with the step for `group` if that is the one to free most memory.
pub(crate) fn problem_of_group(node: &MemoryProblem, group: &GroupKey) -> Problem {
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

pub(crate) fn percent_used(used_bytes: u64, max_bytes: u64) -> u128 {
    u128::from(used_bytes) * 100 / u128::from(max_bytes.max(1))
}
