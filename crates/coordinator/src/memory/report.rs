//! Turns the result of a check into the problems of nodes and streams, and logs the new ones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use rsc_actors::Registry;
use rsc_protocol::memory::{MemoryCondition, MemoryProblem};
use rsc_protocol::problems::{Action, NextStep, Problem};
use rsc_protocol::{GroupKey, ShardSet};
use rsc_store::NodeMemory;
use tokio::time::Instant;

use super::Reading;
use super::decision::{Cause, Decision, filling_groups, outgrowing_bytes, shortage};
use super::largest_streams::{largest_streams, other_bytes};
use super::measurement::Measurement;
use super::problems::{
    Fullness, eviction_problem, no_limit_problem, shards_problem, shortage_problem, step_of_own_problem,
};
use super::thresholds::percent_of_limit;

/// A full node or shard accepts a few messages whenever some memory is freed. It counts as full for this
/// long after a rejection, so that the error does not come and go.
const FULL_AFTER_REJECTION: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Report {
    pub(super) nodes: Reading,
    /// The most serious first.
    pub(super) node_findings: Vec<NodeFinding>,
    /// By stream prefix.
    pub(super) stream_findings: BTreeMap<String, Vec<StreamFinding>>,
    /// When each node was last seen to reject a command for lack of memory.
    rejected_at: BTreeMap<String, Instant>,
    /// The marks that this instance has set lately, by stream prefix and shard.
    marks: BTreeMap<(String, u32), Mark>,
}

pub(super) struct NodeFinding {
    pub(super) problem: MemoryProblem,
    listed_by: ListedBy,
}

/// The groups that have a node's problem among their own. In the others, it would hide what ails them.
enum ListedBy {
    AllGroups,
    /// The groups of the streams with these prefixes.
    Streams(HashSet<String>),
    Groups(HashSet<GroupKey>),
}

impl ListedBy {
    fn includes(&self, group: &GroupKey) -> bool {
        match self {
            ListedBy::AllGroups => true,
            ListedBy::Streams(prefixes) => prefixes.contains(group.stream_prefix()),
            ListedBy::Groups(groups) => groups.contains(group),
        }
    }
}

/// Shards that are full or nearly full.
pub(super) struct StreamFinding {
    pub(super) cause: Cause,
    pub(super) problem: Problem,
    /// Whether this instance has loaded the group of the `cause`. If not, every group of the stream lists it.
    is_group_loaded: bool,
}

/// A step that says no more than that a group should catch up.
struct CatchUpStep<'r> {
    group: GroupKey,
    /// The shards that the step is about, or `None` for the whole group.
    shards: Option<&'r ShardSet>,
    step: &'r mut NextStep,
}

#[derive(Clone)]
struct Mark {
    cause: Cause,
    set_at: Instant,
}

impl Report {
    /// Returns the most serious problem of each condition that a group lists.
    pub(super) fn node_problems_of(&self, group: &GroupKey) -> Vec<&MemoryProblem> {
        let listed = self.node_findings.iter().filter(|finding| finding.listed_by.includes(group));
        let mut problems: Vec<_> = listed.map(|finding| &finding.problem).collect();
        problems.dedup_by_key(|problem| problem.condition);
        problems
    }

    /// Reports the shards that a group fills.
    pub(super) fn shard_problems_of(&self, group: &GroupKey) -> impl Iterator<Item = &Problem> {
        let findings = self.stream_findings.get(group.stream_prefix()).into_iter().flatten();
        let own = findings
            .filter(|finding| finding.cause.group == group.consumer_group() || !finding.is_group_loaded);
        own.map(|finding| &finding.problem)
    }

