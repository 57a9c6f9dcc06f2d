//! The stream mutex, which serializes group creation and resizing on one stream prefix.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result, may_have_executed};
use rsc_actors::runtime::Runtime;
use rsc_actors::runtime::backoff::MutexBackoff;
use rsc_actors::runtime::time::millis;
use rsc_actors::storage::Storage;
use rsc_protocol::{ErrorCode, GroupKey, ShardSet, Timestamp};
use rsc_store::{MutexToken, Progress, report_progress};
use tokio::time::Instant;

use super::unlock::HeldMutex;

/// The wait for a stream mutex allows for this many round trips of its holder, such as a resize.
const HOLDER_ROUND_TRIPS: u32 = 64;

/// Acquires and releases the mutexes of streams.
#[derive(Clone)]
pub(crate) struct StreamLocks {
    pub(crate) storage: Arc<Storage>,
    /// Runs the releases that have to be retried.
    pub(crate) runtime: Arc<Runtime>,
}

impl StreamLocks {
    /// Runs the future that `work` returns while holding the stream mutex.
    pub(crate) async fn locked<T, F: Future<Output = Result<T>>>(
        &self,
        prefix: &str,
        work: impl FnOnce(MutexToken) -> F,
    ) -> Result<T> {
        let token = self.lock(prefix).await?;
        let mutexes = MutexKeepAlive { stream: (prefix, &token), groups: Vec::new() };
        // Boxed, because an admin operation is a large future, which each caller would otherwise copy.
        let result = mutexes.run(&self.storage, Box::pin(work(token.clone()))).await;
        self.unlock(prefix, token).await;
        result
    }

    /// Acquires the stream mutex, waiting up to the mutex acquire timeout, and longer for a distant Redis.
    pub(crate) async fn lock(&self, prefix: &str) -> Result<MutexToken> {
        let round_trip = self.storage.store.message_store().map(|messages| messages.round_trip());
        let travel_time = round_trip.unwrap_or_default() * HOLDER_ROUND_TRIPS;
        let deadline = Instant::now() + self.storage.settings.mutex_acquire_timeout + travel_time;
        let mut backoff = MutexBackoff::new();
        loop {
            match self.try_lock(prefix).await? {
                Some(token) => return Ok(token),
                // Redis is replying, so the wait must not end as a timeout of Redis.
                None if backoff.wait(deadline).await => report_progress(),
                None => {
                    let message = format!("stream {prefix} is locked by another operation");
                    return Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message).with_retry_hint());
                }
            }
        }
    }

    /// Takes the mutex if it is free.
    pub(crate) async fn try_lock(&self, prefix: &str) -> Result<Option<MutexToken>> {
        let token = MutexToken::generate(&self.storage.settings.instance_id);
        match self.storage.store.lock_stream(prefix, &token).await {
            Ok(None) => Ok(Some(token)),
            Ok(Some(_)) => Ok(None),
            Err(error) => {
                if may_have_executed(&error) {
                    self.release_in_background(HeldMutex::Stream(prefix.to_owned(), token));
                }
                Err(CoordinatorError::store_logged(&error, "lock a stream", prefix))
            }
        }
    }

    pub(crate) async fn unlock(&self, prefix: &str, token: MutexToken) {
        self.release(HeldMutex::Stream(prefix.to_owned(), token)).await;
    }
}

/// Extends the mutex by one TTL. Fails if `token` no longer holds it.
pub(crate) async fn renew(storage: &Storage, prefix: &str, token: &MutexToken) -> Result<()> {
    match storage.store.extend_stream_lock(prefix, token).await {
        Ok(true) => Ok(()),
        Ok(false) => {
            let message = format!("lost the mutex of stream {prefix}");
            Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message).with_retry_hint())
        }
        Err(error) => Err(CoordinatorError::store_logged(&error, "renew a stream mutex", prefix)),
    }
}

/// Returns the time, on each shard server's clock, until which `token` certainly holds the mutex.
///
/// The clocks are read before the mutex is renewed, so the mutex lasts one TTL beyond them.
pub(crate) async fn shard_deadlines(
    storage: &Storage,
    prefix: &str,
    token: &MutexToken,
    shards: &ShardSet,
) -> Result<BTreeMap<u32, Timestamp>> {
    let failed = |error| CoordinatorError::store_logged(&error, "read the time of shard servers", prefix);
    let times = storage.messages()?.shard_times(prefix, shards).await.map_err(failed)?;
    renew(storage, prefix, token).await?;
    let ttl = millis(storage.settings.mutex_ttl);
    Ok(times.into_iter().map(|(shard, time)| (shard, time.plus(ttl))).collect())
}

/// Keeps mutexes from expiring during a long operation.
pub(crate) struct MutexKeepAlive<'m> {
    /// The stream prefix and its mutex token.
    pub(crate) stream: (&'m str, &'m MutexToken),
    pub(crate) groups: Vec<(GroupKey, MutexToken)>,
}

impl MutexKeepAlive<'_> {
    /// Runs `work`, renewing the mutexes every third of their TTL.
    ///
    /// Renewal failures are only logged: the next write under a lost mutex fails.
    pub(crate) async fn run<T>(&self, storage: &Storage, work: impl Future<Output = T>) -> T {
        let interval = (storage.settings.mutex_ttl / 3).max(Duration::from_millis(1));
        tokio::pin!(work);
        loop {
            match tokio::time::timeout(interval, &mut work).await {
                Ok(result) => return result,
                Err(_) => {
                    // Keep polling `work` so that a slow renewal does not delay it.
                    tokio::select! {
                        biased;
                        result = &mut work => return result,
                        // A renewal has its own tracker, because it does not show that `work` advances.
                        () = Progress::start().track(self.renew(storage)) => {}
                    }
                }
            }
        }
    }

    async fn renew(&self, storage: &Storage) {
        let (prefix, token) = self.stream;
        if !matches!(storage.store.extend_stream_lock(prefix, token).await, Ok(true)) {
            tracing::debug!(prefix, "failed to renew stream mutex");
        }
        for (group, token) in &self.groups {
            if !matches!(storage.store.extend_lock(group, token).await, Ok(true)) {
                tracing::debug!(%group, "failed to renew group mutex");
            }
        }
    }
}
