//! Exponential backoff and jitter, shared by the coordinator and its clients.
//!
//! The caller supplies the random numbers, so that simulations can use a seeded generator.

use std::time::Duration;

/// A sequence of delays that double up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    retries: u32,
}

impl Backoff {
    /// Creates a sequence that starts at `initial`. No delay exceeds `max`.
    #[must_use]
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Backoff { initial, max, retries: 0 }
    }

    /// Returns the next delay of the sequence.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay_after(self.retries);
        self.retries = self.retries.saturating_add(1);
        delay
    }

    /// Returns the delay that follows `retries` earlier ones, for callers that keep their own count.
    #[must_use]
    pub fn delay_after(&self, retries: u32) -> Duration {
        self.initial.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }

    /// Returns the sum of the sequence's first `count` delays.
    #[must_use]
    pub fn total(&self, count: u64) -> Duration {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        // The factor of `delay_after` has stopped growing by then.
        let growing = count.min(u32::BITS);
        let of_growing = (0..growing).map(|retries| self.delay_after(retries));
        let of_rest = self.delay_after(growing).saturating_mul(count - growing);
        of_growing.fold(of_rest, Duration::saturating_add)
    }

    /// Returns the number of delays since the start or the last reset.
    #[must_use]
    pub fn retries(&self) -> u32 {
        self.retries
    }

    /// Restarts the sequence.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

/// Scales `delay` by 0.5 to 1.5, so that clients do not retry together. `random` is in `0.0..1.0`.
#[must_use]
pub fn jitter(delay: Duration, random: f64) -> Duration {
    Duration::try_from_secs_f64(delay.as_secs_f64() * (0.5 + random)).unwrap_or(delay)
}

/// A seeded pseudo-random generator, so that simulations are reproducible.
#[derive(Clone, Debug)]
pub struct Jitter {
    state: u64,
}

impl Jitter {
    /// Creates a generator. `seed` should be unique to the client.
    #[must_use]
    pub fn new(seed: &str) -> Self {
        // FNV-1a.
        let state = seed.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        Jitter { state }
    }

    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        // SplitMix64.
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Scales `backoff` by a random factor between 0.5 and 1.5.
    pub fn spread(&mut self, backoff: Duration) -> Duration {
        let thousandths = u32::try_from(self.next_u64() % 1_000).unwrap_or_default();
        jitter(backoff, f64::from(thousandths) / 1_000.0)
    }

    /// Returns a random duration between zero and `max`.
    pub fn up_to(&mut self, max: Duration) -> Duration {
        self.spread(max).saturating_sub(max / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_up_to_maximum_until_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(3));
        for expected in [500, 1_000, 2_000, 3_000, 3_000] {
            assert_eq!(backoff.next_delay().as_millis(), expected);
        }
        assert_eq!(backoff.delay_after(u32::MAX).as_millis(), 3_000);
        backoff.reset();
        assert_eq!(backoff.next_delay().as_millis(), 500);
    }

    #[test]
    fn jitter_scales_delay_without_overflow() {
        for (random, expected) in [(0.0, 500), (0.5, 1_000), (0.999, 1_499)] {
            assert_eq!(jitter(Duration::from_secs(1), random), Duration::from_millis(expected));
        }
        assert_eq!(jitter(Duration::MAX, 0.9), Duration::MAX);
    }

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
