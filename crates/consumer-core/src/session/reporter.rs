//! Reports a shard's blocked keys, and follows the requests of operators (protocol: "Blocked keys").
//!
//! Both go through the shard's mailbox, so they need no coordinator and survive a handoff. An idle shard
//! sends nothing. After a change of the watermarks, the keys that it releases wait for the next round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_protocol::key_list::Coverage;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::ShardReport;

use super::context::Context;
use super::fence;
use super::key_list::ListUpdate;
use super::lookup::Lookup;
use super::reader::Reader;
use super::skipper::{Skipper, apply_skips};
use crate::interface::error::RequestError;
use crate::interface::notice::Work;
use crate::interface::request::{Answer, OwnerStep, Reply, Request};
use crate::model::ids::Task;
use crate::model::lease::Phase;
use crate::model::watermarks::Watermarks;
use crate::schedule::QueueId;

const INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged report and key list are stored again after this many intervals, in case Redis has lost them.
const REPEAT_AFTER: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Reporter {
    state: State,
    /// The requests of the last round.
    requests: Vec<KeyRequest>,
    /// The messages whose requests for a retry have ended since then.
    retried: BTreeSet<EntryId>,
    rounds: usize,
    /// The first blocked message that the next round looks up, besides the oldest ones.
    next_lookup: EntryId,
    /// Whether the key list has kept rows of messages that the session had not claimed yet.
    has_unclaimed_rows: bool,
    /// The oldest message that was waiting for its turn in the previous round. Reporting only one that has
    /// waited for a whole round keeps the report of a shard that moves unchanged.
    last_queued: Option<EntryId>,
}

/// The step of a round whose answer is awaited. They follow each other in this order.
#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    /// If as many messages are pending as the session expects, no other client has acknowledged one.
    Counting,
    /// Finds those of the messages waiting for a retry that are no longer pending.
    LookingUp(Lookup, BTreeMap<EntryId, QueueId>),
    ReadingRequests {
        sent_under: Watermarks,
    },
    Storing {
        report: String,
        update: ListUpdate,
    },
}

impl Reporter {
    /// Starts a round if one is due.
    pub(super) fn advance(&mut self, context: &mut Context<'_>, reader: &Reader, skipper: &Skipper) {
        if !self.begin_round(context) {
            return;
        }
        context.refresh_index();
        if !reader.has_taken_over()
            || self.is_idle(context, reader)
            || is_drained(context)
            || !context.has_lease()
        {
            return;
        }
        self.rounds = self.rounds.wrapping_add(1);
        if !context.shard().buffer.has_blocked_messages() {
            return self.read_requests(context, reader, skipper);
        }
        context.send(Task::Reporter, Request::CountPending);
        self.state = State::Counting;
    }

    /// Like [`Self::advance`], for a former owner. It only reads the requests, which can cancel its retained calls.
    pub(super) fn advance_in_handoff(&mut self, context: &mut Context<'_>) {
        if self.begin_round(context) {
            self.send_read(context, Vec::new());
        }
    }

    /// Returns whether a round is due, and if so schedules the next one.
    fn begin_round(&self, context: &mut Context<'_>) -> bool {
        if !matches!(self.state, State::Idle)
            || !context.has_reached(context.session.report_at)
            || context.session.is_reading_key_requests()
        {
            return false;
        }
        context.session.report_at = context.now + INTERVAL;
        context.wake_at(context.session.report_at);
        true
    }

    /// Returns whether the shard has nothing to report, and Redis says so.
    fn is_idle(&self, context: &Context<'_>, reader: &Reader) -> bool {
        // If running calls hold all memory, the shard must still learn of a request to skip an unread backlog.
        let is_stuck_in_line =
            reader.is_awaiting_memory() && context.consumer.budget.stalled_for(context.now) >= INTERVAL;
        let must_release_keys = context.shard().buffer.is_awaiting_requests() && !reader.is_awaiting_memory();
        !context.shard().has_unfinished()
            && !is_stuck_in_line
            && !must_release_keys
            && self.requests.is_empty()
            && context.session.key_list.is_empty()
            && context.session.stored_report == idle_report(context, reader).encode()
    }

    /// Gives up the round in progress.
    pub(super) fn abort(&mut self, context: &mut Context<'_>) {
        context.abort(Task::Reporter);
        if let State::Storing { update, .. } = std::mem::take(&mut self.state) {
            context.session.key_list.set_in_doubt(update);
        }
        self.retried.clear();
    }

