//! What is pending in a shard and not in flight here: left by a former owner, lost on the way to us, or failed before
//! (protocol 11).
//!
//! `XPENDING` and then `XCLAIM` of the very ids, not `XAUTOCLAIM`: that one would take our own records in flight, too, and does
//! not tell how often a record was delivered.

use std::collections::BTreeMap;
use std::time::Duration;

use ::redis::{Cmd, Value};
use rsc_redis::CommandError;

use super::entries::{self, Entry, MessageId, PendingEntry};
use super::options::FailureMode;
use super::run::{Delivery, ShardSession};
use super::signals;

/// Between two tries to count a delivery, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Pending records that are looked at at once.
const PAGE_SIZE: usize = 100;

/// Removes a consumer's name if nothing is pending under it; in one step, because removing a name removes what is pending
/// under it.
const REMOVE_CONSUMER_SCRIPT: &str = "\
if #redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1, ARGV[2]) > 0 then return 0 end
redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], ARGV[2])
return 1";

/// A walk over what is pending.
#[derive(Clone, Debug)]
pub(super) struct PendingScan {
    /// Where it goes on: `-`, or `(` and an id.
    from: String,
    /// Only what has been pending for so long.
    min_idle: Duration,
}

impl PendingScan {
    /// Over everything.
    pub(super) fn full() -> Self {
        PendingScan { from: "-".to_owned(), min_idle: Duration::ZERO }
    }

    /// Whether everything is claimed before anything new is read, so that the shard's order is kept.
    pub(super) fn is_full(&self) -> bool {
        self.min_idle.is_zero()
    }

    /// Over what nobody has touched for so long.
    pub(super) fn idle(min_idle: Duration) -> Self {
        PendingScan { from: "-".to_owned(), min_idle }
    }
}

/// What one step of a walk came to.
pub(super) struct Claimed {
    pub(super) deliveries: Vec<Delivery>,
    /// Where to go on; `None`: there are no more.
    pub(super) next: Option<PendingScan>,
    /// The last record that was looked at, claimed or not.
    pub(super) seen_up_to: MessageId,
}

/// Claims up to `room` records.
pub(super) async fn claim(
    session: &ShardSession,
    scan: &PendingScan,
    capacity: usize,
) -> Result<Claimed, CommandError> {
    let page = capacity.clamp(1, PAGE_SIZE);
    let mut query = command("XPENDING", session);
    // What was released by `XNACK` is nobody's and has no idle time.
    if !scan.min_idle.is_zero() && session.member.core.options.failure_mode == FailureMode::LeavePending {
        query.arg("IDLE").arg(u64::try_from(scan.min_idle.as_millis()).unwrap_or(u64::MAX));
    }
    query.arg(&scan.from).arg("+").arg(page);
    let rows = entries::parse_pending(send(session, &query).await?).map_err(CommandError::Unknown)?;
    let next = (rows.len() == page)
        .then(|| rows.last().map(|row| PendingScan { from: format!("({}", row.id), ..scan.clone() }))
        .flatten();
    let seen_up_to = rows.last().map(|row| MessageId::parse(&row.id)).unwrap_or_default();
    let min = i64::try_from(scan.min_idle.as_millis()).unwrap_or(i64::MAX);
    let candidates: Vec<&PendingEntry> = rows
        .iter()
        .filter(|row| {
            (row.idle >= min || row.consumer.is_empty())
                && !session.is_in_flight(&row.id)
                && !session.is_backing_off(&row.id)
        })
        .collect();
    if candidates.is_empty() {
        return Ok(Claimed { deliveries: Vec::new(), next, seen_up_to });
    }
    // Claimed with the count it has: what is only read ahead here must not count as delivered, however often a process dies over
    // the record before it. `count_delivery` counts when the handler gets it.
    let mut by_count: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for row in &candidates {
        by_count.entry(row.count).or_default().push(&row.id);
    }
    let mut claimed = Vec::with_capacity(candidates.len());
    for (count, ids) in by_count {
        let mut claim = command("XCLAIM", session);
        claim.arg(&session.member.consumer_name).arg(0);
        for id in ids {
            claim.arg(id);
        }
        claim.arg("RETRYCOUNT").arg(count);
        claimed.extend(entries::parse_entries(send(session, &claim).await?).map_err(CommandError::Unknown)?);
    }
    claimed.sort_by_key(|entry| candidates.iter().position(|row| row.id == entry.id));
    let counts: BTreeMap<&str, &PendingEntry> =
        candidates.iter().map(|row| (row.id.as_str(), *row)).collect();
    if claimed.len() < candidates.len() {
        ack_deleted(session, &candidates, &claimed).await?;
    }
    let foreign = |row: &&PendingEntry| row.consumer != session.member.consumer_name;
    let foreign = candidates.iter().copied().filter(foreign).count();
    signals::claimed(&session.member.core.group, foreign, claimed.len());
    let deliveries = claimed.into_iter().map(|Entry { id, fields }| {
        let count = counts.get(id.as_str()).map_or(0, |row| handler_deliveries(session, row.count)) + 1;
        Delivery { id, fields, count, is_uncounted: true }
    });
    Ok(Claimed { deliveries: deliveries.collect(), next, seen_up_to })
}

