//! Parses script replies. A malformed reply is [`StoreError::Unexpected`].

use redis::Value;
use rsc_group_core::{Changes, RawFields};
use rsc_protocol::Timestamp;
use rsc_protocol::monitoring::EntryId;
pub(super) use rsc_redis::{text, unexpected};
use serde::de::DeserializeOwned;

use crate::api::types::{Conflict, LockResult, ReadResult, StoreError};
use crate::fields::{blocked_deletion, parse_tombstone, wrong_mutex_type};

/// The reply of the commit, create and delete scripts.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WriteReply {
    Applied {
        ttl_removed: bool,
        /// The error from appending to the history, or an empty string.
        history_error: String,
    },
    Conflict(Conflict),
}

/// A cursor over the elements of a script reply.
#[derive(Debug)]
pub(super) struct ScriptReply {
    items: std::vec::IntoIter<Value>,
}

impl ScriptReply {
    /// Splits a reply into its status and the remaining elements.
    ///
    /// Fails with `WrongType` if the script found that `mutex` is not a string.
    pub(super) fn parse(value: Value, mutex: &str) -> Result<(String, Self), StoreError> {
        let Value::Array(items) = value else {
            return Err(unexpected("expected an array from the script"));
        };
        let mut reply = ScriptReply { items: items.into_iter() };
        let kind = reply.text()?;
        if kind == "mutex_type" {
            return Err(wrong_mutex_type(mutex, &reply.text()?));
        }
        Ok((kind, reply))
    }

    fn next(&mut self) -> Result<Value, StoreError> {
        self.items.next().ok_or_else(|| unexpected("truncated script reply"))
    }

    pub(super) fn text(&mut self) -> Result<String, StoreError> {
        text(self.next()?)
    }

    fn flag(&mut self) -> Result<bool, StoreError> {
        match self.next()? {
            Value::Int(number) => Ok(number != 0),
            _ => Err(unexpected("expected an integer")),
        }
    }

    fn now(&mut self) -> Result<Timestamp, StoreError> {
        let seconds = self.next()?;
        let microseconds = self.next()?;
        timestamp([seconds, microseconds])
    }

    fn fields(&mut self) -> Result<RawFields, StoreError> {
        let pairs = self.next()?.into_map_iter().map_err(|_| unexpected("expected field-value pairs"))?;
        pairs
            .map(|(name, value)| match value {
                Value::BulkString(bytes) => Ok((text(name)?, bytes)),
                _ => Err(unexpected("expected a bulk string")),
            })
            .collect()
    }
}

/// Parses the reply of `lock_and_load.lua`.
pub(super) fn parse_lock(value: Value, mutex: &str) -> Result<LockResult, StoreError> {
    let (kind, mut reply) = ScriptReply::parse(value, mutex)?;
    if kind == "busy" {
        return Ok(LockResult::Busy { holder: reply.text()? });
    }
    if kind == "unchanged" {
        return Ok(LockResult::Unchanged { now: reply.now()?, has_ttl: reply.flag()? });
    }
    if kind == "changed" {
        let now = reply.now()?;
        let has_ttl = reply.flag()?;
        let fields = reply.fields()?;
        let removed = reply.next()?.into_sequence().map_err(|_| unexpected("expected an array"))?;
        let removed = removed.into_iter().map(text).collect::<Result<_, _>>()?;
        return Ok(LockResult::Changed { now, changes: Changes { fields, removed }, has_ttl });
    }
    Ok(match parse_state(&kind, &mut reply)? {
        ReadResult::Metadata { now, fields, has_ttl, .. } => LockResult::Loaded { now, fields, has_ttl },
        ReadResult::Missing { now, tombstone } => LockResult::Missing { now, tombstone },
        ReadResult::WrongType { now, found } => LockResult::WrongType { now, found },
    })
}

/// Parses the reply of `renew_leases.lua`: the Redis time, or `None` if it declined.
pub(super) fn parse_renewal(value: Value) -> Result<Option<Timestamp>, StoreError> {
    match value {
        Value::Int(now) => Ok(Some(Timestamp::from_millis(now))),
        Value::Nil => Ok(None),
        _ => Err(unexpected("expected an integer or nil")),
    }
}

/// Parses the reply of `read.lua`.
pub(super) fn parse_read(value: Value) -> Result<ReadResult, StoreError> {
    let (kind, mut reply) = ScriptReply::parse(value, "")?;
    let mut found = parse_state(&kind, &mut reply)?;
    if let ReadResult::Metadata { invalid_mutex_type, .. } = &mut found {
        *invalid_mutex_type = Some(reply.text()?).filter(|kind| !kind.is_empty());
    }
    Ok(found)
}

fn parse_state(kind: &str, reply: &mut ScriptReply) -> Result<ReadResult, StoreError> {
    let now = reply.now()?;
    match kind {
        "loaded" => {
            let has_ttl = reply.flag()?;
            Ok(ReadResult::Metadata { now, fields: reply.fields()?, has_ttl, invalid_mutex_type: None })
        }
        "missing" => Ok(ReadResult::Missing { now, tombstone: parse_tombstone(&reply.fields()?) }),
        "wrong_type" => Ok(ReadResult::WrongType { now, found: reply.text()? }),
        other => Err(unexpected(&format!("unknown script status {other:?}"))),
    }
}

