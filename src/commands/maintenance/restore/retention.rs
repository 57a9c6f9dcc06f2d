//! Restores a stream's retention setting, which a backup stores with each of its groups.

use rsc_protocol::GroupKey;
use rsc_protocol::streams::Retention;
use rsc_store::{StoreError, StreamMetadata, StreamSettings};

use super::result::{GroupResult, Outcome};
use super::{RedisContext, RestoreArguments};

/// Restores the replay window of the stream of `group`. Returns `None` if it is already stored.
pub(super) async fn restore(
    redis: &RedisContext,
    arguments: &RestoreArguments,
    group: &GroupKey,
    retention: Retention,
) -> Option<GroupResult> {
    let (outcome, message) = match try_restore(redis, arguments, group.stream_prefix(), retention).await {
        Ok(None) => return None,
        Ok(Some((outcome, message))) => (outcome, message.to_owned()),
        Err(error) => (Outcome::Failed, error.to_string()),
    };
    let setting = match retention.window_ms {
        Some(window_ms) if !retention.is_default => format!("{window_ms} ms"),
        _ => "default".to_owned(),
    };
    Some(GroupResult::new(group, outcome, format!("retention of the stream ({setting}): {message}")))
}

async fn try_restore(
    redis: &RedisContext,
    arguments: &RestoreArguments,
    prefix: &str,
    retention: Retention,
) -> Result<Option<(Outcome, &'static str)>, StoreError> {
    let stored = redis.store.stream_settings(prefix).await?;
    let pending = stored.as_ref().map(|stored| stored.pending.clone()).unwrap_or_default();
    let saved = StreamSettings { pending, ..StreamSettings::default() }.with_retention(retention);
    let reason = match stored.filter(|stored| !stored.only_pending) {
        None => "it was missing",
        Some(stored) if stored.retention() == retention => return Ok(None),
        Some(stored) if stored.deletion.is_some() => {
            return Ok(Some((Outcome::Refused, "the stream is being deleted")));
        }
        Some(_) if arguments.force => "it replaces another setting",
        Some(_) => return Ok(Some((Outcome::Skipped, "it has changed since; use --force to restore it"))),
    };
    if arguments.dry_run {
        return Ok(Some((Outcome::WouldBeRestored, reason)));
    }
    redis.store.set_stream_settings(prefix, Some(&saved)).await?;
    Ok(Some((Outcome::Restored, reason)))
}
