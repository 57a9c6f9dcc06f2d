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

use futures_util::{StreamExt, TryStreamExt, stream};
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
use crate::data::retention::pressure::{is_above_threshold, is_short};
use crate::monitoring::problems::memory::{FullCause, full_shards_problem};
use crate::stream::samples::MAX_CONCURRENT_READS;

/// This share of `maxmemory` always counts as free, so that a full node marks no stream that keeps up.
const MIN_FREE_PERCENT: u64 = 2;
/// Trimmable messages count as free up to this share of `maxmemory`. Trimming starts at 80%, so it has
/// fallen behind on a node that is this far above that.
const MAX_TRIMMABLE_PERCENT: u64 = 10;
/// A node that evicts keys has little free memory at any time. A stream may use this share of it instead.
const EVICTING_ROOM_PERCENT: u64 = 75;
/// A mark that no instance has renewed for this long is cleared without a measurement.
const MARK_LIFETIME: Duration = Duration::from_secs(30);
/// The time between two checks that look at every fence, and so find the marks that this instance has not
/// set. It is longer only if `lag.max-reads-per-second` requires that.
const ALL_FENCES_INTERVAL: Duration = Duration::from_secs(10);
/// Even an expensive check is repeated after this time, so that publishing resumes within 15 s.
const MAX_PAUSE: Duration = Duration::from_secs(8);
/// A check follows the trimming that frees memory, which leaves less to estimate. It waits only this long,
/// because trimming is slowest beside a backlog.
const MAX_WAIT_FOR_TRIM: Duration = Duration::from_secs(1);

/// Marks the full shards, and clears the other marks.
pub(crate) struct FullShardCheck {
    sampler: Arc<Sampler>,
    reading: watch::Receiver<MemoryReading>,
    trim_finished: Arc<Notify>,
    /// The shards that had a mark after the last check, by stream prefix.
    marked: BTreeMap<String, ShardSet>,
    /// By stream prefix, the number of fences that have been inspected for marks. The others are due.
    inspected: BTreeMap<String, u32>,
    /// When every fence is due again, even if no node is short of memory.
    all_fences_at: Instant,
    /// The time that the reads of the last pass take from `lag.max-reads-per-second`.
    pause: Duration,
}

impl FullShardCheck {
    pub(crate) fn new(
        sampler: Arc<Sampler>,
        reading: watch::Receiver<MemoryReading>,
        trim_finished: Arc<Notify>,
    ) -> Self {
        let all_fences_at = Instant::now();
        FullShardCheck {
            sampler,
            reading,
            trim_finished,
            marked: BTreeMap::new(),
            inspected: BTreeMap::new(),
            all_fences_at,
            pause: Duration::ZERO,
        }
    }

    /// Returns the streams, each with the shards that have a mark or whose fence is due.
    fn plan(&mut self) -> BTreeMap<String, KnownStream> {
        let mut streams = known_streams(&self.sampler.catalog.registry);
        let now = Instant::now();
        if now >= self.all_fences_at {
            let fence_count = streams.values().map(|stream| u64::from(stream.shard_count)).sum();
            self.all_fences_at = now + ALL_FENCES_INTERVAL.max(self.price(fence_count));
            self.inspected.clear();
        }
        for (prefix, stream) in &mut streams {
            let inspected = self.inspected.get(prefix).copied().unwrap_or(0);
            stream.maybe_marked.extend(inspected..stream.shard_count);
        }
        for (prefix, marked) in &self.marked {
            streams.entry(prefix.clone()).or_default().maybe_marked.extend(marked.iter());
        }
        streams
    }

    /// Returns the time that `reads` take from `lag.max-reads-per-second`.
    fn price(&self, reads: u64) -> Duration {
        Duration::from_secs(reads) / self.sampler.settings.max_reads_per_second.max(1)
    }
}

impl Job for FullShardCheck {
    const NAME: &'static str = "full_shard_check";

