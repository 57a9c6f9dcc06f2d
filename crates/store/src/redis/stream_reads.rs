//! Monitoring reads of shard streams and histories.

use std::collections::BTreeMap;
use std::ops::Range;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use redis::{Cmd, Value};
use rsc_group_core::ShardSet;
use rsc_protocol::keys::{dead_letter_key, fence_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_redis::{CommandError, ConnectionRole, KeyHint, Reply, WrongTypeError};
use tokio::time::Instant;

use super::RedisStore;
use super::reply::{bytes, list, number, optional, parse_id, row, text, unexpected};
use super::scripts::SCRIPTS;
use super::stream_admin::parse_blocker;
use crate::api::sample::{CounterOptions, SampleOptions, ShardCounters, ShardSample};
use crate::api::stream_data::MAX_COPIED_BYTES;
use crate::api::stream_reads::{
    GroupView, HistoryPage, KeyFilter, KeyMatches, MessagePage, MessageRange, ShardView, StreamMessage,
    StreamReads, StreamView, Undelivered,
};
use crate::api::traits::{GroupHistory, MessageStore};
use crate::api::types::StoreError;
use crate::metrics;
use crate::progress::report_progress;

/// Number of shards read concurrently.
const MAX_IN_FLIGHT: usize = 16;
/// Commands per round trip. Each batch gets the full command timeout.
const BATCH_SIZE: usize = 256;
/// The size of a page, unless it consists of one larger message that must stay complete.
const MAX_PAGE_BYTES: usize = 4 << 20;
/// Pages that are read at the same time, including those of redrives and deletions, which no limit on
/// HTTP reads covers. Further reads wait, outside their command timeout.
pub(super) const MAX_CONCURRENT_PAGES: usize = 4;

/// A field name and its value.
type Field = (Vec<u8>, Vec<u8>);

/// The treatment of a message that exceeds a page by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Oversized {
    Shorten,
    /// Keep it complete, up to [`MAX_COPIED_BYTES`].
    Keep,
}

#[async_trait]
impl StreamReads for RedisStore {
    async fn shard_views(
        &self,
        stream_prefix: &str,
        consumer_group: &str,
        shards: &ShardSet,
        check_backlog: &ShardSet,
    ) -> Result<BTreeMap<u32, ShardView>, StoreError> {
        stream::iter(shards.iter())
            .map(|shard| async move {
                let key = shard_key(stream_prefix, shard);
                let fence = fence_key(stream_prefix, shard);
                let with_backlog = if check_backlog.contains(shard) { "1" } else { "0" };
                let arguments = [consumer_group.as_bytes(), with_backlog.as_bytes()];
                let reply = self
                    .run_with_cache(ConnectionRole::Bulk, &SCRIPTS.view, &[&key, &fence], &arguments)
                    .await?;
                Ok((shard, parse_shard_view(reply)?))
            })
            .buffer_unordered(self.concurrency(MAX_IN_FLIGHT))
            .try_collect()
            .await
    }

    async fn sample_shard(
        &self,
        stream_prefix: &str,
        shard: u32,
        groups: &[String],
        options: SampleOptions,
    ) -> Result<ShardSample, StoreError> {
        let key = shard_key(stream_prefix, shard);
        let fence = fence_key(stream_prefix, shard);
        self.sample(&[&key, &fence], groups, options.until).await
    }

    async fn shard_counters(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        options: CounterOptions,
    ) -> Result<BTreeMap<u32, ShardCounters>, StoreError> {
        self.read_counters(stream_prefix, shards, options).await
    }

    async fn dead_letter_count(&self, group: &GroupKey) -> Result<Option<u64>, StoreError> {
        self.read_length(&dead_letter_key(group)).await
    }

    async fn existing_streams(
        &self,
        stream_prefix: &str,
        shards: Range<u32>,
    ) -> Result<ShardSet, StoreError> {
        let shards: Vec<u32> = shards.collect();
        let mut found = ShardSet::new();
        for batch in shards.chunks(BATCH_SIZE) {
            let commands: Vec<_> = batch
                .iter()
                .map(|shard| {
                    let key = shard_key(stream_prefix, *shard);
                    let command = redis::cmd("TYPE").arg(&key).to_owned();
                    (key, command)
                })
                .collect();
            for (shard, reply) in batch.iter().zip(self.monitoring_pipeline("types", &commands).await?) {
                let kind = reply.map_err(|server_error| {
                    server_error.with_key(&shard_key(stream_prefix, *shard)).into_error()
                })?;
                if text(kind)? == "stream" {
                    found.insert(*shard);
                }
            }
        }
        Ok(found)
    }

