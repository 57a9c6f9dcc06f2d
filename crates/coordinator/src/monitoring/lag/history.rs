//! Keeps a group's lag and rates of the last 15 minutes. Performs no I/O.
//!
//! Only the group's totals are kept, at one point per step, so the memory depends on neither the
//! number of shards nor the sample interval. Figures that do not change take three points in all.

use std::collections::VecDeque;
use std::time::Duration;

use rsc_actors::runtime::time::millis;
use rsc_protocol::lag::{LagHistory, LagPoint, Rate};
use tokio::time::Instant;

use crate::monitoring::sample::Sample;

const WINDOW: Duration = Duration::from_mins(15);
const STEP_SECONDS: u32 = 10;

/// The part of a sample that is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Figures {
    lag: u64,
    lag_is_at_least: bool,
    pending: u64,
    publish_rate: Option<f32>,
    ack_rate: Option<f32>,
}

impl Figures {
    pub(super) fn of(sample: &Sample) -> Self {
        Figures {
            lag: sample.total.lag,
            lag_is_at_least: sample.total.lag_is_at_least,
            pending: sample.total.pending,
            publish_rate: sample.rates.publish().map(|Rate(rate)| rate as f32),
            ack_rate: sample.rates.ack().map(|Rate(rate)| rate as f32),
        }
    }
}

#[derive(Clone, Copy)]
struct Point {
    /// Seconds since the origin of the history.
    second: u32,
    /// Whether nothing is known about the time since the previous point.
    follows_gap: bool,
    figures: Figures,
}

impl Point {
    fn continues(&self, previous: &Point) -> bool {
        !self.follows_gap && self.figures == previous.figures
    }

    fn aged(&self, age: Duration) -> LagPoint {
        // Drops the digits that only the conversion would add.
        let widen = |rate: f32| Rate((f64::from(rate) * 1_000.0).round() / 1_000.0);
        LagPoint {
            age_ms: millis(age).unsigned_abs(),
            follows_gap: self.follows_gap,
            lag: self.figures.lag,
            lag_is_at_least: self.figures.lag_is_at_least,
            pending: self.figures.pending,
            publish_rate: self.figures.publish_rate.map(widen),
            ack_rate: self.figures.ack_rate.map(widen),
        }
    }
}

pub(super) struct History {
    origin: Instant,
    /// Oldest first. The first one can be from before the window.
    points: VecDeque<Point>,
}

impl History {
    pub(super) fn starting_at(origin: Instant) -> Self {
        History { origin, points: VecDeque::new() }
    }

    /// Adds the figures that held at `at`. More than `max_gap` without any counts as a gap.
    pub(super) fn record(&mut self, at: Instant, figures: Figures, max_gap: Duration) {
        let second = u32::try_from(at.saturating_duration_since(self.origin).as_secs()).unwrap_or(u32::MAX);
        // Points are rounded down to a second, which must not open a gap.
        let max_age = max_gap + Duration::from_secs(1);
        let follows_gap = self.points.back().is_some_and(|last| self.age_of(last, at) > max_age);
        let mut point = Point { second, follows_gap, figures };
        match self.points.back() {
            Some(last) if last.second / STEP_SECONDS == second / STEP_SECONDS => {
                point.follows_gap |= last.follows_gap;
                self.points.pop_back();
            }
            _ => self.drop_redundant_point(),
        }
        self.points.reserve_exact(1);
        self.points.push_back(point);

        while self.points.get(1).is_some_and(|next| self.age_of(next, at) > WINDOW) {
            self.points.pop_front();
        }
        // Returns the memory of a group that has become idle.
        self.points.shrink_to(self.points.len() + 1);
    }

    /// Drops the last point but one if its neighbours have the same figures.
    ///
    /// The last point must be final, or a later sample of its step could end the run too early.
    fn drop_redundant_point(&mut self) {
        let mut newest = self.points.iter().rev();
        if let (Some(last), Some(middle), Some(first)) = (newest.next(), newest.next(), newest.next())
            && last.continues(middle)
            && middle.continues(first)
        {
            self.points.remove(self.points.len() - 2);
        }
    }

    /// Returns the points in the window that ends at `now`.
    pub(super) fn view(&self, now: Instant) -> LagHistory {
        let mut points = Vec::with_capacity(self.points.len());
        for (position, point) in self.points.iter().enumerate() {
            let age = self.age_of(point, now);
            let reaches_into_window = |next: &Point| next.continues(point) && self.age_of(next, now) < WINDOW;
            if age <= WINDOW || self.points.get(position + 1).is_some_and(reaches_into_window) {
                points.push(point.aged(age.min(WINDOW)));
            }
        }
        LagHistory { window_ms: millis(WINDOW).unsigned_abs(), points }
    }

    fn age_of(&self, point: &Point, now: Instant) -> Duration {
        now.saturating_duration_since(self.origin + Duration::from_secs(point.second.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_GAP: Duration = Duration::from_secs(30);

    /// Records a lag at each of these seconds.
    fn history(samples: impl IntoIterator<Item = (u64, u64)>) -> History {
        let mut history = History::starting_at(Instant::now());
        for (second, lag) in samples {
            let at = history.origin + Duration::from_secs(second);
            history.record(at, Figures { lag, ..Figures::default() }, MAX_GAP);
        }
        history
    }

    /// Returns the age in seconds, the lag and `follows_gap` of each point.
    fn view_at(history: &History, second: u64) -> Vec<(u64, u64, bool)> {
        let view = history.view(history.origin + Duration::from_secs(second));
        view.points.iter().map(|point| (point.age_ms / 1_000, point.lag, point.follows_gap)).collect()
    }

    #[test]
    fn a_busy_group_keeps_the_window_in_bounded_memory() {
        let history = history((0..=3_600).map(|second| (second, second)));
        let points = view_at(&history, 3_600);
        assert_eq!((points[0], points[90], points.len()), ((891, 2_709, false), (0, 3_600, false), 91));
        assert!(history.points.capacity() * size_of::<Point>() <= 5 * 1_024);
    }

    #[test]
    fn a_group_that_becomes_idle_takes_three_points() {
        let busy = (0..900).map(|second| (second, second));
        let idle = (900..=3_600).step_by(25).map(|second| (second, 0));
        let history = history(busy.chain(idle));
        assert_eq!(view_at(&history, 3_610), [(900, 0, false), (35, 0, false), (10, 0, false)]);
        assert!(history.points.capacity() <= 4);
    }

    #[test]
    fn a_change_after_a_long_rest_starts_where_the_rest_ended() {
        let rest = (0..=600).step_by(5).map(|second| (second, 0));
        let history = history(rest.chain([(605, 7)]));
        assert_eq!(view_at(&history, 605), [(600, 0, false), (10, 0, false), (0, 7, false)]);
    }

    #[test]
    fn time_without_samples_is_a_gap_and_old_points_expire() {
        let history = history([(0, 1), (10, 1), (100, 1), (105, 1), (110, 1)]);
        assert_eq!(view_at(&history, 110), [(110, 1, false), (100, 1, false), (5, 1, true), (0, 1, false)]);
        assert_eq!(view_at(&history, 950), [(845, 1, true), (840, 1, false)]);
        assert_eq!(view_at(&history, 2_000), []);
    }
}
