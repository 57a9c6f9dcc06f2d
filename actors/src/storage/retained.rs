//! Finds the handlers that still run in a shard's former owner (protocol: "Retained keys").
//!
//! A record expires once one process has seen its stamp unchanged for a lease. That is longer than a
//! request lasts, so all readers of this process share what they have seen. A restart only begins the
//! wait again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::retained::{ExpiredRecord, ExpiryWatch, RetainedKeys};
use rsc_protocol::{GroupKey, pluralize};
use rsc_store::StoreError;
use tokio::time::Instant;

use super::Storage;

const MAX_CONCURRENT_READS: usize = 32;
/// Bounds the memory for groups that are deleted, or no longer read, while they have records.
const FORGET_AFTER: Duration = Duration::from_hours(1);

/// The records of the shards that have any.
pub type RetainedShards = BTreeMap<u32, Arc<RetainedKeys>>;

/// The records that this process has last seen.
pub struct SeenRecords {
    origin: Instant,
    groups: Mutex<HashMap<GroupKey, SeenGroup>>,
}

#[derive(Default)]
struct SeenGroup {
    seen_at: Duration,
    shards: BTreeMap<u32, SeenShard>,
}

#[derive(Default)]
struct SeenShard {
    records: Arc<RetainedKeys>,
    expiry: ExpiryWatch,
}

impl SeenRecords {
    pub(crate) fn new() -> Self {
        SeenRecords { origin: Instant::now(), groups: Mutex::default() }
    }

    /// Returns a group's records as they were last read.
    #[must_use]
    pub fn of(&self, group: &GroupKey) -> RetainedShards {
        let groups = self.groups.lock();
        let shards = groups.get(group).into_iter().flat_map(|seen| &seen.shards);
        shards.map(|(shard, seen)| (*shard, Arc::clone(&seen.records))).collect()
    }

    /// Notes the records in a reply, and returns those that have expired.
    fn observe(&self, group: &GroupKey, shard: u32, records: &Arc<RetainedKeys>) -> Vec<ExpiredRecord> {
        let now = self.origin.elapsed();
        let mut groups = self.groups.lock();
        if records.is_empty() {
            if let Some(seen) = groups.get_mut(group) {
                seen.shards.remove(&shard);
            }
            return Vec::new();
        }
        groups.retain(|_, seen| now.saturating_sub(seen.seen_at) < FORGET_AFTER);
        let seen = groups.entry(group.clone()).or_default();
        seen.seen_at = now;
        let seen = seen.shards.entry(shard).or_default();
        seen.records = Arc::clone(records);
        seen.expiry.observe(records, now);
        seen.expiry.expired(now)
    }
}

/// Reads the records of `shards`, and returns whether they [are free](Group::are_free).
///
/// # Errors
/// Fails if the records cannot be read.
pub async fn are_free(storage: &Storage, group: &Group, shards: &ShardSet) -> Result<bool, StoreError> {
    if !group.are_released(shards) {
        return Ok(false);
    }
    let retained = poll_all(storage, &group.key, shards).await?;
    Ok(group.are_free(shards, retained.values().map(Arc::as_ref)))
}

/// Like [`poll`], for several shards.
///
/// # Errors
/// Fails as soon as one shard cannot be read.
pub async fn poll_all(
    storage: &Storage,
    group: &GroupKey,
    shards: &ShardSet,
) -> Result<RetainedShards, StoreError> {
    let shards: Vec<u32> = shards.iter().collect();
    let poll_one = |shard| async move {
        let records = poll(storage, group, shard).await?;
        Ok((!records.is_empty()).then_some((shard, records)))
    };
    let polls =
        stream::iter(shards).map(poll_one).buffer_unordered(storage.concurrency(MAX_CONCURRENT_READS));
    polls.try_filter_map(|found| std::future::ready(Ok(found))).try_collect().await
}

/// Reads a shard's records, and removes those that have expired.
///
/// # Errors
/// Fails if they cannot be read. A record that cannot be removed is returned like any other.
pub async fn poll(storage: &Storage, group: &GroupKey, shard: u32) -> Result<Arc<RetainedKeys>, StoreError> {
    let Some(messages) = storage.store.message_store() else { return Ok(Arc::default()) };
    let records = Arc::new(messages.retained(group, shard).await?);
    let expired = storage.retained.observe(group, shard, &records);
    if expired.is_empty() {
        return Ok(records);
    }
    match messages.remove_expired(group, shard, &expired).await {
        Ok(remaining) => {
            tracing::info!(%group, shard, records = expired.len(), "retained keys were not renewed in time");
            let remaining = Arc::new(remaining);
            storage.retained.observe(group, shard, &remaining);
            Ok(remaining)
        }
        Err(error) => {
            tracing::warn!(%group, shard, %error, "failed to remove expired retained keys");
            Ok(records)
        }
    }
}

/// Removes the records of the incarnations whose processes have ended (protocol: "Executing a will").
///
/// Returns whether none of their records is left.
///
/// # Errors
/// Fails if a shard cannot be read or written, but only after it has tried all others.
pub async fn remove_left_by(
    storage: &Storage,
    group: &Group,
    instance_ids: &BTreeSet<String>,
) -> Result<bool, StoreError> {
    let Some(messages) = storage.store.message_store() else { return Ok(true) };
    let has_ended = |instance_id: &str| instance_ids.contains(instance_id);
    let remove_from = |shard| async move {
        let left = messages.retained(&group.key, shard).await?.left_by(has_ended);
        if left.is_empty() {
            return Ok(true);
        }
        let remaining = Arc::new(messages.remove_expired(&group.key, shard, &left).await?);
        storage.retained.observe(&group.key, shard, &remaining);
        // The last renewal of a process can arrive after its will.
        let is_done = remaining.left_by(has_ended).is_empty();
        if is_done {
            tracing::info!(group = %group.key, shard, "freed the retained keys of a process that has ended");
        }
        Ok(is_done)
    };
    let shards: Vec<u32> = group.read_set().iter().collect();
    let results: Vec<Result<bool, StoreError>> = stream::iter(shards)
        .map(remove_from)
        .buffer_unordered(storage.concurrency(MAX_CONCURRENT_READS))
        .collect()
        .await;
    results.into_iter().try_fold(true, |are_all_done, is_done| Ok(is_done? && are_all_done))
}

/// Describes the jobs, as in `2 long jobs of member "a" in shards 0-1`. Returns `None` if there are none.
#[must_use]
pub fn describe(retained: &RetainedShards, shards: &ShardSet) -> Option<String> {
    let mut jobs = 0;
    let mut members = BTreeSet::new();
    let mut occupied = ShardSet::new();
    for (shard, records) in retained.iter().filter(|(shard, _)| shards.contains(**shard)) {
        jobs += records.running().count() as u64;
        members.extend(records.0.values().map(|record| &record.member_id));
        occupied.insert(*shard);
    }
    let first = members.first()?;
    let others = match members.len() as u64 - 1 {
        0 => String::new(),
        count => format!(" and {}", pluralize(count, "other")),
    };
    let jobs = pluralize(jobs, "long job");
    Some(format!("{jobs} of member {first:?}{others} in {}", occupied.describe()))
}
