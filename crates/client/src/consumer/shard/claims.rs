//! Claims pending messages and maintains delivery counts (protocol: "Client requirements").
//!
//! A message needs claiming if a previous owner left it, the reply to our read was lost, or its
//! handler failed. We use `XPENDING` and `XCLAIM` because `XAUTOCLAIM` would also claim our own
//! in-flight messages and does not return delivery counts.

use std::collections::BTreeMap;
use std::time::Duration;

use ::redis::{Cmd, Value};
use rsc_redis::CommandError;

use super::entries::{self, Entry, MessageId, PendingEntry};
use super::session::{Delivery, ShardSession};
use crate::consumer::metrics;
use crate::consumer::options::FailureMode;
use crate::transport::redis::is_transient_code;

const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum number of rows per `XPENDING` call.
const PAGE_SIZE: usize = 100;

/// Deletes a consumer name if it has no pending messages. The check must be atomic, because
/// `DELCONSUMER` discards the consumer's pending entries.
const REMOVE_CONSUMER_SCRIPT: &str = "\
if #redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1, ARGV[2]) > 0 then return 0 end
redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], ARGV[2])
return 1";

/// A cursor over the shard's pending entries list.
#[derive(Clone, Debug)]
pub(crate) struct PendingScan {
    /// The start of the next page: `-`, or `(` followed by an ID.
    from: String,
    min_idle: Duration,
}

impl PendingScan {
    /// Scans all pending messages.
    pub(crate) fn full() -> Self {
        PendingScan { from: "-".to_owned(), min_idle: Duration::ZERO }
    }

    /// A full scan must complete before new messages are read, to preserve shard order.
    pub(crate) fn is_full(&self) -> bool {
        self.min_idle.is_zero()
    }

    /// Scans messages that have been idle for at least `min_idle`.
    pub(crate) fn idle(min_idle: Duration) -> Self {
        PendingScan { from: "-".to_owned(), min_idle }
    }
}

/// The result of claiming one page of a scan.
pub(crate) struct Claimed {
    pub(crate) deliveries: Vec<Delivery>,
    /// The next page, or `None` if the scan is complete.
    pub(crate) next: Option<PendingScan>,
    /// The last ID on this page, whether or not it was claimed.
    pub(crate) seen_up_to: MessageId,
}

/// Claims up to `capacity` messages.
pub(crate) async fn claim(
    session: &ShardSession,
    scan: &PendingScan,
    capacity: usize,
) -> Result<Claimed, CommandError> {
    let page = capacity.clamp(1, PAGE_SIZE);
    let mut query = command("XPENDING", session);
    // A message released by `XNACK` has no idle time, so `IDLE` would filter it out.
    if !scan.min_idle.is_zero() && session.context.options.failure_mode == FailureMode::LeavePending {
        query.arg("IDLE").arg(u64::try_from(scan.min_idle.as_millis()).unwrap_or(u64::MAX));
    }
    query.arg(&scan.from).arg("+").arg(page);
    let rows = entries::parse_pending(send(session, &query).await?).map_err(CommandError::Unknown)?;
    let next = (rows.len() == page)
        .then(|| rows.last().map(|row| PendingScan { from: format!("({}", row.id), ..scan.clone() }))
        .flatten();
    let seen_up_to = rows.last().map(|row| MessageId::parse(&row.id)).unwrap_or_default();
    let min_idle_ms = i64::try_from(scan.min_idle.as_millis()).unwrap_or(i64::MAX);
    let candidates: Vec<&PendingEntry> = rows
        .iter()
        .filter(|row| {
            (row.idle >= min_idle_ms || row.consumer.is_empty())
                && !session.is_in_flight(&row.id)
                && !session.is_backing_off(&row.id)
        })
        .collect();
    if candidates.is_empty() {
        return Ok(Claimed { deliveries: Vec::new(), next, seen_up_to });
    }
    // Keep each message's count. Otherwise a message that repeatedly crashes the process would also
    // push the prefetched messages behind it to the delivery limit. `count_delivery` updates the
    // count when the handler starts.
    let mut by_count: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for row in &candidates {
        by_count.entry(row.count).or_default().push(&row.id);
    }
    let mut claimed = Vec::with_capacity(candidates.len());
    for (count, ids) in by_count {
        let mut claim = command("XCLAIM", session);
        claim.arg(&session.consumer_name).arg(0).arg(ids).arg("RETRYCOUNT").arg(count);
        claimed.extend(entries::parse_entries(send(session, &claim).await?).map_err(CommandError::Unknown)?);
    }
    claimed.sort_by_key(|entry| candidates.iter().position(|row| row.id == entry.id));
    let counts: BTreeMap<&str, &PendingEntry> =
        candidates.iter().map(|row| (row.id.as_str(), *row)).collect();
    if claimed.len() < candidates.len() {
        ack_deleted(session, &candidates, &claimed).await?;
    }
    let foreign = |row: &&PendingEntry| row.consumer != session.consumer_name;
    let foreign = candidates.iter().copied().filter(foreign).count();
    metrics::claimed(&session.context.group, foreign, claimed.len());
    let deliveries = claimed.into_iter().map(|Entry { id, fields }| {
        let count = counts.get(id.as_str()).map_or(0, |row| handler_deliveries(session, row.count)) + 1;
        Delivery { id, fields, count, is_uncounted: true }
    });
    Ok(Claimed { deliveries: deliveries.collect(), next, seen_up_to })
}

