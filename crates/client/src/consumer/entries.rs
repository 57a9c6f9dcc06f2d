//! Parsers for replies to Redis stream commands.

use ::redis::Value;
use rsc_consumer_core::{Entry, PendingEntry};
use rsc_protocol::monitoring::EntryId;
use rsc_redis::{RedisClientError, text, unexpected};

/// Returns the start of the range after `id`. Redis rejects such a range after the highest possible
/// ID, so that range contains the ID itself.
pub(crate) fn range_after(id: EntryId) -> String {
    if id == EntryId::MAX { id.to_string() } else { format!("({id}") }
}

/// One row of `XINFO GROUPS`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GroupInfo {
    pub(crate) last_delivered: EntryId,
    /// The number of undelivered messages, if Redis knows it.
    pub(crate) lag: Option<u64>,
    /// The messages that the group has read, if Redis knows their number.
    pub(crate) entries_read: Option<u64>,
    pub(crate) has_pending: bool,
}

/// One row of `XINFO CONSUMERS`.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConsumerInfo {
    pub(crate) name: String,
    pub(crate) pending: u64,
    /// Milliseconds.
    pub(crate) idle: u64,
}

/// Parses an `XREAD` or `XREADGROUP` reply into the key and entries of each stream that has any.
pub(crate) fn parse_streams(reply: Value) -> Result<Vec<(String, Vec<Entry>)>, RedisClientError> {
    if reply == Value::Nil {
        return Ok(Vec::new());
    }
    let stream = |stream: Value| {
        let [key, entries]: [Value; 2] =
            sequence(stream)?.try_into().map_err(|_| unexpected("expected a stream with entries"))?;
        Ok((text(key)?, parse_entries(entries)?))
    };
    sequence(reply)?.into_iter().map(stream).collect()
}

/// Parses the reply of `read_limited.lua` into its entries, and whether the shard may have more.
pub(crate) fn parse_limited_read(reply: Value) -> Result<(Vec<Entry>, bool), RedisClientError> {
    let [entries, has_unread]: [Value; 2] =
        sequence(reply)?.try_into().map_err(|_| unexpected("expected entries and a flag"))?;
    Ok((parse_entries(entries)?, integer(&has_unread)? == 1))
}

/// Parses an `XCLAIM` or `XRANGE` reply, skipping deleted entries.
pub(crate) fn parse_entries(reply: Value) -> Result<Vec<Entry>, RedisClientError> {
    let values = sequence(reply)?;
    let mut entries = Vec::with_capacity(values.len());
    for value in values.into_iter().filter(|value| *value != Value::Nil) {
        entries.extend(entry(value)?);
    }
    Ok(entries)
}

fn entry(value: Value) -> Result<Option<Entry>, RedisClientError> {
    let [id, fields]: [Value; 2] =
        sequence(value)?.try_into().map_err(|_| unexpected("expected an entry ID and fields"))?;
    if fields == Value::Nil {
        return Ok(None);
    }
    let values = sequence(fields)?;
    let pairs = values.as_chunks().0.iter();
    let fields = pairs.clone().filter_map(|[name, value]| Some((as_bytes(name)?, as_bytes(value)?)));
    if fields.clone().count() < pairs.len() {
        return Err(unexpected("expected a string"));
    }
    let id = text(id)?;
    Ok(Some(Entry::copy_from(&id, parse_id(&id)?, fields)))
}

/// Parses the reply of `read_keys.lua` for `ids`.
pub(crate) fn parse_keys(reply: Value, ids: &[EntryId]) -> Result<Vec<Option<Entry>>, RedisClientError> {
    let mut values = sequence(reply)?.into_iter();
    let mut entries = Vec::with_capacity(ids.len());
    for id in ids {
        let (Some(size), Some(key), Some(epoch)) = (values.next(), values.next(), values.next()) else {
            break;
        };
        let size = usize::try_from(integer(&size)?).unwrap_or_default();
        let key = bytes(key)?;
        let epoch = bytes(epoch)?;
        entries.push((size > 0).then(|| Entry::without_payload(*id, key, epoch, size)));
    }
    if entries.is_empty() && !ids.is_empty() {
        return Err(unexpected("expected the key of a message"));
    }
    Ok(entries)
}

