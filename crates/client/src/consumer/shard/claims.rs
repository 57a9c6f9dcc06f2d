//! Claims pending messages and maintains their [records] (protocol: "Client requirements").
//!
//! A message needs claiming if a previous owner left it, the reply to our read was lost, or we left
//! it pending after a failure. We use `XPENDING` and `XCLAIM` because `XAUTOCLAIM` would also claim
//! our own in-flight messages and does not return delivery counts.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use ::redis::{Cmd, Value};
use rsc_protocol::backoff::Backoff;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::EARLIER_ERROR;
use rsc_redis::{CommandError, ConnectionRole};

use super::records::{self, Record};
use super::session::ShardSession;
use crate::consumer::context::Context;
use crate::consumer::entries::{self, Entry, PendingEntry};
use crate::consumer::failure_log::{self, Event, Line};
use crate::consumer::options::FailureMode;
use crate::consumer::retry::Attempts;
use crate::consumer::schedule::{FailingTime, Failure, FetchRequest, Isolation, Slot, StoredCount};

/// The number of rows per `XPENDING` call.
const PAGE_SIZE: usize = 128;
/// The error of an attempt that ended with a crash of another process.
const CRASH_ERROR: &str = "the process crashed while handling the message";
/// The most records that one round trip corrects.
const MAX_RECORDS_PER_CALL: usize = 1_024;
/// The delay between two removals of idle consumer names grows within this range.
const MIN_CLEANUP_DELAY: Duration = Duration::from_secs(1);
const MAX_CLEANUP_DELAY: Duration = Duration::from_secs(600);

/// Deletes a consumer name if it has no pending messages. The check must be atomic, because
/// `DELCONSUMER` discards the consumer's pending entries.
const REMOVE_CONSUMER_SCRIPT: &str = "\
if #redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1, ARGV[2]) > 0 then return 0 end
redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], ARGV[2])
return 1";

/// A cursor over the shard's pending entries list.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingScan {
    /// The last ID that the scan has covered.
    pub(super) after: EntryId,
    /// The number of rows that it has passed without claiming them.
    pub(super) skipped: usize,
    min_idle: Duration,
}

impl PendingScan {
    /// Scans all pending messages.
    pub(super) fn full() -> Self {
        Self::idle(Duration::ZERO, EntryId::MIN)
    }

    /// Scans the messages after `after` that have been idle for at least `min_idle`.
    pub(super) fn idle(min_idle: Duration, after: EntryId) -> Self {
        PendingScan { after, skipped: 0, min_idle }
    }

    fn is_full(&self) -> bool {
        self.min_idle.is_zero()
    }

    /// Advances by one page. Returns up to `max` rows to claim, and whether the scan is complete.
    ///
    /// The scan ends with the ID `last`.
    pub(super) async fn advance(
        &mut self,
        session: &ShardSession,
        max: usize,
        last: EntryId,
    ) -> Result<(Vec<PendingEntry>, bool), CommandError> {
        let min_idle_ms = i64::try_from(self.min_idle.as_millis()).unwrap_or(i64::MAX);
        let mut query = command("XPENDING", &session.context, session.key());
        // A message released by `XNACK` has no idle time, so `IDLE` would filter it out.
        if !self.is_full() && session.context.options.failure_mode != FailureMode::Xnack {
            query.arg("IDLE").arg(min_idle_ms);
        }
        query.arg(entries::range_after(self.after)).arg(last).arg(PAGE_SIZE);
        let rows = entries::parse_pending(send(session, &query).await?).map_err(CommandError::Unknown)?;
        let is_last_page = rows.len() < PAGE_SIZE;
        let mut candidates = Vec::new();
        for row in rows {
            // The idle time is negative after `XNACK` or if the Redis clock went back.
            let is_due = if self.is_full() {
                !is_left_pending(&session.context, &row)
            } else {
                row.idle >= min_idle_ms || row.consumer.is_empty()
            };
            let is_candidate = is_due && may_claim(session, row.id);
            if is_candidate && candidates.len() == max {
                return Ok((candidates, false));
            }
            self.after = row.id;
            if is_candidate {
                candidates.push(row);
            } else {
                self.skipped += 1;
            }
        }
        Ok((candidates, is_last_page))
    }
}

fn may_claim(session: &ShardSession, id: EntryId) -> bool {
    let now = session.context.clock.now();
    session.messages.inspect(|shard| shard.may_claim(id, now))
}

/// Returns whether a message has failed in a mode that lets its key continue, and is not due again.
pub(super) fn is_left_pending(context: &Context, row: &PendingEntry) -> bool {
    if context.options.failure_mode == FailureMode::RetryInPlace {
        return false;
    }
    let now = context.clock.now();
    let attempts = records::attempts_of(row, &context.consumer_name, &context.retries(), now);
    attempts.crashes == 0 && attempts.retry_at > now
}

