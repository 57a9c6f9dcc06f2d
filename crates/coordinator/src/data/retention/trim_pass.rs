//! One pass of retention over the shards of a stream (protocol: "Retention").
//!
//! A pass runs in [stages](super::trim_stages). In each, it trims the start of every shard, and then
//! [sweeps](super::sweep) the shards in which a pending message has stopped that.
//!
//! A pending message from before a resize outlives its stage, and its key may continue in any shard. Under
//! a window, the later stages then only sweep, which lets them keep that key's newer messages. Sweeps list
//! no unread messages, so their keys are unknown, and a stage that leaves one ends the pass.
//!
//! A pass reads the group index only once. A creation therefore adds its groups to the stream's
//! settings before it writes them, and each batch of shards reads that list under the stream mutex.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_actors::error::Result;
use rsc_group_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::streams::RetentionHoldReason;
use rsc_store::{MutexToken, StreamSettings, Trim, TrimHolder, TrimScope};
use tokio::time::Instant;

use super::idle_streams::VisitedShards;
use super::settings::summarize_holders;
use super::sweep::{KeyProtection, Sweeps};
use super::trim_shard::{ShardTrim, scope, trim_shards, trimmed_shards};
use super::trim_stages::{self, Stage};
use crate::data::DataOperations;
use crate::data::stream::{Stream, failed};
use crate::metrics;
use crate::stream::samples::unix_millis;
use crate::stream::stream_lock;

/// Shards trimmed per acquisition of the stream mutex.
const SHARDS_PER_BATCH: usize = 256;
/// Limits how long one stream delays the others. The next pass continues the work.
const MAX_BATCHES: usize = 200;
/// How long a batch goes on with further stages, or further pages of its sweeps.
const BATCH_TIME: Duration = Duration::from_millis(150);
/// The pending messages that a pass lists again, shared among the shards by their numbers.
const RELISTED_PER_PASS: u64 = 10_000;
/// Lets a waiting admin operation take the stream mutex.
const BATCH_PAUSE: Duration = Duration::from_millis(50);

/// The state that this instance keeps between passes, by stream prefix. Losing it only repeats work.
#[derive(Default)]
pub(crate) struct TrimProgress(Mutex<HashMap<String, StreamProgress>>);

#[derive(Default)]
struct StreamProgress {
    /// By shard.
    sweeps: BTreeMap<u32, Sweeps>,
    /// No message is left from before the resize to this epoch.
    cleared_epoch: u64,
}

impl TrimProgress {
    /// Forgets the streams for which `has_retention` returns false.
    pub(crate) fn retain(&self, has_retention: impl Fn(&str) -> bool) {
        self.0.lock().retain(|prefix, _| has_retention(prefix));
    }

    fn is_searching(&self, prefix: &str, shards: &ShardSet) -> bool {
        let streams = self.0.lock();
        let mut sweeps = streams.get(prefix).into_iter().flat_map(|stream| &stream.sweeps);
        sweeps.any(|(shard, sweeps)| shards.contains(*shard) && sweeps.is_searching())
    }

    /// Returns the message of a shard up to which a sweep has left only pending ones.
    pub(super) fn swept_until(&self, prefix: &str, shard: u32) -> Option<EntryId> {
        self.0.lock().get(prefix)?.sweeps.get(&shard).map(Sweeps::swept_until)
    }
}

/// The result of applying a stream's window.
pub(crate) enum Visit {
    /// `reads` counts the stream's shards and groups.
    Finished { reads: usize, visited: VisitedShards },
    /// More messages are outside the window than one visit removes.
    Unfinished,
}

/// Applies a stream's window.
///
/// `index` holds the stream's entries in the group index at the start of the pass.
pub(crate) async fn trim(data: &DataOperations, prefix: &str, index: &[Vec<GroupKey>]) -> Result<Visit> {
    let mut pass = TrimPass::new(data, prefix, Goal::Window);
    pass.run(index).await?;
    if pass.batches == MAX_BATCHES {
        return Ok(Visit::Unfinished);
    }
    let reads = pass.visited.len() + index.len();
    Ok(Visit::Finished { reads, visited: VisitedShards { epoch: pass.epoch, shards: pass.visited } })
}

/// The result of [`trim_oldest`].
#[derive(Default)]
pub(super) struct Trimmed {
    /// The messages removed from each shard. A resize can make them more than were asked for.
    pub(super) counts: BTreeMap<u32, u64>,
    /// Whether the pass has left no search unfinished, so that the same pass would find nothing new.
    pub(super) is_complete: bool,
}

