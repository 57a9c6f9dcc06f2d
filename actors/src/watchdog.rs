//! Tells a stall of the process (or of one of its threads) by a timer that comes late (protocol 4.1 rule 1).
//!
//! A group without requests is no stall: the timers run whether there is work or not.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

/// One thread's heartbeat, in milliseconds since the watchdog's origin; 0 is "never".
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

    /// When the last stall ended, 0 for never. Looks at the beat's age as well: after a stall whoever runs first must know, timer or not.
    /// An overdue beat is a stall that ends now.
    fn last_pause(&self, now: u64, max_gap: u64) -> u64 {
        let last = self.last.load(Ordering::SeqCst);
        if last != 0 && now.saturating_sub(last) > max_gap {
            self.pause_ended.fetch_max(now, Ordering::SeqCst);
        }
        self.pause_ended.load(Ordering::SeqCst)
    }
}

/// The watchdog of one process: a beat for each worker thread, and for each thread that brings heartbeats.
#[derive(Debug)]
pub(crate) struct Watchdog {
    origin: Instant,
    period: Duration,
    max_gap_ms: u64,
    arbiters: Vec<ThreadTimer>,
    /// While one of these stands still members go unheard, whichever group they are in.
    request_threads: Mutex<Vec<Weak<ThreadTimer>>>,
}

impl Watchdog {
    /// A watchdog for `workers` threads that expects each to beat every eighth of a lease, and takes a beat
    /// that is late by more than a quarter of a lease for a stall.
    pub(crate) fn new(lease: Duration, workers: usize, now: Instant) -> Self {
        // Never 0: that means "never".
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

    /// How often a thread beats.
    pub(crate) fn period(&self) -> Duration {
        self.period
    }

    fn ms(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.origin).as_millis()).unwrap_or(u64::MAX)
    }

    /// The thread runs.
    pub(crate) fn tick(&self, worker: usize, now: Instant) {
        if let Some(timer) = self.arbiters.get(worker) {
            timer.tick(self.ms(now), self.max_gap_ms);
        }
    }

    /// A thread more that brings heartbeats; watched until the beat is dropped.
    fn register_request_thread(&self) -> Arc<ThreadTimer> {
        let timer = Arc::<ThreadTimer>::default();
        let mut request_threads = self.request_threads.lock().unwrap_or_else(PoisonError::into_inner);
        request_threads.retain(|known| known.strong_count() > 0);
        request_threads.push(Arc::downgrade(&timer));
        timer
    }

    /// When the last stall ended of this thread, or of one that brings heartbeats.
    pub(crate) fn last_pause(&self, worker: usize, now: Instant) -> Option<Instant> {
        let now = self.ms(now);
        let pause = |timer: &ThreadTimer| timer.last_pause(now, self.max_gap_ms);
        let request_threads = self.request_threads.lock().unwrap_or_else(PoisonError::into_inner);
        let request_pause = request_threads.iter().filter_map(Weak::upgrade).map(|timer| pause(&timer)).max();
        let ended = self.arbiters.get(worker).map_or(0, pause).max(request_pause.unwrap_or(0));
        (ended > 0).then(|| self.origin + Duration::from_millis(ended))
    }
}

/// Beats for one thread as long as it lives; to be run on that thread.
pub(crate) async fn monitor_arbiter(watchdog: Arc<Watchdog>, worker: usize) {
    loop {
        watchdog.tick(worker, Instant::now());
        actix_rt::time::sleep(watchdog.period()).await;
    }
}

/// The same for a thread that brings heartbeats.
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
    fn beats_in_time_are_no_stall() {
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
    fn a_beat_late_by_more_than_a_quarter_of_a_lease_is_a_stall_that_ended_then() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 2, start);
        let late = start + Duration::from_millis(3_002);
        watchdog.tick(0, late);
        let ended = watchdog.last_pause(0, late + Duration::from_secs(1)).unwrap();
        assert!(late.saturating_duration_since(ended) < Duration::from_millis(2));
        assert_eq!(
            watchdog.last_pause(1, start + Duration::from_secs(1)),
            None,
            "another thread's beats are its own"
        );
    }

    #[test]
    fn a_thread_that_brings_heartbeats_is_watched_for_all_until_it_ends() {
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
    fn whoever_looks_first_after_a_stall_sees_it() {
        let start = Instant::now();
        let watchdog = Watchdog::new(LEASE, 1, start);
        let now = start + Duration::from_secs(20);
        assert!(watchdog.last_pause(0, now).is_some(), "the timer has not run yet");
    }
}
