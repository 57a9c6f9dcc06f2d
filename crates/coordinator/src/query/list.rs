//! Lists groups.

use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt;
use rsc_actors::error::Result;
use rsc_actors::storage::index_cache::Entry;
use rsc_protocol::GroupKey;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::problems::Severity;

use super::Queries;
use super::group::ListedGroup;
use super::health::attention;
use super::last_reads::Row;
use super::lookup::{EntryState, StreamFilter, is_visible, lookup_all, may_be_visible, store_error};
use crate::health::blocked;

pub use rsc_protocol::instance::GroupList;

/// A list without a limit waits for its turn if it has more entries than this.
const LARGE_LIST: usize = 1_000;

/// Selects a page of the group list. The default selects the whole list.
#[derive(Clone, Debug, Default)]
pub struct GroupQuery {
    /// Only list the groups of this stream.
    pub stream: Option<String>,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// The maximum number of groups and missing entries together; at least 1.
    pub limit: Option<usize>,
}

/// Selects the groups that most need attention.
#[derive(Clone, Debug)]
pub struct TopQuery {
    /// The maximum number of groups and missing entries together.
    pub count: usize,
    /// Groups whose `stream/group` contains this text, in any case, are selected before all others.
    pub prefer: String,
}

impl Queries {
    /// Summarizes the groups that match `query`, in the streams that `allows` accepts.
    ///
    /// `summarize` gets each group in turn, so that the list does not keep its metadata.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn list(
        &self,
        query: &GroupQuery,
        allows: StreamFilter<'_>,
        summarize: impl Fn(ListedGroup) -> GroupResponse,
    ) -> Result<GroupList> {
        // Reading the index again for every page would make a complete listing quadratic.
        let index = match query.after {
            Some(_) => self.catalog.index.recent().await,
            None => self.catalog.index.read(Duration::ZERO).await,
        };
        let index = index.map_err(|error| store_error(&self.storage, error))?;
        let entries = index.select(query.stream.as_deref(), query.after.as_deref());
        let is_large = query.limit.is_none() && entries.len() > LARGE_LIST;
        let _permit = if is_large { self.full_lists.acquire().await.ok() } else { None };
        let entries = entries.iter().filter(|entry| may_be_visible(entry, allows));
        self.read_page(entries, query, allows, summarize).await
    }

    /// Like [`Self::list`], but reads only the groups that `query` selects. Also returns the others.
    ///
    /// The groups are ranked from memory, by their last reads and by `flow`.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn top(
        &self,
        query: &TopQuery,
        allows: StreamFilter<'_>,
        flow: impl Fn(&GroupKey) -> Severity,
        summarize: impl Fn(ListedGroup) -> GroupResponse,
    ) -> Result<(GroupList, Vec<GroupKey>)> {
        let failed = |error| store_error(&self.storage, error);
        let mut index = self.catalog.index.recent().await.map_err(failed)?;
        if index.entries.len() <= query.count {
            index = self.catalog.index.read(Duration::ZERO).await.map_err(failed)?;
        }
        let text = query.prefer.to_lowercase();
        let is_preferred = |group: &GroupKey| {
            text.is_empty()
                || format!("{}/{}", group.stream_prefix(), group.consumer_group())
                    .to_lowercase()
                    .contains(&text)
        };
        let mut entries: Vec<&Entry> =
            index.entries.iter().filter(|entry| may_be_visible(entry, allows)).collect();
        // Ties keep their order, so that successive polls select the same groups.
        entries.sort_by_cached_key(|entry| {
            (!entry.candidates.iter().any(is_preferred), attention(self, entry, &flow))
        });
        let others = entries.split_off(query.count.min(entries.len()));
        let list = self.read_page(entries.into_iter(), &GroupQuery::default(), allows, summarize).await?;
        let owner = |entry: &Entry| {
            let known = entry.candidates.iter().find(|group| self.catalog.registry.is_known_to_exist(group));
            known.or(entry.candidates.first()).filter(|_| is_visible(entry, known, allows)).cloned()
        };
        Ok((list, others.into_iter().filter_map(owner).collect()))
    }

    /// Reads `entries` until the page of `query` is full.
    async fn read_page<'a>(
        &'a self,
        entries: impl Iterator<Item = &'a Entry>,
        query: &GroupQuery,
        allows: StreamFilter<'_>,
        summarize: impl Fn(ListedGroup) -> GroupResponse,
    ) -> Result<GroupList> {
        let now = self.storage.store.ping().await.map_err(|error| store_error(&self.storage, error))?;
        let stream = query.stream.as_deref();
        let mut lookups = pin!(lookup_all(self, entries));
        let mut rows = Vec::new();
        let mut last = None;
        let mut next = None;
        while let Some((entry, found)) = lookups.try_next().await? {
            let in_stream = match (found.owner(), stream) {
                (Some(owner), Some(stream)) => owner.stream_prefix() == stream,
                _ => true,
            };
            if !in_stream || !is_visible(entry, found.owner(), allows) {
                continue;
            }
            let row = match found {
                EntryState::Group(group, invalid_mutex) => {
                    let blocked = blocked::write_blocker(&self.health, &group.key, invalid_mutex).await;
                    Row::Group(Box::new(summarize(ListedGroup::of(self.snapshot_of(*group, now, blocked)))))
                }
                EntryState::Damaged(key, error) => {
                    Row::Group(Box::new(summarize(ListedGroup::damaged(key, error))))
                }
                EntryState::Missing(key, _) => Row::Missing(key),
                EntryState::Absent => continue,
            };
            if query.limit.is_some_and(|limit| rows.len() >= limit) {
                next = last;
                break;
            }
            rows.push(row);
            last = Some(entry);
        }
        Ok(GroupList { next: next.map(|entry| entry.cursor()), ..to_list(rows) })
    }
}

pub(super) fn to_list(rows: Vec<Row>) -> GroupList {
    let mut list = GroupList { groups: Vec::with_capacity(rows.len()), ..GroupList::default() };
    for row in rows {
        match row {
            Row::Group(group) => list.groups.push(*group),
            Row::Missing(key) => list.missing.push(key),
        }
    }
    list.sort();
    list
}
