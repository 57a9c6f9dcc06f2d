//! `rsc tail`.
//!
//! Each poll asks for the last ID of every shard, including added and removed ones, and then reads
//! each shard from its cursor up to that ID. A cursor passes only messages that were printed, so a
//! failed poll can be repeated. With `--key`, a poll is a [`KeySearch`] instead.
//!
//! Merging needs the next message of every shard, so the shards share a fixed amount of memory.
//! Messages that exceed a shard's share are dropped, and fetched again when it is their turn.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::time::Duration;

use clap::Args;
use rsc_client::message_id;
use rsc_process::escape::json_escaped;
use rsc_process::log_writer::print_line;
use rsc_protocol::controls::Position;
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::{EntryId, FieldText, Message, MessagesResponse, OffsetsResponse, SortOrder};
use rsc_protocol::requested_time::{RequestedPosition, TimeError};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{ErrorCode, Timestamp, envelope};
use serde::Serialize;
use serde::de::IgnoredAny;

use super::key_search::KeySearch;
use super::outage::OutageTolerance;
use super::selection::parse_base64_key;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::CommonArguments;
use crate::admin::error::{CommandError, CommandResult};
use crate::admin::output::format::{escaped, quoted, wire_name};
use crate::admin::output::screen::Screen;
use crate::admin::times::redis_time;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
pub(super) const PAGE_SIZE: usize = 500;
/// The memory for the unprinted messages of all shards.
pub(super) const BUFFER_BYTES: usize = 32 << 20;
/// Lines are written together up to this size, which is that of a pipe.
const OUTPUT_BYTES: usize = 64 << 10;

/// Print a stream's messages without consuming them.
///
/// Messages from all shards are printed in the order of their IDs. With --output json, each line is
/// one message, with all fields; the text leaves out rsc-epoch. With --key and a group, each message is
/// shown as UNREAD, PENDING, ACKNOWLEDGED or DEAD_LETTERED. A message that was discarded, purged or passed
/// over by a seek is ACKNOWLEDGED too. Requires the READ and MESSAGES roles.
#[derive(Args, Clone, Debug)]
pub struct TailArguments {
    /// The stream, or STREAM/GROUP
    #[arg(value_name = "STREAM")]
    stream: String,
    /// With --key, show what became of each message in this group
    #[arg(value_name = "GROUP")]
    group: Option<String>,
    /// Keep printing new messages
    #[arg(long, short = 'f')]
    follow: bool,
    /// Start with this many of the newest messages
    #[arg(long, short = 'n', value_name = "N", default_value_t = 10, conflicts_with = "since")]
    last: usize,
    /// Start at an age (10m), a time (2026-01-31T12:00:00Z), a message ID, or "earliest"
    #[arg(long, value_name = "START", value_parser = parse_start)]
    since: Option<RequestedPosition>,
    /// Print only messages with this partition key (the rsc-key field)
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// Like --key, for a key that is not UTF-8
    #[arg(long, value_name = "BASE64", conflicts_with = "key", value_parser = parse_base64_key)]
    key_base64: Option<FieldText>,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

fn parse_start(text: &str) -> Result<RequestedPosition, String> {
    if let Some(message) = message_id::parse(text) {
        return Ok(RequestedPosition::Fixed(Position::Id(message.id)));
    }
    match text.parse() {
        // In Redis, 0 is the first ID.
        _ if text == "0" => Ok(RequestedPosition::Fixed(Position::Earliest)),
        Err(error @ (TimeError::NoZone(_) | TimeError::MinutesOrMonths(_))) => Err(error.to_string()),
        Ok(RequestedPosition::Fixed(Position::Latest)) | Err(_) => {
            Err("expected an age such as 10m, a time such as 2026-01-31T12:00:00Z, an ID or earliest"
                .to_owned())
        }
        Ok(position) => Ok(position),
    }
}

/// Converts `--since` to the first ID to print, and says which time an age stands for.
async fn first_id(client: &Client, arguments: &TailArguments) -> CommandResult<Option<EntryId>> {
    let position = match arguments.since {
        None => return Ok(None),
        Some(RequestedPosition::Fixed(position)) => position,
        Some(age @ RequestedPosition::Age(_)) => {
            let position = age.resolve(redis_time(client, &arguments.stream).await?);
            print_line(&format!("showing messages since {position}"));
            position
        }
    };
    Ok(Some(match position {
        Position::Earliest => EntryId::MIN,
        Position::Latest => EntryId::MAX,
        Position::Id(id) => id,
        Position::Time(time) => EntryId { milliseconds: time.as_millis().unsigned_abs(), sequence: 0 },
    }))
}

pub(crate) async fn tail(client: &Client, screen: &Screen, arguments: &TailArguments) -> CommandResult {
    let since = first_id(client, arguments).await?;
    let mut tail = Tail {
        client,
        screen,
        arguments,
        since,
        any_group: None,
        cursors: BTreeMap::new(),
        search_cursor: None,
        output: String::new(),
    };
    tail.poll(arguments.since.is_none().then_some(arguments.last)).await?;
    if !arguments.follow {
        return Ok(());
    }
    let mut tolerance = OutageTolerance::unlimited();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let poll = tail.poll(None).await;
        let is_group_gone = poll.as_ref().is_err_and(|error| error.code == Some(ErrorCode::GroupNotFound));
        if is_group_gone && arguments.group.is_none() {
            tail.any_group = None;
            continue;
        }
        tolerance.accept(poll)?;
    }
}

