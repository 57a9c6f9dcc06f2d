//! The rights of an application's accounts on its streams.

use std::fmt;

use crate::config::Role;

/// The rights of an application. Displays as the end of the sentence "It may ...".
#[derive(PartialEq, Eq)]
pub(super) enum Rights {
    /// Publishes, and consumes as any group.
    Full,
    PublishOnly,
    /// Only consumes, as this group.
    ConsumeAs(String),
}

impl Rights {
    /// Returns the roles of the application's coordinator user.
    pub(super) fn roles(&self) -> &'static [Role] {
        match self {
            Rights::Full | Rights::ConsumeAs(_) => &[Role::Member, Role::Keys],
            Rights::PublishOnly => &[Role::Producer],
        }
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rights::Full => write!(formatter, "publish, and consume as any group"),
            Rights::PublishOnly => write!(formatter, "only publish"),
            Rights::ConsumeAs(group) => write!(formatter, "only consume, as the group {group}"),
        }
    }
}
