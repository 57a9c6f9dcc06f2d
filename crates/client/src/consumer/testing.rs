//! The wait of every language's test helpers, on a single Redis that belongs to the test.
//!
//! It does not ask the coordinator, whose caches could miss a test's last message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ::redis::aio::MultiplexedConnection;
use ::redis::{AsyncConnectionConfig, Client, RedisError, Value, cmd};
use rsc_protocol::keys::{mailbox_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{REPORT_FIELD, ShardReport};
use rsc_protocol::pluralize;
use rsc_redis::RedisClientError;
use thiserror::Error;
use tokio::time::{Instant, sleep};

use super::entries::{self, GroupInfo};
use super::failure_log::key_text;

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

/// Why [`wait_until_consumed`] has failed.
#[derive(Debug, Error)]
pub enum NotConsumed {
    /// Messages are left. The text has a line for each waiting key, with its last error.
    #[error("{0}")]
    TimedOut(String),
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

/// The unfinished messages of one key.
#[derive(Default)]
struct WaitingKey {
    messages: u64,
    is_read: bool,
    last_error: Option<String>,
}

/// The waiting keys by their printable names.
type WaitingKeys = BTreeMap<String, WaitingKey>;

struct Inspector<'a> {
    connection: MultiplexedConnection,
    stream: &'a str,
    group: &'a str,
}

/// Waits until the group has acknowledged or dead-lettered every message. A `timeout` of zero checks once.
///
/// # Errors
/// Fails at the `timeout`, and at once if the stream or the group does not exist.
pub async fn wait_until_consumed(
    redis_url: &str,
    stream: &str,
    group: &str,
    timeout: Duration,
) -> Result<(), NotConsumed> {
    let started_at = Instant::now();
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(REDIS_TIMEOUT))
        .set_response_timeout(Some(REDIS_TIMEOUT));
    let connection = Client::open(redis_url)?.get_multiplexed_async_connection_with_config(&config).await?;
    let mut inspector = Inspector { connection, stream, group };
    loop {
        let shards = inspector.unconsumed_shards().await?;
        if shards.is_empty() {
            return Ok(());
        }
        if started_at.elapsed() >= timeout {
            let mut keys = WaitingKeys::new();
            for (shard, progress) in shards {
                inspector.add_waiting_keys(shard, progress.last_delivered, &mut keys).await?;
            }
            let summary = format!("group {group} has not consumed stream {stream} after {timeout:?}");
            return Err(NotConsumed::TimedOut(describe(summary, keys)));
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Inspector<'_> {
    async fn unconsumed_shards(&mut self) -> Result<Vec<(u32, GroupInfo)>, NotConsumed> {
        let shards: Vec<(u32, String, Value)> =
            cmd("EVAL").arg(READ_SHARDS).arg(0).arg(self.stream).query_async(&mut self.connection).await?;
        if shards.is_empty() {
            return Err(NotConsumed::UnknownStream(self.stream.to_owned()));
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
            return Err(NotConsumed::UnknownGroup {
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
    ) -> Result<(), NotConsumed> {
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
