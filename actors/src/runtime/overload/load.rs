//! Tells whether the process has enough requests that fewer would help. Reads no clock.
//!
//! A coordinator with ten members is late on a busy laptop too. Slowing them down would save no time,
//! and would delay every handoff for a minute.

use tokio::time::Instant;

use super::tuning::{LOAD_WINDOW, MIN_REQUESTS};

/// The number of recent requests.
#[derive(Debug)]
pub(super) struct Load {
    window_start: Instant,
    current: u32,
    previous: u32,
}

impl Load {
    pub(super) fn new(now: Instant) -> Self {
        Load { window_start: now, current: 0, previous: 0 }
    }

    pub(super) fn count_request(&mut self, now: Instant) {
        self.advance(now);
        self.current = self.current.saturating_add(1);
    }

    pub(super) fn is_worth_reducing(&mut self, now: Instant) -> bool {
        self.advance(now);
        self.current.saturating_add(self.previous) >= MIN_REQUESTS
    }

    fn advance(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed >= LOAD_WINDOW {
            let previous = if elapsed < LOAD_WINDOW * 2 { self.current } else { 0 };
            *self = Load { window_start: now, current: 0, previous };
        }
    }
}
