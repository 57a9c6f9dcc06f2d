//! Asks the owners to retry blocked messages now.
//!
//! A retry takes no mutex, changes no metadata and reads no message.
//!
//! Each request has its message's delivery count, so it affects no later attempt. Retries may fill
//! three quarters of a shard's list, which leaves room to skip a backlog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::{CoordinatorError, Result};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::key_operations::{RetryRequest, RetryResponse};
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{KeyReport, KeyState, SkipLimit};
use rsc_protocol::search::MessageRef;
use rsc_protocol::selection::Selection;
use tokio::time::Instant;

use super::blocked::{Blocked, Unexamined};
use super::requests::{BATCH_SIZE, MAX_DURATION, ShardRequests, follows_requests};
use super::skip_targets::read_pending;
use crate::admin::validate::check_request;
use crate::data::DataOperations;
use crate::data::selection::{self, ErrorCounts, matches_error, matches_key};
use crate::query::key_status;
use crate::stream::groups::load_group;

/// The most messages that one request retries.
const MAX_TARGETS: usize = 100_000;
/// The most messages whose `confirmWith` is sure to fit into the body of a request.
const MAX_CONFIRMED: usize = 15_000;
/// The number of shards that are worked on at a time, if Redis is nearby. Each can have a long list of keys.
const CONCURRENT_SHARDS: usize = 8;

/// One request to retry messages.
struct Retry {
    data: Arc<DataOperations>,
    group: GroupKey,
    /// Empty for all messages.
    selection: Selection,
    only: Option<BTreeSet<MessageRef>>,
    deadline: Instant,
}

/// A pending message that waits for another attempt, or may soon.
struct Target {
    id: EntryId,
    deliveries: u64,
    is_running: bool,
    /// Message data, which not every caller may see.
    last_error: Option<String>,
}

impl DataOperations {
    /// Makes the selected messages that wait for another attempt due now. The response has their errors.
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
        let operation = async move { retry.run(dry_run).await };
        self.run_request("retry", dry_run, operation).await
    }
}

/// Returns whether a retry covers a message. It outlasts a running attempt, and ends the delay that follows.
fn is_retryable(row: &KeyReport, selection: &Selection) -> bool {
    match row.state {
        KeyState::Failing | KeyState::Delayed | KeyState::Overdue => true,
        // A call that is merely long is not failing. A caller with its key may know that it is about to fail.
        KeyState::Running => row.last_error.is_some() || selection.key.is_some(),
        KeyState::Held | KeyState::Busy | KeyState::Behind | KeyState::Ok | KeyState::Unknown => false,
    }
}

impl Retry {
    async fn run(&self, dry_run: bool) -> Result<RetryResponse> {
        let group = load_group(&self.data.catalog, &self.group).await?;
        let mut response = RetryResponse { dry_run, ..RetryResponse::default() };
        let (targets, unexamined) = self.select(&group, &mut response).await?;
        // The messages may be with an owner that has to be refused.
        if targets.is_empty() {
            self.data.check_owners(&group, &unexamined).await?;
        }
        let being_read = key_status::shards_being_read(&group);
        let to_request = |target: &Target| KeyRequest::Retry { id: target.id, attempts: target.deliveries };
        let to_requests = |(&shard, targets): (&u32, &Vec<Target>)| ShardRequests {
            shard,
            has_owner: being_read.contains(shard),
            requests: targets.iter().map(to_request).collect(),
            stored: if dry_run { targets.len() } else { 0 },
        };
        let mut shards: Vec<ShardRequests> = targets.iter().map(to_requests).collect();
        self.data.store_requests(&self.group, &mut shards, self.deadline).await?;

        let mut errors = ErrorCounts::default();
        let mut without_owner = ShardSet::new();
        for (ShardRequests { shard, has_owner, stored, .. }, targets) in
            shards.into_iter().zip(targets.into_values())
        {
            response.remaining += (targets.len() - stored) as u64;
            if !has_owner {
                without_owner.insert(shard);
            }
            for target in targets.into_iter().take(stored) {
                response.running += u64::from(target.is_running);
                errors.add(target.last_error.as_deref());
                response.messages.push(MessageRef { id: target.id, shard_index: shard });
            }
        }
        response.errors = errors.most_frequent();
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
    ///
    /// Also returns the shards that it could not examine.
    async fn select(
        &self,
        group: &Group,
        response: &mut RetryResponse,
    ) -> Result<(BTreeMap<u32, Vec<Target>>, ShardSet)> {
        let searched: Vec<u32> = match &self.selection.key {
            Some(key) => {
                self.data.read_key_views(group, None, key).await?.shards_of_key(group, key).iter().collect()
            }
            None => group.read_set().iter().collect(),
        };
        let owners = &group.owners();
        let mut unexamined = Unexamined::default();
        let mut room = MAX_TARGETS;
        let mut shards = BTreeMap::new();
        let select_in = |shard: u32| async move {
            let mut unexamined = Unexamined::default();
            let targets = self.select_in(group, shard, owners.get(&shard).copied(), &mut unexamined).await?;
            Ok::<_, CoordinatorError>((shard, targets, unexamined))
        };
        let concurrency = self.data.storage.concurrency(CONCURRENT_SHARDS);
        let mut selections = stream::iter(searched).map(select_in).buffered(concurrency);
        while let Some((shard, mut targets, left_out)) = selections.try_next().await? {
            unexamined.keys += left_out.keys;
            unexamined.shards.extend(left_out.shards.iter());
            response.remaining += targets.len().saturating_sub(room) as u64;
            targets.truncate(room);
            room -= targets.len();
            if !targets.is_empty() {
                shards.insert(shard, targets);
            }
        }
        response.warnings = unexamined.warnings();
        Ok((shards, unexamined.shards))
    }

    async fn select_in(
        &self,
        group: &Group,
        shard: u32,
        owner: Option<&str>,
        unexamined: &mut Unexamined,
    ) -> Result<Vec<Target>> {
        let mut targets = Vec::new();
        let pending = read_pending(&self.data, &self.group, shard, &[]).await?.count;
        if pending == 0 {
            return Ok(targets);
        }
        let key = self.selection.key.as_ref();
        let blocked = if self.data.must_stop(self.deadline) {
            None
        } else {
            Blocked::read(&self.data, &self.group, shard, key).await?
        };
        let is_supported = |blocked: &Blocked| {
            owner.is_none_or(|owner| follows_requests(group, owner, Some(&blocked.report)))
        };
        let Some(blocked) = blocked.filter(is_supported) else {
            unexamined.shards.insert(shard);
            return Ok(targets);
        };
        unexamined.keys += blocked.unlisted.min(pending);
        let is_selected = |row: &&KeyReport| {
            let message = MessageRef { id: row.id, shard_index: shard };
            is_retryable(row, &self.selection)
                && matches_key(&self.selection, blocked.whole_key(row.id, key).map(FieldText::as_ref))
                && matches_error(&self.selection, row.last_error.as_deref())
                && self.only.as_ref().is_none_or(|only| only.contains(&message))
        };
        let ids: Vec<EntryId> = blocked.rows.values().filter(is_selected).map(|row| row.id).collect();
        for ids in ids.chunks(BATCH_SIZE) {
            for (id, deliveries) in read_pending(&self.data, &self.group, shard, ids).await?.entries {
                let row = blocked.rows.get(&id);
                let is_running = row.is_some_and(|row| row.state.is_in_handler());
                let last_error = row.and_then(|row| row.last_error.clone());
                targets.push(Target { id, deliveries, is_running, last_error });
            }
        }
        Ok(targets)
    }
}
