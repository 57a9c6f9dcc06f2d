//! Describes the core's state to its driver, for heartbeats, health reports and the shutdown.

use std::collections::BTreeMap;
use std::time::Duration;

use super::ConsumerCore;
use crate::model::ids::{ConsumerId, SessionId};
use crate::model::lease::{Phase, SessionEnd};
use crate::schedule::{FailedMessage, Shard};
use crate::session::{Session, SessionStatus};

impl ConsumerCore {
    /// Returns how many handler calls may run at once.
    #[must_use]
    pub fn concurrency(&self) -> u32 {
        self.consumer.settings.concurrency
    }

    /// See [`Settings::key_batch_size`](crate::Settings::key_batch_size).
    #[must_use]
    pub fn key_batch_size(&self) -> Option<usize> {
        self.consumer.settings.key_batch_size
    }

    #[must_use]
    pub fn id(&self) -> ConsumerId {
        self.consumer.id
    }

    fn active_sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions.iter().filter(|session| session.is_active(&self.consumer))
    }

    /// Returns the sessions that have not ended, and the lost ones that still have calls, ordered by shard.
    pub fn sessions(&self) -> impl Iterator<Item = SessionStatus> {
        self.active_sessions().map(|session| session.status(&self.consumer))
    }

    /// Returns the number of messages to report for a revoked shard. Zero releases it.
    #[must_use]
    pub fn drain_progress(&self, shard: u32) -> u64 {
        let session = self.sessions.newest(shard).filter(|session| session.is_active(&self.consumer));
        session.map_or(0, |session| session.status(&self.consumer).in_flight.max(1))
    }

    /// Returns a lost shard that has a read or a call in progress. The member must not rejoin until there
    /// is none.
    ///
    /// A rejoin lets the coordinator reassign the member's old shards immediately (protocol: "Heartbeat
    /// processing").
    #[must_use]
    pub fn obstacle_to_rejoin(&self) -> Option<SessionStatus> {
        self.sessions().find(|session| {
            session.phase == Phase::Lost && (session.progress.running > 0 || session.is_loading)
        })
    }

    /// Returns whether the consumer has stopped handing out messages for good.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.consumer.is_closed()
    }

    /// Returns whether the member has left its group for good, or was aborted.
    #[must_use]
    pub fn is_terminated(&self) -> bool {
        self.consumer.terminated_at.is_some()
    }

    /// Returns whether the member has to stay out of its group until an overdue call ends.
    #[must_use]
    pub fn has_too_many_overdue(&self) -> bool {
        self.calls.is_at_overdue_limit(self.consumer.settings.max_overdue)
    }

    /// Returns when the consumer stops waiting for its handlers, if it is stopping.
    #[must_use]
    pub fn stop_deadline(&self) -> Option<Duration> {
        self.consumer.stop_deadline()
    }

    /// Returns how each shard has last ended since the consumer was closed.
    #[must_use]
    pub fn stop_outcomes(&self) -> &BTreeMap<u32, SessionEnd> {
        &self.consumer.stop_outcomes
    }

    #[must_use]
    pub fn has_retained_keys(&self) -> bool {
        self.sessions.iter().any(Session::has_handoff)
    }

    /// Returns whether the shutdown waits for some sessions or retained keys, and all of them wait for a handler
    /// that has ignored its cancellation.
    #[must_use]
    pub fn has_only_stuck_handlers(&self, now: Duration) -> bool {
        let awaits_handoffs = self.consumer.settings.stop_awaits_retained_keys();
        let remains = |session: &&Session| {
            session.is_active(&self.consumer) || (awaits_handoffs && session.has_handoff())
        };
        let mut remaining = self.sessions.iter().filter(remains).peekable();
        remaining.peek().is_some() && remaining.all(|session| session.is_stuck(&self.consumer, now))
    }

    /// Returns the number of messages that the application is processing.
    #[must_use]
    pub fn running_messages(&self) -> usize {
        self.consumer.scheduler.shards().map(|shard| shard.progress.running).sum()
    }

    /// Returns the bytes of all buffers, and of the reads and fetches that are in progress.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.consumer.budget.used(self.consumer.scheduler.bytes())
    }

    /// Returns whether a session waits for a call that has not reached `handler_timeout`: its own, or any
    /// other while keys lack handlers.
    #[must_use]
    pub fn waits_for_long_call(&self, session: SessionId, now: Duration) -> bool {
        let timeout = self.consumer.settings.handler_timeout;
        let has_call =
            |shard: &Shard| shard.newest_running_since().is_some_and(|since| now < since + timeout);
        let scheduler = &self.consumer.scheduler;
        let lacks_handlers = self.consumer.idle_handlers == 0 || scheduler.keeps_handlers_from_tenants();
        self.messages(session).is_some_and(has_call) || (lacks_handlers && scheduler.shards().any(has_call))
    }

    /// Returns a session's oldest message that has failed and blocks its key.
    #[must_use]
    pub fn oldest_failure(&self, session: SessionId) -> Option<FailedMessage> {
        self.messages(session)?.buffer.oldest_failure()
    }

    /// Returns whether a session's shard is not read because of the limit on parked messages.
    #[must_use]
    pub fn is_at_parked_limit(&self, session: SessionId) -> bool {
        self.messages(session).is_some() && self.consumer.scheduler.is_at_parked_limit(session.shard)
    }

    fn messages(&self, session: SessionId) -> Option<&Shard> {
        self.sessions.get(session).map(|_| self.consumer.scheduler.shard(session.shard))
    }
}