/// Records that are pending and deleted from the stream: nobody will ever handle them. Redis 7 forgets them by itself. Only
/// what the stream certainly has no more is acknowledged: a claim may come back short for another reason.
async fn ack_deleted(
    session: &ShardSession,
    candidates: &[&PendingEntry],
    claimed: &[Entry],
) -> Result<(), CommandError> {
    for row in candidates.iter().filter(|row| !claimed.iter().any(|entry| entry.id == row.id)) {
        let mut query = ::redis::cmd("XRANGE");
        query.arg(&session.key).arg(&row.id).arg(&row.id);
        if !entries::parse_entries(send(session, &query).await?).map_err(CommandError::Unknown)?.is_empty() {
            continue;
        }
        signals::vanished(&session.member.core.group);
        tracing::warn!(
            stream = session.key,
            record = row.id,
            "a pending record was deleted before anybody handled it: trimmed, or deleted by somebody else"
        );
        let mut remove = command("XACK", session);
        remove.arg(&row.id);
        send(session, &remove).await?;
    }
    Ok(())
}

/// Counts the delivery of a claimed record, which the handler is about to get. The count is set, not raised: while nobody knows
/// whether it was, it is set again, because a record that came back uncounted by us and counted by Redis would in the end be dead
/// without a handler. What only keeps us from it for a while is waited for as long as the shard is ours: to go on with the next record
/// would break the shard's order.
pub(super) async fn count_delivery(session: &ShardSession, delivery: &Delivery) -> Result<(), CommandError> {
    let mut backoff = BACKOFF.0;
    loop {
        let failure = match set_count(session, stored_count(session, delivery.count), &[&delivery.id]).await {
            Err(failure) if is_transient(&failure) => failure,
            counted => return counted,
        };
        if backoff == BACKOFF.0 {
            let (stream, id, error) = (&session.key, &delivery.id, failure.clone().into_error());
            tracing::debug!(stream, id, %error, "a delivery cannot be counted yet");
        }
        tokio::select! {
            biased;
            () = session.cancelled() => return Err(failure),
            () = tokio::time::sleep(backoff) => {}
        }
        backoff = (backoff * 2).min(BACKOFF.1);
    }
}

/// Whether a failure is of the kind that passes by itself: the network, a server that starts, a failover.
fn is_transient(failure: &CommandError) -> bool {
    match failure {
        CommandError::NotSent(_) | CommandError::Unknown(_) => true,
        CommandError::Rejected(server_error) => matches!(
            server_error.code.as_str(),
            "LOADING"
                | "READONLY"
                | "MASTERDOWN"
                | "CLUSTERDOWN"
                | "TRYAGAIN"
                | "MOVED"
                | "ASK"
                | "BUSY"
                | "OOM"
                | "NOREPLICAS"
                | "MISCONF"
        ),
    }
}

/// How often a handler has got a record, by the count that Redis has.
///
/// `XREADGROUP` sets the count to 1 though no handler has got the record yet, nor ever will from whom the answer does not reach. Where
/// records die of their count, that 1 stands for nothing, and each delivery to a handler is counted on top of it: a record that was only
/// read is never nearer to its death, whatever was lost. Elsewhere nothing is counted by us, and the 1 stands for the first delivery.
fn handler_deliveries(session: &ShardSession, stored: u64) -> u64 {
    stored.saturating_sub(count_offset(session))
}

