//! Dead-letters or discards the backlog of a key on an operator's request (protocol: "Requests").
//!
//! The buffer keeps such a key out of its lane, and the fetcher loads its messages as usual. The skipper
//! takes the place of the handler, so it needs no free one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::key_requests::{BacklogRequest, Disposal, KeyRequest};
use rsc_protocol::monitoring::EntryId;

use super::context::Context;
use crate::interface::error::RequestError;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, DeadLetter, Reply, Request};
use crate::model::entry::Entry;
use crate::model::ids::Task;
use crate::schedule::{QueueId, Slot};

/// The most bytes of messages in a batch, unless it has only one. Redis stores a batch with one script, and
/// Lua cannot unpack the fields of a much larger message.
const MAX_BATCH_BYTES: usize = 256 * 1_024;
/// A full Redis gets no further batch once it has grown by this much.
const HEADROOM_BYTES: u64 = 4 << 20;
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Skipper {
    state: State,
    backoff: Backoff,
    /// The memory that the dead letters' server used when it began to reject them, in bytes.
    ///
    /// Counting bytes would not do. The originals may be on another server, and Redis frees a trimmed
    /// message only together with its neighbours.
    baseline: Option<u64>,
    /// The last message of each key that has left the buffer for the list of acknowledgements.
    last_skipped: BTreeMap<Vec<u8>, EntryId>,
}

#[derive(Debug)]
enum State {
    Idle,
    BackingOff {
        until: Duration,
    },
    /// While replicas are away, each resend would add more copies that they do not confirm.
    CheckingReplicas(Batch),
    Adding {
        batch: Batch,
        is_forced: bool,
    },
    /// Redis has rejected the batch with this error, because it is full.
    Measuring(Batch, RequestError),
}

/// The first messages of a key. They stay in its queue until their dead letters are stored.
#[derive(Debug)]
struct Batch {
    queue_id: QueueId,
    /// Never empty.
    letters: Vec<DeadLetter>,
}

impl Skipper {
    pub(super) fn new() -> Self {
        Skipper {
            state: State::Idle,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            baseline: None,
            last_skipped: BTreeMap::new(),
        }
    }

