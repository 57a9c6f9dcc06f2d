//! Lists groups.

use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt;
use rsc_actors::error::Result;
use rsc_protocol::admin::GroupResponse;

use super::Queries;
use super::group::ListedGroup;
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
        let stream = query.stream.as_deref();
        let entries = index.select(stream, query.after.as_deref());
        let is_large = query.limit.is_none() && entries.len() > LARGE_LIST;
        let _permit = if is_large { self.full_lists.acquire().await.ok() } else { None };
        let now = self.storage.store.ping().await.map_err(|error| store_error(&self.storage, error))?;

        let mut lookups =
            pin!(lookup_all(self, entries.iter().filter(|entry| may_be_visible(entry, allows))));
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
