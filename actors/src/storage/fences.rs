//! Reads shard fences (protocol: "Key order").

use std::collections::BTreeMap;

use rsc_group_core::{ShardFence, ShardSet};
use rsc_protocol::ordering::ShardLayout;

use super::Storage;
use crate::error::{CoordinatorError, Result};

/// Like [`rsc_store::Fences::fences`], but returns an error for the API.
pub async fn read(
    storage: &Storage,
    prefix: &str,
    shards: &ShardSet,
    raise_to: Option<ShardLayout>,
    group: Option<&str>,
) -> Result<BTreeMap<u32, ShardFence>> {
    let fences = storage.messages()?.fences(prefix, shards, raise_to, group).await;
    fences.map_err(|error| {
        CoordinatorError::store_logged(&error, "access the shard fences of a stream", prefix)
    })
}