    /// Builds the report that follows this one. `decisions` are by stream prefix.
    pub(super) fn next(
        &self,
        registry: &Registry,
        nodes: Reading,
        measured: &Measurement,
        decisions: &BTreeMap<String, Decision>,
    ) -> Report {
        let now = Instant::now();
        let rejected_at = self.rejections(&nodes, now);
        let mut marks = self.marks.clone();
        marks.retain(|_, mark| now - mark.set_at < FULL_AFTER_REJECTION);
        let mut overflowing_nodes = HashSet::new();
        for (prefix, Decision { full, nearly_full, .. }) in decisions {
            for (shard, overflow) in full {
                marks.insert((prefix.clone(), *shard), Mark { cause: overflow.cause.clone(), set_at: now });
            }
            overflowing_nodes
                .extend(full.values().chain(nearly_full.values()).map(|overflow| &overflow.node));
        }

        let mut fullest_first = Vec::from_iter(&nodes);
        fullest_first.sort_by_key(|(_, memory)| Reverse(percent_of_limit(memory)));
        let mut node_findings = Vec::new();
        for (node, memory) in fullest_first {
            node_findings.extend(setting_findings(node, memory));
            let footprints = measured.on(node);
            let outgrowing_bytes = outgrowing_bytes(memory, &footprints);
            let would_fill = outgrowing_bytes.is_some() || overflowing_nodes.contains(node);
            let predicted = would_fill.then_some(MemoryCondition::Filling);
            let Some(condition) = shortage(memory, rejected_at.contains_key(node)).or(predicted) else {
                continue;
            };
            let problem =
                shortage_problem(node, memory, condition, other_bytes(memory, &footprints), outgrowing_bytes);
            let largest_streams = largest_streams(memory, &footprints);
            let problem = MemoryProblem { node: node.clone(), condition, problem, largest_streams };
            let with_shards = footprints.iter().filter(|(_, footprint)| !footprint.routed.is_empty());
            let listed_by = match condition {
                // The only master has every stream, also those that have not been loaded.
                MemoryCondition::Full if nodes.len() == 1 => ListedBy::AllGroups,
                MemoryCondition::Full => {
                    ListedBy::Streams(with_shards.map(|(prefix, _)| (*prefix).to_owned()).collect())
                }
                _ => ListedBy::Groups(filling_groups(memory, &footprints)),
            };
            node_findings.push(NodeFinding { problem, listed_by });
        }
        node_findings.sort_by_key(|finding| finding.problem.condition);

        let stream_findings = stream_findings(registry, &marks, decisions);
        Report { nodes, node_findings, stream_findings, rejected_at, marks }
    }

    /// Returns the groups whose next step is only to catch up.
    pub(super) fn groups_to_catch_up(&mut self) -> BTreeSet<GroupKey> {
        self.catch_up_steps().into_iter().map(|step| step.group).collect()
    }

    /// Replaces the advice that `group` should catch up with the step of the problem that keeps it behind.
    pub(super) fn advise(&mut self, group: &GroupKey, problems: &[Problem]) {
        for CatchUpStep { shards, step, .. } in
            self.catch_up_steps().into_iter().filter(|step| step.group == *group)
        {
            if let Some(own) = step_of_own_problem(problems, shards) {
                step.clone_from(own);
            }
        }
    }

    fn catch_up_steps(&mut self) -> Vec<CatchUpStep<'_>> {
        let mut steps = Vec::new();
        for stream in self.node_findings.iter_mut().flat_map(|finding| &mut finding.problem.largest_streams) {
            if let Some(name) = &stream.consumer_group
                && let Ok(group) = GroupKey::new(&stream.stream_prefix, name)
            {
                steps.push(CatchUpStep { group, shards: None, step: &mut stream.next_step });
            }
        }
        for (prefix, findings) in &mut self.stream_findings {
            // The action of a finding that other groups list would apply to those.
            for StreamFinding { cause, problem, .. } in
                findings.iter_mut().filter(|finding| finding.is_group_loaded)
            {
                if let Some(step) = &mut problem.next_step
                    && let Ok(group) = GroupKey::new(prefix, &cause.group)
                {
                    steps.push(CatchUpStep { group, shards: Some(&problem.shards), step });
                }
            }
        }
        steps.retain(|catch_up| catch_up.step.action == Action::ShowLag);
        steps
    }

    pub(super) fn log_changes(&self, before: &Report) {
        self.log_node_changes(before);
        self.log_stream_changes(before);
    }

    /// Returns when each of `nodes` last rejected a command, given that this is the previous report.
    ///
    /// Redis counts a command's own size, so it rejects large messages while it is below `maxmemory`. Only
    /// its count of rejections shows that.
    fn rejections(&self, nodes: &Reading, now: Instant) -> BTreeMap<String, Instant> {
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

    fn log_node_changes(&self, before: &Report) {
        for finding in &self.node_findings {
            let MemoryProblem { node, problem, largest_streams, .. } = &finding.problem;
            let Problem { kind, title, detail, next_step, .. } = problem;
            let mut earlier = before.node_findings.iter().map(|finding| &finding.problem);
            if earlier.any(|earlier| earlier.node == *node && earlier.problem.title == *title) {
                continue;
            }
            let hint = next_step.as_ref().map(|step| step.text.as_str());
            let largest = largest_streams.first().map(|stream| stream.detail.as_str());
            if problem.is_error() {
                tracing::error!(
                    node,
                    ?kind,
                    problem = title,
                    detail,
                    hint,
                    largest,
                    "Redis node has a problem"
                );
            } else {
                tracing::warn!(
                    node,
                    ?kind,
                    problem = title,
                    detail,
                    hint,
                    largest,
                    "Redis node has a problem"
                );
            }
        }
    }

    fn log_stream_changes(&self, before: &Report) {
        for stream in
            before.stream_findings.keys().filter(|prefix| !self.stream_findings.contains_key(*prefix))
        {
            tracing::info!(stream, "shards have room again");
        }
        for (stream, findings) in &self.stream_findings {
            for StreamFinding { cause, problem, .. } in findings {
                let Problem { kind, detail, .. } = problem;
                let mut earlier = before.stream_findings.get(stream).into_iter().flatten();
                if earlier.any(|earlier| earlier.cause == *cause && earlier.problem.kind == *kind) {
                    continue;
                }
                if problem.is_error() {
                    tracing::error!(stream, ?kind, detail, "shards refuse new messages");
                } else {
                    tracing::warn!(stream, ?kind, detail, "shards are nearly full");
                }
            }
        }
    }
}

