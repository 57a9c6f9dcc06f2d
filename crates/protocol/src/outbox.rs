//! Numbers the batches of an outbox, so that lost writes show (protocol: "Outbox markers").
//!
//! Each batch stores its number in the shard's *marker*, together with its messages. The outbox's
//! database keeps the last confirmed number as the shard's *mark*. A marker below its mark therefore
//! means that Redis has lost the batches in between.

use std::collections::BTreeMap;

/// How many numbers one take of the outbox's lease reserves for each shard.
pub const NUMBERS_PER_READ: u64 = 1_024;

/// The highest marker, because Lua has no exact integers above it.
pub const MAX_MARKER: u64 = 1 << 53;

/// A number for each shard. A shard without an entry has 0.
pub type Marks = BTreeMap<u32, u64>;

/// The condition of one batch: it is appended only if `mark <= marker < number`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkerUpdate {
    /// The number of the shard's last confirmed batch.
    pub mark: u64,
    /// The marker's new value.
    pub number: u64,
}

/// The numbers of the batches that publish one read of an outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marking {
    outbox_id: u128,
    first_number: u64,
    marks: Marks,
    batch_counts: BTreeMap<u32, u64>,
    /// The markers that have refused a batch.
    refusals: Marks,
}

impl Marking {
    /// Starts with the number and the marks that a take of the lease has returned.
    #[must_use]
    pub fn new(outbox_id: u128, first_number: u64, marks: Marks) -> Self {
        Marking { outbox_id, first_number, marks, batch_counts: BTreeMap::new(), refusals: Marks::new() }
    }

    /// Returns the ID that the keys of the markers contain.
    #[must_use]
    pub fn outbox_id(&self) -> u128 {
        self.outbox_id
    }

    /// Returns the condition of the shard's next batch, or `None` if its numbers are used up.
    ///
    /// No number is used twice, because a batch with an unknown outcome can still arrive.
    pub fn next_batch(&mut self, shard: u32) -> Option<MarkerUpdate> {
        let count = self.batch_counts.entry(shard).or_default();
        let number = (*count < NUMBERS_PER_READ).then_some(self.first_number + *count)?;
        *count += 1;
        Some(MarkerUpdate { mark: self.mark(shard), number })
    }

    /// Records that Redis has confirmed messages of the batch with this number.
    pub fn confirm(&mut self, shard: u32, number: u64) {
        self.marks.insert(shard, number);
    }

    /// Records that the shard's marker has refused a batch.
    pub fn refuse(&mut self, shard: u32, marker: u64) {
        self.refusals.insert(shard, marker);
    }

    /// Returns the marks, including those that confirmed batches have raised.
    #[must_use]
    pub fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Returns whether a refusal has shown that Redis has lost confirmed batches.
    #[must_use]
    pub fn has_found_loss(&self) -> bool {
        self.refusals.iter().any(|(&shard, &marker)| marker < self.mark(shard))
    }

    /// Returns the highest marker that has refused a batch. Later numbers must be above it.
    #[must_use]
    pub fn highest_refusal(&self) -> Option<u64> {
        self.refusals.values().copied().max()
    }

    fn mark(&self, shard: u32) -> u64 {
        self.marks.get(&shard).copied().unwrap_or(0)
    }
}

/// Parses the value of a marker.
#[must_use]
pub fn parse_marker(text: &str) -> Option<u64> {
    text.parse().ok().filter(|&marker| marker < MAX_MARKER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_never_gets_a_number_of_the_next_read() {
        let mut marking = Marking::new(1, 5_000, Marks::new());
        let last = std::iter::from_fn(|| marking.next_batch(0)).last().unwrap();

        assert_eq!(last.number, 5_000 + NUMBERS_PER_READ - 1);
        assert_eq!(marking.next_batch(1), Some(MarkerUpdate { mark: 0, number: 5_000 }));
    }
}
