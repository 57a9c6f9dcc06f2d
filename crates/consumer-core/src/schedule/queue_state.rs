//! The state of a key (`docs/internals/consumer.md`).
//!
//! Only [`KeyQueue`](super::key_queue::KeyQueue) changes it.

use std::time::Duration;

use super::lane::Lane;

/// The state of a key's first unfinished message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueState {
    /// It waits for its turn.
    Queued(Wait),
    /// It has been in a call since this time.
    Running { since: Duration },
    /// Its call, which began at this time, has timed out or lost its shard, and has not ended.
    Overdue { since: Duration },
    /// It has failed or crashed, and waits for its retry.
    Failing(Wait),
    /// It was declined or interrupted, and waits for its next attempt.
    Delayed(Wait),
    /// It waits for work outside its session.
    Held(HeldBy),
    /// An operator has asked to skip it, and it waits to be dead-lettered or discarded.
    Skipping,
}

/// The work outside its session for which a key waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeldBy {
    /// Messages in another shard that were published before a resize.
    OlderMessages,
    /// A call that a former owner of the shard is still running.
    FormerOwner,
    /// An overdue call in an earlier session, another shard or another consumer of the process.
    OverdueCall,
}

/// The next thing that a key needs before it can run. It gets them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// The end of its delay, at this time.
    Time(Duration),
    /// The process's turn for prime suspects.
    SuspectTurn,
    /// Its first message in memory.
    Payload,
    /// A free handler, for which it waits in this lane.
    Handler(Lane),
}

/// The result of the last attempt of a key's first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastAttempt {
    Failed,
    Declined,
    /// There was none, or it was interrupted.
    Inconclusive,
}

impl QueueState {
    /// Returns the state of a key that nothing holds back but `wait`.
    pub(super) fn waiting(wait: Wait, last_attempt: LastAttempt) -> Self {
        match (last_attempt, wait) {
            (LastAttempt::Failed, _) => QueueState::Failing(wait),
            (LastAttempt::Declined, _) | (LastAttempt::Inconclusive, Wait::Time(_) | Wait::SuspectTurn) => {
                QueueState::Delayed(wait)
            }
            (LastAttempt::Inconclusive, Wait::Payload | Wait::Handler(_)) => QueueState::Queued(wait),
        }
    }

    pub(super) fn wait(self) -> Option<Wait> {
        match self {
            QueueState::Queued(wait) | QueueState::Failing(wait) | QueueState::Delayed(wait) => Some(wait),
            QueueState::Running { .. }
            | QueueState::Overdue { .. }
            | QueueState::Held(_)
            | QueueState::Skipping => None,
        }
    }

    /// Returns the lane in which the key waits for a handler, if it is ready to run.
    pub(super) fn lane(self) -> Option<Lane> {
        match self.wait()? {
            Wait::Handler(lane) => Some(lane),
            Wait::Time(_) | Wait::SuspectTurn | Wait::Payload => None,
        }
    }

    /// Returns whether the key waits for its time or for a turn. All of its messages are then parked.
    pub(super) fn is_blocked(self) -> bool {
        matches!(self.wait(), Some(Wait::Time(_) | Wait::SuspectTurn))
    }

    /// Returns whether the key waits for parked messages, after which it chooses its lane.
    pub(super) fn awaits_fetch(self) -> bool {
        self.wait() == Some(Wait::Payload)
    }

    /// Returns whether the key needs only its messages in memory and a handler.
    pub(super) fn is_due(self) -> bool {
        self.awaits_fetch() || self.lane().is_some()
    }

    pub(super) fn is_held(self) -> bool {
        matches!(self, QueueState::Held(_))
    }

    /// Returns when the key's messages were handed out, if they are in a call of this session.
    pub(super) fn in_call_since(self) -> Option<Duration> {
        match self {
            QueueState::Running { since } | QueueState::Overdue { since } => Some(since),
            QueueState::Queued(_)
            | QueueState::Failing(_)
            | QueueState::Delayed(_)
            | QueueState::Held(_)
            | QueueState::Skipping => None,
        }
    }
}
