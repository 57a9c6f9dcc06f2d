//! Releases mutexes, retrying in the background while Redis is unavailable.
//!
//! An abandoned mutex would block other instances until its TTL expires. Group actors do not use
//! this module; they recover their own mutex in their next transaction.

use rsc_actors::runtime::backoff::MutexBackoff;
use rsc_actors::storage::Storage;
use rsc_protocol::GroupKey;
use rsc_store::{MutexToken, StoreError};
use tokio::time::Instant;

use super::stream_lock::StreamLocks;

/// A mutex that this instance holds or may hold.
pub(crate) enum HeldMutex {
    Group(GroupKey, MutexToken),
    /// The mutex of a stream prefix.
    Stream(String, MutexToken),
}

impl HeldMutex {
    async fn release(&self, storage: &Storage) -> Result<(), StoreError> {
        match self {
            HeldMutex::Group(group, token) => storage.store.unlock(group, token).await,
            HeldMutex::Stream(prefix, token) => storage.store.unlock_stream(prefix, token).await,
        }
    }
}

impl StreamLocks {
    /// Releases the mutex, falling back to [`Self::release_in_background`] on failure.
    pub(crate) async fn release(&self, mutex: HeldMutex) {
        if let Err(error) = mutex.release(&self.storage).await {
            tracing::debug!(%error, "failed to release mutex; retrying in the background");
            self.release_in_background(mutex);
        }
    }

    /// Retries the release until it succeeds, the mutex expires or shutdown starts.
    pub(super) fn release_in_background(&self, mutex: HeldMutex) {
        let StreamLocks { storage, runtime } = self.clone();
        self.runtime.arbiters.spawn(async move {
            let expires_at = Instant::now() + storage.settings.mutex_ttl;
            let mut backoff = MutexBackoff::new();
            while backoff.wait(expires_at).await && !runtime.shutdown.is_terminating() {
                if mutex.release(&storage).await.is_ok() {
                    return;
                }
            }
        });
    }
}
