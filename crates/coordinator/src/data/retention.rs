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
use rsc_protocol::streams::{RetentionHolder, RetentionRequest, RetentionResponse};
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

/// The reason that is reported for a group whose seek holds back retention.
const SEEKING: &str = "SEEKING";

impl DataOperations {
    /// Returns a stream's retention setting and the groups that hold it back.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`.
    pub async fn retention(&self, prefix: &str) -> Result<RetentionResponse> {
        let stream = Stream::load_existing(&self.catalog, prefix).await?;
        preview(&self.storage, prefix, &stream, stream.settings.retention_window_ms).await
    }

    /// Returns, by stream prefix and group, for how many milliseconds the oldest message that the group
    /// needs has been outside the window. Reads the results of this instance's latest pass from memory.
    pub fn overdue_retention(&self) -> BTreeMap<(String, String), u64> {
        self.held.overdue()
    }

    /// Changes a stream's retention. Also returns the previous window, in milliseconds.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, `STREAM_DELETION_IN_PROGRESS`.
    pub async fn set_retention(
        self: &Arc<Self>,
        prefix: &str,
        request: RetentionRequest,
    ) -> Result<(Option<u64>, RetentionResponse)> {
        check_reason(&request.requested_by, &request.reason, "the retention is changed")?;
        if let Some(window_ms) = request.window_ms {
            if window_ms > MAX_WINDOW_MS {
                let message =
                    format!("windowMs is {window_ms}: at most {MAX_WINDOW_MS} (100 years) is allowed");
                return Err(CoordinatorError::invalid(message));
            }
            self.storage.messages()?;
        }
        let in_doubt = (!request.dry_run).then(|| InDoubt::Retention(prefix.to_owned()));
        let data = Arc::clone(self);
        let prefix = prefix.to_owned();
        self.tasks
            .run_detached(in_doubt, async move { preview_and_store(&data, &prefix, request).await })
            .await
    }
}

