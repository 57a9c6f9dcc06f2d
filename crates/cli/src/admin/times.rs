//! Parses the options that take a length of time or a point in time, and reads the clock of Redis.

use rsc_client::message_id;
use rsc_protocol::Timestamp;
use rsc_protocol::duration::{self, DurationError};
use rsc_protocol::requested_time::{RequestedDeadline, RequestedPosition, TimeError};
use rsc_protocol::routing::ProducerRouting;
use serde::Deserialize;

use super::api::client::{Client, monitoring_path};
use super::error::CommandResult;

/// Parses a duration such as `5m` into milliseconds.
pub(crate) fn parse_millis(text: &str) -> Result<u64, DurationError> {
    let duration = duration::parse(text)?;
    Ok(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

pub(crate) fn parse_position(text: &str) -> Result<RequestedPosition, String> {
    // It would be unclear whether the other shards move too, and a seek can skip their messages.
    if message_id::parse(text).is_some() {
        let message = "a position applies to every selected shard, so give only the entry ID before the @";
        return Err(message.to_owned());
    }
    text.parse().map_err(|error: TimeError| error.to_string())
}

/// Reads the clock of Redis through any group of `stream`.
pub(crate) async fn redis_time(client: &Client, stream: &str) -> CommandResult<Timestamp> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Reading {
        read_at: Timestamp,
    }
    let routing: ProducerRouting = client.fetch(&["streams", stream, "producer-routing"]).await?;
    let reading: Reading =
        client.fetch(&monitoring_path(stream, &routing.consumer_group, &["members"])).await?;
    Ok(reading.read_at)
}

/// Turns an age into a time, so that it means the same in all requests of a command.
///
/// If the stream is new or the user may not read it, the age is left to the coordinator.
pub(crate) async fn fix_position(
    client: &Client,
    stream: &str,
    position: RequestedPosition,
) -> RequestedPosition {
    if matches!(position, RequestedPosition::Age(_))
        && let Ok(now) = redis_time(client, stream).await
    {
        return RequestedPosition::Fixed(position.resolve(now));
    }
    position
}

/// Like [`fix_position`], for a delay.
pub(crate) async fn fix_deadline(
    client: &Client,
    stream: &str,
    deadline: RequestedDeadline,
) -> RequestedDeadline {
    if matches!(deadline, RequestedDeadline::Delay(_))
        && let Ok(now) = redis_time(client, stream).await
    {
        return RequestedDeadline::Fixed(deadline.resolve(now));
    }
    deadline
}
