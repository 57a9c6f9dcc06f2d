//! Trims acknowledged messages (protocol: "Retention").

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_actors::runtime::timeout::report_progress;
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use rsc_core::{Group, ShardSet};
use rsc_protocol::keys::shard_key;
use rsc_protocol::resize::Retire;
use rsc_protocol::streams::{
    Retention, RetentionHoldReason, RetentionHolder, RetentionRequest, RetentionResponse,
};
use rsc_protocol::{GroupKey, ShardRef, Timestamp};
use rsc_store::{MutexToken, ShardView, StreamSettings, Trim, TrimHolder};

use super::DataOperations;
use super::stream::{MAX_IN_FLIGHT, Stream, failed};
use crate::admin::validate::check_reason;
use crate::metrics;
use crate::stream::{managed_keys, stream_lock};

/// 100 years.
const MAX_WINDOW_MS: u64 = 36_525 * 24 * 60 * 60 * 1_000;
/// Shards trimmed per acquisition of the stream mutex.
const SHARDS_PER_BATCH: usize = 256;
/// Limits how long one stream delays the others. The next pass continues the work.
const MAX_BATCHES: usize = 200;
/// Lets a waiting admin operation take the stream mutex.
const BATCH_PAUSE: Duration = Duration::from_millis(50);

impl DataOperations {
    /// Returns a stream's retention setting and the groups that hold it back.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`.
    pub async fn retention(&self, prefix: &str) -> Result<RetentionResponse> {
        let stream = Stream::load_existing(&self.catalog, prefix).await?;
        preview(&self.storage, prefix, &stream, stream.settings.retention()).await
    }

    /// Returns, by stream prefix and group, for how many milliseconds the oldest message that the group
    /// needs has been outside the window. Reads this instance's latest results from memory.
    pub fn overdue_retention(&self) -> BTreeMap<(String, String), u64> {
        self.held.overdue()
    }

    /// Returns the groups that keep a stream from freeing memory, and that no lag sample shows.
    ///
    /// Default retention would give up any acknowledged message, so a holder need not be overdue.
    pub(crate) async fn memory_holders(&self, prefix: &str) -> Vec<RetentionHolder> {
        let stream = Stream::load(&self.catalog, prefix).await.ok();
        let Some(stream) = stream.filter(|stream| stream.settings.is_default_retention) else {
            return self.held.of(prefix);
        };
        let without_window = Retention { window_ms: Some(0), is_default: true };
        let response = preview(&self.storage, prefix, &stream, without_window).await;
        let mut holders = response.map(|response| response.held_by).unwrap_or_default();
        holders.retain(|holder| {
            holder.unmanaged
                || matches!(holder.reason, RetentionHoldReason::Seeking | RetentionHoldReason::GroupMissing)
        });
        holders
    }

    /// Changes a stream's retention. Also returns the previous setting.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, `STREAM_DELETION_IN_PROGRESS`.
    pub async fn set_retention(
        self: &Arc<Self>,
        prefix: &str,
        request: RetentionRequest,
    ) -> Result<(Retention, RetentionResponse)> {
        check_reason(&request.requested_by, &request.reason, "the retention is changed")?;
        let retention = requested_retention(&request)?;
        if retention.window_ms.is_some() {
            self.storage.messages()?;
        }
        let in_doubt = (!request.dry_run).then(|| InDoubt::Retention(prefix.to_owned()));
        let data = Arc::clone(self);
        let prefix = prefix.to_owned();
        self.tasks
            .run_detached(
                in_doubt,
                async move { preview_and_store(&data, &prefix, retention, request).await },
            )
            .await
    }
}

fn requested_retention(request: &RetentionRequest) -> Result<Retention> {
    match request.window_ms {
        None if request.default => Ok(Retention::OF_NEW_STREAM),
        Some(_) if request.default => {
            Err(CoordinatorError::invalid("windowMs must be null if default is set"))
        }
        Some(window_ms) if window_ms > MAX_WINDOW_MS => Err(CoordinatorError::invalid(format!(
            "windowMs is {window_ms}: at most {MAX_WINDOW_MS} (100 years) is allowed"
        ))),
        window_ms => Ok(Retention { window_ms, is_default: false }),
    }
}