struct Tail<'a> {
    client: &'a Client,
    screen: &'a Screen,
    arguments: &'a TailArguments,
    /// The first ID to print.
    since: Option<EntryId>,
    /// Any group of the stream, because the API reads shards through a group.
    any_group: Option<String>,
    /// The last ID that was read from each shard.
    cursors: BTreeMap<u32, EntryId>,
    /// With `--key`, the cursor for the messages that have not been printed.
    search_cursor: Option<String>,
    /// The lines that have not been written yet, without the last line feed. It is empty during a request.
    output: String,
}

/// A message with `--output json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct JsonLine<'a> {
    fields: &'a [(FieldText, FieldText)],
    id: EntryId,
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted_bytes: Option<u64>,
    shard_index: u32,
    stream_key: &'a str,
    time: Timestamp,
}

/// Bounds in the syntax of `XRANGE`, where a leading `(` excludes the ID.
#[derive(Clone)]
struct IdRange {
    from: String,
    to: String,
}

/// The range to read, by shard.
type Ranges = BTreeMap<u32, IdRange>;

/// The unprinted part of a shard.
struct Reader {
    shard: u32,
    order: SortOrder,
    buffer: VecDeque<Message>,
    /// The range that has not been fetched yet, if any.
    rest: Option<IdRange>,
    /// The `limit` of the next page.
    limit: usize,
}

impl Reader {
    fn new(shard: u32, order: SortOrder, range: IdRange, wanted: usize) -> Self {
        Reader { shard, order, buffer: VecDeque::new(), rest: Some(range), limit: wanted.min(PAGE_SIZE) }
    }

    /// Continues `range` at the bound `next`.
    fn resume_at(&mut self, next: String, range: IdRange) {
        self.rest = Some(match self.order {
            SortOrder::Asc => IdRange { from: next, ..range },
            SortOrder::Desc => IdRange { to: next, ..range },
        });
    }

    /// Buffers the first `required` messages of `page`, and further ones up to `max_bytes`.
    fn store(&mut self, page: MessagesResponse, range: IdRange, required: usize, max_bytes: usize) {
        let count = page.messages.len();
        let mut bytes = 0;
        for (index, message) in page.messages.into_iter().enumerate() {
            bytes += message.memory_size();
            if index >= required && bytes > max_bytes {
                self.limit = index.max(1);
                return self.resume_at(message.id.to_string(), range);
            }
            self.buffer.push_back(message);
        }
        // A page beyond the share would be fetched twice.
        let fitting = max_bytes.saturating_mul(count) / bytes.max(1);
        self.limit = (self.limit * 2).min(fitting).clamp(1, PAGE_SIZE);
        if let Some(next) = page.next {
            self.resume_at(next, range);
        }
    }
}

/// Reads several shards in the order of their message IDs.
struct Merge {
    order: SortOrder,
    /// Each reader under the ID of its next message, and its shard.
    heads: BTreeMap<(EntryId, u32), Reader>,
    bytes_per_shard: usize,
}

impl Merge {
    /// Returns whether the first message of an ascending merge is not in memory.
    fn must_fetch_next(&self) -> bool {
        self.heads.first_key_value().is_some_and(|(_, reader)| reader.buffer.is_empty())
    }
}

