//! Keeps the consumers of one process from handling the same key at the same time.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;
use rsc_client::consumer::Delivery;

/// Identifies a consumer among those of its process.
#[derive(Clone, Copy)]
pub(crate) struct Owner {
    /// A hash of the Redis deployment, stream and group.
    pub(crate) group: u64,
    pub(crate) consumer: u64,
}

/// The keys for which a handler is running, with its consumer and the number of messages.
///
/// A consumer never dispatches a running key. This extends the rule to the other consumers of the
/// process, which can be assigned a lost shard while a handler is still running.
#[derive(Default)]
pub(crate) struct RunningKeys {
    keys: Mutex<HashMap<u64, (u64, usize)>>,
    hasher: RandomState,
}

/// Keeps keys in [`RunningKeys`] until it is dropped.
pub(crate) struct KeyGuard(&'static RunningKeys, Vec<u64>);

impl RunningKeys {
    /// Returns `None` if another consumer is running one of the keys.
    pub(crate) fn acquire(&'static self, owner: Owner, deliveries: &[Delivery]) -> Option<KeyGuard> {
        let hash = |it: &Delivery| {
            self.hasher.hash_one((owner.group, it.key().unwrap_or(it.stream_key().as_bytes())))
        };
        let hashes: Vec<u64> = deliveries.iter().map(hash).collect();
        let mut keys = self.keys.lock();
        if hashes.iter().filter_map(|hash| keys.get(hash)).any(|(other, _)| *other != owner.consumer) {
            return None;
        }
        hashes.iter().for_each(|hash| keys.entry(*hash).or_insert((owner.consumer, 0)).1 += 1);
        Some(KeyGuard(self, hashes))
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let mut keys = self.0.keys.lock();
        for hash in &self.1 {
            match keys.get_mut(hash) {
                Some((_, count)) if *count > 1 => *count -= 1,
                _ => drop(keys.remove(hash)),
            }
        }
    }
}
