//! Maps roles to permissions (protocol: "HTTP API").
//!
//! `KEYS` allows only requests that select by one key, and their responses must have no other key's
//! data.

use crate::config::Role;

/// A permission required by an API operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    Read,
    Write,
    /// Send heartbeats.
    Member,
    /// Fetch producer routing.
    Routing,
    /// Read message payloads.
    Messages,
    /// Ask about one key, and act on its messages.
    Keys,
    /// Erase messages. Only administrators may.
    Erase,
}

impl Permission {
    pub(crate) fn is_granted_to(self, role: Role) -> bool {
        match role {
            Role::Admin => true,
            Role::Write => matches!(self, Permission::Write | Permission::Read | Permission::Routing),
            Role::Read | Role::Monitor => matches!(self, Permission::Read | Permission::Routing),
            Role::Member => matches!(self, Permission::Member | Permission::Routing),
            Role::Producer => self == Permission::Routing,
            Role::Messages => self == Permission::Messages,
            Role::Keys => self == Permission::Keys,
        }
    }

    /// Returns the names of the roles that grant this permission.
    pub(crate) fn roles(self) -> Vec<&'static str> {
        Role::ALL.into_iter().filter(|role| self.is_granted_to(*role)).map(Role::name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_grant_specified_permissions() {
        let permissions = |role: Role| {
            [Permission::Read, Permission::Write, Permission::Member, Permission::Routing]
                .map(|permission| permission.is_granted_to(role))
        };
        assert_eq!(permissions(Role::Admin), [true, true, true, true]);
        assert_eq!(permissions(Role::Write), [true, true, false, true]);
        assert_eq!(permissions(Role::Read), [true, false, false, true]);
        assert_eq!(permissions(Role::Monitor), permissions(Role::Read));
        assert_eq!(permissions(Role::Member), [false, false, true, true]);
        assert_eq!(Permission::Write.roles(), ["ADMIN", "WRITE"]);
        assert_eq!(permissions(Role::Messages), [false; 4]);
        assert_eq!(Permission::Messages.roles(), ["ADMIN", "MESSAGES"]);
        assert_eq!(permissions(Role::Keys), [false; 4]);
        assert_eq!(Permission::Keys.roles(), ["ADMIN", "KEYS"]);
    }
}
