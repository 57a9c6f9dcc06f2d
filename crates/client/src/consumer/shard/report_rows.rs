//! Selects the keys that fit into a shard's report (protocol: "Reports").

use std::cmp::Reverse;

use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{KeyReport, KeyState, MAX_REPORTED_KEYS, shorten_error, shorten_key};

use super::key_queue::KeyQueue;

/// The rows that go to the longest queues. The others go to the most urgent blocked keys.
const ROWS_BY_QUEUE_LENGTH: usize = 5;
/// The rows that go to running handlers before any failing key, so that those cannot hide a hung one.
const ROWS_FOR_RUNNING: usize = 10;

/// A key that could be reported. Its texts are copied only if it is selected.
pub(super) struct Candidate<'a> {
    pub(super) id: EntryId,
    pub(super) state: KeyState,
    pub(super) attempts: u64,
    pub(super) queue_length: u64,
    pub(super) source: Source<'a>,
}

/// Where a candidate's key and error are.
pub(super) enum Source<'a> {
    Queue(&'a KeyQueue),
    LeftPending(&'a KeyReport),
}

impl<'a> Candidate<'a> {
    pub(super) fn left_pending(row: &'a KeyReport) -> Self {
        Candidate {
            id: row.id,
            state: row.state,
            attempts: row.attempts,
            queue_length: row.queue_length,
            source: Source::LeftPending(row),
        }
    }

    fn to_row(&self) -> KeyReport {
        let queue = match self.source {
            Source::Queue(queue) => queue,
            Source::LeftPending(row) => return row.clone(),
        };
        let key = queue.slots.front().and_then(|slot| slot.entry.key());
        let failed = queue.failed();
        KeyReport {
            id: self.id,
            state: self.state,
            key: key.map(shorten_key).or_else(|| failed.as_ref()?.key_field_value.clone()),
            attempts: self.attempts,
            last_error: failed.map(|failed| shorten_error(&failed.failure.error).to_owned()),
            queue_length: self.queue_length,
        }
    }
}

/// Returns the number of blocked candidates, and the rows to report, the most urgent first.
pub(super) fn select(mut candidates: Vec<Candidate<'_>>) -> (usize, Vec<KeyReport>) {
    candidates.sort_unstable_by_key(|candidate| (candidate.state, candidate.id));
    let failing = candidates.partition_point(|candidate| candidate.state == KeyState::Failing);
    let running = candidates[failing..].partition_point(|candidate| candidate.state == KeyState::Running);
    let blocked = candidates.partition_point(|candidate| candidate.state < KeyState::Busy);

    let reserved = running.min(ROWS_FOR_RUNNING);
    candidates[..failing + reserved].rotate_right(reserved);
    let urgent = blocked.min(MAX_REPORTED_KEYS - ROWS_BY_QUEUE_LENGTH);
    candidates[urgent..].sort_by_key(|candidate| Reverse(candidate.queue_length));
    (blocked, candidates.iter().take(MAX_REPORTED_KEYS).map(Candidate::to_row).collect())
}
