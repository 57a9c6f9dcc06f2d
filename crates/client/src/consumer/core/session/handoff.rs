//! Lets running calls retain their keys while their shard moves on (protocol: "Retained keys").
//!
//! This is the former owner's side, and [`retained`](super::retained) is the new owner's. A [`Handoff`]
//! outlives its session's ownership and even the membership, so it needs neither the member's lease
//! nor the owner's entry in the fence. Its only authority is that its records still exist.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_protocol::backoff::Backoff;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::{RetainedKey, RetainedKeys};

use super::SessionEnd;
use super::context::{Context, Task};
use crate::consumer::core::RECHECK_INTERVAL;
use crate::consumer::core::lease::RetainedLease;
use crate::consumer::core::notice::{Notice, Work};
use crate::consumer::core::request::{Answer, RecordResult, RecordUpdate, Reply, Request, wrong_reply};
use crate::consumer::core::schedule::{CallResult, QueueId};

/// The records are renewed this many times per lease.
const RENEWALS_PER_LEASE: u32 = 10;
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// The calls that a session leaves running when it releases its shard.
#[derive(Debug)]
pub(super) struct Handoff {
    /// The keys whose records are neither removed nor known to be lost, by the IDs of those records.
    keys: BTreeMap<String, Key>,
    /// How long a record protects its messages, from the sending of its last stamp.
    lease: Duration,
    state: State,
    renew_at: Duration,
    /// When to check the keys' deadlines and leases again.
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
    renewed_until: Duration,
}

#[derive(Debug)]
enum State {
    Idle,
    Updating { renewed: Vec<String>, finished: Vec<String>, sent_at: Duration },
    BackingOff { until: Duration },
}

impl Handoff {
    /// Retains the running calls' keys, and forgets the session's other unfinished messages.
    ///
    /// The shard cannot be resumed afterwards.
    pub(super) fn begin(context: &mut Context<'_>) -> Self {
        context.update_shard(|shard| shard.retain_running());
        let time_limit = context.settings().handler_timeout + context.settings().command_timeout;
        let calls = context.shard().retained_calls.iter().map(|(queue_id, call)| Key {
            queue_id: *queue_id,
            key_hash: call.key_hash,
            ids: call.ids().collect(),
            renewed_until: call.running_since + time_limit,
        });
        let mut keys: Vec<Key> = calls.collect();
        // The order of the calls is random, and a simulation must be repeatable.
        keys.sort_unstable_by_key(|key| key.ids[0]);
        // The messages stay under the member's lease until `start_leases`.
        let ids = keys.iter().flat_map(|key| &key.ids);
        context.change_lease().retained.extend(ids.map(|id| (*id, RetainedLease::default())));
        Handoff {
            keys: keys.into_iter().map(|key| (context.random_text(), key)).collect(),
            lease: context.consumer.membership.lease,
            state: State::Idle,
            renew_at: Duration::ZERO,
            check_at: Duration::ZERO,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            end: SessionEnd::Drained,
        }
    }

    /// Returns the records to store, with a new stamp.
    pub(super) fn records(&self, context: &mut Context<'_>) -> RetainedKeys {
        // Like the member's lease, this one is 90% of the time that others wait.
        let lease_ms = u64::try_from((self.lease * 10).as_millis().div_ceil(9)).unwrap_or(u64::MAX);
        let stamp = context.random_text();
        let record = |key: &Key| RetainedKey {
            key_hash: key.key_hash,
            ids: key.ids.clone(),
            member_id: context.settings().member_id.clone(),
            lease_ms,
            stamp: stamp.clone(),
        };
        RetainedKeys(self.keys.iter().map(|(record_id, key)| (record_id.clone(), record(key))).collect())
    }

    /// Gives each retained message a lease of its own, after the records sent at `sent_at` are stored.
    pub(super) fn start_leases(&self, context: &mut Context<'_>, sent_at: Duration) {
        let expires_at = self.expiry(context, sent_at);
        for lease in context.change_lease().retained.values_mut() {
            lease.expires_at = Some(expires_at);
        }
        context.report(Notice::KeysRetained(self.keys.len()));
    }

    fn expiry(&self, context: &Context<'_>, sent_at: Duration) -> Duration {
        self.lease + if mutant!(RecordLeaseFromReply) { context.now } else { sent_at }
    }

