//! Dead-letters or discards messages on an operator's request (protocol: "Requests").
//!
//! The buffer keeps such messages from the handlers, and the skipper takes their place, so it needs no free
//! one. The fetcher loads a key's backlog as usual. A single message can be anywhere, so the skipper claims it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::key_requests::{BacklogRequest, Disposal, KeyRequest};
use rsc_protocol::monitoring::EntryId;

use super::claim::Claim;
use super::context::Context;
use super::dead_letters::{DeadLetterWrite, WriteProgress};
use crate::interface::error::RequestError;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, DeadLetter, Reply, Request};
use crate::model::entry::Entry;
use crate::model::ids::Task;
use crate::schedule::Slot;
use crate::shared::overdraft::Overdraft;

/// The most bytes of messages in a batch, unless it has only one. Redis stores a batch with one script, and
/// Lua cannot unpack the fields of a much larger message.
const MAX_BATCH_BYTES: usize = 256 * 1_024;
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Skipper {
    state: State,
    /// The origin of the batch in progress.
    source: Source,
    messages: Pace,
    backlogs: Pace,
    /// The last message of each backlog that has left the buffer for the list of acknowledgements.
    last_skipped: BTreeMap<Vec<u8>, EntryId>,
}

/// How fast one kind of skip may go on. A full Redis that refuses one kind must not stop the other.
#[derive(Debug)]
struct Pace {
    overdraft: Overdraft,
    backoff: Backoff,
    /// The end of the wait after a failure.
    resume_at: Duration,
}

impl Pace {
    fn new() -> Self {
        let backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        Pace { overdraft: Overdraft::default(), backoff, resume_at: Duration::ZERO }
    }
}

/// The step that the skipper is in. A batch stays in the buffer until its dead letters are stored.
#[derive(Debug)]
enum State {
    Idle,
    LookingUp(Vec<EntryId>),
    Claiming(Vec<EntryId>, Claim),
    Writing(DeadLetterWrite),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The first messages of a key whose backlog is skipped.
    Backlog,
    /// Single messages in the buffer.
    Buffered,
    /// Single messages that the reader has not claimed.
    Unclaimed,
}

impl Skipper {
    pub(super) fn new() -> Self {
        Skipper {
            state: State::Idle,
            source: Source::Backlog,
            messages: Pace::new(),
            backlogs: Pace::new(),
            last_skipped: BTreeMap::new(),
        }
    }

