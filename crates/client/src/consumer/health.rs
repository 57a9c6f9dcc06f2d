//! Consumer health reports.

use std::fmt;
use std::time::Duration;

use ::redis::Value;
use rsc_protocol::pluralize;
use rsc_redis::{CommandError, RedisClientError, text};

use super::lease::Phase;
use super::runtime::member::Member;
use super::shard::entries::{self, MessageId};
use super::shard::session::ShardSession;

/// The health of a consumer's members and shards.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Health {
    /// One entry per member.
    pub members: Vec<MemberHealth>,
    /// One entry per shard being read or drained.
    pub shards: Vec<ShardHealth>,
}

/// The health of one member.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MemberHealth {
    /// The member ID.
    pub member_id: String,
    /// Time until the lease expires; zero without a lease.
    pub lease_remaining: Duration,
    /// Time since the last successful heartbeat was sent, if any.
    pub since_heartbeat: Option<Duration>,
    /// The error from the last heartbeat, or the reason given in its response.
    pub last_error: Option<String>,
    /// Whether the member has left or was permanently rejected.
    pub is_terminated: bool,
}

/// The health of one shard.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShardHealth {
    /// The shard's stream key.
    pub stream_key: String,
    /// The member that owns the shard.
    pub member_id: String,
    /// The number of undelivered messages, if known. Before Redis 7, any backlog is reported as 1.
    pub lag: Option<u64>,
    /// Time since the last successful read, including empty reads.
    pub since_read: Duration,
    /// Time since a handler last started or finished.
    pub since_handled: Duration,
    /// The number of messages read but not yet acknowledged.
    pub in_flight: u64,
    /// Whether the shard has a backlog and has not been read for `stalled_after`.
    pub is_stalled: bool,
    /// The error from querying `lag`, if any.
    pub last_error: Option<RedisClientError>,
}

impl Health {
    /// Returns whether every member has a lease and every shard is reachable and not stalled.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.members.iter().all(|member| !member.lease_remaining.is_zero())
            && self.shards.iter().all(|shard| !shard.is_stalled && shard.last_error.is_none())
    }
}

/// Prints `ok`, or one line per problem.
impl fmt::Display for Health {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_ok() {
            return formatter.write_str("ok");
        }
        let mut lines = Vec::new();
        for member in self.members.iter().filter(|member| member.lease_remaining.is_zero()) {
            let reason = member.last_error.as_deref().unwrap_or("no heartbeat response yet");
            lines.push(format!("{}: no lease: {reason}", member.member_id));
        }
        for shard in &self.shards {
            if let Some(last_error) = &shard.last_error {
                lines.push(format!("{}: {last_error}", shard.stream_key));
            } else if shard.is_stalled {
                lines.push(format!(
                    "{}: {} waiting, none read for {} s ({})",
                    shard.stream_key,
                    pluralize(shard.lag.unwrap_or_default(), "message"),
                    shard.since_read.as_secs(),
                    shard.member_id
                ));
            }
        }
        formatter.write_str(&lines.join("\n"))
    }
}

pub(super) fn member(member: &Member) -> MemberHealth {
    let status = member.status.lock().clone();
    let now = member.shared.context.clock.now();
    MemberHealth {
        member_id: member.id().to_owned(),
        lease_remaining: member.lease.remaining(),
        since_heartbeat: status.last_success_at.map(|at| now.saturating_sub(at)),
        last_error: status.last_error,
        is_terminated: member.is_terminated(),
    }
}

pub(super) async fn shard(session: &ShardSession) -> ShardHealth {
    let context = &session.context;
    let (lag, last_error) = match lag(session).await {
        Ok(lag) => (lag, None),
        Err(error) if error.is_command_unavailable() => (None, None),
        Err(error) => (None, Some(error)),
    };
    let (now, progress) = (context.clock.now(), session.progress());
    let since_read = now.saturating_sub(progress.read_at);
    let is_reading = session.lease.phase() == Phase::Reading;
    ShardHealth {
        stream_key: session.key().to_owned(),
        member_id: session.lease.member.member_id.clone(),
        lag,
        since_read,
        since_handled: now.saturating_sub(progress.handled_at),
        in_flight: session.in_flight(),
        is_stalled: is_reading
            && since_read >= context.options.stalled_after
            && lag.is_some_and(|count| count > 0),
        last_error,
    }
}

/// Queries the number of undelivered messages in the shard.
async fn lag(session: &ShardSession) -> Result<Option<u64>, RedisClientError> {
    let context = &session.context;
    let mut groups = ::redis::cmd("XINFO");
    groups.arg("GROUPS").arg(session.key());
    let mut last = ::redis::cmd("XREVRANGE");
    last.arg(session.key()).arg("+").arg("-").arg("COUNT").arg(1);
    let replies =
        context.redis.pipeline(session.key(), &[groups, last]).await.map_err(CommandError::into_error)?;
    let mut replies = replies.into_iter().map(|reply| reply.map_err(RedisClientError::Rejected));
    let (Some(groups), Some(last)) = (replies.next(), replies.next()) else { return Ok(None) };
    parse_lag(groups?, last, context.group.consumer_group())
}

fn parse_lag(
    groups: Value,
    last: Result<Value, RedisClientError>,
    group: &str,
) -> Result<Option<u64>, RedisClientError> {
    for row in entries::sequence(groups)? {
        let (mut name, mut delivered, mut lag) = (String::new(), String::new(), None);
        for (field, value) in entries::pairs(row)? {
            match field.as_str() {
                "name" => name = text(value)?,
                "last-delivered-id" => delivered = text(value)?,
                "lag" => lag = entries::integer(&value).ok().and_then(|lag| u64::try_from(lag).ok()),
                _ => {}
            }
        }
        if name != group {
            continue;
        }
        if lag.is_some() {
            return Ok(lag);
        }
        let last = entries::parse_entries(last?)?.into_iter().next();
        return Ok(Some(u64::from(
            last.is_some_and(|last| MessageId::parse(&last.id) > MessageId::parse(&delivered)),
        )));
    }
    Ok(None)
}
