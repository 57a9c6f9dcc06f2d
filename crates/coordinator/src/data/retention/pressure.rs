//! Shortens default retention on the Redis nodes that are short of memory.
//!
//! This runs beside the retention pass, which visits the streams in turn and can take minutes.
//!
//! One instance trims as far as the caller's [`TrimRule`] says. Every rule of retention applies except
//! the window, and a window that an operator has set is never shortened.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rsc_actors::error::Result;
use rsc_actors::storage::index_cache::Index;
use rsc_group_core::ShardSet;
use rsc_protocol::keys::shard_key;
use rsc_store::{MemoryUsage, MessageStore, NodeMemory, ShardSize};

use super::pressure_plan::{Candidate, oldest_counts};
use super::pressure_watch::{Snapshot, Subject};
use super::trim_pass;
use super::trim_pass::Trimmed;
use crate::data::DataOperations;
use crate::data::stream::{MAX_IN_FLIGHT, failed};
use crate::data::worker::report;

/// A full node that hides its figures loses one in this many bytes of its candidates.
const HIDDEN_DIVISOR: u64 = 4;
/// Only this many of a node's largest shards take part, so that many small ones cannot delay them.
const MAX_CANDIDATES: usize = 512;
/// The name of the mutex that lets one instance free memory at a time. No URL can address a stream
/// of this name.
const MUTEX_NAME: &str = ".";

/// When a node gives up messages, and how many.
#[derive(Clone, Copy)]
pub(crate) struct TrimRule {
    pub(crate) is_short: fn(&NodeMemory) -> bool,
    /// The share of `maxmemory` that a node uses afterwards.
    pub(crate) target_percent: u64,
}

/// The result of an attempt to free memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TrimOutcome {
    NothingToTrim,
    /// Messages were trimmed, or the search for them goes on.
    Trimmed,
    Failed,
}

/// Frees memory, and remembers an attempt that found nothing, so that it is repeated only after a change.
#[derive(Default)]
pub(crate) struct Pressure {
    /// Whether the last attempt on a node that is short of memory found nothing.
    found_nothing: bool,
    /// The state of Redis before that attempt. It is read only for the second such attempt in a row.
    before_attempt: Option<Snapshot>,
}

impl Pressure {
    /// Trims acknowledged messages on those of `nodes` that are short of memory.
    pub(crate) async fn trim(
        &mut self,
        data: &DataOperations,
        nodes: &BTreeMap<String, NodeMemory>,
        rule: TrimRule,
    ) -> TrimOutcome {
        if !nodes.values().any(rule.is_short) {
            *self = Pressure::default();
            return TrimOutcome::NothingToTrim;
        }
        let outcome = self.try_trim(data, nodes, rule).await.unwrap_or_else(|error| {
            report("*", "trim", Err(error));
            TrimOutcome::Failed
        });
        self.found_nothing = outcome == TrimOutcome::NothingToTrim;
        if !self.found_nothing {
            self.before_attempt = None;
        }
        outcome
    }

    async fn try_trim(
        &mut self,
        data: &DataOperations,
        nodes: &BTreeMap<String, NodeMemory>,
        rule: TrimRule,
    ) -> Result<TrimOutcome> {
        let messages = data.storage.messages()?;
        let failed = failed("measure shards", "*");
        let mut settings = data.storage.store.all_stream_settings().await.map_err(&failed)?;
        settings.retain(|_, settings| settings.is_default_retention);
        let short_nodes =
            nodes.iter().filter(|(_, memory)| (rule.is_short)(memory)).map(|(node, _)| node.clone());
        let subject = Subject { nodes: short_nodes.collect(), prefixes: settings.into_keys().collect() };
        if let Some(snapshot) = &self.before_attempt
            && snapshot.is_current(messages, &subject).await
        {
            return Ok(TrimOutcome::NothingToTrim);
        }

        let by_node = shards_on_short_nodes(data, nodes, &subject).await?;
        if self.found_nothing {
            let mut shards: BTreeMap<String, ShardSet> = BTreeMap::new();
            for size in by_node.values().flatten() {
                shards.entry(size.prefix.clone()).or_default().insert(size.shard);
            }
            self.before_attempt = Some(Snapshot::take(messages, subject, shards).await.map_err(&failed)?);
        }
        let mut candidates = BTreeMap::new();
        for (node, sizes) in by_node {
            candidates.insert(node, find_candidates(data, messages, sizes).await);
        }
        if candidates.values().all(Vec::is_empty) {
            return Ok(TrimOutcome::NothingToTrim);
        }
        let Some(_guard) = data.runtime.shutdown.try_guard() else { return Ok(TrimOutcome::NothingToTrim) };
        data.locks.locked(MUTEX_NAME, |_| free_nodes(data, candidates, rule)).await
    }
}

/// Returns the shards of the `subject`'s streams on each node that is short of memory.
async fn shards_on_short_nodes(
    data: &DataOperations,
    nodes: &BTreeMap<String, NodeMemory>,
    subject: &Subject,
) -> Result<BTreeMap<String, Vec<ShardSize>>> {
    let messages = data.storage.messages()?;
    let failed = failed("measure shards", "*");
    let reachable: BTreeSet<String> = nodes.keys().cloned().collect();
    let sizes =
        messages.shard_sizes(&subject.prefixes, &reachable, data.storage.settings.max_shard_count).await;
    let mut by_node: BTreeMap<String, Vec<ShardSize>> = BTreeMap::new();
    for size in sizes.map_err(&failed)? {
        if let Some(node) = messages.node_of(&shard_key(&size.prefix, size.shard))
            && subject.nodes.contains(&node)
        {
            by_node.entry(node).or_default().push(size);
        }
    }
    Ok(by_node)
}