async fn preview_and_store(
    data: &DataOperations,
    prefix: &str,
    retention: Retention,
    request: RetentionRequest,
) -> Result<(Retention, RetentionResponse)> {
    let RetentionRequest { requested_by, reason, dry_run, .. } = request;
    let stream = load_changeable(&data.catalog, prefix).await?;
    let response = RetentionResponse { dry_run, ..preview(&data.storage, prefix, &stream, retention).await? };
    if dry_run {
        return Ok((stream.settings.retention(), response));
    }
    let result = data.locks.locked(prefix, |token| store(&data.catalog, prefix, token, retention)).await;
    metrics::admin_operation("retention", &result);
    let previous = result.inspect_err(|error| error.log_admin_failure("retention", prefix, &requested_by))?;
    let Retention { window_ms, is_default } = retention;
    tracing::info!(prefix, window_ms, is_default, requested_by, reason, "retention changed");
    data.retention_changed.notify_one();
    Ok((previous, response))
}

async fn load_changeable(catalog: &Catalog, prefix: &str) -> Result<Stream> {
    let stream = Stream::load_existing(catalog, prefix).await?;
    if stream.settings.deletion.is_some() {
        return Err(CoordinatorError::deleting(prefix));
    }
    Ok(stream)
}

/// Stores the setting and returns the previous one.
async fn store(
    catalog: &Catalog,
    prefix: &str,
    token: MutexToken,
    retention: Retention,
) -> Result<Retention> {
    let stream = load_changeable(catalog, prefix).await?;
    let previous = stream.settings.retention();
    // Only a retention pass needs the names of the groups.
    let groups = match retention.window_ms {
        Some(_) => stream.groups.into_keys().collect(),
        None => Default::default(),
    };
    // "Off" is stored too, so that `rsc restore` can tell it from a lost setting.
    let settings = StreamSettings { groups, ..stream.settings.with_retention(retention) };
    stream_lock::renew(&catalog.storage, prefix, &token).await?;
    let stored = catalog.storage.store.set_stream_settings(prefix, Some(&settings)).await;
    stored.map_err(|error| InDoubt::Retention(prefix.to_owned()).unless_rejected(&error))?;
    Ok(previous)
}

/// Reports what a window would trim now.
async fn preview(
    storage: &Storage,
    prefix: &str,
    stream: &Stream,
    retention: Retention,
) -> Result<RetentionResponse> {
    let Retention { window_ms, is_default } = retention;
    let mut response = RetentionResponse { window_ms, is_default, ..RetentionResponse::default() };
    let Some(window_ms) = window_ms else { return Ok(response) };
    let count_only = |shard| ShardTrim { shard, extent: Extent::OlderThanMs(window_ms), not_after: None };
    let shards = trimmed_shards(stream).iter().map(count_only).collect();
    let mut holders = BTreeMap::new();
    for (shard, trim) in trim_shards(storage, prefix, stream, shards).await? {
        response.trimmable += trim.count;
        response.trimmable_is_at_least |= trim.more;
        holders.extend(trim.holder.map(|holder| (shard, holder)));
    }
    response.held_by = summarize_holders(stream, holders);
    Ok(response)
}

/// Merges the holders of the shards by group and reason, oldest message first.
fn summarize_holders(stream: &Stream, by_shard: BTreeMap<u32, TrimHolder>) -> Vec<RetentionHolder> {
    let mut holders = BTreeMap::new();
    for (shard_index, TrimHolder { consumer_group, reason, oldest_id, overdue_ms }) in by_shard {
        let metadata = stream.groups.get(&consumer_group);
        let seek_to = match metadata {
            Some(Ok(group)) if reason == RetentionHoldReason::Seeking => {
                group.unmoved_seek().map(|seek| seek.to)
            }
            _ => None,
        };
        let holder = holders.entry((consumer_group.clone(), reason));
        let holder = holder.or_insert(RetentionHolder {
            consumer_group,
            reason,
            oldest_id,
            overdue_ms,
            unmanaged: metadata.is_none(),
            seek_to,
            shards: Vec::new(),
        });
        holder.oldest_id = holder.oldest_id.min(oldest_id);
        holder.overdue_ms = holder.overdue_ms.max(overdue_ms);
        holder.shards.push(ShardRef { shard_index });
    }
    let mut holders: Vec<RetentionHolder> = holders.into_values().collect();
    holders.sort_by_key(|holder| holder.oldest_id);
    holders
}

/// The result of applying a stream's window.
pub(super) enum Visit {
    /// `reads` counts the stream's shards and groups.
    Finished { reads: usize },
    /// More messages are outside the window than one visit removes.
    Unfinished,
}

/// Applies a stream's window.
///
/// `index` holds the stream's entries in the group index at the start of the pass.
pub(super) async fn trim(data: &DataOperations, prefix: &str, index: &[Vec<GroupKey>]) -> Result<Visit> {
    let pass = run_pass(data, prefix, index, Goal::Window).await?;
    if pass.batches == MAX_BATCHES {
        return Ok(Visit::Unfinished);
    }
    Ok(Visit::Finished { reads: pass.finished.len() + index.len() })
}

