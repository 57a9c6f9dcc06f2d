//! Stream settings, trimming, and moving and deleting messages.

use std::collections::BTreeMap;

use async_trait::async_trait;
use redis::Value;
use rsc_protocol::Timestamp;
use rsc_protocol::monitoring::EntryId;

use super::RedisStore;
use super::reply::{bytes, number, optional, parse_id, row, text, timestamp, unexpected};
use super::scripts::SCRIPTS;
use super::stream_reads::Oversized;
use crate::api::stream_data::{NewMessage, StreamData, StreamSettings, Trim};
use crate::api::stream_reads::{MessagePage, MessageRange};
use crate::api::types::StoreError;

#[async_trait]
impl StreamData for RedisStore {
    async fn all_stream_settings(&self) -> Result<BTreeMap<String, StreamSettings>, StoreError> {
        let key = self.keys.streams();
        let reply = self.run_command("stream_settings", &key, redis::cmd("HGETALL").arg(&key)).await?;
        let mut all = BTreeMap::new();
        for (prefix, json) in reply.into_map_iter().map_err(|_| unexpected("expected field-value pairs"))? {
            let prefix = text(prefix)?;
            all.extend(StreamSettings::decode(&prefix, &bytes(json)?).map(|settings| (prefix, settings)));
        }
        Ok(all)
    }

    async fn stream_settings(&self, prefix: &str) -> Result<Option<StreamSettings>, StoreError> {
        let key = self.keys.streams();
        let reply =
            self.run_command("stream_settings", &key, redis::cmd("HMGET").arg(&key).arg(prefix)).await;
        let [json] = row(reply?)?;
        Ok(optional(json, bytes)?.and_then(|json| StreamSettings::decode(prefix, &json)))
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

    async fn trim(
        &self,
        key: &str,
        window_ms: u64,
        required: &[String],
        not_after: Option<Timestamp>,
    ) -> Result<Trim, StoreError> {
        let not_after = not_after.map(|time| time.as_millis().to_string()).unwrap_or_default();
        let arguments = [&[window_ms.to_string(), not_after], required].concat();
        let [count, more, holder] = row(self.run_bulk(&SCRIPTS.trim, &[key], &arguments).await?)?;
        let holder = optional(holder, |holder| {
            let [group, reason, id] = row(holder)?;
            Ok((text(group)?, text(reason)?, parse_id(id)?))
        })?;
        Ok(Trim { count: number(count)?, more: number(more)? != 0, holder })
    }

    async fn delete_stream_key(
        &self,
        key: &str,
        fence: Option<&str>,
        not_after: Timestamp,
    ) -> Result<bool, StoreError> {
        let arguments = [not_after.as_millis().to_string()];
        let keys: Vec<&str> = [key].into_iter().chain(fence).collect();
        let reply = self.run_bulk(&SCRIPTS.delete_stream_key, &keys, &arguments).await?;
        Ok(number(reply)? != 0)
    }

    async fn time_and_length(&self, key: &str) -> Result<(Timestamp, u64), StoreError> {
        let [seconds, microseconds, length] =
            row(self.run_bulk::<&str>(&SCRIPTS.length, &[key], &[]).await?)?;
        Ok((timestamp([seconds, microseconds])?, number(length)?))
    }

    async fn read_stream(&self, key: &str, range: &MessageRange) -> Result<MessagePage, StoreError> {
        self.page(key, range, Oversized::Keep).await
    }

    async fn preview_stream(&self, key: &str, range: &MessageRange) -> Result<MessagePage, StoreError> {
        self.page(key, range, Oversized::Shorten).await
    }

    async fn append(&self, messages: &[NewMessage]) -> Result<Vec<Result<bool, StoreError>>, StoreError> {
        let add = |(key, fields): &NewMessage| {
            (key.clone(), redis::cmd("XADD").arg(key).arg("NOMKSTREAM").arg("*").arg(fields).to_owned())
        };
        let replies = self.monitoring_pipeline("append", &Vec::from_iter(messages.iter().map(add))).await?;
        let results = replies.into_iter().zip(messages).map(|(reply, (key, _))| {
            reply.map(|id| id != Value::Nil).map_err(|error| error.with_key(key).into_error())
        });
        Ok(results.collect())
    }

    async fn delete_messages(&self, key: &str, ids: &[EntryId]) -> Result<(), StoreError> {
        let ids: Vec<String> = ids.iter().map(EntryId::to_string).collect();
        self.run_command("delete_messages", key, redis::cmd("XDEL").arg(key).arg(ids)).await.map(|_| ())
    }
}
