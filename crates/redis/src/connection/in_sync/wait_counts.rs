//! Judges the replicas of a master that reports no offsets, by the results of `WAIT` alone.
//!
//! Redis Cloud and Redis Software list a placeholder at the offset 0, and Dragonfly lists no offset. `WAIT`
//! does not name the replicas that it has counted, so they are taken to be the first in the list.

use tokio::time::Instant;

use super::replica::Condition;
use crate::connection::master_info::MAX_LAG;

/// The result of one `WAIT`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitCount {
    /// The number of replicas that it has waited for.
    pub(crate) asked: usize,
    pub(crate) confirmed: usize,
}

#[derive(Debug, Default)]
pub(super) struct WaitCounts {
    /// How many replicas `WAIT` is known to count.
    confirming: usize,
    /// Since when every `WAIT` has fallen short of the set.
    short_since: Option<Instant>,
}

impl WaitCounts {
    /// Applies a `WAIT` that was sent at `sent_at`, while the set had `required` members.
    pub(super) fn observe(&mut self, wait: WaitCount, required: usize, sent_at: Instant) {
        // A `WAIT` that has got its number says nothing about further replicas.
        let has_run_out = wait.confirmed < wait.asked;
        self.confirming = if has_run_out { wait.confirmed } else { self.confirming.max(wait.confirmed) };
        self.short_since = (wait.confirmed < required).then(|| self.short_since.unwrap_or(sent_at));
    }

    /// Returns whether only another `WAIT` can show if the set keeps up.
    pub(super) fn is_short(&self) -> bool {
        self.short_since.is_some()
    }

    /// Returns the condition of the online replica at `index`, in a reply that was asked for at `sent_at`.
    pub(super) fn condition(&self, index: usize, sent_at: Instant) -> Condition {
        match self.short_since {
            _ if index < self.confirming => Condition::Current,
            Some(since) if since + MAX_LAG <= sent_at => Condition::Slow { behind: MAX_LAG },
            _ => Condition::Untested,
        }
    }
}
