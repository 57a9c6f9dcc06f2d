//! Removes the expired tombstones of deleted groups.

use std::sync::Arc;
use std::time::Duration;

use rsc_store::GroupStore;

use crate::runtime::Job;

const INTERVAL: Duration = Duration::from_mins(10);

pub(super) struct TombstoneRemoval {
    pub(super) store: Arc<dyn GroupStore>,
}

impl Job for TombstoneRemoval {
    const NAME: &'static str = "tombstone_removal";

    async fn run_once(&mut self) {
        if let Err(error) = self.store.remove_expired_tombstones().await {
            tracing::warn!(%error, "failed to remove expired tombstones");
        }
    }

    async fn wait(&self, _: Duration) {
        tokio::time::sleep(INTERVAL).await;
    }
}
