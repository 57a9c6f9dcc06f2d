//! Builds API responses from the sampler's memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use rsc_actors::runtime::time::millis;
use rsc_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_protocol::admin::{GroupResponse, GroupState, GroupStatus};
use rsc_protocol::lag::{FlowProblem, FlowProblemKind, FlowStatus, GroupLag, LagList, ShardLag};
use rsc_protocol::streams::StreamSummary;

use super::sampler::{Entry, Sample, Sampler};

const MAX_SUMMARY_PROBLEMS: usize = 10;
/// A shard with fewer unacknowledged messages is never hot.
const MIN_HOT_BACKLOG: u64 = 100;

impl Sampler {
    /// Returns a group's latest lag sample from memory (protocol: "Lag and message flow").
    #[must_use]
    pub fn group(&self, group: &GroupKey) -> GroupLag {
        self.view(group, true)
    }

    /// Like [`Self::group`], without the shards.
    #[must_use]
    pub fn summary(&self, group: &GroupKey) -> GroupLag {
        self.view(group, false)
    }

    /// Returns a group's latest sample, with its shards and all its problems if `is_detailed`.
    fn view(&self, key: &GroupKey, is_detailed: bool) -> GroupLag {
        let entry = self.groups.get(key);
        let sample = entry.as_ref().and_then(|entry| entry.sample.as_deref());
        let status = entry.as_ref().map_or(FlowStatus::Unknown, |entry| self.status(entry));
        let stale = if status == FlowStatus::Stale { entry.as_deref().map(stale_problem) } else { None };
        let sampled_problems = sample.into_iter().flat_map(|sample| &sample.problems).cloned();
        let problems = stale.into_iter().chain(sampled_problems);
        GroupLag {
            stream_prefix: key.stream_prefix().to_owned(),
            consumer_group: key.consumer_group().to_owned(),
            status,
            sample_age_ms: sample.map(|sample| millis(sample.at.elapsed()).unsigned_abs()),
            sampled_at: sample.and_then(|sample| sample.redis_time),
            total: sample.map(|sample| sample.total),
            publish_rate: sample.and_then(|sample| sample.rates.publish()),
            ack_rate: sample.and_then(|sample| sample.rates.ack()),
            dead_letters: sample.and_then(|sample| sample.dead_letters),
            dead_letter_rate: sample.and_then(|sample| sample.rates.dead_letter()),
            oldest_unpaused_age_ms: sample.map_or(0, |sample| sample.oldest_unpaused_age_ms),
            waiting_for: sample.map(|sample| sample.wait.blocking.clone()).unwrap_or_default(),
            waiting_ms: sample.map_or(0, |sample| millis(sample.at - sample.waiting_since).unsigned_abs()),
            problems: problems.take(if is_detailed { usize::MAX } else { MAX_SUMMARY_PROBLEMS }).collect(),
            shards: sample.filter(|_| is_detailed).map(shard_rows).unwrap_or_default(),
        }
    }

    /// Summarizes the `limit` worst groups among the streams that `includes` accepts.
    pub fn list(&self, includes: impl Fn(&str) -> bool, limit: usize) -> LagList {
        let matching = self.groups.iter().filter(|entry| includes(entry.key().stream_prefix()));
        let mut ranks: Vec<_> = matching
            .map(|entry| {
                let backlog = entry.sample.as_ref().map(|sample| sample.total.lag);
                let dead_letters = entry.sample.as_ref().and_then(|sample| sample.dead_letters).unwrap_or(0);
                (self.status(&entry), Reverse(dead_letters), Reverse(backlog), entry.key().clone())
            })
            .collect();
        let group_count = ranks.len();
        let degraded_count = ranks.iter().filter(|(status, ..)| status.is_degraded()).count();
        let dead_letters = ranks.iter().map(|(_, Reverse(count), ..)| *count).fold(0, u64::saturating_add);
        if limit < ranks.len() {
            ranks.select_nth_unstable(limit);
            ranks.truncate(limit);
        }
        ranks.sort_unstable();
        let groups = ranks.iter().map(|(.., key)| self.summary(key)).collect();
        LagList { group_count, degraded_count, dead_letters, groups }
    }

    /// Adds the latest sample and the resulting status to a group's summary.
    pub fn complete_group(&self, group: &mut GroupResponse) {
        let key = GroupKey::new(&group.stream_prefix, &group.consumer_group).ok();
        group.flow = key.map(|key| Box::new(self.summary(&key)));
        group.status = Some(group_status(group));
    }

