//! Asks the owners to retry blocked messages now (protocol: "Retry").
//!
//! A shard's list of requests is short, so a request works in rounds: it fills the lists, and continues as
//! the owners empty them. It takes no mutex, changes no metadata and reads no message.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::key_operations::{RetryRequest, RetryResponse};
use rsc_protocol::key_requests::{KeyRequest, MAX_REQUESTS_BYTES};
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{KeyReport, KeyState, SkipLimit};
use rsc_protocol::search::MessageRef;
use rsc_protocol::selection::Selection;
use tokio::time::Instant;

use super::DataOperations;
use super::blocked::{Blocked, Unexamined};
use super::selection::{self, ErrorCounts, matches_error, matches_key};
use super::skip::{MAX_DURATION, MAX_STALL, POLL_INTERVAL};
use super::skip_targets::read_pending;
use crate::admin::validate::check_request;
use crate::metrics;
use crate::query::key_status;

/// The most messages that one request retries.
const MAX_TARGETS: usize = 100_000;
/// The most messages whose `confirmWith` is sure to fit into the body of a request.
const MAX_CONFIRMED: usize = 15_000;
/// The number of messages that one script checks or stores.
const BATCH_SIZE: usize = 1_000;
/// The number of shards that are worked on at a time, if Redis is nearby. Each can have a long list of keys.
const CONCURRENT_SHARDS: usize = 8;
/// Retries that wait for an owner must leave room for a request to skip a backlog.
const MAX_LIST_BYTES: usize = MAX_REQUESTS_BYTES / 4 * 3;

/// One request to retry messages.
struct Retry {
    data: Arc<DataOperations>,
    group: GroupKey,
    /// Empty for all messages.
    selection: Selection,
    only: Option<BTreeSet<MessageRef>>,
    deadline: Instant,
}

/// A pending message that waits for another attempt.
struct Target {
    id: EntryId,
    deliveries: u64,
    /// Only a selection may see it.
    last_error: Option<String>,
}

/// The targets of one shard.
struct ShardTargets {
    shard: u32,
    /// False also while the owner drains the shard.
    has_owner: bool,
    targets: Vec<Target>,
    /// How many of the targets, from the first one on, have been requested.
    requested: usize,
}

impl DataOperations {
    /// Makes the selected messages that wait for another attempt due now.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus `SKIP_NOT_SUPPORTED`.
    pub async fn retry(self: &Arc<Self>, group: &GroupKey, request: RetryRequest) -> Result<RetryResponse> {
        check_request(&request.requested_by, Some(&request.reason))?;
        let selection = request.selection();
        selection::validate(&selection)?;
        if request.all != selection.is_empty() {
            return Err(CoordinatorError::invalid("either all, or a selection by key or error is required"));
        }
        let RetryRequest { only, dry_run, .. } = request;
        let deadline = Instant::now() + MAX_DURATION;
        let retry = Retry { data: Arc::clone(self), group: group.clone(), selection, only, deadline };
        let operation = async move {
            let result = retry.run(dry_run).await;
            if !dry_run {
                metrics::admin_operation("retry", &result);
            }
            result
        };
        self.tasks.run_detached((!dry_run).then_some(InDoubt::KeyRequest), operation).await
    }
}

impl Retry {
    async fn run(&self, dry_run: bool) -> Result<RetryResponse> {
        let group = self.data.load_group_for_requests(&self.group).await?;
        let mut response = RetryResponse { dry_run, ..RetryResponse::default() };
        let mut shards = self.select(&group, &mut response).await?;
        if dry_run {
            shards.iter_mut().for_each(|shard| shard.requested = shard.targets.len());
        } else {
            self.request_all(&mut shards).await?;
        }

        let mut errors = ErrorCounts::default();
        let mut without_owner = ShardSet::new();
        for ShardTargets { shard, has_owner, targets, requested } in shards {
            response.remaining += (targets.len() - requested) as u64;
            if !has_owner {
                without_owner.insert(shard);
            }
            for target in targets.into_iter().take(requested) {
                errors.add(target.last_error.as_deref());
                response.messages.push(MessageRef { id: target.id, shard_index: shard });
            }
        }
        if !self.selection.is_empty() {
            response.errors = errors.most_frequent();
        }
        if !without_owner.is_empty() {
            response.warnings.push(format!("the retries in {} wait for an owner", without_owner.describe()));
        }
        if response.messages.is_empty() {
            response.warnings.extend(self.data.warn_of_unknown_key(&group, &self.selection).await);
        }
        if dry_run && response.messages.len() <= MAX_CONFIRMED {
            let only = response.messages.iter().copied().collect();
            response.confirm_with = Some(SkipLimit { only: Some(only), last_ids: None });
        }
        Ok(response)
    }

