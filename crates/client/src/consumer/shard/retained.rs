//! Waits for the keys that former owners of the shard have retained (protocol: "Retained keys").
//!
//! This is the new owner's side, and [`handoff`](super::handoff) is the former owner's. The shard's
//! reader runs it between its reads, so that a claim cannot overtake its scan of the pending messages.

use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::{ExpiryWatch, RetainedKeys};
use rsc_redis::CommandError;

use super::fence;
use super::session::ShardSession;
use crate::consumer::context::Context;
use crate::consumer::schedule::RetainedMessages;

/// The interval between two polls grows within this range, because most handlers end soon.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Lua cannot unpack more than about 8,000 values.
const MAX_EXPIRED_PER_POLL: usize = 1_000;

/// The keys of a shard that former owners have retained.
pub(super) struct RetainedWatch {
    /// The messages whose handlers may still be running.
    running: RetainedMessages,
    /// The messages whose records are gone. Their keys wait until the pending ones are claimed.
    ended: RetainedMessages,
    expiry: ExpiryWatch,
    poll_interval: Backoff,
    poll_at: Duration,
}

impl RetainedWatch {
    pub(super) fn new() -> Self {
        RetainedWatch {
            running: RetainedMessages::new(),
            ended: RetainedMessages::new(),
            expiry: ExpiryWatch::default(),
            poll_interval: Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
            poll_at: Duration::ZERO,
        }
    }

    /// Returns the time until the next [poll](Self::poll).
    pub(super) fn until_due(&self, context: &Context) -> Duration {
        if self.running.is_empty() { Duration::MAX } else { self.poll_at.saturating_sub(context.clock.now()) }
    }

    /// Removes the records that are no longer renewed, and notes which ones are gone.
    pub(super) async fn poll(&mut self, session: &ShardSession) -> Result<(), CommandError> {
        let context = &session.context;
        let mut expired = self.expiry.expired(context.clock.now());
        expired.truncate(MAX_EXPIRED_PER_POLL);
        let Some(records) = fence::poll_retained(session, &expired).await? else { return Ok(()) };
        context.redis_activity.record_success();
        session.record_read();
        let keys = expired.iter().filter(|record| !records.0.contains_key(&record.record_id)).count();
        if keys > 0 {
            log!(
                warn,
                context.group,
                shard = session.key(),
                keys,
                "former owner stopped renewing its retained keys"
            );
        }
        self.observe(session, &records);
        Ok(())
    }

    /// Holds the keys of `records`, which Redis has just returned.
    pub(super) fn observe(&mut self, session: &ShardSession, records: &RetainedKeys) {
        let now = session.context.clock.now();
        self.expiry.observe(records, now);
        self.poll_at = now + self.poll_interval.next_delay();

        let mut running = running_in_this_consumer(session);
        for record in records.0.values() {
            running.extend(record.ids.iter().map(|id| (*id, record.key_hash)));
        }
        if running != self.running {
            self.ended.extend(std::mem::replace(&mut self.running, running));
            self.ended.retain(|id, _| !self.running.contains_key(id));
            self.hold_keys(session);
        }
    }

    /// Returns the messages whose records are gone, in order.
    pub(super) fn ended(&self) -> Vec<EntryId> {
        self.ended.keys().copied().collect()
    }

    /// Lets the keys of the [ended](Self::ended) messages continue.
    pub(super) fn free_ended(&mut self, session: &ShardSession) {
        self.ended.clear();
        self.hold_keys(session);
    }

    fn hold_keys(&self, session: &ShardSession) {
        session.messages.update(|shard| shard.set_retained(&self.running, &self.ended));
    }
}

/// Returns the shard's messages that earlier sessions have retained, and that have no result.
///
/// A handler that cannot be cancelled outlives its record. Other consumers cannot know that, but this
/// one must not run the key beside it.
fn running_in_this_consumer(session: &ShardSession) -> RetainedMessages {
    let mut running = RetainedMessages::new();
    let sessions = session.messages.dispatcher.sessions();
    for earlier in sessions.iter().filter(|other| other.lease.index == session.lease.index) {
        earlier.messages.inspect(|shard| {
            for call in shard.retained_calls.values().filter(|call| call.is_running()) {
                running.extend(call.ids().map(|id| (id, call.key_hash)));
            }
        });
    }
    running
}
