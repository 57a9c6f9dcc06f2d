//! Reports the Redis nodes that are close to `maxmemory`, and their largest streams (protocol: "Redis
//! memory").
//!
//! The sizes of the shards come from the lag samples. A report therefore costs a bounded number of
//! reads, and none unless a node is filling up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::runtime::Job;
use rsc_core::ShardSet;
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::lag::Backlog;
use rsc_protocol::memory::{FillingNode, LargeStream};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::problems::{Problem, ProblemKind, Severity};
use rsc_protocol::{GroupKey, format_bytes};
use rsc_store::{MessageStore, NodeMemory};
use tokio::sync::watch;

use super::memory_holders::{self, Contents, GroupBacklog, RetentionKind, Usage};
use super::sampler::{Sample, Sampler};
use crate::data::DataOperations;

/// Default retention works from 80%, so a node that reaches this has messages that it cannot remove.
const FILLING_PERCENT: u128 = 90;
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
    /// The fullest node first.
    filling: Vec<Filling>,
}

struct Filling {
    report: FillingNode,
    /// The prefixes of all streams that have keys on the node.
    streams: HashSet<String>,
}

impl MemoryReport {
    /// Returns the fullest node on which a stream has keys, and the stream's largest entry in its list.
    fn fullest_node_of(&self, prefix: &str) -> Option<(&FillingNode, Option<&LargeStream>)> {
        let node = &self.filling.iter().find(|node| node.streams.contains(prefix))?.report;
        Some((node, node.largest_streams.iter().find(|stream| stream.stream_prefix == prefix)))
    }
}

impl Sampler {
    /// Returns the memory use of each Redis master, as of the latest report.
    #[must_use]
    pub fn node_memory(&self) -> BTreeMap<String, NodeMemory> {
        self.memory.read().nodes.clone()
    }

    /// Returns the nodes that are close to `maxmemory`, with the streams that `includes` accepts.
    pub fn filling_nodes(&self, includes: impl Fn(&str) -> bool) -> Vec<FillingNode> {
        let mut nodes = self.filling_nodes_with_keys(includes);
        for stream in nodes.iter_mut().flat_map(|node| &mut node.largest_streams) {
            stream.key = None;
        }
        nodes
    }

    /// Like [`Self::filling_nodes`], with the keys, which only a caller with the `MESSAGES` role may see.
    pub fn filling_nodes_with_keys(&self, includes: impl Fn(&str) -> bool) -> Vec<FillingNode> {
        let mut nodes: Vec<_> = self.memory.read().filling.iter().map(|node| node.report.clone()).collect();
        for node in &mut nodes {
            node.largest_streams.retain(|stream| includes(&stream.stream_prefix));
        }
        nodes
    }

    /// Returns the key that a group's `REDIS_FILLING_UP` problem is about, if the key is the group's own.
    ///
    /// It is message data, which only a caller with the `MESSAGES` role may see.
    #[must_use]
    pub fn filling_key(&self, group: &GroupKey) -> Option<FieldText> {
        let memory = self.memory.read();
        let (_node, stream) = memory.fullest_node_of(group.stream_prefix())?;
        stream.filter(|stream| stream.consumer_group.as_deref() == Some(group.consumer_group()))?.key.clone()
    }

    /// Reports the fullest node on which the stream has keys. Names no other stream, because the
    /// caller may lack access to it.
    pub(super) fn memory_problem(&self, prefix: &str) -> Option<Problem> {
        let memory = self.memory.read();
        let (node, stream) = memory.fullest_node_of(prefix)?;
        let mut message = node.message.clone();
        let mut hint = "run rsc health to see the largest streams".to_owned();
        if let Some(stream) = stream {
            message = format!("{message}; {}", stream.message);
            hint = format!("{}; {hint}", stream.hint);
        }
        let problem = Problem::new(ProblemKind::RedisFillingUp, Severity::Warning, ShardSet::new(), message);
        Some(problem.with_hint(hint))
    }

    /// Replaces the report with one about `nodes`.
    async fn report_memory(&self, messages: &dyn MessageStore, data: &DataOperations, nodes: MemoryReading) {
        let mut filling = Vec::new();
        for (node, memory) in &nodes {
            let NodeMemory::Limited { used_bytes, max_bytes } = *memory else { continue };
            let percent = percent_used(used_bytes, max_bytes);
            let outgrowing_bytes = self.outgrowing_bytes(messages, node, used_bytes, max_bytes).await;
            if percent < FILLING_PERCENT && outgrowing_bytes.is_none() {
                continue;
            }
            let mut usages = self.usages_on(messages, node).await;
            let streams = usages.iter().map(|usage| usage.stream_prefix.clone()).collect();
            let other_bytes = other_bytes(used_bytes, &usages);
            usages.retain(|usage| usage.length > 0);
            if other_bytes.is_some() {
                // Emptying a stream that rounds to 0% would not help.
                usages.retain(|usage| {
                    usage.memory_bytes.is_none_or(|bytes| percent_used(bytes, used_bytes) > 0)
                });
            }
            usages.sort_by_key(|usage| Reverse((usage.memory_bytes, usage.length)));
            let mut largest_streams = Vec::new();
            for mut usage in usages.into_iter().take(MAX_STREAMS) {
                // Losing a key's messages is worthwhile only if that can give a full node enough room again.
                if usage
                    .memory_bytes
                    .is_some_and(|bytes| percent_used(bytes, max_bytes) < 100 - FILLING_PERCENT)
                {
                    usage.forget_keys();
                }
                let settings = self.storage.store.stream_settings(&usage.stream_prefix).await;
                let retention =
                    settings.map_or(RetentionKind::Unknown, |settings| RetentionKind::of(settings.as_ref()));
                largest_streams.push(memory_holders::explain(
                    &usage,
                    retention,
                    &data.memory_holders(&usage.stream_prefix).await,
                ));
            }
            let mut message = format!(
                "Redis node {node} uses {percent}% of maxmemory ({} of {}), and rejects new messages when it \
                 is full",
                format_bytes(used_bytes),
                format_bytes(max_bytes)
            );
            if let Some(bytes) = outgrowing_bytes {
                message +=
                    &format!("; it needs up to {} if consumers park their backlogs", format_bytes(bytes));
            }
            if let Some(bytes) = other_bytes {
                message += &format!(
                    "; {} of that is not in any coordinated stream, so look for other keys with redis-cli --memkeys",
                    format_bytes(bytes)
                );
            }
            let report = FillingNode { node: node.clone(), used_bytes, max_bytes, message, largest_streams };
            filling.push(Filling { report, streams });
        }
        filling.sort_by_key(|node| Reverse(percent_used(node.report.used_bytes, node.report.max_bytes)));
        let report = MemoryReport { nodes, filling };
        log_changes(&self.memory.read(), &report);
        *self.memory.write() = report;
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

fn percent_used(used_bytes: u64, max_bytes: u64) -> u128 {
    u128::from(used_bytes) * 100 / u128::from(max_bytes.max(1))
}

/// Returns the memory that `usages` do not account for, if that is known to be most of it.
fn other_bytes(used_bytes: u64, usages: &[Usage]) -> Option<u64> {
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
    for Filling { report, .. } in &now.filling {
        if before.filling.iter().all(|earlier| earlier.report.node != report.node) {
            let FillingNode { node, used_bytes, max_bytes, largest_streams, .. } = report;
            let largest = largest_streams.first().map(|stream| stream.message.as_str());
            tracing::warn!(node, used_bytes, max_bytes, largest, "Redis is close to maxmemory");
        }
    }
}
