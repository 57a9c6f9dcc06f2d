//! Tells a standing queue from a burst, as CoDel does (RFC 8289).
//!
//! A burst or a pause of the process delays some work, and the queue then empties. A queue *stands*
//! if all of its work has waited longer than a target for a whole interval.

use std::time::Duration;

use tokio::time::Instant;

use super::tuning::{STANDING_TIME, TARGET_WAIT};

/// The queue of one thread.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Queue {
    #[default]
    Short,
    /// Every wait from `since` to `measured_at` has exceeded the target. The last was `wait`.
    Long { since: Instant, measured_at: Instant, wait: Duration },
}

impl Queue {
    /// Records that work has waited for `wait`, until `now`.
    pub(super) fn record(&mut self, wait: Duration, now: Instant) {
        if wait <= TARGET_WAIT {
            *self = Queue::Short;
            return;
        }
        let since = match *self {
            // This work was queued soon after the last had run, so the thread was hardly idle between them.
            Queue::Long { since, measured_at, .. } if now <= measured_at + wait + TARGET_WAIT => since,
            Queue::Long { .. } | Queue::Short => now,
        };
        *self = Queue::Long { since, measured_at: now, wait };
    }

    /// Returns whether the queue was standing when it was last measured.
    pub(super) fn is_standing(self) -> bool {
        matches!(self, Queue::Long { since, measured_at, .. } if measured_at >= since + STANDING_TIME)
    }

    /// Returns the wait if it exceeds the target, and was measured within the last interval.
    pub(super) fn excessive_wait(self, now: Instant) -> Option<Duration> {
        match self {
            Queue::Long { measured_at, wait, .. } if now < measured_at + STANDING_TIME => Some(wait),
            Queue::Long { .. } | Queue::Short => None,
        }
    }
}
