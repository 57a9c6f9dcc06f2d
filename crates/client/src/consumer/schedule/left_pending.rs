//! Remembers the errors of messages that were left pending, which the buffer does not have.

use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::HashMap;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{
    KeyReport, KeyState, MAX_LISTED_FAILURES, MAX_REPORTED_KEYS, shorten_error, shorten_key,
};

use super::key_queue::Disposition;
use super::slot::{FailingTime, Slot};

/// Beyond this many messages, the failing time is estimated from the attempts.
const MAX_FAILING_TIMES: usize = 10_000;

/// A report row for each of the oldest messages that failed and were left pending.
#[derive(Debug, Default)]
pub(crate) struct LeftPending {
    rows: BTreeMap<EntryId, KeyReport>,
    failing_times: HashMap<EntryId, FailingTime>,
}

impl LeftPending {
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Keeps the error of a message that is left pending, until it is acknowledged.
    pub(super) fn record_result(&mut self, slot: &Slot, disposition: Disposition) {
        let id = slot.entry.position;
        match (disposition, &slot.failure) {
            (Disposition::Ack, _) => self.forget(id),
            (Disposition::LeavePending, Some(failure)) => {
                let report = KeyReport {
                    id,
                    state: KeyState::Failing,
                    key: slot.entry.key().map(shorten_key),
                    attempts: slot.attempts.count,
                    last_error: Some(shorten_error(&failure.error).to_owned()),
                    queue_length: 1,
                    running_ms: None,
                };
                self.rows.insert(id, report);
                if self.rows.len() > MAX_LISTED_FAILURES {
                    self.rows.pop_last();
                }
                if self.failing_times.len() < MAX_FAILING_TIMES {
                    self.failing_times.insert(id, failure.failing_time);
                }
            }
            _ => {}
        }
    }

    pub(super) fn forget(&mut self, id: EntryId) {
        self.rows.remove(&id);
        self.failing_times.remove(&id);
    }

    /// Stops the failing time of a message that was declined in the attempt that started `at`.
    pub(crate) fn stop_failing_time(&mut self, id: EntryId, at: Duration) {
        if let Some(failing_time) = self.failing_times.get_mut(&id) {
            *failing_time = FailingTime::stopped_at(failing_time.at(at));
        }
    }

    pub(crate) fn failing_time(&self, id: EntryId) -> Option<FailingTime> {
        self.failing_times.get(&id).copied()
    }

    /// Returns for how long each message has been failing.
    pub(super) fn failing_times(&self, now: Duration) -> impl Iterator<Item = Duration> {
        self.failing_times.values().map(move |failing_time| failing_time.at(now))
    }

    /// Returns the rows that can be in a report.
    pub(super) fn rows(&self) -> impl Iterator<Item = &KeyReport> {
        self.all_rows().take(MAX_REPORTED_KEYS)
    }

    pub(crate) fn all_rows(&self) -> impl Iterator<Item = &KeyReport> {
        self.rows.values()
    }
}
