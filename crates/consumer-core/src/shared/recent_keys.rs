//! Measures which share of a consumer's recent keys is harmed (protocol: "Harmed keys").
//!
//! Some keys of a large service are always failing, and at night their retries may be the only calls. So a
//! key becomes *recent* with a new message or a new result, and never with a retry. Its queue knows whether
//! it is harmed. The new message of a tenant counts from its first call, because the reader runs far ahead.
//!
//! Among many keys, only those with the lowest hashes are watched. Most messages then cost only that hash.

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::FixedState;
use rsc_protocol::pending::HarmedKeys;

use crate::model::entry::Entry;
use crate::model::ids::ShardId;
use crate::schedule::{HARMED_AFTER, Harm, QueueId, Scheduler};

/// How long a key counts, once it has had the time to become harmed. It is less than the minute for which an
/// error has to last to page, so that a single burst of failures amid healthy traffic does not.
const COUNTS_FOR: Duration = Duration::from_secs(45);
/// The fewest keys that the share is taken from. With thin traffic, new and expired keys make up this number.
/// It is low enough that ten harmed keys, the minimum for an outage, are over a quarter.
const MIN_KEYS: usize = 36;
/// With more keys than this, only half as many hashes are watched.
const MAX_KEYS: usize = 1_024;
/// With fewer unexpired keys than this, twice as many hashes are watched. An expired key is kept only
/// while it is among this many newest keys.
const FEW_KEYS: usize = MAX_KEYS / 4;
/// A dead letter stops counting after this time, because its key may never have another message.
const DEAD_LETTER_COUNTS_FOR: Duration = Duration::from_secs(15 * 60);
/// The reports of all shards share one count for this long.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct RecentKey {
    shard: ShardId,
    /// `None` for a message without a key. In a shard that runs in order, no queue has this ID.
    queue_id: QueueId,
    first_seen_at: Duration,
    last_seen_at: Duration,
    /// Present if its last finished message is a dead letter.
    pub(crate) dead_lettered_at: Option<Duration>,
}

impl RecentKey {
    fn has_expired(&self, now: Duration) -> bool {
        now >= self.last_seen_at + HARMED_AFTER + COUNTS_FOR
    }

    /// A key that has only just appeared looks healthy even in an outage.
    fn counts(&self, now: Duration) -> bool {
        now >= self.first_seen_at + HARMED_AFTER && !self.has_expired(now)
    }
}

#[derive(Debug, Default)]
pub(crate) struct RecentKeys {
    /// By their [hashes](hash_of).
    keys: HashMap<u64, RecentKey>,
    /// A key is watched if its hash begins with at least this many zero bits.
    zero_bits: u32,
    /// The last count, for the shards that have a harmed key.
    harmed: HashMap<ShardId, HarmedKeys>,
    next_count_at: Duration,
}

impl RecentKeys {
    /// Makes a message's key recent, and returns it if it is watched.
    pub(crate) fn add(
        &mut self,
        shard: ShardId,
        entry: &Entry,
        scheduler: &Scheduler,
        now: Duration,
    ) -> Option<&mut RecentKey> {
        while self.keys.len() > MAX_KEYS {
            self.zero_bits += 1;
            self.keys.retain(|hash, _| hash.leading_zeros() >= self.zero_bits);
        }
        let hash = hash_of(shard, entry);
        if hash.leading_zeros() < self.zero_bits {
            return None;
        }
        let key = self.keys.entry(hash).or_insert_with(|| RecentKey {
            shard,
            queue_id: scheduler.shard(shard).buffer.queue_id(entry.key()),
            first_seen_at: now,
            last_seen_at: now,
            dead_lettered_at: None,
        });
        key.last_seen_at = now;
        Some(key)
    }

    /// Returns a message's key, if it is recent and watched.
    pub(crate) fn get_mut(&mut self, shard: ShardId, entry: &Entry) -> Option<&mut RecentKey> {
        self.keys.get_mut(&hash_of(shard, entry))
    }

