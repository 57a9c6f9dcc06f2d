//! Stops a stream's backlog before it fills Redis (protocol: "Full shards", ADR 0027).
//!
//! A check measures the shards of the nodes that are short of memory, and marks the full ones in their
//! fences. `publish.lua` refuses new messages for a marked shard.
//!
//! Every instance runs the check on its own. A check relies on no earlier one, so it also clears the
//! marks that another instance has set, or that a failover or a restore has brought back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rsc_actors::Registry;
use rsc_actors::runtime::Job;
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::problems::Problem;
use rsc_protocol::{GroupKey, ShardSet};
use rsc_store::{
    GroupSample, MemoryUsage, MessageStore, NodeMemory, SampleOptions, ShardSample, ShardSize, StoreError,
    StreamSample,
};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::filling::{FULL_AFTER_REJECTION, MemoryReading};
use super::sampler::Sampler;
use crate::data::retention::pressure::is_short;
use crate::monitoring::problems::memory::{FullCause, full_shards_problem};
use crate::stream::samples::MAX_CONCURRENT_READS;

/// This share of `maxmemory` always counts as free, so that a full node marks no stream that keeps up.
const MIN_FREE_PERCENT: u64 = 2;
/// A node that evicts keys has little free memory at any time. A stream may use this share of it instead.
const EVICTING_ROOM_PERCENT: u64 = 75;
/// A mark that no instance has renewed for this long is cleared without a measurement.
const MARK_LIFETIME: Duration = Duration::from_secs(30);
/// Checks are at most this far apart, so that publishing resumes within 15 s.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// A check follows the trimming that frees memory, which leaves less to estimate. It waits only this long.
const MAX_WAIT_FOR_TRIM: Duration = Duration::from_secs(2);

/// Marks the full shards, and clears the other marks.
pub(crate) struct FullShardCheck {
    sampler: Arc<Sampler>,
    reading: watch::Receiver<MemoryReading>,
    trim_finished: Arc<Notify>,
    /// The shards that had a mark after the last check, by stream prefix.
    marked: BTreeMap<String, ShardSet>,
    /// When a check is due although no node is short of memory.
    due_at: Instant,
    /// The time that the reads of the last pass take from `lag.max-reads-per-second`.
    pause: Duration,
}

impl FullShardCheck {
    pub(crate) fn new(
        sampler: Arc<Sampler>,
        reading: watch::Receiver<MemoryReading>,
        trim_finished: Arc<Notify>,
    ) -> Self {
        let due_at = Instant::now();
        FullShardCheck {
            sampler,
            reading,
            trim_finished,
            marked: BTreeMap::new(),
            due_at,
            pause: Duration::ZERO,
        }
    }

    fn is_needed(&self, nodes: &MemoryReading) -> bool {
        nodes.values().any(is_short) || !self.marked.is_empty() || Instant::now() >= self.due_at
    }
}

impl Job for FullShardCheck {
    const NAME: &'static str = "full_shard_check";

    async fn run_once(&mut self) {
        self.pause = Duration::ZERO;
        self.sampler.full_shards.write().forget_old_findings(Instant::now());
        let Ok(messages) = self.sampler.storage.messages() else { return };
        if !self.is_needed(&self.reading.borrow()) {
            return;
        }
        // The shared reading is from before the trimming. The health check reports a failure.
        let Ok(nodes) = messages.memory_by_node().await else { return };
        if !self.is_needed(&nodes) {
            return;
        }

        let mut streams = known_streams(&self.sampler.catalog.registry);
        for (prefix, marked) in &self.marked {
            streams.entry(prefix.clone()).or_default().shards.extend(marked.iter());
        }
        let measured = Measurement::take(&self.sampler, messages, &nodes, &streams).await;
        let measured = measured.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to measure the backlogs");
            Measurement::default()
        });
        let check = Check::new(&self.sampler, messages, &nodes, &measured);
        let updates: Vec<_> =
            streams.iter().map(|(prefix, stream)| check.update_marks(prefix, stream)).collect();
        let marked: Vec<ShardSet> = stream::iter(updates).buffered(MAX_CONCURRENT_READS).collect().await;

        let fence_count: usize = streams.values().map(|stream| stream.shards.len()).sum();
        let reads = measured.cost + fence_count as u64;
        let pause = Duration::from_secs(reads) / self.sampler.settings.max_reads_per_second.max(1);
        self.pause = pause.min(MAX_INTERVAL);
        self.due_at = Instant::now() + pause.max(MAX_INTERVAL);
        self.marked = streams.into_keys().zip(marked).filter(|(_, marked)| !marked.is_empty()).collect();
    }

    async fn wait(&self, _last_pass: Duration) {
        tokio::time::sleep(self.pause).await;
        let _ = tokio::time::timeout(MAX_WAIT_FOR_TRIM, self.trim_finished.notified()).await;
    }
}