/// The count that Redis is to have for so many deliveries to a handler.
fn stored_count(session: &ShardSession, deliveries: u64) -> u64 {
    deliveries.saturating_add(count_offset(session))
}

fn count_offset(session: &ShardSession) -> u64 {
    u64::from(counts_deliveries(session))
}

/// Whether each delivery to a handler is counted, because records die of their count.
pub(super) fn counts_deliveries(session: &ShardSession) -> bool {
    session.member.core.options.max_deliveries.is_some()
}

/// Takes back that a handler got a record that it would not touch.
pub(super) async fn undo_delivery(session: &ShardSession, id: &str, count: u64) {
    // Without it the record has one delivery too many.
    if let Err(failure) = set_count(session, stored_count(session, count.saturating_sub(1)), &[id]).await {
        tracing::debug!(stream = session.key, record = id, error = %failure.into_error(), "a delivery count stays one too high");
    }
}

/// Leaves records that no handler has seen to the next owner as if they had not been delivered this time.
pub(super) async fn release(session: &ShardSession, unhandled: &[Delivery]) {
    let read = unhandled.iter().filter(|delivery| !delivery.is_uncounted);
    reset_counts(session, &read.map(|delivery| delivery.id.as_str()).collect::<Vec<_>>()).await;
}

/// Takes back that records were delivered which no handler has seen.
pub(super) async fn reset_counts(session: &ShardSession, read: &[&str]) {
    if read.is_empty() || counts_deliveries(session) {
        return;
    }
    // Without it the next owner sees one delivery too many.
    if let Err(failure) = set_count(session, 0, read).await {
        tracing::debug!(stream = session.key, error = %failure.into_error(), "a delivery count stays one too high");
    }
}

async fn set_count(session: &ShardSession, count: u64, ids: &[&str]) -> Result<(), CommandError> {
    let mut claim = command("XCLAIM", session);
    claim.arg(&session.member.consumer_name).arg(0);
    for id in ids {
        claim.arg(id);
    }
    claim.arg("RETRYCOUNT").arg(count).arg("JUSTID");
    send(session, &claim).await.map(|_| ())
}

/// Removes names of consumers that have not been used for so long and under which nothing is pending.
pub(super) async fn remove_idle_consumers(
    session: &ShardSession,
    min_idle: Duration,
) -> Result<usize, CommandError> {
    let mut query = ::redis::cmd("XINFO");
    query.arg("CONSUMERS").arg(&session.key).arg(session.member.core.group.consumer_group());
    let names = entries::parse_consumers(send(session, &query).await?).map_err(CommandError::Unknown)?;
    let min = u64::try_from(min_idle.as_millis()).unwrap_or(u64::MAX);
    let mut removed = 0;
    for name in names {
        if name.pending > 0 || name.idle < min || name.name == session.member.consumer_name {
            continue;
        }
        let mut remove = ::redis::cmd("EVAL");
        remove
            .arg(REMOVE_CONSUMER_SCRIPT)
            .arg(1)
            .arg(&session.key)
            .arg(session.member.core.group.consumer_group())
            .arg(&name.name);
        if send(session, &remove).await? == Value::Int(1) {
            removed += 1;
            tracing::debug!(stream = session.key, name = name.name, "an unused consumer name is removed");
        }
    }
    Ok(removed)
}

/// A command about the run's shard and consumer group.
pub(super) fn command(name: &str, session: &ShardSession) -> Cmd {
    let mut command = ::redis::cmd(name);
    command.arg(&session.key).arg(session.member.core.group.consumer_group());
    command
}

/// Why something was not done, for people: a command that may not leave any more is no fault of Redis'.
pub(super) fn describe_failure(session: &ShardSession, failure: CommandError) -> String {
    match failure {
        CommandError::NotSent(_) if !session.holds_lease() => "the lease is over".to_owned(),
        failure => failure.into_error().to_string(),
    }
}

/// Sends a command if the lease still runs when it leaves.
pub(super) async fn send(session: &ShardSession, command: &Cmd) -> Result<Value, CommandError> {
    session.member.core.redis.command_gated(&session.key, command, &|| session.lease_left()).await
}
