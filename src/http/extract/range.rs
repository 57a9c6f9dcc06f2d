//! Parses and resolves the `from` and `to` of a query for messages (protocol: "Times in requests").

use rsc_protocol::controls::Position;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::requested_time::{RequestedPosition, TimeError};
use rsc_protocol::{GroupKey, Timestamp};

use super::query::{Query, invalid_parameter, parse_unsigned};
use crate::http::error::ApiError;
use crate::http::state::AppState;

/// An inclusive range of message IDs, and the times that the request's bounds stand for.
pub(crate) struct IdRange {
    pub(crate) lowest: EntryId,
    pub(crate) highest: EntryId,
    pub(crate) from_time: Option<Timestamp>,
    pub(crate) to_time: Option<Timestamp>,
}

impl IdRange {
    pub(crate) async fn resolve(query: &Query, state: &AppState, group: &GroupKey) -> Result<Self, ApiError> {
        let from = Bound::parse("from", query.get("from"))?.resolve(state, group).await?;
        let to = Bound::parse("to", query.get("to"))?.resolve(state, group).await?;
        // An exclusive bound at the end of the ID space gives an empty range.
        let (lowest, highest) = from.lowest().zip(to.highest()).unwrap_or((EntryId::MAX, EntryId::MIN));
        Ok(IdRange { lowest, highest, from_time: from.time(), to_time: to.time() })
    }
}

/// One end of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bound {
    Open,
    Excluding(EntryId),
    Including(EntryId),
    /// Includes all IDs of this millisecond.
    Millisecond(u64),
}

/// A [`Bound`] as a request gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestedBound {
    /// Needs neither a clock nor a check.
    Known(Bound),
    /// A bare number.
    Millisecond(u64),
    Position(RequestedPosition),
}

impl RequestedBound {
    async fn resolve(self, state: &AppState, group: &GroupKey) -> Result<Bound, ApiError> {
        let reader = state.coordinator.reader();
        Ok(match self {
            Self::Known(bound) => bound,
            Self::Millisecond(milliseconds) => {
                let first = Position::Id(EntryId { milliseconds, sequence: 0 });
                reader.resolve(group, RequestedPosition::Fixed(first)).await?;
                Bound::Millisecond(milliseconds)
            }
            Self::Position(position) => match reader.resolve(group, position).await? {
                Position::Earliest => Bound::Including(EntryId::MIN),
                Position::Latest => Bound::Including(EntryId::MAX),
                Position::Time(time) => Bound::Millisecond(time.as_millis().unsigned_abs()),
                Position::Id(id) => Bound::Including(id),
            },
        })
    }
}

impl Bound {
    fn parse(name: &str, text: Option<&str>) -> Result<RequestedBound, ApiError> {
        let Some(text) = text else { return Ok(RequestedBound::Known(Bound::Open)) };
        if let Some(id) = text.strip_prefix('(').and_then(|text| text.parse().ok()) {
            return Ok(RequestedBound::Known(Bound::Excluding(id)));
        }
        if let Some(milliseconds) = parse_unsigned(text) {
            return Ok(RequestedBound::Millisecond(milliseconds));
        }
        let expected = "an age such as 5m, a time such as 2026-01-31T12:00:00Z, a message ID, ( plus an ID \
                        for an exclusive bound, or milliseconds";
        text.parse().map(RequestedBound::Position).map_err(|error| match error {
            TimeError::NoZone(_) | TimeError::MinutesOrMonths(_) => {
                ApiError::invalid(format!("{name}: {error}"))
            }
            TimeError::NotAPosition(_) | TimeError::NotATime(_) => invalid_parameter(name, text, expected),
        })
    }

    /// Returns the first ID of a range that starts here, or `None` if that excludes every ID.
    fn lowest(self) -> Option<EntryId> {
        match self {
            Self::Open => Some(EntryId::MIN),
            Self::Excluding(id) => id.next(),
            Self::Including(id) => Some(id),
            Self::Millisecond(milliseconds) => Some(EntryId { milliseconds, sequence: 0 }),
        }
    }

    /// Returns the last ID of a range that ends here, or `None` if that excludes every ID.
    fn highest(self) -> Option<EntryId> {
        match self {
            Self::Open => Some(EntryId::MAX),
            Self::Excluding(id) => id.previous(),
            Self::Including(id) => Some(id),
            Self::Millisecond(milliseconds) => Some(EntryId { milliseconds, sequence: u64::MAX }),
        }
    }

    fn time(self) -> Option<Timestamp> {
        let milliseconds = match self {
            Self::Including(id) if id != EntryId::MIN => id.milliseconds,
            Self::Millisecond(milliseconds) => milliseconds,
            Self::Open | Self::Excluding(_) | Self::Including(_) => return None,
        };
        i64::try_from(milliseconds).ok().map(Timestamp::from_millis)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_bounds_to_inclusive_ids() {
        let id = |text: &str| text.parse::<EntryId>().unwrap();
        for (bound, lowest, highest) in [
            (Bound::Including(id("5-3")), Some("5-3"), Some("5-3")),
            (Bound::Excluding(id("5-3")), Some("5-4"), Some("5-2")),
            (Bound::Excluding(id("5-0")), Some("5-1"), Some("4-18446744073709551615")),
            (Bound::Millisecond(5), Some("5-0"), Some("5-18446744073709551615")),
            (Bound::Excluding(EntryId::MIN), Some("0-1"), None),
            (Bound::Excluding(EntryId::MAX), None, Some("18446744073709551615-18446744073709551614")),
        ] {
            assert_eq!((bound.lowest(), bound.highest()), (lowest.map(id), highest.map(id)), "{bound:?}");
        }
    }

    #[test]
    fn rejects_malformed_bounds() {
        let malformed = ["", "(", "(5", "-", "+", "$", "5-", "-5", "[5-3", "((5-3", "5-3-1", "abc", " 5-3"];
        for text in malformed.into_iter().chain(["5-x", "2027-01", "18446744073709551616"]) {
            let error = Bound::parse("from", Some(text)).unwrap_err().to_string();
            assert!(error.contains("from is") && error.contains("milliseconds"), "{text}: {error}");
        }
    }
}
