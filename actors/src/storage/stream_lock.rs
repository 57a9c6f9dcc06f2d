//! The stream mutex, which serializes group creation and resharding on one stream prefix.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_protocol::{ErrorCode, GroupKey, ShardSet, Timestamp};
use rsc_store::MutexToken;

use super::unlock::{HeldMutex, release, release_in_background};
use crate::error::{CoordinatorError, Result, may_have_executed};
use crate::runtime::backoff::Backoff;
use crate::runtime::time::millis;
use crate::services::Services;

/// Runs the future that `work` returns while holding the stream mutex.
pub(crate) async fn locked<T, F: Future<Output = Result<T>>>(
    services: &Arc<Services>,
    prefix: &str,
    work: impl FnOnce(MutexToken) -> F,
) -> Result<T> {
    let token = lock(services, prefix).await?;
    let mutexes = MutexKeepAlive { stream: (prefix, &token), groups: Vec::new() };
    let result = mutexes.run(services, work(token.clone())).await;
    unlock(services, prefix, token).await;
    result
}

/// Acquires the stream mutex, waiting up to the mutex acquire timeout.
pub(crate) async fn lock(services: &Arc<Services>, prefix: &str) -> Result<MutexToken> {
    let deadline = Instant::now() + services.settings.mutex_acquire_timeout;
    let mut backoff = Backoff::new();
    loop {
        match try_lock(services, prefix).await? {
            Some(token) => return Ok(token),
            None if backoff.wait(deadline).await => {}
            None => {
                let message = format!("stream {prefix} is locked by another operation");
                return Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message).with_retry_hint());
            }
        }
    }
}

/// Takes the mutex if it is free.
pub(crate) async fn try_lock(services: &Arc<Services>, prefix: &str) -> Result<Option<MutexToken>> {
    let token = MutexToken::generate(&services.settings.instance_id);
    match services.store.lock_stream(prefix, &token).await {
        Ok(None) => Ok(Some(token)),
        Ok(Some(_)) => Ok(None),
        Err(error) => {
            if may_have_executed(&error) {
                release_in_background(services, HeldMutex::Stream(prefix.to_owned(), token));
            }
            Err(CoordinatorError::store_logged(&error, "lock a stream", prefix))
        }
    }
}

pub(crate) async fn unlock(services: &Arc<Services>, prefix: &str, token: MutexToken) {
    release(services, HeldMutex::Stream(prefix.to_owned(), token)).await;
}

/// Extends the mutex by one TTL. Fails if `token` no longer holds it.
pub(crate) async fn renew(services: &Services, prefix: &str, token: &MutexToken) -> Result<()> {
    match services.store.extend_stream_lock(prefix, token).await {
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
    services: &Services,
    prefix: &str,
    token: &MutexToken,
    shards: &ShardSet,
) -> Result<BTreeMap<u32, Timestamp>> {
    let failed = |error| CoordinatorError::store_logged(&error, "read the time of shard servers", prefix);
    let times = services.store.shard_times(prefix, shards).await.map_err(failed)?;
    renew(services, prefix, token).await?;
    let ttl = millis(services.settings.mutex_ttl);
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
    pub(crate) async fn run<T>(&self, services: &Services, work: impl Future<Output = T>) -> T {
        let interval = (services.settings.mutex_ttl / 3).max(Duration::from_millis(1));
        tokio::pin!(work);
        loop {
            match tokio::time::timeout(interval, &mut work).await {
                Ok(result) => return result,
                Err(_) => {
                    // Keep polling `work` so that a slow renewal does not delay it.
                    tokio::select! {
                        biased;
                        result = &mut work => return result,
                        () = self.renew(services) => {}
                    }
                }
            }
        }
    }

    async fn renew(&self, services: &Services) {
        let (prefix, token) = self.stream;
        if !matches!(services.store.extend_stream_lock(prefix, token).await, Ok(true)) {
            tracing::debug!(prefix, "failed to renew stream mutex");
        }
        for (group, token) in &self.groups {
            if !matches!(services.store.extend_lock(group, token).await, Ok(true)) {
                tracing::debug!(%group, "failed to renew group mutex");
            }
        }
    }
}
