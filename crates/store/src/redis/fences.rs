//! Runs `fence.lua` and `scan.lua`, and parses their replies (protocol: "Key order").

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use redis::Value;
use rsc_group_core::{ScanReply, ScanRequest, ScannedMessage, ShardFence, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::hash::key_hash;
use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::{MAX_SHARD_COUNT, ShardLayout};
use rsc_redis::{KeyHint, WrongTypeError};
use tokio::time::Instant;

use super::RedisStore;
use super::reply::{bytes, list, number, optional, parse_id, row, unexpected};
use super::scripts::SCRIPTS;
use super::shard_batches::BatchScript;
use crate::api::fences::Fences;
use crate::api::traits::MessageStore;
use crate::api::types::StoreError;

/// Number of shards read concurrently.
const MAX_IN_FLIGHT: usize = 32;
/// A smaller message is read again with each measurement.
const MIN_CACHED_BYTES: u64 = 64 << 10;
/// A large message is read again at about this rate, to notice that it was deleted.
const REREAD_BYTES_PER_MS: u64 = 256;
const MAX_CACHE_TIME: Duration = Duration::from_mins(1);

/// The oldest unacknowledged messages that are too large to read with each measurement.
///
/// Redis copies a whole message to return one field, and a blocked message stays the oldest for days.
#[derive(Debug, Default)]
pub(super) struct OldestMessages {
    /// By shard key and consumer group.
    entries: Mutex<HashMap<(String, String), OldestMessage>>,
}

#[derive(Clone, Debug)]
struct OldestMessage {
    /// The group's position, as `fence.lua` describes it.
    position: String,
    message: ScannedMessage,
    expires_at: Instant,
}

impl OldestMessages {
    fn get(&self, reader: &(String, String)) -> Option<OldestMessage> {
        self.entries.lock().get(reader).filter(|oldest| oldest.expires_at > Instant::now()).cloned()
    }

    fn insert(&self, reader: (String, String), position: String, message: ScannedMessage, size: u64) {
        let now = Instant::now();
        let expires_at = now + Duration::from_millis(size / REREAD_BYTES_PER_MS).min(MAX_CACHE_TIME);
        let mut entries = self.entries.lock();
        entries.retain(|_, oldest| oldest.expires_at > now);
        entries.insert(reader, OldestMessage { position, message, expires_at });
    }
}

#[async_trait]
impl Fences for RedisStore {
    async fn fences(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        raise_to: Option<ShardLayout>,
        group: Option<&str>,
    ) -> Result<BTreeMap<u32, ShardFence>, StoreError> {
        let raise: Vec<String> = raise_to.into_iter().flat_map(layout_arguments).collect();
        self.read_fences(stream_prefix, shards, group.unwrap_or_default(), &raise).await
    }

    async fn fence_epochs(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
    ) -> Result<BTreeMap<u32, u64>, StoreError> {
        let source = include_str!("lua/fence_epochs.lua");
        let script = BatchScript { name: "fence", source, arguments: &[] };
        let rows = self.read_shards(script, shards, |shard| fence_key(stream_prefix, shard)).await?;
        let parse = |(shard, epoch)| Some((shard, lossy_text(epoch).ok()?.parse().ok()?));
        Ok(rows.into_iter().filter_map(parse).collect())
    }

    async fn mark_full(&self, stream_prefix: &str, shards: &ShardSet) -> Result<ShardSet, StoreError> {
        let marks = shards.iter().map(|shard| async move {
            let key = shard_key(stream_prefix, shard);
            let fence = fence_key(stream_prefix, shard);
            match self.run_bulk::<&str>(&SCRIPTS.mark_full, &[&key, &fence], &[]).await {
                Ok(is_marked) => Ok((number(is_marked)? != 0).then_some(shard)),
                // A damaged fence must not keep the other shards from being marked.
                Err(StoreError::Rejected(error)) => {
                    tracing::debug!(key, %error, "failed to mark a shard as full");
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        });
        let marked: Vec<Option<u32>> =
            stream::iter(marks).buffer_unordered(self.concurrency(MAX_IN_FLIGHT)).try_collect().await?;
        Ok(marked.into_iter().flatten().collect())
    }

    async fn full_shards(&self, stream_prefix: &str, shards: &ShardSet) -> Result<ShardSet, StoreError> {
        let script =
            BatchScript { name: "fence", source: include_str!("lua/full_marks.lua"), arguments: &[] };
        let marked = self.read_shards(script, shards, |shard| fence_key(stream_prefix, shard)).await?;
        Ok(marked.into_keys().collect())
    }

    async fn clear_full_marks(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        min_age: Duration,
    ) -> Result<ShardSet, StoreError> {
        let source = include_str!("lua/clear_full_marks.lua");
        let min_age_ms = min_age.as_millis().to_string();
        let script = BatchScript { name: "clear_full_marks", source, arguments: &[&min_age_ms] };
        let kept = self.read_shards(script, shards, |shard| fence_key(stream_prefix, shard)).await?;
        Ok(kept.into_keys().collect())
    }

    async fn scan(
        &self,
        group: &GroupKey,
        shard: u32,
        request: &ScanRequest,
    ) -> Result<ScanReply, StoreError> {
        let mut arguments = vec![group.consumer_group().to_owned()];
        match request {
            ScanRequest::Pending { after, limit } => {
                arguments.extend(["PENDING".to_owned(), after.to_string(), limit.to_string()]);
            }
            ScanRequest::Messages { after, limit } => {
                arguments.extend(["MESSAGES".to_owned(), after.to_string(), limit.to_string()]);
            }
            ScanRequest::Acknowledged(ids) => {
                arguments.push("ACKNOWLEDGED".to_owned());
                arguments.extend(ids.iter().map(ToString::to_string));
            }
        }
        let key = shard_key(group.stream_prefix(), shard);
        let reply = self.run_bulk(&SCRIPTS.scan, &[&key], &arguments).await?;
        let [last_delivered, queues, resume_after, acknowledged] = row(reply)?;
        let mut messages = Vec::new();
        for queue in list(queues)? {
            messages.extend(parse_queue(queue)?);
        }
        messages.sort_by_key(|message| message.id);
        Ok(ScanReply {
            last_delivered: parse_id(last_delivered)?,
            messages,
            resume_after: optional(resume_after, parse_id)?,
            acknowledged: parse_ids(acknowledged)?.into_iter().collect(),
        })
    }

    async fn create_fenced(
        &self,
        group: &GroupKey,
        shards: &ShardSet,
        layout: ShardLayout,
    ) -> Result<(), StoreError> {
        let mut raise = layout_arguments(layout).to_vec();
        raise.push(group.consumer_group().to_owned());
        self.read_fences(group.stream_prefix(), shards, "", &raise).await.map(drop)
    }
}

/// Returns the arguments with which the Lua function `raise_fence` takes a layout.
pub(super) fn layout_arguments(layout: ShardLayout) -> [String; 3] {
    [layout.epoch.to_string(), layout.shard_count.to_string(), layout.previous_shard_count.to_string()]
}

impl RedisStore {
    /// Runs `fence.lua` on each shard. `raise` has its arguments from the third on.
    async fn read_fences(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        group: &str,
        raise: &[String],
    ) -> Result<BTreeMap<u32, ShardFence>, StoreError> {
        let reads = shards.iter().map(|shard| async move {
            Ok((shard, self.read_fence(stream_prefix, shard, group, raise).await?))
        });
        stream::iter(reads).buffer_unordered(self.concurrency(MAX_IN_FLIGHT)).try_collect().await
    }

    async fn read_fence(
        &self,
        stream_prefix: &str,
        shard: u32,
        group: &str,
        raise: &[String],
    ) -> Result<ShardFence, StoreError> {
        let key = shard_key(stream_prefix, shard);
        let fence_key = fence_key(stream_prefix, shard);
        let reader = (key.clone(), group.to_owned());
        let cached = self.oldest_messages.get(&reader);
        let cached_position = cached.as_ref().map(|cached| cached.position.clone()).unwrap_or_default();
        let arguments = [&[group.to_owned(), cached_position], raise].concat();
        let reply = self.run_bulk(&SCRIPTS.fence, &[&key, &fence_key], &arguments).await?;

        let [exists, fields, position, message, size] = row(reply)?;
        let mut fence = parse_fence(&fence_key, fields)?;
        fence.exists = number(exists)? != 0;
        let size = number(size)?;
        let message = optional(message, parse_queue)?.and_then(|mut queue| queue.pop());
        let oldest = match (optional(position, lossy_text)?, message) {
            (Some(_), None) => cached.map(|cached| cached.message),
            (Some(position), Some(message)) if size >= MIN_CACHED_BYTES => {
                self.oldest_messages.insert(reader, position, message, size);
                Some(message)
            }
            (_, message) => message,
        };
        if let Some(oldest) = oldest {
            fence.oldest_epoch = Some(fence.epoch_of(oldest.id, oldest.stamp));
            fence.oldest_key_hash = oldest.key_hash;
        }
        Ok(fence)
    }
}

/// Parses one or more messages that share a stamp and a key.
fn parse_queue(queue: Value) -> Result<Vec<ScannedMessage>, StoreError> {
    let [ids, stamp, key] = row(queue)?;
    let stamp = optional(stamp, lossy_text)?.and_then(|stamp| stamp.parse().ok());
    let key_hash = optional(key, bytes)?.map(|key| key_hash(&key));
    Ok(parse_ids(ids)?.into_iter().map(|id| ScannedMessage { id, stamp, key_hash }).collect())
}

fn parse_ids(ids: Value) -> Result<Vec<EntryId>, StoreError> {
    let parse = |id: &str| id.parse().map_err(|error| unexpected(&format!("{error}")));
    lossy_text(ids)?.split_ascii_whitespace().map(parse).collect()
}

fn parse_fence(key: &str, fields: Value) -> Result<ShardFence, StoreError> {
    let fields: Vec<String> = list(fields)?.into_iter().map(lossy_text).collect::<Result<_, _>>()?;
    let fields = fields.as_chunks().0.iter().map(|[name, value]| (name.as_str(), value.as_str())).collect();
    parse_fields(&fields).ok_or_else(|| damaged_fence(key))
}

pub(super) fn damaged_fence(key: &str) -> StoreError {
    let found = Some("damaged value".to_owned());
    WrongTypeError { key: key.to_owned(), found, expected: "a valid fence", hint: KeyHint::Delete }.into()
}

fn parse_fields(fields: &BTreeMap<&str, &str>) -> Option<ShardFence> {
    if fields.is_empty() {
        return Some(ShardFence::default());
    }
    let count = |name| fields.get(name)?.parse().ok().filter(|count| *count <= MAX_SHARD_COUNT);
    let layout = ShardLayout {
        epoch: fields.get("epoch")?.parse().ok()?,
        shard_count: count("shardCount")?,
        previous_shard_count: count("previousShardCount")?,
    };
    let boundary = |(name, last_id): (&&str, &&str)| {
        let epoch = name.strip_prefix("after:")?.parse().ok()?;
        Some((epoch, last_id.parse().ok()?))
    };
    // Later epochs must be valid too.
    (layout.is_valid() && layout.epoch <= MAX_COUNTER / 2).then_some(ShardFence {
        layout: Some(layout),
        max_shard_count: count("maxShardCount")?,
        boundaries: fields.iter().filter_map(boundary).collect(),
        ..ShardFence::default()
    })
}

fn lossy_text(value: Value) -> Result<String, StoreError> {
    Ok(String::from_utf8_lossy(&bytes(value)?).into_owned())
}
