//! `rsc tail`.
//!
//! Each poll asks for the last ID of every shard, including added and removed ones, and then reads
//! each shard from its cursor up to that ID. A cursor passes only messages that were printed or
//! filtered out, so a failed poll can be repeated.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use clap::Args;
use rsc_protocol::controls::Position;
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::{EntryId, FieldText, Message, MessagesResponse, OffsetsResponse};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{ErrorCode, Timestamp};
use serde_json::json;

use super::controls::parse_millis;
use crate::cli::admin::api::client::{Client, monitoring_path};
use crate::cli::admin::args::CommonArguments;
use crate::cli::admin::error::{CommandResult, Exit};
use crate::cli::admin::output::format::escaped;
use crate::cli::admin::output::screen::Screen;
use crate::diagnostics::local_time;
use crate::telemetry::log_writer;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PAGE_SIZE: usize = 500;

/// Print a stream's messages without joining a group or acknowledging them.
///
/// Messages from all shards are printed in the order of their IDs. With --output json, each line is
/// one message. Requires the READ and MESSAGES roles.
#[derive(Args, Clone, Debug)]
pub(crate) struct TailArguments {
    /// The stream prefix
    #[arg(value_name = "STREAM")]
    stream: String,
    /// Keep printing new messages
    #[arg(long, short = 'f')]
    follow: bool,
    /// Start with this many of the newest messages
    #[arg(long, short = 'n', value_name = "N", default_value_t = 10, conflicts_with = "since")]
    last: usize,
    /// Start at an age (10m), a time (2026-01-31T12:00:00Z), a message ID, or "earliest"
    #[arg(long, value_name = "START", value_parser = parse_start)]
    since: Option<EntryId>,
    /// Print only messages with this partition key (the rsc-key field)
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

fn parse_start(text: &str) -> Result<EntryId, &'static str> {
    let milliseconds = match (text.parse(), parse_millis(text)) {
        _ if text == "0" => 0,
        (Ok(Position::Earliest), _) => 0,
        (Ok(Position::Id(id)), _) => return Ok(id),
        (Ok(Position::Time(time)), _) => u64::try_from(time.as_millis()).unwrap_or(0),
        (_, Ok(age)) => local_time().as_millis().unsigned_abs().saturating_sub(age),
        _ => {
            return Err(
                "expected an age such as 10m, a time such as 2026-01-31T12:00:00Z, an ID or earliest",
            );
        }
    };
    Ok(EntryId { milliseconds, sequence: 0 })
}

pub(crate) async fn tail(client: &Client, screen: &Screen, arguments: &TailArguments) -> CommandResult {
    let mut tail = Tail { client, screen, arguments, group: None, cursors: BTreeMap::new() };
    tail.poll(arguments.since.is_none().then_some(arguments.last)).await?;
    if !arguments.follow {
        return Ok(());
    }
    let mut is_failing = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Err(error) = tail.poll(None).await else {
            is_failing = false;
            continue;
        };
        // The group that the requests name may have been deleted.
        if error.exit != Exit::Unreachable && error.code != Some(ErrorCode::GroupNotFound) {
            return Err(error);
        }
        tail.group = None;
        if !std::mem::replace(&mut is_failing, true) {
            log_writer::print_line(&escaped(&format!("warning: {error}; retrying")));
        }
    }
}

struct Tail<'a> {
    client: &'a Client,
    screen: &'a Screen,
    arguments: &'a TailArguments,
    /// Any group of the stream, because the API reads shards through a group.
    group: Option<String>,
    /// The last ID that was read from each shard.
    cursors: BTreeMap<u32, EntryId>,
}

/// The unprinted part of a shard.
struct Reader {
    shard: u32,
    buffer: VecDeque<Message>,
    /// The `from` and `to` of the next page.
    rest: Option<(String, String)>,
}

