//! Runs `fence.lua` and parses its reply (protocol: "Ordered streams").

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use redis::Value;
use rsc_core::{ShardFence, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::ordering::{MAX_SHARD_COUNT, OWNER_FIELD_PREFIX, ShardLayout};

use super::RedisStore;
use super::reply::{bytes, list, number, parse_id, row, unexpected};
use super::scripts::SCRIPTS;
use crate::api::fences::Fences;
use crate::api::types::StoreError;

/// Number of shards read concurrently.
const MAX_IN_FLIGHT: usize = 32;

#[async_trait]
impl Fences for RedisStore {
    async fn fences(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        raise_to: Option<ShardLayout>,
        group: Option<&str>,
    ) -> Result<BTreeMap<u32, ShardFence>, StoreError> {
        let mut arguments = vec![group.unwrap_or_default().to_owned()];
        arguments.extend(raise_to.into_iter().flat_map(layout_arguments));
        self.run_fence_script(stream_prefix, shards, &arguments).await
    }

    async fn create_fenced(
        &self,
        group: &GroupKey,
        shards: &ShardSet,
        layout: ShardLayout,
    ) -> Result<(), StoreError> {
        let mut arguments = vec![String::new()];
        arguments.extend(layout_arguments(layout));
        arguments.push(group.consumer_group().to_owned());
        self.run_fence_script(group.stream_prefix(), shards, &arguments).await.map(drop)
    }
}

/// Returns the arguments with which the Lua function `raise_fence` takes a layout.
pub(super) fn layout_arguments(layout: ShardLayout) -> [String; 3] {
    [layout.epoch.to_string(), layout.shard_count.to_string(), layout.previous_shard_count.to_string()]
}

impl RedisStore {
    async fn run_fence_script(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        arguments: &[String],
    ) -> Result<BTreeMap<u32, ShardFence>, StoreError> {
        let reads = shards.iter().map(|shard| async move {
            let key = shard_key(stream_prefix, shard);
            let fence = fence_key(stream_prefix, shard);
            let reply = self.run_bulk(&SCRIPTS.fence, &[&key, &fence], arguments).await?;
            Ok((shard, parse_reply(&fence, reply)?))
        });
        stream::iter(reads).buffer_unordered(MAX_IN_FLIGHT).try_collect().await
    }
}

fn parse_reply(key: &str, reply: Value) -> Result<ShardFence, StoreError> {
    let [exists, fields, oldest] = row(reply)?;
    let fields: Vec<String> = list(fields)?.into_iter().map(lossy_text).collect::<Result<_, _>>()?;
    let fields = fields.chunks_exact(2).map(|pair| (pair[0].as_str(), pair[1].as_str())).collect();
    let mut fence =
        parse_fields(&fields).ok_or_else(|| unexpected(&format!("{key} is not a valid fence")))?;
    fence.exists = number(exists)? != 0;
    if let Ok([id, stamp]) = <[Value; 2]>::try_from(list(oldest)?) {
        fence.oldest_epoch = Some(fence.epoch_of(parse_id(id)?, lossy_text(stamp)?.parse().ok()));
    }
    Ok(fence)
}

/// Decodes the hash of a shard fence. Returns `None` if it is damaged.
fn parse_fields(fields: &BTreeMap<&str, &str>) -> Option<ShardFence> {
    // Consumers also record themselves on shards that have no layout.
    if fields.keys().all(|name| name.starts_with(OWNER_FIELD_PREFIX)) {
        return Some(ShardFence::default());
    }
    let count = |name| fields.get(name)?.parse().ok().filter(|count| *count <= MAX_SHARD_COUNT);
    let layout = ShardLayout {
        epoch: fields.get("epoch")?.parse().ok()?,
        shard_count: count("shardCount")?,
        previous_shard_count: count("previousShardCount")?,
    };
    let boundary = |(name, last_id): (&&str, &&str)| {
        let epoch = name.strip_prefix("after:")?.parse().ok()?;
        Some((epoch, last_id.parse().ok()?))
    };
    // Later epochs must be valid too.
    (layout.is_valid() && layout.epoch <= MAX_COUNTER / 2).then_some(ShardFence {
        layout: Some(layout),
        max_shard_count: count("maxShardCount")?,
        boundaries: fields.iter().filter_map(boundary).collect(),
        ..ShardFence::default()
    })
}

fn lossy_text(value: Value) -> Result<String, StoreError> {
    Ok(String::from_utf8_lossy(&bytes(value)?).into_owned())
}