    pub(super) fn on_answer(
        &mut self,
        context: &mut Context<'_>,
        answer: Answer,
        reader: &Reader,
        skipper: &mut Skipper,
    ) {
        match (std::mem::take(&mut self.state), answer) {
            (State::Counting, Ok(Reply::PendingCount(count)))
                if count == context.shard().expected_pending() =>
            {
                self.read_requests(context, reader, skipper);
            }
            (State::Counting, Ok(Reply::PendingCount(_))) => {
                let retried = context.shard().buffer.retried_messages(self.next_lookup);
                self.next_lookup = retried.next;
                let lookup =
                    Lookup::start(context, Task::Reporter, retried.messages.keys().copied().collect());
                self.state = State::LookingUp(lookup, retried.messages);
            }
            (State::LookingUp(mut lookup, retried), Ok(reply)) => match lookup.on_reply(context, reply) {
                Ok(Some(conclusion)) => {
                    let gone = conclusion.gone.into_iter().filter_map(|id| Some((id, *retried.get(&id)?)));
                    context.update_shard(|shard| shard.forget(gone));
                    self.read_requests(context, reader, skipper);
                }
                Ok(None) => self.state = State::LookingUp(lookup, retried),
                Err(failure) => context.report_failure(Work::Report, failure, false),
            },
            (State::ReadingRequests { sent_under }, Ok(Reply::Requests(requests))) => {
                apply_skips(context, &requests);
                context.update_shard(|shard| shard.buffer.note_requests_read(sent_under));
                skipper.forget_ended(context, &requests);
                self.retried = apply_retries(context, &requests);
                self.requests = requests;
                // The buffer may have been cleared during this round.
                if !is_drained(context) {
                    self.store_if_changed(context, reader);
                }
            }
            (State::Storing { report, update }, Ok(_)) => {
                context.session.stored_report = report;
                context.session.key_list.set_stored(update);
            }
            (state, answer) => {
                if let State::Storing { update, .. } = state {
                    context.session.stored_report.clear();
                    context.session.key_list.set_in_doubt(update);
                }
                context.report_failure(
                    Work::Report,
                    answer.err().unwrap_or_else(RequestError::wrong_reply),
                    false,
                );
            }
        }
    }

    fn read_requests(&mut self, context: &mut Context<'_>, reader: &Reader, skipper: &Skipper) {
        if context.session.is_reading_key_requests() {
            // The round starts again when the reader has its answer.
            context.session.report_at = context.now;
            return;
        }
        let shard = context.shard();
        // A drain forgets messages that are still pending.
        let has_seen = |id| context.lease().phase == Phase::Reading && reader.has_read_up_to(id);
        let has_ended = |request: &&KeyRequest| match request {
            KeyRequest::Retry { id, .. } => {
                self.retried.contains(id) || (has_seen(*id) && shard.may_claim(*id))
            }
            // Redis drops it once its message is not pending.
            KeyRequest::Skip { .. } => false,
            KeyRequest::SkipBacklog(backlog) => {
                has_seen(backlog.last_id)
                    && !shard.buffer.has_backlog(backlog)
                    && skipper.is_acknowledged(context, backlog)
            }
        };
        let ended = self.requests.iter().filter(has_ended).cloned().collect();
        self.send_read(context, ended);
    }

    fn send_read(&mut self, context: &mut Context<'_>, ended: Vec<KeyRequest>) {
        context.send(Task::Reporter, Request::ReadRequests { ended });
        self.state = State::ReadingRequests { sent_under: context.shard().buffer.watermarks().clone() };
    }

    fn store_if_changed(&mut self, context: &mut Context<'_>, reader: &Reader) {
        context.refresh_index();
        let is_repeat_due = self.rounds.is_multiple_of(REPEAT_AFTER);
        if is_repeat_due {
            context.session.key_list.repeat_all();
        }
        let mut update = self.plan_list_update(context, reader.scanned_up_to());
        let is_at_parked_limit = context.consumer.scheduler.is_at_parked_limit(context.session.id.shard);
        let coverage = if is_at_parked_limit || context.shard().buffer.blocks_all_keys(context.now) {
            Coverage::ShardBlocked
        } else if update.is_partial || reader.scanned_up_to().is_some() {
            Coverage::Partial
        } else {
            Coverage::Complete
        };
        let report = self.report(context, coverage).encode();
        let pages = std::mem::take(&mut update.encoded);
        if is_repeat_due || report != context.session.stored_report || !pages.is_empty() {
            fence::send(context, Task::Reporter, OwnerStep::StoreReport { report: report.clone(), pages });
            self.state = State::Storing { report, update };
        }
    }

