//! Runs the scripts that start with `retention.lua`, and parses their replies.

use redis::Value;
use rsc_protocol::Timestamp;
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_redis::ConnectionRole;

use super::RedisStore;
use super::reply::{bytes, list, number, optional, parse_id, row, text, variant};
use super::scripts::Script;
use crate::api::trim::{DeliveredMessage, DeliveredPage, Trim, TrimHolder, TrimScope};
use crate::api::types::StoreError;

impl RedisStore {
    /// Runs a retention script with its own `argument`.
    pub(super) async fn run_in_scope(
        &self,
        script: &'static Script,
        scope: &TrimScope,
        not_after: Option<Timestamp>,
        argument: String,
    ) -> Result<Value, StoreError> {
        let key = shard_key(&scope.prefix, scope.shard);
        let fence = fence_key(&scope.prefix, scope.shard);
        let fixed = [
            scope.window_ms.to_string(),
            scope.before_ms.map(|time| time.to_string()).unwrap_or_default(),
            scope.drained_at.map_or(0, Timestamp::as_millis).max(0).to_string(),
            u8::from(!scope.includes_last_delivered).to_string(),
            not_after.map(|time| time.as_millis().to_string()).unwrap_or_default(),
            argument,
        ];
        let arguments: Vec<&[u8]> = fixed.iter().chain(&scope.required).map(String::as_bytes).collect();
        self.run_with_cache(ConnectionRole::Bulk, script, &[&key, &fence], &arguments).await
    }
}

pub(super) fn join_ids(ids: &[EntryId]) -> String {
    ids.iter().map(EntryId::to_string).collect::<Vec<_>>().join(" ")
}

pub(super) fn parse_trim(reply: Value) -> Result<Trim, StoreError> {
    let [count, more, is_blocked, has_unread, pending, holder, most_pending_group] = row(reply)?;
    Ok(Trim {
        count: number(count)?,
        more: number(more)? != 0,
        is_blocked: number(is_blocked)? != 0,
        has_unread: number(has_unread)? != 0,
        pending: number(pending)?,
        holder: optional(holder, parse_holder)?,
        most_pending_group: optional(most_pending_group, text)?,
    })
}

fn parse_holder(holder: Value) -> Result<TrimHolder, StoreError> {
    let [group, reason, id, overdue_ms] = row(holder)?;
    Ok(TrimHolder {
        consumer_group: text(group)?,
        reason: variant(reason)?,
        oldest_id: parse_id(id)?,
        overdue_ms: number(overdue_ms)?,
    })
}

pub(super) fn parse_delivered(reply: Value) -> Result<DeliveredPage, StoreError> {
    let parse_message = |message| {
        let [id, pending_entries, key] = row(message)?;
        Ok(DeliveredMessage {
            id: parse_id(id)?,
            pending_entries: number(pending_entries)?,
            key: optional(key, bytes)?,
        })
    };
    let [more, messages] = row(reply)?;
    let messages = list(messages)?.into_iter().map(parse_message).collect::<Result<_, StoreError>>()?;
    Ok(DeliveredPage { messages, more: number(more)? != 0 })
}
