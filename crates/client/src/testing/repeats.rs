//! Calls a handler again with messages that it has handled.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::consumer::{BoxError, Declined, Handler, Message, panic_message};

/// How many of a key's earlier messages are repeated with a new one.
const EARLIER_MESSAGES: usize = 2;

/// The messages that run in order. No two calls have the same one at once.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Sequence {
    Key(Vec<u8>),
    WithoutKey { shard: u32 },
}

impl Sequence {
    fn of(message: &Message) -> Self {
        match message.key() {
            Some(key) => Sequence::Key(key.to_vec()),
            None => Sequence::WithoutKey { shard: message.shard() },
        }
    }
}

/// Wraps a handler, which then gets a key's latest messages again after each success.
///
/// That is what a consumer does if it crashes after each new message, before any acknowledgement has reached
/// Redis.
pub(super) struct Repeater {
    handler: Handler<Vec<Message>>,
    max_messages: usize,
    /// The last deliveries of each sequence's latest messages.
    latest: Mutex<HashMap<Sequence, Vec<Message>>>,
    /// Takes the failure of a repeat. Returning it would blame the new message for an earlier one.
    failures: mpsc::Sender<BoxError>,
}

impl Repeater {
    pub(super) fn new(
        handler: Handler<Vec<Message>>,
        max_messages: usize,
        failures: mpsc::Sender<BoxError>,
    ) -> Self {
        Repeater { handler, max_messages, latest: Mutex::default(), failures }
    }

    pub(super) async fn handle(self: Arc<Self>, messages: Vec<Message>) -> Result<(), BoxError> {
        (self.handler)(messages.clone()).await?;
        let failure = match AssertUnwindSafe(self.repeat(messages)).catch_unwind().await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) if Declined::find_in(&error).is_some() => return Err(error),
            Ok(Err(error)) => error,
            Err(panic) => format!("it panicked: {}", panic_message(&*panic)).into(),
        };
        // Only the first failure is reported.
        let _ = self.failures.try_send(failure);
        Ok(())
    }

    async fn repeat(&self, mut messages: Vec<Message>) -> Result<(), BoxError> {
        while let Some(sequence) = messages.first().map(Sequence::of) {
            let new = messages.extract_if(.., |message| Sequence::of(message) == sequence).collect();
            let repeats = self.next_repeats(sequence, new);
            for batch in repeats.chunks(self.max_messages) {
                (self.handler)(batch.to_vec()).await?;
            }
        }
        Ok(())
    }

    /// Returns the next deliveries of the sequence's latest messages, and of its `new` ones.
    fn next_repeats(&self, sequence: Sequence, new: Vec<Message>) -> Vec<Message> {
        let mut all_latest = self.latest.lock();
        let latest = all_latest.entry(sequence).or_default();
        // A message comes again if one of its repeats was declined.
        latest.retain(|earlier| new.iter().all(|message| message.id() != earlier.id()));
        let repeats: Vec<Message> = latest.drain(..).chain(new).map(Message::redelivered).collect();
        latest.extend_from_slice(&repeats[repeats.len().saturating_sub(EARLIER_MESSAGES)..]);
        repeats
    }
}
