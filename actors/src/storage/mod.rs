//! Store operations of several steps, which the actors and the operations above them share.

pub mod catalog;
pub mod fences;
pub mod index;
pub mod index_cache;
pub mod manifest;
pub mod provision;
pub mod retained;
pub mod seek;
pub mod trackers;
pub(crate) mod watermark;

use std::sync::Arc;

use rsc_protocol::Timestamp;
use rsc_store::{GroupStore, MessageStore};

use self::retained::SeenRecords;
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
    /// The retained keys that recent reads have shown.
    pub retained: SeenRecords,
}

impl Storage {
    /// Returns the operations on messages, for a request that cannot do without them.
    ///
    /// # Errors
    /// Fails on the memory store.
    pub fn messages(&self) -> Result<&dyn MessageStore> {
        self.store.message_store().ok_or_else(CoordinatorError::no_messages)
    }

    /// Returns how many calls to keep in flight. See [`MessageStore::concurrency`].
    pub fn concurrency(&self, nearby: usize) -> usize {
        self.store.message_store().map_or(nearby, |messages| messages.concurrency(nearby))
    }

    /// Returns the store's current time. `name` is the group or stream to log on failure, if any.
    pub async fn redis_time(&self, name: &str) -> Result<Timestamp> {
        let failed = |error| CoordinatorError::store_logged(&error, "read Redis time", name);
        self.store.ping().await.map_err(failed)
    }
}
