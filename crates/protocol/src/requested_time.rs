//! Times and positions as users write them (protocol: "Times in requests").
//!
//! An age or a delay stays unresolved until it meets the clock of Redis, which also makes the message IDs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::controls::Position;
use crate::duration::{self, DurationError, MinutesOrMonths};
use crate::entry_id::EntryId;
use crate::{Timestamp, first_chars};

const MAX_ECHOED_CHARS: usize = 50;

/// Text that is not a valid time or position.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum TimeError {
    #[error(
        "{0:?} has no time zone: write a time with its offset, such as 2026-01-31T12:00:00Z or \
         2026-01-31T13:00:00+01:00"
    )]
    NoZone(String),
    #[error(
        "invalid position {0:?}: expected earliest, latest, an age such as 5m, a time such as \
         2026-01-31T12:00:00Z, or a message ID such as 1700000000000-0"
    )]
    NotAPosition(String),
    #[error("invalid time {0:?}: expected a delay such as 5m, or a time up to 9999-12-30T00:00:00Z")]
    NotATime(String),
    #[error(transparent)]
    MinutesOrMonths(MinutesOrMonths),
}

/// A [`Position`], or an age such as `5m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum RequestedPosition {
    /// A position that needs no clock.
    Fixed(Position),
    /// This many milliseconds before now.
    Age(i64),
}

impl RequestedPosition {
    /// Returns the position, given the time of Redis.
    #[must_use]
    pub fn resolve(self, now: Timestamp) -> Position {
        match self {
            Self::Fixed(position) => position,
            Self::Age(age_ms) => Position::Time(now.plus(-age_ms)),
        }
    }
}

impl FromStr for RequestedPosition {
    type Err = TimeError;

    fn from_str(text: &str) -> Result<Self, TimeError> {
        // Redis writes no leading zeros, so `2027-01` is a month.
        let is_padded_id = text.parse::<EntryId>().is_ok_and(|id| id.to_string() != text);
        if let Ok(position) = text.parse()
            && !is_padded_id
        {
            return Ok(Self::Fixed(position));
        }
        parse_distance(text, TimeError::NotAPosition).map(Self::Age)
    }
}

impl fmt::Display for RequestedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(position) => position.fmt(f),
            Self::Age(age_ms) => write!(f, "{age_ms}ms"),
        }
    }
}

/// A time, or a delay such as `5m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum RequestedDeadline {
    /// A time that needs no clock.
    Fixed(Timestamp),
    /// This many milliseconds after now.
    Delay(i64),
}

impl RequestedDeadline {
    /// Returns the time, given the time of Redis.
    #[must_use]
    pub fn resolve(self, now: Timestamp) -> Timestamp {
        match self {
            Self::Fixed(time) => time,
            Self::Delay(delay_ms) => now.plus(delay_ms),
        }
    }
}

impl FromStr for RequestedDeadline {
    type Err = TimeError;

    fn from_str(text: &str) -> Result<Self, TimeError> {
        if let Ok(time) = text.parse::<jiff::Timestamp>() {
            return Ok(Self::Fixed(Timestamp::from_millis(time.as_millisecond())));
        }
        parse_distance(text, TimeError::NotATime).map(Self::Delay)
    }
}

impl fmt::Display for RequestedDeadline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(time) => time.fmt(f),
            Self::Delay(delay_ms) => write!(f, "{delay_ms}ms"),
        }
    }
}

macro_rules! as_text {
    ($($name:ty),+) => {$(
        impl TryFrom<String> for $name {
            type Error = TimeError;

            fn try_from(text: String) -> Result<Self, TimeError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    )+};
}

as_text!(RequestedPosition, RequestedDeadline);

/// Parses a distance from now in milliseconds. It needs a unit, because in Redis `0` is the first ID.
fn parse_distance(text: &str, otherwise: fn(String) -> TimeError) -> Result<i64, TimeError> {
    match duration::parse(text) {
        Ok(distance) if text.contains(char::is_alphabetic) => {
            Ok(i64::try_from(distance.as_millis()).unwrap_or(i64::MAX))
        }
        Err(DurationError::Ambiguous(error)) => Err(TimeError::MinutesOrMonths(error)),
        Ok(_) | Err(DurationError::Malformed(_)) => Err(error_for(text, otherwise)),
    }
}

/// Returns the error for `text`, which is `otherwise` unless the text is a date that only lacks its zone.
fn error_for(text: &str, otherwise: fn(String) -> TimeError) -> TimeError {
    let echoed = first_chars(text, MAX_ECHOED_CHARS).to_owned();
    let is_local = text.contains('-') && text.parse::<jiff::civil::DateTime>().is_ok();
    if is_local { TimeError::NoZone(echoed) } else { otherwise(echoed) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn an_age_lies_before_the_given_clock_and_a_delay_after_it() {
        let now = Timestamp::from_millis(1_000_000);
        let position = |text: &str| text.parse::<RequestedPosition>().unwrap().resolve(now);
        assert_eq!(position("5m"), Position::Time(Timestamp::from_millis(700_000)));
        assert_eq!(position("9999years"), Position::Time(Timestamp::MIN));
        assert_eq!(position("1970-01-01 01:00:02+01:00"), Position::Time(Timestamp::from_millis(2_000)));
        assert_eq!(position(&now.to_string()), Position::Time(now));
        assert_eq!("5m".parse::<RequestedDeadline>().unwrap().resolve(now).as_millis(), 1_300_000);
    }

    #[test]
    fn text_with_two_meanings_is_refused() {
        for text in ["2027-01-05", "2027-01-05T12:00", "2027-01-05 12:00:00.123"] {
            assert_eq!(text.parse::<RequestedPosition>(), Err(TimeError::NoZone(text.to_owned())));
            assert_eq!(text.parse::<RequestedDeadline>(), Err(TimeError::NoZone(text.to_owned())));
        }
        for text in ["5M", "1h 5M"] {
            assert_matches!(text.parse::<RequestedPosition>(), Err(TimeError::MinutesOrMonths(_)));
        }
        for text in ["0", "5", "2027-01", "1799148540", "20270105", ""] {
            assert_eq!(text.parse::<RequestedPosition>(), Err(TimeError::NotAPosition(text.to_owned())));
        }
    }
}