/// What this instance knows of a stream without reading Redis.
#[derive(Default)]
struct KnownStream {
    groups: Vec<GroupKey>,
    /// The number of shards that producers route to.
    shard_count: u32,
    /// Those shards, and the removed ones that still have a mark.
    shards: ShardSet,
}

fn known_streams(registry: &Registry) -> BTreeMap<String, KnownStream> {
    let mut streams: BTreeMap<String, KnownStream> = BTreeMap::new();
    for group in registry.groups() {
        let Some(shard_count) = registry.stats(&group).and_then(|actor| actor.shard_count) else { continue };
        let stream = streams.entry(group.stream_prefix().to_owned()).or_default();
        stream.shards.extend(stream.shard_count..shard_count);
        stream.shard_count = stream.shard_count.max(shard_count);
        stream.groups.push(group);
    }
    streams
}

/// The memory that one group keeps in use.
#[derive(Clone, Default)]
struct Held {
    bytes: u64,
    group: String,
}

/// The backlogs and dead letters on the nodes that are short of memory.
#[derive(Default)]
struct Measurement {
    /// The backlog of the slowest group, by stream prefix and shard. Lacks what could not be measured.
    backlogs: BTreeMap<(String, u32), Held>,
    /// By stream prefix and node: the dead letters of all groups, and the group that has most.
    dead_letters: BTreeMap<String, BTreeMap<String, Held>>,
    /// By node, the bytes that default retention can still free.
    trimmable_bytes: BTreeMap<String, u64>,
    /// In the unit of `lag.max-reads-per-second`.
    cost: u64,
}

impl Measurement {
    async fn take(
        sampler: &Sampler,
        messages: &dyn MessageStore,
        nodes: &MemoryReading,
        streams: &BTreeMap<String, KnownStream>,
    ) -> Result<Self, StoreError> {
        let mut measured = Measurement::default();
        let short_nodes = nodes.iter().filter(|(_, memory)| room_bytes(memory, 0).is_some());
        let short_nodes: BTreeSet<String> = short_nodes.map(|(node, _)| node.clone()).collect();
        if short_nodes.is_empty() {
            return Ok(measured);
        }
        let settings = sampler.storage.store.all_stream_settings().await?;
        let prefixes = Vec::from_iter(streams.keys().cloned());
        let sizes =
            messages.shard_sizes(&prefixes, &short_nodes, sampler.storage.settings.max_shard_count).await?;
        measured.cost += sizes.len() as u64;

        let mut samples = Vec::new();
        for size in &sizes {
            samples.push(async move { (size, sample_unless_empty(messages, size).await) });
        }
        let samples: Vec<_> = stream::iter(samples).buffer_unordered(MAX_CONCURRENT_READS).collect().await;
        for (size, sample) in samples {
            let (Some(shard_bytes), Some(stream)) = (size.memory_bytes, streams.get(&size.prefix)) else {
                continue;
            };
            let backlog = match sample {
                Some(sample) => {
                    measured.cost += sample.cost;
                    let required = if size.shard < stream.shard_count { &stream.groups[..] } else { &[] };
                    largest_backlog(&sample, shard_bytes, required)
                }
                None if size.length == 0 => Held::default(),
                None => continue,
            };
            if settings.get(&size.prefix).is_some_and(|settings| settings.is_default_retention)
                && size.length > 0
                && let Some(node) = messages.node_of(&shard_key(&size.prefix, size.shard))
            {
                *measured.trimmable_bytes.entry(node).or_default() +=
                    shard_bytes.saturating_sub(backlog.bytes);
            }
            measured.backlogs.insert((size.prefix.clone(), size.shard), backlog);
        }
        measured.add_dead_letters(messages, &short_nodes, streams).await;
        Ok(measured)
    }