    async fn is_visible_stream(&self, key: &str) -> Result<bool, StoreError> {
        if !self.may_read_type(key).await? {
            return Ok(false);
        }
        let command = redis::cmd("TYPE").arg(key).to_owned();
        match self.send_probes(&[(key.to_owned(), command)]).await?.pop() {
            Some(Ok(kind)) => Ok(text(kind)? == "stream"),
            Some(Err(server_error)) => Err(server_error.with_key(key).into_error()),
            None => Err(unexpected("expected a reply to TYPE")),
        }
    }

    async fn messages(
        &self,
        stream_prefix: &str,
        shard: u32,
        range: &MessageRange,
    ) -> Result<MessagePage, StoreError> {
        self.page(&shard_key(stream_prefix, shard), range, Oversized::Shorten).await
    }

    async fn search(
        &self,
        stream_key: &str,
        filter: &KeyFilter<'_>,
        range: &MessageRange,
        max_bytes: usize,
    ) -> Result<KeyMatches, StoreError> {
        let limits = [max_bytes.to_string(), MAX_PAGE_BYTES.to_string()];
        let texts = range_arguments(range).into_iter().chain(limits);
        let mut arguments: Vec<Vec<u8>> = texts.map(String::into_bytes).collect();
        arguments.extend([filter.text.to_vec(), if filter.is_prefix { b"1" } else { b"0" }.to_vec()]);
        arguments.extend(filter.fields.iter().map(|name| name.as_bytes().to_vec()));
        let reply = self.run_bulk(&SCRIPTS.search, &[stream_key], &arguments).await?;
        let [examined, with_first_field, last_examined, more, entries] = row(reply)?;
        Ok(KeyMatches {
            messages: parse_entries(entries)?,
            examined: number(examined)?,
            with_first_field: number(with_first_field)?,
            last_examined: optional(last_examined, parse_id)?,
            more: number(more)? != 0,
        })
    }
}

#[async_trait]
impl GroupHistory for RedisStore {
    async fn history(
        &self,
        group: &GroupKey,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryPage, StoreError> {
        self.entries(&self.keys.history(group), "a history", before, limit).await
    }
}

impl RedisStore {
    /// Reads a history or audit stream, newest first. `expected` describes the key in errors.
    pub(super) async fn entries(
        &self,
        key: &str,
        expected: &'static str,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryPage, StoreError> {
        let highest = match before {
            Some(before) => before.previous(),
            None => Some(EntryId::MAX),
        };
        // No entry can be older than the lowest ID.
        let Some(highest) = highest else { return Ok(HistoryPage::default()) };
        let range = MessageRange { lowest: EntryId::MIN, highest, newest_first: true, limit };
        let page = self.page(key, &range, Oversized::Shorten).await?;
        if let Some(kind) = page.key_type.as_deref().filter(|kind| *kind != "stream") {
            return Err(WrongTypeError {
                key: key.to_owned(),
                found: Some(kind.to_owned()),
                expected,
                hint: KeyHint::Rename,
            }
            .into());
        }
        Ok(HistoryPage { entries: entry_texts(page.messages), more: page.more })
    }

    pub(super) async fn monitoring_pipeline(
        &self,
        name: &'static str,
        commands: &[(String, Cmd)],
    ) -> Result<Vec<Reply>, StoreError> {
        let started = Instant::now();
        let deadline = started + self.command_timeout;
        let replies = self.client.multi_key_pipeline(ConnectionRole::Bulk, commands, deadline).await;
        metrics::record_latency(name, started.elapsed());
        replies.inspect(|_| report_progress()).map_err(CommandError::into_error)
    }

