//! Finds out whether a replay would miss messages that have been removed (protocol: "Seek").

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_actors::storage::seek::Streams;
use rsc_protocol::Timestamp;
use rsc_protocol::controls::Position;

/// Returns the time from which `streams` have every message, if `position` lies before it.
///
/// A replay of the whole stream also misses the messages of the shards that were deleted.
pub(crate) async fn complete_from(
    storage: &Storage,
    prefix: &str,
    streams: &Streams,
    position: Position,
    is_whole_stream: bool,
) -> Result<Option<Timestamp>> {
    let requested_ms = match position {
        Position::Latest => return Ok(None),
        Position::Earliest => 0,
        Position::Time(time) => time.as_millis(),
        Position::Id(id) => i64::try_from(id.milliseconds).unwrap_or(i64::MAX),
    };
    let mut complete_from = streams.values().filter_map(|stream| stream.complete_from).max();
    if is_whole_stream {
        let failed = |error| CoordinatorError::store_logged(&error, "read a stream's manifest", prefix);
        let manifest = storage.store.manifest(prefix).await.map_err(failed)?;
        complete_from = complete_from.max(manifest.complete_from);
    }
    Ok(complete_from.filter(|time| time.as_millis() > requested_ms))
}
