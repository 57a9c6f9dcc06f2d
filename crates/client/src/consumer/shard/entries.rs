//! Parsers for replies to Redis stream commands.

use ::redis::Value;
use rsc_redis::{RedisClientError, text, unexpected};

use crate::consumer::message::Fields;

/// A stream entry.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) id: String,
    pub(crate) fields: Fields,
}

/// A stream entry ID, ordered numerically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId(u64, u64);

impl MessageId {
    /// Parses an ID. Invalid parts are read as 0.
    pub(crate) fn parse(id: &str) -> Self {
        let (millis, number) = id.split_once('-').unwrap_or((id, "0"));
        MessageId(millis.parse().unwrap_or_default(), number.parse().unwrap_or_default())
    }
}

impl std::fmt::Display for MessageId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}

/// One row of `XPENDING`.
#[derive(Clone, Debug)]
pub(crate) struct PendingEntry {
    pub(crate) id: String,
    /// Empty after `XNACK`.
    pub(crate) consumer: String,
    /// Milliseconds since the last delivery; negative after `XNACK`.
    pub(crate) idle: i64,
    pub(crate) count: u64,
}

/// One row of `XINFO CONSUMERS`.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConsumerInfo {
    pub(crate) name: String,
    pub(crate) pending: u64,
    /// Milliseconds.
    pub(crate) idle: u64,
}

/// Parses an `XREADGROUP` reply for one stream. A timed-out read yields no entries.
pub(crate) fn parse_read(reply: Value) -> Result<Vec<Entry>, RedisClientError> {
    if reply == Value::Nil {
        return Ok(Vec::new());
    }
    let streams = sequence(reply)?;
    let Some(stream) = streams.into_iter().next() else { return Ok(Vec::new()) };
    let entries =
        sequence(stream)?.into_iter().nth(1).ok_or_else(|| unexpected("expected a stream with entries"))?;
    parse_entries(entries)
}

/// Parses an `XCLAIM` or `XRANGE` reply, skipping deleted entries.
pub(crate) fn parse_entries(reply: Value) -> Result<Vec<Entry>, RedisClientError> {
    let entries = sequence(reply)?.into_iter().filter(|entry| *entry != Value::Nil);
    let entries = entries.map(entry).collect::<Result<Vec<_>, _>>()?;
    Ok(entries.into_iter().flatten().collect())
}

fn entry(value: Value) -> Result<Option<Entry>, RedisClientError> {
    let [id, fields]: [Value; 2] =
        sequence(value)?.try_into().map_err(|_| unexpected("expected an entry ID and fields"))?;
    if fields == Value::Nil {
        return Ok(None);
    }
    let mut values = sequence(fields)?.into_iter();
    let mut fields = Vec::with_capacity(values.len() / 2);
    while let (Some(name), Some(value)) = (values.next(), values.next()) {
        fields.push((bytes(name)?, bytes(value)?));
    }
    Ok(Some(Entry { id: text(id)?, fields: fields.into() }))
}

/// Parses the extended form of an `XPENDING` reply.
pub(crate) fn parse_pending(reply: Value) -> Result<Vec<PendingEntry>, RedisClientError> {
    let row = |row: Value| {
        let [id, consumer, idle, count]: [Value; 4] =
            sequence(row)?.try_into().map_err(|_| unexpected("expected four elements in an XPENDING row"))?;
        Ok(PendingEntry {
            id: text(id)?,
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

/// Parses an array of alternating names and values.
pub(crate) fn pairs(value: Value) -> Result<Vec<(String, Value)>, RedisClientError> {
    let mut values = sequence(value)?.into_iter();
    let mut pairs = Vec::with_capacity(values.len() / 2);
    while let (Some(name), Some(value)) = (values.next(), values.next()) {
        pairs.push((text(name)?, value));
    }
    Ok(pairs)
}

pub(crate) fn sequence(value: Value) -> Result<Vec<Value>, RedisClientError> {
    value.into_sequence().map_err(|_| unexpected("expected an array"))
}

pub(crate) fn integer(value: &Value) -> Result<i64, RedisClientError> {
    match value {
        Value::Int(number) => Ok(*number),
        _ => Err(unexpected("expected an integer")),
    }
}

fn bytes(value: Value) -> Result<Vec<u8>, RedisClientError> {
    match value {
        Value::BulkString(bytes) => Ok(bytes),
        Value::SimpleString(text) => Ok(text.into_bytes()),
        _ => Err(unexpected("expected a string")),
    }
}
