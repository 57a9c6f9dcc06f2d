//! Reads pending messages, reports and retained keys, and stores requests (protocol: "Blocked keys").

use async_trait::async_trait;
use rsc_protocol::GroupKey;
use rsc_protocol::hash::key_hash;
use rsc_protocol::key_list::{KeyPage, page_field, page_of};
use rsc_protocol::key_operations::LATE_AFTER_MS;
use rsc_protocol::key_requests::{BacklogRequest, Disposal, KeyRequest, MAX_REQUESTS_BYTES, parse_requests};
use rsc_protocol::keys::{fence_key, mailbox_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{MAX_REPORT_BYTES, ShardReport};
use rsc_protocol::retained::{ExpiredRecord, RetainedKeys};
use rsc_redis::{ConnectionRole, KeyHint, WrongTypeError};

use super::RedisStore;
use super::fences::damaged_fence;
use super::reply::{bytes, list, number, optional, parse_id, row, text, unexpected};
use super::scripts::SCRIPTS;
use crate::api::pending::{KeyView, MailboxEdit, MailboxField, PendingMessages, ShardPending};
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
        let mailbox = mailbox_key(prefix, shard, group.consumer_group());
        let mut arguments = vec![
            group.consumer_group().to_owned(),
            MAX_REPORT_BYTES.to_string(),
            MAX_REQUESTS_BYTES.to_string(),
        ];
        arguments.extend(ids.iter().map(EntryId::to_string));
        let reply = self.run_bulk(&SCRIPTS.pending, &[&key, &mailbox], &arguments).await?;
        let [now, count, entries, report, requests] = row(reply)?;
        let parse_entry = |entry| {
            let [id, deliveries] = row(entry)?;
            Ok((parse_id(id)?, number(deliveries)?))
        };
        let requests = parse_requests(&String::from_utf8_lossy(&bytes(requests)?));
        let skips = requests.into_iter().filter_map(|request| match request {
            KeyRequest::Skip { id, .. } => Some(id),
            KeyRequest::Retry { .. } | KeyRequest::SkipBacklog(_) => None,
        });
        Ok(ShardPending {
            now_ms: number(now)?,
            count: number(count)?,
            entries: list(entries)?.into_iter().map(parse_entry).collect::<Result<_, StoreError>>()?,
            report: optional(report, bytes)?.and_then(|json| ShardReport::decode(&json)),
            skips: skips.collect(),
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
        let example = BacklogRequest {
            key: key.to_vec(),
            last_id: EntryId::MIN,
            disposal: Disposal::Discard,
            cancels_call: false,
        };
        let arguments = [
            group.consumer_group().to_owned(),
            MAX_REPORT_BYTES.to_string(),
            page,
            LATE_AFTER_MS.to_string(),
            KeyRequest::SkipBacklog(example).to_string(),
        ];
        let arguments = arguments.each_ref().map(String::as_bytes);
        let reply = self
            .run_with_cache(ConnectionRole::Bulk, &SCRIPTS.key_view, &[&stream, &mailbox], &arguments)
            .await?;
        let [report, page, pending, newest_pending, requests, late_until, late_unread] = row(reply)?;
        let KeyPage { keys: mut rows, is_cut_short } = KeyPage::decode(&bytes(page)?);
        rows.retain(|row| row.is_key(key));
        let requests = parse_requests(&String::from_utf8_lossy(&bytes(requests)?));
        let backlog_requests = requests.into_iter().filter_map(|request| match request {
            KeyRequest::SkipBacklog(backlog) => Some(backlog),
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
            late_until_ms: number(late_until)?,
            late_unread: optional(late_unread, parse_id)?,
        })
    }

    async fn open_requests(&self, group: &GroupKey, shard: u32) -> Result<Vec<KeyRequest>, StoreError> {
        let key = shard_key(group.stream_prefix(), shard);
        let mailbox = mailbox_key(group.stream_prefix(), shard, group.consumer_group());
        let reply =
            self.run_bulk(&SCRIPTS.open_requests, &[&key, &mailbox], &[group.consumer_group()]).await?;
        Ok(parse_requests(&String::from_utf8_lossy(&bytes(reply)?)))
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

    async fn mailbox(&self, group: &GroupKey, shard: u32) -> Result<Vec<MailboxField>, StoreError> {
        let mailbox = mailbox_key(group.stream_prefix(), shard, group.consumer_group());
        let limits = [MAX_REPORT_BYTES.to_string(), MAX_REQUESTS_BYTES.to_string()];
        let parse_field = |field| {
            let [name, value] = row(field)?;
            Ok(MailboxField { name: text(name)?, value: bytes(value)? })
        };
        let reply = self.run_bulk(&SCRIPTS.read_mailbox, &[&mailbox], &limits).await?;
        list(reply)?.into_iter().map(parse_field).collect()
    }

    async fn edit_mailbox(
        &self,
        group: &GroupKey,
        shard: u32,
        edits: &[MailboxEdit],
    ) -> Result<bool, StoreError> {
        let mailbox = mailbox_key(group.stream_prefix(), shard, group.consumer_group());
        let mut arguments: Vec<&[u8]> = Vec::new();
        for MailboxEdit { field, value } in edits {
            arguments.extend([field.name.as_bytes(), field.value.as_slice(), value.as_bytes()]);
        }
        Ok(number(self.run_bulk(&SCRIPTS.edit_mailbox, &[&mailbox], &arguments).await?)? != 0)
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
}

fn parse_records(reply: redis::Value) -> Result<RetainedKeys, StoreError> {
    let [records, ended, keys] = row(reply)?;
    Ok(RetainedKeys::decode(&bytes(records)?, &bytes(ended)?, &bytes(keys)?))
}