/// Reports the settings of a node that put messages at risk.
fn setting_findings(node: &str, memory: &NodeMemory) -> impl Iterator<Item = NodeFinding> {
    let finding = |condition, problem, listed_by| {
        let problem =
            MemoryProblem { node: node.to_owned(), condition, problem, largest_streams: Vec::new() };
        NodeFinding { problem, listed_by }
    };
    // Eviction affects every stream, because metadata can be on any node.
    let eviction = eviction_problem(node, memory)
        .map(|problem| finding(MemoryCondition::MayEvict, problem, ListedBy::AllGroups));
    // It is the default of Redis to have no limit. That must not hide the status of every group.
    let no_limit = no_limit_problem(node, memory)
        .map(|problem| finding(MemoryCondition::NoLimit, problem, ListedBy::Groups(HashSet::new())));
    eviction.into_iter().chain(no_limit)
}

/// Returns one finding for each cause of a stream's full shards, and one for each of its nearly full ones.
fn stream_findings(
    registry: &Registry,
    marks: &BTreeMap<(String, u32), Mark>,
    decisions: &BTreeMap<String, Decision>,
) -> BTreeMap<String, Vec<StreamFinding>> {
    let mut by_cause: BTreeMap<(&String, Fullness, &Cause), ShardSet> = BTreeMap::new();
    for ((prefix, shard), mark) in marks {
        by_cause.entry((prefix, Fullness::Full, &mark.cause)).or_default().insert(*shard);
    }
    for (prefix, decision) in decisions {
        for (shard, overflow) in &decision.nearly_full {
            if !marks.contains_key(&(prefix.clone(), *shard)) {
                by_cause.entry((prefix, Fullness::NearlyFull, &overflow.cause)).or_default().insert(*shard);
            }
        }
    }
    let mut findings: BTreeMap<String, Vec<StreamFinding>> = BTreeMap::new();
    for ((prefix, fullness, cause), shards) in by_cause {
        let problem = shards_problem(prefix, shards, fullness, cause);
        let group = GroupKey::new(prefix, &cause.group);
        let is_group_loaded = group.is_ok_and(|group| registry.is_known_to_exist(&group));
        let finding = StreamFinding { cause: cause.clone(), problem, is_group_loaded };
        findings.entry(prefix.clone()).or_default().push(finding);
    }
    findings
}

#[cfg(test)]
mod tests {
    use rsc_store::MemoryUsage;

    use super::*;

    fn reading(percent: u64, rejected_commands: u64) -> Reading {
        let usage = MemoryUsage::Limited { used_bytes: percent, max_bytes: 100 };
        let memory = NodeMemory {
            usage,
            is_full: false,
            rejected_commands,
            evicts_keys: false,
            evicting_policy: None,
            persistence_gap: None,
        };
        Reading::from([("a".to_owned(), memory)])
    }

    #[test]
    fn node_below_its_limit_is_full_while_it_rejects_commands() {
        let start = Instant::now();
        let mut report = Report::default();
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
            report = Report { nodes, rejected_at, ..Report::default() };
        }
    }
}
