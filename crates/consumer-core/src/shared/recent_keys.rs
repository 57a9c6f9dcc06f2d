//! Measures which share of a consumer's recent keys is *harmed*: unable to go on for 30 s, or lately
//! dead-lettered. A high share is reported as an outage.
//!
//! Some keys of a large service are always failing, and at night their retries may be the only calls. So a
//! key becomes *recent* with a new message or a new result, and never with a retry. A new message counts from
//! its first call, because the reader can run far ahead.
//!
//! Many keys are measured by Wegman's [adaptive sampling](https://doi.org/10.1007/BF02241657): the sample has
//! the keys whose hashes begin with enough zero bits, and needs one more bit whenever it is full. Most
//! messages then cost only that hash. Unlike in the original, keys expire, so the sampling rate can rise again.
//!
//! A recent key normally counts from 30 s after it was first seen until 75 s after it was last seen, or
//! until its shard leaves.

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::FixedState;
use rsc_protocol::pending::HarmedKeys;

use crate::model::entry::Entry;
use crate::model::ids::ShardId;
use crate::schedule::{HARMED_AFTER, Harm, QueueId, Scheduler, Verdict};

/// How long a key counts, once it has had the time to become harmed. It is less than the minute for which an
/// error has to last to page, so that a single burst of failures amid healthy traffic does not.
const COUNTS_FOR: Duration = Duration::from_secs(45);
/// The fewest keys that the share is taken from. With thin traffic, new and expired keys make up this number.
/// It is low enough that ten harmed keys, the minimum for an outage, are over a quarter.
const MIN_KEYS: usize = 36;
/// With more keys than this, the sampling rate is halved.
const MAX_KEYS: usize = 1_024;
/// With fewer unexpired keys than this, the sampling rate is doubled. An expired key is kept only
/// while it is among this many newest keys.
const FEW_KEYS: usize = MAX_KEYS / 4;
/// A dead letter stops counting after this time, because its key may never have another message.
const DEAD_LETTER_COUNTS_FOR: Duration = Duration::from_mins(15);
/// The reports of all shards share one count for this long.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// A finished message loses half of its weight in this time, so that a burst of dead letters does not page.
const RESULT_HALF_LIFE: Duration = Duration::from_secs(10);

/// A key's latest dead letter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LatestDeadLetter {
    None,
    /// It is the key's last finished message.
    Last {
        at: Duration,
    },
    /// A later message of the key has succeeded.
    BeforeSuccess {
        at: Duration,
    },
}

/// Exponentially decaying counts of the messages that a consumer has finished.
#[derive(Debug, Default)]
pub(crate) struct RecentResults {
    finished: f64,
    dead_lettered: f64,
}

impl RecentResults {
    pub(crate) fn add_success(&mut self) {
        self.finished += 1.0;
    }

    pub(crate) fn add_dead_letter(&mut self) {
        self.finished += 1.0;
        self.dead_lettered += 1.0;
    }

    /// Lets one [`COUNT_INTERVAL`] pass. With thin traffic, the weight of [`MIN_KEYS`] messages stays.
    fn age(&mut self) {
        let min_weight = MIN_KEYS as f64;
        if self.finished > min_weight {
            let by_time = 0.5_f64.powf(COUNT_INTERVAL.div_duration_f64(RESULT_HALF_LIFE));
            let factor = by_time.max(min_weight / self.finished);
            self.finished *= factor;
            self.dead_lettered *= factor;
        }
    }

    fn dead_letter_share(&self) -> f64 {
        self.dead_lettered / self.finished.max(1.0)
    }
}

#[derive(Debug)]
pub(crate) struct RecentKey {
    shard: ShardId,
    /// `None` for a message without a key. In a shard that runs in order, no queue has this ID.
    queue_id: QueueId,
    first_seen_at: Duration,
    last_seen_at: Duration,
    pub(crate) dead_letter: LatestDeadLetter,
}

impl RecentKey {
    pub(crate) fn add_success(&mut self, now: Duration) {
        if let LatestDeadLetter::Last { at } | LatestDeadLetter::BeforeSuccess { at } = self.dead_letter {
            let is_recent = now < at + HARMED_AFTER + COUNTS_FOR;
            self.dead_letter =
                if is_recent { LatestDeadLetter::BeforeSuccess { at } } else { LatestDeadLetter::None };
        }
    }

    fn verdict(&self, scheduler: &Scheduler, now: Duration) -> Verdict {
        match self.queue_id {
            Some(_) => scheduler.shard(self.shard).buffer.verdict(self.queue_id, now),
            // A message without a key holds up its shard, which the report says in another way.
            None => Verdict::Unharmed,
        }
    }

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
    /// A key is sampled if its hash begins with at least this many zero bits.
    sampling_depth: u32,
    pub(crate) results: RecentResults,
    /// The last count, for the shards that have a harmed key.
    harmed: HashMap<ShardId, HarmedKeys>,
    next_count_at: Duration,
}

