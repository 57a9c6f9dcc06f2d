//! Judges a key by its latest calls: whether it is harmed, and whether its backlog shrinks.

use std::time::Duration;

/// A key is harmed once its handler has not accepted a message for this long.
pub(crate) const HARMED_AFTER: Duration = Duration::from_secs(30);
/// A key's pace is unknown until it has been measured for this long, because a batch finishes at once.
const MIN_PACE_PERIOD: Duration = Duration::from_secs(5);
/// A key's pace is an average over about this long.
const PACE_PERIOD: Duration = Duration::from_mins(1);

/// The reason why a key has been unable to go on for [`HARMED_AFTER`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    Failing,
    Declined,
}

/// A key's condition, judged by the calls for its first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Unharmed,
    /// Its first failure was less than [`HARMED_AFTER`] ago.
    BeginsToFail,
    /// It failed earlier than that, but the cause may be gone: its retry waits for a handler, or is running.
    RetryOutstanding,
    /// It was declined, and its next attempt waits for a handler.
    Unknown,
    Harmed(Harm),
}

/// The ends of the calls that have not handled a key's first message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setbacks {
    pub(super) first_at: Duration,
    pub(super) last_at: Duration,
}

/// The messages that a key has finished since a point in time.
#[derive(Clone, Copy, Debug)]
struct Pace {
    since: Duration,
    finished: f64,
}

/// The latest calls of a key that has had a setback or a backlog since its queue was last empty.
#[derive(Debug, Default)]
pub(super) struct KeyHistory {
    pub(super) setbacks: Option<Setbacks>,
    pace: Option<Pace>,
}

impl KeyHistory {
    pub(super) fn add_setback(&mut self, now: Duration) {
        let first_at = self.setbacks.map_or(now, |setbacks| setbacks.first_at);
        self.setbacks = Some(Setbacks { first_at, last_at: now });
    }

    pub(super) fn add_finished(&mut self, now: Duration) {
        let Some(pace) = &mut self.pace else {
            self.pace = Some(Pace { since: now, finished: 0.0 });
            return;
        };
        pace.finished += 1.0;
        let period = now.saturating_sub(pace.since);
        if period > 2 * PACE_PERIOD {
            // The pace stays the same, but later messages weigh more.
            pace.finished *= PACE_PERIOD.div_duration_f64(period);
            pace.since = now - PACE_PERIOD;
        }
    }

    /// Returns whether a backlog of `messages`, the first of which has this `age`, will be finished in less
    /// time than it took to build up. Returns `None` while the key's pace is unknown.
    ///
    /// Comparing two lengths of the backlog would not do: it shrinks between bursts even if it grows overall.
    pub(super) fn is_catching_up(&self, messages: usize, age: Duration, now: Duration) -> Option<bool> {
        let pace = self.pace.filter(|pace| now >= pace.since + MIN_PACE_PERIOD)?;
        Some(pace.finished * age.div_duration_f64(now - pace.since) > messages as f64)
    }
}
