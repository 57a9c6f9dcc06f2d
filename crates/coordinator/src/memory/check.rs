//! Measures the nodes that are short of memory, marks their full shards, and replaces the report.
//!
//! A mark is in the shard's fence, and `publish.lua` refuses new messages for a marked shard.
//!
//! Every instance runs the check on its own. A check relies on no earlier one, so it also clears the
//! marks that another instance has set, or that a failover or a restore has brought back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use rsc_actors::Registry;
use rsc_actors::runtime::Job;
use rsc_actors::storage::catalog::Catalog;
use rsc_protocol::keys::shard_key;
use rsc_protocol::problems::Problem;
use rsc_protocol::{GroupKey, ShardSet};
use rsc_store::{MessageStore, NodeMemory, StoreError};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::decision::{Decision, bytes_if_parked, decide};
use super::measurement::{Footprints, KnownStream, LagSamples, Measurement, Survey};
use super::poll::MemoryPoll;
use super::thresholds::{Level, is_short, is_still_filling};
use super::{Memory, Reading};
use crate::stream::samples::MAX_CONCURRENT_READS;

/// A mark that no instance has renewed for this long is cleared without a measurement.
const MARK_LIFETIME: Duration = Duration::from_secs(30);
/// The time between two checks that look at every fence, and so find the marks that this instance has not
/// set. It is longer only if `lag.max-reads-per-second` requires that.
const ALL_FENCES_INTERVAL: Duration = Duration::from_secs(10);
/// Even an expensive measurement is repeated after this time, so that publishing resumes within 15 s.
const MAX_PAUSE: Duration = Duration::from_secs(8);
/// The memory is read after each pass of the trimming, and this often while a pass is slow.
const MAX_READING_INTERVAL: Duration = Duration::from_secs(1);
/// A new mark waits this long for the trimming at most. With [`MAX_PAUSE`], that is less than 15 s.
const MAX_WAIT_FOR_TRIM: Duration = Duration::from_secs(5);

/// Tells why a group is behind, which only the group's metadata and lag sample show.
pub(crate) trait GroupDiagnosis: Send + Sync {
    /// Returns a group's problems, as the API lists them.
    fn problems<'a>(&'a self, group: &'a GroupKey) -> BoxFuture<'a, Vec<Problem>>;
}

/// Costs no read while the nodes have enough memory and no fence is due.
pub(crate) struct MemoryCheck {
    memory: Arc<Memory>,
    catalog: Arc<Catalog>,
    lag: Arc<dyn LagSamples>,
    diagnosis: Arc<dyn GroupDiagnosis>,
    polled: watch::Receiver<Reading>,
    trimmed_as_of: watch::Receiver<Option<Instant>>,
    trim_wanted: Arc<Notify>,
    /// The shards that the last check has found full, even if it could not mark them, by stream prefix.
    full: BTreeMap<String, ShardSet>,
    /// The shards that had a mark after the last check, by stream prefix.
    marked: BTreeMap<String, ShardSet>,
    /// By stream prefix, the number of fences that have been inspected for marks. The others are due.
    inspected: BTreeMap<String, u32>,
    /// When every fence is due again, even if no node is short of memory.
    all_fences_at: Instant,
    /// When `lag.max-reads-per-second` has recovered from the last measurement.
    paused_until: Instant,
}

impl MemoryCheck {
    pub(crate) fn new(
        memory: Arc<Memory>,
        poll: &MemoryPoll,
        lag: Arc<dyn LagSamples>,
        diagnosis: Arc<dyn GroupDiagnosis>,
    ) -> Self {
        MemoryCheck {
            memory,
            catalog: Arc::clone(&poll.data.catalog),
            lag,
            polled: poll.reading.subscribe(),
            diagnosis,
            trimmed_as_of: poll.trimmed_as_of.subscribe(),
            trim_wanted: Arc::clone(&poll.trim_wanted),
            full: BTreeMap::new(),
            marked: BTreeMap::new(),
            inspected: BTreeMap::new(),
            all_fences_at: Instant::now(),
            paused_until: Instant::now(),
        }
    }

