//! Tracks the messages that an operator has skipped or acknowledged, until the session lets go of them.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

use super::buffer::QueueId;

/// How long a skip is remembered after Redis last listed it.
const SKIP_MEMORY: Duration = Duration::from_secs(30);

/// Why a message leaves the buffer without having been handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// An operator has skipped it, and any dead letter is stored.
    Skipped,
    /// Another client has acknowledged it.
    NotPending,
}

#[derive(Debug, Default)]
pub(super) struct Skips {
    /// When each skip was last seen. A claim that was sent before the skip can still return the message.
    skipped: BTreeMap<EntryId, Duration>,
    /// The messages to remove when their attempt has ended.
    deferred: BTreeMap<EntryId, (QueueId, Cause)>,
}

impl Skips {
    pub(super) fn is_empty(&self) -> bool {
        self.skipped.is_empty()
    }

    /// Returns whether the skip is new.
    pub(super) fn add(&mut self, id: EntryId, now: Duration) -> bool {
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

    /// Takes the messages of a queue that were deferred until their attempt ended.
    pub(super) fn take_deferred(&mut self, queue: QueueId) -> Vec<(EntryId, Cause)> {
        let mut taken = Vec::new();
        self.deferred.retain(|id, (other, cause)| {
            taken.extend((*other == queue).then_some((*id, *cause)));
            *other != queue
        });
        taken
    }
}
