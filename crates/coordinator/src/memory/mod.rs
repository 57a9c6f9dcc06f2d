//! Keeps Redis from filling up: trim first, then warn, then refuse (protocol: "Full shards", ADR 0027).
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `poll` | The job that reads the memory use of each node, and has retention trim it |
//! | `check` | The job that measures, decides, marks the full shards and reports |
//! | `report` | What the latest check has found |
//! | `largest_streams`, `problems` | The texts and next steps |
//! | `decision` | Which shards are full or nearly full. No I/O |
//! | `measurement` | What each stream keeps on each node |
//! | `thresholds` | All percentages |

pub(crate) mod check;
mod decision;
mod largest_streams;
pub(crate) mod measurement;
pub(crate) mod poll;
pub(crate) mod problems;
mod report;
mod thresholds;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use rsc_protocol::GroupKey;
use rsc_protocol::memory::{MemoryCondition, MemoryProblem, NodeUsage};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::problems::{Problem, Severity};
use rsc_store::{MemoryUsage, NodeMemory};

use self::report::Report;

/// The memory use of each Redis master that has replied, by its name.
type Reading = BTreeMap<String, NodeMemory>;

/// Serves the result of the latest check of Redis's memory, without reading Redis.
#[derive(Default)]
pub struct Memory {
    report: RwLock<Arc<Report>>,
}

impl Memory {
    fn report(&self) -> Arc<Report> {
        Arc::clone(&self.report.read())
    }

    /// Returns the memory use of each Redis master. Empty if the latest check could not read it.
    #[must_use]
    pub fn nodes(&self) -> BTreeMap<String, NodeMemory> {
        self.report().nodes.clone()
    }

    /// Like [`Self::nodes`], for the API. Leaves out the nodes that hide their figures.
    #[must_use]
    pub fn usage(&self) -> Vec<NodeUsage> {
        let describe = |(node, memory): (String, NodeMemory)| match memory.usage {
            MemoryUsage::Limited { used_bytes, max_bytes } => {
                Some(NodeUsage { node, used_bytes, max_bytes: Some(max_bytes) })
            }
            MemoryUsage::Unlimited { used_bytes } => Some(NodeUsage { node, used_bytes, max_bytes: None }),
            MemoryUsage::Hidden => None,
        };
        self.nodes().into_iter().filter_map(describe).collect()
    }

    /// Returns the problems of all nodes, with the streams that `includes` accepts.
    pub fn problems(&self, includes: impl Fn(&str) -> bool) -> Vec<MemoryProblem> {
        let mut nodes = self.problems_with_keys(includes);
        for stream in nodes.iter_mut().flat_map(|node| &mut node.largest_streams) {
            stream.key = None;
        }
        nodes
    }

    /// Like [`Self::problems`], with the keys, which only a caller with the `MESSAGES` role may see.
    pub fn problems_with_keys(&self, includes: impl Fn(&str) -> bool) -> Vec<MemoryProblem> {
        let mut nodes: Vec<_> = self.report().node_findings.iter().map(|node| node.problem.clone()).collect();
        for node in &mut nodes {
            node.largest_streams.retain(|stream| includes(&stream.stream_prefix));
        }
        nodes
    }

    /// Returns a problem for each master that would lose messages in a crash or a restart.
    #[must_use]
    pub(crate) fn persistence_problems(&self) -> Vec<Problem> {
        let report = self.report();
        report.nodes.iter().filter_map(|(node, memory)| problems::persistence_problem(node, memory)).collect()
    }

    /// Counts the shards that are nearly full, by stream prefix and the group that fills them.
    #[must_use]
    pub fn nearly_full_shards(&self) -> BTreeMap<(String, String), usize> {
        let mut counts = BTreeMap::new();
        for (prefix, findings) in &self.report().stream_findings {
            for finding in findings.iter().filter(|finding| !finding.problem.is_error()) {
                let count = counts.entry((prefix.clone(), finding.cause.group.clone())).or_default();
                *count += finding.problem.shards.len();
            }
        }
        counts
    }

    /// Returns the key that a group's first `REDIS_MEMORY` problem is about, if the key is the group's own.
    ///
    /// It is message data, which only a caller with the `MESSAGES` role may see.
    pub(crate) fn filling_key(&self, group: &GroupKey) -> Option<FieldText> {
        let report = self.report();
        let nodes = report.node_problems_of(group);
        let streams = &nodes.first()?.largest_streams;
        let stream = streams.iter().find(|stream| stream.stream_prefix == group.stream_prefix())?;
        stream.key.clone().filter(|_| stream.consumer_group.as_deref() == Some(group.consumer_group()))
    }

    /// Reports the shards that a group fills, and then the nodes that it fills or that put it at risk.
    /// Names no other stream, because the caller may lack access to it.
    pub(crate) fn problems_of(&self, group: &GroupKey) -> Vec<Problem> {
        let report = self.report();
        let nodes = report.node_problems_of(group);
        let of_nodes = nodes.into_iter().map(|node| problems::problem_of_group(node, group));
        report.shard_problems_of(group).cloned().chain(of_nodes).collect()
    }

    /// Ranks a group. A node that is only filling up does not set its groups apart.
    pub(crate) fn severity(&self, group: &GroupKey) -> Severity {
        let report = self.report();
        let nodes = report.node_problems_of(group);
        if nodes.iter().any(|node| node.condition == MemoryCondition::Full) {
            return Severity::Error;
        }
        report.shard_problems_of(group).map(|problem| problem.severity).min().unwrap_or(Severity::Info)
    }
}
