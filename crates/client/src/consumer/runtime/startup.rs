//! Keeps a new consumer from holding shards until it has found its group in Redis.
//!
//! Heartbeats do not depend on Redis, so a consumer with a wrong address or database would otherwise
//! keep shards from the others and look healthy to a rollout.

use std::sync::atomic::Ordering;

use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::EntryId;
use rsc_redis::{CommandError, ConnectionRole, ErrorDetail, RedisClientError, ServerError};
use tokio::time::sleep;

use super::member::{Command, Member};
use crate::consumer::context::Context;
use crate::consumer::permissions;
use crate::consumer::schedule::Disposition;
use crate::consumer::shard::{acks, claims};
use crate::transport::permissions::RECHECK_INTERVAL;
use crate::transport::redis::probe_any_shard;

/// The reason for staying out if Redis works but lacks the group.
#[derive(Debug, thiserror::Error)]
#[error(
    "the stream or its consumer group does not exist in this Redis ({0}); create it with \
     `rsc create`, or check that the Redis server and database are those of the stream"
)]
struct GroupMissing(ServerError);

/// Checks the permissions and looks for the group. Records whether the consumer can use its stream.
///
/// # Errors
/// Returns the failure of the first shard, if the group was found in none.
pub(crate) async fn check(context: &Context) -> Result<(), CommandError> {
    let activity = &context.redis_activity;
    // Without an answer, each shard checks the permissions before it starts.
    if let Ok(denial) = permissions::check(context, 0).await {
        activity.set_denial(&context.group, denial);
    }
    if activity.denial().is_none() {
        probe_any_shard(|shard| probe(context, shard)).await?;
        activity.has_used_stream.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Repeats [`check`] until it passes. The member sends no heartbeat before that.
///
/// A wrong database looks like a group that does not exist yet. A heartbeat could tell them apart, but
/// it would take shards from the other members.
pub(super) async fn wait_until_usable(member: &Member) {
    let context = &member.context;
    let activity = &context.redis_activity;
    let mut has_logged = false;
    while !activity.has_used_stream.load(Ordering::Relaxed) {
        let error = check(context).await.err().map(explain);
        if let Some(error) = &error
            && !std::mem::replace(&mut has_logged, true)
        {
            log!(error, context.group, member = member.id(), %error, "cannot use Redis; staying out of the group");
        }
        activity.set_outage(error);
        member.send(if activity.error().is_some() { Command::Leave } else { Command::Rejoin });
        if !activity.has_used_stream.load(Ordering::Relaxed) {
            sleep(RECHECK_INTERVAL).await;
            super::watchdog::refresh_wait_replicas(member).await;
        }
    }
    if has_logged {
        log!(info, context.group, member = member.id(), "Redis is usable; joining the group");
    }
}

/// Returns the reason for staying out until [`wait_until_usable`] has a result.
pub(crate) fn unchecked() -> RedisClientError {
    ErrorDetail::other("the stream has not been found in Redis yet").unavailable()
}

fn explain(failure: CommandError) -> RedisClientError {
    let is_missing = claims::is_shard_missing(&failure);
    match failure {
        CommandError::Rejected(reply) if is_missing => {
            ErrorDetail::other(GroupMissing(reply)).misconfigured()
        }
        failure => failure.into_error(),
    }
}

/// Sends a read and a write that change nothing. `XREADGROUP` would leave a consumer name behind.
async fn probe(context: &Context, shard: u32) -> Result<(), CommandError> {
    let key = shard_key(context.group.stream_prefix(), shard);
    let mut pending = claims::command("XPENDING", context, &key);
    pending.arg("-").arg("+").arg(1);
    let commands = [pending, acks::command(context, &key, Disposition::Ack, &[EntryId::MIN])];
    let timeout = context.options.command_timeout;
    let replies = context.redis.send_with_timeout(ConnectionRole::Default, &key, &commands, timeout).await;
    replies.into_iter().try_for_each(|reply| reply.map(drop))
}
