//! Resolves and checks the positions that users give (protocol: "Times in requests").

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_protocol::controls::Position;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::requested_time::RequestedPosition;
use rsc_store::StreamView;

/// Every ID that Redis has made from its clock has at least 13 digits before the dash.
const FIRST_CLOCK_MS: u64 = 1_000_000_000_000;

/// Resolves an age by the clock of Redis.
pub(crate) async fn resolve(
    storage: &Storage,
    prefix: &str,
    position: RequestedPosition,
) -> Result<Position> {
    Ok(match position {
        RequestedPosition::Fixed(position) => position,
        RequestedPosition::Age(_) => position.resolve(storage.redis_time(prefix).await?),
    })
}

/// Returns the ID of `position` if it is too small for a time, like `2027-10` or Unix seconds with `-0`.
pub(crate) fn small_id(position: Position) -> Option<EntryId> {
    match position {
        Position::Id(id) if (1..FIRST_CLOCK_MS).contains(&id.milliseconds) => Some(id),
        _ => None,
    }
}

/// Rejects a [small ID](small_id), unless the writers of `shards` number their messages like that.
pub(crate) fn check_small_id<'a>(
    id: EntryId,
    mut shards: impl Iterator<Item = &'a StreamView>,
) -> Result<()> {
    let has_small_ids = |shard: &StreamView| {
        let oldest = shard.first_id.unwrap_or(shard.last_generated_id);
        oldest > EntryId::MIN && oldest.milliseconds < FIRST_CLOCK_MS
    };
    if shards.any(has_small_ids) {
        return Ok(());
    }
    let message = format!(
        "{} is too small for the milliseconds of a message ID, and the stream has no such IDs",
        id.milliseconds
    );
    Err(CoordinatorError::invalid(message)
        .with_hint("use earliest, an age such as 5m, or a time such as 2026-01-31T12:00:00Z"))
}
