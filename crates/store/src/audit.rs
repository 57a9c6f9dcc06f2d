//! The audit trail in Redis: one capped stream for all groups (protocol 8, `audit.sink = "redis"`).

use async_trait::async_trait;
use rsc_protocol::monitoring::EntryId;

use crate::stream_reads::HistoryPage;
use crate::types::StoreError;

/// Where entries of the audit trail are kept together, for all instances.
#[async_trait]
pub trait AuditTrail: Send + Sync + 'static {
    /// Adds an entry, and forgets the oldest ones beyond about `most` (Redis trims whole nodes of a stream, so that some
    /// more may stay).
    ///
    /// # Errors
    /// When the store does not answer or refuses; the entry may be there all the same after no answer.
    async fn append_audit(&self, entry: &str, max_len: u32) -> Result<(), StoreError>;

    /// At most `limit` entries below `before`, newest first, as they were written.
    ///
    /// # Errors
    /// When the store does not answer or refuses.
    async fn audit(&self, before: Option<EntryId>, limit: usize) -> Result<HistoryPage, StoreError>;
}