    async fn add_dead_letters(
        &mut self,
        messages: &dyn MessageStore,
        short_nodes: &BTreeSet<String>,
        streams: &BTreeMap<String, KnownStream>,
    ) {
        let mut reads = Vec::new();
        for group in streams.values().flat_map(|stream| &stream.groups) {
            let key = dead_letter_key(group);
            if let Some(node) = messages.node_of(&key).filter(|node| short_nodes.contains(node)) {
                reads.push(async move { (messages.key_memory(&key).await.unwrap_or(0), group, node) });
            }
        }
        self.cost += reads.len() as u64;
        let mut sizes: Vec<_> = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).collect().await;
        // The largest comes last, so that its group is the one that is named.
        sizes.sort_unstable();
        for (bytes, group, node) in sizes {
            let on_node = self.dead_letters.entry(group.stream_prefix().to_owned()).or_default();
            let held = on_node.entry(node).or_default();
            held.bytes += bytes;
            group.consumer_group().clone_into(&mut held.group);
        }
    }
}

/// Samples all Redis consumer groups of a shard, because an unmanaged one also holds back retention.
async fn sample_unless_empty(messages: &dyn MessageStore, size: &ShardSize) -> Option<StreamSample> {
    if size.length == 0 || size.memory_bytes.is_none() {
        return None;
    }
    match messages.sample_shard(&size.prefix, size.shard, &[], SampleOptions::default()).await {
        Ok(ShardSample::Stream(sample)) => Some(sample),
        Ok(ShardSample::Absent | ShardSample::OtherType(_)) | Err(_) => None,
    }
}

/// Returns the slowest group's share of `shard_bytes`. A `required` group that is missing needs all of it.
fn largest_backlog(sample: &StreamSample, shard_bytes: u64, required: &[GroupKey]) -> Held {
    let mut counts = BTreeMap::new();
    for group in required {
        counts.insert(group.consumer_group(), sample.length);
    }
    for (name, group) in &sample.groups {
        counts.insert(name, estimate_unread(sample, group).saturating_add(group.pending));
    }
    let Some((group, count)) = counts.into_iter().max_by_key(|(_, count)| *count) else {
        return Held::default();
    };
    let share = count.min(sample.length) as f64 / sample.length.max(1) as f64;
    Held { bytes: (shard_bytes as f64 * share) as u64, group: group.to_owned() }
}

/// Returns a group's unread messages. A sample counts only the first of many, so the rest is an estimate.
fn estimate_unread(sample: &StreamSample, group: &GroupSample) -> u64 {
    if !group.unread_is_at_least {
        return group.unread;
    }
    let reported = group.reported_unread.filter(|reported| (group.unread..=sample.length).contains(reported));
    // Redis 6.2 reports no figure. The messages are then taken to have arrived at an even rate.
    let by_time = || {
        let span =
            |from: EntryId, to: EntryId| to.milliseconds.saturating_sub(from.milliseconds) as f64 + 1.0;
        let read_ms = span(sample.first_id?, group.cursor);
        let unread_ms = span(group.next_id?, sample.last_generated_id?);
        Some((sample.length as f64 * unread_ms / (read_ms + unread_ms)) as u64)
    };
    reported.or_else(by_time).unwrap_or(0).max(group.unread)
}

