//! Mutexes under which nobody works any more, and that could not be given back, or may have been taken by a request that was not
//! answered. Others would wait until their time is over; so they are given back as soon as the store answers. (A group's actor
//! sees to its own.)

use std::sync::Arc;
use std::time::Instant;

use rsc_protocol::GroupKey;
use rsc_store::{MutexToken, StoreError};

use crate::section::Backoff;
use crate::shared::Services;

/// Such a mutex.
pub(crate) enum HeldMutex {
    /// Of this group.
    Group(GroupKey, MutexToken),
    /// Of this stream prefix.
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

/// Gives it back, now or later.
pub(crate) async fn release(services: &Arc<Services>, mutex: HeldMutex) {
    if let Err(error) = mutex.release(services).await {
        tracing::debug!(%error, "a mutex could not be given back yet");
        release_in_background(services, mutex);
    }
}

/// Gives it back as soon as the store answers, while the caller goes on.
pub(crate) fn release_in_background(services: &Arc<Services>, mutex: HeldMutex) {
    let task = Arc::clone(services);
    services.arbiters.spawn(async move {
        // By then it has ended by itself.
        let expires_at = Instant::now() + task.settings.mutex_ttl;
        let mut backoff = Backoff::new();
        while backoff.wait(expires_at).await && !task.shutdown.is_terminating() {
            if mutex.release(&task).await.is_ok() {
                return;
            }
        }
    });
}
