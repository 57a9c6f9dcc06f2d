//! Lets running handlers retain their keys while their shard moves on (protocol: "Retained keys").
//!
//! This is the former owner's side, and [`retained`](super::retained) is the new owner's. A [`Handoff`]
//! outlives its session's ownership and even the membership, so it needs neither the member's lease
//! nor the owner's entry in the fence. Its only authority is that its records still exist.

use std::collections::BTreeMap;
use std::sync::{Arc, Once};
use std::time::Duration;

use ::redis::{Arg, Cmd};
use rsc_protocol::backoff::Backoff;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::{RETAINED_LUA, RetainedKey, RetainedKeys};
use rsc_redis::{CommandError, ConnectionRole, unexpected};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::records::Record as AttemptRecord;
use super::session::ShardSession;
use super::{acks, claims, fence};
use crate::consumer::lease::MessageLease;
use crate::consumer::options::FailureMode;
use crate::consumer::retry::Attempts;
use crate::consumer::schedule::{CallResult, Disposition, QueueId};

const UPDATE_SCRIPT: &str = include_str!("update_retained.lua");
/// The records are renewed this many times per lease.
const RENEWALS_PER_LEASE: u32 = 10;
/// The interval for checking the handlers' deadlines and leases.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// The most IDs in one command of the script, because Lua cannot unpack more than about 8,000 values.
const MAX_IDS_PER_COMMAND: usize = 512;

/// The handlers that a session leaves running when it releases its shard.
pub(crate) struct Handoff {
    session: Arc<ShardSession>,
    /// By the IDs of their records.
    calls: BTreeMap<String, KeyCall>,
    /// How long a record protects its messages, from the sending of its last stamp.
    lease: Duration,
    /// Limits the warning about a failed store to one.
    store_warning: Once,
}

/// The running messages of one key.
struct KeyCall {
    queue_id: QueueId,
    key_hash: u32,
    /// Never empty.
    ids: Vec<EntryId>,
    /// When the call is cancelled, unless its receiver has applied `handler_timeout` itself.
    overdue_at: Duration,
}

/// The argument of [`UPDATE_SCRIPT`].
#[derive(Default, Serialize)]
struct Update<'a> {
    stamp: String,
    renew: Vec<&'a str>,
    /// For each record to remove, the commands that store its result.
    finish: BTreeMap<&'a str, Vec<Vec<String>>>,
}

impl Handoff {
    /// Retains the running handlers' keys, and forgets the session's other unfinished messages.
    ///
    /// Also returns the attempts of those whose record is out of date. Returns `None` and changes
    /// nothing if there is no such handler.
    pub(super) fn begin(session: &Arc<ShardSession>) -> Option<(Self, Vec<(EntryId, Attempts)>)> {
        let options = &session.context.options;
        let miscounted = session.retain_running()?;
        let calls = session.messages.inspect(|shard| {
            let calls = shard.retained_calls.iter().map(|(queue_id, call)| KeyCall {
                queue_id: *queue_id,
                key_hash: call.key_hash,
                ids: call.ids().collect(),
                overdue_at: call.running_since + options.handler_timeout + options.command_timeout,
            });
            calls.map(|call| (random_text(), call)).collect()
        });
        let lease = session.lease.member.duration();
        Some((Handoff { session: Arc::clone(session), calls, lease, store_warning: Once::new() }, miscounted))
    }

    /// Stores the records, and then ends the session's ownership. Returns whether it did both.
    ///
    /// All other acknowledgements must be complete.
    pub(super) async fn try_release(&self) -> bool {
        let session = &self.session;
        let context = &session.context;
        let sent_at = context.clock.now();
        match fence::store_retained(session, &self.records()).await {
            Ok(fence::Fenced::Executed) => {}
            Ok(fence::Fenced::Obsolete) => return false,
            Err(failure) => {
                if !claims::is_shard_missing(&failure) {
                    context.redis_activity.record_failure();
                } else if session.progress().running == 0 {
                    // No result can be stored, so there is nothing left to wait for.
                    session.lease.cancel();
                }
                let error = claims::describe_failure(session, failure);
                self.store_warning.call_once(|| {
                    log!(
                        warn,
                        context.group,
                        shard = session.key(),
                        error,
                        "failed to retain keys; retrying"
                    );
                });
                return false;
            }
        }
        // Once the member has expired, a coordinator may have found the shard free of records.
        let is_released = session.lease.is_valid() && session.lease.release_retained(sent_at + self.lease);
        if is_released {
            let keys = self.calls.len();
            log!(info, context.group, shard = session.key(), keys, "running handlers retain their keys");
        }
        is_released
    }