impl Tail<'_> {
    /// Prints the messages after the cursors, or only the `last` of them.
    async fn poll(&mut self, last: Option<usize>) -> CommandResult {
        let Tail { client, screen, arguments, .. } = *self;
        let stream = arguments.stream.as_str();
        let group = match arguments.group.as_ref().or(self.any_group.as_ref()) {
            Some(group) => group.clone(),
            None => {
                client
                    .fetch::<ProducerRouting>(&["streams", stream, "producer-routing"])
                    .await?
                    .consumer_group
            }
        };
        self.any_group = Some(group.clone());
        let text_key = arguments.key.clone().map(|key| FieldText(key.into()));
        let Some(key) = text_key.as_ref().or(arguments.key_base64.as_ref()) else {
            return self.poll_shards(&group, last).await;
        };
        let with_states = arguments.group.is_some();
        let search = KeySearch { client, screen, stream, group: &group, key, since: self.since, with_states };
        self.search_cursor = Some(match &self.search_cursor {
            Some(cursor) => search.print_arrivals(cursor).await?,
            None => search.print_newest(last.unwrap_or(usize::MAX)).await?,
        });
        Ok(())
    }

    async fn poll_shards(&mut self, group: &str, last: Option<usize>) -> CommandResult {
        let path = monitoring_path(&self.arguments.stream, group, &["offsets"]);
        let offsets: OffsetsResponse = self.client.fetch(&path).await?;
        let ends: BTreeMap<u32, EntryId> =
            offsets.shards.iter().filter_map(|shard| Some((shard.shard_index, shard.last_id?))).collect();
        let mut ranges = BTreeMap::new();
        for (&shard, end) in &ends {
            let from = match self.cursors.get(&shard) {
                Some(cursor) if cursor >= end => continue,
                Some(cursor) => format!("({cursor}"),
                None => self.since.unwrap_or_default().to_string(),
            };
            ranges.insert(shard, IdRange { from, to: end.to_string() });
        }
        if let Some(count) = last {
            ranges = self.newest_ranges(ranges, count).await?;
        }
        let mut merge = self.merge(ranges, SortOrder::Asc, PAGE_SIZE).await?;
        while let Some((message, reader)) = self.pop(&mut merge).await? {
            self.print(reader.shard, &message)?;
            // A request can fail or take long, and the cursors have passed these lines.
            if reader.buffer.is_empty() || merge.must_fetch_next() || self.output.len() >= OUTPUT_BYTES {
                self.flush()?;
            }
            self.push(&mut merge, reader).await?;
        }
        for (shard, end) in ends {
            let cursor = self.cursors.entry(shard).or_insert(end);
            *cursor = end.max(*cursor);
        }
        Ok(())
    }

    /// Narrows `ranges` to their newest `count` messages, without keeping those in memory.
    async fn newest_ranges(&self, ranges: Ranges, count: usize) -> CommandResult<Ranges> {
        let mut newest = Ranges::new();
        if count == 0 {
            return Ok(newest);
        }
        let mut merge = self.merge(ranges, SortOrder::Desc, count).await?;
        for remaining in (0..count).rev() {
            let Some((message, reader)) = self.pop(&mut merge).await? else { break };
            let id = message.id.to_string();
            // Messages arrive newest first, so a shard's first one ends its range and each one extends it.
            let range =
                newest.entry(reader.shard).or_insert_with(|| IdRange { from: id.clone(), to: id.clone() });
            range.from = id;
            if remaining > 0 {
                self.push(&mut merge, reader).await?;
            }
        }
        Ok(newest)
    }

    /// Starts to read `ranges`, from which the caller expects to take `wanted` messages.
    async fn merge(&self, ranges: Ranges, order: SortOrder, wanted: usize) -> CommandResult<Merge> {
        let bytes_per_shard = BUFFER_BYTES / ranges.len().max(1);
        let mut merge = Merge { order, heads: BTreeMap::new(), bytes_per_shard };
        for (shard, range) in ranges {
            self.push(&mut merge, Reader::new(shard, order, range, wanted)).await?;
        }
        Ok(merge)
    }

    /// Adds `reader` to `merge`, unless it has no messages left.
    async fn push(&self, merge: &mut Merge, mut reader: Reader) -> CommandResult {
        let next = match reader.buffer.front() {
            Some(message) => Some(message.id),
            None => self.refill(&mut reader, 0, merge.bytes_per_shard).await?,
        };
        if let Some(id) = next {
            merge.heads.insert((id, reader.shard), reader);
        }
        Ok(())
    }

    /// Removes the next message and its reader from `merge`.
    async fn pop(&self, merge: &mut Merge) -> CommandResult<Option<(Message, Reader)>> {
        loop {
            let head = match merge.order {
                SortOrder::Asc => merge.heads.pop_first(),
                SortOrder::Desc => merge.heads.pop_last(),
            };
            let Some((_, mut reader)) = head else { return Ok(None) };
            if reader.buffer.is_empty() {
                self.refill(&mut reader, 1, merge.bytes_per_shard).await?;
            }
            if let Some(message) = reader.buffer.pop_front() {
                return Ok(Some((message, reader)));
            }
        }
    }

    /// Fetches pages until one has a message, and returns its ID. See [`Reader::store`].
    async fn refill(
        &self,
        reader: &mut Reader,
        required: usize,
        max_bytes: usize,
    ) -> CommandResult<Option<EntryId>> {
        let shard = reader.shard.to_string();
        let group = self.any_group.as_deref().unwrap_or_default();
        let path = monitoring_path(&self.arguments.stream, group, &["shards", &shard, "messages"]);
        while let Some(range) = reader.rest.take() {
            let mut query = vec![("from", range.from.clone()), ("to", range.to.clone())];
            query.push(("order", wire_name(reader.order)));
            query.push(("limit", reader.limit.to_string()));
            let page: MessagesResponse = match self.client.get(&path, &query).await {
                // The shard was deleted after the offsets were read.
                Err(error) if error.code == Some(ErrorCode::NotFound) => break,
                response => response?.value,
            };
            let first = page.messages.first().map(|message| message.id);
            reader.store(page, range, required, max_bytes);
            if first.is_some() {
                return Ok(first);
            }
        }
        Ok(None)
    }

    fn print(&mut self, shard: u32, message: &Message) -> CommandResult {
        self.cursors.insert(shard, message.id);
        let id = message.id;
        let key = shard_key(&self.arguments.stream, shard);
        let time = time_of(id);
        if !self.output.is_empty() {
            self.output.push('\n');
        }
        if self.screen.is_json() {
            let Message { fields, omitted_bytes, .. } = message;
            let line = JsonLine {
                fields,
                id,
                omitted_bytes: *omitted_bytes,
                shard_index: shard,
                stream_key: &key,
                time,
            };
            let line =
                serde_json::to_string(&line).map_err(|error| CommandError::failed(error.to_string()))?;
            self.output.push_str(&json_escaped(&line));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(self.output, "{time}  {}  {id}  ", escaped(&key));
            push_fields(&mut self.output, message, is_not_epoch);
        }
        Ok(())
    }

    fn flush(&mut self) -> CommandResult {
        let written = Screen::write(&self.output);
        self.output.clear();
        written
    }
}