    /// Returns whether no dead letter may be on its way.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle | State::BackingOff { .. })
    }

    /// Discards the messages that are ready for that, and starts on the next dead letters.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        if let State::BackingOff { until } = self.state
            && context.has_reached(until)
        {
            self.state = State::Idle;
        }
        if !context.has_lease() {
            return;
        }
        // A discard must not wait for copies that a full Redis refuses, because it is the way out.
        while let Some((queue_id, slots, _)) = context.shard().buffer.next_to_skip(is_discard, usize::MAX) {
            let entries: Vec<_> = slots.into_iter().map(|slot| slot.entry).collect();
            self.finish(context, queue_id, &entries);
        }
        if matches!(self.state, State::Idle)
            && let Some((queue_id, slots, Disposal::DeadLetter { requester })) =
                context.shard().buffer.next_to_skip(|disposal| !is_discard(disposal), MAX_BATCH_BYTES)
        {
            let letters: Vec<_> = slots.iter().map(|slot| to_dead_letter(slot, &requester)).collect();
            context.send(Task::Skipper, Request::CheckReplicas(slots[0].entry.position));
            self.state = State::CheckingReplicas(Batch { queue_id, letters });
        }
    }

    /// Gives up the work in progress. Its messages stay in their queue.
    pub(super) fn abort(&mut self, context: &mut Context<'_>) {
        context.abort(Task::Skipper);
        self.state = State::Idle;
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        match (std::mem::replace(&mut self.state, State::Idle), answer) {
            (State::CheckingReplicas(batch), Ok(_)) => self.add(context, batch, false),
            (State::Adding { batch, is_forced }, Ok(_)) => self.on_added(context, &batch, is_forced),
            (State::Adding { batch, is_forced: false }, Err(error)) if error.is_out_of_memory() => {
                context.send(Task::Skipper, Request::ReadDeadLetterMemory);
                self.state = State::Measuring(batch, error);
            }
            (State::Measuring(batch, _), Ok(Reply::UsedMemory(used)))
                if used < self.baseline.unwrap_or(used).saturating_add(HEADROOM_BYTES) =>
            {
                self.baseline.get_or_insert(used);
                self.add(context, batch, true);
            }
            (State::CheckingReplicas(batch) | State::Adding { batch, .. }, Err(failure))
            | (State::Measuring(batch, failure), _) => {
                if self.backoff.retries() == 0 {
                    context.report_failure(
                        Work::DeadLetter(Arc::clone(&batch.letters[0].entry)),
                        failure,
                        false,
                    );
                }
                self.state = State::BackingOff { until: context.now + self.backoff.next_delay() };
            }
            (State::Idle | State::BackingOff { .. }, _) => {}
        }
    }

    fn add(&mut self, context: &mut Context<'_>, batch: Batch, is_forced: bool) {
        context.send(Task::Skipper, Request::AddDeadLetters { letters: batch.letters.clone(), is_forced });
        self.state = State::Adding { batch, is_forced };
    }

    fn on_added(&mut self, context: &mut Context<'_>, batch: &Batch, is_forced: bool) {
        self.backoff.reset();
        let entries: Vec<_> = batch.letters.iter().map(|letter| Arc::clone(&letter.entry)).collect();
        if !is_forced {
            self.baseline = None;
        }
        self.finish(context, batch.queue_id, &entries);
        for entry in entries {
            context.report(Notice::DeadLettered(entry));
        }
    }

    /// Has consecutive messages of one key acknowledged.
    fn finish(&mut self, context: &mut Context<'_>, queue_id: QueueId, entries: &[Arc<Entry>]) {
        context
            .update_shard(|shard| shard.finish_skipped(queue_id, entries.iter().map(|entry| entry.position)));
        if let Some(last) = entries.last()
            && let Some(key) = last.key()
            && self.last_skipped.insert(key.to_vec(), last.position).is_none()
        {
            context.report(Notice::SkippingBacklog(Arc::clone(&entries[0])));
        }
    }

    /// Returns whether Redis has confirmed the acknowledgements of all that was skipped for a request.
    pub(super) fn is_acknowledged(&self, context: &Context<'_>, request: &BacklogRequest) -> bool {
        self.last_skipped.get(&request.key).is_none_or(|id| !context.shard().unacknowledged().contains(id))
    }

    /// Forgets what it has kept for requests that have ended, given the `requests` that remain.
    pub(super) fn forget_ended(&mut self, requests: &[KeyRequest]) {
        let keys: BTreeSet<&Vec<u8>> = backlog_requests(requests).map(|request| &request.key).collect();
        self.last_skipped.retain(|key, _| keys.contains(key));
        if keys.is_empty() {
            self.baseline = None;
        }
    }
}

/// Keeps the messages from the handlers that a [`Request::ReadRequests`] has found skipped, singly or with
/// their key's backlog.
pub(super) fn apply_skips(context: &mut Context<'_>, skipped: Vec<EntryId>, requests: &[KeyRequest]) {
    let now = context.now;
    for id in context.update_shard(|shard| shard.skip(skipped.into_iter(), now)) {
        context.report(Notice::Skipped(id));
    }
    context.update_shard(|shard| shard.buffer.set_backlog_requests(backlog_requests(requests), now));
}

pub(super) fn backlog_requests(requests: &[KeyRequest]) -> impl Iterator<Item = &BacklogRequest> + Clone {
    requests.iter().filter_map(|request| match request {
        KeyRequest::SkipBacklog(backlog) => Some(backlog),
        KeyRequest::Retry { .. } => None,
    })
}

fn is_discard(disposal: &Disposal) -> bool {
    *disposal == Disposal::Discard
}

fn to_dead_letter(slot: &Slot, requester: &str) -> DeadLetter {
    let error = match &slot.failure {
        Some(failure) => format!("skipped by {requester}: {}", failure.error),
        None => format!("skipped by {requester}"),
    };
    DeadLetter { entry: Arc::clone(&slot.entry), deliveries: slot.attempts.count, error: error.into() }
}
