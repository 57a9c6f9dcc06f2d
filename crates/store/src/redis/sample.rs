//! Runs `sample.lua` and parses its reply.

use redis::Value;
use rsc_protocol::Timestamp;
use rsc_protocol::monitoring::EntryId;
use rsc_redis::ConnectionRole;

use super::RedisStore;
use super::reply::{list, number, optional, parse_id, row, text, unexpected};
use super::scripts::SCRIPTS;
use crate::api::sample::{CounterScope, GroupSample, ShardSample, StreamSample};
use crate::api::types::StoreError;

impl RedisStore {
    /// Samples a shard, whose `keys` are its stream and its fence. Calls the script again for the groups
    /// that it deferred.
    pub(super) async fn sample(
        &self,
        keys: &[&str],
        groups: &[String],
        until: Option<EntryId>,
    ) -> Result<ShardSample, StoreError> {
        let (mut sample, mut deferred) = self.sample_once(keys, groups, until).await?;
        while let ShardSample::Stream(stream) = &mut sample
            && !deferred.is_empty()
        {
            match self.sample_once(keys, &deferred, until).await? {
                (ShardSample::Stream(more), rest) => {
                    stream.groups.extend(more.groups);
                    stream.cost += more.cost;
                    deferred = rest;
                }
                (other, _) => return Ok(other),
            }
        }
        Ok(sample)
    }

    async fn sample_once(
        &self,
        keys: &[&str],
        groups: &[String],
        until: Option<EntryId>,
    ) -> Result<(ShardSample, Vec<String>), StoreError> {
        let until = until.map(|id| id.to_string()).unwrap_or_default();
        let arguments: Vec<&[u8]> = [&until].into_iter().chain(groups).map(String::as_bytes).collect();
        let reply = self.run_with_cache(ConnectionRole::Bulk, &SCRIPTS.sample, keys, &arguments).await?;
        let mut items = list(reply)?.into_iter();
        let mut next = || items.next().ok_or_else(|| unexpected("truncated shard sample"));
        match text(next()?)?.as_str() {
            "absent" => return Ok((ShardSample::Absent, Vec::new())),
            "wrong_type" => return Ok((ShardSample::OtherType(text(next()?)?), Vec::new())),
            _ => {}
        }
        let stream = StreamSample {
            now: Timestamp::from_millis(i64::try_from(number(next()?)?).unwrap_or(i64::MAX)),
            length: number(next()?)?,
            memory_bytes: optional(next()?, number)?,
            has_large_messages: number(next()?)? != 0,
            first_id: optional(next()?, parse_id)?,
            last_generated_id: optional(next()?, parse_id)?,
            entries_added: optional(next()?, number)?,
            max_deleted_id: optional(next()?, parse_id)?,
            counter_scope: optional(next()?, parse_scope)?.unwrap_or_default(),
            counted_seconds: optional(next()?, number)?,
            groups: list(next()?)?.into_iter().map(parse_group).collect::<Result<_, _>>()?,
            cost: number(next()?)?,
        };
        Ok((ShardSample::Stream(stream), list(next()?)?.into_iter().map(text).collect::<Result<_, _>>()?))
    }
}

fn parse_scope(value: Value) -> Result<CounterScope, StoreError> {
    let scope = text(value)?;
    if scope == "persistent" {
        return Ok(CounterScope::Persistent);
    }
    let replication_id = scope.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
    Ok(replication_id.map_or(CounterScope::Unknown, CounterScope::Replication))
}

fn parse_group(value: Value) -> Result<(String, GroupSample), StoreError> {
    let [
        name,
        cursor,
        unread,
        is_at_least,
        pending,
        next_id,
        oldest_pending_id,
        is_at_start,
        passed,
        skipped,
        trimmed,
        reported_unread,
    ] = row(value)?;
    let sample = GroupSample {
        cursor: parse_id(cursor)?,
        unread: number(unread)?,
        unread_is_at_least: number(is_at_least)? != 0,
        reported_unread: optional(reported_unread, number)?,
        pending: number(pending)?,
        next_id: optional(next_id, parse_id)?,
        oldest_pending_id: optional(oldest_pending_id, parse_id)?,
        is_at_start: number(is_at_start)? != 0,
        passed: optional(passed, number)?,
        skipped: optional(skipped, number)?,
        trimmed_pending: number(trimmed)?,
    };
    Ok((text(name)?, sample))
}
