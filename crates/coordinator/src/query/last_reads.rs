//! The result of the last read of each group.

use std::collections::HashMap;

use parking_lot::Mutex;
use rsc_group_core::Group;
use rsc_protocol::GroupKey;
use rsc_protocol::admin::{GroupResponse, GroupState};

/// How much a group needs an operator's attention, most first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The group is unusable or could not be read.
    Unhealthy,
    /// A metadata correction is running, or a consumer misbehaves.
    Warning,
    /// Shards are moving.
    Changing,
    Stable,
    Empty,
}

impl Urgency {
    pub(crate) fn of(group: &Group) -> Self {
        match group.state {
            _ if group.metadata_correction.is_some() || !group.warnings.is_empty() => Self::Warning,
            _ if group.active_resharding_id.is_some() || !group.holds.is_empty() => Self::Changing,
            GroupState::Assigning | GroupState::Reconciling | GroupState::Other(_) => Self::Changing,
            GroupState::Stable => Self::Stable,
            GroupState::Empty => Self::Empty,
        }
    }
}

/// One item of a group list.
#[derive(Clone, Debug)]
pub(crate) enum Row {
    Group(Box<GroupResponse>),
    /// An index entry without metadata.
    Missing(String),
}

/// The result of reading an index entry.
#[derive(Clone, Debug)]
pub(crate) enum LastRead {
    /// The metadata is readable. `problem` is set if the group cannot be locked.
    Group { key: GroupKey, urgency: Urgency, problem: Option<Row> },
    /// The metadata is missing or corrupt.
    Damaged(Row),
    /// The group does not exist.
    Absent,
    /// The store failed.
    Unreadable,
}

/// The last reads by the position of their index entry.
pub(crate) type LastReads = Mutex<HashMap<String, LastRead>>;