/// Wraps a message that was just read for the first time.
pub(super) fn new_slot(context: &Context, entry: Entry) -> Slot {
    claimed_slot(context, entry, Attempts::default())
}

/// Wraps a message that was just read or claimed after `attempts`.
fn claimed_slot(context: &Context, mut entry: Entry, attempts: Attempts) -> Slot {
    if let Some(name) = &context.options.key_field {
        entry.use_key_field(name);
    }
    if attempts.count == 0 {
        let is_read_counted = context.options.max_deliveries.is_none();
        return Slot::new(
            entry,
            attempts,
            if is_read_counted { StoredCount::Ahead } else { StoredCount::Exact },
        );
    }
    let mut slot = Slot::new(entry, attempts, StoredCount::Exact);
    slot.is_early = attempts.retry_at > context.clock.now();
    slot
}

/// Derives the last error and the isolation of a message from the attempts in other sessions.
fn inherit_failure(context: &Context, slot: &mut Slot) {
    let failing_for = || context.min_failing_time(slot.entry.position, &slot.attempts);
    if context.retries().must_run_alone(&slot.attempts) {
        slot.blame_for_crash(CRASH_ERROR.into(), failing_for(), &context.retries());
    } else if slot.attempts.failures() > 0 {
        // In the other modes, this session may know more; see `LeftPending`.
        if context.options.failure_mode == FailureMode::RetryInPlace {
            let failing_time = FailingTime::stopped_at(failing_for());
            slot.failure =
                Some(Arc::new(Failure { error: EARLIER_ERROR.into(), is_final: false, failing_time }));
        }
        slot.isolation = Isolation::BatchOf(1);
    }
}

/// Returns the rows of those `ids` that are pending and may be claimed.
pub(super) async fn look_up(
    session: &ShardSession,
    ids: &[EntryId],
) -> Result<Vec<PendingEntry>, CommandError> {
    let mut rows = pending_rows(session, ids).await?;
    rows.retain(|row| may_claim(session, row.id));
    Ok(rows)
}

/// Returns the rows of those `ids` that are pending.
pub(super) async fn pending_rows(
    session: &ShardSession,
    ids: &[EntryId],
) -> Result<Vec<PendingEntry>, CommandError> {
    let queries: Vec<Cmd> = ids.iter().map(|id| pending_query(session, *id)).collect();
    let mut rows = Vec::new();
    for reply in pipeline(session, ConnectionRole::Default, &queries).await {
        rows.extend(entries::parse_pending(reply?).map_err(CommandError::Unknown)?);
    }
    Ok(rows)
}

fn pending_query(session: &ShardSession, id: EntryId) -> Cmd {
    let mut query = command("XPENDING", &session.context, session.key());
    query.arg(id).arg(id).arg(1);
    query
}

/// Claims the messages of `rows` and returns those that still exist, in order.
pub(super) async fn claim(session: &ShardSession, rows: &[PendingEntry]) -> Result<Vec<Slot>, CommandError> {
    let context = &session.context;
    let now = context.clock.now();
    let attempts_of = |row| records::attempts_of(row, &context.consumer_name, &context.retries(), now);
    let messages: Vec<(EntryId, Attempts)> = rows.iter().map(|row| (row.id, attempts_of(row))).collect();
    let mut slots = claim_with_attempts(session, &messages).await?;
    slots.iter_mut().for_each(|slot| inherit_failure(context, slot));
    for culprit in slots.iter().filter(|slot| slot.is_final()) {
        let line = Line::new(session.key(), &culprit.entry, CRASH_ERROR);
        failure_log::log(
            context,
            Event::DeadLetter,
            &Line { deliveries: Some(culprit.attempts.count), ..line },
        );
    }
    for suspect in slots.iter().filter(|slot| slot.attempts.crashes > 0) {
        session.messages.dispatcher.add_crash(suspect.entry.position);
    }
    // Both lists are in ID order.
    let is_foreign = |slot: &&Slot| {
        let index = rows.binary_search_by_key(&slot.entry.position, |row| row.id);
        index.is_ok_and(|index| !records::is_own(&rows[index], &context.consumer_name))
    };
    let foreign = slots.iter().filter(is_foreign).count();
    context.metrics.claimed(foreign, slots.len() - foreign);
    Ok(slots)
}

/// Claims parked messages and returns those that are still pending, in the order of `requests`.
pub(super) async fn fetch(
    session: &ShardSession,
    requests: &[FetchRequest],
) -> Result<Vec<Slot>, CommandError> {
    let messages: Vec<(EntryId, Attempts)> =
        requests.iter().map(|request| (request.id, request.attempts)).collect();
    let slots = claim_with_attempts(session, &messages).await?;
    session.context.metrics.claimed(0, slots.len());
    Ok(slots)
}

