//! Monitoring queries on Redis streams: offsets, message contents and history.
//!
//! To keep dashboards from overloading Redis, results are cached for a second, identical queries
//! share one read, and concurrency is limited.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use moka::future::Cache;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::{Catalog, Presence};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::controls::Position;
use rsc_protocol::key_operations::KeyStatus;
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::{
    EntryId, FieldText, HistoryResponse, Message, MessagesResponse, OffsetsResponse, SortOrder,
};
use rsc_protocol::ordering::OrderStatus;
use rsc_protocol::pending::PendingResponse;
use rsc_protocol::requested_time::RequestedPosition;
use rsc_protocol::search::SearchResponse;
use rsc_protocol::{ErrorCode, GroupKey, MetadataVersion};
use rsc_store::{HistoryPage, MessagePage, MessageRange, MessageStore, ShardView, StoreError};
use tokio::sync::Semaphore;

use super::pending::{self, MessageKeys};
use super::search::{SavedNotes, Search, SearchQuery};
use super::{condition, key_status, latest, ordering, views};
use crate::metrics;
use crate::stream::groups::{load_group, load_stream_groups};
use crate::stream::managed_keys::{self, ManagedKeys};
use crate::stream::positions;

/// Limits the Redis time of pages and of the views that ask every shard, taken together. Requests
/// that share a cached result take one permit.
///
/// Pages have two more limits, with other purposes. The HTTP server bounds the memory for encoding
/// them, and the store bounds all page reads, including those of redrives and deletions.
const MAX_CONCURRENT_READS: usize = 4;
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
const CACHE_TTL: Duration = Duration::from_secs(1);
const MAX_CACHED_GROUPS: u64 = 1_000;
/// For the pages of messages, and again for those of histories.
const MAX_CACHED_PAGES_KIB: u64 = 16 * 1024;

/// A group and its metadata version.
type GroupVersion = (GroupKey, MetadataVersion);

/// Reads a group's shards and history, and caches the results.
pub struct StreamReader {
    storage: Arc<Storage>,
    catalog: Arc<Catalog>,
    permits: Semaphore,
    views: Cache<GroupVersion, Arc<BTreeMap<u32, ShardView>>>,
    waits: Cache<GroupVersion, Arc<OrderStatus>>,
    pending: Cache<GroupVersion, Arc<PendingResponse>>,
    message_keys: MessageKeys,
    saved_notes: SavedNotes,
    messages: Cache<(String, u32, MessageRange), Arc<MessagePage>>,
    histories: Cache<(GroupKey, Option<EntryId>, usize), Arc<HistoryPage>>,
}

impl StreamReader {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        fn group_cache<K, V>() -> Cache<K, V>
        where
            K: std::hash::Hash + Eq + Send + Sync + 'static,
            V: Clone + Send + Sync + 'static,
        {
            Cache::builder().max_capacity(MAX_CACHED_GROUPS).time_to_live(CACHE_TTL).build()
        }
        let messages = Cache::builder()
            .weigher(|_, page: &Arc<MessagePage>| {
                let fields = page.messages.iter().flat_map(|message| &message.fields);
                kibibytes(fields.map(|(name, value)| name.len() + value.len()))
            })
            .max_capacity(MAX_CACHED_PAGES_KIB)
            .time_to_live(CACHE_TTL)
            .build();
        let histories = Cache::builder()
            .weigher(|_, page: &Arc<HistoryPage>| kibibytes(page.entries.iter().map(|(_, text)| text.len())))
            .max_capacity(MAX_CACHED_PAGES_KIB)
            .time_to_live(CACHE_TTL)
            .build();
        StreamReader {
            storage: Arc::clone(&catalog.storage),
            catalog,
            permits: Semaphore::new(MAX_CONCURRENT_READS),
            views: group_cache(),
            waits: group_cache(),
            pending: group_cache(),
            message_keys: MessageKeys::new(),
            saved_notes: SavedNotes::default(),
            messages,
            histories,
        }
    }
}