    async fn run_once(&mut self) {
        self.pause = Duration::ZERO;
        self.sampler.full_shards.write().forget_old_findings(Instant::now());
        let streams = self.plan();
        let Ok(messages) = self.sampler.storage.messages() else { return };
        let has_fences_to_inspect = streams.values().any(|stream| !stream.maybe_marked.is_empty());
        let is_needed = |nodes: &MemoryReading| has_fences_to_inspect || nodes.values().any(is_short);
        if !is_needed(&self.reading.borrow()) {
            return;
        }
        // The shared reading is from before the trimming. The health check reports a failure.
        let Ok(nodes) = messages.memory_by_node().await else { return };
        if !is_needed(&nodes) {
            return;
        }

        let measured = Measurement::take(&self.sampler, messages, &nodes, &streams).await;
        let measured = measured.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to measure the backlogs");
            Measurement::default()
        });
        let marking = Marking::new(&self.sampler, messages, &nodes, &measured);
        let updates: Vec<_> =
            streams.iter().map(|(prefix, stream)| marking.update_marks(prefix, stream)).collect();
        let marked: Vec<ShardSet> = stream::iter(updates).buffered(MAX_CONCURRENT_READS).collect().await;

        self.pause = self.price(measured.cost).min(MAX_PAUSE);
        self.inspected =
            streams.iter().map(|(prefix, stream)| (prefix.clone(), stream.shard_count)).collect();
        self.marked = streams.into_keys().zip(marked).filter(|(_, marked)| !marked.is_empty()).collect();
    }

    async fn wait(&self, _last_pass: Duration) {
        let earliest = Instant::now() + self.pause;
        let _ = tokio::time::timeout(MAX_WAIT_FOR_TRIM, self.trim_finished.notified()).await;
        tokio::time::sleep_until(earliest).await;
    }
}

/// A stream as the group actors of this instance have last loaded it.
#[derive(Default)]
struct KnownStream {
    groups: Vec<GroupKey>,
    /// The number of shards that producers route to.
    shard_count: u32,
    /// The shards whose marks this check clears, unless they are full.
    maybe_marked: ShardSet,
}

fn known_streams(registry: &Registry) -> BTreeMap<String, KnownStream> {
    let mut streams: BTreeMap<String, KnownStream> = BTreeMap::new();
    for group in registry.groups() {
        let Some(shard_count) = registry.stats(&group).and_then(|actor| actor.shard_count) else { continue };
        let stream = streams.entry(group.stream_prefix().to_owned()).or_default();
        stream.shard_count = stream.shard_count.max(shard_count);
        stream.groups.push(group);
    }
    streams
}

/// The memory that one group keeps in use.
#[derive(Clone, Default)]
struct GroupBytes {
    bytes: u64,
    group: String,
}

/// The backlogs and dead letters on the nodes that are short of memory.
#[derive(Default)]
struct Measurement {
    /// The backlog of the slowest group, by stream prefix and shard. Lacks what could not be measured.
    backlogs: BTreeMap<(String, u32), GroupBytes>,
    /// By stream prefix and node: the dead letters of all groups, and the group that has most.
    dead_letters: BTreeMap<String, BTreeMap<String, GroupBytes>>,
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
        let mut short_nodes = BTreeSet::new();
        for (node, memory) in nodes {
            if is_short(memory) && memory.usage != MemoryUsage::Hidden {
                short_nodes.insert(node.clone());
            }
        }
        if short_nodes.is_empty() {
            return Ok(measured);
        }
        let settings = sampler.storage.store.all_stream_settings().await?;
        // After a start, a stream's history must count as free before its actors have loaded it.
        let prefixes: BTreeSet<String> = streams.keys().chain(settings.keys()).cloned().collect();
        let prefixes = Vec::from_iter(prefixes);
        let sizes =
            messages.shard_sizes(&prefixes, &short_nodes, sampler.storage.settings.max_shard_count).await?;
        measured.cost += sizes.len() as u64;

