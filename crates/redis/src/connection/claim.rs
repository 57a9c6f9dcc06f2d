//! Recognizes a database that belongs to another deployment (protocol: "Deployments").

use redis::{Cmd, Value};

/// A claim is at most this long, but anything can be stored in its key.
const MAX_CLAIM_CHARACTERS: usize = 64;

/// The claim that a deployment's coordinators store in their database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The key of the string.
    pub key: String,
    /// The deployment's ID.
    pub id: String,
}

impl Claim {
    /// Returns the command that reads the database's claim.
    #[must_use]
    pub fn command(&self) -> Cmd {
        redis::cmd("GET").arg(&self.key).to_owned()
    }

    /// Returns the ID in the reply to [`Self::command`], if it is another deployment's.
    ///
    /// A database without a claim may have lost its data, so it contradicts no deployment.
    #[must_use]
    pub fn other_owner(&self, reply: &Value) -> Option<String> {
        let Value::BulkString(owner) = reply else { return None };
        let is_other = owner != self.id.as_bytes();
        is_other.then(|| String::from_utf8_lossy(owner).chars().take(MAX_CLAIM_CHARACTERS).collect())
    }
}
