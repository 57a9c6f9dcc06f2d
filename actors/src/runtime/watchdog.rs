//! Detects process and thread pauses by watching for late timers.
//!
//! The timers run regardless of load, so an idle thread is not mistaken for a paused one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::time::millis;

/// One thread's timer. Times are milliseconds since the watchdog's origin; 0 means never.
#[derive(Debug, Default)]
struct ThreadTimer {
    last: AtomicU64,
    /// The length and end of each gap between ticks that is longer than all later ones.
    gaps: Mutex<Vec<(u64, u64)>>,
}

impl ThreadTimer {
    fn tick(&self, now: u64, max_gap: u64) {
        self.record_gap(self.last.load(Ordering::SeqCst), now, max_gap);
        self.last.store(now, Ordering::SeqCst);
    }

    fn record_gap(&self, last: u64, now: u64, max_gap: u64) {
        let gap = now.saturating_sub(last);
        if last != 0 && gap > max_gap {
            let mut gaps = self.gaps.lock();
            gaps.retain(|(earlier, _)| *earlier > gap);
            gaps.push((gap, now));
        }
    }

    /// Returns when the last gap longer than `max_gap` ended, or 0.
    ///
    /// An overdue tick counts as a gap ending now, because the caller may resume before the timer
    /// does.
    fn last_pause(&self, now: u64, max_gap: u64) -> u64 {
        self.record_gap(self.last.load(Ordering::SeqCst), now, max_gap);
        self.gaps.lock().iter().rfind(|(gap, _)| *gap > max_gap).map_or(0, |(_, ended)| *ended)
    }
}

/// Monitors the arbiter threads and the threads that receive heartbeats.
#[derive(Debug)]
pub(crate) struct Watchdog {
    origin: Instant,
    period: Duration,
    max_gap_ms: u64,
    arbiters: Vec<ThreadTimer>,
    /// A pause of any of these threads delays heartbeats for every group.
    request_threads: Mutex<Vec<Weak<ThreadTimer>>>,
}

impl Watchdog {
    /// Creates a watchdog for `workers` arbiters.
    ///
    /// Threads tick every eighth of `lease`, the shortest lease of any group.
    pub(crate) fn new(lease: Duration, workers: usize, now: Instant) -> Self {
        // Keep timestamps above 0, which means never.
        let origin = now.checked_sub(Duration::from_millis(1)).unwrap_or(now);
        let period = (lease / 8).max(Duration::from_millis(1));
        let max_gap = period + lease / 4;
        let watchdog = Watchdog {
            origin,
            period,
            max_gap_ms: u64::try_from(max_gap.as_millis()).unwrap_or(u64::MAX),
            arbiters: (0..workers).map(|_| ThreadTimer::default()).collect(),
            request_threads: Mutex::default(),
        };
        for worker in 0..workers {
            watchdog.tick(worker, now);
        }
        watchdog
    }

    fn millis_since_origin(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.origin).as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn tick(&self, worker: usize, now: Instant) {
        if let Some(timer) = self.arbiters.get(worker) {
            timer.tick(self.millis_since_origin(now), self.max_gap_ms);
        }
    }

    /// Monitors a request thread until the returned timer is dropped.
    fn register_request_thread(&self) -> Arc<ThreadTimer> {
        let timer = Arc::<ThreadTimer>::default();
        let mut request_threads = self.request_threads.lock();
        request_threads.retain(|known| known.strong_count() > 0);
        request_threads.push(Arc::downgrade(&timer));
        timer
    }

    /// Returns when the last pause of arbiter `worker` or any request thread ended.
    ///
    /// A tick more than a quarter of `lease` late is a pause.
    pub(crate) fn last_pause(&self, worker: usize, lease: Duration, now: Instant) -> Option<Instant> {
        let now = self.millis_since_origin(now);
        let max_gap = millis(self.period + lease / 4).unsigned_abs();
        let mut ended = self.arbiters.get(worker).map_or(0, |timer| timer.last_pause(now, max_gap));
        for timer in self.request_threads.lock().iter().filter_map(Weak::upgrade) {
            ended = ended.max(timer.last_pause(now, max_gap));
        }
        (ended > 0).then(|| self.origin + Duration::from_millis(ended))
    }
}

/// Ticks forever. Must run on the monitored arbiter.
pub(crate) async fn monitor_arbiter(watchdog: Arc<Watchdog>, worker: usize) {
    loop {
        watchdog.tick(worker, Instant::now());
        actix_rt::time::sleep(watchdog.period).await;
    }
}

/// Ticks forever. Must run on the monitored request thread.
pub(crate) async fn monitor_request_thread(watchdog: Arc<Watchdog>) {
    let timer = watchdog.register_request_thread();
    loop {
        timer.tick(watchdog.millis_since_origin(Instant::now()), watchdog.max_gap_ms);
        actix_rt::time::sleep(watchdog.period).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(8);

    #[test]
    fn timely_ticks_are_not_a_pause() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 1, start);
        for second in 1..100 {
            let now = start + Duration::from_secs(second);
            watchdog.tick(0, now);
            assert_eq!(watchdog.last_pause(0, LEASE, now), None);
        }
        let just_tolerated = start + Duration::from_secs(99 + 3);
        watchdog.tick(0, just_tolerated);
        assert_eq!(watchdog.last_pause(0, LEASE, just_tolerated), None);
    }

    #[test]
    fn late_tick_ends_a_pause() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 2, start);
        let late = start + Duration::from_millis(3_002);
        watchdog.tick(0, late);
        let ended = watchdog.last_pause(0, LEASE, late + Duration::from_secs(1)).unwrap();
        assert!(late.saturating_duration_since(ended) < Duration::from_millis(2));
        assert_eq!(
            watchdog.last_pause(1, LEASE, start + Duration::from_secs(1)),
            None,
            "other arbiters are unaffected"
        );
    }

    #[test]
    fn request_thread_pause_affects_arbiters_until_dropped() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 1, start);
        let timer = watchdog.register_request_thread();
        timer.tick(watchdog.millis_since_origin(start), watchdog.max_gap_ms);
        let later = start + Duration::from_secs(20);
        watchdog.arbiters[0].last.store(watchdog.millis_since_origin(later), Ordering::SeqCst);
        assert!(watchdog.last_pause(0, LEASE, later).is_some());
        drop(timer);
        assert_eq!(watchdog.last_pause(0, LEASE, later), None);
    }

    #[test]
    fn pause_is_relative_to_the_lease_of_the_group() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let watchdog = Watchdog::new(LEASE, 1, start);
        for second in [20, 21, 25, 26] {
            watchdog.tick(0, at(second));
        }
        let ended = |lease| watchdog.last_pause(0, lease, at(26)).map(|end| (end - start).as_secs());
        assert_eq!([LEASE, LEASE * 5, LEASE * 10].map(ended), [Some(25), Some(20), None]);
    }

    #[test]
    fn detects_pause_before_timer_runs() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 1, start);
        let now = start + Duration::from_secs(20);
        assert!(watchdog.last_pause(0, LEASE, now).is_some(), "the timer has not run yet");
    }
}