    /// Finds the targets of the shards that have any, and notes in `response` what it leaves out.
    async fn select(&self, group: &Group, response: &mut RetryResponse) -> Result<Vec<ShardTargets>> {
        let being_read = key_status::shards_being_read(group);
        let read_set: Vec<u32> = group.read_set().iter().collect();
        let mut unexamined = Unexamined::default();
        let mut room = MAX_TARGETS;
        let mut shards = Vec::new();
        let select_in = |shard: u32| async move {
            let mut unexamined = Unexamined::default();
            let targets = self.select_in(shard, &mut unexamined).await?;
            Ok::<_, CoordinatorError>((shard, targets, unexamined))
        };
        let concurrency = self.data.storage.concurrency(CONCURRENT_SHARDS);
        let mut selections = stream::iter(read_set).map(select_in).buffered(concurrency);
        while let Some((shard, mut targets, left_out)) = selections.try_next().await? {
            unexamined.keys += left_out.keys;
            unexamined.shards.extend(left_out.shards.iter());
            response.remaining += targets.len().saturating_sub(room) as u64;
            targets.truncate(room);
            room -= targets.len();
            if !targets.is_empty() {
                shards.push(ShardTargets {
                    shard,
                    has_owner: being_read.contains(shard),
                    targets,
                    requested: 0,
                });
            }
        }
        response.warnings = unexamined.warnings();
        Ok(shards)
    }

    async fn select_in(&self, shard: u32, unexamined: &mut Unexamined) -> Result<Vec<Target>> {
        let mut targets = Vec::new();
        let pending = read_pending(&self.data, &self.group, shard, &[]).await?.count;
        if pending == 0 {
            return Ok(targets);
        }
        let key = self.selection.key.as_ref();
        let blocked =
            if self.must_stop() { None } else { Blocked::read(&self.data, &self.group, shard, key).await? };
        let Some(blocked) = blocked else {
            unexamined.shards.insert(shard);
            return Ok(targets);
        };
        unexamined.keys += blocked.unlisted.min(pending);
        let is_selected = |row: &&KeyReport| {
            let message = MessageRef { id: row.id, shard_index: shard };
            matches!(row.state, KeyState::Failing | KeyState::Delayed)
                && matches_key(&self.selection, blocked.whole_key(row.id, key).map(FieldText::as_ref))
                && matches_error(&self.selection, row.last_error.as_deref())
                && self.only.as_ref().is_none_or(|only| only.contains(&message))
        };
        let ids: Vec<EntryId> = blocked.rows.values().filter(is_selected).map(|row| row.id).collect();
        for ids in ids.chunks(BATCH_SIZE) {
            for (id, entry) in read_pending(&self.data, &self.group, shard, ids).await?.entries {
                let row = blocked.rows.get(&id).filter(|_| !self.selection.is_empty());
                let last_error = row.and_then(|row| row.last_error.clone());
                targets.push(Target { id, deliveries: entry.deliveries, last_error });
            }
        }
        Ok(targets)
    }

    /// Fills the lists of all shards until every target is requested, or no owner makes room any more.
    async fn request_all(&self, shards: &mut [ShardTargets]) -> Result<()> {
        let mut progress_at = Instant::now();
        loop {
            let mut has_progress = false;
            let mut requests = Vec::new();
            for shard in shards.iter() {
                requests.push(self.request_next(shard));
            }
            let concurrency = self.data.storage.concurrency(CONCURRENT_SHARDS);
            let counts: Vec<usize> = stream::iter(requests).buffered(concurrency).try_collect().await?;
            for (shard, added) in shards.iter_mut().zip(counts) {
                shard.requested += added;
                has_progress |= added > 0;
            }
            if self.must_stop() {
                return Ok(());
            }
            if has_progress {
                progress_at = Instant::now();
                continue;
            }
            let awaits_room =
                shards.iter().any(|shard| shard.has_owner && shard.requested < shard.targets.len());
            if !awaits_room || progress_at.elapsed() >= MAX_STALL {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stores the next batch of a shard's requests, and returns how many of them its list has taken.
    async fn request_next(&self, shard: &ShardTargets) -> Result<usize> {
        let next = shard.targets.iter().skip(shard.requested).take(BATCH_SIZE);
        let requests: Vec<KeyRequest> =
            next.map(|target| KeyRequest::Retry { id: target.id, attempts: target.deliveries }).collect();
        if requests.is_empty() {
            return Ok(0);
        }
        self.data.add_requests(&self.group, shard.shard, &requests, MAX_LIST_BYTES).await
    }

    fn must_stop(&self) -> bool {
        Instant::now() >= self.deadline || self.data.runtime.shutdown.is_terminating()
    }
}
