//! Per-group timing, pauses and seeks (protocol: "Group controls").

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::entry_id::EntryId;
use crate::plan::{Confirmation, PlanLimit};
use crate::requested_time::RequestedPosition;
use crate::{ShardSet, Timestamp};

/// The upper bound on any group's own lease, in milliseconds.
pub const MAX_GROUP_LEASE_MS: u64 = 3_600_000;

/// A group's own timing, pauses and running seek, as stored in its metadata.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Controls {
    /// The group's own member lease. Absent if it uses the coordinator's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member_lease_ttl_ms: Option<u64>,
    /// The group's own rebalance timeout. Absent if it uses the coordinator's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance_timeout_ms: Option<u64>,
    /// A shard is paused while any of these covers it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pauses: Vec<Pause>,
    /// The running seek.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seek: Option<Seek>,
}

impl Controls {
    /// Returns whether nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the pause of `shard` that ends last.
    #[must_use]
    pub fn pause_of(&self, shard: u32) -> Option<&Pause> {
        let covering = self.pauses.iter().filter(|pause| pause.covers(shard));
        covering.max_by_key(|pause| pause.until.unwrap_or(Timestamp::MAX))
    }

    /// Returns whether the running seek includes `shard`.
    #[must_use]
    pub fn is_seeking(&self, shard: u32) -> bool {
        self.seek.as_ref().is_some_and(|seek| seek.cursors.contains_key(&shard))
    }

    /// Returns whether a pause or a seek keeps `shard` unassigned.
    #[must_use]
    pub fn is_paused(&self, shard: u32) -> bool {
        self.is_seeking(shard) || self.pause_of(shard).is_some()
    }
}

/// Keeps shards unassigned (protocol: "Pause").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pause {
    /// The paused shards. Absent for the whole group, including shards added later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<ShardSet>,
    /// Shards that were resumed individually from a pause of the whole group.
    #[serde(default, skip_serializing_if = "ShardSet::is_empty")]
    pub resumed: ShardSet,
    /// When the pause started.
    pub since: Timestamp,
    /// When the pause ends. Absent if it lasts until it is resumed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
    /// The requester.
    pub requested_by: String,
    /// The requester's reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl Pause {
    /// Returns whether the pause applies to `shard`.
    #[must_use]
    pub fn covers(&self, shard: u32) -> bool {
        self.shards.as_ref().is_none_or(|shards| shards.contains(shard)) && !self.resumed.contains(shard)
    }
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.shards {
            Some(shards) => f.write_str(&shards.describe_with_verb())?,
            None if self.resumed.is_empty() => f.write_str("all shards are")?,
            None => write!(f, "all shards except {} are", self.resumed.describe())?,
        }
        let until = self.until.map_or("resumed".to_owned(), |until| until.to_string());
        write!(f, " paused until {until}, requested by {:?}", self.requested_by)?;
        if let Some(reason) = &self.reason {
            write!(f, ": {reason}")?;
        }
        Ok(())
    }
}

/// Moves the Redis consumer group's cursors while their shards are unassigned (protocol: "Seek").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Seek {
    /// Identifies the seek.
    pub seek_id: String,
    /// The requested position.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub to: Position,
    /// The new `last-delivered-id` by shard index, resolved when the seek was requested.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, EntryId>))]
    pub cursors: BTreeMap<u32, EntryId>,
    /// When the last cursor was moved, or the seek was cancelled. No new move starts afterwards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_at: Option<Timestamp>,
    /// Whether an operator cancelled the seek before all cursors were known to be moved.
    #[serde(default)]
    pub cancelled: bool,
}

impl Seek {
    /// Returns the shards whose cursors are moved.
    #[must_use]
    pub fn shards(&self) -> ShardSet {
        self.cursors.keys().copied().collect()
    }
}

/// The first message to deliver: `earliest`, `latest`, an ISO 8601 time or a message ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Position {
    /// The oldest message in each shard.
    Earliest,
    /// The first message published after the request.
    Latest,
    /// The first message whose ID has this time or a later one.
    Time(Timestamp),
    /// The first message with this ID or a higher one.
    Id(EntryId),
}

/// A string that is not a valid [`Position`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "invalid position {0:?}: expected earliest, latest, a time such as 2026-01-31T12:00:00Z, or a message \
     ID such as 1700000000000-0"
)]
pub struct PositionError(String);

impl Position {
    /// Returns the `last-delivered-id` for a shard whose highest ID so far is `last`.
    ///
    /// It never exceeds `last`, so a seek cannot skip messages that are published later.
    #[must_use]
    pub fn cursor(self, last: EntryId) -> EntryId {
        let first = match self {
            Self::Earliest => return EntryId::MIN,
            Self::Latest => return last,
            Self::Time(time) => EntryId { milliseconds: time.as_millis().unsigned_abs(), sequence: 0 },
            Self::Id(id) => id,
        };
        first.previous().unwrap_or(EntryId::MIN).min(last)
    }
}

impl FromStr for Position {
    type Err = PositionError;

