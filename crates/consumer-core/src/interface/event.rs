//! The inputs of the core, with which a driver says what has happened.

use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::AssignedShard;

use super::request::Answer;
use crate::model::ids::{CallId, RequestId, SessionId, Ticket};
use crate::model::lease::Membership;
use crate::model::settings::BatchLimits;
use crate::model::watermarks::Watermarks;

/// An input to [`ConsumerCore::handle`](crate::ConsumerCore::handle).
#[derive(Debug)]
pub enum Event<'a> {
    /// The consumer has drawn its `instanceId`, which also seeds its random numbers. This comes first.
    Started {
        instance_id: &'a str,
    },
    /// The time of an [`Action::WakeAt`](crate::Action::WakeAt) has come, or the driver was asked to by an
    /// [`Action::WakeConsumer`](crate::Action::WakeConsumer).
    Tick,

    /// The member's lease was renewed or has ended.
    MembershipChanged(Membership),
    /// A heartbeat response has listed these shards as the member's. It precedes that response's
    /// [`Event::ShardAssigned`].
    ShardsConfirmed {
        shards: &'a [AssignedShard],
        watermarks: &'a Watermarks,
    },
    ShardAssigned {
        shard: AssignedShard,
        watermarks: &'a Watermarks,
    },
    /// The shard has to be drained. `obstacle` says why its running calls cannot be finished, if so.
    ShardRevoked {
        shard: u32,
        obstacle: Option<Obstacle>,
    },
    ShardLost {
        shard: u32,
    },
    /// The application has suspended the consumer, and wants the calls of all drains cancelled. They retain
    /// no keys, because the application may be frozen. The calls of
    /// [remote handlers](crate::Settings::has_remote_handlers) go on instead, and do retain their keys.
    Suspended,
    /// The application has asked the consumer to stop. The member's shards are revoked separately.
    StopRequested,
    /// The process that runs the handlers has ended. The consumer stops as after [`Event::StopRequested`],
    /// but its calls count as crashed.
    ApplicationCrashed,
    /// The member has left its group for good. Retained calls go on.
    Left,
    /// The member was rejected, or the consumer was dropped. Its shards are lost, and all calls are
    /// cancelled. A retained one keeps its key until it ends.
    Aborted,
    /// The application's callback for the session has returned, or was cancelled.
    CallbackEnded(SessionId),

    /// A request has got its reply, has got none, or was not sent.
    Answered(RequestId, Answer),

    /// The application has new values for these two [`Settings`](crate::Settings).
    ///
    /// Both depend on the kind of its handler. In Python, a consumer can start before it is given its handler,
    /// so they are not known when the core is created.
    HandlersChanged {
        concurrency: u32,
        key_batch_size: Option<usize>,
    },
    /// A handler asks for messages. `has_waited` says that it got none when it last asked.
    ///
    /// The actions then have an [`Action::Deliver`](crate::Action::Deliver) for each message, or an
    /// [`Action::Reserve`](crate::Action::Reserve). With neither, the handler waits for an
    /// [`Action::WakeHandler`](crate::Action::WakeHandler).
    HandlerFree {
        limits: BatchLimits,
        kind: CallKind,
        has_waited: bool,
    },
    /// A handler that was waiting for messages no longer is.
    HandlerLeft,
    /// The reserved handler has heard that its call is prepared. It gets the messages that may still
    /// start. If there are none, it is free again.
    HandlerReady(CallId),
    /// The reserved handler no longer waits for its call.
    ReservationDropped(CallId),
    /// The handler of a cancelled call has been asked to stop, and has not ended.
    CancellationDelivered(CallId),
    /// The application has returned one outcome for these messages.
    CallEnded {
        messages: &'a [Ticket],
        outcome: &'a Outcome,
    },
}

/// The reason why waiting for the calls of a drain is of no use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// See [`Event::Suspended`].
    Suspension,
    /// The consumer cannot use Redis, so it could store no result.
    Redis,
}

/// The kind of application code that runs a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A handler, which has `handler_timeout` and is cancelled with its lease.
    Handler,
    /// An application that pulls messages. It is never cancelled, and settles each message by itself.
    Pull,
}

/// How the application's work on one or more messages has ended.
#[derive(Clone, Debug)]
pub enum Outcome {
    Handled,
    /// `error` is the text that is logged and stored.
    Failed {
        error: Arc<str>,
        kind: FailureKind,
    },
    /// The handler wants the messages again after this delay. The attempt does not count.
    Declined(Duration),
    /// The handler was stopped for this reason. The attempt counts, but is no failure.
    Interrupted(Arc<str>),
    /// The handler has given up waiting for its work, which may go on for `remaining`. The key waits that long,
    /// also in the shard's next owner. Only a call with one message can end like this.
    Unfinished {
        error: Arc<str>,
        remaining: Duration,
        /// If false, the attempt counts as interrupted.
        is_failure: bool,
    },
    /// A request has cancelled the call. The attempt does not count.
    CancelledOnRequest,
    /// The process that ran the handler has died with this error.
    Crashed(Arc<str>),
    /// The application did not start on the messages.
    Released,
}

/// The cause of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    Error,
    /// No retry can fix the error.
    Permanent,
    Panic,
    Timeout,
    Undecodable,
}
