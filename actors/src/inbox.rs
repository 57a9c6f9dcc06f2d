//! What waits for one group: a bounded queue that outlives the actor that works on it.
//!
//! Commands are not kept in the actix mailbox. A mailbox that is flooded is drained before anything else of
//! the actor runs, so a turn's completion and the timers would wait behind new requests; and what is in it
//! is lost with the actor. Here at most one `Wake` is in the mailbox, and a fresh actor finds the queue as
//! the crashed one left it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use actix::Addr;
use rsc_core::Command;
use rsc_protocol::HeartbeatResponse;
use rsc_protocol::admin::{DeleteGroupRequest, GroupResponse};
use tokio::sync::oneshot;
use tracing::Span;

use crate::group_actor::{GroupActor, Wake};
use crate::refusal::CoordinatorError;
use crate::{gathering, meter};

/// Something asked of one group.
#[derive(Debug)]
pub(crate) enum Request {
    /// A command for the state machine.
    Command(Command),
    /// Delete the group (protocol 3); a turn of its own.
    Delete(DeleteGroupRequest),
}

/// What a request is answered with.
#[derive(Debug)]
pub(crate) enum Response {
    /// The answer to a heartbeat.
    Heartbeat(Box<HeartbeatResponse>),
    /// The group as it was when it was deleted.
    Deleted(Box<GroupResponse>),
    /// A membership that an operator ended.
    Evicted(rsc_core::Evicted),
    /// Done, nothing to say.
    Done,
}

pub(crate) type Reply = Result<Response, CoordinatorError>;

/// A request and who waits for its answer. Nobody may: a caller that went away disturbs nothing.
#[derive(Debug)]
pub(crate) struct Envelope {
    pub(crate) request: Request,
    pub(crate) reply: oneshot::Sender<Reply>,
    /// What it is part of, for traces.
    pub(crate) span: Span,
}

impl Envelope {
    pub(crate) fn respond(self, reply: Reply) {
        meter::replied(&reply);
        // An error means that the caller has gone; what was recorded stands.
        let _gone = self.reply.send(reply);
    }
}

/// Why nothing is queued for a group any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The group is gone; whoever asks again looks at the store first.
    GroupAbsent,
    /// The process is terminating.
    Terminating,
}

/// Why a request was not queued.
#[derive(Debug)]
pub(crate) enum PushError {
    /// As many as allowed are waiting.
    Full,
    /// See [`Closed`]; the request comes back.
    Closed(CloseReason, Request, oneshot::Sender<Reply>),
}

/// What a turn is about.
#[derive(Debug)]
pub(crate) enum Work {
    /// Commands that are decided on together.
    Batch(Vec<Envelope>),
    /// One deletion.
    Delete(DeleteGroupRequest, oneshot::Sender<Reply>, Span),
}

impl Work {
    /// A command of the actor's own, for whose answer nobody waits.
    pub(crate) fn internal(command: Command) -> Self {
        let (reply, _) = oneshot::channel();
        Work::Batch(vec![Envelope { request: Request::Command(command), reply, span: Span::none() }])
    }

    /// What the requests are part of.
    pub(crate) fn spans(&self) -> impl Iterator<Item = &Span> {
        let (batch, deletion) = match self {
            Work::Batch(requests) => (requests.as_slice(), None),
            Work::Delete(_, _, span) => (&[][..], Some(span)),
        };
        batch.iter().map(|envelope| &envelope.span).chain(deletion)
    }
}

#[derive(Default)]
struct State {
    queue: VecDeque<Envelope>,
    closed: Option<CloseReason>,
    /// The actor has been told and has not looked yet.
    woken: bool,
    /// Somebody thinks that time alone has work for the group.
    tick_requested: bool,
    actor: Option<Addr<GroupActor>>,
}

impl State {
    fn commands(&mut self, limit: usize) -> Vec<Envelope> {
        let is_command = |envelope: &Envelope| matches!(envelope.request, Request::Command(_));
        let count = self.queue.iter().take(limit).take_while(|envelope| is_command(envelope)).count();
        meter::dequeued(count);
        self.queue.drain(..count).collect()
    }
}

/// The queue of one group.
pub(crate) struct Inbox {
    state: Mutex<State>,
    capacity: usize,
}