/// Claims messages, given with their attempts, and returns those that still exist, in order.
async fn claim_with_attempts(
    session: &ShardSession,
    messages: &[(EntryId, Attempts)],
) -> Result<Vec<Slot>, CommandError> {
    let context = &session.context;
    let now = context.clock.now();
    // A claim is not an attempt. Otherwise a message that repeatedly crashes the process would also
    // push the prefetched messages behind it to the limit.
    let record_of = |attempts: &Attempts| match attempts.count {
        0 => Record::READ,
        _ => Record::waiting(attempts, &context.retries(), now),
    };
    let claims = claim_commands(
        context,
        session.key(),
        messages.iter().map(|(id, attempts)| (*id, record_of(attempts))),
    );
    let mut claimed = HashMap::new();
    for reply in send_replicated(session, ConnectionRole::Bulk, &claims, Duration::ZERO).await {
        let entries = entries::parse_entries(reply?).map_err(CommandError::Unknown)?;
        claimed.extend(entries.into_iter().map(|entry| (entry.position, entry)));
    }
    let mut slots = Vec::new();
    let mut missing = Vec::new();
    for (id, attempts) in messages {
        match claimed.remove(id) {
            Some(entry) => slots.push(claimed_slot(context, entry, *attempts)),
            None => missing.push(*id),
        }
    }
    ack_deleted(session, &missing).await?;
    Ok(slots)
}

/// Acknowledges pending entries whose messages were deleted. Redis 7 does this itself.
///
/// Each deletion is confirmed with `XRANGE`, because `XCLAIM` can omit a message for other reasons. A
/// message that was read from a master which has since lost its last writes looks the same.
pub(super) async fn ack_deleted(session: &ShardSession, missing: &[EntryId]) -> Result<(), CommandError> {
    let query = |id: &EntryId| ::redis::cmd("XRANGE").arg(session.key()).arg(id).arg(id).clone();
    let queries: Vec<Cmd> = missing.iter().map(query).collect();
    let mut deleted = Vec::new();
    for (id, found) in missing.iter().zip(pipeline(session, ConnectionRole::Bulk, &queries).await) {
        let found = entries::parse_entries(found?).map_err(CommandError::Unknown)?;
        deleted.extend(found.is_empty().then_some(*id));
    }
    let Some(id) = deleted.first() else { return Ok(()) };
    let shard = session.key();
    let messages = deleted.len();
    session.context.metrics.deleted(messages);
    session.deletion_warning.call_once(|| {
        log!(warn, session.context.group, shard, first_id = %id, "unhandled messages no longer exist: lost in a Redis failover, trimmed or deleted");
    });
    send(session, command("XACK", &session.context, shard).arg(&deleted)).await.map(|_| ())
}

/// Returns whether Redis confirms that a message was deleted or is not pending.
pub(super) async fn is_no_longer_pending(session: &ShardSession, id: EntryId) -> bool {
    let pending = pending_query(session, id);
    let message = ::redis::cmd("XRANGE").arg(session.key()).arg(id).arg(id).clone();
    let replies = pipeline(session, ConnectionRole::Bulk, &[pending, message]).await;
    replies.iter().any(|reply| matches!(reply, Ok(Value::Array(rows)) if rows.is_empty()))
}

/// Stores the record of each message in Redis.
///
/// The count is set rather than incremented, so repeating the call cannot inflate it.
pub(crate) async fn store_records(
    session: &ShardSession,
    records: impl Iterator<Item = (EntryId, Record)>,
) -> Result<(), CommandError> {
    let claims = record_commands(&session.context, session.key(), records);
    pipeline(session, ConnectionRole::Default, &claims)
        .await
        .into_iter()
        .try_for_each(|reply| reply.map(|_| ()))
}

/// Records that messages have had these attempts, and that none is running.
pub(super) async fn try_record_waiting(
    session: &ShardSession,
    attempts: &[(EntryId, Attempts)],
) -> Result<(), CommandError> {
    let context = &session.context;
    for chunk in attempts.chunks(MAX_RECORDS_PER_CALL) {
        let now = context.clock.now();
        let records =
            chunk.iter().map(|(id, attempts)| (*id, Record::waiting(attempts, &context.retries(), now)));
        store_records(session, records).await?;
    }
    Ok(())
}

/// Like [`try_record_waiting`], for a caller that cannot try again.
pub(crate) async fn record_waiting(session: &ShardSession, attempts: &[(EntryId, Attempts)]) {
    if let Err(failure) = try_record_waiting(session, attempts).await {
        let error = failure.into_error();
        log!(debug, session.context.group, shard = session.key(), %error, "failed to record attempts");
    }
}

/// Like [`claim_commands`], without returning the messages.
pub(super) fn record_commands(
    context: &Context,
    key: &str,
    records: impl Iterator<Item = (EntryId, Record)>,
) -> Vec<Cmd> {
    let mut claims = claim_commands(context, key, records);
    for claim in &mut claims {
        claim.arg("JUSTID");
    }
    claims
}

