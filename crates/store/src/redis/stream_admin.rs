//! The creation of shards, and the drain check and deletion of removed ones (protocol: "Resizing").

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use redis::Value;
use rsc_group_core::ShardSet;
use rsc_protocol::Timestamp;
use rsc_protocol::keys::shard_key;
use rsc_redis::{CommandError, ConnectionRole};

use super::reply::{bytes, list, number, parse_time, row, text, unexpected, variant};
use super::scripts::{SCRIPTS, Script};
use super::{RedisStore, provision};
use crate::api::drain::{DrainBlocker, DrainStatus, ShardDeletion};
use crate::api::traits::{MessageStore, StreamAdmin};
use crate::api::types::{ProvisionError, StoreError};

/// Number of shards checked concurrently.
const MAX_IN_FLIGHT: usize = 16;

/// Script calls per drain check. Each inspects about 1,000 scattered entries.
const MAX_SCRIPT_CALLS: usize = 500;

#[derive(Debug, PartialEq, Eq)]
enum DrainReply {
    TooLate,
    Absent,
    Drained {
        dangling: u64,
    },
    Blocked(Vec<DrainBlocker>),
    /// The blockers found so far, and the `group, cursor` arguments for the next call.
    Undecided(Vec<DrainBlocker>, Vec<Vec<u8>>),
}

#[async_trait]
impl StreamAdmin for RedisStore {
    async fn provision(
        &self,
        stream_prefix: &str,
        consumer_group: &str,
        shards: &ShardSet,
    ) -> Result<(), ProvisionError> {
        let result =
            provision::provision(self, stream_prefix, consumer_group, shards, provision::Mode::Create).await;
        match result {
            Err(ProvisionError::Store(StoreError::Rejected(error))) => {
                let shard = shard_key(stream_prefix, 0);
                Err(self.diagnose(CommandError::Rejected(error), &[&shard]).await.into_error().into())
            }
            result => result,
        }
    }

    async fn check_provision(
        &self,
        stream_prefix: &str,
        consumer_group: &str,
        shards: &ShardSet,
    ) -> Result<(), ProvisionError> {
        provision::provision(self, stream_prefix, consumer_group, shards, provision::Mode::Check).await
    }

    async fn check_drained(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        coordinated: &[String],
    ) -> Result<BTreeMap<u32, DrainStatus>, StoreError> {
        stream::iter(shards.iter())
            .map(|shard| async move {
                let status = check_shard(self, &shard_key(stream_prefix, shard), coordinated).await?;
                Ok((shard, status))
            })
            .buffer_unordered(self.concurrency(MAX_IN_FLIGHT))
            .try_collect()
            .await
    }

    async fn shard_times(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
    ) -> Result<BTreeMap<u32, Timestamp>, StoreError> {
        let times = shards.iter().map(|shard| async move {
            let key = shard_key(stream_prefix, shard);
            let reply = self.run::<&str>(&SCRIPTS.shard_time, &[&key], &[]).await;
            Ok((shard, parse_time(reply.map_err(CommandError::into_error)?)?))
        });
        stream::iter(times).buffer_unordered(self.concurrency(MAX_IN_FLIGHT)).try_collect().await
    }

    async fn delete_shard(
        &self,
        stream_prefix: &str,
        shard: u32,
        coordinated: &[String],
        hashes: &[String],
        not_after: Timestamp,
    ) -> Result<ShardDeletion, StoreError> {
        let key = shard_key(stream_prefix, shard);
        let keys: Vec<&str> = [&key].into_iter().chain(hashes).map(String::as_str).collect();
        let not_after = vec![not_after.as_millis().to_string().into_bytes()];
        Ok(match run_check(self, &SCRIPTS.delete_shard, &keys, coordinated, &not_after).await? {
            DrainReply::TooLate => ShardDeletion::TooLate,
            DrainReply::Absent => ShardDeletion::Absent,
            DrainReply::Drained { .. } => ShardDeletion::Deleted,
            DrainReply::Blocked(blockers) | DrainReply::Undecided(blockers, _) => {
                ShardDeletion::NotEmpty { blockers }
            }
        })
    }
}

