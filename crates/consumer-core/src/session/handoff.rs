//! Lets running calls retain their keys while their shard moves on (protocol: "Retained keys").
//!
//! This is the former owner's side, and [`retained`](super::retained) is the new owner's. A [`Handoff`]
//! outlives its session's ownership and even the membership, so it needs neither the member's lease
//! nor the owner's entry in the fence. Its only authority is that its record still exists.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::{EndedKeys, Record, RetainedKey};

use super::context::{Context, REQUEST_BACKOFF};
use crate::interface::error::RequestError;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, OwnerStep, RecordResult, RecordUpdate, Reply, Request};
use crate::model::ids::Task;
use crate::model::lease::{Retained, SessionEnd};
use crate::schedule::{CallResult, QueueId};
use crate::shared::step::RECHECK_INTERVAL;

/// The record is renewed this many times per lease.
const RENEWALS_PER_LEASE: u32 = 10;
/// The pause after an update. Each one can write the bitmap of all keys, so results have to share them.
const UPDATE_PAUSE: Duration = Duration::from_millis(10);

/// The calls that a session leaves running when it releases its shard.
#[derive(Debug)]
pub(super) struct Handoff {
    record_id: String,
    /// The keys whose results are not stored yet, by their positions in the record.
    keys: BTreeMap<usize, Key>,
    /// The positions of those whose calls are running.
    positions: BTreeMap<QueueId, usize>,
    /// The positions of the others. An update has their results.
    ready: Vec<usize>,
    /// All keys whose calls have ended.
    ended: EndedKeys,
    /// How long the record protects its messages, from the sending of its last stamp.
    lease: Duration,
    pub(super) began_at: Duration,
    /// When the calls that ignore their cancellation lose their keys.
    renewed_until: Duration,
    state: State,
    renew_at: Duration,
    /// When to check the deadlines and the lease again.
    check_at: Duration,
    backoff: Backoff,
    /// `Drained` while every call has ended by itself and had its result stored.
    end: SessionEnd,
}

/// The running messages of one key.
#[derive(Debug)]
struct Key {
    queue_id: QueueId,
    key_hash: u32,
    /// Never empty.
    ids: Vec<EntryId>,
    /// The time by which the call should have ended.
    cancel_at: Duration,
}

#[derive(Debug)]
enum State {
    Idle,
    Updating { sent_at: Duration },
    Pausing { until: Duration },
}

impl Handoff {
    /// Retains the running calls' keys, and forgets the session's other unfinished messages.
    ///
    /// The shard cannot be resumed afterwards.
    pub(super) fn begin(context: &mut Context<'_>, revoked_at: Duration) -> Self {
        context.update_shard(|shard| shard.retain_running());
        let time_limit = context.settings().handler_timeout + context.settings().command_timeout;
        // A group's own rebalance timeout can be shorter than the time that a call may take. Only
        // `handoff_wait` lets a call outlast it.
        let rebalance_ends_at = revoked_at.saturating_add(context.consumer.membership.rebalance_timeout);
        let latest_cancel_at =
            if context.settings().handoff_wait.is_some() { Duration::MAX } else { rebalance_ends_at };
        let calls = context.shard().retained_calls.iter().map(|(queue_id, call)| Key {
            queue_id: *queue_id,
            key_hash: call.key_hash,
            ids: call.ids().collect(),
            cancel_at: latest_cancel_at.min(call.running_since + time_limit),
        });
        let mut keys: Vec<Key> = calls.collect();
        // The order of the calls is random, and a simulation must be repeatable.
        keys.sort_unstable_by_key(|key| key.ids[0]);
        // The messages stay under the member's lease until `start_lease`.
        let messages =
            keys.iter().enumerate().flat_map(|(position, key)| key.ids.iter().map(move |id| (*id, position)));
        context.change_lease().retained = Arc::new(messages.collect());
        context.change_lease().retained_keys = vec![Retained::Running; keys.len()];
        let renewed_until = keys.iter().map(|key| key.cancel_at).fold(rebalance_ends_at, Duration::max);
        Handoff {
            record_id: context.random_text(),
            positions: keys.iter().enumerate().map(|(position, key)| (key.queue_id, position)).collect(),
            keys: keys.into_iter().enumerate().collect(),
            ready: Vec::new(),
            ended: EndedKeys::default(),
            lease: context.consumer.membership.lease,
            began_at: context.now,
            renewed_until,
            state: State::Idle,
            renew_at: Duration::ZERO,
            check_at: Duration::ZERO,
            backoff: REQUEST_BACKOFF,
            end: SessionEnd::Drained,
        }
    }

    /// Returns the step that stores the record, with a new stamp.
    pub(super) fn store_record(&self, context: &mut Context<'_>) -> OwnerStep {
        let to_stored = |key: &Key| RetainedKey { key_hash: key.key_hash, ids: key.ids.clone() };
        let record = Record {
            member_id: context.settings().member_id.clone(),
            instance_id: context.consumer.instance_id.clone(),
            // Like the member's lease, this one is 90% of the time that others wait.
            lease_ms: u64::try_from((self.lease * 10).as_millis().div_ceil(9)).unwrap_or(u64::MAX),
            stamp: context.random_text(),
            keys: self.keys.values().map(to_stored).collect(),
            ended: EndedKeys::default(),
        };
        OwnerStep::StoreRecord { record_id: self.record_id.clone(), record }
    }

    /// Gives the retained messages the record's lease, after the record sent at `sent_at` is stored.
    pub(super) fn start_lease(&self, context: &mut Context<'_>, sent_at: Duration) {
        self.extend_lease(context, sent_at);
        context.report(Notice::KeysRetained(self.keys.len()));
    }