    /// Returns whether no dead letter may be on its way.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle)
    }

    /// Returns whether the reader has to wait, because it could claim a message of the batch in progress.
    pub(super) fn excludes_reader(&self) -> bool {
        !self.is_idle() && self.source == Source::Unclaimed
    }

    /// Discards the messages that are ready for that, and starts on the next dead letters.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        if !context.has_lease() {
            return;
        }
        // A discard must not wait for copies that a full Redis refuses, because it is the way out.
        while let Some((slots, _)) = context.shard().buffer.next_of_backlog(is_discard, usize::MAX) {
            let entries: Vec<_> = slots.into_iter().map(|slot| slot.entry).collect();
            self.finish_backlog(context, &entries);
        }
        if !self.is_idle() {
            return;
        }
        let messages = context.shard().buffer.next_skipped(MAX_BATCH_BYTES);
        if !messages.is_empty() && context.has_reached(self.messages.resume_at) {
            let ids = messages.iter().map(|(id, _)| *id).collect();
            self.source = Source::Buffered;
            self.state = State::Claiming(ids, Claim::start(context, Task::Skipper, messages));
        } else if context.has_reached(self.backlogs.resume_at)
            && let Some((slots, Disposal::DeadLetter { requester })) =
                context.shard().buffer.next_of_backlog(|disposal| !is_discard(disposal), MAX_BATCH_BYTES)
        {
            let letters = slots.iter().map(|slot| to_dead_letter(slot, &requester)).collect();
            self.source = Source::Backlog;
            self.state = State::Writing(DeadLetterWrite::start(context, Task::Skipper, letters));
        }
    }

    /// Starts on the skipped messages that the buffer lacks. The reader must not be loading any.
    pub(super) fn start_unclaimed(&mut self, context: &mut Context<'_>) {
        if !self.is_idle() || !context.has_lease() || !context.has_reached(self.messages.resume_at) {
            return;
        }
        let ids = context.shard().unclaimed_skips(MAX_BATCH_BYTES);
        if !ids.is_empty() {
            context.send(Task::Skipper, Request::LookUpPending(ids.clone()));
            self.source = Source::Unclaimed;
            self.state = State::LookingUp(ids);
        }
    }

    /// Gives up the work in progress. Its messages stay in their queues.
    pub(super) fn abort(&mut self, context: &mut Context<'_>) {
        context.abort(Task::Skipper);
        self.state = State::Idle;
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        match (std::mem::replace(&mut self.state, State::Idle), answer) {
            (State::Writing(write), answer) => self.on_write_answer(context, write, answer),
            (State::LookingUp(ids), Ok(Reply::Pending(rows))) if rows.is_empty() => {
                self.on_claimed(context, &ids, Vec::new());
            }
            (State::LookingUp(ids), Ok(Reply::Pending(rows))) => {
                self.state = State::Claiming(ids, Claim::of_rows(context, Task::Skipper, &rows));
            }
            (State::Claiming(ids, mut claim), Ok(reply)) => match claim.on_reply(context, reply) {
                Ok(Some(slots)) => self.on_claimed(context, &ids, slots),
                Ok(None) => self.state = State::Claiming(ids, claim),
                Err(failure) => self.back_off(context, Work::Fetch, failure),
            },
            (_, answer) => {
                self.back_off(context, Work::Fetch, answer.err().unwrap_or_else(RequestError::wrong_reply));
            }
        }
    }

    /// Dead-letters those of the messages `ids` that are still pending and exist, and forgets the others.
    fn on_claimed(&mut self, context: &mut Context<'_>, ids: &[EntryId], slots: Vec<Slot>) {
        let claimed: BTreeSet<EntryId> = slots.iter().map(|slot| slot.entry.position).collect();
        for id in ids.iter().filter(|id| !claimed.contains(id)) {
            context.update_shard(|shard| shard.forget_skipped(*id));
        }
        let buffer = &context.shard().buffer;
        let mut letters = Vec::new();
        let mut bytes = 0;
        for mut slot in slots {
            // A discard may have taken the message meanwhile.
            let Some(requester) = buffer.skip_requests().get(&slot.entry.position) else { continue };
            // The size of an unclaimed message was only an estimate.
            bytes += slot.entry.size;
            if bytes > MAX_BATCH_BYTES && !letters.is_empty() {
                break;
            }
            let row = context.session.key_list.row_of(&slot.entry);
            context.rules().inherit_attempts(&mut slot, row);
            slot.failure = buffer.failure_of_skipped(slot.entry.position).or(slot.failure);
            letters.push(to_dead_letter(&slot, requester));
        }
        if !letters.is_empty() {
            self.state = State::Writing(DeadLetterWrite::start(context, Task::Skipper, letters));
        }
    }

    fn on_write_answer(&mut self, context: &mut Context<'_>, mut write: DeadLetterWrite, answer: Answer) {
        match write.on_answer(context, answer, &mut self.pace().overdraft) {
            WriteProgress::Waiting => self.state = State::Writing(write),
            WriteProgress::Stored => {
                self.pace().backoff.reset();
                match self.source {
                    Source::Backlog => self.finish_backlog(context, &write.entries()),
                    Source::Buffered | Source::Unclaimed => finish_messages(context, &write.entries()),
                }
            }
            WriteProgress::Failed(failure) => {
                self.back_off(context, Work::DeadLetter(write.entries().swap_remove(0)), failure);
            }
        }
    }

    fn back_off(&mut self, context: &mut Context<'_>, work: Work, failure: RequestError) {
        let pace = self.pace();
        if pace.backoff.retries() == 0 {
            context.report_failure(work, failure, false);
        }
        pace.resume_at = context.now + pace.backoff.next_delay();
    }

    /// Returns the pace of the batch in progress.
    fn pace(&mut self) -> &mut Pace {
        match self.source {
            Source::Backlog => &mut self.backlogs,
            Source::Buffered | Source::Unclaimed => &mut self.messages,
        }
    }

    /// Has consecutive messages of one key acknowledged.
    fn finish_backlog(&mut self, context: &mut Context<'_>, entries: &[Arc<Entry>]) {
        context.update_shard(|shard| shard.finish_skipped(entries));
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
            self.backlogs.overdraft = Overdraft::default();
        }
        if message_requests(requests).next().is_none() {
            self.messages.overdraft = Overdraft::default();
        }
    }
}

/// Keeps the messages from the handlers that `requests` skip, singly or with their key's backlog.
pub(super) fn apply_skips(context: &mut Context<'_>, requests: &[KeyRequest]) {
    let now = context.now;
    context.update_shard(|shard| {
        shard.buffer.set_skip_requests(message_requests(requests).collect(), now);
        shard.buffer.set_backlog_requests(backlog_requests(requests), now);
    });
}

fn finish_messages(context: &mut Context<'_>, entries: &[Arc<Entry>]) {
    context.update_shard(|shard| shard.finish_skipped(entries));
    for entry in entries {
        context.report(Notice::Skipped(entry.position));
    }
}

/// Returns each message that is skipped singly, with its requester.
fn message_requests(requests: &[KeyRequest]) -> impl Iterator<Item = (EntryId, String)> {
    requests.iter().filter_map(|request| match request {
        KeyRequest::Skip { id, requester } => Some((*id, requester.clone())),
        KeyRequest::Retry { .. } | KeyRequest::SkipBacklog(_) => None,
    })
}

fn backlog_requests(requests: &[KeyRequest]) -> impl Iterator<Item = &BacklogRequest> + Clone {
    requests.iter().filter_map(|request| match request {
        KeyRequest::SkipBacklog(backlog) => Some(backlog),
        KeyRequest::Retry { .. } | KeyRequest::Skip { .. } => None,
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