async fn check_shard(
    store: &RedisStore,
    key: &str,
    coordinated: &[String],
) -> Result<DrainStatus, StoreError> {
    let mut cursors = Vec::new();
    for _ in 1..MAX_SCRIPT_CALLS {
        match run_check(store, &SCRIPTS.check_drained, &[key], coordinated, &cursors).await? {
            DrainReply::Undecided(_, next) => cursors = next,
            decided => return Ok(into_status(decided)),
        }
    }
    run_check(store, &SCRIPTS.check_drained, &[key], coordinated, &cursors).await.map(into_status)
}

fn into_status(reply: DrainReply) -> DrainStatus {
    match reply {
        // Only `delete_shard.lua` returns `TooLate`.
        DrainReply::Absent | DrainReply::TooLate => DrainStatus::Empty { key_exists: false, dangling: 0 },
        DrainReply::Drained { dangling } => DrainStatus::Empty { key_exists: true, dangling },
        DrainReply::Blocked(blockers) | DrainReply::Undecided(blockers, _) => {
            DrainStatus::NotEmpty { blockers }
        }
    }
}

async fn run_check(
    store: &RedisStore,
    script: &'static Script,
    keys: &[&str],
    coordinated: &[String],
    cursors: &[Vec<u8>],
) -> Result<DrainReply, StoreError> {
    let count = coordinated.len().to_string();
    let mut arguments: Vec<&[u8]> = vec![count.as_bytes()];
    arguments.extend(coordinated.iter().map(String::as_bytes));
    arguments.extend(cursors.iter().map(Vec::as_slice));
    parse_reply(store.run_with_cache(ConnectionRole::Default, script, keys, &arguments).await?)
}

fn parse_reply(value: Value) -> Result<DrainReply, StoreError> {
    let mut items = list(value)?.into_iter();
    let mut next = || items.next().ok_or_else(|| unexpected("truncated drain check reply"));
    Ok(match text(next()?)?.as_str() {
        "too_late" => DrainReply::TooLate,
        "absent" => DrainReply::Absent,
        "drained" => DrainReply::Drained { dangling: number(next()?)? },
        "wrong_type" => DrainReply::Blocked(vec![DrainBlocker::wrong_type()]),
        "blocked" => DrainReply::Blocked(parse_blockers(next()?)?),
        "undecided" => DrainReply::Undecided(
            parse_blockers(next()?)?,
            list(next()?)?.into_iter().map(bytes).collect::<Result<_, _>>()?,
        ),
        other => return Err(unexpected(&format!("unknown drain status {other:?}"))),
    })
}

/// Rejects an empty list, which could be mistaken for a drained shard.
fn parse_blockers(value: Value) -> Result<Vec<DrainBlocker>, StoreError> {
    let rows: Vec<DrainBlocker> = list(value)?.into_iter().map(parse_blocker).collect::<Result<_, _>>()?;
    if rows.is_empty() { Err(unexpected("blocked shard has no blockers")) } else { Ok(rows) }
}

pub(super) fn parse_blocker(value: Value) -> Result<DrainBlocker, StoreError> {
    let [group, reason, undelivered, at_least, pending, at_most, dangling, oldest] = row(value)?;
    let oldest = text(oldest)?;
    Ok(DrainBlocker {
        // Group names may be arbitrary bytes. This one is only displayed.
        consumer_group: String::from_utf8_lossy(&bytes(group)?).into_owned(),
        reason: variant(reason)?,
        undelivered: number(undelivered)?,
        undelivered_is_lower_bound: number(at_least)? != 0,
        pending: number(pending)?,
        pending_is_upper_bound: number(at_most)? != 0,
        dangling: number(dangling)?,
        oldest_id: (!oldest.is_empty()).then_some(oldest),
    })
}