/// Builds one `XCLAIM` for each distinct record.
pub(crate) fn claim_commands(
    context: &Context,
    key: &str,
    records: impl Iterator<Item = (EntryId, Record)>,
) -> Vec<Cmd> {
    let mut by_record: BTreeMap<Record, Vec<EntryId>> = BTreeMap::new();
    for (id, record) in records {
        by_record.entry(record).or_default().push(id);
    }
    let claim = |(record, ids): (Record, Vec<EntryId>)| {
        let mut claim = command("XCLAIM", context, key);
        claim.arg(record.consumer_name(&context.consumer_name)).arg(0).arg(ids);
        claim
            .arg("IDLE")
            .arg(record.idle_ms)
            .arg("RETRYCOUNT")
            .arg(record.count.min(i64::MAX.unsigned_abs()));
        claim
    };
    by_record.into_iter().map(claim).collect()
}

/// Periodically deletes other consumer names that have been idle for a lease and have no pending
/// messages.
pub(crate) async fn remove_idle_consumers(session: &ShardSession) -> std::convert::Infallible {
    let mut delays = Backoff::new(MIN_CLEANUP_DELAY, MAX_CLEANUP_DELAY);
    loop {
        tokio::time::sleep(delays.next_delay()).await;
        if let Err(failure) = remove_consumers(session, session.lease.member.duration()).await {
            let error = failure.into_error();
            log!(debug, session.context.group, shard = session.key(), %error, "failed to remove idle consumer names");
        }
    }
}

async fn remove_consumers(session: &ShardSession, min_idle: Duration) -> Result<(), CommandError> {
    let shard = session.key();
    let group = session.context.group.consumer_group();
    let reply = send(session, ::redis::cmd("XINFO").arg("CONSUMERS").arg(shard).arg(group)).await?;
    for consumer in entries::parse_consumers(reply).map_err(CommandError::Unknown)? {
        if consumer.pending > 0
            || Duration::from_millis(consumer.idle) < min_idle
            || consumer.name == session.context.consumer_name
        {
            continue;
        }
        let mut remove = ::redis::cmd("EVAL");
        remove.arg(REMOVE_CONSUMER_SCRIPT).arg(1).arg(shard).arg(group).arg(&consumer.name);
        if send(session, &remove).await? == Value::Int(1) {
            log!(debug, session.context.group, shard, name = consumer.name, "removed idle consumer name");
        }
    }
    Ok(())
}

/// Starts a command of the form `NAME key group`.
pub(crate) fn command(name: &str, context: &Context, key: &str) -> Cmd {
    let mut command = ::redis::cmd(name);
    command.arg(key).arg(context.group.consumer_group());
    command
}

/// Returns whether Redis works but lacks the shard or its consumer group.
pub(crate) fn is_shard_missing(failure: &CommandError) -> bool {
    matches!(failure, CommandError::Rejected(error) if error.code == "NOGROUP" || error.code == "WRONGTYPE")
}

/// Describes a failure, without blaming Redis for a command that an expired lease blocked.
pub(crate) fn describe_failure(session: &ShardSession, failure: CommandError) -> String {
    match failure {
        CommandError::NotSent(_) if !session.lease.is_valid() => "lease expired".to_owned(),
        failure => failure.into_error().to_string(),
    }
}

/// Sends a command only if the lease is still valid at the time of sending.
pub(super) async fn send(session: &ShardSession, command: &Cmd) -> Result<Value, CommandError> {
    let mut replies = pipeline(session, ConnectionRole::Default, std::slice::from_ref(command)).await;
    replies.pop().unwrap_or_else(|| Err(CommandError::missing_reply()))
}

/// Pipelines writes that must survive a failover, if the lease lasts for more than `margin`.
///
/// A write that the required replicas do not confirm fails like one whose reply was lost.
pub(super) async fn send_replicated(
    session: &ShardSession,
    role: ConnectionRole,
    commands: &[Cmd],
    margin: Duration,
) -> Vec<Result<Value, CommandError>> {
    if commands.is_empty() {
        return Vec::new();
    }
    let send_within = || session.lease.remaining().saturating_sub(margin);
    let result = session.context.send_replicated(role, session.key(), commands, &send_within).await;
    if result.replies.iter().any(Result::is_ok) {
        session.unconfirmed.lock().clone_from(&result.unconfirmed);
    }
    result.into_results()
}

async fn pipeline(
    session: &ShardSession,
    role: ConnectionRole,
    commands: &[Cmd],
) -> Vec<Result<Value, CommandError>> {
    if commands.is_empty() {
        return Vec::new();
    }
    session.context.send(role, session.key(), commands, &|| session.lease.remaining()).await
}
