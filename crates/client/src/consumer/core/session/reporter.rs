//! Reports a shard's blocked keys, and lets go of the messages that an operator has removed
//! (protocol: "Blocked keys").
//!
//! Both go through the shard's fence, so they need no coordinator and survive a handoff. A shard
//! without unfinished messages sends nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{QueuedMessage, ShardReport};

use super::context::{Context, Task};
use super::failure_list::{self, FailureList};
use super::fence;
use crate::consumer::core::lease::Phase;
use crate::consumer::core::notice::{Notice, Work};
use crate::consumer::core::request::{Answer, OwnerStep, Reply, Request, wrong_reply};
use crate::consumer::core::schedule::QueueId;

const INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged report is stored again after this many intervals, in case Redis has lost it.
const REPEAT_AFTER: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Reporter {
    state: State,
    /// The encoded report that Redis has. `None` stands for the empty one of the takeover.
    stored: Option<String>,
    failures: FailureList,
    rounds: usize,
    /// The oldest message of the previous round, if it was waiting for its turn. Reporting only one that
    /// has waited for a whole round keeps the report of a shard that moves unchanged.
    last_queued: Option<EntryId>,
}

/// The step of a round whose answer is awaited. They follow each other in this order.
#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    /// Finds those of the messages waiting for a retry that another client has acknowledged.
    LookingUp(BTreeMap<EntryId, QueueId>),
    ReadingSkips,
    Storing {
        report: Option<String>,
        failures: Option<String>,
    },
}

impl Reporter {
    /// Starts a round if one is due.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        if !matches!(self.state, State::Idle) || !context.has_reached(context.session.report_at) {
            return;
        }
        context.session.report_at = context.now + INTERVAL;
        context.wake_at(context.session.report_at);
        let is_idle = !context.shard().has_unfinished() && self.stored.is_none() && self.failures.is_empty();
        if is_idle || is_drained(context) || !context.has_lease() {
            return;
        }
        self.rounds = self.rounds.wrapping_add(1);
        let retried = context.shard().retried_messages(self.rounds);
        if retried.is_empty() {
            return self.read_skips(context);
        }
        context.send(Task::Reporter, Request::LookUpPending(retried.keys().copied().collect()));
        self.state = State::LookingUp(retried);
    }

    /// Gives up the round in progress.
    pub(super) fn abort(&mut self, context: &mut Context<'_>) {
        context.abort(Task::Reporter);
        self.state = State::Idle;
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        match (std::mem::take(&mut self.state), answer) {
            (State::LookingUp(mut retried), Ok(Reply::Pending(rows))) => {
                for row in rows {
                    retried.remove(&row.id);
                }
                context.update_shard(|shard| shard.forget(retried));
                self.read_skips(context);
            }
            (State::ReadingSkips, Ok(Reply::Ids(skipped))) => {
                apply_skips(context, skipped);
                // The buffer may have been cleared during this round.
                if !is_drained(context) {
                    self.store_if_changed(context);
                }
            }
            (State::Storing { report, failures }, Ok(_)) => {
                self.stored = report;
                if let Some(failures) = failures {
                    self.failures.set_stored(failures);
                }
            }
            (_, answer) => {
                context.report_failure(Work::Report, answer.err().unwrap_or_else(wrong_reply), false)
            }
        }
    }

    fn read_skips(&mut self, context: &mut Context<'_>) {
        context.send(Task::Reporter, Request::ReadSkips);
        self.state = State::ReadingSkips;
    }

    fn store_if_changed(&mut self, context: &mut Context<'_>) {
        let is_repeat_due = self.rounds.is_multiple_of(REPEAT_AFTER);
        let encoded = self.report(context).encode();
        let list_failures =
            || ShardReport { keys: failure_list::rows(context.shard()), ..empty_report(context) };
        let failures = self.failures.due(&encoded, is_repeat_due, list_failures);
        let report = (encoded != empty_report(context).encode()).then(|| encoded.clone());
        if is_repeat_due || report != self.stored || failures.is_some() {
            fence::send(
                context,
                Task::Reporter,
                OwnerStep::StoreReport { report: encoded, failures: failures.clone() },
            );
            self.state = State::Storing { report, failures };
        }
    }

    /// Returns the blocked and the busiest keys.
    fn report(&mut self, context: &Context<'_>) -> ShardReport {
        let shard = context.shard();
        let (blocked_keys, keys) = shard.buffer.report(context.now);
        let oldest = shard.buffer.oldest_queued();
        let has_waited = std::mem::replace(&mut self.last_queued, oldest) == oldest;
        let started_calls = context.consumer.scheduler.started_calls();
        ShardReport {
            blocked_keys: blocked_keys as u64,
            failing: shard.failing_keys(context.now),
            has_idle_handlers: !keys.is_empty() && context.consumer.idle_handlers > 0,
            keys,
            queued: oldest.filter(|_| has_waited).map(|id| QueuedMessage { id, started_calls }),
            ..empty_report(context)
        }
    }
}

/// Returns a report that only identifies its author.
pub(super) fn empty_report(context: &Context<'_>) -> ShardReport {
    ShardReport {
        member_id: context.settings().member_id.clone(),
        instance_id: context.consumer.instance_id.clone(),
        ..ShardReport::default()
    }
}

/// Has the messages of a [`Request::ReadSkips`] acknowledged.
pub(super) fn apply_skips(context: &mut Context<'_>, skipped: Vec<EntryId>) {
    let now = context.now;
    for id in context.update_shard(|shard| shard.skip(skipped.into_iter(), now)) {
        context.report(Notice::Skipped(id));
    }
}

/// A drained shard keeps its last report, whose errors are still of use.
fn is_drained(context: &Context<'_>) -> bool {
    let shard = context.shard();
    let is_cleared = shard.progress.running == 0 || !shard.retained_calls.is_empty();
    context.lease().phase != Phase::Reading && is_cleared
}