/// Returns the bytes that one stream may hold on a node, or `None` unless the node is short of memory even
/// without its `trimmable_bytes`.
fn room_bytes(memory: &NodeMemory, trimmable_bytes: u64) -> Option<u64> {
    let MemoryUsage::Limited { used_bytes, max_bytes } = memory.usage else { return None };
    let used_bytes = used_bytes.saturating_sub(trimmable_bytes);
    if !is_short(&NodeMemory { usage: MemoryUsage::Limited { used_bytes, max_bytes }, ..memory.clone() }) {
        return None;
    }
    if memory.evicts_keys {
        return Some(max_bytes / 100 * EVICTING_ROOM_PERCENT);
    }
    Some(max_bytes.saturating_sub(used_bytes).max(max_bytes / 100 * MIN_FREE_PERCENT))
}

/// What a check has found out about one shard.
enum Verdict {
    /// `node` is the one that is short of memory.
    Full {
        cause: FullCause,
        node: String,
    },
    HasRoom,
    Unmeasured,
}

/// Applies one measurement to the marks.
struct Check<'a> {
    sampler: &'a Sampler,
    messages: &'a dyn MessageStore,
    nodes: &'a MemoryReading,
    measured: &'a Measurement,
    /// The [`room_bytes`] of the nodes that have such a limit.
    rooms: BTreeMap<&'a str, u64>,
}

impl<'a> Check<'a> {
    fn new(
        sampler: &'a Sampler,
        messages: &'a dyn MessageStore,
        nodes: &'a MemoryReading,
        measured: &'a Measurement,
    ) -> Self {
        let mut rooms = BTreeMap::new();
        for (node, memory) in nodes {
            let trimmable_bytes = measured.trimmable_bytes.get(node).copied().unwrap_or(0);
            rooms.extend(room_bytes(memory, trimmable_bytes).map(|room| (node.as_str(), room)));
        }
        Check { sampler, messages, nodes, measured, rooms }
    }

    /// Sets and clears the marks of one stream. Returns the shards that then have one.
    async fn update_marks(&self, prefix: &str, stream: &KnownStream) -> ShardSet {
        let mut full: BTreeMap<(FullCause, String), ShardSet> = BTreeMap::new();
        let mut with_room = ShardSet::new();
        let mut unmeasured = ShardSet::new();
        for (node, shards) in self.shards_by_node(prefix, stream) {
            let routed = shards.iter().filter(|shard| *shard < stream.shard_count).count();
            for shard in shards.iter() {
                let is_removed = shard >= stream.shard_count;
                match if is_removed { Verdict::HasRoom } else { self.judge(prefix, shard, &node, routed) } {
                    Verdict::Full { cause, node } => full.entry((cause, node)).or_default().insert(shard),
                    Verdict::HasRoom => with_room.insert(shard),
                    Verdict::Unmeasured => unmeasured.insert(shard),
                };
            }
        }

        let log =
            |error: &StoreError| tracing::debug!(stream = prefix, %error, "failed to update full shards");
        let mut marked = ShardSet::new();
        for ((cause, node), shards) in full {
            let shards = self.messages.mark_full(prefix, &shards).await.inspect_err(log).unwrap_or_default();
            marked.extend(shards.iter());
            if !shards.is_empty() {
                self.sampler.full_shards.write().record(prefix, cause, node, &shards);
            }
        }
        for (shards, min_age) in [(with_room, Duration::ZERO), (unmeasured, MARK_LIFETIME)] {
            let kept = self.messages.clear_full_marks(prefix, &shards, min_age).await;
            marked.extend(kept.inspect_err(log).unwrap_or_default().iter());
        }
        marked
    }

    /// Leaves out the nodes that have not replied, because waiting for them would delay the others.
    fn shards_by_node(&self, prefix: &str, stream: &KnownStream) -> BTreeMap<String, ShardSet> {
        let mut by_node: BTreeMap<String, ShardSet> = BTreeMap::new();
        for shard in stream.shards.iter() {
            let node = self.messages.node_of(&shard_key(prefix, shard));
            if let Some(node) = node.filter(|node| self.nodes.contains_key(node)) {
                by_node.entry(node).or_default().insert(shard);
            }
        }
        by_node
    }

