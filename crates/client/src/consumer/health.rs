//! Whether a consumer does what it should.

use std::fmt;
use std::time::Duration;

use ::redis::Value;
use rsc_protocol::pluralize;
use rsc_redis::{RedisClientError, text};

use super::entries::{self, MessageId};
use super::member::Member;
use super::run::{Phase, ShardSession};
use crate::redis::told;

/// How a consumer is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Health {
    /// Each member.
    pub members: Vec<MemberHealth>,
    /// Each shard that one of them reads or drains.
    pub shards: Vec<ShardHealth>,
}

/// How a member is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MemberHealth {
    /// Its id.
    pub member_id: String,
    /// How long it may still read without another answer of the coordinator; zero: it may not.
    pub lease_remaining: Duration,
    /// Since the last heartbeat that the coordinator recorded was sent; `None`: there was none yet.
    pub since_heartbeat: Option<Duration>,
    /// Why the last heartbeat was not recorded, or what the coordinator had to say.
    pub last_error: Option<String>,
    /// It has left, or was refused for good.
    pub is_terminated: bool,
}

/// How a shard is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShardHealth {
    /// Its stream.
    pub stream_key: String,
    /// Who reads it.
    pub member_id: String,
    /// Records that nobody was given yet; `None`: not known. From Redis 7 on exact, before that 1 stands for any number.
    pub lag: Option<u64>,
    /// Since the last read that found something, or learnt that there was nothing.
    pub since_read: Duration,
    /// Since a handler was last given a record of it, or ended.
    pub since_handled: Duration,
    /// Records in flight.
    pub in_flight: u64,
    /// Records wait, and none was read for longer than `stalled_after`.
    pub is_stalled: bool,
    /// Why the number of waiting records is not known.
    pub last_error: Option<String>,
}

impl Health {
    /// Whether every member holds a lease and no shard is stalled.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.members.iter().all(|member| !member.lease_remaining.is_zero())
            && self.shards.iter().all(|shard| !shard.is_stalled && shard.last_error.is_none())
    }
}

/// A line for everything that is wrong; `ok` if nothing is.
impl fmt::Display for Health {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_ok() {
            return formatter.write_str("ok");
        }
        let mut lines = Vec::new();
        for member in self.members.iter().filter(|member| member.lease_remaining.is_zero()) {
            let reason = member.last_error.as_deref().unwrap_or("no answer yet");
            lines.push(format!("{}: holds no lease: {reason}", member.member_id));
        }
        for shard in &self.shards {
            if let Some(last_error) = &shard.last_error {
                lines.push(format!("{}: {last_error}", shard.stream_key));
            } else if shard.is_stalled {
                lines.push(format!(
                    "{}: {} waiting, none read for {} s ({})",
                    shard.stream_key,
                    pluralize(shard.lag.unwrap_or_default(), "record"),
                    shard.since_read.as_secs(),
                    shard.member_id
                ));
            }
        }
        formatter.write_str(&lines.join("\n"))
    }
}

pub(super) fn member(member: &Member) -> MemberHealth {
    let status = member.status().clone();
    let now = member.core.clock.now();
    MemberHealth {
        member_id: member.id.clone(),
        lease_remaining: member.lease_left(),
        since_heartbeat: status.last_success_at.map(|at| now.saturating_sub(at)),
        last_error: status.last_error,
        is_terminated: member.is_terminated(),
    }
}

pub(super) async fn shard(session: &ShardSession) -> ShardHealth {
    let core = &session.member.core;
    let (lag, last_error) = match lag(session).await {
        Ok(lag) => (lag, None),
        Err(reason) => (None, Some(reason)),
    };
    let (now, view) = (core.clock.now(), session.progress());
    let since_read = now.saturating_sub(view.read_at);
    let is_reading = session.phase() == Phase::Reading;
    ShardHealth {
        stream_key: session.key.clone(),
        member_id: session.member.id.clone(),
        lag,
        since_read,
        since_handled: now.saturating_sub(view.handled_at),
        in_flight: session.in_flight(),
        is_stalled: is_reading
            && since_read >= core.options.stalled_after
            && lag.is_some_and(|count| count > 0),
        last_error,
    }
}

/// How many records of a shard nobody was given yet.
async fn lag(session: &ShardSession) -> Result<Option<u64>, String> {
    let core = &session.member.core;
    let mut groups = ::redis::cmd("XINFO");
    groups.arg("GROUPS").arg(&session.key);
    let mut last = ::redis::cmd("XREVRANGE");
    last.arg(&session.key).arg("+").arg("-").arg("COUNT").arg(1);
    let replies = core.redis.pipeline_within(&session.key, &[groups, last], Duration::MAX).await;
    let replies = replies.map_err(|failure| told(&failure))?;
    let mut replies = replies.into_iter();
    let (Some(groups), Some(last)) = (replies.next(), replies.next()) else { return Ok(None) };
    let groups = groups.map_err(|server_error| server_error.told())?;
    let last = last.map_err(|server_error| server_error.told())?;
    parse_lag(groups, last, core.group.consumer_group()).map_err(|error| error.to_string())
}

fn parse_lag(groups: Value, last: Value, group: &str) -> Result<Option<u64>, RedisClientError> {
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
        let last = entries::parse_entries(last)?.into_iter().next();
        return Ok(Some(u64::from(
            last.is_some_and(|last| MessageId::parse(&last.id) > MessageId::parse(&delivered)),
        )));
    }
    Ok(None)
}
