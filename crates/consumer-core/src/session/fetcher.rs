//! Loads parked messages again when their turn comes.
//!
//! The fetcher works beside the shard's reader, so that a retry does not wait for a new message. It also
//! corrects the stored attempts of messages that were just parked. Doing one after the other keeps a
//! correction from overwriting a later attempt.

use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::monitoring::EntryId;

use super::claim::Claim;
use super::context::{Context, REQUEST_BACKOFF};
use crate::interface::error::RequestError;
use crate::interface::notice::Work;
use crate::interface::request::{Answer, Request};
use crate::model::ids::Task;
use crate::model::retry::Attempts;
use crate::schedule::FetchPlan;

/// The pause after a fetch that has filled the memory for retries. Without it, each retry that ends would get
/// one request to store its result, and another to load a single message in its place.
const LINGER: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Fetcher {
    state: State,
    backoff: Backoff,
    /// Keeps a fetch below the shard's window after a lost reply, which may have been too large to arrive
    /// within the timeout.
    max_messages: usize,
}

/// The step that the fetcher is in. A plan is chosen before the corrections, so that it has no message that was
/// parked after them.
#[derive(Debug)]
enum State {
    Idle,
    BackingOff { until: Duration },
    Correcting(Vec<(EntryId, Attempts)>, FetchPlan),
    AwaitingMemory(FetchPlan),
    Claiming(Claim, FetchPlan),
}

impl Fetcher {
    pub(super) fn new() -> Self {
        Fetcher { state: State::Idle, backoff: REQUEST_BACKOFF, max_messages: usize::MAX }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle)
    }

    /// Starts the next correction or fetch, if the fetcher is free and has any.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) {
        if let State::BackingOff { until } = self.state
            && context.has_reached(until)
        {
            self.state = State::Idle;
        }
        // Other shards may have taken that room during the wait.
        if matches!(&self.state, State::AwaitingMemory(plan) if plan.has_large_retry)
            && !context.consumer.scheduler.has_room_for_large_retry()
        {
            self.abort(context);
        }
        let buffer = &context.shard().buffer;
        if self.is_idle() && (buffer.needs_fetch() || buffer.has_miscounted()) && context.has_lease() {
            self.start(context);
        }
        if let State::AwaitingMemory(plan) = &mut self.state
            && context.try_reserve(Task::Fetcher, plan.bytes)
        {
            let messages = plan.messages.iter().map(|request| (request.id, request.attempts)).collect();
            let plan = std::mem::take(plan);
            self.state = State::Claiming(Claim::start(context, Task::Fetcher, messages), plan);
        }
    }

    fn start(&mut self, context: &mut Context<'_>) {
        let plan = context.consumer.scheduler.plan_fetch(context.session.id.shard, self.max_messages);
        let miscounted = context.update_shard(|shard| shard.buffer.take_miscounted());
        if miscounted.is_empty() {
            return self.await_memory(plan);
        }
        context.send(Task::Fetcher, Request::StoreAttempts(context.stored_as_waiting(&miscounted)));
        self.state = State::Correcting(miscounted, plan);
    }

    fn await_memory(&mut self, plan: FetchPlan) {
        self.state = if plan.messages.is_empty() { State::Idle } else { State::AwaitingMemory(plan) };
    }

    /// Ends a wait, because the shard is no longer being read. A request that was sent runs to its end.
    pub(super) fn pause(&mut self, context: &mut Context<'_>) {
        if matches!(self.state, State::BackingOff { .. } | State::AwaitingMemory(_)) {
            self.abort(context);
        }
    }

    /// Gives up the work in progress. The buffer plans its fetch again.
    pub(super) fn abort(&mut self, context: &mut Context<'_>) {
        context.abort(Task::Fetcher);
        context.release_memory(Task::Fetcher);
        if let State::Correcting(miscounted, _) = std::mem::replace(&mut self.state, State::Idle) {
            context.update_shard(|shard| shard.buffer.restore_miscounted(miscounted));
        }
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        match (&mut self.state, answer) {
            (State::Correcting(_, plan), Ok(_)) => {
                let plan = std::mem::take(plan);
                self.await_memory(plan);
            }
            (State::Claiming(claim, plan), Ok(reply)) => match claim.on_reply(context, reply) {
                Ok(None) => {}
                Ok(Some(fetched)) => {
                    context.update_shard(|shard| shard.finish_fetch(plan, fetched));
                    context.release_memory(Task::Fetcher);
                    self.state = if plan.fills_retry_pool() {
                        State::BackingOff { until: context.now + LINGER }
                    } else {
                        State::Idle
                    };
                    self.backoff.reset();
                    self.max_messages = self.max_messages.saturating_mul(2);
                }
                Err(failure) => self.recover(context, failure),
            },
            (_, Err(failure)) => self.recover(context, failure),
            (State::Idle | State::BackingOff { .. } | State::AwaitingMemory(_), Ok(_)) => {}
        }
    }

    fn recover(&mut self, context: &mut Context<'_>, failure: RequestError) {
        if let State::Claiming(_, plan) = &self.state
            && failure.may_have_run()
        {
            self.max_messages = plan.messages.len().min(self.max_messages).div_ceil(2);
        }
        self.abort(context);
        context.report_failure(Work::Fetch, failure, self.backoff.retries() > 0);
        let delay = context.consumer.random.spread(self.backoff.next_delay());
        self.state = State::BackingOff { until: context.now + delay };
    }
}
