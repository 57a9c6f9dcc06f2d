//! Reports the Redis nodes that are full, are filling up or may evict messages, and their largest streams.
//!
//! The sizes of the shards come from the lag samples. A report therefore costs a bounded number of
//! reads, and none unless a node is filling up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::runtime::Job;
use rsc_protocol::GroupKey;
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::lag::Backlog;
use rsc_protocol::memory::{LargeStream, MemoryCondition, MemoryProblem};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::problems::Problem;
use rsc_store::{MemoryUsage, MessageStore, NodeMemory};
use tokio::sync::watch;
use tokio::time::Instant;

use super::memory_holders::{self, Contents, GroupBacklog, RetentionKind, Usage};
use super::sampler::Sampler;
use crate::data::DataOperations;
use crate::data::retention::pressure::is_short;
use crate::monitoring::problems::memory::{
    eviction_problem, percent_used, problem_of_group, shortage_problem,
};
use crate::monitoring::sample::Sample;

/// Default retention works from 80%, so a node that reaches this has messages that it cannot remove.
const FILLING_PERCENT: u128 = 90;
/// A full node or shard accepts a few messages whenever some memory is freed. It counts as full for this
/// long after a rejection, so that the error does not come and go.
pub(super) const FULL_AFTER_REJECTION: Duration = Duration::from_secs(15);
/// The streams that are listed for one node.
const MAX_STREAMS: usize = 5;
/// The dead-letter streams that are measured on one node.
const MAX_DEAD_LETTER_STREAMS: usize = 20;

/// The memory use of each Redis master. Empty before the first poll, and after one that failed.
pub(crate) type MemoryReading = BTreeMap<String, NodeMemory>;

/// Builds the report from the latest reading after every round of samples, and during a long round.
pub(crate) struct MemoryReporting {
    sampler: Arc<Sampler>,
    data: Arc<DataOperations>,
    reading: watch::Receiver<MemoryReading>,
}

impl MemoryReporting {
    pub(crate) fn new(
        sampler: Arc<Sampler>,
        data: Arc<DataOperations>,
        reading: watch::Receiver<MemoryReading>,
    ) -> Self {
        MemoryReporting { sampler, data, reading }
    }
}

impl Job for MemoryReporting {
    const NAME: &'static str = "memory_reporting";

    async fn run_once(&mut self) {
        let Ok(messages) = self.sampler.storage.messages() else { return };
        // Holding the borrow during the report would block the next poll.
        let nodes = self.reading.borrow().clone();
        self.sampler.report_memory(messages, &self.data, nodes).await;
    }

    async fn wait(&self, _last_pass: Duration) {
        let sample_interval = self.sampler.settings.sample_interval;
        let max_wait = if sample_interval.is_zero() {
            self.sampler.storage.settings.index_refresh_interval
        } else {
            sample_interval.saturating_mul(2)
        };
        let _ = tokio::time::timeout(max_wait, self.sampler.round_finished.notified()).await;
    }
}

/// The result of the latest check. Empty if it failed.
#[derive(Default)]
pub(super) struct MemoryReport {
    nodes: MemoryReading,
    /// When each node was last seen to reject a command for lack of memory.
    rejected_at: BTreeMap<String, Instant>,
    /// The most serious first.
    findings: Vec<Finding>,
}

struct Finding {
    report: MemoryProblem,
    /// The prefixes of the streams with shards on the node, or `None` if every stream is affected.
    streams: Option<HashSet<String>>,
}

impl MemoryReport {
    /// Returns the most serious problem of each condition that affects a stream.
    fn problems_of(&self, prefix: &str) -> Vec<&MemoryProblem> {
        let affects =
            |finding: &&Finding| finding.streams.as_ref().is_none_or(|streams| streams.contains(prefix));
        let mut problems: Vec<_> =
            self.findings.iter().filter(affects).map(|finding| &finding.report).collect();
        problems.dedup_by_key(|problem| problem.condition);
        problems
    }

    /// Returns when each of `nodes` last rejected a command, given that this is the previous report.
    ///
    /// Redis counts a command's own size, so it rejects large messages while it is below `maxmemory`. Only
    /// its count of rejections shows that.
    fn rejections(&self, nodes: &MemoryReading, now: Instant) -> BTreeMap<String, Instant> {
        let mut rejected_at = self.rejected_at.clone();
        rejected_at.retain(|_, at| now - *at < FULL_AFTER_REJECTION);
        for (node, memory) in nodes {
            let before = self.nodes.get(node);
            if before.is_some_and(|before| memory.rejected_commands > before.rejected_commands) {
                rejected_at.insert(node.clone(), now);
            }
        }
        rejected_at
    }
}