pub(super) fn time_of(id: EntryId) -> Timestamp {
    Timestamp::from_millis(i64::try_from(id.milliseconds).unwrap_or(i64::MAX))
}

/// Returns whether `text` is a JSON object or array, whose brackets show where it ends.
fn is_json_structure(text: &str) -> bool {
    text.starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Formats a message's fields on one line, as `name=value`. Unusual text is quoted, unless it is JSON.
pub(super) fn format_fields(message: &Message) -> String {
    let mut line = String::new();
    push_fields(&mut line, message, |_| true);
    line
}

/// Like [`format_fields`], without the field that only consumers need to keep key order.
pub(super) fn format_without_epoch(message: &Message) -> String {
    let mut line = String::new();
    push_fields(&mut line, message, is_not_epoch);
    line
}

fn is_not_epoch(name: &[u8]) -> bool {
    name != envelope::EPOCH.as_bytes()
}

fn push_fields(line: &mut String, message: &Message, is_shown: impl Fn(&[u8]) -> bool) {
    let is_special = |character: char| {
        matches!(character, '=' | '\\') || (character.is_whitespace() && !character.is_control())
    };
    let text = |FieldText(bytes): &FieldText| match std::str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && !text.starts_with('"') && !text.contains(is_special) => escaped(text),
        Ok(text) if is_json_structure(text) => escaped(text),
        _ => quoted(bytes),
    };
    let mut separator = "";
    for (name, value) in message.fields.iter().filter(|(name, _)| is_shown(&name.0)) {
        line.extend([separator, &text(name), "=", &text(value)]);
        separator = " ";
    }
    if let Some(bytes) = message.omitted_bytes {
        line.push_str(&format!(
            "{separator}({bytes} bytes omitted; XRANGE in redis-cli reads the whole message)"
        ));
    }
}
