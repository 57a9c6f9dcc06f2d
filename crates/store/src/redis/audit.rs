//! The audit trail as Redis streams.

use async_trait::async_trait;
use rsc_protocol::monitoring::EntryId;

use super::RedisStore;
use crate::api::audit::{AuditList, AuditTrail};
use crate::api::stream_reads::HistoryPage;
use crate::api::types::StoreError;

#[async_trait]
impl AuditTrail for RedisStore {
    async fn append_audit(&self, list: AuditList, entry: &str, max_len: u32) -> Result<(), StoreError> {
        let key = list.key(&self.keys);
        let max_len = max_len.to_string();
        let arguments = ["XADD", "MAXLEN", "~", &max_len, "*", "entry", entry];
        let command = redis::cmd(arguments[0]).arg(&key).arg(&arguments[1..]).to_owned();
        match self.monitoring_pipeline("append_audit", &[(key.clone(), command)]).await?.pop() {
            Some(Err(error)) if error.is_out_of_memory() => self.write_when_full(&key, &arguments).await,
            Some(Err(server_error)) => Err(server_error.with_key(&key).into_error()),
            _ => Ok(()),
        }
    }

    async fn audit(
        &self,
        list: AuditList,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryPage, StoreError> {
        let key = list.key(&self.keys);
        self.entries(&key, "the audit trail", before, limit).await
    }
}