        let mut samples = Vec::new();
        for size in &sizes {
            samples.push(async move { (size, sample_unless_empty(messages, size).await) });
        }
        let samples: Vec<_> = stream::iter(samples).buffer_unordered(MAX_CONCURRENT_READS).collect().await;
        for (size, sample) in samples {
            let Some(shard_bytes) = size.memory_bytes else { continue };
            let shard = (size.prefix.clone(), size.shard);
            // Without a sample, no other shard is to be blamed for this one's memory.
            let mut needed_bytes = 0;
            if let Some(sample) = sample {
                measured.cost += sample.cost;
                let routed = streams.get(&size.prefix).filter(|stream| size.shard < stream.shard_count);
                let needs = ShardNeeds::of(&sample, shard_bytes, routed.map_or(&[], |stream| &stream.groups));
                needed_bytes = needs.all_groups_bytes;
                measured.backlogs.insert(shard, needs.slowest_group);
            } else if size.length == 0 {
                needed_bytes = shard_bytes;
                measured.backlogs.insert(shard, GroupBytes::default());
            }
            if settings.get(&size.prefix).is_some_and(|settings| settings.is_default_retention)
                && let Some(node) = messages.node_of(&shard_key(&size.prefix, size.shard))
            {
                *measured.trimmable_bytes.entry(node).or_default() +=
                    shard_bytes.saturating_sub(needed_bytes);
            }
        }
        measured.add_dead_letters(messages, &short_nodes, streams).await?;
        Ok(measured)
    }

    async fn add_dead_letters(
        &mut self,
        messages: &dyn MessageStore,
        short_nodes: &BTreeSet<String>,
        streams: &BTreeMap<String, KnownStream>,
    ) -> Result<(), StoreError> {
        let mut reads = Vec::new();
        for group in streams.values().flat_map(|stream| &stream.groups) {
            let key = dead_letter_key(group);
            if let Some(node) = messages.node_of(&key).filter(|node| short_nodes.contains(node)) {
                reads.push(async move {
                    match messages.key_memory(&key).await {
                        Ok(bytes) => Ok((bytes, group, node)),
                        // A key that is denied must not keep the other streams from being measured.
                        Err(StoreError::Rejected(_)) => Ok((0, group, node)),
                        Err(error) => Err(error),
                    }
                });
            }
        }
        self.cost += reads.len() as u64;
        let mut sizes: Vec<_> =
            stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).try_collect().await?;
        // The largest comes last, so that its group is the one that is named.
        sizes.sort_unstable();
        for (bytes, group, node) in sizes {
            let on_node = self.dead_letters.entry(group.stream_prefix().to_owned()).or_default();
            let letters = on_node.entry(node).or_default();
            letters.bytes += bytes;
            group.consumer_group().clone_into(&mut letters.group);
        }
        Ok(())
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

/// The memory of a shard's unacknowledged messages.
struct ShardNeeds {
    slowest_group: GroupBytes,
    /// At most this much is needed by some group. Each can have other messages pending.
    all_groups_bytes: u64,
}

