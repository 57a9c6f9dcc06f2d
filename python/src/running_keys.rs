//! Keeps the consumers of one process from handling the same key at the same time.

use std::hash::BuildHasher;

use foldhash::HashMap;
use foldhash::quality::RandomState;
use parking_lot::Mutex;
use rsc_client::consumer::Delivery;

/// Identifies a consumer among those of its process.
#[derive(Clone, Copy)]
pub(crate) struct Owner {
    /// A hash of the Redis deployment, stream and group.
    pub(crate) group: u64,
    pub(crate) consumer: u64,
}

/// The keys for which a handler is running, by their hash.
///
/// A consumer never dispatches a key whose delivery is unsettled. This extends the rule to handlers
/// that have outlived their deliveries, and to the other consumers of the process, which can be
/// assigned a lost shard while a handler is still running.
#[derive(Default)]
pub(crate) struct RunningKeys {
    keys: Mutex<HashMap<u64, RunningKey>>,
    hasher: RandomState,
}

struct RunningKey {
    /// The consumer that may run further messages with this hash, because it keeps their order
    /// itself. `None` once a handler has outlived its deliveries.
    consumer: Option<u64>,
    messages: usize,
}

/// Keeps keys in [`RunningKeys`] until it is dropped.
pub(crate) struct KeyGuard {
    running: &'static RunningKeys,
    hashes: Vec<u64>,
}

impl RunningKeys {
    /// Returns `None` if a handler that `owner` does not track is running one of the keys.
    pub(crate) fn acquire(&'static self, owner: Owner, deliveries: &[Delivery]) -> Option<KeyGuard> {
        let hash_of = |delivery: &Delivery| {
            let key = delivery.key().unwrap_or(delivery.stream_key().as_bytes());
            self.hasher.hash_one((owner.group, key))
        };
        let hashes: Vec<u64> = deliveries.iter().map(hash_of).collect();
        let consumer = Some(owner.consumer);
        let mut keys = self.keys.lock();
        if hashes.iter().filter_map(|hash| keys.get(hash)).any(|key| key.consumer != consumer) {
            return None;
        }
        for hash in &hashes {
            keys.entry(*hash).or_insert(RunningKey { consumer, messages: 0 }).messages += 1;
        }
        Some(KeyGuard { running: self, hashes })
    }
}

impl KeyGuard {
    /// Blocks the keys for their own consumer too, which is about to stop tracking them.
    pub(crate) fn block_for_all(&self) {
        let mut keys = self.running.keys.lock();
        for hash in &self.hashes {
            if let Some(key) = keys.get_mut(hash) {
                key.consumer = None;
            }
        }
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let mut keys = self.running.keys.lock();
        for hash in &self.hashes {
            match keys.get_mut(hash) {
                Some(key) if key.messages > 1 => key.messages -= 1,
                _ => drop(keys.remove(hash)),
            }
        }
    }
}