impl Sampler {
    /// Returns the memory use of each Redis master, as of the latest report.
    #[must_use]
    pub fn node_memory(&self) -> BTreeMap<String, NodeMemory> {
        self.memory.read().nodes.clone()
    }

    /// Returns the memory problems of all nodes, with the streams that `includes` accepts.
    pub fn memory_problems(&self, includes: impl Fn(&str) -> bool) -> Vec<MemoryProblem> {
        let mut nodes = self.memory_problems_with_keys(includes);
        for stream in nodes.iter_mut().flat_map(|node| &mut node.largest_streams) {
            stream.key = None;
        }
        nodes
    }

    /// Like [`Self::memory_problems`], with the keys, which only a caller with the `MESSAGES` role may see.
    pub fn memory_problems_with_keys(&self, includes: impl Fn(&str) -> bool) -> Vec<MemoryProblem> {
        let mut nodes: Vec<_> = self.memory.read().findings.iter().map(|node| node.report.clone()).collect();
        for node in &mut nodes {
            node.largest_streams.retain(|stream| includes(&stream.stream_prefix));
        }
        nodes
    }

    /// Returns the key that a group's first `REDIS_MEMORY` problem is about, if the key is the group's own.
    ///
    /// It is message data, which only a caller with the `MESSAGES` role may see.
    #[must_use]
    pub fn filling_key(&self, group: &GroupKey) -> Option<FieldText> {
        let memory = self.memory.read();
        let problems = memory.problems_of(group.stream_prefix());
        let stream = entry_of(problems.first()?, group)?;
        stream.key.clone().filter(|_| stream.consumer_group.as_deref() == Some(group.consumer_group()))
    }

    /// Returns whether a stream has shards on a node that rejects new messages.
    pub(super) fn is_on_full_node(&self, prefix: &str) -> bool {
        let memory = self.memory.read();
        memory.problems_of(prefix).iter().any(|problem| problem.condition == MemoryCondition::Full)
    }

    /// Reports the nodes that affect a group, most serious first. Names no other stream, because the
    /// caller may lack access to it.
    pub(super) fn memory_problems_of(&self, group: &GroupKey) -> Vec<Problem> {
        let memory = self.memory.read();
        memory
            .problems_of(group.stream_prefix())
            .into_iter()
            .map(|node| problem_of_group(node, group))
            .collect()
    }

    /// Replaces the report with one about `nodes`.
    async fn report_memory(&self, messages: &dyn MessageStore, data: &DataOperations, nodes: MemoryReading) {
        let rejected_at = self.memory.read().rejections(&nodes, Instant::now());
        let mut fullest_first = Vec::from_iter(&nodes);
        fullest_first.sort_by_key(|(_, memory)| Reverse(percent_of_limit(memory)));
        let mut findings = Vec::new();
        for (node, memory) in fullest_first {
            findings.extend(eviction_finding(node, memory));
            let outgrowing_bytes = self.outgrowing_bytes(messages, node, memory).await;
            // Full shards keep a node below the share at which it would be reported.
            let has_full_shards = is_short(memory) && self.full_shards.read().includes_node(node);
            let would_fill = outgrowing_bytes.is_some() || has_full_shards;
            let predicted = would_fill.then_some(MemoryCondition::Filling);
            let Some(condition) = shortage(memory, rejected_at.contains_key(node)).or(predicted) else {
                continue;
            };
            let usages = self.usages_on(messages, node).await;
            let shards = usages.iter().filter(|usage| matches!(usage.contents, Contents::Shards(_)));
            // The only master has every stream, also those that have not been sampled.
            let streams =
                (nodes.len() > 1).then(|| shards.map(|usage| usage.stream_prefix.clone()).collect());
            let problem =
                shortage_problem(node, memory, condition, other_bytes(memory, &usages), outgrowing_bytes);
            let largest_streams = self.largest_streams(data, memory, usages).await;
            let report = MemoryProblem { node: node.clone(), condition, problem, largest_streams };
            findings.push(Finding { report, streams });
        }
        findings.sort_by_key(|finding| finding.report.condition);
        let report = MemoryReport { nodes, rejected_at, findings };
        log_changes(&self.memory.read(), &report);
        *self.memory.write() = report;
    }

