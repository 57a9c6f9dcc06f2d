//! Dead-letters or discards messages on an operator's request (protocol: "Requests").
//!
//! The buffer keeps such messages from the handlers, and the skipper takes their place, so it needs no free
//! one. It claims each batch itself, because the buffer's memory may be waiting for the handlers too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::envelope::dead_letter::SKIPPED_BY;
use rsc_protocol::key_requests::{BacklogRequest, Disposal, KeyRequest};
use rsc_protocol::monitoring::EntryId;

use super::claim::Claim;
use super::context::{Context, REQUEST_BACKOFF};
use super::dead_letters::{DeadLetterWrite, WriteProgress};
use crate::interface::error::RequestError;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, DeadLetter, Reply, Request};
use crate::model::entry::Entry;
use crate::model::ids::Task;
use crate::model::retry::Attempts;
use crate::schedule::Slot;
use crate::shared::overdraft::Overdraft;

/// The most bytes of messages in a batch, unless it has only one. Redis stores a batch with one script, and
/// Lua cannot unpack the fields of a much larger message.
pub(super) const MAX_BATCH_BYTES: usize = 256 * 1_024;

#[derive(Debug)]
pub(super) struct Skipper {
    state: State,
    /// The origin of the batch in progress.
    source: Source,
    messages: Pace,
    backlogs: Pace,
    discards: Pace,
    /// By the backlog's key.
    progress: BTreeMap<Vec<u8>, BacklogProgress>,
}

/// The messages of one key that have left the buffer for the list of acknowledgements.
#[derive(Debug, Default)]
struct BacklogProgress {
    last_id: EntryId,
    dead_lettered: usize,
    discarded: usize,
    /// Whether one of their requests did not cancel.
    has_plain_skip: bool,
}

/// How fast one kind of skip may go on. A full Redis that refuses one kind must not stop the others.
#[derive(Debug)]
struct Pace {
    overdraft: Overdraft,
    backoff: Backoff,
    /// The end of the wait after a failure.
    resume_at: Duration,
}

impl Pace {
    fn new() -> Self {
        Pace { overdraft: Overdraft::default(), backoff: REQUEST_BACKOFF, resume_at: Duration::ZERO }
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

#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    /// The first messages of a key whose backlog is skipped.
    Backlog(BacklogRequest),
    /// Single messages in the buffer.
    Buffered,
    /// Single messages that the reader has not claimed.
    Unclaimed,
}

impl Skipper {
    pub(super) fn new() -> Self {
        Skipper {
            state: State::Idle,
            source: Source::Buffered,
            messages: Pace::new(),
            backlogs: Pace::new(),
            discards: Pace::new(),
            progress: BTreeMap::new(),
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

    /// Starts on the next messages that are ready to be skipped.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        if !self.is_idle() || !context.has_lease() {
            return;
        }
        let messages = context.shard().buffer.next_skipped(MAX_BATCH_BYTES);
        if !messages.is_empty() && context.has_reached(self.messages.resume_at) {
            return self.claim(context, Source::Buffered, messages);
        }
        if !context.shard().buffer.has_backlogs() {
            return;
        }
        let may_discard = context.has_reached(self.discards.resume_at);
        let may_copy = context.has_reached(self.backlogs.resume_at);
        let is_wanted =
            |disposal: &Disposal| if *disposal == Disposal::Discard { may_discard } else { may_copy };
        if let Some(batch) =
            context.update_shard(|shard| shard.buffer.next_of_backlog(is_wanted, MAX_BATCH_BYTES))
        {
            self.claim(context, Source::Backlog(batch.request), batch.messages);
        }
    }

    fn claim(&mut self, context: &mut Context<'_>, source: Source, messages: Vec<(EntryId, Attempts)>) {
        let ids = messages.iter().map(|(id, _)| *id).collect();
        self.source = source;
        self.state = State::Claiming(ids, Claim::start(context, Task::Skipper, messages));
    }

