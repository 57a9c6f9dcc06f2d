//! Backoff between routing requests.

use std::time::Duration;

use crate::state::jitter::Jitter;

/// Exponential backoff with jitter.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    jitter: Jitter,
    retry_backoff: Duration,
    max_backoff: Duration,
    request_timeout: Duration,
    failures: u32,
}

impl Backoff {
    pub(crate) fn new(
        seed: u64,
        retry_backoff: Duration,
        max_backoff: Duration,
        request_timeout: Duration,
    ) -> Self {
        Backoff {
            jitter: Jitter::new(&seed.to_string()),
            retry_backoff,
            max_backoff,
            request_timeout,
            failures: 0,
        }
    }

    pub(crate) fn succeeded(&mut self) {
        self.failures = 0;
    }

    /// Returns a random duration between zero and `max`.
    pub(crate) fn up_to(&mut self, max: Duration) -> Duration {
        self.jitter.spread(max).saturating_sub(max / 2)
    }

    /// Returns the time of the next attempt.
    ///
    /// If cached routing is valid until `until`, the attempt and its timeout fit before then,
    /// regardless of `retry_after`. Otherwise the delay is capped at `max_backoff` plus jitter.
    pub(crate) fn after_failure(
        &mut self,
        now: Duration,
        retry_after: Option<Duration>,
        until: Option<Duration>,
    ) -> Duration {
        let doubled = self.retry_backoff.saturating_mul(2_u32.saturating_pow(self.failures.min(16)));
        let backoff = doubled.min(self.max_backoff);
        self.failures = self.failures.saturating_add(1);
        let own = now.saturating_add(backoff / 2).saturating_add(self.up_to(backoff));
        let wanted = retry_after.map_or(own, |after| {
            own.max(now.saturating_add(after).saturating_add(self.up_to(self.retry_backoff)))
        });
        let spread = self.up_to(self.request_timeout);
        match until.filter(|until| now < *until) {
            Some(until) => {
                let last_chance = until.saturating_sub(self.request_timeout).saturating_sub(spread);
                // Keep a minimum delay even if the routing is about to expire.
                let min =
                    now.saturating_add(self.retry_backoff / 2).saturating_add(self.up_to(self.retry_backoff));
                wanted.min(last_chance.max(min))
            }
            None => {
                let max_wait = now.saturating_add(self.max_backoff).saturating_add(self.up_to(backoff));
                wanted.min(max_wait)
            }
        }
    }
}
