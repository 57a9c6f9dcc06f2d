//! Decides how many messages each shard gives up to free memory on its node. Performs no I/O.
//!
//! Redis cannot count the messages before a time without reading them. The plan therefore assumes
//! that a shard's messages are spread evenly over its acknowledged range. It asks for numbers of
//! messages, not for a time, so a wrong assumption changes which shard gives, but not how much is freed.

use rsc_store::{AcknowledgedRange, ShardSize};

/// Halvings of the search for the cutoff. They reach the precision of an `f64`.
const SEARCH_STEPS: usize = 64;
/// The bytes that Redis adds to the fields of a message, for a shard whose memory use is unknown.
const MESSAGE_OVERHEAD_BYTES: u64 = 16;

/// A shard whose oldest message every group has read.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) prefix: String,
    pub(super) shard: u32,
    length: u64,
    message_bytes: u64,
    /// The acknowledged range in milliseconds, without its end.
    start_ms: f64,
    end_ms: f64,
}

impl Candidate {
    pub(super) fn new(size: ShardSize, range: AcknowledgedRange) -> Self {
        let ShardSize { prefix, shard, length, memory_bytes } = size;
        let average_bytes = memory_bytes.and_then(|bytes| bytes.checked_div(length));
        let message_bytes = average_bytes.unwrap_or(range.first_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES));
        let start_ms = range.first_ms as f64;
        let end_ms = range.last_ms as f64 + 1.0;
        Candidate { prefix, shard, length, message_bytes: message_bytes.max(1), start_ms, end_ms }
    }

    /// Returns the estimated size of `count` messages.
    pub(super) fn bytes_of(&self, count: u64) -> u64 {
        count.saturating_mul(self.message_bytes)
    }

    /// Returns the estimated size of the shard.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes_of(self.length)
    }

    /// Records that the `count` oldest messages are gone.
    pub(super) fn remove(&mut self, count: u64) {
        self.start_ms += (self.end_ms - self.start_ms) * count as f64 / self.length.max(1) as f64;
        self.length = self.length.saturating_sub(count);
    }

    fn count_before(&self, cutoff_ms: f64) -> u64 {
        if cutoff_ms >= self.end_ms {
            return self.length;
        }
        let share = ((cutoff_ms - self.start_ms) / (self.end_ms - self.start_ms)).max(0.0);
        (self.length as f64 * share).ceil() as u64
    }
}

/// Returns, for each candidate, how many of its messages are among the oldest `needed_bytes` of all.
pub(super) fn oldest_counts(candidates: &[Candidate], needed_bytes: u64) -> Vec<u64> {
    let bytes_before = |cutoff_ms: f64| {
        let sizes = candidates.iter().map(|candidate| candidate.bytes_of(candidate.count_before(cutoff_ms)));
        sizes.fold(0, u64::saturating_add)
    };
    let mut too_early_ms = 0.0;
    let mut cutoff_ms = candidates.iter().map(|candidate| candidate.end_ms).fold(0.0, f64::max);
    for _ in 0..SEARCH_STEPS {
        let middle_ms = f64::midpoint(too_early_ms, cutoff_ms);
        if bytes_before(middle_ms) >= needed_bytes {
            cutoff_ms = middle_ms;
        } else {
            too_early_ms = middle_ms;
        }
    }
    candidates.iter().map(|candidate| candidate.count_before(cutoff_ms)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    /// A shard with 1,000 messages of 100 bytes, between two ages in milliseconds.
    fn shard(oldest_ms: u64, newest_ms: u64) -> Candidate {
        let size = ShardSize { prefix: "a".to_owned(), shard: 0, length: 1_000, memory_bytes: Some(100_000) };
        let range =
            AcknowledgedRange { first_ms: NOW_MS - oldest_ms, last_ms: NOW_MS - newest_ms, first_bytes: 1 };
        Candidate::new(size, range)
    }

    #[test]
    fn frees_the_oldest_messages_of_all_shards() {
        let shards = [shard(1_000, 1), shard(1_000, 1), shard(9_000, 8_000)];
        assert_eq!(oldest_counts(&shards, 30_000), [0, 0, 300]);
        assert_eq!(oldest_counts(&shards, 120_000), [100, 100, 1_000]);
        assert_eq!(oldest_counts(&shards, u64::MAX), [1_000, 1_000, 1_000]);
    }

    #[test]
    fn frees_a_part_of_a_burst() {
        let mut shards = [shard(5, 5)];
        assert_eq!(oldest_counts(&shards, 25_000), [250]);
        shards[0].remove(250);
        assert_eq!(oldest_counts(&shards, u64::MAX), [750]);
    }
}