/// Trims `counts` acknowledged messages by shard, whatever their age, if the stream has default
/// retention.
pub(super) async fn trim_oldest(
    data: &DataOperations,
    prefix: &str,
    index: &[Vec<GroupKey>],
    counts: BTreeMap<u32, u64>,
) -> Result<Trimmed> {
    let mut pass = TrimPass::new(data, prefix, Goal::Oldest(counts));
    pass.run(index).await?;
    let is_complete = pass.stages.is_empty() && !data.trim_progress.is_searching(prefix, &pass.visited);
    Ok(Trimmed { counts: pass.trimmed, is_complete })
}

/// The acknowledged messages that a pass removes from a stream.
enum Goal {
    /// Those outside the window, but none whose key has an older one that stays.
    Window,
    /// This many of the oldest, by shard. Memory is short, so a key that is pending in a shard keeps
    /// only its newest message there.
    Oldest(BTreeMap<u32, u64>),
}

struct TrimPass<'p> {
    data: &'p DataOperations,
    prefix: &'p str,
    goal: Goal,
    /// The current stage and the later ones. The first batch plans them.
    stages: VecDeque<Stage>,
    current: StageProgress,
    protection: KeyProtection,
    /// The number of messages removed so far, by shard.
    trimmed: BTreeMap<u32, u64>,
    visited: ShardSet,
    /// The newest layout of the stream when the pass began.
    epoch: u64,
    batches: usize,
    holders: BTreeMap<u32, TrimHolder>,
    /// The stream as the last batch has read it.
    stream: Option<Stream>,
}

/// How far the current stage has trimmed each shard.
#[derive(Default)]
struct StageProgress {
    /// The number of script calls so far that had more to remove.
    calls: BTreeMap<u32, usize>,
    finished: ShardSet,
    /// Whether a group needs one of the stage's messages.
    is_blocked: bool,
    /// Whether a group has yet to read one of them.
    has_unread: bool,
    /// The shards that were swept, each with the group that has most of its pending entries, if any.
    swept: BTreeMap<u32, Option<String>>,
}

impl StageProgress {
    fn record(&mut self, shard: u32, more: bool) {
        if more {
            *self.calls.entry(shard).or_default() += 1;
        } else {
            self.finished.insert(shard);
        }
    }
}

impl<'p> TrimPass<'p> {
    fn new(data: &'p DataOperations, prefix: &'p str, goal: Goal) -> Self {
        TrimPass {
            data,
            prefix,
            protection: KeyProtection {
                is_memory_short: matches!(goal, Goal::Oldest(_)),
                ..KeyProtection::default()
            },
            goal,
            stages: VecDeque::new(),
            current: StageProgress::default(),
            trimmed: BTreeMap::new(),
            visited: ShardSet::new(),
            epoch: 0,
            batches: 0,
            holders: BTreeMap::new(),
            stream: None,
        }
    }

