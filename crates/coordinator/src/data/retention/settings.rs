//! Reads, previews and changes the retention of a stream (protocol: "Retention").

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use rsc_protocol::ShardRef;
use rsc_protocol::plan::PlanLimit;
use rsc_protocol::streams::{
    Retention, RetentionHoldReason, RetentionHolder, RetentionRequest, RetentionResponse,
};
use rsc_store::{MutexToken, StreamSettings, Trim, TrimHolder};
use serde_json::json;

use super::sweep::{KeyProtection, Sweeps, Swept};
use super::trim_shard::{ShardTrim, scope, trim_shards, trimmed_shards};
use crate::admin::plan::Coverage;
use crate::admin::validate::check_request;
use crate::data::DataOperations;
use crate::data::stream::{Stream, failed};
use crate::metrics;
use crate::stream::stream_lock;

/// 100 years.
const MAX_WINDOW_MS: u64 = 36_525 * 24 * 60 * 60 * 1_000;

impl DataOperations {
    /// Returns a stream's retention setting and the groups that hold it back.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`.
    pub async fn retention(&self, prefix: &str) -> Result<RetentionResponse> {
        let stream = Stream::load_existing(&self.catalog, prefix).await?;
        let retention = stream.settings.retention();
        let mut response = preview(&self.storage, prefix, stream, retention).await?;
        if retention.window_ms.is_some() {
            // Only a pass reads far enough to find these.
            let of_last_pass = self.held.of(prefix).into_iter();
            let stopped = of_last_pass.filter(|holder| holder.reason == RetentionHoldReason::TooManyKeys);
            response.held_by.extend(stopped);
            response.held_by.sort_by_key(|holder| holder.oldest_id);
        }
        Ok(response)
    }

    /// Returns, by stream prefix and group, for how many milliseconds the oldest message that the group
    /// needs has been outside the window. Reads this instance's latest results from memory.
    pub fn overdue_retention(&self) -> BTreeMap<(String, String), u64> {
        self.held.overdue()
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
        check_request(&request.requested_by, Some(&request.reason))?;
        let retention = requested_retention(&request)?;
        if retention.window_ms.is_some() {
            self.storage.messages()?;
        }
        let in_doubt = (!request.dry_run).then(|| InDoubt::Retention(prefix.to_owned()));
        let data = Arc::clone(self);
        let prefix = prefix.to_owned();
        let operation = async move { preview_and_store(&data, &prefix, retention, request).await };
        self.tasks.run_detached(in_doubt, operation).await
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
    let RetentionRequest { requested_by, reason, dry_run, plan, .. } = request;
    let stream = load_changeable(&data.catalog, prefix).await?;
    let current = stream.settings.retention();
    let mut confirm_with = None;
    if dry_run {
        confirm_with = Some(coverage(prefix, &stream, retention).plan(&data.storage).await?.into());
    }
    let response = RetentionResponse {
        dry_run,
        confirm_with,
        ..preview(&data.storage, prefix, stream, retention).await?
    };
    if dry_run {
        return Ok((current, response));
    }
    let result = data
        .locks
        .locked(prefix, |token| store(&data.catalog, prefix, token, retention, plan.as_ref()))
        .await;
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

/// The plan sets no bound on the number of messages, because a window goes on trimming them.
fn coverage<'a>(prefix: &'a str, stream: &'a Stream, requested: Retention) -> Coverage<'a> {
    Coverage {
        prefix,
        groups: stream.readable_groups().collect(),
        operation: json!(["retention", requested]),
        removes_messages: requested.window_ms.is_some(),
    }
}

/// Stores the setting and returns the previous one.
async fn store(
    catalog: &Catalog,
    prefix: &str,
    token: MutexToken,
    retention: Retention,
    confirmed: Option<&PlanLimit>,
) -> Result<Retention> {
    let stream = load_changeable(catalog, prefix).await?;
    let previous = stream.settings.retention();
    // A request that changes nothing may be the repetition of one whose reply was lost.
    if previous != retention {
        coverage(prefix, &stream, retention).check(&catalog.storage, confirmed).await?;
    }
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

/// Counts what a window would trim from the start of each shard.
async fn count_trimmable(
    storage: &Storage,
    prefix: &str,
    stream: &Stream,
    window_ms: u64,
) -> Result<Vec<(ShardTrim, Trim)>> {
    let count_only = |shard| ShardTrim {
        scope: scope(prefix, stream, shard, window_ms),
        limit: u64::MAX,
        not_after: None,
    };
    trim_shards(storage, stream, trimmed_shards(stream).iter().map(count_only).collect()).await
}

fn holders_of(stream: &Stream, trims: &[(ShardTrim, Trim)]) -> Vec<RetentionHolder> {
    let holders = trims.iter().filter_map(|(call, trim)| Some((call.scope.shard, trim.holder.clone()?)));
    summarize_holders(stream, holders.collect())
}

/// Reports what a window would trim now.
async fn preview(
    storage: &Storage,
    prefix: &str,
    stream: Stream,
    retention: Retention,
) -> Result<RetentionResponse> {
    let Retention { window_ms, is_default } = retention;
    let mut response = RetentionResponse { window_ms, is_default, ..RetentionResponse::default() };
    let Some(window_ms) = window_ms else { return Ok(response) };
    let messages = storage.messages()?;
    let stream = stream.with_absent_groups(storage, prefix).await?;
    let trims = count_trimmable(storage, prefix, &stream, window_ms).await?;
    response.held_by = holders_of(&stream, &trims);
    let protection = &KeyProtection::default();
    let mut sweeps = Vec::new();
    for (ShardTrim { scope, limit, .. }, trim) in trims {
        response.trimmable += trim.count;
        response.trimmable_is_at_least |= trim.more;
        if trim.is_blocked && trim.pending > 0 && !trim.more {
            let at_start = trim.count;
            sweeps.push(async move {
                let swept = Sweeps::default().advance(messages, &scope, limit, None, protection).await;
                // A sweep that only counts also passes the start of the shard, which has been counted.
                swept.map(|swept| Swept { count: swept.count.saturating_sub(at_start), ..swept })
            });
        }
    }
    let mut sweeps = futures_util::stream::iter(sweeps).buffer_unordered(messages.concurrency(1));
    while let Some(swept) = sweeps.next().await {
        let swept = swept.map_err(failed("count acknowledged messages", prefix))?;
        response.trimmable += swept.count;
        response.trimmable_is_at_least |= swept.more;
    }
    Ok(response)
}

/// Merges the holders of the shards by group and reason, oldest message first.
pub(super) fn summarize_holders(
    stream: &Stream,
    by_shard: BTreeMap<u32, TrimHolder>,
) -> Vec<RetentionHolder> {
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
