//! Releases mutexes, retrying in the background while Redis is unavailable.
//!
//! An abandoned mutex would block other instances until its TTL expires. Group actors do not use
//! this module; they recover their own mutex in their next transaction.

use std::sync::Arc;
use std::time::Instant;

use rsc_protocol::GroupKey;
use rsc_store::{MutexToken, StoreError};

use crate::runtime::backoff::Backoff;
use crate::services::Services;

/// A mutex that this instance holds or may hold.
pub(crate) enum HeldMutex {
    Group(GroupKey, MutexToken),
    /// The mutex of a stream prefix.
    Stream(String, MutexToken),
}

impl HeldMutex {
    async fn release(&self, services: &Services) -> Result<(), StoreError> {
        match self {
            HeldMutex::Group(group, token) => services.store.unlock(group, token).await,
            HeldMutex::Stream(prefix, token) => services.store.unlock_stream(prefix, token).await,
        }
    }
}

/// Releases the mutex, falling back to [`release_in_background`] on failure.
pub(crate) async fn release(services: &Arc<Services>, mutex: HeldMutex) {
    if let Err(error) = mutex.release(services).await {
        tracing::debug!(%error, "failed to release mutex; retrying in the background");
        release_in_background(services, mutex);
    }
}

/// Retries the release until it succeeds, the mutex expires or shutdown starts.
pub(crate) fn release_in_background(services: &Arc<Services>, mutex: HeldMutex) {
    let task_services = Arc::clone(services);
    services.runtime.arbiters.spawn(async move {
        let expires_at = Instant::now() + task_services.settings.mutex_ttl;
        let mut backoff = Backoff::new();
        while backoff.wait(expires_at).await && !task_services.runtime.shutdown.is_terminating() {
            if mutex.release(&task_services).await.is_ok() {
                return;
            }
        }
    });
}
