//! The outputs of the core, which its driver executes.

use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::FencingToken;
use thiserror::Error;

use super::event::CallKind;
use super::notice::Notice;
use super::request::Request;
use crate::model::entry::Entry;
use crate::model::ids::{CallId, ConsumerId, RequestId, SessionId, Ticket};
use crate::model::lease::Lease;

/// An output of [`ConsumerCore::handle`](crate::ConsumerCore::handle). A driver executes them in order.
#[derive(Debug)]
pub enum Action {
    /// Pass an [`Event::Tick`](crate::Event::Tick) at this time. It replaces any earlier such action.
    WakeAt(Duration),
    /// Pass an [`Event::Tick`](crate::Event::Tick) to another consumer of the process.
    WakeConsumer(ConsumerId),

    /// The member has a new session of the shard with this index.
    AddSession { session: SessionId, shard: u32, lease: Box<Lease> },
    /// The session has this lease from now on.
    UpdateLease(SessionId, Box<Lease>),
    /// Run the application's callback, if it has one, and then pass
    /// [`Event::CallbackEnded`](crate::Event::CallbackEnded).
    RunCallback(SessionId, Callback),
    /// Cancel the running callback. It must still be reported as ended.
    CancelCallback(SessionId),
    /// The session begins to read its shard, and may send [`Request::AwaitMessage`].
    StartWatching(SessionId),
    /// The session has ended, although its calls may go on.
    StopWatching(SessionId),
    /// Pass the shard's [drain progress](crate::ConsumerCore::drain_progress) to the membership now.
    Release(u32),
    /// The last retained key of a session has ended or was lost.
    HandoffEnded,
    /// No later action names the session.
    RemoveSession(SessionId),
    /// Tell the membership that a message of this epoch waits for the watermark.
    AwaitWatermark(u64),
    /// Whether the member has to stay out of its group, because it has too many overdue calls.
    StayOut(bool),

    /// Send a request, and pass its result to [`Event::Answered`](crate::Event::Answered).
    Send(RequestId, Box<Request>),
    /// The core no longer waits for the answer. If the request has not been sent, it must not be.
    Abort(RequestId),

    /// Give a message to the handler of the current event.
    Deliver(Delivered),
    /// The handler of the current event has to wait until this call is [prepared](Action::Prepared).
    Reserve(CallId),
    /// Have the reserved handler pass [`Event::HandlerReady`](crate::Event::HandlerReady).
    Prepared(CallId),
    /// Have one waiting handler ask again.
    WakeHandler,
    /// Stop the call's handler. If that is not possible, ask it to stop, and then pass
    /// [`Event::CancellationDelivered`](crate::Event::CancellationDelivered).
    Cancel(CallId, Cancellation),
    /// The call is overdue and no longer counts towards `concurrency`. Start another handler in its place.
    ReplaceHandler(CallId),

    /// Log or count something that has happened in a shard.
    Report { shard: u32, notice: Notice },
}

/// A callback of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Callback {
    Assigned,
    Revoked,
    Lost,
}

/// The reason for which a call is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Cancellation {
    /// It has exceeded this `handler_timeout`.
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
    /// Its shard or retained key was lost, or the drain has timed out.
    #[error("cancelled because the shard was lost or its drain timed out")]
    LeaseEnded,
    /// A request has skipped its messages. This does not make it overdue, so one of the other reasons can follow.
    #[error("cancelled on request")]
    Requested,
}

/// A message whose attempt starts.
#[derive(Debug)]
pub struct Delivered {
    pub ticket: Ticket,
    pub kind: CallKind,
    pub session: SessionId,
    pub entry: Arc<Entry>,
    pub fencing_token: Option<FencingToken>,
    /// Includes this attempt.
    pub delivery_count: u64,
    pub last_error: Option<Arc<str>>,
}
