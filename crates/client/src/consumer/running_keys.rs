//! Keeps one process from handling a key twice at once, if its handlers cannot be cancelled.
//!
//! A consumer never dispatches a key whose delivery is unsettled. A Python thread or a request of the
//! sidecar can outlive its delivery, though, and another consumer of the process can be assigned a lost
//! shard while it runs.

use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::HashMap;
use foldhash::quality::RandomState;
use parking_lot::Mutex;

use super::message::Message;
use super::options::Order;

/// A consumer among those that share a [`RunningKeys`].
#[derive(Clone, Copy, Debug)]
pub struct KeyOwner {
    /// Equal for the consumers of one Redis deployment, stream and group.
    pub group: u64,
    /// Different for each consumer.
    pub consumer: u64,
    /// The consumer's order.
    pub order: Order,
}

/// The keys and shards for which a handler is running. Clones share them.
#[derive(Clone, Default)]
pub struct RunningKeys(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The number of running messages, by holder and hash of the [`Scope`]. It has no zeros.
    counts: Mutex<HashMap<(Holder, u64), usize>>,
    hasher: RandomState,
}

/// The party whose running messages a count covers.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Holder {
    Process,
    /// Only those that this consumer still tracks, and so keeps in order itself.
    Consumer(u64),
}

/// A set of messages.
#[derive(Clone, Copy, Hash)]
enum Scope<'a> {
    Key(&'a [u8]),
    Shard(u32),
    /// The messages of a shard that run beside no other message of it.
    Barriers(u32),
}

impl<'a> Scope<'a> {
    /// Returns the sets that `message` is in.
    fn containing(message: &'a Message, order: Order) -> impl Iterator<Item = Self> {
        let shard = message.shard();
        let barriers = is_barrier(message, order).then_some(Scope::Barriers(shard));
        [message.key().map(Scope::Key), Some(Scope::Shard(shard)), barriers].into_iter().flatten()
    }

    /// Returns the sets whose messages must not run beside `message`.
    fn conflicting(message: &'a Message, order: Order) -> impl Iterator<Item = Self> {
        let shard = message.shard();
        let of_shard = if is_barrier(message, order) { Scope::Shard(shard) } else { Scope::Barriers(shard) };
        message.key().map(Scope::Key).into_iter().chain([of_shard])
    }
}

fn is_barrier(message: &Message, order: Order) -> bool {
    order == Order::Shard || message.key().is_none()
}

impl RunningKeys {
    /// Marks `messages` as running, until the guard is dropped.
    ///
    /// Returns `None` if one of them has to wait for a handler that `owner` does not track.
    pub fn acquire<'m>(
        &self,
        owner: KeyOwner,
        messages: impl Iterator<Item = &'m Message> + Clone,
    ) -> Option<KeyGuard> {
        let hash_of = |scope: Scope<'_>| self.0.hasher.hash_one((owner.group, scope));
        let consumer = Holder::Consumer(owner.consumer);
        let mut counts = self.0.counts.lock();
        let is_untracked = |hash: u64| counts.get(&(Holder::Process, hash)) != counts.get(&(consumer, hash));
        let conflicts = messages.clone().flat_map(|message| Scope::conflicting(message, owner.order));
        if conflicts.map(hash_of).any(is_untracked) {
            return None;
        }
        let scopes = messages.flat_map(|message| Scope::containing(message, owner.order));
        let hashes: Vec<u64> = scopes.map(hash_of).collect();
        for hash in &hashes {
            for holder in [Holder::Process, consumer] {
                *counts.entry((holder, *hash)).or_default() += 1;
            }
        }
        Some(KeyGuard { running: self.clone(), consumer: Some(consumer), hashes })
    }

    fn release(&self, holder: Holder, hashes: &[u64]) {
        let mut counts = self.0.counts.lock();
        for hash in hashes {
            match counts.get_mut(&(holder, *hash)) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(counts.remove(&(holder, *hash))),
            }
        }
    }
}

/// Keeps messages in [`RunningKeys`] until it is dropped.
pub struct KeyGuard {
    running: RunningKeys,
    /// `None` once the handler has outlived its deliveries.
    consumer: Option<Holder>,
    hashes: Vec<u64>,
}

impl KeyGuard {
    /// Blocks the keys for their own consumer too, which is about to stop tracking them.
    pub fn block_for_all(&mut self) {
        if let Some(consumer) = self.consumer.take() {
            self.running.release(consumer, &self.hashes);
        }
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        self.block_for_all();
        self.running.release(Holder::Process, &self.hashes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: KeyOwner = KeyOwner { group: 1, consumer: 1, order: Order::Key };

    fn keyed(key: &str, shard: u32) -> Message {
        Message::builder().key(key).shard(shard).build()
    }

    fn keyless(shard: u32) -> Message {
        Message::builder().shard(shard).build()
    }

    #[test]
    fn untracked_handler_blocks_what_its_delivery_would() {
        // The order, the running batch, the next batch, and whether that has to wait.
        let cases = [
            (Order::Key, vec![keyed("a", 0)], vec![keyed("a", 0)], true),
            (Order::Key, vec![keyed("a", 0)], vec![keyed("a", 1)], true),
            (Order::Key, vec![keyed("a", 0)], vec![keyed("b", 0)], false),
            (Order::Key, vec![keyed("a", 0), keyed("b", 0)], vec![keyed("c", 0), keyed("b", 0)], true),
            (Order::Key, vec![keyed("a", 0)], vec![keyless(0)], true),
            (Order::Key, vec![keyless(0)], vec![keyed("a", 0)], true),
            (Order::Key, vec![keyless(0)], vec![keyless(0)], true),
            (Order::Key, vec![keyless(0)], vec![keyless(1), keyed("a", 1)], false),
            (Order::Shard, vec![keyed("a", 0)], vec![keyed("b", 0)], true),
            (Order::Shard, vec![keyed("a", 0)], vec![keyed("b", 1)], false),
        ];
        for (index, (order, running, next, must_wait)) in cases.into_iter().enumerate() {
            let keys = RunningKeys::default();
            let owner = KeyOwner { order, ..FIRST };
            let is_blocked = |owner: KeyOwner| keys.acquire(owner, next.iter()).is_none();
            let mut guard = keys.acquire(owner, running.iter()).unwrap();
            assert!(!is_blocked(owner), "case {index}");
            assert_eq!(is_blocked(KeyOwner { consumer: 2, ..owner }), must_wait, "case {index}");

            guard.block_for_all();
            assert_eq!(is_blocked(owner), must_wait, "case {index}");
            assert!(!is_blocked(KeyOwner { group: 2, consumer: 2, ..owner }), "case {index}");

            drop(guard);
            assert!(keys.0.counts.lock().is_empty(), "case {index}");
        }
    }
}
