//! Notices that keys wait because every handler is taken (protocol: "Reports").
//!
//! Handlers that are merely busy start a call every now and then. So the wait counts from the last start.

use std::time::Duration;

use rsc_protocol::pending::TakenHandlers;

/// The wait that is logged and reported.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// The state of a consumer's handlers after an event.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandlerUse {
    /// Whether a key is ready to run, and no handler asks for it.
    pub(super) has_waiting_key: bool,
    /// The handlers that are in a call.
    pub(super) taken: usize,
    pub(super) started_calls: u64,
}

#[derive(Debug, Default)]
pub(super) struct Saturation {
    wait: Option<Wait>,
    /// Whether the log has had its line since the last time that no key was waiting.
    is_logged: bool,
    /// The longest call that has handled its messages.
    longest_success: Duration,
}

/// A time in which a key has been ready, and no call has started.
#[derive(Clone, Copy, Debug)]
struct Wait {
    since: Duration,
    handlers: HandlerUse,
}

impl Saturation {
    /// Follows the use of the handlers, and returns whether the log needs its line now.
    pub(super) fn observe(&mut self, handlers: HandlerUse, now: Duration) -> bool {
        if !handlers.has_waiting_key {
            self.wait = None;
            self.is_logged = false;
            return false;
        }
        let ongoing = self.wait.filter(|wait| wait.handlers.started_calls == handlers.started_calls);
        self.wait = Some(Wait { since: ongoing.map_or(now, |wait| wait.since), handlers });
        self.are_all_taken(now) && !std::mem::replace(&mut self.is_logged, true)
    }

    pub(super) fn add_success(&mut self, call_time: Duration) {
        self.longest_success = self.longest_success.max(call_time);
    }

    /// Returns whether keys have been waiting for long enough to say so.
    pub(super) fn are_all_taken(&self, now: Duration) -> bool {
        self.wait.is_some_and(|wait| now >= wait.since + REPORT_AFTER)
    }

    /// Describes the wait for a shard's report.
    ///
    /// Calls that hang look like long jobs. They count as stuck after `stalled_after`, unless the consumer
    /// has seen a job succeed that took at least half as long.
    pub(super) fn report(&self, stalled_after: Duration, now: Duration) -> Option<TakenHandlers> {
        let wait = self.wait.filter(|_| self.are_all_taken(now))?;
        let waited = now.saturating_sub(wait.since);
        Some(TakenHandlers {
            count: wait.handlers.taken as u64,
            waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
            is_stuck: waited >= stalled_after.max(self.longest_success.saturating_mul(2)),
        })
    }
}
