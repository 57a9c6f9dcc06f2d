//! Measures lag and detects stalled shards (protocol: "Lag and message flow", ADR 0034).
//!
//! The `sampler` reads every shard in the background, `shard` compares consecutive samples, and
//! `problems` describes the result. `ordering` adds the state of an ordered stream. Views are served
//! from memory. `warnings` belongs to admin operations and takes its own samples.

mod ordering;
mod problems;
pub(crate) mod sampler;
mod shard;
#[cfg(test)]
mod tests;
mod view;
pub(crate) mod warnings;

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_core::ShardSet;
use rsc_store::{SampleOptions, ShardSample, StoreError};

use crate::runtime::timeout::report_progress;
use crate::services::Services;

const MAX_CONCURRENT_READS: usize = 8;

/// Samples `shards` for `groups`, or for all Redis consumer groups if `groups` is empty.
///
/// `pace` receives the cost of each read and may delay the next one.
async fn sample_shards<F: Future<Output = ()>>(
    services: &Services,
    prefix: &str,
    shards: &ShardSet,
    groups: &[String],
    options: SampleOptions,
    pace: impl Fn(u64) -> F,
) -> Result<BTreeMap<u32, ShardSample>, StoreError> {
    let pace = &pace;
    let sample = |shard| async move {
        let sample = services.store.sample_shard(prefix, shard, groups, options).await?;
        pace(if let ShardSample::Stream(stream) = &sample { stream.cost.max(1) } else { 1 }).await;
        Ok((shard, sample))
    };
    let shards: Vec<u32> = shards.iter().collect();
    stream::iter(shards).map(sample).buffer_unordered(MAX_CONCURRENT_READS).try_collect().await
}

/// Like [`sample_shards`] for an admin operation, which does not wait for the sampler's budget.
pub(crate) async fn sample_now(
    services: &Services,
    prefix: &str,
    shards: &ShardSet,
    groups: &[String],
) -> Result<BTreeMap<u32, ShardSample>, StoreError> {
    sample_shards(services, prefix, shards, groups, SampleOptions::default(), |_| async { report_progress() })
        .await
}