    /// Decides about a shard on `node`, where its stream has `shards_on_node`.
    fn judge(&self, prefix: &str, shard: u32, node: &str, shards_on_node: usize) -> Verdict {
        let dead_letters = self.measured.dead_letters.get(prefix);
        // On a cluster, the shards of every node add to the same dead letters.
        for (other_node, held) in dead_letters.into_iter().flatten() {
            if self.rooms.get(other_node.as_str()).is_some_and(|room| held.bytes > *room) {
                return Verdict::Full {
                    cause: FullCause::DeadLetters(held.group.clone()),
                    node: other_node.clone(),
                };
            }
        }
        if self.nodes.get(node).is_none_or(|memory| memory.usage == MemoryUsage::Hidden) {
            return Verdict::Unmeasured;
        }
        let Some(room) = self.rooms.get(node) else { return Verdict::HasRoom };
        let Some(backlog) = self.measured.backlogs.get(&(prefix.to_owned(), shard)) else {
            return Verdict::Unmeasured;
        };
        let backlog_bytes = backlog.bytes.saturating_mul(shards_on_node as u64);
        let dead_letters = dead_letters.and_then(|by_node| by_node.get(node)).cloned().unwrap_or_default();
        if backlog_bytes.saturating_add(dead_letters.bytes) <= *room {
            return Verdict::HasRoom;
        }
        let cause = if dead_letters.bytes > backlog_bytes {
            FullCause::DeadLetters(dead_letters.group)
        } else {
            FullCause::Backlog(backlog.group.clone())
        };
        Verdict::Full { cause, node: node.to_owned() }
    }
}

/// The shards that this instance has marked lately. A mark that comes and goes thus stays reported.
#[derive(Default)]
pub(super) struct FullShards {
    /// By stream prefix.
    findings: BTreeMap<String, BTreeMap<FullCause, Finding>>,
}

#[derive(Default)]
struct Finding {
    /// When each shard was last marked.
    shards: BTreeMap<u32, Instant>,
    /// The nodes that were short of memory.
    nodes: BTreeSet<String>,
}

impl FullShards {
    fn record(&mut self, prefix: &str, cause: FullCause, node: String, shards: &ShardSet) {
        let findings = self.findings.entry(prefix.to_owned()).or_default();
        if !findings.contains_key(&cause) {
            let Problem { kind, detail, .. } = full_shards_problem(prefix, shards.clone(), &cause, true);
            tracing::error!(stream = prefix, node, ?kind, detail, "shards refuse new messages");
        }
        let finding = findings.entry(cause).or_default();
        let now = Instant::now();
        finding.shards.extend(shards.iter().map(|shard| (shard, now)));
        finding.nodes.insert(node);
    }

    fn forget_old_findings(&mut self, now: Instant) {
        self.findings.retain(|prefix, findings| {
            findings.retain(|_, finding| {
                finding.shards.retain(|_, marked_at| now - *marked_at < FULL_AFTER_REJECTION);
                !finding.shards.is_empty()
            });
            if findings.is_empty() {
                tracing::info!(stream = prefix, "shards are no longer full");
            }
            !findings.is_empty()
        });
    }

    /// Returns whether shards are full because `node` is short of memory.
    pub(super) fn includes_node(&self, node: &str) -> bool {
        self.findings.values().flat_map(BTreeMap::values).any(|finding| finding.nodes.contains(node))
    }
}

impl Sampler {
    /// Reports the shards that a group has filled. Those that an unmanaged group has filled are reported
    /// by every group of the stream.
    pub(super) fn full_shard_problems(&self, group: &GroupKey) -> Vec<Problem> {
        let prefix = group.stream_prefix();
        let full_shards = self.full_shards.read();
        let mut problems = Vec::new();
        for (cause, finding) in full_shards.findings.get(prefix).into_iter().flatten() {
            let culprit = GroupKey::new(prefix, cause.group());
            let is_managed = culprit.is_ok_and(|culprit| self.catalog.registry.is_known_to_exist(&culprit));
            if cause.group() == group.consumer_group() || !is_managed {
                problems.push(full_shards_problem(
                    prefix,
                    finding.shards.keys().copied().collect(),
                    cause,
                    is_managed,
                ));
            }
        }
        problems
    }
}