impl RecentKeys {
    /// Makes a message's key recent, and returns it if it is sampled.
    pub(crate) fn add(
        &mut self,
        shard: ShardId,
        entry: &Entry,
        scheduler: &Scheduler,
        now: Duration,
    ) -> Option<&mut RecentKey> {
        while self.keys.len() > MAX_KEYS {
            self.sampling_depth += 1;
            self.keys.retain(|hash, _| hash.leading_zeros() >= self.sampling_depth);
        }
        let hash = hash_of(shard, entry);
        if hash.leading_zeros() < self.sampling_depth {
            return None;
        }
        let key = self.keys.entry(hash).or_insert_with(|| RecentKey {
            shard,
            queue_id: scheduler.shard(shard).buffer.queue_id(entry.key()),
            first_seen_at: now,
            last_seen_at: now,
            dead_letter: LatestDeadLetter::None,
        });
        key.last_seen_at = now;
        Some(key)
    }

    /// Returns a message's key, if it is recent and sampled.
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
        self.results.age();
        self.harmed = self.count(scheduler, now);
    }

    fn count(&self, scheduler: &Scheduler, now: Duration) -> HashMap<ShardId, HarmedKeys> {
        let mut harmed: HashMap<ShardId, HarmedKeys> = HashMap::default();
        let mut out_of = 0;
        let mut presumed_failing = self.keys_expected_to_fail(scheduler, now);
        let mut shards_of_recovered = Vec::new();
        let still_counts = |at: Duration| now < at + DEAD_LETTER_COUNTS_FOR;
        for key in select(&self.keys, now) {
            match (key.verdict(scheduler, now), key.dead_letter) {
                (Verdict::Harmed(Harm::Failing), _) => harmed.entry(key.shard).or_default().failing += 1,
                (Verdict::Harmed(Harm::Declined), _) => harmed.entry(key.shard).or_default().declined += 1,
                (_, LatestDeadLetter::Last { at }) if still_counts(at) => {
                    harmed.entry(key.shard).or_default().dead_lettered += 1;
                }
                (Verdict::RetryOutstanding, _) if presumed_failing > 0 => {
                    presumed_failing -= 1;
                    harmed.entry(key.shard).or_default().failing += 1;
                }
                (Verdict::RetryOutstanding | Verdict::Unknown, _) => continue,
                (_, LatestDeadLetter::BeforeSuccess { at }) if still_counts(at) => {
                    shards_of_recovered.push(key.shard)
                }
                (Verdict::Unharmed | Verdict::BeginsToFail, _) => {}
            }
            out_of += 1;
        }

        // Every busy key has a dead letter now and then, so the keys that have succeeded since count only up to
        // the dead letters' share of all messages.
        let limit = (self.results.dead_letter_share() * f64::from(out_of)) as usize;
        let counted: usize = harmed.values().map(|keys| keys.dead_lettered as usize).sum();
        for shard in shards_of_recovered.into_iter().take(limit.saturating_sub(counted)) {
            harmed.entry(shard).or_default().dead_lettered += 1;
        }
        harmed.values_mut().for_each(|keys| keys.out_of = out_of);
        harmed
    }

    /// Returns how many keys begin to fail within [`COUNTS_FOR`], at the current rate.
    ///
    /// Retries wait for a handler both in an outage and after it, but only in an outage do further keys fail.
    fn keys_expected_to_fail(&self, scheduler: &Scheduler, now: Duration) -> u64 {
        let beginning = self.keys.values().filter(|key| key.verdict(scheduler, now) == Verdict::BeginsToFail);
        beginning.count() as u64 * COUNTS_FOR.as_secs() / HARMED_AFTER.as_secs()
    }

    /// Forgets the expired keys, except those that may be needed to make up [`MIN_KEYS`].
    fn forget_old_keys(&mut self, now: Duration) {
        if self.keys.values().filter(|key| !key.has_expired(now)).count() < FEW_KEYS {
            self.sampling_depth = self.sampling_depth.saturating_sub(1);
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
///
/// Their order is random, but the same in each count.
fn select(keys: &HashMap<u64, RecentKey>, now: Duration) -> impl Iterator<Item = &RecentKey> {
    let mut shuffled = Vec::from_iter(keys);
    // The first bits of a hash depend on the sampling rate.
    shuffled.sort_unstable_by_key(|(hash, _)| hash.reverse_bits());
    let (counting, others): (Vec<_>, Vec<_>) =
        shuffled.into_iter().map(|(_, key)| key).partition(|key| key.counts(now));
    let missing = MIN_KEYS.saturating_sub(counting.len());
    counting.into_iter().chain(others.into_iter().take(missing))
}

/// Hashes a message's key. A message without one counts as a key of its own.
fn hash_of(shard: ShardId, entry: &Entry) -> u64 {
    let hasher = FixedState::default();
    match entry.key() {
        Some(key) => hasher.hash_one((shard, key)),
        None => hasher.hash_one((shard, entry.position)),
    }
}
