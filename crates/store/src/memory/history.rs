//! Group histories in the memory store.

use async_trait::async_trait;
use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::EntryId;

use super::MemoryStore;
use super::keyspace::Content;
use crate::api::stream_reads::HistoryPage;
use crate::api::traits::GroupHistory;
use crate::api::types::StoreError;

#[async_trait]
impl GroupHistory for MemoryStore {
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
