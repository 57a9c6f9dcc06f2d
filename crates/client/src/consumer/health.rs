//! Consumer health reports.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use rsc_consumer_core::{Phase, SessionStatus};
use rsc_protocol::keys::shard_key;
use rsc_protocol::pluralize;
use rsc_redis::{CommandError, RedisClientError};

use super::context::Context;
use super::entries;
use super::runtime::member::Member;
use crate::transport::redis::describe_error;

/// The most undelivered messages that are counted if the server's own figure is not reliable.
const MAX_COUNTED: u64 = 100;
/// Fewer are counted if they are likely to exceed this size.
const MAX_COUNTED_BYTES: u64 = 256 << 10;

/// The health of a consumer and its shards.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Health {
    /// The consumer's standing in its group.
    pub member: MemberHealth,
    /// One entry per shard being read or drained.
    pub shards: Vec<ShardHealth>,
}

/// The health of a consumer in its group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MemberHealth {
    /// The consumer's ID.
    pub member_id: String,
    /// Time until the consumer times out, unless the coordinator answers another heartbeat. It is zero
    /// outside the group, while the consumer is suspended, and while Redis is unusable
    /// or denies a required command.
    pub lease_remaining: Duration,
    /// Time since the last successful heartbeat was sent, if any.
    pub since_heartbeat: Option<Duration>,
    /// The reason for which the consumer has left, the error from the last heartbeat, or the reason
    /// given in its response.
    pub last_error: Option<String>,
    /// Whether the consumer has stopped or was permanently rejected.
    pub is_terminated: bool,
    /// The cause and the remedy, if idle shards are polled, as for lack of connections. That delays their
    /// messages by up to 100 ms, but does not affect [`Health::is_ok`].
    pub polling: Option<String>,
    /// Whether the consumer has ever found its group in Redis, with every permission that it needs.
    pub has_used_stream: bool,
    /// Why Redis is unusable, also while the consumer is suspended.
    redis_error: Option<RedisClientError>,
    /// Whether that error is a missing permission.
    is_denied: bool,
}

impl MemberHealth {
    /// Returns why a readiness probe should fail, or `None` if the consumer is ready.
    ///
    /// A consumer is ready from the time it has used its stream and joined its group until it stops.
    /// So a rollout with a wrong setting halts, while a later outage, which affects every replica,
    /// makes none unready. A missing Redis permission does, because it is a wrong setting too.
    #[must_use]
    pub fn not_ready_reason(&self) -> Option<String> {
        let last_error_or = |default: &str| self.last_error.clone().unwrap_or_else(|| default.to_owned());
        if self.is_terminated {
            Some(last_error_or("the consumer has stopped"))
        } else if !self.has_used_stream || self.is_denied {
            let redis_error = self.redis_error.as_ref().map(describe_error);
            Some(redis_error.unwrap_or_else(|| last_error_or("the stream has not been found in Redis yet")))
        } else if self.since_heartbeat.is_none() {
            Some(last_error_or("no heartbeat response yet"))
        } else {
            None
        }
    }
}

/// The health of one shard.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShardHealth {
    /// The shard's stream key.
    pub stream_key: String,
    /// The number of undelivered messages, if known. Before Redis 7.4 it is a lower bound: at most 100,
    /// and 1 on Redis 6.2.
    pub lag: Option<u64>,
    /// Time since the last successful read, including empty reads. An idle shard is rarely read, because
    /// the consumer waits for Redis to announce its next message.
    pub since_read: Duration,
    /// Time since a handler last started or finished.
    pub since_handled: Duration,
    /// The number of messages read but not yet acknowledged, without those that wait in Redis.
    pub in_flight: u64,
    /// The number of messages that wait in Redis for their turn, mostly behind a blocked key.
    pub parked: u64,
    /// Whether the shard is not read because blocked or held keys have used up the consumer's limit on
    /// messages that wait in Redis.
    pub is_at_parked_limit: bool,
    /// Whether the shard has a backlog and has been neither read nor handled for `stalled_after`.
    /// A shard that waits for a running handler is not stalled until that handler reaches
    /// `handler_timeout`.
    pub is_stalled: bool,
    /// The oldest message that is being retried, once it has been failing for `stalled_after`.
    pub failing: Option<FailingMessage>,
    /// The error from querying `lag`, the damage to the shard's ownership record, or the reason why
    /// replicas have not confirmed the shard's last write.
    pub last_error: Option<RedisClientError>,
}