    fn extend_lease(&self, context: &mut Context<'_>, sent_at: Duration) {
        let expires_at = self.lease + if mutant!(RecordLeaseFromReply) { context.now } else { sent_at };
        context.change_lease().record_expires_at = Some(expires_at);
    }

    /// Renews the record and stores the results. Returns how the handoff has ended, once the record is
    /// removed or its lease has ended.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) -> Option<SessionEnd> {
        if context.has_reached(self.check_at) {
            self.check_at = context.now + RECHECK_INTERVAL;
            context.wake_at(self.check_at);
            self.enforce_deadlines(context);
        }
        if self.keys.is_empty() {
            context.abort(Task::Handoff);
            return Some(self.end);
        }
        match self.state {
            State::Idle => self.update_record(context),
            State::Pausing { until } if context.has_reached(until) => self.update_record(context),
            State::Pausing { .. } | State::Updating { .. } => {}
        }
        None
    }

    /// Cancels the calls that run out of time. This must not wait for Redis.
    fn enforce_deadlines(&mut self, context: &mut Context<'_>) {
        let is_stop_due = context.consumer.stop_deadline().is_some_and(|deadline| context.now >= deadline);
        if is_stop_due && context.cancel_handlers() {
            context.report(Notice::DrainTimedOut);
        }
        if !has_record_lease(context) {
            return self.lose(context, "the consumer timed out");
        }
        for (position, key) in &self.keys {
            if context.now >= key.cancel_at && context.lease().retained_keys[*position] == Retained::Running {
                context.change_lease().retained_keys[*position] = Retained::Cancelled;
            }
        }
        if context.now >= self.renewed_until {
            context.give_up_overdue_calls();
        }
    }

    /// Ends the leases of all keys without storing anything.
    fn lose(&mut self, context: &mut Context<'_>, reason: &'static str) {
        while let Some((position, key)) = self.keys.pop_first() {
            self.end = SessionEnd::Abandoned;
            end_lease(context, position);
            let succeeded = result_of(context, &key).map_or(0, |result| result.succeeded.len());
            context.report(Notice::RetainedKeyLost { id: key.ids[0], reason, succeeded });
        }
    }

    /// Sends the results that are ready, and with them a renewal. Without any, it waits until that is due.
    fn update_record(&mut self, context: &mut Context<'_>) {
        self.state = State::Idle;
        for queue_id in context.update_shard(|shard| std::mem::take(&mut shard.ended_retained_calls)) {
            if let Some(position) = self.positions.remove(&queue_id) {
                self.ready.push(position);
                self.ended.insert(position);
            }
        }
        // A handler that hangs after its cancellation must not keep its key for ever.
        let may_renew = context.now < self.renewed_until;
        if self.ready.is_empty() && !(may_renew && context.has_reached(self.renew_at)) {
            return;
        }
        let mut results = BTreeMap::new();
        for position in &self.ready {
            if let Some(key) = self.keys.get(position)
                && let Some(CallResult { succeeded, retried }) = result_of(context, key)
            {
                let store_attempts = context.stored_as_waiting(&retried);
                results.insert(*position, RecordResult { acknowledge: succeeded, store_attempts });
            }
        }
        let update = RecordUpdate {
            record_id: self.record_id.clone(),
            stamp: context.random_text(),
            results,
            ended: self.ended.clone(),
            is_last: self.ready.len() == self.keys.len(),
        };
        self.state = State::Updating { sent_at: context.now };
        context.send(Task::Handoff, Request::UpdateRecord(update));
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        let State::Updating { sent_at } = std::mem::replace(&mut self.state, State::Idle) else {
            return;
        };
        let is_repeat = self.backoff.retries() > 0;
        let Ok(Reply::RecordExisted(has_existed)) = answer else {
            context.report_failure(
                Work::UpdateRecords,
                answer.err().unwrap_or_else(RequestError::wrong_reply),
                is_repeat,
            );
            self.state = State::Pausing { until: context.now + self.backoff.next_delay() };
            return;
        };
        self.backoff.reset();
        self.state = State::Pausing { until: context.now + UPDATE_PAUSE };
        self.renew_at = sent_at + self.lease / RENEWALS_PER_LEASE;
        // An earlier try may have removed the record although its reply was lost.
        let may_have_removed = is_repeat && self.ready.len() == self.keys.len();
        if !has_existed && !may_have_removed {
            return self.lose(context, "Redis no longer reserves the key");
        }
        for position in std::mem::take(&mut self.ready) {
            self.complete(context, position);
        }
        // A lease that has expired stays so, because a handler may have seen that.
        if has_record_lease(context) {
            self.extend_lease(context, sent_at);
        }
    }

    fn complete(&mut self, context: &mut Context<'_>, position: usize) {
        let Some(key) = self.keys.remove(&position) else { return };
        if !context.may_process(key.ids[0]) {
            self.end = SessionEnd::Abandoned;
        }
        end_lease(context, position);
    }
}

fn has_record_lease(context: &Context<'_>) -> bool {
    context.lease().record_expires_at.is_some_and(|expires_at| context.now < expires_at)
}

/// Ends the lease of a key, which also cancels its call.
fn end_lease(context: &mut Context<'_>, position: usize) {
    context.change_lease().retained_keys[position] = Retained::Ended;
}

fn result_of(context: &Context<'_>, key: &Key) -> Option<CallResult> {
    context.shard().retained_calls.get(&key.queue_id)?.result()
}
