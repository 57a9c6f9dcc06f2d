//! Consumer health reports.

use std::fmt;
use std::time::Duration;

use rsc_protocol::pluralize;
use rsc_redis::{CommandError, RedisClientError};

use super::entries;
use super::lease::Phase;
use super::runtime::member::Member;
use super::shard::fence;
use super::shard::session::ShardSession;
use super::shard::slot::FailedMessage;

/// The health of a consumer's membership and shards.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Health {
    /// The consumer's membership in its group.
    pub member: MemberHealth,
    /// One entry per shard being read or drained.
    pub shards: Vec<ShardHealth>,
}

/// The health of a consumer's membership.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MemberHealth {
    /// The member ID.
    pub member_id: String,
    /// Time until the lease expires; zero without a lease, while the consumer is suspended, and while
    /// Redis is unusable or denies a required command.
    pub lease_remaining: Duration,
    /// Time since the last successful heartbeat was sent, if any.
    pub since_heartbeat: Option<Duration>,
    /// The reason for which the member has left, the error from the last heartbeat, or the reason
    /// given in its response.
    pub last_error: Option<String>,
    /// Whether the member has stopped or was permanently rejected.
    pub is_terminated: bool,
}

/// The health of one shard.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShardHealth {
    /// The shard's stream key.
    pub stream_key: String,
    /// The number of undelivered messages, if known. Before Redis 7, any backlog is reported as 1.
    pub lag: Option<u64>,
    /// Time since the last successful read, including empty reads.
    pub since_read: Duration,
    /// Time since a handler last started or finished.
    pub since_handled: Duration,
    /// The number of messages read but not yet acknowledged, without the parked ones.
    pub in_flight: u64,
    /// The number of messages that wait in Redis for their turn, mostly behind a blocked key.
    pub parked: u64,
    /// Whether the shard is not read because the consumer has reached its limit on parked messages.
    pub is_at_parked_limit: bool,
    /// Whether the shard has a backlog and has been neither read nor handled for `stalled_after`.
    pub is_stalled: bool,
    /// The oldest message that is being retried, once it has been failing for `stalled_after`.
    pub failing: Option<FailingMessage>,
    /// The error from querying `lag`, or the damage to the shard's fence.
    pub last_error: Option<RedisClientError>,
}

/// A message that keeps failing and blocks its key.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailingMessage {
    /// The message ID.
    pub id: String,
    /// The number of attempts so far.
    pub deliveries: u64,
    /// The error of the last attempt.
    pub error: String,
}

impl Health {
    /// Returns whether the member has a lease, and no shard is unreachable, stalled, at the limit on
    /// parked messages or has a failing message.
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

/// Prints `ok`, or one line per problem.
impl fmt::Display for Health {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_ok() {
            return formatter.write_str("ok");
        }
        let mut lines = Vec::new();
        let member = &self.member;
        if member.lease_remaining.is_zero() {
            let reason = member.last_error.as_deref().unwrap_or("no heartbeat response yet");
            lines.push(format!("{}: no lease: {reason}", member.member_id));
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
            } else if let Some(FailingMessage { id, deliveries, error }) = &shard.failing {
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
        formatter.write_str(&lines.join("\n"))
    }
}

pub(super) fn member(member: &Member) -> MemberHealth {
    let status = member.status.lock().clone();
    let now = member.context.clock.now();
    let reason_to_stay_out = member.reason_to_stay_out();
    MemberHealth {
        member_id: member.id().to_owned(),
        lease_remaining: if reason_to_stay_out.is_some() { Duration::ZERO } else { member.lease.remaining() },
        since_heartbeat: status.last_success_at.map(|at| now.saturating_sub(at)),
        last_error: reason_to_stay_out
            .map(|reason| format!("not in the group: {reason}"))
            .or(status.last_error),
        is_terminated: member.is_terminated(),
    }
}

pub(super) async fn shard(session: &ShardSession) -> ShardHealth {
    let context = &session.context;
    let (lag, last_error) = match lag(session).await {
        Ok(lag) => (lag, fence::damage(session)),
        Err(error) => (None, Some(error)),
    };
    let now = context.clock.now();
    let progress = session.progress();
    let since_read = now.saturating_sub(progress.read_at);
    let since_handled = now.saturating_sub(progress.handled_at);
    let is_lasting =
        |failed: &FailedMessage| failed.failure.failing_time.at(now) >= context.options.stalled_after;
    let failing = session.oldest_failure().filter(is_lasting).map(|failed| FailingMessage {
        id: failed.id.to_string(),
        deliveries: failed.attempts,
        error: failed.failure.error.to_string(),
    });
    ShardHealth {
        stream_key: session.key().to_owned(),
        lag,
        since_read,
        since_handled,
        in_flight: session.in_flight(),
        parked: session.parked(),
        is_at_parked_limit: session.is_at_parked_limit(),
        is_stalled: session.lease.phase() == Phase::Reading
            && since_read.min(since_handled) >= context.options.stalled_after
            && lag.is_some_and(|count| count > 0),
        failing,
        last_error,
    }
}

/// Queries the number of undelivered messages in the shard.
async fn lag(session: &ShardSession) -> Result<Option<u64>, RedisClientError> {
    let context = &session.context;
    let key = session.key();
    let group = context.group.consumer_group();
    let query = async |command: ::redis::Cmd| {
        context.redis.command(key, &command).await.map_err(CommandError::into_error)
    };
    let mut groups = ::redis::cmd("XINFO");
    groups.arg("GROUPS").arg(key);
    let Some(group) = entries::parse_group(query(groups).await?, group)? else { return Ok(None) };
    // On Redis 7.0, the lag keeps counting messages that were trimmed unread.
    if group.lag.is_some_and(|lag| lag == 0 || group.has_pending) {
        return Ok(group.lag);
    }
    // The range leaves out delivered messages, because Redis copies the payload of what it returns.
    let mut last = ::redis::cmd("XREVRANGE");
    last.arg(key).arg("+").arg(entries::range_after(group.last_delivered)).arg("COUNT").arg(1);
    let last = entries::parse_entries(query(last).await?)?.pop();
    let has_unread = last.is_some_and(|last| last.position > group.last_delivered);
    Ok(Some(if has_unread { group.lag.unwrap_or(1) } else { 0 }))
}
