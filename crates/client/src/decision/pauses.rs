//! How long a producer waits between two requests for routing (protocol 11): two hundred of them must not come back
//! within the same tenth of a second after a coordinator was away.

use std::time::Duration;

use super::jitter::Jitter;
use super::producer::ProducerSettings;

/// The pauses of one producer; their random part is decided by its seed.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    jitter: Jitter,
    retry_backoff: Duration,
    max_backoff: Duration,
    request_timeout: Duration,
    failures: u32,
}

impl Backoff {
    pub(crate) fn new(settings: &ProducerSettings) -> Self {
        Backoff {
            jitter: Jitter::new(&settings.seed.to_string()),
            retry_backoff: settings.retry_backoff,
            max_backoff: settings.max_backoff,
            request_timeout: settings.request_timeout,
            failures: 0,
        }
    }

    /// An answer came.
    pub(crate) fn succeeded(&mut self) {
        self.failures = 0;
    }

    /// Any time from none to this.
    pub(crate) fn up_to(&mut self, max: Duration) -> Duration {
        self.jitter.spread(max).saturating_sub(max / 2)
    }

    /// When to try again after a failure. While there is a lease, which ends at `until`, one more try fits into it, with the
    /// whole of its timeout, whatever the coordinator asks for; without one it is asked for at most the longest pause.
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
                // The lease is nearly over: no longer pauses than the shortest.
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
