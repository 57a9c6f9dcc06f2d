//! Reports a shard's blocked keys, and lets go of the messages that an operator has removed
//! (protocol: "Blocked keys").
//!
//! Both go through the shard's fence, so they need no coordinator and survive a handoff. A shard
//! without unfinished messages sends nothing.

use std::convert::Infallible;
use std::time::Duration;

use ::redis::Value;
use futures_util::future::join;
use rsc_protocol::keys::fence_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{
    FAILURES_FIELD_PREFIX, QueuedMessage, REPORT_FIELD_PREFIX, SKIP_FIELD_PREFIX, SKIPS_LUA, ShardReport,
    parse_skips,
};
use rsc_redis::CommandError;
use tokio::time::timeout;

use super::failure_list::{self, FailureList};
use super::session::ShardSession;
use super::{claims, fence};
use crate::consumer::lease::Phase;
use crate::consumer::schedule::Shard;

const INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged report is stored again after this many intervals, in case Redis has lost it.
const REPEAT_AFTER: usize = 10;

/// Drops the skips whose message is no longer pending, and returns the others.
///
/// The keys are the shard and its fence. The arguments are the group and the field. The first `XPENDING`
/// fails if the command is denied, which would make every skip look finished. The empty `XACK` lets the
/// script write at `maxmemory`.
const PRUNE_SCRIPT: &str = "
redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1)
local stored = redis.call('HGET', KEYS[2], ARGV[2])
local skips = table.concat(pending_skips(KEYS[1], ARGV[1], stored), ' ')
if stored and skips ~= stored then
  redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')
  redis.call('HSET', KEYS[2], ARGV[2], skips)
end
return skips";

/// Announces that the session follows skips, and applies the waiting ones.
///
/// This precedes the first claim, so that a skipped message cannot crash another owner. It also
/// precedes the first read, after which a skip from before a seek would match a replayed message.
pub(super) async fn start(session: &ShardSession) -> Result<(), CommandError> {
    let report = empty_report(session).encode();
    let (applied, _) = join(apply_skips(session), store(session, &report, Some(""))).await;
    applied
}

/// Runs beside the shard's reader, which reports any trouble with Redis.
pub(crate) async fn run(session: &ShardSession) -> Infallible {
    let empty = empty_report(session).encode();
    let mut stored = empty.clone();
    let mut failures = FailureList::default();
    let mut rounds = 0_usize;
    let mut last_queued = None;
    loop {
        let _ = timeout(INTERVAL, session.wake_reports.notified()).await;
        let now = session.context.clock.now();
        let has_unfinished = session.messages.inspect(|shard| shard.has_unfinished(now));
        let is_idle = !has_unfinished && stored == empty && failures.is_empty();
        if is_idle || is_drained(session) {
            continue;
        }
        rounds = rounds.wrapping_add(1);
        let repeat = rounds.is_multiple_of(REPEAT_AFTER);
        if repeat {
            stored.clear();
        }
        let round = async {
            forget_acknowledged(session, rounds).await?;
            apply_skips(session).await?;
            let report = report(session, &mut last_queued).encode();
            let list = failures.due(&report, repeat, || list_failures(session));
            // The buffer may have been cleared during this round.
            if is_drained(session) {
                return Ok(());
            }
            if report != stored || list.is_some() {
                store(session, &report, list.as_deref()).await?;
                stored = report;
            }
            if let Some(list) = list {
                failures.set_stored(list);
            }
            Ok::<_, CommandError>(())
        };
        if let Err(failure) = round.await {
            let error = failure.into_error();
            log!(debug, session.context.group, shard = session.key(), %error, "failed to report blocked keys");
        }
    }
}

/// Returns a report that only identifies its author.
fn empty_report(session: &ShardSession) -> ShardReport {
    let member = &session.lease.member;
    ShardReport {
        member_id: member.member_id.clone(),
        instance_id: member.instance_id.lock().clone(),
        ..ShardReport::default()
    }
}

