//! Deterministic jitter, which keeps clients from retrying in lockstep.

use std::time::Duration;

const MAX_DOUBLINGS: u32 = 16;

/// A seeded pseudo-random generator, so that simulations are reproducible.
#[derive(Clone, Debug)]
pub(crate) struct Jitter {
    state: u64,
}

impl Jitter {
    /// `seed` should be unique to the client.
    pub(crate) fn new(seed: &str) -> Self {
        // FNV-1a.
        let state = seed.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        Jitter { state }
    }

    /// Returns a jittered exponential backoff: `first` after one failure, doubling up to `max`.
    pub(crate) fn backoff(&mut self, first: Duration, failures: u32, max: Duration) -> Duration {
        let doubled = first.saturating_mul(1 << failures.saturating_sub(1).min(MAX_DOUBLINGS));
        self.spread(doubled.min(max.max(first)))
    }

    /// Scales `backoff` by a random factor between 0.5 and 1.5.
    pub(crate) fn spread(&mut self, backoff: Duration) -> Duration {
        // SplitMix64.
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
        let thousandths = u32::try_from(mixed % 1_000).unwrap_or_default();
        backoff / 2 + backoff * thousandths / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_capped_and_depends_on_seed() {
        let (first, max) = (Duration::from_millis(500), Duration::from_secs(3));
        let mut jitter = Jitter::new("a");
        for (failures, about) in [(1, 500), (2, 1_000), (3, 2_000), (4, 3_000), (200, 3_000)] {
            let backoff = jitter.backoff(first, failures, max).as_millis();
            assert!((about / 2..about * 3 / 2).contains(&backoff), "{failures}: {backoff}");
        }
        let backoff = |seed: &str| {
            let mut jitter = Jitter::new(seed);
            [0; 4].map(|_| jitter.spread(first))
        };
        assert_eq!(backoff("a"), backoff("a"));
        assert_ne!(backoff("a"), backoff("b"));
    }
}
