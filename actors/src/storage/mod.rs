//! Store operations of several steps, which the actors and the operations above them share.

pub mod catalog;
pub mod fences;
pub mod index;
pub mod index_cache;
pub mod manifest;
pub mod provision;
pub mod seek;
pub mod trackers;
pub(crate) mod watermark;

use std::sync::Arc;

use rsc_protocol::Timestamp;
use rsc_store::GroupStore;

use self::trackers::Trackers;
use crate::config::CoordinatorSettings;
use crate::error::{CoordinatorError, Result};

/// The store, and what this process needs to interpret its contents and its errors.
pub struct Storage {
    /// Redis, or the memory store.
    pub store: Arc<dyn GroupStore>,
    /// The settings of this process.
    pub settings: CoordinatorSettings,
    /// The problems that recent writes have revealed.
    pub trackers: Trackers,
}

impl Storage {
    /// Rejects a request that depends on messages if the store cannot see them.
    pub fn require_messages(&self, action: &str) -> Result<()> {
        if !self.settings.has_unseen_messages {
            return Ok(());
        }
        Err(CoordinatorError::invalid(format!("cannot {action}: the memory store cannot see messages"))
            .with_hint("run the coordinator with --store redis"))
    }

    /// Returns the store's current time. `name` is the group or stream to log on failure, if any.
    pub async fn redis_time(&self, name: &str) -> Result<Timestamp> {
        let failed = |error| CoordinatorError::store_logged(&error, "read Redis time", name);
        self.store.ping().await.map_err(failed)
    }
}