/// Returns the blocked and the busiest keys.
///
/// `last_queued` is the oldest message of the previous round, if it was waiting for its turn. Reporting
/// only one that has waited for a whole round keeps the report of a shard that moves unchanged.
fn report(session: &ShardSession, last_queued: &mut Option<EntryId>) -> ShardReport {
    let now = session.context.clock.now();
    let (blocked_keys, keys) = session.messages.inspect(|shard| shard.report(now));
    let oldest = session.messages.inspect(|shard| shard.buffer.oldest_queued());
    let has_waited = std::mem::replace(last_queued, oldest) == oldest;
    let started_calls = session.messages.dispatcher.started_calls();
    let queued = oldest.filter(|_| has_waited).map(|id| QueuedMessage { id, started_calls });
    ShardReport {
        blocked_keys: blocked_keys as u64,
        failing: session.messages.inspect(|shard| shard.failing_keys(now)),
        has_idle_handlers: !keys.is_empty() && session.messages.dispatcher.has_idle_receivers(),
        keys,
        queued,
        ..empty_report(session)
    }
}

fn list_failures(session: &ShardSession) -> ShardReport {
    ShardReport { keys: session.messages.inspect(failure_list::rows), ..empty_report(session) }
}

/// A drained shard keeps its last report, whose errors are still of use.
fn is_drained(session: &ShardSession) -> bool {
    let is_cleared = |shard: &Shard| shard.progress.running == 0 || !shard.retained_calls.is_empty();
    session.lease.phase() != Phase::Reading && session.messages.inspect(is_cleared)
}

/// Lets go of the messages that wait for a retry although another client has acknowledged them.
async fn forget_acknowledged(session: &ShardSession, round: usize) -> Result<(), CommandError> {
    let mut messages = session.messages.inspect(|shard| shard.retried_messages(round));
    let ids: Vec<EntryId> = messages.keys().copied().collect();
    for row in claims::pending_rows(session, &ids).await? {
        messages.remove(&row.id);
    }
    session.messages.update(|shard| shard.forget(messages));
    Ok(())
}

async fn store(session: &ShardSession, report: &str, failures: Option<&str>) -> Result<(), CommandError> {
    let (key, field) = fence_field(session, REPORT_FIELD_PREFIX);
    let mut command = ::redis::cmd("HSET");
    command.arg(key).arg(field).arg(report);
    if let Some(failures) = failures {
        let (_, field) = fence_field(session, FAILURES_FIELD_PREFIX);
        command.arg(field).arg(failures);
    }
    fence::send(session, &command).await
}

pub(super) async fn apply_skips(session: &ShardSession) -> Result<(), CommandError> {
    let (key, field) = fence_field(session, SKIP_FIELD_PREFIX);
    let stored = claims::send(session, ::redis::cmd("HGET").arg(&key).arg(&field)).await?;
    let mut skips = String::new();
    if matches!(&stored, Value::BulkString(list) if !list.is_empty()) {
        let mut prune = ::redis::cmd("EVAL");
        prune.arg([SKIPS_LUA, PRUNE_SCRIPT].concat()).arg(2).arg(session.key()).arg(key);
        prune.arg(session.context.group.consumer_group()).arg(field);
        skips = rsc_redis::text(claims::send(session, &prune).await?).map_err(CommandError::Unknown)?;
    }
    let now = session.context.clock.now();
    let skipped = parse_skips(&skips).into_keys();
    for id in session.messages.update(|shard| shard.skip(skipped, now)) {
        log!(warn, session.context.group, shard = session.key(), %id, "message skipped by an operator");
    }
    Ok(())
}

/// Returns the key of the shard's fence, and the group's field with this prefix.
fn fence_field(session: &ShardSession, prefix: &str) -> (String, String) {
    let group = &session.context.group;
    (fence_key(group.stream_prefix(), session.lease.index), format!("{prefix}{}", group.consumer_group()))
}