impl Inbox {
    pub(crate) fn new(capacity: usize) -> Self {
        Inbox { state: Mutex::default(), capacity }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes `actor` the one that is woken; it is woken at once if something waits.
    pub(crate) fn attach(&self, actor: Addr<GroupActor>) {
        let mut state = self.state();
        if !state.queue.is_empty() || state.tick_requested || state.closed.is_some() {
            actor.do_send(Wake);
        }
        state.actor = Some(actor);
    }

    fn wake(state: &mut State) {
        if !std::mem::replace(&mut state.woken, true)
            && let Some(actor) = &state.actor
        {
            // `do_send` ignores the mailbox's capacity; there is at most one of these in it.
            actor.do_send(Wake);
        }
    }

    /// Queues a request; the answer comes through `reply`.
    pub(crate) fn push(
        self: &Arc<Self>,
        request: Request,
        reply: oneshot::Sender<Reply>,
    ) -> Result<(), PushError> {
        let mut state = self.state();
        if let Some(closed) = state.closed {
            return Err(PushError::Closed(closed, request, reply));
        }
        if state.queue.len() >= self.capacity {
            return Err(PushError::Full);
        }
        state.queue.push_back(Envelope { request, reply, span: Span::current() });
        meter::enqueued(1);
        if !gathering::defer_wake(self) {
            Self::wake(&mut state);
        }
        Ok(())
    }

    /// Wakes the actor, unless it has taken everything meanwhile.
    pub(crate) fn wake_if_not_empty(&self) {
        let mut state = self.state();
        if !state.queue.is_empty() {
            Self::wake(&mut state);
        }
    }

    /// Asks the actor to look whether time alone has work to do.
    pub(crate) fn request_tick(&self) {
        let mut state = self.state();
        state.tick_requested = true;
        Self::wake(&mut state);
    }

    /// Whether somebody has asked since the last call.
    pub(crate) fn take_tick_request(&self) -> bool {
        std::mem::take(&mut self.state().tick_requested)
    }

    /// The next requests in order: up to `limit` commands, or one deletion. `None`: nothing waits. From then
    /// on the actor is told again of what comes.
    pub(crate) fn take(&self, limit: usize) -> Option<Work> {
        let mut state = self.state();
        // An actor that gets work looks again by itself when that is done.
        state.woken = !state.queue.is_empty();
        if state.tick_requested {
            // It came after the actor asked, while that counted as woken.
            Self::wake(&mut state);
        }
        match state.queue.pop_front() {
            Some(Envelope { request: Request::Delete(request), reply, span }) => {
                meter::dequeued(1);
                return Some(Work::Delete(request, reply, span));
            }
            Some(first) => state.queue.push_front(first),
            None => return None,
        }
        Some(Work::Batch(state.commands(limit)))
    }

    /// The commands that have come since: up to `limit`, and none that came behind a deletion.
    pub(crate) fn take_commands(&self, limit: usize) -> Vec<Envelope> {
        self.state().commands(limit)
    }

    /// Queues nothing any more; returns what was waiting.
    pub(crate) fn close(&self, reason: CloseReason) -> Vec<Envelope> {
        let mut state = self.state();
        state.closed = Some(reason);
        state.actor = None;
        let rest: Vec<Envelope> = state.queue.drain(..).collect();
        meter::dequeued(rest.len());
        rest
    }

    /// Closes the queue of a group that is gone, unless something waits.
    pub(crate) fn close_if_empty(&self) -> bool {
        let mut state = self.state();
        if !state.queue.is_empty() {
            return false;
        }
        state.closed = Some(CloseReason::GroupAbsent);
        state.actor = None;
        true
    }

    /// Whether the queue was closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.state().closed.is_some()
    }

    /// Requests that wait.
    pub(crate) fn depth(&self) -> usize {
        self.state().queue.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nudge_that_comes_while_the_actor_looks_for_work_wakes_it_again() {
        let inbox = Arc::new(Inbox::new(1));
        inbox.push(Request::Command(Command::Tick), oneshot::channel().0).unwrap();
        assert!(inbox.take(1).is_some() && !inbox.take_tick_request());
        inbox.request_tick();
        assert!(inbox.take(1).is_none() && inbox.state().woken);
        assert!(inbox.take_tick_request() && inbox.take(1).is_none() && !inbox.state().woken);
    }
}
