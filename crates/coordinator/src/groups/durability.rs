//! Refuses a new stream on a Redis that would lose its messages, and reports such risks (protocol:
//! "Group lifecycle").

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_protocol::problems::Problem;
use rsc_protocol::{ErrorCode, GroupKey, pluralize};
use rsc_store::{MemoryUsage, NodeMemory, StoreError, report_progress};
use serde::Serialize;

use super::default_retention::existing_shards;
use crate::memory::problems::{eviction_problem, no_limit_problem, persistence_problem};

/// A master that does not reply must not delay the response to a creation that has succeeded.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the problem with one setting of a node, if it has that problem.
type Check = fn(&str, &NodeMemory) -> Option<Problem>;

/// Why a master can lose confirmed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum DataRisk {
    /// The master has no append-only file, so a new stream is refused.
    NoAppendOnlyFile,
    /// The master can evict shards, so a new stream is refused.
    Eviction,
    /// The master has lost its replicas.
    ReplicasLost,
}

/// Returns the risks of each master, given the latest reading of `nodes`. Empty if data loss is allowed.
pub(crate) fn data_risks(storage: &Storage, nodes: &BTreeMap<String, NodeMemory>) -> Vec<(String, DataRisk)> {
    let Some(messages) = storage.store.message_store() else { return Vec::new() };
    if storage.settings.allow_data_loss {
        return Vec::new();
    }
    let mut risks = Vec::new();
    for (node, memory) in nodes {
        risks.extend(refused_settings(node, memory).map(|(risk, _)| (node.clone(), risk)));
    }
    risks.extend(messages.masters_without_replicas().into_iter().map(|node| (node, DataRisk::ReplicasLost)));
    risks
}

/// Describes the settings of a master for which a new stream is refused.
fn refused_settings(node: &str, memory: &NodeMemory) -> impl Iterator<Item = (DataRisk, Problem)> {
    let persistence = persistence_problem(node, memory).map(|problem| (DataRisk::NoAppendOnlyFile, problem));
    let eviction = eviction_at_limit(node, memory).map(|problem| (DataRisk::Eviction, problem));
    persistence.into_iter().chain(eviction)
}

/// Fails if `first_group` would start a stream that has no shard yet, on a Redis that loses messages.
///
/// Every master counts, because a resize can put a shard on any of them.
///
/// # Errors
/// `REDIS_NOT_DURABLE`, or `REDIS_UNAVAILABLE` if no master replies.
pub(super) async fn ensure_durable(
    storage: &Storage,
    first_group: &GroupKey,
    shard_count: u32,
) -> Result<()> {
    let Some(messages) = storage.store.message_store() else { return Ok(()) };
    if storage.settings.allow_data_loss {
        return Ok(());
    }
    let prefix = first_group.stream_prefix();
    let nodes = match messages.memory_by_node().await {
        Ok(nodes) => nodes,
        Err(error @ StoreError::Unavailable(_)) => {
            return Err(CoordinatorError::store_logged(&error, "check the durability of Redis", prefix));
        }
        // Redis hides its settings.
        Err(_) => return Ok(()),
    };
    report_progress();
    let Some(refusal) = refusal(prefix, &nodes) else { return Ok(()) };
    // Its messages are already at risk, and a refusal would only add an outage.
    let is_adoption = !existing_shards(storage, messages, first_group, shard_count).await?.is_empty();
    if is_adoption { Ok(()) } else { Err(refusal) }
}

/// Returns an error that names every kind of loss on `nodes`, so that one round of changes cures it.
fn refusal(prefix: &str, nodes: &BTreeMap<String, NodeMemory>) -> Option<CoordinatorError> {
    let mut problems_by_title: BTreeMap<String, Vec<Problem>> = BTreeMap::new();
    for (node, memory) in nodes {
        for (_, problem) in refused_settings(node, memory) {
            problems_by_title.entry(problem.title.clone()).or_default().push(problem);
        }
    }
    let mut causes = Vec::new();
    let mut cures = Vec::new();
    for problems in problems_by_title.values() {
        let Some((first, others)) = problems.split_first() else { continue };
        causes.push(first.detail.clone());
        if !others.is_empty() {
            causes.push(format!("The same applies to {}.", pluralize(others.len() as u64, "other master")));
        }
        cures.extend(first.next_step.iter().map(|step| step.text.as_str()));
    }
    // Masters with and without replicas need the same cure.
    cures.dedup();
    if causes.is_empty() {
        return None;
    }
    let message = format!("stream {prefix} was not created: {}", causes.join(" ").trim_end_matches('.'));
    let mut hint = format!(
        "{}. If you can afford to lose messages, set redis.allow-data-loss = true for the coordinator instead",
        cures.join(". ")
    );
    // A hint continues the sentence of its message.
    if let Some(initial) = hint.get_mut(..1) {
        initial.make_ascii_lowercase();
    }
    Some(CoordinatorError::new(ErrorCode::RedisNotDurable, message).with_hint(hint))
}

/// Describes an eviction policy that is in effect. Without `maxmemory`, Redis evicts nothing.
fn eviction_at_limit(node: &str, memory: &NodeMemory) -> Option<Problem> {
    eviction_problem(node, memory).filter(|_| matches!(memory.usage, MemoryUsage::Limited { .. }))
}

/// Returns the settings of Redis that put a group's messages at risk, as the warnings of its creation.
/// Best effort.
pub(super) async fn creation_warnings(storage: &Storage) -> Vec<String> {
    let Some(messages) = storage.store.message_store() else { return Vec::new() };
    let nodes = tokio::time::timeout(WARNINGS_TIMEOUT, messages.memory_by_node()).await;
    let Ok(Ok(nodes)) = nodes else { return Vec::new() };
    let warning = |check: Check| {
        let problem = nodes.iter().find_map(|(node, memory)| check(node, memory))?;
        Some(format!("{}. {} {}.", problem.title, problem.detail, problem.next_step?.text))
    };
    // A throwaway Redis, as in `rsc dev`, lacks persistence on purpose.
    let persistence = warning(persistence_problem).filter(|_| !storage.settings.allow_data_loss);
    [persistence, warning(eviction_problem), warning(no_limit_problem)].into_iter().flatten().collect()
}
