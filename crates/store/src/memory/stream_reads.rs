//! Stream reads for the memory store, which has histories but no shard streams.

use std::collections::BTreeMap;
use std::ops::Range;

use async_trait::async_trait;
use rsc_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::EntryId;

use super::MemoryStore;
use super::keyspace::Content;
use crate::api::cursors::Cursors;
use crate::api::fences::Fences;
use crate::api::pending::PendingMessages;
use crate::api::stream_reads::{HistoryPage, MessagePage, MessageRange, ShardView, StreamReads};
use crate::api::types::StoreError;

impl Cursors for MemoryStore {}

impl Fences for MemoryStore {}

impl PendingMessages for MemoryStore {}

#[async_trait]
impl StreamReads for MemoryStore {
    async fn shard_views(
        &self,
        _: &str,
        _: &str,
        shards: &ShardSet,
        _: &ShardSet,
    ) -> Result<BTreeMap<u32, ShardView>, StoreError> {
        Ok(shards.iter().map(|shard| (shard, ShardView::Absent)).collect())
    }

    async fn existing_streams(&self, _: &str, _: Range<u32>) -> Result<ShardSet, StoreError> {
        Ok(ShardSet::new())
    }

    async fn messages(&self, _: &str, _: u32, _: &MessageRange) -> Result<MessagePage, StoreError> {
        Ok(MessagePage::default())
    }

    async fn history(
        &self,
        group: &GroupKey,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryPage, StoreError> {
        let (keyspace, _) = self.locked();
        let Some(Content::Stream(entries)) = keyspace.content(&self.keys.history(group)) else {
            return Ok(HistoryPage::default());
        };
        let mut below = entries.iter().rev().filter(|(id, _)| before.is_none_or(|before| *id < before));
        let page = below.by_ref().take(limit).cloned().collect();
        Ok(HistoryPage { entries: page, more: below.next().is_some() })
    }
}
