//! Collects the outcomes of one call, in which a failed message stops the later ones with its key
//! (protocol: "Producer rules").

use std::collections::HashMap;
use std::sync::Arc;

use super::error::PublishError;
use super::failed_keys::{CallStamp, Place};
use super::message::Message;
use super::publish::{Call, Outcome, SharedMarking};

/// A call that has not been replied to.
pub(super) struct OpenCall {
    call: Call,
    outcomes: Vec<Outcome>,
    /// The number of `outcomes` that are still placeholders.
    remaining: usize,
    /// The position of each key's first failed message.
    first_failures: HashMap<Vec<u8>, usize>,
}

impl OpenCall {
    pub(super) fn new(call: Call) -> Self {
        let remaining = call.messages.len();
        let outcomes = call.messages.iter().map(|_| Err(PublishError::Closed)).collect();
        OpenCall { call, outcomes, remaining, first_failures: HashMap::new() }
    }

    pub(super) fn stamp(&self) -> CallStamp {
        self.call.stamp
    }

    pub(super) fn place_of(&self, index: usize, publish_id: u64) -> Place<'_> {
        Place { key: &self.call.messages[index].key, publish_id, seen: self.call.stamp.seen }
    }

    pub(super) fn messages(&self) -> &Arc<Vec<Message>> {
        &self.call.messages
    }

    pub(super) fn marking(&self) -> Option<&SharedMarking> {
        self.call.marking.as_ref()
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.call.reply.is_closed()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.remaining == 0
    }

    /// Fails if the message at `index` follows a failed message with its key.
    pub(super) fn check_order(&self, index: usize) -> Result<(), PublishError> {
        if let Some(&failed) = self.first_failures.get(&self.call.messages[index].key)
            && failed < index
            && let Err(cause) = &self.outcomes[failed]
        {
            return Err(PublishError::EarlierFailed { cause: Box::new(cause.clone()) });
        }
        Ok(())
    }

    /// Records the outcome of the message at `index`.
    pub(super) fn finish(&mut self, index: usize, outcome: Outcome) {
        if outcome.is_err() {
            let key = self.call.messages[index].key.clone();
            let first = self.first_failures.entry(key).or_insert(index);
            *first = index.min(*first);
        }
        self.outcomes[index] = outcome;
        self.remaining -= 1;
    }

    /// Sends the outcomes to the caller, unless it has cancelled the call.
    pub(super) fn reply(mut self) {
        if !self.first_failures.is_empty() {
            self.propagate_permanent_failures();
        }
        let _ = self.call.reply.send(self.outcomes);
    }

    /// Ensures that no message is retryable after one of its key that is not.
    ///
    /// For example, a message can time out in its queue before Redis rejects the earlier one.
    fn propagate_permanent_failures(&mut self) {
        let mut permanent = HashMap::new();
        for (message, outcome) in self.call.messages.iter().zip(&mut self.outcomes) {
            let Err(error) = outcome else { continue };
            if !error.is_retryable() {
                permanent.entry(&message.key).or_insert_with(|| error.clone());
            } else if let Some(cause) = permanent.get(&message.key)
                && !error.may_be_published()
            {
                *error = PublishError::EarlierFailed { cause: Box::new(cause.clone()) };
            }
        }
    }
}
