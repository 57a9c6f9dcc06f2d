//! The audit log of mutations, including rejected ones.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use rsc_protocol::audit::{AuditEntry, AuditResponse, AuditRow, AuditSink};
use rsc_protocol::monitoring::EntryId;
use rsc_store::{AuditList, AuditTrail, StoreError};

use crate::telemetry::logging::AUDIT_TARGET;

/// Number of entries of each list kept in memory when `audit.sink` is `log`.
const MAX_IN_MEMORY_ENTRIES: usize = 1_000;
/// The approximate number of entries of each list kept in Redis.
const MAX_STORED_ENTRIES: u32 = 10_000;

/// Writes audit entries to the process log and, if configured, to Redis.
pub(crate) struct AuditLog {
    /// The Redis sink. `None` when `audit.sink` is `log`.
    trail: Option<Arc<dyn AuditTrail>>,
    recent: Mutex<HashMap<AuditList, VecDeque<AuditRow>>>,
    /// The refusals that no entry mentions yet.
    dropped: Mutex<HashMap<AuditList, u64>>,
}

impl AuditLog {
    pub(crate) fn new(trail: Option<Arc<dyn AuditTrail>>) -> Self {
        AuditLog { trail, recent: Mutex::default(), dropped: Mutex::default() }
    }

    /// Returns whether the log also has the entries of the other instances.
    pub(crate) fn is_shared(&self) -> bool {
        self.trail.is_some()
    }

    /// Counts a refusal that gets no entry. Returns whether it is the first since [`Self::take_dropped`].
    pub(crate) fn count_dropped(&self, list: AuditList) -> bool {
        let mut dropped = self.dropped.lock();
        let count = dropped.entry(list).or_default();
        *count += 1;
        *count == 1
    }

    /// Returns and resets the number of refusals that have got no entry.
    pub(crate) fn take_dropped(&self, list: AuditList) -> u64 {
        self.dropped.lock().remove(&list).unwrap_or(0)
    }

    /// Logs and persists an entry.
    ///
    /// An unavailable store delays the caller by at most one command timeout.
    pub(crate) async fn record(&self, list: AuditList, entry: AuditEntry) {
        let text = AuditLog::log(&entry);
        self.persist(list, entry, text).await;
    }

    /// Writes an entry to the process log and returns its JSON form.
    pub(crate) fn log(entry: &AuditEntry) -> String {
        let text = serde_json::to_string(entry).unwrap_or_default();
        tracing::info!(
            target: AUDIT_TARGET,
            request_id = entry.request_id,
            user = entry.user,
            address = entry.address,
            action = entry.action,
            outcome = ?entry.outcome,
            entry = text,
            "audit"
        );
        metrics::counter!("rsc_audit_entries_total", "outcome" => format!("{:?}", entry.outcome).to_lowercase())
            .increment(1);
        text
    }

    /// Persists an entry that is already logged. A failure is logged together with the entry.
    pub(crate) async fn persist(&self, list: AuditList, entry: AuditEntry, text: String) {
        let Some(trail) = &self.trail else {
            self.push_recent(list, entry);
            return;
        };
        if let Err(error) = trail.append_audit(list, &text, MAX_STORED_ENTRIES).await {
            metrics::counter!("rsc_audit_write_failures_total").increment(1);
            tracing::error!(
                target: AUDIT_TARGET,
                %error,
                entry = text,
                "failed to write audit entry to Redis"
            );
        }
    }

    fn push_recent(&self, list: AuditList, entry: AuditEntry) {
        let mut lists = self.recent.lock();
        let recent = lists.entry(list).or_default();
        let now = u64::try_from(entry.at.as_millis()).unwrap_or(0);
        // Generate IDs the way `XADD *` does.
        let id = match recent.back().map(|row| row.id) {
            Some(last) if last.milliseconds >= now => last.next().unwrap_or(EntryId::MAX),
            _ => EntryId { milliseconds: now, sequence: 0 },
        };
        if recent.len() >= MAX_IN_MEMORY_ENTRIES {
            recent.pop_front();
        }
        recent.push_back(AuditRow { id, entry: Some(entry), unreadable: None });
    }

    /// Returns up to `limit` entries of `list` older than `before`, newest first.
    ///
    /// # Errors
    /// Fails if the Redis sink cannot be read.
    pub(crate) async fn read(
        &self,
        list: AuditList,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<AuditResponse, StoreError> {
        let dropped_refusals = self.dropped.lock().get(&list).copied();
        let response = |sink: AuditSink, entries, next| AuditResponse {
            sink: sink.as_str().to_owned(),
            entries,
            next,
            dropped_refusals,
            is_filtered: false,
        };
        let Some(trail) = &self.trail else {
            let mut lists = self.recent.lock();
            let recent = lists.entry(list).or_default();
            let mut older = recent.iter().rev().filter(|row| before.is_none_or(|before| row.id < before));
            let entries: Vec<_> = older.by_ref().take(limit).cloned().collect();
            let next = older.next().and(entries.last()).map(|row| row.id);
            return Ok(response(AuditSink::Log, entries, next));
        };
        let page = trail.audit(list, before, limit).await?;
        let next = page.entries.last().filter(|_| page.more).map(|(id, _)| *id);
        let row = |(id, text): (EntryId, String)| match serde_json::from_str(&text) {
            Ok(entry) => AuditRow { id, entry: Some(entry), unreadable: None },
            Err(_) => AuditRow { id, entry: None, unreadable: Some(text) },
        };
        Ok(response(AuditSink::Redis, page.entries.into_iter().map(row).collect(), next))
    }
}
