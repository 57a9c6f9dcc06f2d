//! The audit trail: one capped stream for all groups (`audit.sink = "redis"`).

use async_trait::async_trait;
use rsc_protocol::monitoring::EntryId;

use crate::api::stream_reads::HistoryPage;
use crate::api::types::StoreError;

/// An audit log shared by all coordinator instances.
#[async_trait]
pub trait AuditTrail: Send + Sync + 'static {
    /// Appends an entry and trims the log to approximately `max_len` entries.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the write. After a timeout the entry may exist.
    async fn append_audit(&self, entry: &str, max_len: u32) -> Result<(), StoreError>;

    /// Returns up to `limit` entries older than `before`, newest first.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the read.
    async fn audit(&self, before: Option<EntryId>, limit: usize) -> Result<HistoryPage, StoreError>;
}
