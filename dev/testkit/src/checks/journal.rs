//! Checks that no two consumers read a shard at the same time.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Returns the system's monotonic time in microseconds, which is comparable across processes.
pub fn monotonic_us() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    u64::try_from(now.tv_sec).unwrap() * 1_000_000 + u64::try_from(now.tv_nsec).unwrap() / 1_000
}

/// A period during which one consumer read one shard.
#[derive(Clone, Debug)]
pub struct ReadInterval {
    /// The shard index.
    pub shard: u32,
    /// Member id and incarnation. A restarted consumer is a different reader.
    pub reader: String,
    /// Start time, from [`monotonic_us`].
    pub from_us: u64,
    /// End time, from [`monotonic_us`].
    pub until_us: u64,
}

/// Two consumers reading the same shard at the same time.
#[derive(Clone, Debug)]
pub struct Overlap {
    /// The interval that started first.
    pub first: ReadInterval,
    /// The interval that started second.
    pub second: ReadInterval,
    /// Duration of the overlap.
    pub overlap_us: u64,
}

/// The read intervals of one group. Clones share state.
#[derive(Clone, Default)]
pub struct OwnershipJournal(Arc<Mutex<Vec<ReadInterval>>>);

impl OwnershipJournal {
    fn intervals(&self) -> MutexGuard<'_, Vec<ReadInterval>> {
        self.0.lock()
    }

    /// Records a completed interval.
    pub fn record(&self, interval: ReadInterval) {
        if interval.until_us > interval.from_us {
            self.intervals().push(interval);
        }
    }

    /// Returns the number of recorded intervals.
    #[expect(clippy::len_without_is_empty, reason = "tests only compare counts")]
    pub fn len(&self) -> usize {
        self.intervals().len()
    }

    /// Returns all overlaps longer than `tolerated_us`.
    pub fn overlaps(&self, tolerated_us: u64) -> Vec<Overlap> {
        let mut by_shard: BTreeMap<u32, Vec<ReadInterval>> = BTreeMap::new();
        for interval in self.intervals().iter() {
            by_shard.entry(interval.shard).or_default().push(interval.clone());
        }
        let mut found = Vec::new();
        for intervals in by_shard.values_mut() {
            intervals.sort_by_key(|interval| (interval.from_us, interval.until_us));
            for (index, first) in intervals.iter().enumerate() {
                for second in &intervals[index + 1..] {
                    if second.from_us >= first.until_us {
                        break;
                    }
                    let overlap_us = first.until_us.min(second.until_us) - second.from_us;
                    if first.reader != second.reader && overlap_us > tolerated_us {
                        found.push(Overlap { first: first.clone(), second: second.clone(), overlap_us });
                    }
                }
            }
        }
        found
    }

    /// Asserts that no overlap exceeds 1 ms, the resolution of the coordinator's deadlines.
    pub fn expect_no_overlap(&self) {
        let found = self.overlaps(1_000);
        assert!(found.is_empty(), "{} overlapping reads: {found:#?}", found.len());
    }
}
