//! The audit trail: two capped streams for all groups (`audit.sink = "redis"`).

use async_trait::async_trait;
use rsc_protocol::keys::Keys;
use rsc_protocol::monitoring::EntryId;

use crate::api::stream_reads::HistoryPage;
use crate::api::types::StoreError;

/// One of the audit log's lists. Each has its own cap, so applications cannot displace operators' entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AuditList {
    /// The requests of operators.
    Operators,
    /// The requests of applications, and of callers that failed to authenticate.
    Applications,
}

impl AuditList {
    /// Returns the key of the list's stream.
    pub(crate) fn key(self, keys: &Keys) -> String {
        match self {
            AuditList::Operators => keys.audit(),
            AuditList::Applications => format!("{}:applications:audit", keys.prefix()),
        }
    }
}

/// An audit log shared by all coordinator instances.
#[async_trait]
pub trait AuditTrail: Send + Sync + 'static {
    /// Appends an entry and trims `list` to approximately `max_len` entries.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the write. After a timeout the entry may exist.
    async fn append_audit(&self, list: AuditList, entry: &str, max_len: u32) -> Result<(), StoreError>;

    /// Returns up to `limit` entries of `list` older than `before`, newest first.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the read.
    async fn audit(
        &self,
        list: AuditList,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryPage, StoreError>;
}
