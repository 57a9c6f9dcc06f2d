//! Parses the options that take a length of time or a point in time.

use rsc_client::message_id;
use rsc_process::time::local_time;
use rsc_protocol::Timestamp;
use rsc_protocol::controls::Position;

/// Parses a duration such as `5m` into milliseconds.
pub(crate) fn parse_millis(text: &str) -> Result<u64, humantime::DurationError> {
    Ok(u64::try_from(humantime::parse_duration(text)?.as_millis()).unwrap_or(u64::MAX))
}

/// Parses a distance from now in milliseconds. It needs a unit, because in Redis `0` is the first ID.
fn parse_distance(text: &str) -> Option<i64> {
    let millis = parse_millis(text).ok().filter(|_| text.contains(char::is_alphabetic))?;
    Some(i64::try_from(millis).unwrap_or(i64::MAX))
}

/// Parses a [`Position`], or an age such as `5m` on this machine's clock.
pub(crate) fn parse_position(text: &str) -> Result<Position, &'static str> {
    if let Ok(position) = text.parse() {
        return Ok(position);
    }
    // It would be unclear whether the other shards move too, and a seek can skip their messages.
    if message_id::parse(text).is_some() {
        return Err("a position applies to every selected shard, so give only the entry ID before the @");
    }
    let age_ms = parse_distance(text).ok_or(
        "expected earliest, latest, an age such as 5m, a time such as 2026-01-31T12:00:00Z, or an entry ID \
         such as 1700000000000-0",
    )?;
    Ok(Position::Time(Timestamp::from_millis(local_time().as_millis().saturating_sub(age_ms).max(0))))
}

/// Parses a time, or a delay such as `5m` on this machine's clock.
pub(crate) fn parse_future_time(text: &str) -> Result<Timestamp, &'static str> {
    match parse_distance(text) {
        Some(delay_ms) => Ok(local_time().plus(delay_ms)),
        None => serde_json::from_value(text.into())
            .map_err(|_| "expected a delay such as 5m, or a time such as 2026-12-01T12:00:00Z"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_lies_in_the_past_and_a_deadline_in_the_future() {
        let minutes_from_now = |time: Timestamp| (time.since(local_time()) as f64 / 60_000.0).round();
        let Ok(Position::Time(position)) = parse_position("5m") else { panic!() };
        assert_eq!(minutes_from_now(position), -5.0);
        assert_eq!(minutes_from_now(parse_future_time("5m").unwrap()), 5.0);
        assert_eq!(parse_position("9999years"), Ok(Position::Time(Timestamp::from_millis(0))));
        assert_eq!(parse_future_time("1970-01-01T00:00:01Z"), Ok(Timestamp::from_millis(1_000)));
    }

    /// A seek to "0 seconds ago" would skip the messages that the user wanted to replay.
    #[test]
    fn zero_is_not_an_age() {
        assert!(parse_position("0").is_err());
    }
}
