//! Tells an outage from keys that always fail (protocol: "Reports").
//!
//! Some keys of a large service are always failing, and at night their retries may be the only calls. So
//! only a key that *begins* to fail is a sign of an outage. The *streak* has the keys that have begun to
//! fail since the consumer's last success in any shard. A failed batch does not say which of its keys
//! fail, so only one of them joins the streak.

use std::time::Duration;

use foldhash::HashMap;
use rsc_protocol::hash::key_hash;
use rsc_protocol::pending::OUTAGE_KEYS;

use crate::interface::request::KeyPages;
use crate::model::entry::Entry;

/// A key joins the streak once no call has succeeded for this long after its failure. Calls that time out
/// together fail in a row, although other keys succeed just before and after them.
const JOINS_STREAK_AFTER: Duration = Duration::from_secs(2);
/// A shard forgets its failed keys when it has this many. Those with a failing message return with its retry.
const MAX_KEYS: usize = 4_096;

/// The hash of a key, or `None` for the messages without one.
type KeyHash = Option<u32>;

/// The call in which a key has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailedIn {
    /// The key itself may be healthy.
    Batch,
    OwnCall,
}

/// The keys of one shard that have failed, and have not succeeded since.
///
/// Each method's `successes` is the number of messages that the consumer has handled.
#[derive(Debug, Default)]
pub(super) struct FailedKeys {
    /// A key stays here when its message is dead-lettered or skipped, so its next failure is no new one.
    keys: HashMap<KeyHash, FailedIn>,
    /// The first keys of the streak, and the time from which each one counts.
    streak: Vec<(KeyHash, Duration)>,
    /// The consumer's successes when the streak began. Any further one has ended it.
    successes: u64,
}

impl FailedKeys {
    /// Notes a failure. `is_first` says that the message has not failed before, in any owner.
    pub(super) fn add_failure(&mut self, entry: &Entry, is_first: bool, successes: u64, now: Duration) {
        self.make_room();
        let hash = entry.key().map(key_hash);
        if self.keys.insert(hash, FailedIn::OwnCall) != Some(FailedIn::OwnCall) && is_first {
            self.extend_streak(hash, successes, now + JOINS_STREAK_AFTER);
        }
    }

    /// Notes that a message was in a failed batch, and returns whether its key has joined the streak. It does
    /// if it `may_join`, and has not been in a failed call since its last success.
    pub(super) fn add_batch_failure(
        &mut self,
        entry: &Entry,
        may_join: bool,
        successes: u64,
        now: Duration,
    ) -> bool {
        let hash = entry.key().map(key_hash);
        if self.keys.contains_key(&hash) {
            return false;
        }
        self.make_room();
        self.keys.insert(hash, FailedIn::Batch);
        if may_join {
            self.extend_streak(hash, successes, now + JOINS_STREAK_AFTER);
        }
        may_join
    }

    fn make_room(&mut self) {
        if self.keys.len() >= MAX_KEYS {
            self.keys.clear();
        }
    }

    pub(super) fn add_success(&mut self, entry: &Entry) {
        if !self.keys.is_empty() {
            self.keys.remove(&entry.key().map(key_hash));
        }
    }

    /// Continues the streak of the shard's former owner, so that a deploy does not end an outage's alarm.
    pub(super) fn inherit_streak(&mut self, pages: &KeyPages, successes: u64) {
        for row in pages.values().flat_map(|page| &page.keys).filter(|row| row.is_in_streak) {
            self.extend_streak(row.hash, successes, Duration::ZERO);
        }
    }

    fn extend_streak(&mut self, hash: KeyHash, successes: u64, counts_from: Duration) {
        if self.successes != successes {
            self.successes = successes;
            self.streak.clear();
        }
        if self.streak.len() < OUTAGE_KEYS && self.streak.iter().all(|(other, _)| *other != hash) {
            self.streak.push((hash, counts_from));
        }
    }

    /// Returns whether the key has failed in a call of its own.
    pub(super) fn contains(&self, hash: KeyHash) -> bool {
        self.keys.get(&hash) == Some(&FailedIn::OwnCall)
    }

    /// Returns the first [`OUTAGE_KEYS`] keys of the streak.
    pub(super) fn streak(&self, successes: u64, now: Duration) -> impl Iterator<Item = KeyHash> {
        let is_unbroken = self.successes == successes;
        let counted = self.streak.iter().filter(move |(_, counts_from)| is_unbroken && now >= *counts_from);
        counted.map(|(hash, _)| *hash)
    }
}