/// A message that keeps failing and blocks its key.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailingMessage {
    /// The ID of its entry in the shard, as in [`Message::entry_id`](super::Message::entry_id).
    pub entry_id: String,
    /// The number of attempts so far.
    pub deliveries: u64,
    /// The error of the last attempt.
    pub error: String,
}

impl Health {
    /// Returns whether a readiness probe should pass; see [`MemberHealth::not_ready_reason`].
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.member.not_ready_reason().is_none()
    }

    /// Returns whether the consumer is active in its group, and no shard is unreachable, stalled, at the
    /// limit on waiting messages or has a failing message.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        let is_ok = |shard: &ShardHealth| {
            !shard.is_stalled
                && !shard.is_at_parked_limit
                && shard.failing.is_none()
                && shard.last_error.is_none()
        };
        !self.member.lease_remaining.is_zero() && self.shards.iter().all(is_ok)
    }
}

/// Prints `ok`, or one line per problem. A further line says if shards are polled.
impl fmt::Display for Health {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::new();
        if self.is_ok() {
            lines.push("ok".to_owned());
        }
        let member = &self.member;
        if member.lease_remaining.is_zero() {
            let reason = member.last_error.as_deref().unwrap_or("no heartbeat response yet");
            lines.push(format!("{}: not active in the group: {reason}", member.member_id));
        }
        for shard in &self.shards {
            if shard.is_at_parked_limit {
                let parked = pluralize(shard.parked, "message");
                lines.push(format!(
                    "{}: not read: the limit is reached with {parked} behind blocked keys",
                    shard.stream_key
                ));
            }
            if let Some(last_error) = &shard.last_error {
                lines.push(format!("{}: {last_error}", shard.stream_key));
            } else if let Some(FailingMessage { entry_id: id, deliveries, error }) = &shard.failing {
                let times = pluralize(*deliveries, "time");
                lines.push(format!("{}: message {id} has failed {times}: {error}", shard.stream_key));
            } else if shard.is_stalled {
                lines.push(format!(
                    "{}: {} waiting, none read for {} s",
                    shard.stream_key,
                    pluralize(shard.lag.unwrap_or_default(), "message"),
                    shard.since_read.as_secs()
                ));
            }
        }
        if let Some(polling) = &member.polling {
            lines.push(format!("idle shards are polled: {polling}"));
        }
        formatter.write_str(&lines.join("\n"))
    }
}

pub(super) fn member(member: &Member) -> MemberHealth {
    let status = member.status.lock().clone();
    let now = member.context.clock.now();
    let reason_to_stay_out = member.reason_to_stay_out();
    MemberHealth {
        member_id: member.id().to_owned(),
        lease_remaining: if reason_to_stay_out.is_some() {
            Duration::ZERO
        } else {
            member.context.lease.remaining()
        },
        since_heartbeat: status.last_success_at.map(|at| now.saturating_sub(at)),
        last_error: reason_to_stay_out
            .map(|reason| format!("not in the group: {reason}"))
            .or(status.last_error),
        is_terminated: member.is_terminated(),
        polling: member.context.arrivals.describe_polling(),
        has_used_stream: member.context.redis_activity.has_used_stream.load(Ordering::Relaxed),
        redis_error: member.context.redis_activity.error(),
        is_denied: member.context.redis_activity.denial().is_some(),
    }
}

