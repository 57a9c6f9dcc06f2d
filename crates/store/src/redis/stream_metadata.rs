//! The mutex, the settings and the manifest of a stream.

use std::collections::BTreeMap;

use async_trait::async_trait;
use rsc_redis::CommandError;

use super::RedisStore;
use super::replication::unconfirmed;
use super::reply::{ScriptReply, bytes, optional, row, text, unexpected};
use super::scripts::SCRIPTS;
use crate::api::manifest::Manifest;
use crate::api::stream_data::{DecodedSettings, StreamSettings};
use crate::api::traits::StreamMetadata;
use crate::api::types::{MutexToken, StoreError};

/// Field names and values per `HSET`. Lua cannot unpack more than about 8,000.
const MAX_HSET_ARGUMENTS: usize = 2_000;

#[async_trait]
impl StreamMetadata for RedisStore {
    async fn lock_stream(
        &self,
        stream_prefix: &str,
        token: &MutexToken,
    ) -> Result<Option<String>, StoreError> {
        let mutex = self.keys.stream_mutex(stream_prefix);
        let result =
            unconfirmed(self.run(&SCRIPTS.lock, &[&mutex], &[token.as_str(), &self.mutex_ttl])).await;
        let (kind, mut reply) = ScriptReply::parse(result.map_err(CommandError::into_error)?, &mutex)?;
        if kind == "busy" { reply.text().map(Some) } else { Ok(None) }
    }

    async fn extend_stream_lock(&self, stream_prefix: &str, token: &MutexToken) -> Result<bool, StoreError> {
        self.renew_mutex(&self.keys.stream_mutex(stream_prefix), token).await
    }

    async fn unlock_stream(&self, stream_prefix: &str, token: &MutexToken) -> Result<(), StoreError> {
        self.release_mutex(&self.keys.stream_mutex(stream_prefix), token).await
    }

    async fn decode_stream_settings(&self) -> Result<DecodedSettings, StoreError> {
        let key = self.keys.streams();
        let reply = self.run_command("stream_settings", &key, redis::cmd("HGETALL").arg(&key)).await?;
        let mut all = BTreeMap::new();
        for (prefix, json) in reply.into_map_iter().map_err(|_| unexpected("expected field-value pairs"))? {
            let prefix = text(prefix)?;
            let settings = StreamSettings::decode(&prefix, &bytes(json)?);
            all.insert(prefix, settings);
        }
        Ok(all)
    }

    async fn stream_settings(&self, prefix: &str) -> Result<Option<StreamSettings>, StoreError> {
        let key = self.keys.streams();
        let reply =
            self.run_command("stream_settings", &key, redis::cmd("HMGET").arg(&key).arg(prefix)).await;
        let [json] = row(reply?)?;
        optional(json, bytes)?.map(|json| StreamSettings::decode(prefix, &json)).transpose()
    }

    async fn set_stream_settings(
        &self,
        prefix: &str,
        settings: Option<&StreamSettings>,
    ) -> Result<(), StoreError> {
        // Retention and deletion free memory, so they must be able to start on a full Redis.
        let key = self.keys.streams();
        match settings {
            Some(settings) => self.write_when_full(&key, &["HSET", prefix, &settings.encode()]).await,
            None => self.write_when_full(&key, &["HDEL", prefix]).await,
        }
    }

    async fn manifest(&self, prefix: &str) -> Result<Manifest, StoreError> {
        let key = self.keys.manifest(prefix);
        let reply = self.run_command("manifest", &key, redis::cmd("HGETALL").arg(&key)).await?;
        let mut manifest = Manifest::default();
        for (name, value) in reply.into_map_iter().map_err(|_| unexpected("expected field-value pairs"))? {
            manifest.decode_field(&bytes(name)?, &bytes(value)?);
        }
        Ok(manifest)
    }

    async fn add_to_manifest(&self, prefix: &str, additions: &Manifest) -> Result<(), StoreError> {
        let key = self.keys.manifest(prefix);
        for fields in additions.encode().chunks(MAX_HSET_ARGUMENTS) {
            let mut command = vec!["HSET"];
            command.extend(fields.iter().map(String::as_str));
            self.write_when_full(&key, &command).await?;
        }
        Ok(())
    }

    async fn remove_from_manifest(&self, prefix: &str, shard: u32) -> Result<(), StoreError> {
        self.write_when_full(&self.keys.manifest(prefix), &["HDEL", &Manifest::shard_field(shard)]).await
    }

    async fn delete_manifest(&self, prefix: &str) -> Result<(), StoreError> {
        self.write_when_full(&self.keys.manifest(prefix), &["DEL"]).await
    }
}
