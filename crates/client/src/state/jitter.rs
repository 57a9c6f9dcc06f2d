//! Deterministic jitter, which keeps clients from retrying in lockstep.

use std::time::Duration;

use rsc_protocol::backoff::jitter;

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

    /// Returns the next random number.
    pub(crate) fn next_u64(&mut self) -> u64 {
        // SplitMix64.
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Scales `backoff` by a random factor between 0.5 and 1.5.
    pub(crate) fn spread(&mut self, backoff: Duration) -> Duration {
        let thousandths = u32::try_from(self.next_u64() % 1_000).unwrap_or_default();
        jitter(backoff, f64::from(thousandths) / 1_000.0)
    }

    /// Returns a random duration between zero and `max`.
    pub(crate) fn up_to(&mut self, max: Duration) -> Duration {
        self.spread(max).saturating_sub(max / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depends_only_on_seed() {
        let backoff = |seed: &str| {
            let mut jitter = Jitter::new(seed);
            [0; 4].map(|_| jitter.spread(Duration::from_millis(500)))
        };
        assert_eq!(backoff("a"), backoff("a"));
        assert_ne!(backoff("a"), backoff("b"));
    }
}
