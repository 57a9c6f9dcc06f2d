//! Detects process and thread pauses by watching for late timers.
//!
//! The timers run regardless of load, so an idle thread is not mistaken for a paused one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// One thread's timer. Times are milliseconds since the watchdog's origin; 0 means never.
#[derive(Debug, Default)]
struct ThreadTimer {
    last: AtomicU64,
    pause_ended: AtomicU64,
}

impl ThreadTimer {
    fn tick(&self, now: u64, max_gap: u64) {
        let last = self.last.swap(now, Ordering::SeqCst);
        if last != 0 && now.saturating_sub(last) > max_gap {
            self.pause_ended.fetch_max(now, Ordering::SeqCst);
        }
    }

    /// Returns when the last pause ended, or 0.
    ///
    /// An overdue tick counts as a pause ending now, because the caller may resume before the timer
    /// does.
    fn last_pause(&self, now: u64, max_gap: u64) -> u64 {
        let last = self.last.load(Ordering::SeqCst);
        if last != 0 && now.saturating_sub(last) > max_gap {
            self.pause_ended.fetch_max(now, Ordering::SeqCst);
        }
        self.pause_ended.load(Ordering::SeqCst)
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
    /// Threads tick every eighth of a lease. A tick more than a quarter of a lease late is a pause.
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

    pub(crate) fn period(&self) -> Duration {
        self.period
    }

    fn ms(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.origin).as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn tick(&self, worker: usize, now: Instant) {
        if let Some(timer) = self.arbiters.get(worker) {
            timer.tick(self.ms(now), self.max_gap_ms);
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
    pub(crate) fn last_pause(&self, worker: usize, now: Instant) -> Option<Instant> {
        let now = self.ms(now);
        let pause = |timer: &ThreadTimer| timer.last_pause(now, self.max_gap_ms);
        let request_threads = self.request_threads.lock();
        let request_pause = request_threads.iter().filter_map(Weak::upgrade).map(|timer| pause(&timer)).max();
        let ended = self.arbiters.get(worker).map_or(0, pause).max(request_pause.unwrap_or(0));
        (ended > 0).then(|| self.origin + Duration::from_millis(ended))
    }
}

/// Ticks forever. Must run on the monitored arbiter.
pub(crate) async fn monitor_arbiter(watchdog: Arc<Watchdog>, worker: usize) {
    loop {
        watchdog.tick(worker, Instant::now());
        actix_rt::time::sleep(watchdog.period()).await;
    }
}

/// Ticks forever. Must run on the monitored request thread.
pub(crate) async fn monitor_request_thread(watchdog: Arc<Watchdog>) {
    let timer = watchdog.register_request_thread();
    loop {
        timer.tick(watchdog.ms(Instant::now()), watchdog.max_gap_ms);
        actix_rt::time::sleep(watchdog.period()).await;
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
            assert_eq!(watchdog.last_pause(0, now), None);
        }
        let just_tolerated = start + Duration::from_secs(99 + 3);
        watchdog.tick(0, just_tolerated);
        assert_eq!(watchdog.last_pause(0, just_tolerated), None);
    }

    #[test]
    fn late_tick_ends_a_pause() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 2, start);
        let late = start + Duration::from_millis(3_002);
        watchdog.tick(0, late);
        let ended = watchdog.last_pause(0, late + Duration::from_secs(1)).unwrap();
        assert!(late.saturating_duration_since(ended) < Duration::from_millis(2));
        assert_eq!(
            watchdog.last_pause(1, start + Duration::from_secs(1)),
            None,
            "other arbiters are unaffected"
        );
    }

    #[test]
    fn request_thread_pause_affects_arbiters_until_dropped() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 1, start);
        let timer = watchdog.register_request_thread();
        timer.tick(watchdog.ms(start), watchdog.max_gap_ms);
        let later = start + Duration::from_secs(20);
        watchdog.arbiters[0].last.store(watchdog.ms(later), Ordering::SeqCst);
        assert!(watchdog.last_pause(0, later).is_some());
        drop(timer);
        assert_eq!(watchdog.last_pause(0, later), None);
    }

    #[test]
    fn detects_pause_before_timer_runs() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 1, start);
        let now = start + Duration::from_secs(20);
        assert!(watchdog.last_pause(0, now).is_some(), "the timer has not run yet");
    }
}