    /// Reads a page, whose size the script limits before anything is sent.
    pub(super) async fn page(
        &self,
        key: &str,
        range: &MessageRange,
        oversized: Oversized,
    ) -> Result<MessagePage, StoreError> {
        let mut arguments = range_arguments(range).to_vec();
        arguments.push(MAX_PAGE_BYTES.to_string());
        let max_message_bytes = match oversized {
            Oversized::Shorten => MAX_PAGE_BYTES,
            Oversized::Keep => MAX_COPIED_BYTES,
        };
        arguments.push(max_message_bytes.to_string());
        let _permit = self.page_permits.acquire().await;
        let [kind, more, entries] = row(self.run_bulk(&SCRIPTS.page, &[key], &arguments).await?)?;
        Ok(MessagePage {
            key_type: Some(text(kind)?).filter(|kind| kind != "none"),
            messages: parse_entries(entries)?,
            more: number(more)? != 0,
        })
    }
}

/// Returns the command, the first and the last ID, and the limit, which `page.lua` and `search.lua` take.
fn range_arguments(range: &MessageRange) -> [String; 4] {
    let (command, first, last) = if range.newest_first {
        ("XREVRANGE", range.highest, range.lowest)
    } else {
        ("XRANGE", range.lowest, range.highest)
    };
    [command.to_owned(), first.to_string(), last.to_string(), range.limit.to_string()]
}

/// Parses the entries that those scripts return.
fn parse_entries(entries: Value) -> Result<Vec<StreamMessage>, StoreError> {
    let parse_entry = |entry| {
        let [id, fields, omitted] = row(entry)?;
        let omitted_bytes = optional(omitted, number)?;
        Ok(StreamMessage { id: parse_id(id)?, fields: parse_fields(fields)?, omitted_bytes })
    };
    list(entries)?.into_iter().map(parse_entry).collect()
}

/// Extracts the `entry` field of each message.
fn entry_texts(messages: Vec<StreamMessage>) -> Vec<(EntryId, String)> {
    let text = |message: StreamMessage| {
        let entry = message.fields.into_iter().find(|(name, _)| name == b"entry");
        let text = entry.map(|(_, text)| String::from_utf8_lossy(&text).into_owned());
        (message.id, text.unwrap_or_default())
    };
    messages.into_iter().map(text).collect()
}

fn parse_shard_view(value: Value) -> Result<ShardView, StoreError> {
    let mut items = list(value)?.into_iter();
    let mut next = || items.next().ok_or_else(|| unexpected("truncated shard view"));
    Ok(match text(next()?)?.as_str() {
        "absent" => ShardView::Absent,
        "wrong_type" => ShardView::OtherType { found: text(next()?)? },
        "stream" => ShardView::Stream(Box::new(StreamView {
            length: number(next()?)?,
            first_id: optional(next()?, parse_id)?,
            last_id: optional(next()?, parse_id)?,
            last_generated_id: parse_id(next()?)?,
            entries_added: optional(next()?, number)?,
            memory_bytes: optional(next()?, number)?,
            groups: list(next()?)?.into_iter().map(parse_group_view).collect::<Result<_, _>>()?,
            backlog: list(next()?)?.into_iter().map(parse_blocker).collect::<Result<_, _>>()?,
            complete_from: optional(next()?, number)?
                .map(|time_ms| Timestamp::from_millis(i64::try_from(time_ms).unwrap_or(i64::MAX))),
        })),
        other => return Err(unexpected(&format!("unknown shard view status {other:?}"))),
    })
}

fn parse_group_view(value: Value) -> Result<GroupView, StoreError> {
    let [name, consumers, pending, cursor, read, undelivered, is_at_least] = row(value)?;
    let is_at_least = number(is_at_least)? != 0;
    Ok(GroupView {
        consumer_group: text(name)?,
        consumers: number(consumers)?,
        pending: number(pending)?,
        cursor: parse_id(cursor)?,
        entries_read: optional(read, |read| Ok(number(read).ok()))?.flatten(),
        undelivered: optional(undelivered, number)?.map(|count| Undelivered { count, is_at_least }),
    })
}

fn parse_fields(fields: Value) -> Result<Vec<Field>, StoreError> {
    let fields: Vec<Vec<u8>> = list(fields)?.into_iter().map(bytes).collect::<Result<_, _>>()?;
    if !fields.len().is_multiple_of(2) {
        return Err(unexpected("message field has no value"));
    }
    let mut fields = fields.into_iter();
    let mut pairs = Vec::with_capacity(fields.len() / 2);
    while let (Some(name), Some(value)) = (fields.next(), fields.next()) {
        pairs.push((name, value));
    }
    Ok(pairs)
}