/// Estimates a page's memory use from the lengths of its fields.
fn kibibytes(lengths: impl Iterator<Item = usize>) -> u32 {
    let bytes: usize = lengths.map(|length| length + 64).sum();
    u32::try_from(bytes / 1024 + 1).unwrap_or(u32::MAX)
}

impl StreamReader {
    /// Returns the read position and lag of each shard.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus
    /// `COORDINATOR_OVERLOADED`.
    pub async fn offsets(&self, key: &GroupKey) -> Result<OffsetsResponse> {
        let messages = self.storage.messages()?;
        let group = load_group(&self.catalog, key).await?;
        let views = self.shard_views(messages, &group).await?;
        let groups = match views::any_backlog(&views) {
            // Only used to label consumer groups as coordinated, so errors are ignored.
            true => load_stream_groups(&self.catalog, key.stream_prefix()).await.unwrap_or_default(),
            false => Vec::new(),
        };
        Ok(views::offsets(&group, &groups, &views))
    }

    /// Returns the state of every shard of the group's stream.
    async fn shard_views(
        &self,
        messages: &dyn MessageStore,
        group: &Group,
    ) -> Result<Arc<BTreeMap<u32, ShardView>>> {
        let fetch = self.limited("offsets", &group.key, inspect_shards(&self.storage, messages, group));
        let views = self.views.try_get_with((group.key.clone(), group.metadata_version), fetch).await;
        views.map_err(Arc::unwrap_or_clone)
    }

    /// Returns the shards that a group is waiting for after a resize (protocol: "Key order").
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus
    /// `COORDINATOR_OVERLOADED`.
    pub async fn ordering(&self, group: &GroupKey) -> Result<OrderStatus> {
        self.order_status(&load_group(&self.catalog, group).await?).await
    }

    /// Returns the shards that `group` is waiting for. Reads no shard unless it is waiting.
    pub(crate) async fn order_status(&self, group: &Group) -> Result<OrderStatus> {
        let mut status = OrderStatus::default();
        if group.ordering.is_waiting() {
            let messages = self.storage.messages()?;
            let fetch = self.limited("ordering", &group.key, ordering::measure(messages, group));
            let found = self.waits.try_get_with((group.key.clone(), group.metadata_version), fetch).await;
            status = Arc::unwrap_or_clone(found.map_err(Arc::unwrap_or_clone)?);
        }
        let owners = group.owners();
        let paused = group.paused_shards();
        for row in &mut status.waiting_for {
            row.owner = owners.get(&row.shard_index).map(|owner| (*owner).to_owned());
            row.paused = paused.contains(row.shard_index);
        }
        Ok(OrderStatus {
            watermark: group.ordering.watermark,
            held_key_count: group.ordering.held_keys().len(),
            wait_cause: group.ordering.group_wait_cause(),
            has_consumers: group.live_members().next().is_some(),
            replaying: group.ordering.replaying.clone(),
            ..status
        })
    }

    /// Returns a group's blocked and busiest keys (protocol: "Blocked keys").
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus
    /// `COORDINATOR_OVERLOADED`.
    pub async fn pending(&self, key: &GroupKey) -> Result<PendingResponse> {
        let messages = self.storage.messages()?;
        let group = load_group(&self.catalog, key).await?;
        let fetch =
            self.limited("pending", key, pending::list(&self.storage, messages, &self.message_keys, &group));
        let found = self.pending.try_get_with((key.clone(), group.metadata_version), fetch).await;
        found.map(Arc::unwrap_or_clone).map_err(Arc::unwrap_or_clone)
    }

    /// Returns the status of the message key `message_key` in a group.
    ///
    /// # Errors
    /// Same as [`Self::pending`], plus `INVALID_REQUEST` for an empty or oversized key.
    pub async fn key_status(&self, key: &GroupKey, message_key: &FieldText) -> Result<KeyStatus> {
        condition::validate("key", message_key.as_ref())?;
        let messages = self.storage.messages()?;
        let group = load_group(&self.catalog, key).await?;
        let read = key_status::read(&self.storage, messages, &group, message_key);
        self.limited("pending", key, read).await.map(Arc::unwrap_or_clone)
    }

