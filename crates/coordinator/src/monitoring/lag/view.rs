//! Builds API responses from the latest samples, and tells the memory check what they show.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rsc_actors::runtime::time::millis;
use rsc_protocol::lag::{Backlog, GroupLag, LagHistory, LagList, ShardLag};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::problems::{ProblemKind, Severity};
use rsc_protocol::streams::StreamSummary;
use rsc_protocol::{GroupKey, ShardSet};
use rsc_store::StreamSample;
use tokio::time::Instant;

use super::history::History;
use super::sampler::{Entry, Sampler};
use crate::memory::measurement::{GroupBacklog, LagSamples};
use crate::monitoring::problems;
use crate::monitoring::sample::Sample;
use crate::monitoring::sample::shard::estimate_unread;
use crate::stream::samples;

/// A shard with fewer unacknowledged messages is never hot.
const MIN_HOT_BACKLOG: u64 = 100;

impl Sampler {
    /// Returns a group's latest lag sample from memory.
    ///
    /// Its `problems` are only those that samples show.
    #[must_use]
    pub fn group(&self, group: &GroupKey) -> GroupLag {
        self.view(group, true)
    }

    /// Like [`Self::group`], without the shards.
    #[must_use]
    pub fn summary(&self, group: &GroupKey) -> GroupLag {
        self.view(group, false)
    }

    /// Returns the commonest error of a group's failing keys.
    ///
    /// It is message data, which only a caller with the `MESSAGES` role may see. No other view has it.
    #[must_use]
    pub fn common_error(&self, group: &GroupKey) -> Option<String> {
        self.groups.get(group)?.sample.as_ref()?.failures.as_ref()?.common_error.clone()
    }

    /// Returns the tenant that has the most waiting messages in some of a group's shards. It is message data too.
    #[must_use]
    pub fn largest_tenant(&self, group: &GroupKey, shards: &ShardSet) -> Option<FieldText> {
        self.groups.get(group)?.sample.as_ref()?.largest_tenant(shards.iter())
    }

    /// Returns a group's lag and rates of the last 15 minutes, as this instance has sampled them.
    #[must_use]
    pub fn history(&self, group: &GroupKey) -> LagHistory {
        let now = Instant::now();
        match self.groups.get(group) {
            Some(entry) => entry.history.view(now),
            None => History::starting_at(now).view(now),
        }
    }

