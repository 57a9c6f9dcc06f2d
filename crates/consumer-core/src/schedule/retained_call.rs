//! A key's running messages after they have left their shard's buffer (protocol: "Retained keys").

use std::time::Duration;

use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::EntryId;

use super::slot::{Disposition, Slot};
use crate::model::retry::Attempts;

/// The messages of one key that a handler goes on with while their shard moves.
///
/// Their results stay here, because the session's acknowledgements end with its ownership.
#[derive(Debug)]
pub(crate) struct RetainedCall {
    pub(crate) key_hash: u32,
    /// When the messages were handed out.
    pub(crate) running_since: Duration,
    /// In order, each with its result once it has one.
    messages: Vec<(Slot, Option<Disposition>)>,
    /// Whether Redis has lost writes, so that the messages must be repeated after older ones.
    pub(super) discards_results: bool,
}

/// The results to store in Redis when a [`RetainedCall`] has ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CallResult {
    pub(crate) succeeded: Vec<EntryId>,
    /// The messages that the shard's owner has to deliver again.
    pub(crate) retried: Vec<(EntryId, Attempts)>,
}

impl RetainedCall {
    pub(super) fn new(
        messages: Vec<(Slot, Option<Disposition>)>,
        running_since: Duration,
        discards_results: bool,
    ) -> Self {
        let key = messages.first().and_then(|(slot, _)| slot.entry.key());
        let key_hash = key_hash(key.unwrap_or_default());
        RetainedCall { key_hash, running_since, messages, discards_results }
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = EntryId> {
        self.messages.iter().map(|(slot, _)| slot.entry.position)
    }

    /// Returns whether one of the messages has no result yet.
    pub(crate) fn is_running(&self) -> bool {
        self.messages.iter().any(|(_, disposition)| disposition.is_none())
    }

    pub(super) fn settle(&mut self, slot: Slot, disposition: Disposition) {
        let id = slot.entry.position;
        if let Some(message) = self.messages.iter_mut().find(|(stored, _)| stored.entry.position == id) {
            *message = (slot, Some(disposition));
        }
    }

    /// Returns `None` while the call is running.
    ///
    /// As in a key's queue, the messages after a retried one are repeated whatever their results were.
    pub(crate) fn result(&self) -> Option<CallResult> {
        let mut result = CallResult::default();
        for (slot, disposition) in &self.messages {
            let id = slot.entry.position;
            let may_finish = result.retried.is_empty() && !self.discards_results;
            match (*disposition)? {
                Disposition::Ack if may_finish => result.succeeded.push(id),
                _ => result.retried.push((id, slot.attempts)),
            }
        }
        Some(result)
    }
}