    pub(crate) fn forget_shard(&mut self, shard: ShardId) {
        self.keys.retain(|_, key| key.shard != shard);
        self.harmed.remove(&shard);
    }

    /// Returns a shard's part of the last count, if it has a harmed key.
    pub(crate) fn harmed_in(&self, shard: ShardId) -> Option<HarmedKeys> {
        self.harmed.get(&shard).copied()
    }

    /// Has the next report count the keys again, however soon it comes.
    pub(crate) fn make_count_due(&mut self) {
        self.next_count_at = Duration::ZERO;
    }

    pub(crate) fn count_if_due(&mut self, scheduler: &Scheduler, now: Duration) {
        if now < self.next_count_at {
            return;
        }
        self.next_count_at = now + COUNT_INTERVAL;
        self.forget_old_keys(now);
        self.harmed.clear();
        let counted = select(&self.keys, now);
        let unharmed = HarmedKeys { out_of: counted.len() as u32, ..HarmedKeys::default() };
        for key in counted {
            // A message without a key holds up its shard, which the report says in another way.
            let harm = key.queue_id.and_then(|_| scheduler.shard(key.shard).buffer.harm(key.queue_id, now));
            let is_dead_lettered = key.dead_lettered_at.is_some_and(|at| now < at + DEAD_LETTER_COUNTS_FOR);
            if harm.is_none() && !is_dead_lettered {
                continue;
            }
            let harmed = self.harmed.entry(key.shard).or_insert(unharmed);
            match harm {
                Some(Harm::Failing) => harmed.failing += 1,
                Some(Harm::Declined) => harmed.declined += 1,
                None => harmed.dead_lettered += 1,
            }
        }
    }

    /// Forgets the expired keys, except those that may be needed to make up [`MIN_KEYS`].
    fn forget_old_keys(&mut self, now: Duration) {
        if self.keys.values().filter(|key| !key.has_expired(now)).count() < FEW_KEYS {
            self.zero_bits = self.zero_bits.saturating_sub(1);
        }
        let mut newest_first = Vec::from_iter(self.keys.iter().map(|(hash, key)| (key.last_seen_at, *hash)));
        newest_first.sort_unstable_by_key(|key| Reverse(*key));
        let Some((needed_since, _)) = newest_first.get(MIN_KEYS - 1) else { return };
        // The last keys of a burst are not typical of it, because calls that time out end late. So the keys
        // from shortly before them stay too.
        let kept_since = needed_since.saturating_sub(HARMED_AFTER);
        let first_surplus = newest_first.get(FEW_KEYS).copied();
        self.keys.retain(|hash, key| {
            let is_surplus = first_surplus.is_some_and(|first| (key.last_seen_at, *hash) <= first);
            !key.has_expired(now) || (key.last_seen_at >= kept_since && !is_surplus)
        });
    }
}

/// Returns the keys that count, and a random choice of the others if those are fewer than [`MIN_KEYS`].
fn select(keys: &HashMap<u64, RecentKey>, now: Duration) -> Vec<&RecentKey> {
    let (mut selected, mut others): (Vec<_>, Vec<_>) = keys.iter().partition(|(_, key)| key.counts(now));
    if selected.len() < MIN_KEYS {
        // The first bits of a hash depend on how many keys were being watched.
        others.sort_unstable_by_key(|(hash, _)| hash.reverse_bits());
        others.truncate(MIN_KEYS - selected.len());
        selected.append(&mut others);
    }
    selected.into_iter().map(|(_, key)| key).collect()
}

/// Hashes a message's key. A message without one counts as a key of its own.
fn hash_of(shard: ShardId, entry: &Entry) -> u64 {
    let hasher = FixedState::default();
    match entry.key() {
        Some(key) => hasher.hash_one((shard, key)),
        None => hasher.hash_one((shard, entry.position)),
    }
}
