//! Checks that Redis still has what the relay has sent, and prunes the sent rows once it is known to.

use std::time::Duration;

use futures_util::future::join_all;
use rsc_protocol::outbox::Marks;
use rsc_redis::RedisClientError;
use thiserror::Error;
use tokio::time::Instant;

use crate::error::DatabaseError;
use crate::storage::{Lease, Shards, Tables};

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why it is unknown what Redis has lost.
#[derive(Debug, Error)]
pub(crate) enum CheckError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Redis(#[from] RedisClientError),
    #[error("shard {0} does not exist; its events are sent again once you restore or create the stream")]
    ShardMissing(u32),
}

/// The result of comparing the markers with the marks.
#[derive(Default)]
pub(crate) struct Comparison {
    /// The markers that are below their marks.
    pub(crate) behind: Marks,
    /// The error of a shard that could not be compared.
    error: Option<CheckError>,
}

/// Compares all shards. The marks were read first, so only a loss can put a marker below its mark.
pub(crate) async fn compare(shards: &impl Shards, lease: &Lease) -> Comparison {
    let compare_shard = async |(&shard, &mark)| (shard, marker_below(shards, lease, shard, mark).await);
    let mut comparison = Comparison::default();
    for (shard, result) in join_all(lease.marks.iter().map(compare_shard)).await {
        match result {
            Ok(marker) => comparison.behind.extend(marker.map(|marker| (shard, marker))),
            Err(error) => comparison.error = Some(error),
        }
    }
    comparison
}

async fn marker_below(
    shards: &impl Shards,
    lease: &Lease,
    shard: u32,
    mark: u64,
) -> Result<Option<u64>, CheckError> {
    if shards.marker(lease.outbox_id, shard).await? >= mark {
        return Ok(None);
    }
    // An operator may yet restore a lost stream from a file that has most of its events. A shard that
    // the routing lacks is different: Redis has lost the resize that added it, so its keys go elsewhere.
    let is_routed = shards.count().is_none_or(|count| shard < count);
    if is_routed && !shards.exists(shard).await? {
        return Err(CheckError::ShardMissing(shard));
    }
    // The shard may have returned, with its marker, since the first look.
    let marker = shards.marker(lease.outbox_id, shard).await?;
    Ok((marker < mark).then_some(marker))
}

/// The result of a check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finding {
    NoLoss,
    Loss,
    /// There is no loss, and more rows wait to be pruned after the next check.
    MoreToPrune,
}

/// Checks the markers. If every shard passes, it prunes rows that were sent more than `window` ago.
pub(crate) async fn check_and_prune(
    tables: &impl Tables,
    shards: &impl Shards,
    window: Duration,
) -> Result<Finding, CheckError> {
    let Some((lease, checked_at)) = tables.look_at_lease().await? else { return Ok(Finding::NoLoss) };
    let comparison = compare(shards, &lease).await;
    if !comparison.behind.is_empty() {
        return Ok(Finding::Loss);
    }
    if let Some(error) = comparison.error {
        return Err(error);
    }
    // The window counts from before the check, because Redis can have failed right after it.
    let started = Instant::now();
    while tables.prune(checked_at - window).await? {
        if started.elapsed() >= CHECK_INTERVAL {
            return Ok(Finding::MoreToPrune);
        }
    }
    Ok(Finding::NoLoss)
}