    /// Explains the largest of a node's `usages`.
    async fn largest_streams(
        &self,
        data: &DataOperations,
        memory: &NodeMemory,
        mut usages: Vec<Usage>,
    ) -> Vec<LargeStream> {
        let has_other_keys = other_bytes(memory, &usages).is_some();
        usages.retain(|usage| usage.length > 0);
        if let MemoryUsage::Limited { used_bytes, max_bytes } = memory.usage {
            if has_other_keys {
                // Emptying a stream that rounds to 0% would not help.
                usages.retain(|usage| {
                    usage.memory_bytes.is_none_or(|bytes| percent_used(bytes, used_bytes) > 0)
                });
            }
            for usage in &mut usages {
                // Losing a key's messages is worthwhile only if that can give a full node enough room again.
                if usage
                    .memory_bytes
                    .is_some_and(|bytes| percent_used(bytes, max_bytes) < 100 - FILLING_PERCENT)
                {
                    usage.forget_keys();
                }
            }
        }
        usages.sort_by_key(|usage| Reverse((usage.memory_bytes, usage.length)));
        let mut largest_streams = Vec::new();
        for usage in usages.iter().take(MAX_STREAMS) {
            let settings = self.storage.store.stream_settings(&usage.stream_prefix).await;
            let retention =
                settings.map_or(RetentionKind::Unknown, |settings| RetentionKind::of(settings.as_ref()));
            let holders = data.memory_holders(&usage.stream_prefix).await;
            largest_streams.push(memory_holders::explain(usage, retention, &holders));
        }
        largest_streams
    }

    /// Measures the sampled streams and the longest dead-letter streams on `node`.
    async fn usages_on(&self, messages: &dyn MessageStore, node: &str) -> Vec<Usage> {
        let is_on_node = |key: &str| messages.node_of(key).is_some_and(|owner| owner == node);
        let mut streams: BTreeMap<String, Vec<(GroupKey, Arc<Sample>)>> = BTreeMap::new();
        for entry in &self.groups {
            if let Some(sample) = &entry.sample {
                let groups = streams.entry(entry.key().stream_prefix().to_owned()).or_default();
                groups.push((entry.key().clone(), Arc::clone(sample)));
            }
        }
        let mut usages = Vec::new();
        let mut dead_letters = Vec::new();
        for (prefix, mut groups) in streams {
            groups.sort_by(|(one, _), (other, _)| one.cmp(other));
            usages.extend(shard_usage(&prefix, &groups, is_on_node));
            for (key, sample) in groups {
                let count = sample.dead_letters.unwrap_or(0);
                if count > 0 && is_on_node(&dead_letter_key(&key)) {
                    dead_letters.push((key, count));
                }
            }
            tokio::task::yield_now().await;
        }
        dead_letters.sort_by_key(|(_, count)| Reverse(*count));
        for (key, length) in dead_letters.into_iter().take(MAX_DEAD_LETTER_STREAMS) {
            usages.push(Usage {
                stream_prefix: key.stream_prefix().to_owned(),
                length,
                memory_bytes: messages.key_memory(&dead_letter_key(&key)).await.ok(),
                contents: Contents::DeadLetters(key),
            });
        }
        usages
    }
}

/// Returns the share of its `maxmemory` that a node uses, if it has one and says so.
fn percent_of_limit(memory: &NodeMemory) -> Option<u128> {
    let MemoryUsage::Limited { used_bytes, max_bytes } = memory.usage else { return None };
    Some(percent_used(used_bytes, max_bytes))
}

/// Returns whether a node is full or filling up. `has_rejected` says that it has rejected a command lately.
pub(crate) fn shortage(memory: &NodeMemory, has_rejected: bool) -> Option<MemoryCondition> {
    let is_filling = percent_of_limit(memory).is_some_and(|percent| percent >= FILLING_PERCENT);
    if memory.is_full || (is_filling && has_rejected) {
        Some(MemoryCondition::Full)
    } else {
        is_filling.then_some(MemoryCondition::Filling)
    }
}

/// Reports a node's eviction policy. It affects every stream, because metadata can be on any node.
fn eviction_finding(node: &str, memory: &NodeMemory) -> Option<Finding> {
    let problem = eviction_problem(node, memory)?;
    let condition = MemoryCondition::MayEvict;
    let report = MemoryProblem { node: node.to_owned(), condition, problem, largest_streams: Vec::new() };
    Some(Finding { report, streams: None })
}

/// Returns the largest entry of a group's stream in a node's list.
fn entry_of<'n>(node: &'n MemoryProblem, group: &GroupKey) -> Option<&'n LargeStream> {
    node.largest_streams.iter().find(|stream| stream.stream_prefix == group.stream_prefix())
}