/// Parses the extended form of an `XPENDING` reply.
pub(crate) fn parse_pending(reply: Value) -> Result<Vec<PendingEntry>, RedisClientError> {
    let row = |row: Value| {
        let [id, consumer, idle, count]: [Value; 4] =
            sequence(row)?.try_into().map_err(|_| unexpected("expected four elements in an XPENDING row"))?;
        Ok(PendingEntry {
            id: entry_id(id)?,
            consumer: text(consumer)?,
            idle: integer(&idle)?,
            count: u64::try_from(integer(&count)?).unwrap_or_default(),
        })
    };
    sequence(reply)?.into_iter().map(row).collect()
}

/// Parses an `XINFO CONSUMERS` reply.
pub(crate) fn parse_consumers(reply: Value) -> Result<Vec<ConsumerInfo>, RedisClientError> {
    sequence(reply)?
        .into_iter()
        .map(|row| {
            let mut found = ConsumerInfo::default();
            for (field, value) in pairs(row)? {
                match field.as_str() {
                    "name" => found.name = text(value)?,
                    "pending" => found.pending = u64::try_from(integer(&value)?).unwrap_or_default(),
                    "idle" => found.idle = u64::try_from(integer(&value)?).unwrap_or_default(),
                    _ => {}
                }
            }
            Ok(found)
        })
        .collect()
}

/// Returns the row for `group` from an `XINFO GROUPS` reply.
pub(crate) fn parse_group(reply: Value, group: &str) -> Result<Option<GroupInfo>, RedisClientError> {
    for row in sequence(reply)? {
        let mut name = String::new();
        let mut found = GroupInfo::default();
        for (field, value) in pairs(row)? {
            match field.as_str() {
                "name" => name = text(value)?,
                "last-delivered-id" => found.last_delivered = entry_id(value)?,
                "pending" => found.has_pending = integer(&value)? > 0,
                "entries-read" => {
                    found.entries_read = integer(&value).ok().and_then(|read| u64::try_from(read).ok())
                }
                "lag" => found.lag = integer(&value).ok().and_then(|lag| u64::try_from(lag).ok()),
                _ => {}
            }
        }
        if name == group {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns the names in the reply to `XINFO GROUPS`.
pub(crate) fn parse_group_names(reply: Value) -> Result<Vec<String>, RedisClientError> {
    let mut names = Vec::new();
    for row in sequence(reply)? {
        if let Some((_, name)) = pairs(row)?.into_iter().find(|(field, _)| field == "name") {
            names.push(text(name)?);
        }
    }
    Ok(names)
}

/// Parses an array of alternating names and values.
fn pairs(value: Value) -> Result<Vec<(String, Value)>, RedisClientError> {
    let mut values = sequence(value)?.into_iter();
    let mut pairs = Vec::with_capacity(values.len() / 2);
    while let (Some(name), Some(value)) = (values.next(), values.next()) {
        pairs.push((text(name)?, value));
    }
    Ok(pairs)
}

fn sequence(value: Value) -> Result<Vec<Value>, RedisClientError> {
    value.into_sequence().map_err(|_| unexpected("expected an array"))
}

fn entry_id(value: Value) -> Result<EntryId, RedisClientError> {
    parse_id(&text(value)?)
}

fn parse_id(id: &str) -> Result<EntryId, RedisClientError> {
    id.parse().map_err(|_| unexpected("expected an entry ID"))
}

fn integer(value: &Value) -> Result<i64, RedisClientError> {
    match value {
        Value::Int(number) => Ok(*number),
        _ => Err(unexpected("expected an integer")),
    }
}

fn bytes(value: Value) -> Result<Vec<u8>, RedisClientError> {
    as_bytes(&value).map(<[u8]>::to_vec).ok_or_else(|| unexpected("expected a string"))
}

fn as_bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(bytes) => Some(bytes),
        Value::SimpleString(text) => Some(text.as_bytes()),
        _ => None,
    }
}