async fn preview_and_store(
    data: &DataOperations,
    prefix: &str,
    request: RetentionRequest,
) -> Result<(Option<u64>, RetentionResponse)> {
    let RetentionRequest { window_ms, requested_by, reason, dry_run } = request;
    let stream = load_changeable(&data.catalog, prefix).await?;
    let response = RetentionResponse { dry_run, ..preview(&data.storage, prefix, &stream, window_ms).await? };
    if dry_run {
        return Ok((stream.settings.retention_window_ms, response));
    }
    let result = data.locks.locked(prefix, |token| store(&data.catalog, prefix, token, window_ms)).await;
    metrics::admin_operation("retention", &result);
    let previous = result.inspect_err(|error| error.log_admin_failure("retention", prefix, &requested_by))?;
    tracing::info!(prefix, window_ms, requested_by, reason, "retention changed");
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

/// Stores the window and returns the previous one.
async fn store(
    catalog: &Catalog,
    prefix: &str,
    token: MutexToken,
    retention_window_ms: Option<u64>,
) -> Result<Option<u64>> {
    let stream = load_changeable(catalog, prefix).await?;
    let previous = stream.settings.retention_window_ms;
    // Only a retention pass needs the names of the groups.
    let groups = match retention_window_ms {
        Some(_) => stream.groups.into_keys().collect(),
        None => Default::default(),
    };
    // "Off" is stored too, so that `rsc restore` can tell it from a lost setting.
    let settings = StreamSettings { retention_window_ms, groups, only_pending: false, ..stream.settings };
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
    window_ms: Option<u64>,
) -> Result<RetentionResponse> {
    let mut response = RetentionResponse { window_ms, ..RetentionResponse::default() };
    let Some(window_ms) = window_ms else { return Ok(response) };
    let shards = trimmed_shards(stream).iter().map(|shard| (shard, None)).collect();
    let mut holders = BTreeMap::new();
    for (shard, trim) in trim_shards(storage, prefix, stream, window_ms, shards).await? {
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
            Some(Ok(group)) if reason == SEEKING => group.unmoved_seek().map(|seek| seek.to),
            _ => None,
        };
        let holder = holders.entry((consumer_group.clone(), reason.clone()));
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

/// Trims every shard of a stream, releasing the stream mutex between batches.
///
/// `index` holds the stream's entries in the group index at the start of the pass.
pub(super) async fn trim(data: &DataOperations, prefix: &str, index: &[Vec<GroupKey>]) -> Result<()> {
    let mut progress = TrimPass::default();
    while progress.batches < MAX_BATCHES {
        let Some(_guard) = data.runtime.shutdown.try_guard() else { break };
        let batch = data.locks.locked(prefix, |token| trim_batch(data, prefix, index, token, &mut progress));
        let is_finished = batch.await?;
        if is_finished {
            break;
        }
        tokio::time::sleep(BATCH_PAUSE).await;
    }
    Ok(())
}

/// How far one pass has trimmed each shard.
#[derive(Default)]
struct TrimPass {
    /// The number of script calls so far, for the shards that have more to trim.
    calls: BTreeMap<u32, usize>,
    finished: ShardSet,
    batches: usize,
    holders: BTreeMap<u32, TrimHolder>,
}

impl TrimPass {
    /// Returns those of `shards` that need another call.
    ///
    /// Shards with the fewest calls go first, so that one long shard cannot starve the others.
    fn unfinished(&self, shards: &ShardSet) -> Vec<u32> {
        let mut unfinished: Vec<u32> = shards.minus(&self.finished).iter().collect();
        unfinished.sort_by_key(|shard| self.calls.get(shard).copied().unwrap_or(0));
        unfinished
    }

    fn record(&mut self, shard: u32, trim: Trim) {
        self.holders.extend(trim.holder.map(|holder| (shard, holder)));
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
    let Some(window_ms) = stream.settings.retention_window_ms else { return Ok(true) };
    let unfinished = progress.unfinished(&trimmed_shards(&stream));
    let batch: ShardSet = unfinished.iter().copied().take(SHARDS_PER_BATCH).collect();
    let deadlines = stream_lock::shard_deadlines(&data.storage, prefix, &token, &batch).await?;
    let shards = deadlines.into_iter().map(|(shard, deadline)| (shard, Some(deadline))).collect();
    let mut is_finished = unfinished.len() <= SHARDS_PER_BATCH;
    for (shard, trim) in trim_shards(&data.storage, prefix, &stream, window_ms, shards).await? {
        metrics::trimmed(trim.count);
        is_finished &= !trim.more;
        progress.record(shard, trim);
    }
    if is_finished || progress.batches + 1 == MAX_BATCHES {
        data.held.record(prefix, summarize_holders(&stream, std::mem::take(&mut progress.holders)));
    }
    progress.batches += 1;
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

/// Runs the trim script once per shard. A shard without a deadline is only counted.
async fn trim_shards(
    storage: &Storage,
    prefix: &str,
    stream: &Stream,
    window_ms: u64,
    shards: Vec<(u32, Option<Timestamp>)>,
) -> Result<BTreeMap<u32, Trim>> {
    let trims = shards.into_iter().map(|(shard, not_after)| async move {
        let trim = trim_shard(storage, prefix, stream, window_ms, shard, not_after).await?;
        report_progress();
        Ok((shard, trim))
    });
    stream::iter(trims).buffer_unordered(MAX_IN_FLIGHT).try_collect().await
}

/// Trims one shard, and deletes it if a scale-in has left that to retention and it is now empty.
async fn trim_shard(
    storage: &Storage,
    prefix: &str,
    stream: &Stream,
    window_ms: u64,
    shard: u32,
    not_after: Option<Timestamp>,
) -> Result<Trim> {
    // A seek may be about to move a cursor back to messages that it has promised to replay.
    let seeking = |group: &Group| {
        let cursor = *group.unmoved_seek()?.cursors.get(&shard)?;
        let consumer_group = group.key.consumer_group().to_owned();
        Some(TrimHolder { consumer_group, reason: SEEKING.to_owned(), oldest_id: cursor, overdue_ms: 0 })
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
    let trim = messages.trim(&shard_key(prefix, shard), window_ms, &required, drained_at, not_after).await;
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
