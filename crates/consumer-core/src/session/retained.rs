//! Waits for the keys that former owners of the shard have retained (protocol: "Retained keys").
//!
//! This is the new owner's side, and [`handoff`](super::handoff) is the former owner's. The shard's
//! reader runs it between its reads, so that a claim cannot overtake its scan of the pending messages.

use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::{ExpiredRecord, ExpiryWatch, RetainedKeys};

use super::context::Context;
use super::fence;
use crate::interface::notice::Notice;
use crate::interface::request::OwnerStep;
use crate::model::ids::Task;
use crate::schedule::RetainedMessages;

/// The interval between two polls grows within this range, because most handlers end soon.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Lua cannot unpack more than about 8,000 values.
const MAX_EXPIRED_PER_POLL: usize = 1_000;

/// The keys of a shard that former owners have retained.
#[derive(Debug)]
pub(super) struct RetainedWatch {
    /// The records as they were last read.
    records: RetainedKeys,
    /// The messages whose handlers may still be running.
    running: RetainedMessages,
    /// The messages that are no longer retained. Their keys wait until the pending ones are claimed.
    ended: RetainedMessages,
    expiry: ExpiryWatch,
    /// The records that the last poll was to remove.
    expired: Vec<ExpiredRecord>,
    poll_interval: Backoff,
    poll_at: Duration,
}

impl RetainedWatch {
    pub(super) fn new() -> Self {
        RetainedWatch {
            records: RetainedKeys::default(),
            running: RetainedMessages::new(),
            ended: RetainedMessages::new(),
            expiry: ExpiryWatch::default(),
            expired: Vec::new(),
            poll_interval: Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
            poll_at: Duration::ZERO,
        }
    }

    /// Returns the time of the next [poll](Self::poll), if a key is retained.
    pub(super) fn next_poll(&self) -> Option<Duration> {
        (!self.running.is_empty()).then_some(self.poll_at)
    }

    /// Removes the records that are no longer renewed, and asks for the others.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) {
        self.expired = self.expiry.expired(context.now);
        self.expired.truncate(MAX_EXPIRED_PER_POLL);
        fence::send(context, Task::Reader, OwnerStep::PollRecords(self.expired.clone()));
    }

    /// Applies the reply to a poll. The takeover has read the keys, because no record is added after it.
    pub(super) fn on_polled(&mut self, context: &mut Context<'_>, polled: RetainedKeys) {
        let mut records = std::mem::take(&mut self.records);
        records.update(polled);
        self.observe(context, records);
    }

    /// Holds the keys of `records`, which Redis has just returned, and notes which keys have ended.
    pub(super) fn observe(&mut self, context: &mut Context<'_>, records: RetainedKeys) {
        let removed =
            self.expired.drain(..).filter(|record| !records.0.contains_key(&record.record_id)).count();
        if removed > 0 {
            context.report(Notice::RecordsExpired(removed));
        }
        self.expiry.observe(&records, context.now);
        self.poll_at = context.now + self.poll_interval.next_delay();

        let mut running = running_in_this_consumer(context);
        for (_, key) in records.running().filter(|_| !mutant!(RecordsIgnored)) {
            running.extend(key.ids.iter().map(|id| (*id, key.key_hash)));
        }
        self.records = records;
        if running != self.running {
            self.ended.extend(std::mem::replace(&mut self.running, running));
            self.ended.retain(|id, _| !self.running.contains_key(id));
            self.hold_keys(context);
        }
    }

    /// Returns the messages that are no longer retained, in order.
    pub(super) fn ended(&self) -> impl Iterator<Item = EntryId> {
        self.ended.keys().copied()
    }

    /// Lets the keys of the [ended](Self::ended) messages continue.
    pub(super) fn free_ended(&mut self, context: &mut Context<'_>) {
        self.ended.clear();
        self.hold_keys(context);
    }

    fn hold_keys(&self, context: &mut Context<'_>) {
        let none = RetainedMessages::new();
        let ended = if mutant!(KeyFreedBeforeClaim) { &none } else { &self.ended };
        context.update_shard(|shard| shard.buffer.set_retained(&self.running, ended));
    }
}

/// Returns the shard's messages that earlier sessions have retained, and that have no result.
///
/// A delivery that the application has pulled can outlive its record. Other consumers cannot know that,
/// but this one must not run the key beside it.
fn running_in_this_consumer(context: &Context<'_>) -> RetainedMessages {
    let mut running = RetainedMessages::new();
    for earlier in context.consumer.scheduler.shards_with_index(context.session.index) {
        for call in earlier.retained_calls.values().filter(|call| call.is_running()) {
            running.extend(call.ids().map(|id| (id, call.key_hash)));
        }
    }
    running
}
