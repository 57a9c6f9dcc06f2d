//! Lists a group's blocked and busiest keys (protocol: "Blocked keys").

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use moka::future::Cache;
use rsc_actors::storage::{Storage, retained};
use rsc_group_core::Group;
use rsc_protocol::envelope;
use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{KeyReport, KeyState, PendingKey, PendingResponse, shorten_key};
use rsc_protocol::retained::RetainedKeys;
use rsc_store::{MessageRange, MessageStore, ShardPending, StoreError};

/// Number of shards read concurrently.
const MAX_IN_FLIGHT: usize = 16;
const MAX_ROWS: usize = 100;
/// The rows that are kept for the busiest keys, however many keys are blocked.
const MIN_BUSY_ROWS: usize = 10;
/// The rows that are kept for running handlers, however many keys are failing.
const MIN_RUNNING_ROWS: usize = 10;
/// A request reads no more keys after this many bytes of messages. The next one continues.
const MAX_READ_BYTES: u64 = 8 << 20;
const MAX_CACHED_KEYS: u64 = 10_000;
const KEY_CACHE_TTL: Duration = Duration::from_mins(10);

/// The keys of recently listed messages, by stream, shard and ID.
///
/// Redis copies a whole message to return one field, and a blocked message is listed again and again.
pub(super) struct MessageKeys(Cache<(String, u32, EntryId), Option<FieldText>>);

impl MessageKeys {
    pub(super) fn new() -> Self {
        MessageKeys(Cache::builder().max_capacity(MAX_CACHED_KEYS).time_to_live(KEY_CACHE_TTL).build())
    }

    /// Adds the keys that the owners have not reported.
    async fn fill_in(
        &self,
        messages: &dyn MessageStore,
        prefix: &str,
        rows: &mut [PendingKey],
    ) -> Result<(), StoreError> {
        let mut read_bytes = 0;
        for row in rows.iter_mut().filter(|row| row.key.is_none()) {
            let place = (prefix.to_owned(), row.shard_index, row.id);
            if let Some(key) = self.0.get(&place).await {
                row.key = key;
            } else if read_bytes < MAX_READ_BYTES {
                let page = messages.messages(prefix, row.shard_index, &MessageRange::only(row.id)).await?;
                let Some(message) = page.messages.first() else { continue };
                let sizes = message.fields.iter().map(|(name, value)| (name.len() + value.len()) as u64);
                read_bytes += sizes.sum::<u64>() + message.omitted_bytes.unwrap_or(0);
                row.key = envelope::field(&message.fields, envelope::KEY).map(shorten_key);
                self.0.insert(place, row.key.clone()).await;
            }
        }
        Ok(())
    }
}

/// Combines the reports, retained keys and pending entries of the shards that `group` reads.
pub(super) async fn list(
    storage: &Storage,
    messages: &dyn MessageStore,
    message_keys: &MessageKeys,
    group: &Group,
) -> Result<PendingResponse, StoreError> {
    let owners = group.owners();
    let owner_of = |shard| owners.get(&shard).map(|owner| (*owner).to_owned());
    let shards: Vec<(u32, Option<String>)> =
        group.read_set().iter().map(|shard| (shard, owner_of(shard))).collect();
    let mut shards = stream::iter(shards)
        .map(|(shard, owner)| list_shard(storage, messages, group, shard, owner))
        .buffer_unordered(messages.concurrency(MAX_IN_FLIGHT));
    let mut all = PendingResponse::default();
    while let Some(shard) = shards.try_next().await? {
        all.pending = all.pending.saturating_add(shard.pending);
        all.blocked_keys = all.blocked_keys.saturating_add(shard.blocked_keys);
        all.keys.extend(shard.keys);
        keep_most_important(&mut all.keys);
    }
    message_keys.fill_in(messages, group.key.stream_prefix(), &mut all.keys).await?;
    for row in &mut all.keys {
        row.is_held = is_held(group, row);
    }
    all.blocked_keys = all.blocked_keys.saturating_add(count_only_held(&all.keys));
    Ok(all)
}

/// Counts the held keys that are not counted already for their older messages in another shard.
fn count_only_held(rows: &[PendingKey]) -> u64 {
    let keys_in = |is_wanted: fn(KeyState) -> bool| -> HashSet<&FieldText> {
        rows.iter().filter(|row| is_wanted(row.state)).filter_map(|row| row.key.as_ref()).collect()
    };
    let held = keys_in(|state| state == KeyState::Held);
    let counted = keys_in(|state| !matches!(state, KeyState::Held | KeyState::Busy | KeyState::Unknown));
    held.difference(&counted).count() as u64
}

fn is_held(group: &Group, row: &PendingKey) -> bool {
    let hash = row.key.as_ref().map(|FieldText(key)| key_hash(key));
    // The hash of a key that was cut does not match, but its owner still reports the newer message.
    row.state == KeyState::Held || hash.is_some_and(|hash| group.ordering.is_held(hash))
}