pub(super) fn parse_write(value: Value, mutex: &str) -> Result<WriteReply, StoreError> {
    let (kind, mut reply) = ScriptReply::parse(value, mutex)?;
    match kind.as_str() {
        "applied" => Ok(WriteReply::Applied { ttl_removed: reply.flag()?, history_error: reply.text()? }),
        "conflict" => Ok(WriteReply::Conflict(match reply.text()?.as_str() {
            "version_mismatch" => Conflict::VersionMismatch,
            "mutex_lost" => Conflict::MutexLost,
            "missing" => Conflict::Missing,
            "wrong_type" => Conflict::WrongType,
            "exists" => Conflict::Exists,
            "tombstone_mismatch" => Conflict::TombstoneMismatch,
            other => return Err(unexpected(&format!("unknown conflict {other:?}"))),
        })),
        "wrong_key_type" => {
            let key = reply.text()?;
            let found = reply.text()?;
            let purpose = reply.text()?;
            Err(blocked_deletion(&key, &found, &purpose))
        }
        other => Err(unexpected(&format!("unknown script status {other:?}"))),
    }
}

/// Converts the seconds and microseconds returned by `TIME`.
pub(super) fn timestamp(parts: [Value; 2]) -> Result<Timestamp, StoreError> {
    let mut numbers = [0_i64; 2];
    for (number, part) in numbers.iter_mut().zip(parts) {
        *number = text(part)?.parse().map_err(|_| unexpected("expected a number from TIME"))?;
    }
    let [seconds, microseconds] = numbers;
    Ok(Timestamp::from_millis(seconds.saturating_mul(1000).saturating_add(microseconds / 1000)))
}

pub(super) fn parse_time(reply: Value) -> Result<Timestamp, StoreError> {
    let parts = reply.into_sequence().map_err(|_| unexpected("expected an array from TIME"))?;
    timestamp(parts.try_into().map_err(|_| unexpected("expected 2 elements from TIME"))?)
}

pub(super) fn list(value: Value) -> Result<Vec<Value>, StoreError> {
    match value {
        Value::Array(items) => Ok(items),
        _ => Err(unexpected("expected an array")),
    }
}

/// Parses an array of exactly `N` elements.
pub(super) fn row<const N: usize>(value: Value) -> Result<[Value; N], StoreError> {
    list(value)?.try_into().map_err(|_| unexpected(&format!("expected an array of {N} elements")))
}

pub(super) fn bytes(value: Value) -> Result<Vec<u8>, StoreError> {
    match value {
        Value::BulkString(bytes) => Ok(bytes),
        _ => Err(unexpected("expected a bulk string")),
    }
}

pub(super) fn number(value: Value) -> Result<u64, StoreError> {
    let number = if let Value::Int(number) = value { u64::try_from(number).ok() } else { None };
    number.ok_or_else(|| unexpected("expected a non-negative integer"))
}

pub(super) fn parse_id(value: Value) -> Result<EntryId, StoreError> {
    text(value)?.parse().map_err(|error| unexpected(&format!("{error}")))
}

pub(super) fn optional<T>(
    value: Value,
    read: impl FnOnce(Value) -> Result<T, StoreError>,
) -> Result<Option<T>, StoreError> {
    if value == Value::Nil { Ok(None) } else { read(value).map(Some) }
}

/// Pairs the reply to `HMGET` with the requested `names`, skipping absent fields.
pub(super) fn parse_hmget(names: &[&str], reply: Value) -> Result<RawFields, StoreError> {
    let values = reply.into_sequence().map_err(|_| unexpected("expected an array from HMGET"))?;
    let present = names.iter().zip(values).filter(|(_, value)| *value != Value::Nil);
    present.map(|(name, value)| Ok(((*name).to_owned(), text(value)?.into_bytes()))).collect()
}

/// Parses the wire name of an enum variant, such as `GROUP_MISSING`.
pub(super) fn variant<T: DeserializeOwned>(value: Value) -> Result<T, StoreError> {
    serde_json::from_value(text(value)?.into()).map_err(|_| unexpected("unknown name in a script reply"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    #[test]
    fn rejects_malformed_replies() {
        let replies = [
            Value::Nil,
            Value::Okay,
            Value::Array(vec![]),
            Value::Array(vec![Value::Nil]),
            Value::Array(vec![bulk("loaded")]),
            Value::Array(vec![bulk("loaded"), bulk("x"), bulk("0"), Value::Int(0), Value::Array(vec![])]),
            Value::Array(vec![bulk("loaded"), bulk("1"), bulk("0"), bulk("0"), Value::Array(vec![])]),
            Value::Array(vec![
                bulk("loaded"),
                bulk("1"),
                bulk("0"),
                Value::Int(0),
                Value::Array(vec![bulk("f")]),
            ]),
            Value::Array(vec![bulk("gone"), bulk("1"), bulk("0")]),
            Value::Array(vec![bulk("conflict"), bulk("weather")]),
            Value::Array(vec![bulk("applied"), bulk("0")]),
        ];
        for reply in replies {
            assert_matches!(parse_lock(reply.clone(), "m"), Err(StoreError::Unexpected(_)), "{reply:?}");
            assert_matches!(parse_read(reply.clone()), Err(StoreError::Unexpected(_)), "{reply:?}");
            assert_matches!(parse_write(reply.clone(), "m"), Err(StoreError::Unexpected(_)), "{reply:?}");
        }
    }

    #[test]
    fn preserves_binary_field_values() {
        let pairs = vec![bulk("aggregate"), Value::BulkString(vec![0, 255, 10])];
        let reply = Value::Array(vec![
            bulk("loaded"),
            bulk("1"),
            bulk("999"),
            Value::Int(1),
            Value::Array(pairs),
            bulk(""),
        ]);
        let Ok(ReadResult::Metadata { now, fields, has_ttl, invalid_mutex_type: None }) = parse_read(reply)
        else {
            panic!("expected metadata")
        };
        assert_eq!((now.as_millis(), has_ttl), (1000, true));
        assert_eq!(fields["aggregate"], [0, 255, 10]);
    }
}