/// Returns the largest shards that may have acknowledged messages.
async fn find_candidates(
    data: &DataOperations,
    messages: &dyn MessageStore,
    mut sizes: Vec<ShardSize>,
) -> Vec<Candidate> {
    sizes.retain(|size| size.length > 0);
    sizes.sort_by_key(|size| Reverse((size.memory_bytes, size.length)));
    let inspections = sizes.into_iter().map(|size| async move {
        let key = shard_key(&size.prefix, size.shard);
        let range = messages.acknowledged_range(&key).await;
        let range = range.inspect_err(|error| tracing::debug!(key, %error, "failed to inspect a shard"));
        let mut range = range.ok()??;
        // An old pending message must not make the acknowledged ones behind it look old.
        if let Some(swept) = data.trim_progress.swept_until(&size.prefix, size.shard) {
            range.first_ms = range.first_ms.max(swept.milliseconds.min(range.last_ms));
        }
        Some(Candidate::new(size, range))
    });
    let found = stream::iter(inspections).buffered(MAX_IN_FLIGHT).filter_map(std::future::ready);
    found.take(MAX_CANDIDATES).collect().await
}

async fn free_nodes(
    data: &DataOperations,
    by_node: BTreeMap<String, Vec<Candidate>>,
    rule: TrimRule,
) -> Result<TrimOutcome> {
    let failed = failed("free memory", "*");
    // Another instance may have freed the memory while this one waited for the mutex.
    let nodes = data.storage.messages()?.memory_by_node().await.map_err(&failed)?;
    let index = data.catalog.index.read(Duration::ZERO).await.map_err(&failed)?;
    let mut outcome = TrimOutcome::NothingToTrim;
    for (node, candidates) in by_node {
        let needed_bytes =
            match nodes.get(&node).filter(|memory| (rule.is_short)(memory)).map(|memory| memory.usage) {
                None => continue,
                Some(MemoryUsage::Limited { used_bytes, max_bytes }) => {
                    used_bytes.saturating_sub(max_bytes / 100 * rule.target_percent)
                }
                Some(_) => candidates.iter().map(Candidate::bytes).sum::<u64>().div_ceil(HIDDEN_DIVISOR),
            };
        tracing::debug!(node, needed_bytes, "trimming acknowledged messages to free memory");
        if free(data, &index, candidates, needed_bytes).await == TrimOutcome::Trimmed {
            outcome = TrimOutcome::Trimmed;
        }
    }
    Ok(outcome)
}

/// Trims the oldest messages of `candidates` until about `needed_bytes` are free, or none is left.
async fn free(
    data: &DataOperations,
    index: &Index,
    mut candidates: Vec<Candidate>,
    mut needed_bytes: u64,
) -> TrimOutcome {
    let mut outcome = TrimOutcome::NothingToTrim;
    // Each round frees enough or drops a candidate.
    while needed_bytes > 0 && !candidates.is_empty() {
        let planned: Vec<(Candidate, u64)> = {
            let counts = oldest_counts(&candidates, needed_bytes);
            std::mem::take(&mut candidates).into_iter().zip(counts).collect()
        };
        let trimmed = trim_planned(data, index, &planned).await;
        let has_nothing_left =
            |stream: &Trimmed| stream.is_complete && stream.counts.values().all(|count| *count == 0);
        if !trimmed.values().all(has_nothing_left) {
            outcome = TrimOutcome::Trimmed;
        }
        for (mut candidate, planned_count) in planned {
            let by_shard = trimmed.get(&candidate.prefix).map(|stream| &stream.counts);
            let count = by_shard.and_then(|by_shard| by_shard.get(&candidate.shard)).copied().unwrap_or(0);
            needed_bytes = needed_bytes.saturating_sub(candidate.bytes_of(count));
            candidate.remove(count);
            // A shard that gave less than planned has no more to give.
            if count >= planned_count && candidate.bytes() > 0 {
                candidates.push(candidate);
            }
        }
    }
    outcome
}

/// Trims the planned number of messages from each shard. Returns the results by stream.
async fn trim_planned(
    data: &DataOperations,
    index: &Index,
    planned: &[(Candidate, u64)],
) -> BTreeMap<String, Trimmed> {
    let mut streams: BTreeMap<String, BTreeMap<u32, u64>> = BTreeMap::new();
    for (candidate, count) in planned.iter().filter(|(_, count)| *count > 0) {
        streams.entry(candidate.prefix.clone()).or_default().insert(candidate.shard, *count);
    }
    let mut streams = Vec::from_iter(streams);
    streams.sort_by_key(|(_, counts)| Reverse(counts.values().sum::<u64>()));
    let trims = streams.into_iter().map(|(prefix, counts)| async move {
        let groups = index.candidates_of(&prefix);
        match trim_pass::trim_oldest(data, &prefix, &groups, counts).await {
            Ok(trimmed) => (prefix, trimmed),
            Err(error) => {
                report(&prefix, "trim", Err(error));
                (prefix, Trimmed::default())
            }
        }
    });
    stream::iter(trims).buffer_unordered(MAX_IN_FLIGHT).collect().await
}
