//! Answers the questions of every language's test helpers, from a single Redis that belongs to the test.
//!
//! It does not ask the coordinator, whose caches could miss a test's last message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ::redis::aio::MultiplexedConnection;
use ::redis::{AsyncConnectionConfig, Client, RedisError, Value, cmd};
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::keys::{mailbox_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{REPORT_FIELD, ShardReport};
use rsc_protocol::pluralize;
use rsc_redis::RedisClientError;
use thiserror::Error;
use tokio::time::{Instant, sleep};

use super::entries::{self, GroupInfo};
use super::failure_log::key_text;
use super::message::Message;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// It is long, because test machines are often busy.
const REDIS_TIMEOUT: Duration = Duration::from_secs(30);
/// The most messages of a shard in which a timeout looks for waiting keys.
const MAX_INSPECTED_MESSAGES: usize = 10_000;
const MAX_LISTED_KEYS: usize = 20;

/// One script, because a handler may publish to a shard that has already been checked.
const READ_SHARDS: &str = r"
local function get(list, name)
  for i = 1, #list, 2 do if list[i] == name then return list[i + 1] end end
end
local shards = {}
for _, key in ipairs(redis.call('KEYS', '*')) do
  local stream, index = key:match('^(.*):(%d+)$')
  if stream == ARGV[1] and redis.call('TYPE', key).ok == 'stream' then
    local last_id = get(redis.call('XINFO', 'STREAM', key), 'last-generated-id')
    table.insert(shards, {index, last_id, redis.call('XINFO', 'GROUPS', key)})
  end
end
return shards";

/// Why an [`Inspector`] has no answer.
#[derive(Debug, Error)]
pub enum InspectionError {
    /// The stream has no shards.
    #[error("stream {0} does not exist")]
    UnknownStream(String),
    /// No shard has the group.
    #[error("group {group} does not exist on stream {stream}, whose groups are: {}", groups.join(", "))]
    UnknownGroup {
        /// The stream's name.
        stream: String,
        /// The missing group.
        group: String,
        /// The groups that exist.
        groups: Vec<String>,
    },
    /// A command has failed, as when the servers have stopped.
    #[error("a command to the test's Redis failed: {0}")]
    Redis(#[from] RedisError),
    /// A reply has another format than expected.
    #[error(transparent)]
    Reply(#[from] RedisClientError),
}

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

/// The unfinished messages of one key.
#[derive(Default)]
struct WaitingKey {
    messages: u64,
    is_read: bool,
    last_error: Option<String>,
}

/// The waiting keys by their printable names.
type WaitingKeys = BTreeMap<String, WaitingKey>;

/// Reads the state of one group. Its methods fail at once if the stream or the group does not exist.
pub struct Inspector<'a> {
    connection: MultiplexedConnection,
    stream: &'a str,
    group: &'a str,
}

impl<'a> Inspector<'a> {
    /// Connects to the test's Redis.
    ///
    /// # Errors
    /// Fails if the server has stopped.
    pub async fn connect(redis_url: &str, stream: &'a str, group: &'a str) -> Result<Self, InspectionError> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(REDIS_TIMEOUT))
            .set_response_timeout(Some(REDIS_TIMEOUT));
        let connection =
            Client::open(redis_url)?.get_multiplexed_async_connection_with_config(&config).await?;
        Ok(Inspector { connection, stream, group })
    }

    /// Waits until the group has acknowledged or dead-lettered every message. A `timeout` of zero checks once.
    ///
    /// At the `timeout`, it returns a text with a line for each waiting key and its last error.
    ///
    /// # Errors
    /// See [`InspectionError`].
    pub async fn wait_until_consumed(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<String>, InspectionError> {
        let started_at = Instant::now();
        loop {
            let shards = self.unconsumed_shards().await?;
            if shards.is_empty() {
                return Ok(None);
            }
            if started_at.elapsed() >= timeout {
                let mut keys = WaitingKeys::new();
                for (shard, progress) in shards {
                    self.add_waiting_keys(shard, progress.last_delivered, &mut keys).await?;
                }
                let Inspector { stream, group, .. } = self;
                let summary = format!("group {group} has not consumed stream {stream} after {timeout:?}");
                return Ok(Some(describe(summary, keys)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the group's dead letters as the messages that they were, oldest first.
    ///
    /// # Errors
    /// See [`InspectionError`].
    pub async fn dead_letters(&mut self) -> Result<Vec<Message>, InspectionError> {
        // A misspelt name must not pass for a group without dead letters.
        self.unconsumed_shards().await?;
        let mut command = cmd("XRANGE");
        command.arg(format!("{}:{}:dlq", self.stream, self.group)).arg("-").arg("+");
        let entries: Vec<(String, Fields)> = command.query_async(&mut self.connection).await?;
        Ok(entries.iter().filter_map(|(_, fields)| original_message(self.stream, fields)).collect())
    }

    async fn unconsumed_shards(&mut self) -> Result<Vec<(u32, GroupInfo)>, InspectionError> {
        let shards: Vec<(u32, String, Value)> =
            cmd("EVAL").arg(READ_SHARDS).arg(0).arg(self.stream).query_async(&mut self.connection).await?;
        if shards.is_empty() {
            return Err(InspectionError::UnknownStream(self.stream.to_owned()));
        }
        let mut names = BTreeSet::new();
        let mut unconsumed = Vec::new();
        for (shard, last_id, groups) in shards {
            names.extend(entries::parse_group_names(groups.clone())?);
            // A shard that a resize is adding may not have the group yet.
            let progress = entries::parse_group(groups, self.group)?.unwrap_or_default();
            if progress.has_pending || progress.last_delivered.to_string() != last_id {
                unconsumed.push((shard, progress));
            }
        }
        if !names.contains(self.group) {
            return Err(InspectionError::UnknownGroup {
                stream: self.stream.to_owned(),
                group: self.group.to_owned(),
                groups: Vec::from_iter(names),
            });
        }
        Ok(unconsumed)
    }

    /// Takes the errors from the report of the shard's owner, which is up to a second old.
    async fn add_waiting_keys(
        &mut self,
        shard: u32,
        last_delivered: EntryId,
        keys: &mut WaitingKeys,
    ) -> Result<(), InspectionError> {
        let stream_key = shard_key(self.stream, shard);
        let mut read_pending = cmd("XPENDING");
        read_pending.arg(&stream_key).arg(self.group).arg("-").arg("+").arg(MAX_INSPECTED_MESSAGES);
        let pending = entries::parse_pending(read_pending.query_async(&mut self.connection).await?)?;
        let pending: BTreeSet<EntryId> = pending.iter().map(|row| row.id).collect();

        let first = pending.first().copied().unwrap_or(last_delivered);
        let mut read_entries = cmd("XRANGE");
        read_entries
            .arg(&stream_key)
            .arg(first.to_string())
            .arg("+")
            .arg("COUNT")
            .arg(MAX_INSPECTED_MESSAGES);
        let messages = entries::parse_entries(read_entries.query_async(&mut self.connection).await?)?;

        let mut read_report = cmd("HGET");
        read_report.arg(mailbox_key(self.stream, shard, self.group)).arg(REPORT_FIELD);
        let report: Option<Vec<u8>> = read_report.query_async(&mut self.connection).await?;
        let report = report.and_then(|json| ShardReport::decode(&json)).unwrap_or_default();

        for message in messages {
            let is_read = pending.contains(&message.position);
            if !is_read && message.position <= last_delivered {
                continue;
            }
            let row = report.keys.iter().find(|row| row.id == message.position);
            // Only the consumer knows a key that comes from its `key_field`.
            let key = message.key().or_else(|| Some(row?.key.as_ref()?.0.as_slice()));
            let name = key.map_or_else(|| "no key".to_owned(), |key| format!("key {:?}", key_text(key)));
            let waiting = keys.entry(name).or_default();
            waiting.messages += 1;
            waiting.is_read |= is_read;
            if waiting.last_error.is_none() {
                waiting.last_error = row.and_then(|row| row.last_error.clone());
            }
        }
        Ok(())
    }
}

/// Decodes a dead letter (protocol: "Message envelope").
fn original_message(stream: &str, dead_letter: &Fields) -> Option<Message> {
    let (header, fields) = dead_letter::split(dead_letter);
    let text = |name| envelope::field(header, name).map(String::from_utf8_lossy);
    let id: EntryId = text(dead_letter::ID)?.parse().ok()?;
    let mut message = Message::builder()
        .stream(stream)
        .shard(text(dead_letter::STREAM)?.rsplit_once(':')?.1.parse().ok()?)
        .entry_id(id.milliseconds, id.sequence)
        .delivery_count(text(dead_letter::DELIVERIES)?.parse().ok()?)
        .last_error(text(dead_letter::ERROR)?)
        .fencing_token(None);
    for (name, value) in fields {
        message = message.field(name, value);
    }
    if let Some(key) = envelope::field(header, dead_letter::FIELD_KEY) {
        message = message.key(key);
    }
    Some(message.build())
}

/// Continues `summary` with a line for each key. The failing keys come first.
fn describe(summary: String, keys: WaitingKeys) -> String {
    let mut keys = Vec::from_iter(keys);
    keys.sort_by_key(|(_, key)| key.last_error.is_none());
    let mut lines = vec![summary];
    for (name, key) in keys.iter().take(MAX_LISTED_KEYS) {
        let state = match &key.last_error {
            Some(error) => format!("last error: {error}"),
            None if key.is_read => "no failure reported".to_owned(),
            None => "not read by any consumer".to_owned(),
        };
        lines.push(format!("  {name}: {}, {state}", pluralize(key.messages, "message")));
    }
    if keys.len() > MAX_LISTED_KEYS {
        lines.push(format!("  and {} more", keys.len() - MAX_LISTED_KEYS));
    }
    lines.join("\n")
}
