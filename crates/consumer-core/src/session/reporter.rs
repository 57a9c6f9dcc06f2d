//! Reports a shard's blocked keys, and follows the requests of operators (protocol: "Blocked keys").
//!
//! Both go through the shard's fence, so they need no coordinator and survive a handoff. A shard
//! without unfinished messages sends nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_protocol::key_list::Coverage;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::ShardReport;

use super::context::Context;
use super::fence;
use super::key_list::ListUpdate;
use super::reader::Reader;
use super::skipper::{Skipper, apply_skips};
use crate::interface::error::RequestError;
use crate::interface::notice::Work;
use crate::interface::request::{Answer, OwnerStep, Reply, Request};
use crate::model::ids::Task;
use crate::model::lease::Phase;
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
    /// The oldest message that was waiting for its turn in the previous round. Reporting only one that has
    /// waited for a whole round keeps the report of a shard that moves unchanged.
    last_queued: Option<EntryId>,
}

/// The step of a round whose answer is awaited. They follow each other in this order.
#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    /// Finds those of the messages waiting for a retry that another client has acknowledged.
    LookingUp(BTreeMap<EntryId, QueueId>),
    ReadingRequests,
    Storing {
        report: String,
        update: ListUpdate,
    },
}

impl Reporter {
    /// Starts a round if one is due.
    pub(super) fn advance(&mut self, context: &mut Context<'_>, reader: &Reader, skipper: &Skipper) {
        if !matches!(self.state, State::Idle) || !context.has_reached(context.session.report_at) {
            return;
        }
        context.session.report_at = context.now + INTERVAL;
        context.wake_at(context.session.report_at);
        if !reader.has_taken_over()
            || self.is_idle(context, reader)
            || is_drained(context)
            || !context.has_lease()
        {
            return;
        }
        self.rounds = self.rounds.wrapping_add(1);
        let retried = context.shard().retried_messages(self.rounds);
        if retried.is_empty() {
            return self.read_requests(context, reader, skipper);
        }
        context.send(Task::Reporter, Request::LookUpPending(retried.keys().copied().collect()));
        self.state = State::LookingUp(retried);
    }

    /// Returns whether the shard has nothing to report, and Redis says so.
    fn is_idle(&self, context: &Context<'_>, reader: &Reader) -> bool {
        !context.shard().has_unfinished()
            && self.requests.is_empty()
            && context.session.key_list.is_empty()
            && context.session.stored_report == idle_report(context, reader).encode()
    }

    /// Gives up the round in progress.
    pub(super) fn abort(&mut self, context: &mut Context<'_>) {
        context.abort(Task::Reporter);
        self.state = State::Idle;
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
            (State::LookingUp(mut retried), Ok(Reply::Pending(rows))) => {
                for row in rows {
                    retried.remove(&row.id);
                }
                context.update_shard(|shard| shard.forget(retried));
                self.read_requests(context, reader, skipper);
            }
            (State::ReadingRequests, Ok(Reply::Requests(requests))) => {
                apply_skips(context, &requests);
                skipper.forget_ended(&requests);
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
        context.send(Task::Reporter, Request::ReadRequests { ended });
        self.state = State::ReadingRequests;
    }

    fn store_if_changed(&mut self, context: &mut Context<'_>, reader: &Reader) {
        let clock_origin =
            context.session.key_list.steady_clock_origin(context.consumer.membership.clock_origin);
        let mut pages = context.shard().buffer.list_keys(context.now, clock_origin);
        context.session.failed_keys.mark_streak(&mut pages, context.consumer.successes, context.now);
        if let Some(last_claimed) = reader.scanned_up_to() {
            context.session.key_list.keep_unclaimed(&mut pages, last_claimed);
        }
        let is_repeat_due = self.rounds.is_multiple_of(REPEAT_AFTER);
        if is_repeat_due {
            context.session.key_list.repeat_all();
        }
        let mut update = context.session.key_list.plan_update(pages);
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

    /// Returns the blocked and the busiest keys, and why the other messages wait.
    fn report(&mut self, context: &Context<'_>, coverage: Coverage) -> ShardReport {
        let shard = context.shard();
        let (blocked_keys, keys) = shard.buffer.report(context.now);
        let failed_keys = &context.session.failed_keys;
        let waiting = shard.buffer.waiting_messages(context.now, |hash| failed_keys.contains(hash));
        let has_waited = std::mem::replace(&mut self.last_queued, waiting.queued_id) == waiting.queued_id;
        // Redis shows only the shard's oldest message, which says nothing about those behind a blocked one.
        let is_behind_blocked_key = blocked_keys > 0 || waiting.blocked.is_some();
        let queued_id = waiting.queued_id.filter(|_| has_waited || is_behind_blocked_key);
        let handlers_taken =
            context.consumer.saturation.report(context.settings().stalled_after, context.now);
        ShardReport {
            blocked_keys: blocked_keys as u64,
            failing: shard.failing_keys(context.now),
            blocked: waiting.blocked,
            handlers_taken: handlers_taken.filter(|_| shard.has_unfinished()),
            has_idle_handlers: (!keys.is_empty() || queued_id.is_some())
                && context.consumer.idle_handlers > 0,
            has_unread: shard.buffer.has_unread(),
            keys,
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