    /// Returns the shards that have a mark or have not been inspected lately, by stream prefix.
    fn due_fences(&mut self, streams: &BTreeMap<String, KnownStream>) -> BTreeMap<String, ShardSet> {
        let now = Instant::now();
        if now >= self.all_fences_at {
            let fence_count = streams.values().map(|stream| u64::from(stream.shard_count)).sum();
            self.all_fences_at = now + ALL_FENCES_INTERVAL.max(self.price(fence_count));
            self.inspected.clear();
        }
        let mut due = self.marked.clone();
        for (prefix, stream) in streams {
            let inspected = self.inspected.get(prefix).copied().unwrap_or(0);
            due.entry(prefix.clone()).or_default().extend(inspected..stream.shard_count);
        }
        due
    }

    /// Returns the nodes that could get a mark or a warning, and so have to be measured.
    fn due_nodes(&self, nodes: &Reading) -> BTreeSet<String> {
        let unread = self.lag.total_unread();
        let is_due =
            |memory| Level::of(memory) >= Level::Warn || bytes_if_parked(memory, unread, 0).is_some();
        nodes.iter().filter(|(_, memory)| is_due(memory)).map(|(node, _)| node.clone()).collect()
    }

    /// Returns whether the check has to wait. A node that has reached a higher level ends the pause.
    fn is_paused(&self, nodes: &Reading) -> bool {
        let report = self.memory.report();
        let has_risen = |(node, memory): (&String, &NodeMemory)| {
            Level::of(memory) > report.nodes.get(node).map_or(Level::Normal, Level::of)
        };
        Instant::now() < self.paused_until && !nodes.iter().any(has_risen)
    }

    /// Returns the time that `reads` take from `lag.max-reads-per-second`.
    fn price(&self, reads: u64) -> Duration {
        Duration::from_secs(reads) / self.catalog.storage.settings.lag.max_reads_per_second.max(1)
    }

    /// Returns the reading by which shards are marked. If `first` calls for a new mark, the nodes are trimmed,
    /// and the `measured_nodes` are read again. Trimming changes no backlog, so `measured` stays valid.
    ///
    /// Trimming is slowest beside a backlog, so the mark does not wait for it while a node goes on filling.
    async fn reading_after_trimming(
        &mut self,
        messages: &dyn MessageStore,
        first: Reading,
        measured_nodes: &BTreeSet<String>,
        measured: &Measurement,
    ) -> Reading {
        if !self.needs_new_mark(&first, measured) {
            return first;
        }
        let asked_at = Instant::now();
        self.trim_wanted.notify_one();
        let mut nodes = first.clone();
        loop {
            let trim = self.trimmed_as_of.wait_for(|as_of| *as_of >= Some(asked_at));
            let is_trimmed = tokio::time::timeout(MAX_READING_INTERVAL, trim).await.is_ok();
            let Ok(latest) = messages.memory_by_node().await else { return nodes };
            let is_filling = latest.iter().any(|(node, memory)| {
                first.get(node).is_some_and(|earlier| is_still_filling(memory, earlier))
            });
            nodes.extend(latest.into_iter().filter(|(node, _)| measured_nodes.contains(node)));
            let is_late = asked_at.elapsed() >= MAX_WAIT_FOR_TRIM;
            if is_trimmed || is_filling || is_late || !self.needs_new_mark(&nodes, measured) {
                return nodes;
            }
        }
    }

    fn needs_new_mark(&self, nodes: &Reading, measured: &Measurement) -> bool {
        let was_full = |prefix: &str, shard| self.full.get(prefix).is_some_and(|full| full.contains(shard));
        let full = full_shards(nodes, measured);
        full.iter().any(|(prefix, shards)| shards.iter().any(|shard| !was_full(prefix, shard)))
    }

    async fn report(&self, nodes: Reading, measured: &Measurement, decisions: &BTreeMap<String, Decision>) {
        let before = self.memory.report();
        let mut report = before.next(&self.catalog.registry, nodes, measured, decisions);
        let mut diagnoses = Vec::new();
        for group in report.groups_to_catch_up() {
            diagnoses.push(async move { (self.diagnosis.problems(&group).await, group) });
        }
        let mut diagnoses = stream::iter(diagnoses).buffer_unordered(MAX_CONCURRENT_READS);
        // A group whose metadata is on a node that does not reply must not delay the next check.
        let advise = async {
            while let Some((problems, group)) = diagnoses.next().await {
                report.advise(&group, &problems);
            }
        };
        let _ = tokio::time::timeout(MAX_READING_INTERVAL, advise).await;
        report.log_changes(&before);
        *self.memory.report.write() = Arc::new(report);
    }
}

