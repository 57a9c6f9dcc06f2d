//! Monitoring reads of Redis streams (protocol 8): how far shards are read, who has what pending, the records
//! themselves, a group's history. They take no mutex, write nothing, and decide nothing.
//!
//! Who watches a screen must not keep Redis busy: answers of the store are shown again for a second, the same
//! question is asked once at a time, and a few questions at a time go to the store at all.

mod views;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use moka::future::Cache;
use rsc_core::{Group, ShardSet};
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::{
    ConsumptionResponse, EntryId, HistoryEntry, HistoryResponse, Message, MessagesResponse, OffsetsResponse,
    RecordOrder,
};
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{HistoryPage, MessagePage, MessageRange, ShardView, StoreError};
use serde_json::Value;
use tokio::sync::Semaphore;

use crate::meter;
use crate::reads::{self, Presence};
use crate::refusal::CoordinatorError;
use crate::shared::Services;
use crate::{Coordinator, streams};

/// Questions that are with the store at a time, per process.
const MAX_CONCURRENT_READS: usize = 4;
/// How long a question waits for its turn.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an answer is shown again.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Groups whose answers are remembered.
const MAX_CACHED_GROUPS: u64 = 1_000;
/// Kibibytes of records that are remembered.
const MAX_CACHED_MESSAGES_KIB: u64 = 64 * 1024;
/// Above the highest shard on record, so many indexes in a row without a stream end the search for further ones.
const SCAN_WINDOW: u32 = 256;

/// A group as its record stood at one version.
type GroupVersion = (GroupKey, u64);
/// Pending entries by consumer, by shard; `None` where there is no such stream or group.
type Pending = BTreeMap<u32, Option<Vec<(String, u64)>>>;

/// What was read a moment ago, and the permits for reading more.
pub(crate) struct StreamReader {
    permits: Semaphore,
    views: Cache<GroupVersion, Arc<BTreeMap<u32, ShardView>>>,
    pending: Cache<GroupVersion, Arc<Pending>>,
    messages: Cache<(String, u32, MessageRange), Arc<MessagePage>>,
    histories: Cache<(GroupKey, Option<EntryId>, usize), Arc<HistoryPage>>,
}

impl Default for StreamReader {
    fn default() -> Self {
        fn group_cache<K, V>() -> Cache<K, V>
        where
            K: std::hash::Hash + Eq + Send + Sync + 'static,
            V: Clone + Send + Sync + 'static,
        {
            Cache::builder().max_capacity(MAX_CACHED_GROUPS).time_to_live(CACHE_TTL).build()
        }
        let messages = Cache::builder()
            .weigher(|_, page: &Arc<MessagePage>| kibibytes(page))
            .max_capacity(MAX_CACHED_MESSAGES_KIB)
            .time_to_live(CACHE_TTL)
            .build();
        StreamReader {
            permits: Semaphore::new(MAX_CONCURRENT_READS),
            views: group_cache(),
            pending: group_cache(),
            messages,
            histories: group_cache(),
        }
    }
}

/// What a page weighs in the memory, a record's own weight included.
fn kibibytes(page: &MessagePage) -> u32 {
    let fields = page.messages.iter().flat_map(|message| &message.fields);
    let bytes: usize = fields.map(|(name, value)| name.len() + value.len() + 64).sum();
    u32::try_from(bytes / 1024 + 1).unwrap_or(u32::MAX)
}

impl StreamReader {
    /// Asks the store once it is this question's turn.
    async fn limited<T>(
        &self,
        query: &'static str,
        group: &GroupKey,
        read: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<Arc<T>, CoordinatorError> {
        let Ok(Ok(_permit)) = tokio::time::timeout(PERMIT_TIMEOUT, self.permits.acquire()).await else {
            meter::stream_read(query, "overloaded");
            let message = format!(
                "{MAX_CONCURRENT_READS} monitoring reads of streams are under way and took too long: try again later"
            );
            return Err(CoordinatorError::new(ErrorCode::CoordinatorOverloaded, message));
        };
        let result = read.await;
        meter::stream_read(query, if result.is_ok() { "done" } else { "failed" });
        result.map(Arc::new).map_err(|error| CoordinatorError::store_logged(&error, query, &group.hash_tag()))
    }
}

/// Which records of a shard are asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessagesQuery {
    /// The shard.
    pub shard_index: u32,
    /// The lowest id, inclusive.
    pub lowest: EntryId,
    /// The highest id, inclusive; below `lowest`: nothing is asked for.
    pub highest: EntryId,
    /// The order.
    pub order: RecordOrder,
    /// How many records at most, at least 1.
    pub limit: usize,
}

impl Coordinator {
    /// How far each shard of a group's stream is read.
    ///
    /// # Errors
    /// As [`Coordinator::group`]; `COORDINATOR_OVERLOADED`.
    pub async fn offsets(&self, key: &GroupKey) -> Result<OffsetsResponse, CoordinatorError> {
        let services = self.services();
        let group = reads::group(services, key).await?;
        let cache = &services.stream_reads;
        let fetch = cache.limited("offsets", key, inspect_shards(services, &group));
        let views = cache.views.try_get_with((key.clone(), group.metadata_version), fetch).await;
        let views = views.map_err(|error| (*error).clone())?;
        let groups = match views::any_backlog(&views) {
            // Which of them are coordinated is a remark; a broken record among them does not matter here.
            true => streams::load_stream_groups(services, key.stream_prefix()).await.unwrap_or_default(),
            false => Vec::new(),
        };
        Ok(views::offsets(&group, &groups, &views))
    }