impl Tail<'_> {
    /// Prints the messages after the cursors, or only the `last` of them.
    async fn poll(&mut self, last: Option<usize>) -> CommandResult {
        let stream = self.arguments.stream.as_str();
        let group = match self.group.clone() {
            Some(group) => group,
            None => {
                let path = ["streams", stream, "producer-routing"];
                self.client.fetch::<ProducerRouting>(&path).await?.consumer_group
            }
        };
        let offsets: OffsetsResponse =
            self.client.fetch(&monitoring_path(stream, &group, &["offsets"])).await?;
        self.group = Some(group);
        let ends: BTreeMap<u32, EntryId> =
            offsets.shards.iter().filter_map(|shard| Some((shard.shard_index, shard.last_id?))).collect();
        let mut heads = BTreeMap::new();
        for (&shard, end) in &ends {
            let from = match self.cursors.get(&shard) {
                Some(cursor) if cursor >= end => continue,
                Some(cursor) => format!("({cursor}"),
                None => self.arguments.since.unwrap_or_default().to_string(),
            };
            let reader = Reader { shard, buffer: VecDeque::new(), rest: Some((from, end.to_string())) };
            heads.extend(self.refill(reader, last).await?);
        }
        let mut newest = Vec::new();
        while last.is_none_or(|last| newest.len() < last)
            && let Some((_, mut reader)) = if last.is_some() { heads.pop_last() } else { heads.pop_first() }
            && let Some(message) = reader.buffer.pop_front()
        {
            match last {
                Some(_) => newest.push((reader.shard, message)),
                None => self.print(reader.shard, &message)?,
            }
            heads.extend(self.refill(reader, last).await?);
        }
        newest.iter().rev().try_for_each(|(shard, message)| self.print(*shard, message))?;
        for (shard, end) in ends {
            self.cursors.entry(shard).and_modify(|cursor| *cursor = end.max(*cursor)).or_insert(end);
        }
        Ok(())
    }

    /// Fetches pages until `reader` has a message, and returns it under that message's position.
    async fn refill(
        &self,
        mut reader: Reader,
        last: Option<usize>,
    ) -> CommandResult<Option<((EntryId, u32), Reader)>> {
        let (shard, group) = (reader.shard.to_string(), self.group.as_deref().unwrap_or_default());
        let path = monitoring_path(&self.arguments.stream, group, &["shards", &shard, "messages"]);
        while reader.buffer.is_empty()
            && let Some((from, to)) = reader.rest.take().filter(|_| last != Some(0))
        {
            let mut query = vec![("from", from.clone()), ("to", to.clone())];
            query.push(("order", if last.is_some() { "desc" } else { "asc" }.to_owned()));
            query.push(("limit", last.unwrap_or(PAGE_SIZE).min(PAGE_SIZE).to_string()));
            query.extend(self.arguments.key.clone().map(|key| ("key", key)));
            let page: MessagesResponse = match self.client.get(&path, &query).await {
                // The shard was deleted after the offsets were read.
                Err(error) if error.code == Some(ErrorCode::NotFound) => break,
                response => response?.parse()?,
            };
            reader.rest = page.next.map(|next| if last.is_some() { (from, next) } else { (next, to) });
            reader.buffer = page.messages.into();
        }
        Ok(reader.buffer.front().map(|message| (message.id, reader.shard)).map(|position| (position, reader)))
    }

    fn print(&mut self, shard: u32, message: &Message) -> CommandResult {
        self.cursors.insert(shard, message.id);
        let (id, key) = (message.id, shard_key(&self.arguments.stream, shard));
        let time = Timestamp::from_millis(i64::try_from(id.milliseconds).unwrap_or(i64::MAX));
        if self.screen.is_json() {
            let line = json!({"time": time, "streamKey": key, "shardIndex": shard, "id": id, "fields": message.fields});
            return self.screen.json(&line.to_string());
        }
        Screen::write(&format!("{time}  {}  {id}  {}", escaped(&key), format_fields(message)))
    }
}

/// Formats a message's fields on one line, as `name=value`. Unusual text is quoted.
pub(super) fn format_fields(message: &Message) -> String {
    let text = |FieldText(bytes): &FieldText| match std::str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && !text.contains([' ', '=', '\\']) => escaped(text),
        Ok(text) => escaped(&format!("{text:?}")),
        Err(_) => format!("\"{}\"", bytes.escape_ascii()),
    };
    Vec::from_iter(message.fields.iter().map(|(name, value)| format!("{}={}", text(name), text(value))))
        .join(" ")
}
