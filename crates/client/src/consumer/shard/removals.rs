//! What a session remembers so that an operator can see a message and remove it.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_protocol::envelope;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{KeyReport, KeyState, MAX_REPORTED_KEYS, shorten_error, shorten_key};

use super::buffer::QueueId;
use super::key_queue::Disposition;
use super::slot::Slot;

/// How long a skip is remembered after Redis last listed it.
const SKIP_MEMORY: Duration = Duration::from_secs(30);

/// Why a message leaves the buffer without having been handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The coordinator has stored its dead letter.
    Skipped,
    /// Another client has acknowledged it.
    NotPending,
}

#[derive(Debug, Default)]
pub(super) struct Removals {
    /// When each skip was last seen. A claim that was sent before the skip can still return the message.
    skipped: BTreeMap<EntryId, Duration>,
    /// The messages to remove when their attempt has ended.
    deferred: BTreeMap<EntryId, (QueueId, Cause)>,
    /// The oldest failed messages that were left pending, which the buffer does not have.
    left_pending: BTreeMap<EntryId, KeyReport>,
}

impl Removals {
    pub(super) fn is_empty(&self) -> bool {
        self.skipped.is_empty() && self.left_pending.is_empty()
    }

    /// Returns whether the skip is new.
    pub(super) fn record_skip(&mut self, id: EntryId, now: Duration) -> bool {
        self.left_pending.remove(&id);
        self.skipped.insert(id, now).is_none()
    }

    pub(super) fn was_skipped(&self, id: EntryId) -> bool {
        self.skipped.contains_key(&id)
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.skipped.retain(|_, seen_at| now.saturating_sub(*seen_at) < SKIP_MEMORY);
    }

    pub(super) fn defer(&mut self, queue: QueueId, id: EntryId, cause: Cause) {
        self.deferred.insert(id, (queue, cause));
    }

    /// Removes and returns the deferred removals of a queue.
    pub(super) fn take_deferred(&mut self, queue: QueueId) -> Vec<(EntryId, Cause)> {
        let mut taken = Vec::new();
        self.deferred.retain(|id, (other, cause)| {
            taken.extend((*other == queue).then_some((*id, *cause)));
            *other != queue
        });
        taken
    }

    /// Keeps the error of a message that is left pending, until it is acknowledged.
    pub(super) fn record_result(&mut self, slot: &Slot, disposition: Disposition) {
        let id = slot.entry.position;
        match (disposition, &slot.failure) {
            (Disposition::Ack, _) => self.forget_failure(id),
            (Disposition::LeavePending, Some(failure)) => {
                let report = KeyReport {
                    id,
                    state: KeyState::Failing,
                    key: slot.entry.reserved(envelope::KEY).map(shorten_key),
                    attempts: slot.attempts,
                    last_error: Some(shorten_error(&failure.error).to_owned()),
                    queue_length: 1,
                };
                self.left_pending.insert(id, report);
                if self.left_pending.len() > MAX_REPORTED_KEYS {
                    self.left_pending.pop_last();
                }
            }
            _ => {}
        }
    }

    pub(super) fn forget_failure(&mut self, id: EntryId) {
        self.left_pending.remove(&id);
    }

    pub(super) fn left_pending(&self) -> impl Iterator<Item = &KeyReport> {
        self.left_pending.values()
    }
}
