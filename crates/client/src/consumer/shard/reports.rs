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
    FAILURES_FIELD_PREFIX, REPORT_FIELD_PREFIX, SKIP_FIELD_PREFIX, SKIPS_LUA, parse_skips,
};
use rsc_redis::CommandError;
use tokio::time::timeout;

use super::failure_list::FailureList;
use super::session::ShardSession;
use super::{claims, fence};
use crate::consumer::lease::Phase;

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
    let report = session.empty_report().encode();
    let (applied, _) = join(apply_skips(session), store(session, &report, Some(""))).await;
    applied
}

/// Runs beside the shard's reader, which reports any trouble with Redis.
pub(crate) async fn run(session: &ShardSession) -> Infallible {
    let empty = session.empty_report().encode();
    let mut stored = empty.clone();
    let mut failures = FailureList::default();
    let mut rounds = 0_usize;
    loop {
        let _ = timeout(INTERVAL, session.wake_reports.notified()).await;
        let is_idle = !session.has_unfinished() && stored == empty && failures.is_empty();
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
            let report = session.report().encode();
            let list = failures.due(session, &report, repeat);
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

/// A drained shard keeps its last report, whose errors are still of use.
fn is_drained(session: &ShardSession) -> bool {
    session.lease.phase() != Phase::Reading && session.progress().running == 0
}

/// Lets go of the messages that wait for a retry although another client has acknowledged them.
async fn forget_acknowledged(session: &ShardSession, round: usize) -> Result<(), CommandError> {
    let mut messages = session.retried_messages(round);
    let ids: Vec<EntryId> = messages.keys().copied().collect();
    for row in claims::pending_rows(session, &ids).await? {
        messages.remove(&row.id);
    }
    session.forget(messages);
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

async fn apply_skips(session: &ShardSession) -> Result<(), CommandError> {
    let (key, field) = fence_field(session, SKIP_FIELD_PREFIX);
    let stored = claims::send(session, ::redis::cmd("HGET").arg(&key).arg(&field)).await?;
    let mut skips = String::new();
    if matches!(&stored, Value::BulkString(list) if !list.is_empty()) {
        let mut prune = ::redis::cmd("EVAL");
        prune.arg([SKIPS_LUA, PRUNE_SCRIPT].concat()).arg(2).arg(session.key()).arg(key);
        prune.arg(session.context.group.consumer_group()).arg(field);
        skips = rsc_redis::text(claims::send(session, &prune).await?).map_err(CommandError::Unknown)?;
    }
    session.skip(parse_skips(&skips).into_keys());
    Ok(())
}

/// Returns the key of the shard's fence, and the group's field with this prefix.
fn fence_field(session: &ShardSession, prefix: &str) -> (String, String) {
    let group = &session.context.group;
    (fence_key(group.stream_prefix(), session.lease.index), format!("{prefix}{}", group.consumer_group()))
}
