//! Roles, and what each may do (protocol 8).

use std::fmt;

use serde::{Deserialize, Serialize};

/// A role of `security.users`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Role {
    /// Everything.
    Admin,
    /// Changes and reads.
    Write,
    /// Reads.
    Read,
    /// Reads; what a monitoring system is given.
    Monitor,
    /// Heartbeats and producer routing, where they need a role.
    Member,
}

impl Role {
    /// All of them.
    pub(crate) const ALL: [Role; 5] = [Role::Admin, Role::Write, Role::Read, Role::Monitor, Role::Member];

    /// As it is written.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Role::Admin => "ADMIN",
            Role::Write => "WRITE",
            Role::Read => "READ",
            Role::Monitor => "MONITOR",
            Role::Member => "MEMBER",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// What a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// To read what is known.
    Read,
    /// To change something.
    Write,
    /// To speak as a member.
    Member,
    /// To ask where to publish: as a member does, or as one who reads.
    Routing,
}

impl Permission {
    /// Whether `role` is enough.
    pub(crate) fn is_granted_to(self, role: Role) -> bool {
        match role {
            Role::Admin => true,
            Role::Write => matches!(self, Permission::Write | Permission::Read | Permission::Routing),
            Role::Read | Role::Monitor => matches!(self, Permission::Read | Permission::Routing),
            Role::Member => matches!(self, Permission::Member | Permission::Routing),
        }
    }

    /// The roles that are enough, for a refusal.
    pub(crate) fn roles(self) -> String {
        let names: Vec<_> =
            Role::ALL.into_iter().filter(|role| self.is_granted_to(*role)).map(Role::name).collect();
        names.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_8_says_who_may_do_what() {
        let permissions = |role: Role| {
            [Permission::Read, Permission::Write, Permission::Member, Permission::Routing]
                .map(|permission| permission.is_granted_to(role))
        };
        assert_eq!(permissions(Role::Admin), [true, true, true, true]);
        assert_eq!(permissions(Role::Write), [true, true, false, true]);
        assert_eq!(permissions(Role::Read), [true, false, false, true]);
        assert_eq!(permissions(Role::Monitor), permissions(Role::Read));
        assert_eq!(permissions(Role::Member), [false, false, true, true]);
        assert_eq!(Permission::Write.roles(), "ADMIN, WRITE");
    }

    #[test]
    fn names_are_those_of_the_configuration() {
        for role in Role::ALL {
            assert_eq!(serde_json::to_string(&role).unwrap(), format!("\"{role}\""));
        }
    }
}