/// Returns the health of each shard that is being read or drained.
pub(super) async fn shards(member: &Member) -> Vec<ShardHealth> {
    let context = &member.context;
    let is_listed = |session: &SessionStatus| session.phase != Phase::Lost;
    let sessions = member.sessions().into_iter().filter(is_listed);
    let lags = join_all(sessions.map(async |session| (session.id, lag(context, session.shard).await))).await;
    let mut lags: HashMap<_, _> = lags.into_iter().collect();
    // The queries can take seconds, so the sessions are read again.
    let sessions = member.sessions().into_iter();
    sessions.filter_map(|session| Some(shard(member, &session, lags.remove(&session.id)?))).collect()
}

fn shard(
    member: &Member,
    session: &SessionStatus,
    lag: Result<Option<u64>, RedisClientError>,
) -> ShardHealth {
    let context = &member.context;
    let driver = &member.driver;
    let stalled_after = context.options.core.stalled_after;
    let key_damage = driver.session(session.id).and_then(|shard| shard.key_damage.lock().clone());
    let (lag, last_error) = match lag {
        Ok(lag) => (lag, key_damage.or_else(|| session.unconfirmed.as_ref()?.cause.downcast_ref().cloned())),
        Err(error) => (None, Some(error)),
    };
    let now = context.clock.now();
    let since_read = now.saturating_sub(session.read_at);
    let since_handled = now.saturating_sub(session.progress.handled_at);
    let oldest_failure = driver.inspect(|core| core.oldest_failure(session.id));
    let lasting_failure = oldest_failure.filter(|failed| failed.failing_for(now) >= stalled_after);
    let failing = lasting_failure.map(|failed| FailingMessage {
        entry_id: failed.id.to_string(),
        deliveries: failed.attempts,
        error: failed.error().to_owned(),
    });
    ShardHealth {
        stream_key: shard_key(context.group.stream_prefix(), session.shard),
        lag,
        since_read,
        since_handled,
        in_flight: session.in_flight,
        parked: session.parked,
        is_at_parked_limit: driver.inspect(|core| core.is_at_parked_limit(session.id)),
        is_stalled: session.phase == Phase::Reading
            && !session.awaits_message
            && since_read.min(since_handled) >= stalled_after
            && lag.is_some_and(|count| count > 0)
            && !driver.inspect(|core| core.waits_for_long_call(session.id, now)),
        failing,
        last_error,
    }
}

/// Queries the number of undelivered messages in the shard.
async fn lag(context: &Context, shard: u32) -> Result<Option<u64>, RedisClientError> {
    let key = &shard_key(context.group.stream_prefix(), shard);
    let group = context.group.consumer_group();
    let query = async |command: ::redis::Cmd| {
        context.redis.command(key, &command).await.map_err(CommandError::into_error)
    };
    let mut groups = ::redis::cmd("XINFO");
    groups.arg("GROUPS").arg(key);
    let Some(group) = entries::parse_group(query(groups).await?, group)? else { return Ok(None) };
    if group.lag == Some(0) {
        return Ok(group.lag);
    }
    let check = context.commands(shard).keeps_entries_read();
    let is_reliable = group.lag.is_some() && query(check).await? == ::redis::Value::Int(1);
    // The lag can keep counting messages that were trimmed unread.
    if is_reliable && group.has_pending {
        return Ok(group.lag);
    }
    // The range leaves out delivered messages, because Redis copies the payload of what it returns.
    let last_unread = |count: u64| {
        let mut range = ::redis::cmd("XREVRANGE");
        range.arg(key).arg("+").arg(entries::range_after(group.last_delivered)).arg("COUNT").arg(count);
        range
    };
    let last = entries::parse_entries(query(last_unread(1)).await?)?.pop();
    let Some(last) = last.filter(|last| last.position > group.last_delivered) else { return Ok(Some(0)) };
    if is_reliable {
        return Ok(group.lag);
    }
    let affordable = MAX_COUNTED_BYTES / last.size.max(1) as u64;
    let limit = group.lag.unwrap_or(1).min(MAX_COUNTED).min(affordable);
    if limit <= 1 {
        return Ok(Some(1));
    }
    Ok(Some(entries::parse_entries(query(last_unread(limit)).await?)?.len() as u64))
}