/// Trims up to `counts` acknowledged messages by shard, whatever their age, if the stream has default
/// retention. Returns the numbers that it trimmed.
pub(super) async fn trim_oldest(
    data: &DataOperations,
    prefix: &str,
    index: &[Vec<GroupKey>],
    counts: BTreeMap<u32, u64>,
) -> Result<BTreeMap<u32, u64>> {
    Ok(run_pass(data, prefix, index, Goal::Oldest(counts)).await?.trimmed)
}

/// Trims the shards of a stream, releasing the stream mutex between batches.
async fn run_pass(
    data: &DataOperations,
    prefix: &str,
    index: &[Vec<GroupKey>],
    goal: Goal,
) -> Result<TrimPass> {
    let mut progress = TrimPass { goal, ..TrimPass::default() };
    while progress.batches < MAX_BATCHES {
        let Some(_guard) = data.runtime.shutdown.try_guard() else { break };
        let batch = data.locks.locked(prefix, |token| trim_batch(data, prefix, index, token, &mut progress));
        let is_finished = batch.await?;
        if is_finished {
            break;
        }
        tokio::time::sleep(BATCH_PAUSE).await;
    }
    Ok(progress)
}

/// The acknowledged messages that a pass removes from a stream.
#[derive(Default)]
enum Goal {
    /// Those outside the window.
    #[default]
    Window,
    /// This many of the oldest, by shard.
    Oldest(BTreeMap<u32, u64>),
}

/// The acknowledged messages that one script call may remove from a shard.
#[derive(Clone, Copy)]
enum Extent {
    OlderThanMs(u64),
    Oldest(u64),
}

/// One script call.
struct ShardTrim {
    shard: u32,
    extent: Extent,
    /// The deadline, or `None` to only count.
    not_after: Option<Timestamp>,
}

/// How far one pass has trimmed each shard.
#[derive(Default)]
struct TrimPass {
    goal: Goal,
    /// The number of script calls so far, for the shards that have more to trim.
    calls: BTreeMap<u32, usize>,
    /// The number of messages removed so far.
    trimmed: BTreeMap<u32, u64>,
    finished: ShardSet,
    batches: usize,
    holders: BTreeMap<u32, TrimHolder>,
}

impl TrimPass {
    /// Returns the shards that need another call, and what each call may remove.
    ///
    /// Shards with the fewest calls go first, so that one long shard cannot starve the others.
    fn unfinished(&self, stream: &Stream) -> Vec<(u32, Extent)> {
        let shards = trimmed_shards(stream).minus(&self.finished);
        let with_extent = |shard| Some((shard, self.extent(&stream.settings, shard)?));
        let mut unfinished: Vec<(u32, Extent)> = shards.iter().filter_map(with_extent).collect();
        unfinished.sort_by_key(|(shard, _)| self.calls.get(shard).copied().unwrap_or(0));
        unfinished
    }

    fn extent(&self, settings: &StreamSettings, shard: u32) -> Option<Extent> {
        match &self.goal {
            Goal::Window => settings.retention_window_ms.map(Extent::OlderThanMs),
            // An operator may have set a window since the counts were planned.
            Goal::Oldest(_) if !settings.is_default_retention => None,
            Goal::Oldest(counts) => {
                let trimmed = self.trimmed.get(&shard).copied().unwrap_or(0);
                let remaining = counts.get(&shard)?.saturating_sub(trimmed);
                (remaining > 0).then_some(Extent::Oldest(remaining))
            }
        }
    }

    fn record(&mut self, shard: u32, trim: Trim) {
        self.holders.extend(trim.holder.map(|holder| (shard, holder)));
        *self.trimmed.entry(shard).or_default() += trim.count;
        if trim.more {
            *self.calls.entry(shard).or_default() += 1;
        } else {
            self.finished.insert(shard);
        }
    }
}