    /// Selects the pages of the key list to store. See [`KeyList::plan_update`](super::key_list::KeyList::plan_update).
    fn plan_list_update(&mut self, context: &mut Context<'_>, last_claimed: Option<EntryId>) -> ListUpdate {
        let changed_pages = context.update_shard(|shard| shard.buffer.take_changed_pages());
        let key_list = &mut context.session.key_list;
        key_list.note_changes(changed_pages);
        if std::mem::replace(&mut self.has_unclaimed_rows, last_claimed.is_some()) {
            key_list.recheck_stored();
        }
        let clock_origin = key_list.steady_clock_origin(context.consumer.membership.clock_origin);
        let buffer = &context.consumer.scheduler.shard(context.session.id.shard).buffer;
        key_list.plan_update(last_claimed, |number| buffer.key_page(number, clock_origin))
    }

    /// Returns the blocked and the busiest keys, and why the other messages wait.
    fn report(&mut self, context: &Context<'_>, coverage: Coverage) -> ShardReport {
        let shard = context.shard();
        let summary = shard.buffer.summary(context.now);
        let has_waited = std::mem::replace(&mut self.last_queued, summary.queued_id) == summary.queued_id;
        // Redis shows only the shard's oldest message, which says nothing about the other keys if its own is
        // blocked or catching up.
        let has_key_set_aside =
            summary.blocked_keys > 0 || summary.blocked.is_some() || summary.catching_up_id.is_some();
        let queued_id = summary.queued_id.filter(|_| has_waited || has_key_set_aside);
        let handlers_taken =
            context.consumer.saturation.report(context.settings().stalled_after, context.now);
        ShardReport {
            blocked_keys: summary.blocked_keys,
            held_keys: summary.held_keys,
            failing: summary.failing,
            blocked: summary.blocked,
            keeps_declining: summary.keeps_declining,
            catching_up_id: summary.catching_up_id,
            handlers_taken: handlers_taken.filter(|_| shard.has_unfinished()),
            has_idle_handlers: (!summary.keys.is_empty() || queued_id.is_some())
                && context.consumer.idle_handlers > 0
                && !context.consumer.scheduler.keeps_handlers_from_tenants(),
            has_unread: shard.buffer.has_unread(),
            unlisted_id: shard.buffer.oldest_unlisted().filter(|_| !mutant!(UnlistedKeysNotReported)),
            keys: summary.keys,
            tenants: shard
                .buffer
                .tenant_report(|tenant| context.consumer.scheduler.is_tenant_at_limit(tenant)),
            queued_id,
            ..context.empty_report(coverage)
        }
    }
}

/// Returns the report of a shard that needs no more rounds until it has messages.
///
/// A shard that waits in line for memory needs none either. Thousands of new shards do that together, and
/// their rounds would delay the reads that the line is waiting for.
fn idle_report(context: &Context<'_>, reader: &Reader) -> ShardReport {
    if !reader.is_awaiting_memory() {
        return context.empty_report(Coverage::Complete);
    }
    let coverage = if reader.scanned_up_to().is_some() { Coverage::Partial } else { Coverage::Complete };
    ShardReport { has_unread: context.shard().buffer.has_unread(), ..context.empty_report(coverage) }
}

/// Ends the delays that operators have asked to end. Returns the messages whose requests have ended.
fn apply_retries(context: &mut Context<'_>, requests: &[KeyRequest]) -> BTreeSet<EntryId> {
    // The newest request for a message counts.
    let retries: BTreeMap<EntryId, u64> = requests
        .iter()
        .filter_map(|request| match request {
            KeyRequest::Retry { id, attempts } => Some((*id, *attempts)),
            KeyRequest::Skip { .. } | KeyRequest::SkipBacklog(_) => None,
        })
        .collect();
    if retries.is_empty() {
        return BTreeSet::new();
    }
    let now = context.now;
    context.update_shard(|shard| shard.buffer.retry_now(&retries, now))
}

/// A drained shard keeps its last report, whose errors are still of use.
fn is_drained(context: &Context<'_>) -> bool {
    let shard = context.shard();
    let is_cleared = shard.progress.running == 0 || !shard.retained_calls.is_empty();
    context.lease().phase != Phase::Reading && is_cleared
}