    /// Returns a group's latest sample, with its shards if `is_detailed`.
    fn view(&self, key: &GroupKey, is_detailed: bool) -> GroupLag {
        let entry = self.groups.get(key);
        let sample = entry.as_ref().and_then(|entry| entry.sample.as_deref());
        let stale = entry.as_deref().filter(|entry| self.is_stale(entry));
        let mut problems =
            Vec::from_iter(stale.map(|entry| problems::stale_sample(entry.age(), entry.error.as_deref())));
        if let Some(sample) = sample {
            problems.extend(sample.problems.iter().cloned());
            if stale.is_none() {
                problems.extend(sample.notices.iter().cloned());
            }
            problems.extend(problems::dead_letters(sample));
        }
        problems.extend(self.memory.problems_of(key));
        let unreadable = self.storage.trackers.unreadable_settings.of(key.stream_prefix());
        problems.extend(unreadable.as_deref().map(problems::unreadable_settings));
        problems.sort_by_key(|problem| (problem.severity, problem.kind));
        GroupLag {
            stream_prefix: key.stream_prefix().to_owned(),
            consumer_group: key.consumer_group().to_owned(),
            stale: stale.is_some(),
            sample_age_ms: sample.map(|sample| millis(sample.at.elapsed()).unsigned_abs()),
            sampled_at: sample.and_then(|sample| sample.redis_time),
            total: sample.map(|sample| sample.total),
            publish_rate: sample.and_then(|sample| sample.rates.publish()),
            ack_rate: sample.and_then(|sample| sample.rates.ack()),
            dead_letters: sample.and_then(|sample| sample.dead_letters),
            dead_letter_rate: sample.and_then(|sample| sample.rates.dead_letter()),
            blocked_messages: sample.map_or(0, |sample| sample.blocked_messages),
            harmed_keys_percent: sample.map_or(0, |sample| sample.harm.percent),
            oldest_unpaused_age_ms: sample.map_or(0, |sample| sample.oldest_unpaused_age_ms),
            waiting_for: sample.map(|sample| sample.wait.blocking.clone()).unwrap_or_default(),
            waiting_ms: sample.map_or(0, |sample| millis(sample.at - sample.waiting_since).unsigned_abs()),
            problems,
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
                (
                    self.severity_of(entry.key(), &entry),
                    Reverse(dead_letters),
                    Reverse(backlog),
                    entry.key().clone(),
                )
            })
            .collect();
        let group_count = ranks.len();
        let degraded_count = ranks.iter().filter(|(severity, ..)| *severity == Severity::Error).count();
        let dead_letters = ranks.iter().map(|(_, Reverse(count), ..)| *count).fold(0, u64::saturating_add);
        if limit < ranks.len() {
            ranks.select_nth_unstable(limit);
            ranks.truncate(limit);
        }
        ranks.sort_unstable();
        let groups = ranks.iter().map(|(.., key)| self.summary(key)).collect();
        LagList {
            group_count,
            degraded_count,
            dead_letters,
            groups,
            memory_problems: self.memory.problems(&includes),
        }
    }

    /// Returns the number of groups that have a sample, among the streams that `includes` accepts.
    pub fn sampled_count(&self, includes: impl Fn(&str) -> bool) -> usize {
        self.groups
            .iter()
            .filter(|entry| entry.sample.is_some() && includes(entry.key().stream_prefix()))
            .count()
    }

    /// Adds a stream's size, publish rate and start of history, from the first of its groups with a current sample.
    ///
    /// `stream` comes with the size of its removed shards. Without a sample, its size is unknown.
    pub fn complete_stream(&self, stream: &mut StreamSummary) {
        let keys =
            stream.consumer_groups.iter().filter_map(|name| GroupKey::new(&stream.stream_prefix, name).ok());
        let mut summaries = keys.map(|key| (self.summary(&key), key));
        let current = summaries.find(|(lag, _)| lag.total.is_some() && !lag.stale);
        let sample = current.and_then(|(_, key)| self.groups.get(&key)?.sample.clone());
        let Some((sample, shard_count)) = sample.zip(stream.shard_count) else {
            stream.length = None;
            stream.memory_bytes = None;
            return;
        };
        let routed = sample.shards.iter().filter(|(index, _)| *index < shard_count);
        let size = Backlog::sum(routed.filter_map(|(_, shard)| shard.backlog));
        stream.length = stream.length.map(|removed| removed.saturating_add(size.length));
        stream.memory_bytes = stream
            .memory_bytes
            .zip(size.memory_bytes)
            .map(|(removed, routed)| removed.saturating_add(routed));
        stream.history_from = sample.shards.iter().filter_map(|(_, shard)| shard.history_from()).max();
        stream.publish_rate = sample.rates.publish();
    }

    /// Ranks a group by its sample: `ERROR` if it is degraded, and `WARNING` if it is behind or keys fail.
    pub fn severity(&self, key: &GroupKey) -> Severity {
        self.groups.get(key).map_or(Severity::Info, |entry| self.severity_of(key, &entry))
    }

    fn severity_of(&self, key: &GroupKey, entry: &Entry) -> Severity {
        let of_sample = match &entry.sample {
            _ if self.is_stale(entry) => Severity::Error,
            Some(sample) if !sample.problems.is_empty() => Severity::Error,
            Some(sample) if sample.notices.iter().any(|notice| notice.severity == Severity::Warning) => {
                Severity::Warning
            }
            _ if self.storage.trackers.unreadable_settings.of(key.stream_prefix()).is_some() => {
                Severity::Warning
            }
            _ => Severity::Info,
        };
        of_sample.min(self.memory.severity(key))
    }

    fn is_stale(&self, entry: &Entry) -> bool {
        entry.age() > self.stale_after()
    }
}

impl LagSamples for Sampler {
    fn total_unread(&self) -> u64 {
        let totals = self.groups.iter().filter_map(|entry| Some(entry.sample.as_ref()?.total.unread));
        totals.fold(0, u64::saturating_add)
    }

    fn backlog(&self, prefix: &str, shard: u32, name: &str, stream: &StreamSample) -> GroupBacklog {
        let key = GroupKey::new(prefix, name).ok().filter(|key| self.catalog.registry.is_known_to_exist(key));
        let sample = key.as_ref().and_then(|key| self.groups.get(key)?.sample.clone());
        let mut backlog = samples::backlog(stream, name);
        if let Some(group) = stream.groups.get(name) {
            backlog.unread =
                estimate_unread(sample.as_ref().and_then(|sample| sample.shard(shard)), stream, group);
        }
        let activity = sample.as_ref().and_then(|sample| sample.activity.get(&shard));
        let largest_key = activity.and_then(|activity| activity.largest_key(&backlog));
        GroupBacklog {
            unread: backlog.unread,
            pending: backlog.pending,
            largest_key: largest_key.map(|(key, waiting)| (key.clone(), waiting)),
            is_managed: key.is_some(),
        }
    }
}

fn shard_rows(sample: &Sample) -> Vec<ShardLag> {
    let Sample { group, total, .. } = sample;
    // The problems are sorted, so each shard keeps its most serious one.
    let mut kinds: BTreeMap<u32, ProblemKind> = BTreeMap::new();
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
