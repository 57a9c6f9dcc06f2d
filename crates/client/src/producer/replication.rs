//! Tracks the replicas that must confirm the batches of a producer (ADR 0018).
//!
//! [`WAIT`](https://redis.io/docs/latest/commands/wait/) counts the replicas that have a batch.
//! It undoes nothing if they are too few, and a failover can still promote a replica without it.

use std::time::Duration;

use parking_lot::Mutex;
use rsc_redis::{RedisClientError, ReplicationError};

use crate::transport::replicas::AnnouncedPolicy;

/// The required replicas, and the latest write that they did not confirm.
#[derive(Default)]
pub(super) struct Replication {
    pub(super) policy: AnnouncedPolicy,
    unconfirmed: Mutex<Option<Unconfirmed>>,
}

struct Unconfirmed {
    shard: u32,
    error: ReplicationError,
    /// The shard may get no further batch that would show a recovery.
    expires_at: Duration,
}

impl Replication {
    pub(super) fn confirmed(&self, shard: u32) {
        let ended = self.unconfirmed.lock().take_if(|unconfirmed| unconfirmed.shard == shard);
        if ended.is_some() {
            tracing::info!(shard, "writes are confirmed again");
        }
    }

    /// Makes [`Self::error`] return `error` until `expires_at`, or until the shard has recovered.
    pub(super) fn not_confirmed(&self, shard: u32, error: ReplicationError, expires_at: Duration) {
        *self.unconfirmed.lock() = Some(Unconfirmed { shard, error, expires_at });
    }

    pub(super) fn error(&self, now: Duration) -> Option<RedisClientError> {
        let unconfirmed = self.unconfirmed.lock();
        let current = unconfirmed.as_ref().filter(|unconfirmed| now < unconfirmed.expires_at)?;
        Some(current.error.clone().into())
    }
}