impl Job for MemoryCheck {
    const NAME: &'static str = "memory_check";

    async fn run_once(&mut self) {
        let storage = Arc::clone(&self.catalog.storage);
        let Ok(messages) = storage.messages() else { return };
        self.trimmed_as_of.mark_unchanged();
        let streams = known_streams(&self.catalog.registry);
        let due_fences = self.due_fences(&streams);
        let polled = self.polled.borrow().clone();
        // The last check can be newer than the poll.
        let is_any_short = polled.values().chain(self.memory.report().nodes.values()).any(is_short);
        let has_enough_memory = !is_any_short && self.due_nodes(&polled).is_empty();
        if has_enough_memory && due_fences.values().all(ShardSet::is_empty) {
            return self.report(polled, &Measurement::default(), &BTreeMap::new()).await;
        }
        // The poll is from before the trimming, which can also delay the next one.
        let Ok(nodes) = messages.memory_by_node().await else {
            // The health check reports the failure.
            return self.report(Reading::new(), &Measurement::default(), &BTreeMap::new()).await;
        };
        if self.is_paused(&nodes) {
            return;
        }

        let survey = Survey { catalog: &self.catalog, messages, lag: &*self.lag, streams: &streams };
        let due_nodes = self.due_nodes(&nodes);
        let measured = survey.measure(&nodes, &due_nodes).await;
        let nodes = self.reading_after_trimming(messages, nodes, &due_nodes, &measured).await;
        self.full = full_shards(&nodes, &measured);
        let mut updates = Vec::new();
        for (prefix, due) in &due_fences {
            let mut decision = decide(&nodes, measured.streams.get(prefix).unwrap_or(&Footprints::new()));
            let nodes = &nodes;
            updates.push(async move {
                let marked = update_marks(messages, nodes, prefix, due, &decision).await;
                // A shard that does not exist gets no mark, and refuses nothing.
                decision.full.retain(|shard, _| marked.contains(*shard));
                ((prefix.clone(), decision), (prefix.clone(), marked))
            });
        }
        let decisions: BTreeMap<String, Decision>;
        (decisions, self.marked) = stream::iter(updates).buffer_unordered(MAX_CONCURRENT_READS).unzip().await;

        self.marked.retain(|_, marked| !marked.is_empty());
        self.inspected = streams.into_iter().map(|(prefix, stream)| (prefix, stream.shard_count)).collect();
        self.paused_until = Instant::now() + self.price(measured.cost).min(MAX_PAUSE);
        self.report(nodes, &measured, &decisions).await;
    }

    async fn wait(&self, _last_pass: Duration) {
        let mut trimmed_as_of = self.trimmed_as_of.clone();
        let _ = tokio::time::timeout(MAX_READING_INTERVAL, trimmed_as_of.changed()).await;
    }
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

/// Returns the full shards, by stream prefix.
fn full_shards(nodes: &Reading, measured: &Measurement) -> BTreeMap<String, ShardSet> {
    let full = |footprints| decide(nodes, footprints).full.into_keys().collect();
    measured.streams.iter().map(|(prefix, footprints)| (prefix.clone(), full(footprints))).collect()
}

/// Marks a stream's full shards, and clears the other marks among `due`. Returns the shards with a mark.
async fn update_marks(
    messages: &dyn MessageStore,
    nodes: &Reading,
    prefix: &str,
    due: &ShardSet,
    decision: &Decision,
) -> ShardSet {
    let log = |error: &StoreError| tracing::debug!(stream = prefix, %error, "failed to update full shards");
    let full: ShardSet = decision.full.keys().copied().collect();
    let mut marked = messages.mark_full(prefix, &full).await.inspect_err(log).unwrap_or_default();

    // Waiting for a node that has not replied would delay the others.
    let has_replied = |shard: &u32| {
        messages.node_of(&shard_key(prefix, *shard)).is_some_and(|node| nodes.contains_key(&node))
    };
    let others: ShardSet = due.minus(&full).iter().filter(has_replied).collect();
    let with_room = others.minus(&decision.unmeasured);
    let unmeasured = others.minus(&with_room);
    for (shards, min_age) in [(with_room, Duration::ZERO), (unmeasured, MARK_LIFETIME)] {
        let kept = messages.clear_full_marks(prefix, &shards, min_age).await;
        marked.extend(kept.inspect_err(log).unwrap_or_default().iter());
    }
    marked
}