    fn from_str(text: &str) -> Result<Self, PositionError> {
        match text {
            "earliest" => return Ok(Self::Earliest),
            "latest" => return Ok(Self::Latest),
            _ => {}
        }
        if let Ok(id) = text.parse() {
            return Ok(Self::Id(id));
        }
        match text.parse::<jiff::Timestamp>() {
            Ok(time) => Ok(Self::Time(Timestamp::from_millis(time.as_millisecond()))),
            Err(_) => Err(PositionError(text.chars().take(50).collect())),
        }
    }
}

impl TryFrom<String> for Position {
    type Error = PositionError;

    fn try_from(text: String) -> Result<Self, PositionError> {
        text.parse()
    }
}

impl From<Position> for String {
    fn from(position: Position) -> Self {
        position.to_string()
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Earliest => f.write_str("earliest"),
            Self::Latest => f.write_str("latest"),
            Self::Time(time) => time.fmt(f),
            Self::Id(id) => id.fmt(f),
        }
    }
}

/// Defines a request body with the common fields. Unknown fields are rejected, because a misspelt
/// `shards` would otherwise select the whole group.
macro_rules! request {
    ($(#[$doc:meta])* $name:ident { $($fields:tt)* }) => {
        $(#[$doc])*
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
        #[serde(rename_all = "camelCase", deny_unknown_fields)]
        pub struct $name {
            $($fields)*
            /// The requester, for the audit log. Must not be blank.
            pub requested_by: String,
            /// The reason, for the audit log. Required for a seek that skips messages.
            pub reason: Option<String>,
            /// Return the result without changing anything.
            #[serde(default)]
            pub dry_run: bool,
            /// The `plan` of the dry run's `confirmWith`, which limits the change to it. A dry run ignores it.
            pub plan: Option<PlanLimit>,
        }
    };
}

request! {
    /// Body of `POST …/settings`. Omitted values stay as they are.
    SettingsRequest {
        /// The member lease, within the coordinator's limits.
        pub member_lease_ttl_ms: Option<u64>,
        /// The rebalance timeout, from the lease up to the coordinator's limit.
        pub rebalance_timeout_ms: Option<u64>,
        /// Use the coordinator's value for each setting that is omitted.
        #[serde(default)]
        pub reset: bool,
    }
}

request! {
    /// Body of `POST …/pause`.
    PauseRequest {
        /// Shard indexes. Defaults to the whole group.
        pub shards: Option<Vec<u32>>,
        /// Resume automatically after this time, from 1 ms to 365 days.
        pub duration_ms: Option<u64>,
    }
}

request! {
    /// Body of `POST …/resume`.
    ResumeRequest {
        /// Shard indexes. Defaults to all shards.
        pub shards: Option<Vec<u32>>,
    }
}

request! {
    /// Body of `POST …/seek`.
    SeekRequest {
        /// The first message to deliver: `earliest`, `latest`, an age such as `5m`, an ISO 8601 time with
        /// its offset, or a message ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        pub to: RequestedPosition,
        /// Shard indexes. Defaults to all shards.
        pub shards: Option<Vec<u32>>,
    }
}

request! {
    /// Body of `DELETE …/seek`.
    CancelSeekRequest {}
}

/// Response of `…/settings`, `…/pause`, `…/resume` and `…/seek`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ControlsResponse {
    /// Whether this is the result of a dry run.
    pub dry_run: bool,
    /// The member lease in effect.
    pub member_lease_ttl_ms: u64,
    /// The rebalance timeout in effect.
    pub rebalance_timeout_ms: u64,
    /// The heartbeat interval in effect.
    pub heartbeat_interval_ms: u64,
    /// The group's controls after the request.
    pub controls: Controls,
    /// Whether the controls already were as requested, so that the request changes nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unchanged: bool,
    /// In the response to a `GET`, the timing that the coordinator accepts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<TimingLimits>,
    /// For a seek: its effect at the time of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impact: Option<SeekImpact>,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

/// A coordinator's limits on a group's own timing, in milliseconds.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TimingLimits {
    /// The shortest lease, and so the shortest rebalance timeout.
    pub min_lease_ms: u64,
    /// The longest lease.
    pub max_lease_ms: u64,
    /// The longest rebalance timeout.
    pub max_rebalance_timeout_ms: u64,
}

/// The number of messages that a seek affects.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SeekImpact {
    /// Undelivered and pending messages before the position. The group will not process them.
    pub skipped: u64,
    /// Delivered messages from the position onwards. They are delivered again.
    pub replayed: u64,
    /// Whether counting ran out of time, so that both numbers are lower bounds.
    pub is_at_least: bool,
    /// The time from which Redis has every message, if the position lies before it. Some of the
    /// earlier messages have been removed, and cannot be replayed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_complete_from: Option<Timestamp>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_resolves_to_the_preceding_id_and_never_beyond_the_last() {
        let last = "5000-3".parse().unwrap();
        for (position, cursor) in [
            ("earliest", "0-0"),
            ("latest", "5000-3"),
            ("0-0", "0-0"),
            ("4000-2", "4000-1"),
            ("9000-0", "5000-3"),
            ("1970-01-01T01:00:02+01:00", "1999-18446744073709551615"),
        ] {
            assert_eq!(position.parse::<Position>().unwrap().cursor(last).to_string(), cursor);
        }
        for invalid in ["", "$", "1700000000000", "2026-01-31", "2026-01-31T12:00:00"] {
            assert!(invalid.parse::<Position>().is_err(), "{invalid}");
        }
    }
}