    /// Reads messages from one shard.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus
    /// `COORDINATOR_OVERLOADED`, and `NOT_FOUND` for a shard
    /// that the stream does not manage.
    pub async fn messages(&self, key: &GroupKey, query: &MessagesQuery) -> Result<MessagesResponse> {
        let messages = self.storage.messages()?;
        let group = load_group(&self.catalog, key).await?;
        let prefix = key.stream_prefix();
        let shard = query.shard_index;
        if !group.read_set().contains(shard)
            && !*self
                .limited("messages", key, is_removed_shard(&self.storage, messages, &group, shard))
                .await?
        {
            let message = format!(
                "stream {prefix} has no shard {shard}: it has {}",
                rsc_protocol::pluralize(group.shard_count, "shard")
            );
            return Err(CoordinatorError::new(ErrorCode::NotFound, message)
                .with_hint("the offsets list current and removed shards"));
        }
        let newest_first = query.order == SortOrder::Desc;
        let range =
            MessageRange { lowest: query.lowest, highest: query.highest, newest_first, limit: query.limit };
        let fetch = self.limited("messages", key, messages.messages(prefix, shard, &range));
        let page = self.messages.try_get_with((prefix.to_owned(), shard, range), fetch).await;
        // The cache enforces its capacity only here, or after many more insertions.
        self.messages.run_pending_tasks().await;
        let page = page.map_err(Arc::unwrap_or_clone)?;
        Ok(messages_response(key, query, &page))
    }

    /// Runs one step of a search for the messages of a key.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus
    /// `COORDINATOR_OVERLOADED`, and `INVALID_REQUEST` for an invalid cursor.
    pub async fn search(&self, key: &GroupKey, query: &SearchQuery) -> Result<SearchResponse> {
        let messages = self.storage.messages()?;
        let group = load_group(&self.catalog, key).await?;
        let search = Search::new(messages, &group, query)?;
        let all_shards = if search.needs_all_shards() {
            self.shard_views(messages, &group).await?
        } else {
            Arc::default()
        };
        self.limited("search", key, search.run(&self.storage, &self.saved_notes, &all_shards))
            .await
            .map(Arc::unwrap_or_clone)
    }

    /// Returns up to `limit` of the newest messages of all shards, from `lowest` to `highest`.
    ///
    /// # Errors
    /// Same as [`Self::offsets`].
    pub async fn latest_messages(
        &self,
        key: &GroupKey,
        lowest: EntryId,
        highest: EntryId,
        limit: usize,
    ) -> Result<SearchResponse> {
        let messages = self.storage.messages()?;
        let group = load_group(&self.catalog, key).await?;
        let views = self.shard_views(messages, &group).await?;
        let range = MessageRange { lowest, highest, newest_first: true, limit };
        let list = latest::list(messages, key.stream_prefix(), &views, range);
        self.limited("messages", key, list).await.map(Arc::unwrap_or_clone)
    }

    /// Resolves one end of a range of messages (protocol: "Times in requests").
    ///
    /// # Errors
    /// Same as [`Self::offsets`], plus `INVALID_REQUEST` for an ID that cannot be one of this stream.
    pub async fn resolve(&self, key: &GroupKey, position: RequestedPosition) -> Result<Position> {
        let position = positions::resolve(&self.storage, key.stream_prefix(), position).await?;
        if let Some(id) = positions::small_id(position) {
            let messages = self.storage.messages()?;
            let group = load_group(&self.catalog, key).await?;
            let views = self.limited("offsets", key, inspect_shards(&self.storage, messages, &group)).await?;
            let shards = views.values().filter_map(|view| match view {
                ShardView::Stream(stream) => Some(&**stream),
                ShardView::Absent | ShardView::OtherType { .. } => None,
            });
            positions::check_small_id(id, shards)?;
        }
        Ok(position)
    }