fn keep_most_important(rows: &mut Vec<PendingKey>) {
    rows.sort_by_key(|row| {
        let is_busy = row.state == KeyState::Busy;
        (is_busy, row.state, Reverse(row.queue_length.filter(|_| is_busy)), row.id, row.shard_index)
    });
    let mut busy = rows.split_off(rows.partition_point(|row| row.state != KeyState::Busy));
    let max_blocked = MAX_ROWS - busy.len().min(MIN_BUSY_ROWS);
    let running = rows.iter().filter(|row| row.state.is_in_handler()).count();
    let failing = rows.partition_point(|row| row.state == KeyState::Failing);
    let kept_failing = failing.min(max_blocked - running.min(MIN_RUNNING_ROWS));
    rows.drain(kept_failing..failing);
    rows.truncate(max_blocked);
    busy.truncate(MAX_ROWS - rows.len());
    rows.append(&mut busy);
}

async fn list_shard(
    storage: &Storage,
    messages: &dyn MessageStore,
    group: &Group,
    shard: u32,
    owner: Option<String>,
) -> Result<PendingResponse, StoreError> {
    let ShardPending { now_ms, count, mut entries, report, skips } =
        messages.pending(&group.key, shard, &[]).await?;
    // The keys in the report of a shard without pending messages have been finished since.
    let report = report.filter(|_| count > 0).unwrap_or_default();
    let is_current = owner.as_deref().is_some_and(|owner| report.is_from(owner, group.instance_id_of(owner)));
    let reported: BTreeMap<EntryId, KeyReport> = report.keys.into_iter().map(|row| (row.id, row)).collect();
    let retained = if count > 0 { retained::poll(storage, &group.key, shard).await? } else { Arc::default() };
    let jobs = oldest_jobs(&retained);
    let unchecked: Vec<EntryId> =
        reported.keys().chain(jobs.keys()).filter(|id| !entries.contains_key(id)).copied().collect();
    if !unchecked.is_empty() {
        entries.extend(messages.pending(&group.key, shard, &unchecked).await?.entries);
    }

    // A former owner's report still has the last error.
    let from_redis = |id: EntryId, attempts: u64| PendingKey {
        key: reported.get(&id).and_then(|row| row.key.clone()),
        shard_index: shard,
        id,
        state: KeyState::Unknown,
        age_ms: now_ms.saturating_sub(id.milliseconds),
        attempts,
        last_error: reported.get(&id).and_then(|row| row.last_error.clone()),
        queue_length: None,
        owner: owner.clone(),
        is_skipped: skips.contains(&id),
        is_held: false,
        retained_by: None,
    };
    let mut keys: Vec<PendingKey> = if is_current {
        // A busy key has usually moved on to another message since the report.
        let is_valid = |row: &&KeyReport| match row.state {
            KeyState::Busy => true,
            // Without a resize, an owner holds a key only for a retained job, which has its own row.
            KeyState::Held if !group.ordering.is_waiting() => false,
            _ => entries.contains_key(&row.id),
        };
        let from_report = |row: &KeyReport| PendingKey {
            state: row.state,
            queue_length: Some(row.queue_length),
            ..from_redis(row.id, row.attempts)
        };
        reported.values().filter(is_valid).map(from_report).collect()
    } else {
        entries.iter().map(|(id, deliveries)| from_redis(*id, *deliveries)).collect()
    };
    let mut blocked_keys = 0;
    if is_current {
        // Held keys are counted once all shards are known.
        let is_finished = |row: &&KeyReport| {
            !matches!(row.state, KeyState::Held | KeyState::Busy) && !entries.contains_key(&row.id)
        };
        let finished = reported.values().filter(is_finished).count() as u64;
        blocked_keys =
            report.blocked_keys.saturating_sub(report.held_keys).saturating_sub(finished).min(count);
    }

    // The records know better than any report, which may be older than they are.
    keys.retain(|row| retained.find(row.id).is_none());
    let mut running = 0;
    for (id, member_id) in jobs {
        let Some(&deliveries) = entries.get(&id) else { continue };
        let row = reported.get(&id).filter(|_| is_current);
        running += 1;
        keys.push(PendingKey {
            state: KeyState::Running,
            queue_length: row.map(|row| row.queue_length),
            retained_by: Some(member_id.to_owned()),
            ..from_redis(id, row.map_or(deliveries, |row| row.attempts).max(1))
        });
    }
    Ok(PendingResponse { pending: count, blocked_keys: blocked_keys.max(running), keys })
}

/// Returns the first message and the member of as many retained keys as a response can list.
fn oldest_jobs(retained: &RetainedKeys) -> BTreeMap<EntryId, &str> {
    let jobs: BTreeMap<EntryId, &str> = retained
        .running()
        .filter_map(|(record, key)| Some((*key.ids.first()?, record.member_id.as_str())))
        .collect();
    jobs.into_iter().take(MAX_ROWS).collect()
}