    /// Starts on the skipped messages that the buffer lacks. The reader must not be loading any.
    pub(super) fn start_unclaimed(&mut self, context: &mut Context<'_>) {
        if !self.is_idle() || !context.has_lease() || !context.has_reached(self.messages.resume_at) {
            return;
        }
        let ids = context.shard().unclaimed_skips(MAX_BATCH_BYTES);
        if !ids.is_empty() {
            // No key waits for these, and they may be unread, which a `Lookup` would take for a lost read.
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

    /// Skips those of the messages `ids` that are still pending and exist, and forgets the others.
    fn on_claimed(&mut self, context: &mut Context<'_>, ids: &[EntryId], mut slots: Vec<Slot>) {
        let claimed: BTreeSet<EntryId> = slots.iter().map(|slot| slot.entry.position).collect();
        let missing = ids.iter().copied().filter(|id| !claimed.contains(id));
        let Source::Backlog(request) = self.source.clone() else {
            context.update_shard(|shard| missing.for_each(|id| shard.forget_skipped(id)));
            return self.write(context, slots, None);
        };
        let queue_id = context.shard().buffer.queue_for(Some(&request.key));
        context.update_shard(|shard| shard.forget(missing.map(|id| (id, queue_id))));
        // A parked message was chosen by its key's hash, which another key can share.
        if let Some(position) = slots.iter().position(|slot| slot.entry.key() != Some(&request.key)) {
            let id = slots[position].entry.position;
            context.update_shard(|shard| shard.buffer.pass_other_key(&request.key, id));
            slots.truncate(position);
        }
        match &request.disposal {
            Disposal::DeadLetter { requester } => self.write(context, slots, Some(requester)),
            Disposal::Discard => {
                let entries: Vec<_> = slots.into_iter().map(|slot| slot.entry).collect();
                self.finish(context, &entries);
            }
        }
    }

    /// Starts to store dead letters. Without a `backlog_requester`, each message has a request of its own.
    fn write(&mut self, context: &mut Context<'_>, slots: Vec<Slot>, backlog_requester: Option<&String>) {
        let buffer = &context.shard().buffer;
        let mut letters = Vec::new();
        let mut bytes = 0;
        for mut slot in slots {
            let own_requester = buffer.skip_requests().get(&slot.entry.position);
            let Some(requester) = backlog_requester.or(own_requester) else { continue };
            // The size of an unclaimed message was only an estimate.
            bytes += slot.entry.size;
            if bytes > MAX_BATCH_BYTES && !letters.is_empty() {
                break;
            }
            let row = context.session.key_list.row_of(&slot.entry);
            context.rules().inherit_attempts(&mut slot, row);
            slot.failure = buffer.failure_of(&slot.entry).or(slot.failure);
            letters.push(to_dead_letter(&slot, requester));
        }
        if !letters.is_empty() {
            self.state = State::Writing(DeadLetterWrite::start(context, Task::Skipper, letters));
        }
    }

    fn on_write_answer(&mut self, context: &mut Context<'_>, mut write: DeadLetterWrite, answer: Answer) {
        match write.on_answer(context, answer, &mut self.pace().overdraft) {
            WriteProgress::Waiting => self.state = State::Writing(write),
            WriteProgress::Stored => self.finish(context, &write.entries()),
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
            Source::Backlog(BacklogRequest { disposal: Disposal::Discard, .. }) => &mut self.discards,
            Source::Backlog(_) => &mut self.backlogs,
            Source::Buffered | Source::Unclaimed => &mut self.messages,
        }
    }

    /// Has the messages of the batch in progress acknowledged.
    fn finish(&mut self, context: &mut Context<'_>, entries: &[Arc<Entry>]) {
        self.pace().backoff.reset();
        context.update_shard(|shard| shard.finish_skipped(entries));
        entries.iter().for_each(|entry| context.note_skip(entry));
        let Source::Backlog(request) = &self.source else {
            return entries.iter().for_each(|entry| context.report(Notice::Skipped(entry.position)));
        };
        let Some(last) = entries.last() else { return };
        let progress = self.progress.entry(request.key.clone()).or_default();
        if !request.cancels_call && !progress.has_plain_skip {
            progress.has_plain_skip = true;
            context.report(Notice::SkippingBacklog(Arc::clone(&entries[0])));
        }
        progress.last_id = last.position;
        match request.disposal {
            Disposal::DeadLetter { .. } => progress.dead_lettered += entries.len(),
            Disposal::Discard => progress.discarded += entries.len(),
        }
    }

    /// Returns whether Redis has confirmed the acknowledgements of all that was skipped for a request.
    pub(super) fn is_acknowledged(&self, context: &Context<'_>, request: &BacklogRequest) -> bool {
        let unacknowledged = context.shard().unacknowledged();
        self.progress.get(&request.key).is_none_or(|progress| !unacknowledged.contains(&progress.last_id))
    }

    /// Logs and forgets what it has done for requests that have ended, given the `requests` that remain.
    pub(super) fn forget_ended(&mut self, context: &mut Context<'_>, requests: &[KeyRequest]) {
        let keys: BTreeSet<&Vec<u8>> = backlog_requests(requests).map(|request| &request.key).collect();
        self.progress.retain(|key, &mut BacklogProgress { dead_lettered, discarded, has_plain_skip, .. }| {
            let remains = keys.contains(key);
            if !remains {
                context.report(Notice::SkippedBacklog {
                    key: key.clone(),
                    dead_lettered,
                    discarded,
                    is_routine: !has_plain_skip,
                });
            }
            remains
        });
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
    context.session.has_read_cancels |= backlog_requests(requests).any(|request| request.cancels_call);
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

fn to_dead_letter(slot: &Slot, requester: &str) -> DeadLetter {
    let error = match &slot.failure {
        Some(failure) => format!("{SKIPPED_BY}{requester}: {}", failure.error),
        None => format!("{SKIPPED_BY}{requester}"),
    };
    DeadLetter { entry: Arc::clone(&slot.entry), deliveries: slot.attempts.count, error: error.into() }
}