    /// Adds a stream's size and publish rate, from the first of its groups with a current sample.
    pub fn complete_stream(&self, stream: &mut StreamSummary) {
        let keys =
            stream.consumer_groups.iter().filter_map(|name| GroupKey::new(&stream.stream_prefix, name).ok());
        let is_current = |lag: &GroupLag| !matches!(lag.status, FlowStatus::Stale | FlowStatus::Unknown);
        if let Some(lag) = keys.map(|key| self.summary(&key)).find(is_current) {
            stream.length = lag.total.map(|total| total.length);
            stream.memory_bytes = lag.total.and_then(|total| total.memory_bytes);
            stream.publish_rate = lag.publish_rate;
        }
    }

    /// Returns whether a group's messages are flowing.
    pub fn flow(&self, key: &GroupKey) -> FlowStatus {
        self.groups.get(key).map_or(FlowStatus::Unknown, |entry| self.status(&entry))
    }

    fn status(&self, entry: &Entry) -> FlowStatus {
        let timeout = self.settings.stall_timeout;
        match &entry.sample {
            _ if entry.age() > timeout.max(self.settings.sample_interval * 3) => FlowStatus::Stale,
            None => FlowStatus::Unknown,
            Some(sample) if !sample.problems.is_empty() => FlowStatus::Degraded,
            Some(sample) if Duration::from_millis(sample.total.oldest_unacked_age_ms) > timeout => {
                FlowStatus::Behind
            }
            Some(_) => FlowStatus::Ok,
        }
    }
}

fn group_status(group: &GroupResponse) -> GroupStatus {
    let flow = group.flow.as_deref();
    match flow.map(|flow| flow.status) {
        _ if !group.healthy => GroupStatus::Unhealthy,
        Some(FlowStatus::Degraded) => GroupStatus::Degraded,
        Some(FlowStatus::Stale) => GroupStatus::Stale,
        _ if group.controls.seek.is_some() => GroupStatus::Seeking,
        _ if !group.controls.pauses.is_empty() => GroupStatus::Paused,
        Some(FlowStatus::Behind) => GroupStatus::Behind,
        _ if flow.is_some_and(|flow| flow.dead_letters > Some(0)) => GroupStatus::DeadLetters,
        _ if !group.warnings.is_empty() => GroupStatus::Warning,
        _ if group.active_migration.is_some() => GroupStatus::Resizing,
        _ => match group.state {
            GroupState::Assigning | GroupState::Reconciling => GroupStatus::Rebalancing,
            GroupState::Empty => GroupStatus::NoConsumers,
            GroupState::Stable => GroupStatus::Ok,
        },
    }
}

fn stale_problem(entry: &Entry) -> FlowProblem {
    let seconds = entry.age().as_secs();
    let (cause, hint) = match &entry.error {
        Some(error) => (format!(": {error}"), "run rsc doctor"),
        None => (String::new(), "check that Redis responds quickly, or raise lag.max-reads-per-second"),
    };
    FlowProblem {
        kind: FlowProblemKind::SampleStale,
        shards: ShardSet::new(),
        member_id: None,
        message: format!("lag has not been sampled for {seconds}s{cause}"),
        hint: hint.to_owned(),
    }
}

fn shard_rows(sample: &Sample) -> Vec<ShardLag> {
    let Sample { group, total, .. } = sample;
    // The problems are sorted, so each shard keeps its most serious one.
    let mut kinds: BTreeMap<u32, FlowProblemKind> = BTreeMap::new();
    for problem in &sample.problems {
        for shard in problem.shards.iter() {
            kinds.entry(shard).or_insert(problem.kind);
        }
    }
    let others = group.read_set.len().saturating_sub(1) as u64;
    let assigned = sample.shards.iter().filter(|(index, _)| group.read_set.contains(*index));
    assigned
        .map(|(index, state)| {
            let lag = state.backlog.map_or(0, |backlog| backlog.lag);
            let average = total.lag.saturating_sub(lag).checked_div(others);
            ShardLag {
                shard_index: *index,
                owner: group.owner(*index).map(str::to_owned),
                backlog: state.backlog,
                hot: lag >= MIN_HOT_BACKLOG && average.is_some_and(|average| lag / 2 >= average),
                paused: group.paused.contains(*index),
                waiting: sample.wait.delayed.contains(*index),
                problem: kinds.get(index).copied(),
            }
        })
        .collect()
}