impl ShardNeeds {
    /// Divides up `shard_bytes`. A `required` group that is missing needs all of it.
    fn of(sample: &StreamSample, shard_bytes: u64, required: &[GroupKey]) -> Self {
        let missing = GroupSample { unread: sample.length, ..GroupSample::default() };
        let mut groups: BTreeMap<&str, &GroupSample> =
            required.iter().map(|group| (group.consumer_group(), &missing)).collect();
        groups.extend(sample.groups.iter().map(|(name, group)| (name.as_str(), group)));

        let bytes_of = |count: u64| {
            let share = count.min(sample.length) as f64 / sample.length.max(1) as f64;
            (shard_bytes as f64 * share) as u64
        };
        let mut slowest_group = GroupBytes::default();
        let mut most_unread = 0;
        let mut all_pending: u64 = 0;
        for (name, group) in groups {
            let unread = estimate_unread(sample, group);
            most_unread = most_unread.max(unread);
            all_pending = all_pending.saturating_add(group.pending);
            let bytes = bytes_of(unread.saturating_add(group.pending));
            if bytes > slowest_group.bytes {
                slowest_group = GroupBytes { bytes, group: name.to_owned() };
            }
        }
        ShardNeeds { slowest_group, all_groups_bytes: bytes_of(most_unread.saturating_add(all_pending)) }
    }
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
    // A sample of large messages has no times. After trimming, such a shard has little but its backlog.
    reported.or_else(by_time).unwrap_or(sample.length).max(group.unread)
}

/// Returns the bytes that one stream may hold on a node, or `None` unless the node is short of memory even
/// without its `trimmable_bytes`.
fn room_bytes(memory: &NodeMemory, trimmable_bytes: u64) -> Option<u64> {
    let MemoryUsage::Limited { used_bytes, max_bytes } = memory.usage else { return None };
    let trimmable_bytes = trimmable_bytes.min(max_bytes / 100 * MAX_TRIMMABLE_PERCENT);
    let used_bytes = used_bytes.saturating_sub(trimmable_bytes);
    if !is_above_threshold(used_bytes, max_bytes) {
        return None;
    }
    if memory.evicts_keys {
        return Some(max_bytes / 100 * EVICTING_ROOM_PERCENT);
    }
    Some(max_bytes.saturating_sub(used_bytes).max(max_bytes / 100 * MIN_FREE_PERCENT))
}

/// The result of a check for one shard.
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
struct Marking<'a> {
    sampler: &'a Sampler,
    messages: &'a dyn MessageStore,
    nodes: &'a MemoryReading,
    measured: &'a Measurement,
    /// The [`room_bytes`] of the nodes that have such a limit.
    rooms: BTreeMap<&'a str, u64>,
}

impl<'a> Marking<'a> {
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
        Marking { sampler, messages, nodes, measured, rooms }
    }

    /// Sets and clears the marks of one stream. Returns the shards that then have one.
    async fn update_marks(&self, prefix: &str, stream: &KnownStream) -> ShardSet {
        let mut full: BTreeMap<(FullCause, String), ShardSet> = BTreeMap::new();
        let mut with_room = ShardSet::new();
        let mut unmeasured = ShardSet::new();
        for (node, shards) in self.shards_by_node(prefix, stream) {
            let routed: ShardSet = shards.iter().filter(|shard| *shard < stream.shard_count).collect();
            with_room.extend(shards.minus(&routed).iter());
            for shard in routed.iter() {
                match self.judge(prefix, shard, &node, routed.len()) {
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
            let shards = shards.iter().filter(|shard| stream.maybe_marked.contains(*shard)).collect();
            let kept = self.messages.clear_full_marks(prefix, &shards, min_age).await;
            marked.extend(kept.inspect_err(log).unwrap_or_default().iter());
        }
        marked
    }

    /// Leaves out the nodes that have not replied, because waiting for them would delay the others.
    fn shards_by_node(&self, prefix: &str, stream: &KnownStream) -> BTreeMap<String, ShardSet> {
        let mut by_node: BTreeMap<String, ShardSet> = BTreeMap::new();
        for shard in (0..stream.shard_count).chain(stream.maybe_marked.iter()) {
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
        for (other_node, letters) in dead_letters.into_iter().flatten() {
            if self.rooms.get(other_node.as_str()).is_some_and(|room| letters.bytes > *room) {
                return Verdict::Full {
                    cause: FullCause::DeadLetters(letters.group.clone()),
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
    findings: BTreeMap<String, BTreeMap<FullCause, MarkedShards>>,
}

#[derive(Default)]
struct MarkedShards {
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
