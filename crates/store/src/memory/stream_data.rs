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
        let decode =
            |(prefix, json): (String, Vec<u8>)| StreamSettings::decode(&prefix, &json).map(|it| (prefix, it));
        Ok(fields.into_iter().flatten().filter_map(decode).collect())
    }

    async fn set_stream_settings(
        &self,
        prefix: &str,
        settings: Option<&StreamSettings>,
    ) -> Result<(), StoreError> {
        let (key, (mut keyspace, _)) = (self.keys.streams(), self.locked());
        let mut fields: RawFields = keyspace.hash_mut(&key).map(std::mem::take).unwrap_or_default();
        fields.remove(prefix);
        fields.extend(settings.map(|settings| (prefix.to_owned(), settings.encode().into_bytes())));
        keyspace.set(&key, Content::Hash(fields));
        Ok(())
    }
}
