//! Distinct types for the protocol's counters, so that one cannot be used in place of another.
//!
//! All of them serialise and print as plain integers.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};

use serde::{Deserialize, Serialize};

// The types do not implement `ToSchema`. Fields declare `schema(value_type = u64)` instead, which
// keeps them inline integers in the OpenAPI document.
macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident($int:ty);)+) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, formatter)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, formatter)
            }
        }

        /// Saturates on overflow.
        impl Add<$int> for $name {
            type Output = Self;

            #[inline]
            fn add(self, steps: $int) -> Self {
                Self(self.0.saturating_add(steps))
            }
        }

        /// Saturates on overflow.
        impl AddAssign<$int> for $name {
            #[inline]
            fn add_assign(&mut self, steps: $int) {
                *self = *self + steps;
            }
        }

        /// Saturates on overflow.
        impl Sub<$int> for $name {
            type Output = Self;

            #[inline]
            fn sub(self, steps: $int) -> Self {
                Self(self.0.saturating_sub(steps))
            }
        }
    )+};
}

counters! {
    /// A generation of a group's membership and shard set (protocol: "Terminology").
    ///
    /// Assignment and member epochs share this type because they are copies of the group epoch.
    Epoch(u64);

    /// The `memberEpoch` of a heartbeat: an [`Epoch`], [`Self::JOIN`] or [`Self::LEAVE`].
    HeartbeatEpoch(i64);

    /// Increases with every change to a group that clients can observe.
    ///
    /// It cannot be compared with other counters:
    ///
    /// ```compile_fail,E0308
    /// # use rsc_protocol::{MetadataVersion, StoreRevision};
    /// let _ = MetadataVersion(1) == StoreRevision(1);
    /// ```
    MetadataVersion(u64);

    /// Counts writes to a group's metadata, excluding those that only renew leases.
    StoreRevision(u64);

    /// Counts all writes to a group's metadata, including lease renewals.
    LiveRevision(u64);

    /// Increases with every grant of a shard. Handlers can use it to reject a former owner's writes.
    FencingToken(u64);
}

impl HeartbeatEpoch {
    /// Sent by a member that joins or rejoins.
    pub const JOIN: Self = Self(0);
    /// Sent by a member that leaves.
    pub const LEAVE: Self = Self(-1);

    /// Returns the reported epoch. Joins and leaves map to 0, which precedes every real epoch.
    #[must_use]
    pub fn to_epoch(self) -> Epoch {
        Epoch(u64::try_from(self.0).unwrap_or(0))
    }
}

impl From<Epoch> for HeartbeatEpoch {
    fn from(epoch: Epoch) -> Self {
        Self(i64::try_from(epoch.0).unwrap_or(i64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serialises_as_plain_integers() {
        let counters = (MetadataVersion(7), HeartbeatEpoch::LEAVE);
        assert_eq!(serde_json::to_string(&counters).unwrap(), "[7,-1]");
        assert_eq!(counters, serde_json::from_str("[7,-1]").unwrap());
    }

    #[test]
    fn converts_heartbeat_epochs() {
        assert_eq!(HeartbeatEpoch::from(Epoch(3)).to_epoch(), Epoch(3));
        assert_eq!(HeartbeatEpoch::LEAVE.to_epoch(), Epoch(0));
    }
}
