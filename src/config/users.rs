//! Roles and password hashes in `security.users`.

use argon2::password_hash::phc::PasswordHash;
use serde::{Deserialize, Serialize};

/// Upper bounds on hash cost. Unauthenticated callers can trigger the computation.
const MAX_MEMORY_KIB: u32 = 256 * 1024;
const MAX_PASSES: u32 = 20;
const MAX_LANES: u32 = 16;
const MIN_MEMORY_KIB: u32 = 4 * 1024;

/// A role of `security.users`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Role {
    /// All operations.
    Admin,
    /// Administrative changes and reads.
    Write,
    /// All reads except message payloads.
    Read,
    /// Same as `Read`; intended for monitoring systems.
    Monitor,
    /// Heartbeats and producer routing.
    Member,
    /// Producer routing.
    Producer,
    /// Reading message payloads.
    Messages,
    /// The status, retries, skips and dead letters of one key at a time.
    Keys,
}

impl Role {
    pub(crate) const ALL: [Role; 8] = [
        Role::Admin,
        Role::Write,
        Role::Read,
        Role::Monitor,
        Role::Member,
        Role::Producer,
        Role::Messages,
        Role::Keys,
    ];

    /// Whether the role is meant for producers and consumers, and not for operators.
    pub(crate) fn is_for_applications(self) -> bool {
        matches!(self, Role::Member | Role::Producer | Role::Keys)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Role::Admin => "ADMIN",
            Role::Write => "WRITE",
            Role::Read => "READ",
            Role::Monitor => "MONITOR",
            Role::Member => "MEMBER",
            Role::Producer => "PRODUCER",
            Role::Messages => "MESSAGES",
            Role::Keys => "KEYS",
        }
    }
}

/// Whether a configured password is meant as an Argon2 hash.
pub(crate) fn is_hash(password: &str) -> bool {
    password.starts_with("$argon2")
}

#[derive(Debug, thiserror::Error)]
pub(super) enum HashError {
    #[error("malformed argon2 hash; use the whole line that `rsc config hash-password` prints")]
    Malformed,
    #[error("argon2 cost exceeds {MAX_MEMORY_KIB} KiB, {MAX_PASSES} passes or {MAX_LANES} lanes")]
    TooExpensive,
    #[error("argon2 memory cost is below {MIN_MEMORY_KIB} KiB")]
    TooWeak,
}

/// Validates a configured Argon2 hash.
///
/// # Errors
/// Fails if the hash is malformed or its cost is out of bounds.
pub(super) fn check_hash(hash: &str) -> Result<(), HashError> {
    let parsed = PasswordHash::new(hash).map_err(|_| HashError::Malformed)?;
    argon2::Algorithm::new(parsed.algorithm.as_str()).map_err(|_| HashError::Malformed)?;
    let params = argon2::Params::try_from(&parsed).map_err(|_| HashError::Malformed)?;
    if parsed.hash.is_none() || parsed.salt.is_none() {
        return Err(HashError::Malformed);
    }
    if parsed.version.is_some_and(|version| argon2::Version::try_from(version).is_err()) {
        return Err(HashError::Malformed);
    }
    if params.m_cost() > MAX_MEMORY_KIB || params.t_cost() > MAX_PASSES || params.p_cost() > MAX_LANES {
        return Err(HashError::TooExpensive);
    }
    if params.m_cost() < MIN_MEMORY_KIB {
        return Err(HashError::TooWeak);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use argon2::Argon2;
    use argon2::password_hash::PasswordHasher;

    use super::*;

    #[test]
    fn role_names_match_serialization() {
        for role in Role::ALL {
            assert_eq!(serde_json::to_string(&role).unwrap(), format!("\"{}\"", role.name()));
        }
    }

    #[test]
    fn rejects_unusable_hashes() {
        let good = Argon2::default().hash_password(b"x").unwrap().to_string();
        assert!(check_hash(&good).is_ok());
        for bad in [
            "$argon2",
            "$argon2id$v=19$m=19456,t=2,p=1",
            "$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ",
            &good[..good.len() - 40],
            &good.replace("m=19456", "m=99999999"),
            &good.replace("t=2", "t=21"),
            &good.replace("p=1", "p=17"),
            &good.replace("m=19456", "m=256"),
            &good.replace("v=19", "v=99"),
            &good.replace("argon2id", "argon2x"),
        ] {
            assert!(check_hash(bad).is_err(), "{bad}");
        }
    }
}
