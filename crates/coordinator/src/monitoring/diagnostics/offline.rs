//! The problems that one reading of Redis shows, so that `rsc doctor` needs no running coordinator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::LagSettings;
use rsc_group_core::{Group, Settings};
use rsc_protocol::problems::{Problem, ProblemKind};
use rsc_store::{MessageStore, ShardSample, StoreError};
use tokio::time::Instant;

pub use crate::memory::problems::{
    ENABLE_APPEND_ONLY_FILE, eviction_problem, marked_shards_problem, memory_problem, persistence_problem,
};
use crate::monitoring::problems::add_to_sample;
pub use crate::monitoring::problems::isolation::isolation_problem;
pub use crate::monitoring::problems::{correction, unavailable};
use crate::monitoring::sample::ordering::Wait;
use crate::monitoring::sample::{Readings, Sample, SampledGroup};
use crate::stream::samples::sample_now;

/// Samples a group's shards once, and returns its `SHARD_MISSING`, `STRANDED` and `TRIMMED` problems.
///
/// # Errors
/// Fails if a shard cannot be read.
pub async fn shard_problems(
    messages: &dyn MessageStore,
    group: &Group,
    timing: &Settings,
) -> Result<Vec<Problem>, StoreError> {
    let is_provisioning = group.provisioning_pending;
    let key = &group.key;
    let group = Arc::new(SampledGroup::of(group, timing));
    let names = [key.consumer_group().to_owned()];
    let shards = sample_now(messages, key.stream_prefix(), &group.known, &names).await?;
    // The coordinator will create a new group's missing shards, unless another key is in the way.
    let has_foreign_key = shards.values().any(|shard| matches!(shard, ShardSample::OtherType(_)));
    if is_provisioning && !has_foreign_key {
        return Ok(Vec::new());
    }
    let readings = Readings {
        at: Instant::now(),
        shards: &shards,
        coordinated: &names,
        wait: Wait::default(),
        dead_letters: None,
    };
    // One sample shows no progress, so every message counts as stalled. That is true only in a removed shard.
    let settings = LagSettings { stall_timeout: Duration::ZERO, ..LagSettings::default() };
    let mut sample = Sample::next(None, key, group, readings, &settings);
    add_to_sample(&mut sample, None, key, &BTreeMap::new(), &settings);
    sample.problems.retain(|problem| {
        matches!(problem.kind, ProblemKind::ShardMissing | ProblemKind::Stranded | ProblemKind::Trimmed)
    });
    Ok(sample.problems)
}
