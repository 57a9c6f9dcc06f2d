//! Averages a group's throughput over its last samples. Performs no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use rsc_protocol::lag::Rate;

/// Thirty seconds by default, so that a scrape cannot miss a burst.
const WINDOW: usize = 6;

/// Numbers of messages between two samples. `None` is unknown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Interval {
    pub(crate) length: Duration,
    pub(crate) published: Option<u64>,
    pub(crate) acknowledged: Option<u64>,
    pub(crate) dead_lettered: Option<u64>,
}

/// Numbers of acknowledged messages, by their result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finished {
    pub(crate) handled: u64,
    pub(crate) dead_lettered: u64,
}

/// The latest intervals, newest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rates(VecDeque<Interval>);

impl Rates {
    pub(crate) fn followed_by(&self, interval: Interval) -> Self {
        Rates([interval].into_iter().chain(self.0.iter().copied()).take(WINDOW).collect())
    }

    pub(crate) fn publish(&self) -> Option<Rate> {
        self.average(|interval| interval.published)
    }

    pub(crate) fn ack(&self) -> Option<Rate> {
        self.average(|interval| interval.acknowledged)
    }

    pub(crate) fn dead_letter(&self) -> Option<Rate> {
        self.average(|interval| interval.dead_lettered)
    }

    /// Returns how many messages were handled and how many dead-lettered, in the intervals since the last one
    /// whose acknowledgements are unknown. Returns `None` if that is the latest.
    pub(crate) fn finished(&self) -> Option<Finished> {
        let known = self.0.iter().map_while(|interval| {
            let dead_lettered = interval.dead_lettered.unwrap_or(0);
            Some(Finished { handled: interval.acknowledged?.saturating_sub(dead_lettered), dead_lettered })
        });
        known.reduce(|sum, next| Finished {
            handled: sum.handled.saturating_add(next.handled),
            dead_lettered: sum.dead_lettered.saturating_add(next.dead_lettered),
        })
    }

    /// Returns whether every rate is zero or unknown.
    pub(crate) fn are_zero(&self) -> bool {
        [self.publish(), self.ack(), self.dead_letter()].into_iter().flatten().all(|Rate(rate)| rate <= 0.0)
    }

    /// Averages the intervals since the last one whose `count` is unknown.
    fn average(&self, count: impl Fn(&Interval) -> Option<u64>) -> Option<Rate> {
        let mut messages = 0.0;
        let mut period = Duration::ZERO;
        for (counted, length) in self.0.iter().map_while(|interval| Some((count(interval)?, interval.length)))
        {
            messages += counted as f64;
            period += length;
        }
        (!period.is_zero()).then(|| Rate(messages / period.as_secs_f64()))
    }
}
