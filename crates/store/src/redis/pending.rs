//! Reads pending messages, reports and retained keys, and skips messages (protocol: "Blocked keys").

use async_trait::async_trait;
use rsc_protocol::GroupKey;
use rsc_protocol::hash::key_hash;
use rsc_protocol::key_list::{KeyPage, page_field, page_of};
use rsc_protocol::key_requests::{KeyRequest, parse_requests};
use rsc_protocol::keys::{fence_key, mailbox_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{MAX_REPORT_BYTES, ShardReport, parse_skips};
use rsc_protocol::retained::{ExpiredRecord, RetainedKeys};
use rsc_redis::{ConnectionRole, KeyHint, WrongTypeError};
use tokio::time::Instant;

use super::RedisStore;
use super::fences::damaged_fence;
use super::reply::{bytes, list, number, optional, parse_id, row, text, unexpected};
use super::scripts::SCRIPTS;
use crate::api::pending::{KeyView, PendingEntry, PendingMessages, ShardPending, SkipOutcome, SkipStep};
use crate::api::stream_data::NewMessage;
use crate::api::types::StoreError;

#[async_trait]
impl PendingMessages for RedisStore {
    async fn pending(
        &self,
        group: &GroupKey,
        shard: u32,
        ids: &[EntryId],
    ) -> Result<ShardPending, StoreError> {
        let prefix = group.stream_prefix();
        let key = shard_key(prefix, shard);
        let fence = fence_key(prefix, shard);
        let mailbox = mailbox_key(prefix, shard, group.consumer_group());
        let mut arguments = vec![group.consumer_group().to_owned(), MAX_REPORT_BYTES.to_string()];
        arguments.extend(ids.iter().map(EntryId::to_string));
        let reply = self.run_bulk(&SCRIPTS.pending, &[&key, &fence, &mailbox], &arguments).await?;
        let [now, count, entries, report, skips] = row(reply)?;
        let parse_entry = |entry| {
            let [id, idle, deliveries] = row(entry)?;
            let entry = PendingEntry { idle_ms: optional(idle, number)?, deliveries: number(deliveries)? };
            Ok((parse_id(id)?, entry))
        };
        Ok(ShardPending {
            now_ms: number(now)?,
            count: number(count)?,
            entries: list(entries)?.into_iter().map(parse_entry).collect::<Result<_, StoreError>>()?,
            report: optional(report, bytes)?.and_then(|json| ShardReport::decode(&json)),
            skips: parse_skips(&text(skips)?),
        })
    }

    async fn blocked(&self, group: &GroupKey, shard: u32) -> Result<Option<ShardReport>, StoreError> {
        let mailbox = mailbox_key(group.stream_prefix(), shard, group.consumer_group());
        let arguments = [MAX_REPORT_BYTES.to_string()];
        let [report, pages] = row(self.run_bulk(&SCRIPTS.blocked, &[&mailbox], &arguments).await?)?;
        let Some(mut report) = ShardReport::decode(&bytes(report)?) else { return Ok(None) };
        let mut rows = Vec::new();
        // Each page follows its number.
        for page in list(pages)?.into_iter().skip(1).step_by(2) {
            rows.extend(KeyPage::decode(&bytes(page)?).keys);
        }
        report.add_listed(rows);
        Ok(Some(report))
    }

    async fn key_view(&self, group: &GroupKey, shard: u32, key: &[u8]) -> Result<KeyView, StoreError> {
        let stream = shard_key(group.stream_prefix(), shard);
        let mailbox = mailbox_key(group.stream_prefix(), shard, group.consumer_group());
        let page = page_field(page_of(Some(key_hash(key))));
        let arguments = [group.consumer_group().to_owned(), MAX_REPORT_BYTES.to_string(), page];
        let reply = self.run_bulk(&SCRIPTS.key_view, &[&stream, &mailbox], &arguments).await?;
        let [report, page, pending, newest_pending, requests] = row(reply)?;
        let KeyPage { keys: mut rows, is_cut_short } = KeyPage::decode(&bytes(page)?);
        rows.retain(|row| row.is_key(key));
        let requests = parse_requests(&String::from_utf8_lossy(&bytes(requests)?));
        let backlog_requests = requests.into_iter().filter_map(|request| match request {
            KeyRequest::SkipBacklog(backlog) if backlog.key == key => Some(backlog),
            _ => None,
        });
        Ok(KeyView {
            report: ShardReport::decode(&bytes(report)?),
            rows,
            is_cut_short,
            // A key or an error can look like an ID that Redis accepts and this parser does not.
            pending: list(pending)?.into_iter().filter_map(|id| parse_id(id).ok()).collect(),
            newest_pending: optional(newest_pending, parse_id)?,
            backlog_requests: backlog_requests.collect(),
        })
    }

    async fn add_requests(
        &self,
        group: &GroupKey,
        shard: u32,
        requests: &[KeyRequest],
        max_bytes: usize,
    ) -> Result<usize, StoreError> {
        let key = shard_key(group.stream_prefix(), shard);
        let mailbox = mailbox_key(group.stream_prefix(), shard, group.consumer_group());
        let mut arguments = vec![group.consumer_group().to_owned(), max_bytes.to_string()];
        arguments.extend(requests.iter().map(KeyRequest::to_string));
        let reply = self.run_bulk(&SCRIPTS.add_requests, &[&key, &mailbox], &arguments).await?;
        let accepted = optional(reply, number)?.ok_or(WrongTypeError {
            key: mailbox,
            found: None,
            expected: "a group's mailbox",
            hint: KeyHint::Delete,
        })?;
        let accepted = usize::try_from(accepted).ok().filter(|accepted| *accepted <= requests.len());
        accepted.ok_or_else(|| unexpected("more requests were accepted than sent"))
    }

    async fn retained(&self, group: &GroupKey, shard: u32) -> Result<RetainedKeys, StoreError> {
        let fence = fence_key(group.stream_prefix(), shard);
        let reply = self.run_bulk(&SCRIPTS.retained_keys, &[&fence], &[group.consumer_group()]).await?;
        optional(reply, parse_records)?.ok_or_else(|| damaged_fence(&fence))
    }

    async fn remove_expired(
        &self,
        group: &GroupKey,
        shard: u32,
        expired: &[ExpiredRecord],
    ) -> Result<RetainedKeys, StoreError> {
        let key = shard_key(group.stream_prefix(), shard);
        let fence = fence_key(group.stream_prefix(), shard);
        let mut arguments = vec![group.consumer_group()];
        for ExpiredRecord { record_id, stamp } in expired {
            arguments.extend([record_id.as_str(), stamp.as_str()]);
        }
        let reply = self.run_bulk(&SCRIPTS.poll_retained, &[&key, &fence], &arguments).await?;
        parse_records(reply)
    }

    async fn add_dead_letter(&self, key: &str, fields: NewMessage) -> Result<EntryId, StoreError> {
        let texts: Vec<&[u8]> = fields.iter().flat_map(|(name, value)| [&name[..], &value[..]]).collect();
        let command = redis::cmd("XADD").arg(key).arg("*").arg(&texts).to_owned();
        let deadline = Instant::now() + self.command_timeout;
        let reply = self.send(ConnectionRole::Bulk, key, &command, deadline).await;
        match reply.map_err(|failure| failure.with_key(key).into_error()) {
            // The script comes second, because Lua limits the number of fields.
            Err(StoreError::Rejected(error)) if error.is_out_of_memory() => {
                let arguments = [&[&b"XADD"[..], b"*"], &texts[..]].concat();
                parse_id(self.run_bulk(&SCRIPTS.write_when_full, &[key], &arguments).await?)
            }
            reply => parse_id(reply?),
        }
    }

    async fn skip(
        &self,
        group: &GroupKey,
        shard: u32,
        id: EntryId,
        step: SkipStep,
    ) -> Result<SkipOutcome, StoreError> {
        let prefix = group.stream_prefix();
        let key = shard_key(prefix, shard);
        let fence = fence_key(prefix, shard);
        let (name, value, condition) = match step {
            SkipStep::Record { dead_letter, replaces } => {
                ("RECORD", dead_letter.to_string(), replaces.map(|id| id.to_string()))
            }
            SkipStep::Acknowledge(PendingEntry { idle_ms, deliveries }) => {
                ("ACKNOWLEDGE", deliveries.to_string(), idle_ms.map(|idle| idle.to_string()))
            }
        };
        let id = id.to_string();
        let condition = condition.unwrap_or_default();
        let arguments = [group.consumer_group(), &id, name, &value, &condition];
        match text(self.run_bulk(&SCRIPTS.skip, &[&key, &fence], &arguments).await?)?.as_str() {
            "done" => Ok(SkipOutcome::Done),
            "not_pending" => Ok(SkipOutcome::NotPending),
            "changed" => Ok(SkipOutcome::Changed),
            "full" => Ok(SkipOutcome::Full),
            other => Err(unexpected(&format!("unknown skip status {other:?}"))),
        }
    }
}

fn parse_records(reply: redis::Value) -> Result<RetainedKeys, StoreError> {
    let [records, ended, keys] = row(reply)?;
    Ok(RetainedKeys::decode(&bytes(records)?, &bytes(ended)?, &bytes(keys)?))
}