/// Trims the unfinished shards that have had the fewest calls. Returns whether all are finished.
async fn trim_batch(
    data: &DataOperations,
    prefix: &str,
    index: &[Vec<GroupKey>],
    token: MutexToken,
    progress: &mut TrimPass,
) -> Result<bool> {
    let stream = Stream::reload(&data.catalog, prefix, index).await?;
    let extents: BTreeMap<u32, Extent> =
        progress.unfinished(&stream).into_iter().take(SHARDS_PER_BATCH).collect();
    let batch: ShardSet = extents.keys().copied().collect();
    let deadlines = stream_lock::shard_deadlines(&data.storage, prefix, &token, &batch).await?;
    let with_deadline =
        |(shard, extent)| Some(ShardTrim { shard, extent, not_after: Some(*deadlines.get(&shard)?) });
    let shards = extents.into_iter().filter_map(with_deadline).collect();
    for (shard, trim) in trim_shards(&data.storage, prefix, &stream, shards).await? {
        metrics::trimmed(trim.count);
        progress.record(shard, trim);
    }
    progress.batches += 1;
    let is_finished = progress.unfinished(&stream).is_empty();
    if matches!(progress.goal, Goal::Window) && (is_finished || progress.batches == MAX_BATCHES) {
        data.held.record(prefix, summarize_holders(&stream, progress.holders.clone()));
    }
    Ok(is_finished)
}

/// Returns the shards that retention applies to.
fn trimmed_shards(stream: &Stream) -> ShardSet {
    let shards = stream.keys.shards();
    if stream.readable_groups().next().is_some() {
        return shards;
    }
    if !stream.groups.is_empty() {
        // A group whose metadata is unreadable may be using any shard.
        return ShardSet::new();
    }
    // A group that is created later continues from the shards that were not removed.
    shards.iter().filter(|shard| stream.keys.retired(*shard).is_some()).collect()
}

/// Runs the trim script once per shard.
async fn trim_shards(
    storage: &Storage,
    prefix: &str,
    stream: &Stream,
    shards: Vec<ShardTrim>,
) -> Result<BTreeMap<u32, Trim>> {
    let trims = shards.into_iter().map(|call| async move {
        let shard = call.shard;
        let trim = trim_shard(storage, prefix, stream, call).await?;
        report_progress();
        Ok((shard, trim))
    });
    stream::iter(trims).buffer_unordered(MAX_IN_FLIGHT).try_collect().await
}

/// Trims one shard, and deletes it if a scale-in has left that to retention and it is now empty.
async fn trim_shard(storage: &Storage, prefix: &str, stream: &Stream, call: ShardTrim) -> Result<Trim> {
    let ShardTrim { shard, extent, not_after } = call;
    // A seek may be about to move a cursor back to messages that it has promised to replay.
    let seeking = |group: &Group| {
        let cursor = *group.unmoved_seek()?.cursors.get(&shard)?;
        let consumer_group = group.key.consumer_group().to_owned();
        Some(TrimHolder {
            consumer_group,
            reason: RetentionHoldReason::Seeking,
            oldest_id: cursor,
            overdue_ms: 0,
        })
    };
    if let Some(holder) = stream.readable_groups().find_map(seeking) {
        return Ok(Trim { holder: Some(holder), ..Trim::default() });
    }
    let messages = storage.messages()?;
    // The length of a shard that no group reads.
    let mut unused_length = None;
    if !stream.keys.is_in_use(shard) {
        match managed_keys::view(messages, prefix, shard).await.map_err(failed("inspect shards", prefix))? {
            ShardView::Stream(view) if stream.keys.owns(shard, &view) => unused_length = Some(view.length),
            _ => return Ok(Trim::default()),
        }
    }
    let required = possible_readers(stream, shard);
    let retired = stream.keys.retired(shard);
    let drained_at = retired.map(|retired| retired.managed_until);
    let key = shard_key(prefix, shard);
    let trim = match extent {
        Extent::OlderThanMs(window_ms) => {
            messages.trim(&key, window_ms, &required, drained_at, not_after).await
        }
        Extent::Oldest(count) => messages.trim_oldest(&key, count, &required, drained_at, not_after).await,
    };
    let trim = trim.map_err(failed("trim shards with XTRIM", prefix))?;
    if let Some(not_after) = not_after
        && retired.is_some_and(|retired| retired.retire == Some(Retire::Delete))
        && required.is_empty()
        && unused_length == Some(trim.count)
    {
        let deleted = managed_keys::delete_shard(storage, messages, prefix, shard, &[], not_after).await;
        deleted.map_err(failed("delete a removed shard", prefix))?;
    }
    Ok(trim)
}

/// Returns the names of the groups that must have acknowledged a message before it is trimmed.
fn possible_readers(stream: &Stream, shard: u32) -> Vec<String> {
    let mut names = Vec::new();
    for (name, metadata) in &stream.groups {
        let may_read = match metadata {
            // A group never reads a shard that was removed before it was created.
            Ok(group) => group.read_set().contains(shard) || group.active_resharding_id.is_some(),
            Err(_unreadable) => true,
        };
        if may_read {
            names.push(name.clone());
        }
    }
    names
}
