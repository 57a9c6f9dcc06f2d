//! Trims, moves and deletes messages.

use std::borrow::Cow;
use std::collections::BTreeSet;

use async_trait::async_trait;
use rsc_protocol::Timestamp;
use rsc_protocol::keys::{fence_key, mailbox_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::{PublishStatus, ShardLayout};
use rsc_redis::{ConnectionRole, ServerError, SettingNames};

use super::RedisStore;
use super::fences::{damaged_fence, layout_arguments};
use super::reply::{bytes, list, number, optional, parse_id, row, text, timestamp, unexpected};
use super::scripts::SCRIPTS;
use super::stream_reads::Oversized;
use super::trim::{join_ids, parse_delivered, parse_trim};
use crate::api::shard_usage::{AcknowledgedRange, ShardSize};
use crate::api::stream_data::{AppendError, Appended, NewMessage, PendingIn, StreamData, WhenFull};
use crate::api::stream_reads::{MessagePage, MessageRange};
use crate::api::trim::{DeliveredPage, Trim, TrimScope};
use crate::api::types::StoreError;

#[async_trait]
impl StreamData for RedisStore {
    async fn trim(
        &self,
        scope: &TrimScope,
        limit: u64,
        not_after: Option<Timestamp>,
    ) -> Result<Trim, StoreError> {
        parse_trim(self.run_in_scope(&SCRIPTS.trim, scope, not_after, limit.to_string()).await?)
    }

    async fn list_delivered(&self, scope: &TrimScope, after: EntryId) -> Result<DeliveredPage, StoreError> {
        parse_delivered(self.run_in_scope(&SCRIPTS.list_delivered, scope, None, after.to_string()).await?)
    }

    async fn still_pending(&self, scope: &TrimScope, ids: &[EntryId]) -> Result<Vec<EntryId>, StoreError> {
        let reply = self.run_in_scope(&SCRIPTS.still_pending, scope, None, join_ids(ids)).await?;
        list(reply)?.into_iter().map(parse_id).collect()
    }

    async fn pending_until(&self, scope: &TrimScope, last: EntryId) -> Result<Option<u64>, StoreError> {
        optional(self.run_in_scope(&SCRIPTS.pending_until, scope, None, last.to_string()).await?, number)
    }

    async fn delete_acknowledged(
        &self,
        scope: &TrimScope,
        ids: &[EntryId],
        not_after: Timestamp,
    ) -> Result<Option<u64>, StoreError> {
        let script = &SCRIPTS.delete_acknowledged;
        optional(self.run_in_scope(script, scope, Some(not_after), join_ids(ids)).await?, number)
    }

    async fn acknowledged_range(&self, key: &str) -> Result<Option<AcknowledgedRange>, StoreError> {
        let reply = self.run_with_cache(ConnectionRole::Bulk, &SCRIPTS.acknowledged, &[key], &[]).await?;
        optional(reply, |range| {
            let [first_ms, last_ms, first_bytes] = row(range)?;
            Ok(AcknowledgedRange {
                first_ms: number(first_ms)?,
                last_ms: number(last_ms)?,
                first_bytes: number(first_bytes)?,
            })
        })
    }

    async fn shard_sizes(
        &self,
        prefixes: &[String],
        nodes: &BTreeSet<String>,
        max_shard_count: u32,
    ) -> Result<Vec<ShardSize>, StoreError> {
        self.measure_shards(prefixes, nodes, max_shard_count).await
    }

    async fn destroy_group(
        &self,
        prefix: &str,
        shard: u32,
        name: &str,
        not_after: Timestamp,
    ) -> Result<bool, StoreError> {
        let arguments = [name.to_owned(), not_after.as_millis().to_string()];
        let key = shard_key(prefix, shard);
        let fence = fence_key(prefix, shard);
        let mailbox = mailbox_key(prefix, shard, name);
        Ok(number(self.run_bulk(&SCRIPTS.destroy_group, &[&key, &fence, &mailbox], &arguments).await?)? != 0)
    }

    async fn delete_stream_key(
        &self,
        key: &str,
        hashes: &[String],
        not_after: Timestamp,
    ) -> Result<bool, StoreError> {
        let arguments = [not_after.as_millis().to_string()];
        let keys: Vec<&str> = [key].into_iter().chain(hashes.iter().map(String::as_str)).collect();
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

    async fn append(
        &self,
        prefix: &str,
        shard: u32,
        layout: ShardLayout,
        messages: &[NewMessage],
        when_full: WhenFull,
    ) -> Result<Appended, StoreError> {
        let key = shard_key(prefix, shard);
        let fence = fence_key(prefix, shard);
        let keys = [key.as_str(), fence.as_str()];
        let script = match when_full {
            WhenFull::Reject => &SCRIPTS.publish,
            WhenFull::Exceed => &SCRIPTS.publish_when_full,
        };
        let reply = match self.run_bulk(script, &keys, &publish_arguments(layout, messages)).await {
            // An error reply means that no message was written.
            Err(error @ StoreError::Rejected(_)) => {
                return Ok(Appended { count: 0, failure: Some(AppendError::Rejected(error)) });
            }
            reply => reply?,
        };
        let [status, ids, details] = row(reply)?;
        let failure = match PublishStatus::from_name(&text(status)?) {
            Some(PublishStatus::Ok) => None,
            Some(PublishStatus::NoStream) => Some(AppendError::NoStream),
            Some(PublishStatus::Fenced) => Some(AppendError::Fenced),
            Some(PublishStatus::BadFence) => {
                Some(AppendError::Rejected(damaged_fence(&fence_key(prefix, shard))))
            }
            Some(PublishStatus::Error) => {
                let [message] = row(details)?;
                let error = ServerError::parse(text(message)?, SettingNames::CONFIG_KEYS);
                Some(AppendError::Rejected(error.with_key(&key).into_error()))
            }
            _ => return Err(unexpected("unknown status from the publish script")),
        };
        Ok(Appended { count: list(ids)?.len(), failure })
    }

    async fn delete_messages(&self, key: &str, ids: &[EntryId]) -> Result<(), StoreError> {
        let ids: Vec<String> = ids.iter().map(EntryId::to_string).collect();
        self.run_command("delete_messages", key, redis::cmd("XDEL").arg(key).arg(ids)).await.map(|_| ())
    }

    async fn erase(
        &self,
        key: &str,
        fence: Option<&str>,
        ids: &[EntryId],
        free: &[PendingIn],
    ) -> Result<Vec<PendingIn>, StoreError> {
        let keys: Vec<&str> = [key].into_iter().chain(fence).collect();
        let ids = join_ids(ids);
        let mut arguments = vec![ids.as_bytes()];
        for group in free {
            arguments.extend([group.consumer_group.as_bytes(), group.owner.as_slice()]);
        }
        let parse_group = |group| {
            let [name, owner, ids] = row(group)?;
            Ok(PendingIn {
                consumer_group: String::from_utf8_lossy(&bytes(name)?).into_owned(),
                owner: bytes(owner)?,
                ids: list(ids)?.into_iter().map(parse_id).collect::<Result<_, StoreError>>()?,
            })
        };
        list(self.run_bulk(&SCRIPTS.erase, &keys, &arguments).await?)?.into_iter().map(parse_group).collect()
    }
}

/// Returns the arguments of `publish.lua`.
fn publish_arguments(layout: ShardLayout, messages: &[NewMessage]) -> Vec<Cow<'_, [u8]>> {
    let owned = |text: String| Cow::Owned(text.into_bytes());
    let mut arguments: Vec<Cow<'_, [u8]>> = layout_arguments(layout).into_iter().map(owned).collect();
    for fields in messages {
        arguments.push(owned((1 + 2 * fields.len()).to_string()));
        arguments.push(b"*".into());
        arguments.extend(fields.iter().flat_map(|(name, value)| [name.into(), value.into()]));
    }
    arguments
}