    /// Renews the records and stores the results. Returns how the handoff has ended, once every record is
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
            State::Idle => self.update_records(context),
            State::BackingOff { until } if context.has_reached(until) => self.update_records(context),
            State::BackingOff { .. } | State::Updating { .. } => {}
        }
        None
    }

    /// Ends the leases of all keys without storing anything.
    pub(super) fn abandon(&mut self, context: &mut Context<'_>) {
        while let Some((_, key)) = self.keys.pop_first() {
            self.end = SessionEnd::Abandoned;
            end_lease(context, &key);
        }
    }

    /// Cancels the calls that run out of time. This must not wait for Redis.
    fn enforce_deadlines(&mut self, context: &mut Context<'_>) {
        let is_stop_due = context.consumer.stop_deadline().is_some_and(|deadline| context.now >= deadline);
        if is_stop_due && context.cancel_handlers() {
            context.report(Notice::DrainTimedOut);
        }
        let mut expired = Vec::new();
        for (record_id, key) in &self.keys {
            if !context.may_store_result(key.ids[0]) {
                expired.push(record_id.clone());
            } else if context.now >= key.renewed_until && context.may_process(key.ids[0]) {
                context.change_lease().update_retained(&key.ids, |lease| lease.is_cancelled = true);
            }
        }
        for record_id in expired {
            self.lose(context, &record_id, "the lease expired");
        }
    }

    fn lose(&mut self, context: &mut Context<'_>, record_id: &str, reason: &'static str) {
        let Some(key) = self.keys.remove(record_id) else { return };
        self.end = SessionEnd::Abandoned;
        end_lease(context, &key);
        let succeeded = result_of(context, &key).map_or(0, |result| result.succeeded.len());
        context.report(Notice::RetainedKeyLost { id: key.ids[0], reason, succeeded });
    }

    /// Sends the results that are ready, and with them a renewal. Without any, it waits until that is due.
    fn update_records(&mut self, context: &mut Context<'_>) {
        self.state = State::Idle;
        let has_result = self.keys.values().any(|key| has_ended(context, key));
        if !has_result && !context.has_reached(self.renew_at) {
            return;
        }
        let mut update = RecordUpdate { stamp: context.random_text(), ..RecordUpdate::default() };
        for (record_id, key) in &self.keys {
            match result_of(context, key) {
                Some(CallResult { succeeded, retried }) => {
                    let result = RecordResult {
                        acknowledge: succeeded,
                        store_attempts: context.stored_as_waiting(&retried),
                    };
                    update.finish.insert(record_id.clone(), result);
                }
                None if context.may_process(key.ids[0]) => update.renew.push(record_id.clone()),
                // A handler that hangs after its cancellation must not keep its key for ever.
                None => {}
            }
        }
        if update.finish.is_empty() && update.renew.is_empty() {
            return;
        }
        let finished = update.finish.keys().cloned().collect();
        self.state = State::Updating { renewed: update.renew.clone(), finished, sent_at: context.now };
        context.send(Task::Handoff, Request::UpdateRecords(update));
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) {
        let State::Updating { renewed, finished, sent_at } = std::mem::replace(&mut self.state, State::Idle)
        else {
            return;
        };
        // An earlier try may have removed a record although its reply was lost.
        let is_repeat = self.backoff.retries() > 0;
        let Ok(Reply::MissingRecords(missing)) = answer else {
            context.report_failure(Work::UpdateRecords, answer.err().unwrap_or_else(wrong_reply), is_repeat);
            self.state = State::BackingOff { until: context.now + self.backoff.next_delay() };
            return;
        };
        let missing: BTreeSet<String> = missing.into_iter().collect();
        self.backoff.reset();
        self.renew_at = sent_at + self.lease / RENEWALS_PER_LEASE;
        for record_id in &finished {
            if missing.contains(record_id) && !is_repeat {
                self.lose(context, record_id, "its record is missing");
            } else {
                self.complete(context, record_id);
            }
        }
        // The records share their stamps, so they expire or are lost together.
        let are_lost = renewed.iter().any(|record_id| missing.contains(record_id));
        for record_id in &renewed {
            if are_lost {
                self.lose(context, record_id, "its record is missing");
            } else {
                self.renew(context, record_id, sent_at);
            }
        }
    }

    fn complete(&mut self, context: &mut Context<'_>, record_id: &str) {
        let Some(key) = self.keys.remove(record_id) else { return };
        if !context.may_process(key.ids[0]) {
            self.end = SessionEnd::Abandoned;
        }
        end_lease(context, &key);
    }

    /// Extends the lease of a key, unless it has expired: a handler may have seen that.
    fn renew(&self, context: &mut Context<'_>, record_id: &str, sent_at: Duration) {
        let expires_at = self.expiry(context, sent_at);
        if let Some(key) = self.keys.get(record_id).filter(|key| context.may_store_result(key.ids[0])) {
            context.change_lease().update_retained(&key.ids, |lease| lease.expires_at = Some(expires_at));
        }
    }
}

/// Ends the lease of a key, which also cancels its call.
fn end_lease(context: &mut Context<'_>, key: &Key) {
    context.change_lease().update_retained(&key.ids, |lease| lease.expires_at = None);
}

fn has_ended(context: &Context<'_>, key: &Key) -> bool {
    context.shard().retained_calls.get(&key.queue_id).is_some_and(|call| !call.is_running())
}

fn result_of(context: &Context<'_>, key: &Key) -> Option<CallResult> {
    context.shard().retained_calls.get(&key.queue_id)?.result()
}
