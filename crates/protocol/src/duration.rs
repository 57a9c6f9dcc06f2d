//! Durations as users write them in flags, configuration files and options, such as `1h 30m`.
//!
//! The module also serves as `#[serde(with = "duration")]`.

use std::fmt;
use std::time::Duration;

pub use humantime_serde::serialize;
use serde::de::{self, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer};
use thiserror::Error;

use crate::{first_chars, pluralize};

const MAX_ECHOED_CHARS: usize = 50;
const DAY: Duration = Duration::from_hours(24);
/// As `humantime` defines it: 365.25 days.
const YEAR: Duration = Duration::from_hours(8_766);

/// Text that is not a valid duration.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum DurationError {
    /// It has no number, or no known unit.
    #[error(transparent)]
    Malformed(humantime::DurationError),
    /// It has two meanings.
    #[error(transparent)]
    Ambiguous(MinutesOrMonths),
}

/// A duration with the unit `M`, which humantime reads as months, and most people as minutes.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "{text:?} is ambiguous: write {} for minutes, or {} for months",
    .text.replace('M', "m"),
    .text.replace('M', "months")
)]
pub struct MinutesOrMonths {
    text: String,
}

/// Parses a duration such as `250ms` or `1h 30m`.
///
/// # Errors
/// Fails if the text is malformed or has the unit `M`.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let duration = humantime::parse_duration(text).map_err(DurationError::Malformed)?;
    check_unit(text).map_err(DurationError::Ambiguous)?;
    Ok(duration)
}

/// Formats a duration for a message, in a form that [`parse`] accepts: `1h 30m`, `365 days` or `7 years`.
#[must_use]
pub fn format(duration: Duration) -> String {
    let is_multiple_of = |unit: Duration| duration.as_nanos().is_multiple_of(unit.as_nanos());
    // A month and a year are no whole days, so 365 days would become `11 months 30 days 9h 50m 24s`.
    if is_multiple_of(DAY) && !is_multiple_of(YEAR) {
        return pluralize(duration.as_secs() / DAY.as_secs(), "day");
    }
    let compact = humantime::format_duration(duration).to_string();
    ["year", "month", "day"].iter().fold(compact, |text, word| text.replace(word, &format!(" {word}")))
}

fn check_unit(valid_text: &str) -> Result<(), MinutesOrMonths> {
    // No other unit has a capital letter.
    if valid_text.contains('M') {
        return Err(MinutesOrMonths { text: first_chars(valid_text, MAX_ECHOED_CHARS).to_owned() });
    }
    Ok(())
}

/// Deserializes a duration from text.
///
/// # Errors
/// Fails unless the value is a string that [`parse`] accepts.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    deserializer.deserialize_str(DurationVisitor)
}

/// Like [`deserialize`], but also accepts `null`.
///
/// # Errors
/// Fails if the value is neither `null` nor a duration.
pub fn optional<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    #[derive(Deserialize)]
    #[serde(transparent)]
    struct Present(#[serde(deserialize_with = "deserialize")] Duration);

    let present = Option::<Present>::deserialize(deserializer)?;
    Ok(present.map(|Present(duration)| duration))
}

struct DurationVisitor;

impl Visitor<'_> for DurationVisitor {
    type Value = Duration;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a duration")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Duration, E> {
        let duration = humantime_serde::deserialize(IntoDeserializer::<E>::into_deserializer(text))?;
        check_unit(text).map_err(E::custom)?;
        Ok(duration)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn agrees_with_the_other_parsers() {
        let vectors: Value = serde_json::from_str(include_str!("../tests/duration-vectors.json")).unwrap();
        for (text, milliseconds) in vectors["milliseconds"].as_object().unwrap() {
            assert_eq!(parse(text), Ok(Duration::from_millis(milliseconds.as_u64().unwrap())), "{text}");
        }
        for text in vectors["refused"].as_array().unwrap() {
            assert!(parse(text.as_str().unwrap()).is_err(), "{text}");
        }
    }

    #[test]
    fn formats_words_apart_from_their_numbers() {
        for text in
            ["0s", "250ms", "1h 30m", "1 day", "1 day 12h", "365 days", "6 months", "4 years", "7 years"]
        {
            assert_eq!(format(parse(text).unwrap()), text);
        }
    }

    #[test]
    fn the_unit_m_is_refused_with_both_spellings() {
        let expected = r#""1h 5M" is ambiguous: write 1h 5m for minutes, or 1h 5months for months"#;
        assert_eq!(parse("1h 5M").unwrap_err().to_string(), expected);
        assert_eq!(optional(json!("1h 5M")).unwrap_err().to_string(), expected);
        assert_eq!(optional(json!("1h 5m")).unwrap(), Some(Duration::from_mins(65)));
        assert_eq!(parse("5months"), Ok(Duration::from_secs(5 * 2_630_016)));
        assert_eq!(optional(Value::Null).unwrap(), None);
    }
}
