//! The fences of a stream's shards (protocol: "Key order").

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use rsc_group_core::{ScanReply, ScanRequest, ShardFence, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::ordering::ShardLayout;

use crate::api::types::StoreError;

/// Access to shard fences.
#[async_trait]
pub trait Fences: Send + Sync + 'static {
    /// Returns the fence of each shard, after raising it to `raise_to` if it is lower.
    ///
    /// With a `group`, also finds that group's oldest unacknowledged message. Each shard is raised and
    /// read atomically. If that message is large, its deletion can go unnoticed for up to a minute
    /// while the group's position stays the same.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the script, or if a fence is damaged.
    async fn fences(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        raise_to: Option<ShardLayout>,
        group: Option<&str>,
    ) -> Result<BTreeMap<u32, ShardFence>, StoreError>;

    /// Returns only the epoch of each shard's fence, or 0 if there is no fence, with one command for many
    /// shards. Omits a fence whose epoch cannot be read.
    ///
    /// # Errors
    /// Fails if Redis is unavailable.
    async fn fence_epochs(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
    ) -> Result<BTreeMap<u32, u64>, StoreError>;

    /// Marks `shards` as full, or renews their marks (protocol: "Full shards"). Returns the marked ones,
    /// which are those that exist and whose fence is not damaged.
    ///
    /// # Errors
    /// Fails if Redis is unavailable.
    async fn mark_full(&self, stream_prefix: &str, shards: &ShardSet) -> Result<ShardSet, StoreError>;

    /// Returns those of `shards` that are marked as full, with one command for many shards.
    ///
    /// # Errors
    /// Fails if Redis is unavailable.
    async fn full_shards(&self, stream_prefix: &str, shards: &ShardSet) -> Result<ShardSet, StoreError>;

    /// Clears the marks of `shards` that were last renewed at least `min_age` ago, with one command for
    /// many shards. Returns the shards whose marks are newer.
    ///
    /// # Errors
    /// Fails if Redis is unavailable.
    async fn clear_full_marks(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        min_age: Duration,
    ) -> Result<ShardSet, StoreError>;

    /// Runs one request of a group's scan for held keys (protocol: "Held keys").
    ///
    /// A page ends after about 1 MiB of messages. A missing shard is empty.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the script.
    async fn scan(
        &self,
        group: &GroupKey,
        shard: u32,
        request: &ScanRequest,
    ) -> Result<ScanReply, StoreError>;

    /// Raises the fence of each shard to `layout`, after creating the shard with `group` if its key
    /// is missing. A key of another type is left alone.
    ///
    /// Both steps are one script. Otherwise a producer that still has the layout of a deleted stream
    /// could append in between.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the script, or if a fence is damaged.
    async fn create_fenced(
        &self,
        group: &GroupKey,
        shards: &ShardSet,
        layout: ShardLayout,
    ) -> Result<(), StoreError>;
}
