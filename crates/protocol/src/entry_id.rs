//! The ID of a Redis stream entry.

use std::fmt;
use std::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use thiserror::Error;

/// The ID of a Redis stream entry: `milliseconds-sequence`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EntryId {
    /// Usually the time at which the entry was added.
    pub milliseconds: u64,
    /// Distinguishes entries within one millisecond.
    pub sequence: u64,
}

/// A string that is not a valid [`EntryId`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid stream entry ID {0:?}: expected milliseconds-sequence, e.g. 1700000000000-0")]
pub struct EntryIdError(String);

impl EntryId {
    /// An ID lower than that of any entry.
    pub const MIN: EntryId = EntryId { milliseconds: 0, sequence: 0 };
    /// The highest possible ID.
    pub const MAX: EntryId = EntryId { milliseconds: u64::MAX, sequence: u64::MAX };

    /// Returns the next ID, or `None` for [`Self::MAX`].
    #[must_use]
    pub fn next(self) -> Option<EntryId> {
        match self.sequence.checked_add(1) {
            Some(sequence) => Some(EntryId { sequence, ..self }),
            None => Some(EntryId { milliseconds: self.milliseconds.checked_add(1)?, sequence: 0 }),
        }
    }

    /// Returns the previous ID, or `None` for [`Self::MIN`].
    #[must_use]
    pub fn previous(self) -> Option<EntryId> {
        match self.sequence.checked_sub(1) {
            Some(sequence) => Some(EntryId { sequence, ..self }),
            None => Some(EntryId { milliseconds: self.milliseconds.checked_sub(1)?, sequence: u64::MAX }),
        }
    }
}

/// Unlike `str::parse`, rejects a leading `+`.
fn parse_digits(digits: &str) -> Option<u64> {
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

impl FromStr for EntryId {
    type Err = EntryIdError;

    fn from_str(text: &str) -> Result<Self, EntryIdError> {
        let parts = text.split_once('-').and_then(|(milliseconds, sequence)| {
            Some(EntryId { milliseconds: parse_digits(milliseconds)?, sequence: parse_digits(sequence)? })
        });
        // Truncate the input before echoing it.
        parts.ok_or_else(|| EntryIdError(text.chars().take(50).collect()))
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.milliseconds, self.sequence)
    }
}

impl Serialize for EntryId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for EntryId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(feature = "redis")]
impl redis::ToRedisArgs for EntryId {
    fn write_redis_args<W: ?Sized + redis::RedisWrite>(&self, out: &mut W) {
        out.write_arg_fmt(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_entry_ids_strictly() {
        for (text, id) in [("0-0", (0, 0)), ("17-3", (17, 3)), ("18446744073709551615-0", (u64::MAX, 0))] {
            let (milliseconds, sequence) = id;
            let id = EntryId { milliseconds, sequence };
            assert_eq!((text.parse(), id.to_string()), (Ok(id), text.to_owned()));
        }
        for text in [
            "",
            "1",
            "-",
            "+",
            "$",
            "1-",
            "-1",
            "1-2-3",
            "+1-2",
            "1-+2",
            " 1-2",
            "1-2 ",
            "18446744073709551616-0",
            "٣-1",
        ] {
            assert!(text.parse::<EntryId>().is_err(), "{text}");
        }
        assert!("x".repeat(5000).parse::<EntryId>().unwrap_err().to_string().len() < 200);
    }

    #[test]
    fn computes_next_and_previous_id() {
        let id = |text: &str| text.parse::<EntryId>().unwrap();
        for (low, high) in [("0-0", "0-1"), ("5-18446744073709551615", "6-0")] {
            assert_eq!((id(low).next(), id(high).previous()), (Some(id(high)), Some(id(low))));
            assert!(id(low) < id(high));
        }
        assert_eq!((EntryId::MAX.next(), EntryId::MIN.previous()), (None, None));
    }
}