    fn records(&self) -> RetainedKeys {
        // Like the member's lease, this one is 90% of the time that others wait.
        let lease_ms = u64::try_from((self.lease * 10).as_millis().div_ceil(9)).unwrap_or(u64::MAX);
        let stamp = random_text();
        let record = |call: &KeyCall| RetainedKey {
            key_hash: call.key_hash,
            ids: call.ids.clone(),
            member_id: self.session.lease.member.member_id.clone(),
            lease_ms,
            stamp: stamp.clone(),
        };
        RetainedKeys(self.calls.iter().map(|(record_id, call)| (record_id.clone(), record(call))).collect())
    }

    /// Renews the records and stores the results, until every record is removed or its lease has ended.
    ///
    /// Returns whether all calls ended by themselves and had their results stored.
    pub(crate) async fn run(self) -> bool {
        let mut completed = 0;
        tokio::select! {
            () = self.update_records(&mut completed) => {}
            () = self.enforce_deadlines() => {}
        }
        // Nothing renews the leases from here on.
        self.session.lease.end_all_retained();
        completed == self.calls.len()
    }

    fn lease_of(&self, call: &KeyCall) -> MessageLease<'_> {
        self.session.lease.of_message(call.ids[0])
    }

    fn result_of(&self, call: &KeyCall) -> Option<CallResult> {
        self.session.messages.inspect(|shard| shard.retained_calls.get(&call.queue_id)?.result())
    }

    /// Returns the calls whose records are neither removed nor known to be lost.
    fn live_calls(&self) -> impl Iterator<Item = (&String, &KeyCall)> {
        self.calls.iter().filter(|(_, call)| self.lease_of(call).has_record())
    }

    /// Cancels the handlers that run out of time. This must not wait for Redis.
    async fn enforce_deadlines(&self) {
        let session = &self.session;
        let context = &session.context;
        let shard = session.key();
        while self.live_calls().next().is_some() {
            let now = context.clock.now();
            if session.stop_deadline().is_some_and(|deadline| now >= deadline) && session.lease.cancel() {
                log!(warn, context.group, shard, "drain timed out; cancelling handlers");
            }
            for (_, call) in self.live_calls() {
                let lease = self.lease_of(call);
                if !lease.is_valid() {
                    self.lose(call, "the lease expired");
                } else if now >= call.overdue_at && lease.is_current() {
                    session.lease.cancel_retained(&call.ids);
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn lose(&self, call: &KeyCall, reason: &str) {
        let session = &self.session;
        session.lease.end_retained(&call.ids);
        let shard = session.key();
        let id = call.ids[0];
        if let Some(result) = self.result_of(call) {
            session.context.metrics.unacknowledged(result.succeeded.len());
        }
        log!(warn, session.context.group, shard, %id, reason, "retained key lost; its messages may be redelivered");
    }

    /// Counts the calls that end by themselves, and whose results it stores, in `completed`.
    async fn update_records(&self, completed: &mut usize) {
        let session = &self.session;
        let context = &session.context;
        let interval = self.lease / RENEWALS_PER_LEASE;
        let mut renew_at = Duration::ZERO;
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        while self.live_calls().next().is_some() {
            let now = context.clock.now();
            let update = self.next_update();
            if update.finish.is_empty() && (now < renew_at || update.renew.is_empty()) {
                let until_renewal = if now < renew_at { renew_at - now } else { interval };
                let _ = timeout(until_renewal, session.messages.signals.reader.notified()).await;
                continue;
            }
            match self.send(&update).await {
                Ok(missing) => {
                    // An earlier try may have removed a record although its reply was lost.
                    let is_repeat = backoff.retries() > 0;
                    *completed += self.apply(&update, &missing, now, is_repeat);
                    renew_at = now + interval;
                    backoff.reset();
                }
                Err(failure) => {
                    if backoff.retries() == 0 {
                        let error = failure.into_error();
                        log!(warn, context.group, shard = session.key(), %error, "failed to update retained keys; retrying");
                    }
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    fn next_update(&self) -> Update<'_> {
        let mut update = Update { stamp: random_text(), ..Update::default() };
        for (record_id, call) in self.live_calls() {
            match self.result_of(call) {
                Some(result) => drop(update.finish.insert(record_id, self.commands(&result))),
                None if self.lease_of(call).is_current() => update.renew.push(record_id),
                // A handler that hangs after its cancellation must not keep its key for ever.
                None => {}
            }
        }
        update
    }

    /// Returns the commands with which the shard's owner would have stored `result`.
    fn commands(&self, result: &CallResult) -> Vec<Vec<String>> {
        let context = &self.session.context;
        let shard = self.session.key();
        let mut commands = Vec::new();
        for ids in result.succeeded.chunks(MAX_IDS_PER_COMMAND) {
            commands.push(acks::command(context, shard, Disposition::Ack, ids));
        }
        let mut waiting = result.retried.clone();
        if context.options.failure_mode == FailureMode::Xnack {
            let failed: Vec<EntryId> = result.left_pending.iter().map(|(id, _)| *id).collect();
            for ids in failed.chunks(MAX_IDS_PER_COMMAND) {
                commands.push(acks::command(context, shard, Disposition::LeavePending, ids));
            }
        } else {
            waiting.extend(&result.left_pending);
        }
        let now = context.clock.now();
        for messages in waiting.chunks(MAX_IDS_PER_COMMAND) {
            let records = messages
                .iter()
                .map(|(id, attempts)| (*id, AttemptRecord::waiting(attempts, &context.retries(), now)));
            commands.extend(claims::record_commands(context, shard, records));
        }
        commands.iter().map(words).collect()
    }

    /// Returns the IDs of the records in `update` that do not exist.
    async fn send(&self, update: &Update<'_>) -> Result<Vec<String>, CommandError> {
        let session = &self.session;
        let context = &session.context;
        let mut script = ::redis::cmd("EVAL");
        script.arg([RETAINED_LUA, UPDATE_SCRIPT].concat()).arg(2).arg(session.key()).arg(fence::key(session));
        script.arg(context.group.consumer_group()).arg(serde_json::to_string(update).unwrap_or_default());
        // The script is harmless however late it arrives, so this only limits the wait for a connection.
        let send_within = || context.options.command_timeout;
        let result =
            context.send_replicated(ConnectionRole::Default, session.key(), &[script], &send_within).await;
        let reply = result.into_results().pop().unwrap_or_else(|| Err(CommandError::missing_reply()))?;
        ::redis::from_redis_value(reply)
            .map_err(|_| CommandError::Unknown(unexpected("malformed reply about retained keys")))
    }

    /// Applies the reply to an update, and returns the number of calls that it has completed.
    fn apply(&self, update: &Update<'_>, missing: &[String], sent_at: Duration, is_repeat: bool) -> usize {
        let lease = &self.session.lease;
        let is_missing = |record_id: &str| missing.iter().any(|other| other == record_id);
        let mut completed = 0;
        for record_id in update.finish.keys() {
            let call = &self.calls[*record_id];
            if is_missing(record_id) && !is_repeat {
                self.lose(call, "its record is missing");
            } else {
                completed += usize::from(self.lease_of(call).is_current());
                lease.end_retained(&call.ids);
            }
        }
        // The records share their stamps, so they expire or are lost together. A batch relies on that
        // when it watches only one of its messages per shard.
        let are_lost = update.renew.iter().any(|record_id| is_missing(record_id));
        for record_id in &update.renew {
            let call = &self.calls[*record_id];
            if are_lost {
                self.lose(call, "its record is missing");
            } else {
                lease.renew_retained(&call.ids, sent_at + self.lease);
            }
        }
        completed
    }
}

fn words(command: &Cmd) -> Vec<String> {
    let text = |argument: Arg<&[u8]>| match argument {
        Arg::Simple(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        _ => None,
    };
    command.args_iter().filter_map(text).collect()
}

fn random_text() -> String {
    format!("{:016x}", rand::random::<u64>())
}