/// Returns the memory that `usages` do not account for, if that is known to be most of it.
fn other_bytes(memory: &NodeMemory, usages: &[Usage]) -> Option<u64> {
    let MemoryUsage::Limited { used_bytes, .. } = memory.usage else { return None };
    let in_streams =
        usages.iter().try_fold(0_u64, |sum, usage| Some(sum.saturating_add(usage.memory_bytes?)))?;
    Some(used_bytes.saturating_sub(in_streams)).filter(|other| *other > in_streams)
}

/// Adds up a stream's shards on one node. Returns `None` if it has none there.
fn shard_usage(
    prefix: &str,
    groups: &[(GroupKey, Arc<Sample>)],
    is_on_node: impl Fn(&str) -> bool,
) -> Option<Usage> {
    // A shard has the same size in the sample of every group that knows it.
    let mut sizes = BTreeMap::new();
    let mut backlogs = Vec::new();
    for (group, sample) in groups {
        let mut unacknowledged = Vec::new();
        // A key that comes from a field can be in several shards.
        let mut by_key: HashMap<&FieldText, u64> = HashMap::new();
        for (index, state) in &sample.shards {
            let Some(backlog) = state.backlog.filter(|_| is_on_node(&shard_key(prefix, *index))) else {
                continue;
            };
            sizes.insert(*index, backlog);
            // A group has no position in a shard that was removed before it was created.
            if sample.group.read_set.contains(*index) || state.fault.is_none() {
                unacknowledged.push(backlog);
            }
            let activity = sample.activity.get(index);
            if let Some((key, waiting)) = activity.and_then(|activity| activity.largest_key(&backlog)) {
                let sum = by_key.entry(key).or_default();
                *sum = sum.saturating_add(waiting);
            }
        }
        let backlog = Backlog::sum(unacknowledged);
        let largest = by_key.into_iter().find(|(_, waiting)| *waiting > backlog.lag / 2);
        backlogs.push(GroupBacklog {
            group: group.clone(),
            backlog,
            key: largest.map(|(key, _)| key.clone()),
        });
    }
    if sizes.is_empty() {
        return None;
    }
    let Backlog { length, memory_bytes, .. } = Backlog::sum(sizes.into_values());
    Some(Usage {
        stream_prefix: prefix.to_owned(),
        length,
        memory_bytes,
        contents: Contents::Shards(backlogs),
    })
}

fn log_changes(before: &MemoryReport, now: &MemoryReport) {
    for Finding { report, .. } in &now.findings {
        let MemoryProblem { node, condition, problem, largest_streams } = report;
        let is_same =
            |earlier: &Finding| earlier.report.node == *node && earlier.report.condition == *condition;
        if before.findings.iter().any(is_same) {
            continue;
        }
        let Problem { kind, title, detail, next_step, .. } = problem;
        let hint = next_step.as_ref().map(|step| step.text.as_str());
        let largest = largest_streams.first().map(|stream| stream.detail.as_str());
        if problem.is_error() {
            tracing::error!(node, ?kind, problem = title, detail, hint, largest, "Redis node has a problem");
        } else {
            tracing::warn!(node, ?kind, problem = title, detail, hint, largest, "Redis node has a problem");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(percent: u64, rejected_commands: u64) -> MemoryReading {
        let usage = MemoryUsage::Limited { used_bytes: percent, max_bytes: 100 };
        let memory = NodeMemory {
            usage,
            is_full: false,
            rejected_commands,
            evicts_keys: false,
            evicting_policy: None,
        };
        MemoryReading::from([("a".to_owned(), memory)])
    }

    #[test]
    fn node_below_its_limit_is_full_while_it_rejects_commands() {
        let start = Instant::now();
        let mut report = MemoryReport::default();
        for (seconds, percent, rejected_commands, expected) in [
            // Rejections from before the first reading say nothing about the present.
            (0, 99, 7, Some(MemoryCondition::Filling)),
            (5, 99, 8, Some(MemoryCondition::Full)),
            (15, 99, 8, Some(MemoryCondition::Full)),
            (20, 99, 8, Some(MemoryCondition::Filling)),
            (25, 50, 9, None),
        ] {
            let nodes = reading(percent, rejected_commands);
            let rejected_at = report.rejections(&nodes, start + Duration::from_secs(seconds));
            assert_eq!(shortage(&nodes["a"], rejected_at.contains_key("a")), expected, "after {seconds}s");
            report = MemoryReport { nodes, rejected_at, findings: Vec::new() };
        }
    }
}
