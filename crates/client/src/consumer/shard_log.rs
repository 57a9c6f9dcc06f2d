//! Logs once for the whole consumer what happens to many of its shards together, as in an outage of Redis.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rsc_protocol::{GroupKey, ShardSet};

/// A kind of request that is repeated until it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Retried {
    Read,
    Acknowledgement,
}

/// An event that usually concerns all shards at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShardEvent {
    LostWrites,
    DrainTimedOut,
    Lost,
}

/// The shards whose requests keep failing.
#[derive(Default)]
pub(crate) struct FailingShards {
    /// Whether `failing` has an entry. Every successful request asks, so that must not need the lock.
    has_any: AtomicBool,
    /// For each kind that has not recovered, its shards by the code of Redis's reply, if there was one.
    failing: Mutex<BTreeMap<Retried, BTreeMap<Option<String>, ShardSet>>>,
}

impl FailingShards {
    /// Notes a failure. Returns whether it is news, because no shard is failing in this way.
    pub(crate) fn add_failure(&self, kind: Retried, shard: u32, code: Option<&str>) -> bool {
        let mut failing = self.failing.lock();
        self.has_any.store(true, Ordering::Relaxed);
        let shards = failing.entry(kind).or_default().entry(code.map(str::to_owned)).or_default();
        let is_news = shards.is_empty();
        shards.insert(shard);
        is_news
    }

    /// Notes a success. Returns whether that ends the failures of its kind in all shards.
    pub(crate) fn add_success(&self, kind: Retried, shard: u32) -> bool {
        if !self.has_any.load(Ordering::Relaxed) {
            return false;
        }
        let mut failing = self.failing.lock();
        let Some(by_code) = failing.get_mut(&kind) else { return false };
        remove_shard(by_code, shard);
        let has_recovered = by_code.is_empty();
        if has_recovered {
            failing.remove(&kind);
            self.has_any.store(!failing.is_empty(), Ordering::Relaxed);
        }
        has_recovered
    }

    /// Stops waiting for the recovery of a shard that the consumer no longer owns.
    pub(crate) fn forget(&self, shard: u32) {
        self.failing.lock().values_mut().for_each(|by_code| remove_shard(by_code, shard));
    }
}

fn remove_shard(by_code: &mut BTreeMap<Option<String>, ShardSet>, shard: u32) {
    by_code.retain(|_, shards| {
        shards.remove(shard);
        !shards.is_empty()
    });
}

/// The events that have yet to be logged, each with its shards.
#[derive(Default)]
pub(crate) struct ShardEvents(Mutex<BTreeMap<ShardEvent, ShardSet>>);

impl ShardEvents {
    pub(crate) fn add(&self, event: ShardEvent, shard: u32) {
        self.0.lock().entry(event).or_default().insert(shard);
    }

    /// Logs one line for each kind of event since the last call.
    pub(crate) fn flush(&self, group: &GroupKey, consumer: &str) {
        let events = std::mem::take(&mut *self.0.lock());
        for (event, shards) in events {
            let text = match event {
                ShardEvent::LostWrites => "Redis lost reads or acknowledgements; repeating messages",
                ShardEvent::DrainTimedOut => "drain timed out; cancelling handlers",
                ShardEvent::Lost => "shard lost; stopped reading",
            };
            log!(warn, group, consumer, %shards, "{text}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Retried::{Acknowledgement, Read};
    use super::*;

    #[test]
    fn outage_begins_with_the_first_shard_and_ends_with_the_last() {
        let shards = FailingShards::default();
        for _outage in 0..2 {
            assert_eq!([0, 1, 2].map(|shard| shards.add_failure(Read, shard, None)), [true, false, false]);
            assert!(!shards.add_success(Acknowledgement, 0));
            shards.forget(2);
            assert_eq!([0, 1, 1].map(|shard| shards.add_success(Read, shard)), [false, true, false]);
        }
    }

    #[test]
    fn failing_shard_hides_no_other_kind_of_failure() {
        let shards = FailingShards::default();
        shards.add_failure(Read, 0, Some("NOGROUP"));
        assert!(shards.add_failure(Read, 1, None));
        assert!(shards.add_failure(Acknowledgement, 1, None));
    }
}
