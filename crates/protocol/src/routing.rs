//! Routing metadata for producers (protocol: "Producer routing").

use serde::{Deserialize, Serialize};

use crate::MetadataVersion;
use crate::deployment::DeploymentIdentity;
use crate::hash::redis_slot;
use crate::keys::{shard_key, stream_key_pattern};
use crate::names::GroupKey;
use crate::ordering::ShardLayout;
use crate::replicas::ReplicatedMaster;

/// The name of the shard hash, for clients that check it.
pub const SHARD_HASH: &str = "murmur3_32";

/// Routing metadata of a stream.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProducerRouting {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The group named in the request, or else the group that supplied the version.
    pub consumer_group: String,
    /// The group's metadata version.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// Number of shards producers route to. Publishing fails if it is 0.
    pub shard_count: u32,
    /// `{prefix}:{shardIndex}` with the prefix filled in.
    pub stream_key_pattern: String,
    /// Every shard producers route to.
    pub shards: Vec<RoutedShard>,
    /// Milliseconds this response may be cached, measured from when the request was sent
    /// (extension).
    #[serde(default)]
    pub routing_cache_ttl_ms: u64,
    /// Distinguishes equal metadata versions after Redis lost writes (extension).
    #[serde(default)]
    pub metadata_token: String,
    /// The shard hash to use (extension).
    #[serde(default)]
    pub hash: String,
    /// The layout to publish with (extension).
    pub layout: ShardLayout,
    /// Whether every shard rejects layouts older than `layout` (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fenced: bool,
    /// The least number of replicas that must confirm the producer's writes. Absent if 0 (extension).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub wait_replicas: u32,
    /// The masters whose in-sync replicas must confirm the producer's writes. Absent if there are none
    /// (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicated_masters: Vec<ReplicatedMaster>,
    /// The Redis database that the producer must use. Absent if the coordinator has none (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<DeploymentIdentity>,
}

pub(crate) fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// One shard as producers see it.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RoutedShard {
    /// The zero-based shard index.
    pub shard_index: u32,
    /// The stream to publish to.
    pub stream_key: String,
    /// Its cluster slot.
    pub redis_slot: u16,
}

impl ProducerRouting {
    /// Routing of `group` with the [initial](ShardLayout::initial) layout of `shard_count` shards.
    #[must_use]
    pub fn new(
        group: &GroupKey,
        shard_count: u32,
        metadata_version: MetadataVersion,
        metadata_token: &str,
        routing_cache_ttl_ms: u64,
    ) -> Self {
        let shards = (0..shard_count)
            .map(|shard_index| {
                let stream_key = shard_key(group.stream_prefix(), shard_index);
                RoutedShard { shard_index, redis_slot: redis_slot(&stream_key), stream_key }
            })
            .collect();
        ProducerRouting {
            stream_prefix: group.stream_prefix().to_owned(),
            consumer_group: group.consumer_group().to_owned(),
            metadata_version,
            shard_count,
            stream_key_pattern: stream_key_pattern(group.stream_prefix()),
            shards,
            routing_cache_ttl_ms,
            metadata_token: metadata_token.to_owned(),
            hash: SHARD_HASH.to_owned(),
            layout: ShardLayout::initial(shard_count),
            fenced: false,
            wait_replicas: 0,
            replicated_masters: Vec::new(),
            deployment: None,
        }
    }
}