/// Acknowledges pending entries whose messages were deleted. Redis 7 does this itself.
///
/// Each deletion is confirmed with `XRANGE`, because `XCLAIM` can omit a message for other reasons.
async fn ack_deleted(
    session: &ShardSession,
    candidates: &[&PendingEntry],
    claimed: &[Entry],
) -> Result<(), CommandError> {
    for row in candidates.iter().filter(|row| !claimed.iter().any(|entry| entry.id == row.id)) {
        let mut query = ::redis::cmd("XRANGE");
        query.arg(session.key()).arg(&row.id).arg(&row.id);
        let found = match send(session, &query).await {
            // The entry stays pending, which blocks neither reading nor a drain.
            Err(CommandError::Rejected(error)) if error.is_command_unavailable() => return Ok(()),
            found => found?,
        };
        if !entries::parse_entries(found).map_err(CommandError::Unknown)?.is_empty() {
            continue;
        }
        metrics::deleted(&session.context.group);
        tracing::warn!(
            stream = session.key(),
            id = row.id,
            "pending message was trimmed or deleted before it was handled"
        );
        send(session, command("XACK", session).arg(&row.id)).await?;
    }
    Ok(())
}

/// Records a delivery in Redis just before the handler starts.
///
/// The count is set rather than incremented, so a retry after a lost reply cannot inflate it.
/// Transient errors are retried for as long as we own the shard, because skipping to the next
/// message would break shard order.
pub(crate) async fn count_delivery(session: &ShardSession, delivery: &Delivery) -> Result<(), CommandError> {
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let failure = match set_count(session, stored_count(session, delivery.count), &[&delivery.id]).await {
            Err(failure) if is_transient(&failure) => failure,
            counted => return counted,
        };
        if backoff == INITIAL_BACKOFF {
            let (stream, id, error) = (session.key(), &delivery.id, failure.clone().into_error());
            tracing::debug!(stream, id, %error, "failed to count delivery; retrying");
        }
        tokio::select! {
            biased;
            () = session.lease.cancelled() => return Err(failure),
            () = tokio::time::sleep(backoff) => {}
        }
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

fn is_transient(failure: &CommandError) -> bool {
    match failure {
        CommandError::NotSent(_) | CommandError::Unknown(_) => true,
        CommandError::Rejected(error) => {
            is_transient_code(&error.code) || matches!(error.code.as_str(), "OOM" | "MISCONF")
        }
    }
}

/// Converts the delivery count in Redis to the number of deliveries to a handler.
///
/// `XREADGROUP` sets the count to 1 even if the message never reaches a handler. With a delivery
/// limit, handler deliveries are counted on top of that 1, so reading alone cannot dead-letter a
/// message. Without a limit, the 1 is taken as the first delivery, which saves a round trip.
fn handler_deliveries(session: &ShardSession, stored: u64) -> u64 {
    stored.saturating_sub(count_offset(session))
}

/// The inverse of [`handler_deliveries`].
fn stored_count(session: &ShardSession, deliveries: u64) -> u64 {
    deliveries.saturating_add(count_offset(session))
}

fn count_offset(session: &ShardSession) -> u64 {
    u64::from(counts_deliveries(session))
}

/// Returns whether deliveries are counted exactly, which a delivery limit requires.
pub(crate) fn counts_deliveries(session: &ShardSession) -> bool {
    session.context.options.max_deliveries.is_some()
}

/// Reverts the delivery count of a message that the handler declined.
pub(crate) async fn undo_delivery(session: &ShardSession, id: &str, count: u64) {
    if let Err(failure) = set_count(session, stored_count(session, count.saturating_sub(1)), &[id]).await {
        let error = failure.into_error();
        tracing::debug!(stream = session.key(), id, %error, "failed to revert delivery count");
    }
}

/// Leaves prefetched messages for the next owner without counting them as delivered.
pub(crate) async fn release(session: &ShardSession, unhandled: &[Delivery]) {
    let read = unhandled.iter().filter(|delivery| !delivery.is_uncounted);
    reset_counts(session, &read.map(|delivery| delivery.id.as_str()).collect::<Vec<_>>()).await;
}

/// Resets the delivery count of newly read messages that did not reach a handler.
pub(crate) async fn reset_counts(session: &ShardSession, read: &[&str]) {
    if read.is_empty() || counts_deliveries(session) {
        return;
    }
    if let Err(failure) = set_count(session, 0, read).await {
        let error = failure.into_error();
        tracing::debug!(stream = session.key(), %error, "failed to reset delivery counts");
    }
}

async fn set_count(session: &ShardSession, count: u64, ids: &[&str]) -> Result<(), CommandError> {
    let mut claim = command("XCLAIM", session);
    claim.arg(&session.consumer_name).arg(0).arg(ids).arg("RETRYCOUNT").arg(count).arg("JUSTID");
    send(session, &claim).await.map(|_| ())
}

/// Deletes other consumer names that are idle and have no pending messages.
pub(crate) async fn remove_idle_consumers(
    session: &ShardSession,
    min_idle: Duration,
) -> Result<(), CommandError> {
    let mut query = ::redis::cmd("XINFO");
    query.arg("CONSUMERS").arg(session.key()).arg(session.context.group.consumer_group());
    let consumers = entries::parse_consumers(send(session, &query).await?).map_err(CommandError::Unknown)?;
    let min_idle_ms = u64::try_from(min_idle.as_millis()).unwrap_or(u64::MAX);
    for consumer in consumers {
        if consumer.pending > 0 || consumer.idle < min_idle_ms || consumer.name == session.consumer_name {
            continue;
        }
        let mut remove = ::redis::cmd("EVAL");
        remove
            .arg(REMOVE_CONSUMER_SCRIPT)
            .arg(1)
            .arg(session.key())
            .arg(session.context.group.consumer_group())
            .arg(&consumer.name);
        if send(session, &remove).await? == Value::Int(1) {
            tracing::debug!(stream = session.key(), name = consumer.name, "removed idle consumer name");
        }
    }
    Ok(())
}

/// Starts a command of the form `NAME key group`.
pub(crate) fn command(name: &str, session: &ShardSession) -> Cmd {
    let mut command = ::redis::cmd(name);
    command.arg(session.key()).arg(session.context.group.consumer_group());
    command
}

/// Describes a failure, without blaming Redis for a command that an expired lease blocked.
pub(crate) fn describe_failure(session: &ShardSession, failure: CommandError) -> String {
    match failure {
        CommandError::NotSent(_) if !session.lease.is_valid() => "lease expired".to_owned(),
        failure => failure.into_error().to_string(),
    }
}

/// Sends a command only if the lease is still valid at the time of sending.
pub(crate) async fn send(session: &ShardSession, command: &Cmd) -> Result<Value, CommandError> {
    let (commands, lease_left) = (std::slice::from_ref(command), || session.lease.remaining());
    let mut replies = session.context.redis.send_independent(session.key(), commands, &lease_left).await;
    replies.pop().unwrap_or_else(|| Err(CommandError::missing_reply()))
}