    /// Returns up to `limit` history entries older than `before`, newest first.
    ///
    /// Works even if the group's metadata is missing or corrupt.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`, `REDIS_UNAVAILABLE`, `COORDINATOR_OVERLOADED`.
    pub async fn history(
        &self,
        key: &GroupKey,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryResponse> {
        if let Presence::Absent(_) = self.catalog.presence(key).await? {
            return Err(CoordinatorError::not_found(key));
        }
        let fetch = self.limited("history", key, self.storage.store.history(key, before, limit));
        let page = self.histories.try_get_with((key.clone(), before, limit), fetch).await;
        self.histories.run_pending_tasks().await;
        let page = page.map_err(Arc::unwrap_or_clone)?;

        Ok(HistoryResponse {
            stream_prefix: key.stream_prefix().to_owned(),
            consumer_group: key.consumer_group().to_owned(),
            entries: page.entries.iter().map(views::history_entry).collect(),
            next: page.entries.last().filter(|_| page.more).map(|(id, _)| *id),
        })
    }

    /// Runs `read` under the concurrency limit.
    async fn limited<T>(
        &self,
        query: &'static str,
        group: &GroupKey,
        read: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<Arc<T>> {
        let Ok(Ok(_permit)) = tokio::time::timeout(PERMIT_TIMEOUT, self.permits.acquire()).await else {
            metrics::stream_read(query, "overloaded");
            let message = format!("timed out waiting behind {MAX_CONCURRENT_READS} other monitoring reads");
            return Err(
                CoordinatorError::new(ErrorCode::CoordinatorOverloaded, message).with_hint("try again later")
            );
        };
        let result = read.await;
        metrics::stream_read(query, if result.is_ok() { "done" } else { "failed" });
        result.map(Arc::new).map_err(|error| CoordinatorError::store_logged(&error, query, &group.hash_tag()))
    }
}

/// Selects a range of messages in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessagesQuery {
    /// The shard.
    pub shard_index: u32,
    /// The lowest id, inclusive.
    pub lowest: EntryId,
    /// The highest id, inclusive. The range is empty if it is below `lowest`.
    pub highest: EntryId,
    /// The order.
    pub order: SortOrder,
    /// The maximum number of messages; at least 1.
    pub limit: usize,
}

/// Returns whether the group's stream has had `shard`, and nothing else has taken its key.
async fn is_removed_shard(
    storage: &Storage,
    messages: &dyn MessageStore,
    group: &Group,
    shard: u32,
) -> Result<bool, StoreError> {
    let prefix = group.key.stream_prefix();
    let keys = ManagedKeys::load(storage, prefix, &[group]).await?;
    if !keys.shards().contains(shard) {
        return Ok(false);
    }
    Ok(match managed_keys::view(messages, prefix, shard).await? {
        ShardView::Absent => true,
        ShardView::OtherType { .. } => false,
        ShardView::Stream(stream) => keys.owns(shard, &stream),
    })
}

/// Returns the stream's shards, including those of a scale-out that Redis has lost.
async fn inspect_shards(
    storage: &Storage,
    messages: &dyn MessageStore,
    group: &Group,
) -> Result<BTreeMap<u32, ShardView>, StoreError> {
    let prefix = group.key.stream_prefix();
    let keys = ManagedKeys::load(storage, prefix, &[group]).await?;
    let max_shard_count = storage.settings.max_shard_count;
    let mut shards = keys.find_unlisted(messages, prefix, group.shard_count, max_shard_count).await?;
    shards.extend(keys.shards().iter());
    let unrouted: ShardSet = shards.iter().filter(|shard| *shard >= group.shard_count).collect();
    let mut views = messages.shard_views(prefix, group.key.consumer_group(), &shards, &unrouted).await?;
    let known = group.known_shards();
    views.retain(|shard, view| match view {
        ShardView::Absent => known.contains(*shard),
        ShardView::OtherType { .. } => keys.is_in_use(*shard),
        ShardView::Stream(stream) => keys.owns(*shard, stream) || keys.has_group_on(stream),
    });
    Ok(views)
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
        from_time: None,
        to_time: None,
    }
}

pub(crate) fn to_api_message(message: &rsc_store::StreamMessage) -> Message {
    let text = rsc_protocol::monitoring::FieldText;
    let pair = |(name, value): &(Vec<u8>, Vec<u8>)| (text(name.clone()), text(value.clone()));
    let fields = message.fields.iter().map(pair).collect();
    Message { id: message.id, fields, omitted_bytes: message.omitted_bytes }
}
