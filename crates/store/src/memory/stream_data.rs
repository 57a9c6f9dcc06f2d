//! Stream settings for the memory store.

use std::collections::BTreeMap;

use async_trait::async_trait;
use rsc_core::RawFields;

use super::MemoryStore;
use super::keyspace::Content;
use crate::api::stream_data::{StreamData, StreamSettings};
use crate::api::types::StoreError;

#[async_trait]
impl StreamData for MemoryStore {
    async fn all_stream_settings(&self) -> Result<BTreeMap<String, StreamSettings>, StoreError> {
        let fields = self.edit(|keyspace| keyspace.hash_mut(&self.keys.streams()).cloned());
        let mut all = BTreeMap::new();
        for (prefix, json) in fields.unwrap_or_default() {
            if let Some(settings) = StreamSettings::decode(&prefix, &json) {
                all.insert(prefix, settings);
            }
        }
        Ok(all)
    }

    async fn set_stream_settings(
        &self,
        prefix: &str,
        settings: Option<&StreamSettings>,
    ) -> Result<(), StoreError> {
        let key = self.keys.streams();
        let (mut keyspace, _) = self.locked();
        let mut fields: RawFields = keyspace.hash_mut(&key).map(std::mem::take).unwrap_or_default();
        match settings {
            Some(settings) => fields.insert(prefix.to_owned(), settings.encode().into_bytes()),
            None => fields.remove(prefix),
        };
        keyspace.set(&key, Content::Hash(fields));
        Ok(())
    }
}
