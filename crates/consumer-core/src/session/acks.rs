//! Acknowledges handled messages in batches while the lease is valid.
//!
//! Messages are acknowledged in the order they finished. After a crash, the pending messages of a
//! key are therefore its newest ones, and replaying them cannot reorder the key.

use std::time::Duration;

use rsc_protocol::backoff::Backoff;

use super::context::{Context, REQUEST_BACKOFF};
use super::fence;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, OwnerStep};
use crate::model::ids::Task;

const MAX_BATCH: usize = 1_024;
/// How long an acknowledgement may wait for others to join it.
const LINGER: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) struct Acknowledger {
    state: State,
    backoff: Backoff,
    /// When the acknowledgement was first sent that Redis has not accepted yet.
    pub(super) unaccepted_since: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Idle,
    Lingering {
        until: Duration,
    },
    /// The first `count` finished messages are on their way.
    Sending {
        count: usize,
    },
    BackingOff {
        until: Duration,
    },
}

impl Acknowledger {
    pub(super) fn new() -> Self {
        Acknowledger { state: State::Idle, backoff: REQUEST_BACKOFF, unaccepted_since: None }
    }

    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        if context.shard().unacknowledged().is_empty() {
            return;
        }
        if matches!(self.state, State::Idle) {
            self.state = State::Lingering { until: context.now + LINGER };
        }
        let is_due = match self.state {
            State::Lingering { until } => context.shard().is_ack_due() || context.has_reached(until),
            State::BackingOff { until } => context.has_reached(until),
            State::Idle | State::Sending { .. } => false,
        };
        if !is_due || !context.has_lease() || !fence::may_raise_count(context) {
            return;
        }
        let ids: Vec<_> = context.shard().unacknowledged().iter().take(MAX_BATCH).copied().collect();
        self.state = State::Sending { count: ids.len() };
        self.unaccepted_since.get_or_insert(context.now);
        fence::send(context, Task::Acknowledger, OwnerStep::Acknowledge(ids));
    }

    /// Retries until Redis gives a final reply, which is safe because acknowledgements are idempotent.
    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        let State::Sending { count } = self.state else { return };
        let mut last_acknowledged = None;
        match answer {
            Ok(_) if context.has_lease() => {
                last_acknowledged = context.shard().unacknowledged()[..count].iter().max().copied();
            }
            // The process may have paused after the lease check, so a new owner may already have
            // claimed these messages.
            Ok(_) => {
                let reason = "Redis replied after the consumer had timed out";
                context.report(Notice::Unacknowledged { messages: count, reason });
            }
            Err(failure) if failure.is_shard_missing() || mutant!(UnansweredAckForgotten) => {
                context.report_failure(Work::Acknowledge, failure, false);
            }
            Err(failure) => {
                context.report_failure(Work::Acknowledge, failure, self.backoff.retries() > 0);
                self.state = State::BackingOff { until: context.now + self.backoff.next_delay() };
                return;
            }
        }
        context.update_shard(|shard| shard.acknowledged(count, last_acknowledged));
        *self = Acknowledger::new();
    }

    /// Gives up the messages that are still unacknowledged at the end of the session.
    pub(super) fn stop(&mut self, context: &mut Context<'_>) {
        context.abort(Task::Acknowledger);
        let messages = context.shard().unacknowledged().len();
        if messages > 0 {
            let reason = if context.has_lease() { "drain timed out" } else { "the consumer timed out" };
            context.report(Notice::Unacknowledged { messages, reason });
        }
    }
}