    /// Trims the shards, releasing the stream mutex between batches.
    async fn run(&mut self, index: &[Vec<GroupKey>]) -> Result<()> {
        let data = self.data;
        while self.batches < MAX_BATCHES {
            let Some(_guard) = data.runtime.shutdown.try_guard() else { break };
            data.locks.locked(self.prefix, |token| self.run_locked(index, token)).await?;
            if self.stages.is_empty() {
                break;
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
        Ok(())
    }

    async fn run_locked(&mut self, index: &[Vec<GroupKey>], token: MutexToken) -> Result<()> {
        let stream = Stream::reload(&self.data.catalog, self.prefix, index, self.stream.take()).await?;
        // The stream mutex keeps this instance's other passes out until the progress is back.
        let streams = &self.data.trim_progress.0;
        let mut progress = streams.lock().remove(self.prefix).unwrap_or_default();
        let result = self.run_batch(&stream, &token, &mut progress).await;
        streams.lock().insert(self.prefix.to_owned(), progress);
        result?;
        self.batches += 1;
        if matches!(self.goal, Goal::Window) && (self.stages.is_empty() || self.batches == MAX_BATCHES) {
            self.data.held.record(self.prefix, summarize_holders(&stream, self.holders.clone()));
        }
        self.stream = Some(stream);
        Ok(())
    }

    async fn run_batch(
        &mut self,
        stream: &Stream,
        token: &MutexToken,
        progress: &mut StreamProgress,
    ) -> Result<()> {
        let Some(window_ms) = self.window_ms(&stream.settings) else {
            self.stages.clear();
            return Ok(());
        };
        let shards = trimmed_shards(stream);
        if self.batches == 0 {
            self.epoch = stream.readable_groups().map(|group| group.ordering.layout.epoch).max().unwrap_or(0);
            let cleared_epoch = progress.cleared_epoch;
            self.stages =
                trim_stages::plan(&self.data.storage, self.prefix, stream, &shards, window_ms, cleared_epoch)
                    .await?;
        }
        let end = Instant::now() + BATCH_TIME;
        while let Some(stage) = &self.stages.front().cloned() {
            let calls = self.next_calls(stream, token, &shards, stage, window_ms).await?;
            self.trim_and_sweep(stream, calls, stage, &mut progress.sweeps).await?;
            if !self.unfinished(&shards, stage).is_empty() {
                break;
            }
            let is_cleared = !self.current.is_blocked && self.protection.older_keys.is_empty();
            if let Some(epoch) = stage.covered_epoch.filter(|_| is_cleared) {
                progress.cleared_epoch = epoch;
            }
            self.stages.pop_front();
            if matches!(self.goal, Goal::Window) {
                self.protect_remaining_keys(stage, &progress.sweeps, window_ms).await?;
            }
            self.current = StageProgress::default();
            if shards.iter().all(|shard| self.remaining(shard) == 0) {
                self.stages.clear();
            }
            if Instant::now() >= end {
                break;
            }
        }
        Ok(())
    }

    /// Has the later stages protect the keys of the pending messages that `stage` has left. Ends the pass
    /// instead if some of those keys are unknown.
    async fn protect_remaining_keys(
        &mut self,
        stage: &Stage,
        sweeps: &BTreeMap<u32, Sweeps>,
        window_ms: u64,
    ) -> Result<()> {
        let mut stops = Vec::new();
        for (shard, most_pending_group) in std::mem::take(&mut self.current.swept) {
            let Some(of_shard) = sweeps.get(&shard) else { continue };
            let before_ms = stage.before_ms(shard).unwrap_or(u64::MAX);
            if let Some(oldest_id) = of_shard.key_limit_reached_at().filter(|id| id.milliseconds < before_ms)
            {
                stops.push((shard, most_pending_group, oldest_id));
            } else if !self.stages.is_empty() {
                self.protection.older_keys.extend(of_shard.kept_keys_before(before_ms));
            }
        }
        if self.current.has_unread {
            self.stages.clear();
        }
        if stops.is_empty() {
            return Ok(());
        }
        self.stages.clear();
        let now_ms = unix_millis(self.data.storage.redis_time(self.prefix).await?);
        for (shard, most_pending_group, oldest_id) in stops {
            let Some(consumer_group) = most_pending_group else { continue };
            let overdue_ms = now_ms.saturating_sub(window_ms).saturating_sub(oldest_id.milliseconds);
            let reason = RetentionHoldReason::TooManyKeys;
            self.holders.insert(shard, TrimHolder { consumer_group, reason, oldest_id, overdue_ms });
        }
        Ok(())
    }

    /// Returns the window of this pass, or `None` if the stream's setting has ended the pass.
    fn window_ms(&self, settings: &StreamSettings) -> Option<u64> {
        match self.goal {
            Goal::Window => settings.retention_window_ms,
            // An operator may have set a window since the counts were planned.
            Goal::Oldest(_) => settings.is_default_retention.then_some(0),
        }
    }

    /// Returns how many more messages the goal asks of a shard.
    fn remaining(&self, shard: u32) -> u64 {
        let Goal::Oldest(counts) = &self.goal else { return u64::MAX };
        let trimmed = self.trimmed.get(&shard).copied().unwrap_or(0);
        counts.get(&shard).map_or(0, |count| count.saturating_sub(trimmed))
    }

    /// Returns how many more messages `stage` may remove from a shard.
    fn limit(&self, shard: u32, stage: &Stage) -> u64 {
        if stage.ends_resize { u64::MAX } else { self.remaining(shard) }
    }

    /// Returns the shards that need another call.
    ///
    /// Shards with the fewest calls go first, so that one long shard cannot starve the others.
    fn unfinished(&self, shards: &ShardSet, stage: &Stage) -> Vec<u32> {
        let mut unfinished: Vec<u32> = shards.minus(&self.current.finished).iter().collect();
        unfinished.retain(|shard| self.limit(*shard, stage) > 0);
        unfinished.sort_by_key(|shard| self.current.calls.get(shard).copied().unwrap_or(0));
        unfinished
    }

    /// Returns whether the start of a shard may have messages that must stay although no group needs them.
    fn only_sweeps(&self) -> bool {
        !self.protection.older_keys.is_empty()
    }

    async fn next_calls(
        &self,
        stream: &Stream,
        token: &MutexToken,
        shards: &ShardSet,
        stage: &Stage,
        window_ms: u64,
    ) -> Result<Vec<ShardTrim>> {
        let mut next = self.unfinished(shards, stage);
        next.truncate(SHARDS_PER_BATCH);
        let batch: ShardSet = next.iter().copied().collect();
        let deadlines = stream_lock::shard_deadlines(&self.data.storage, self.prefix, token, &batch).await?;
        // That message's key may continue in another shard.
        let includes_last_delivered =
            stage.ends_resize || (matches!(self.goal, Goal::Window) && self.stages.len() > 1);
        let to_call = |shard| {
            let scope = TrimScope {
                before_ms: stage.before_ms(shard),
                includes_last_delivered,
                ..scope(self.prefix, stream, shard, window_ms)
            };
            Some(ShardTrim {
                scope,
                limit: if self.only_sweeps() { 0 } else { self.limit(shard, stage) },
                not_after: Some(*deadlines.get(&shard)?),
            })
        };
        Ok(next.into_iter().filter_map(to_call).collect())
    }

    async fn trim_and_sweep(
        &mut self,
        stream: &Stream,
        calls: Vec<ShardTrim>,
        stage: &Stage,
        sweeps: &mut BTreeMap<u32, Sweeps>,
    ) -> Result<()> {
        let all_passed: u64 = sweeps.values().map(Sweeps::passed_pending).sum();
        let mut to_sweep = VecDeque::new();
        for (call, trim) in trim_shards(&self.data.storage, stream, calls).await? {
            let shard = call.scope.shard;
            let Trim { count, more, is_blocked, has_unread, pending, holder, most_pending_group } = trim;
            self.count(shard, count);
            self.current.has_unread |= has_unread;
            self.holders.extend(holder.map(|holder| (shard, holder)));
            self.current.is_blocked |= is_blocked;
            // Without its sweeps, a shard would list the spared messages of later stages in every pass.
            let stage_end_ms = stage.before_ms(shard).unwrap_or(u64::MAX);
            let spares_later = sweeps.get(&shard).is_some_and(|of_shard| of_shard.spares_from(stage_end_ms));
            if pending == 0 && !spares_later && !self.only_sweeps() {
                sweeps.remove(&shard);
            } else if !self.visited.contains(shard) {
                let of_shard = sweeps.entry(shard).or_default();
                let allowance = (RELISTED_PER_PASS * of_shard.passed_pending()).div_ceil(all_passed.max(1));
                of_shard.begin_pass(pending, allowance.max(1));
            }
            self.visited.insert(shard);
            let needs_sweep = if self.only_sweeps() { more } else { is_blocked && pending > 0 && !more };
            if needs_sweep {
                self.current.swept.insert(shard, most_pending_group);
                to_sweep.push_back(call);
            } else {
                self.current.record(shard, more);
            }
        }
        self.sweep(to_sweep, stage, sweeps).await
    }

    /// Sweeps one page at a time, which leaves Redis to other clients in between. The shards take turns.
    async fn sweep(
        &mut self,
        mut calls: VecDeque<ShardTrim>,
        stage: &Stage,
        sweeps: &mut BTreeMap<u32, Sweeps>,
    ) -> Result<()> {
        let messages = self.data.storage.messages()?;
        let end = Instant::now() + BATCH_TIME;
        while Instant::now() < end
            && let Some(call) = calls.pop_front()
        {
            let shard = call.scope.shard;
            let limit = self.limit(shard, stage);
            if limit == 0 {
                continue;
            }
            let of_shard = sweeps.entry(shard).or_default();
            let swept = of_shard.advance(messages, &call.scope, limit, call.not_after, &self.protection);
            let swept = swept.await.map_err(failed("delete acknowledged messages", self.prefix))?;
            self.count(shard, swept.count);
            self.current.record(shard, swept.more);
            if swept.more {
                calls.push_back(call);
            }
        }
        Ok(())
    }

    fn count(&mut self, shard: u32, removed: u64) {
        metrics::trimmed(removed);
        *self.trimmed.entry(shard).or_default() += removed;
    }
}
