//! Looks for the stream in Redis, so that a wrong address shows before anything is published.

use rsc_protocol::keys::shard_key;
use rsc_redis::{CommandError, ErrorDetail, RedisClientError};
use tokio::time::sleep;

use super::shared::Shared;
use crate::transport::permissions::RECHECK_INTERVAL;
use crate::transport::redis::{Redis, probe_any_shard};

/// Redis works but lacks the shard with this key.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} is not a stream in this Redis; check that the Redis server and database are those of the \
     stream, then run `rsc doctor`"
)]
struct StreamMissing(String);

/// Checks the permissions and looks for the stream. Records the result for the health report.
pub(super) async fn check(shared: &Shared, redis: &Redis) {
    // Without an answer, the first batch checks the permissions again.
    let error = match shared.permissions.check_unless_granted(redis, 0).await {
        Ok(Some(denial)) => Some(denial.to_error()),
        Ok(None) | Err(_) => probe_any_shard(|shard| probe(shared, redis, shard)).await.err(),
    };
    // Another check may have passed meanwhile, and then none would follow to clear an error.
    let mut stream_error = shared.stream_error.lock();
    if stream_error.is_some() {
        *stream_error = error;
    }
}

/// Repeats [`check`] until it passes.
pub(super) async fn wait_until_usable(shared: &Shared, redis: &Redis) {
    while shared.stream_error.lock().is_some() {
        sleep(RECHECK_INTERVAL).await;
        // The first check runs beside this loop.
        if shared.stream_error.lock().is_some() {
            check(shared, redis).await;
        }
    }
}

async fn probe(shared: &Shared, redis: &Redis, shard: u32) -> Result<(), RedisClientError> {
    let key = shard_key(&shared.stream, shard);
    let mut command = ::redis::cmd("TYPE");
    command.arg(&key);
    let reply = redis.command(&key, &command).await.map_err(CommandError::into_error)?;
    if rsc_redis::text(reply)? == "stream" {
        Ok(())
    } else {
        Err(ErrorDetail::other(StreamMissing(key)).misconfigured())
    }
}