    /// What each member of a group reads, by its own words and by Redis'.
    ///
    /// # Errors
    /// As [`Coordinator::group`]; `COORDINATOR_OVERLOADED`.
    pub async fn consumption(&self, key: &GroupKey) -> Result<ConsumptionResponse, CoordinatorError> {
        let services = self.services();
        let group = reads::group(services, key).await?;
        let cache = &services.stream_reads;
        let shards = views::consumed_shards(&group);
        let (prefix, name) = (key.stream_prefix(), key.consumer_group());
        let fetch =
            cache.limited("consumption", key, services.store.pending_by_consumer(prefix, name, &shards));
        let pending = cache.pending.try_get_with((key.clone(), group.metadata_version), fetch).await;
        let pending = pending.map_err(|error| (*error).clone())?;
        Ok(views::consumption(&group, &pending))
    }

    /// Records of one shard.
    ///
    /// # Errors
    /// As [`Coordinator::group`]; `COORDINATOR_OVERLOADED`; `NOT_FOUND` for a shard that no record names and
    /// that has no stream.
    pub async fn messages(
        &self,
        key: &GroupKey,
        query: &MessagesQuery,
    ) -> Result<MessagesResponse, CoordinatorError> {
        let services = self.services();
        let group = reads::group(services, key).await?;
        let cache = &services.stream_reads;
        let (prefix, shard) = (key.stream_prefix(), query.shard_index);
        let newest_first = query.order == RecordOrder::Desc;
        let (lowest, highest) = (query.lowest, query.highest);
        let range = MessageRange { lowest, highest, newest_first, limit: query.limit };
        let fetch = cache.limited("messages", key, services.store.messages(prefix, shard, &range));
        let page = cache.messages.try_get_with((prefix.to_owned(), shard, range), fetch).await;
        let page = page.map_err(|error| (*error).clone())?;
        let is_stream = page.key_type.as_deref() == Some("stream");
        if !is_stream && !views::known_shards(&group).contains(shard) {
            let message = format!(
                "stream {prefix} has no shard {shard}: it has {}, GET …/offsets lists them and what is left of removed ones",
                rsc_protocol::pluralize(group.shard_count, "shard")
            );
            return Err(CoordinatorError::new(ErrorCode::NotFound, message));
        }
        Ok(messages_response(key, query, &page))
    }

    /// At most `limit` entries of a group's history, newest first, below `before`. Also of a group whose record is
    /// missing or unreadable.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`, `REDIS_UNAVAILABLE`, `COORDINATOR_OVERLOADED`.
    pub async fn history(
        &self,
        key: &GroupKey,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryResponse, CoordinatorError> {
        let services = self.services();
        if let Presence::Absent(_) = reads::presence(services, key).await? {
            return Err(CoordinatorError::not_found(key));
        }
        let cache = &services.stream_reads;
        let fetch = cache.limited("history", key, services.store.history(key, before, limit));
        let page = cache.histories.try_get_with((key.clone(), before, limit), fetch).await;
        let page = page.map_err(|error| (*error).clone())?;
        let entry = |(id, text): &(EntryId, String)| {
            let entry = serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.clone()));
            HistoryEntry { id: *id, entry }
        };
        Ok(HistoryResponse {
            stream_prefix: key.stream_prefix().to_owned(),
            consumer_group: key.consumer_group().to_owned(),
            entries: page.entries.iter().map(entry).collect(),
            next: page.entries.last().filter(|_| page.more).map(|(id, _)| *id),
        })
    }
}

/// Looks into every shard that the record names, and searches for streams beyond them: a record may have lost an
/// activation (protocol 5, *What remains*), or forgotten an old migration.
async fn inspect_shards(services: &Services, group: &Group) -> Result<BTreeMap<u32, ShardView>, StoreError> {
    let key = &group.key;
    let mut shards = views::known_shards(group);
    let highest = shards.last();
    let mut from = group.shard_count;
    loop {
        let to = from.saturating_add(SCAN_WINDOW);
        let found = services.store.existing_streams(key.stream_prefix(), from..to).await?;
        shards.extend(found.iter());
        let is_beyond = highest.is_none_or(|highest| from > highest);
        if (is_beyond && found.is_empty()) || to > services.settings.max_shard_count.max(highest.unwrap_or(0))
        {
            break;
        }
        from = to;
    }
    let unrouted: ShardSet = shards.iter().filter(|shard| *shard >= group.shard_count).collect();
    services.store.shard_views(key.stream_prefix(), key.consumer_group(), &shards, &unrouted).await
}

fn messages_response(key: &GroupKey, query: &MessagesQuery, page: &MessagePage) -> MessagesResponse {
    let last = page.messages.last().filter(|_| page.more);
    MessagesResponse {
        stream_prefix: key.stream_prefix().to_owned(),
        consumer_group: key.consumer_group().to_owned(),
        shard_index: query.shard_index,
        stream_key: shard_key(key.stream_prefix(), query.shard_index),
        exists: page.key_type.is_some(),
        key_type: page.key_type.clone(),
        order: query.order,
        messages: page.messages.iter().map(to_api_message).collect(),
        next: last.map(|message| format!("({}", message.id)),
    }
}

fn to_api_message(message: &rsc_store::StreamMessage) -> Message {
    let text = rsc_protocol::monitoring::FieldText;
    let pair = |(name, value): &(Vec<u8>, Vec<u8>)| (text(name.clone()), text(value.clone()));
    Message { id: message.id, fields: message.fields.iter().map(pair).collect() }
}
