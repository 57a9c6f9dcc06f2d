//! Limits the requests that a consumer has in flight on one server.
//!
//! Thousands of shards start, drain or reconnect at the same moment. Sent all at once, their requests would
//! use up the command timeout waiting for each other, and then fail and be repeated together.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::transport::redis::Redis;

/// Enough to keep a server busy, and few enough for a slow one to answer within the command timeout.
const SLOTS_PER_SERVER: usize = 256;

/// The slots of each server. A cluster node that is down must not use up those of the others.
#[derive(Default)]
pub(crate) struct RequestSlots(Mutex<HashMap<Option<String>, Arc<Semaphore>>>);

impl RequestSlots {
    /// Waits for a slot on the server of `key`, in order of arrival. Dropping the result frees it.
    pub(super) async fn acquire(&self, redis: &Redis, key: &str) -> Option<OwnedSemaphorePermit> {
        let server = if redis.is_cluster() { redis.server_of(key) } else { None };
        let new_slots = || Arc::new(Semaphore::new(SLOTS_PER_SERVER));
        let slots = Arc::clone(self.0.lock().entry(server).or_insert_with(new_slots));
        // Nothing closes the semaphore.
        slots.acquire_owned().await.ok()
    }
}
