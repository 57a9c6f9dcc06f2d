//! A member's last will, which reports the end of its process (protocol: "Last will").

use std::fmt;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The TCP maximum segment size of a will's connection, in bytes. It is an unusual one.
pub const SEGMENT_SIZE: u32 = 613;
/// The idle time after which either side of a will's connection sends a TCP keepalive.
pub const KEEPALIVE: Duration = Duration::from_secs(15);
/// The number of unanswered keepalives after which either side gives up the connection.
pub const KEEPALIVE_PROBES: u32 = 2;

/// How much of the secret's hash makes up an `instanceId`.
const INSTANCE_ID_BYTES: usize = 16;

/// The body of `POST …/members/{m}/will`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WillRequest {
    /// The `instanceId` of the member's heartbeats: the first 32 lowercase hexadecimal digits of the
    /// SHA-256 hash of `secret`.
    pub instance_id: String,
    /// A random text that only this process knows. Others can read its `instanceId`.
    pub secret: String,
    /// The segment size that the member's own socket reports once it is connected, in bytes.
    pub segment_size: u32,
}

impl WillRequest {
    /// Creates the will of the incarnation that has chosen `secret`.
    #[must_use]
    pub fn new(secret: String, segment_size: u32) -> Self {
        WillRequest { instance_id: instance_id_of(&secret), secret, segment_size }
    }

    /// Returns whether the sender knows the secret of the incarnation that it names.
    #[must_use]
    pub fn is_authentic(&self) -> bool {
        self.instance_id == instance_id_of(&self.secret)
    }
}

impl fmt::Debug for WillRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("WillRequest").field("instance_id", &self.instance_id).finish_non_exhaustive()
    }
}

/// Returns the `instanceId` of the incarnation that has chosen `secret`.
#[must_use]
pub fn instance_id_of(secret: &str) -> String {
    let hash = digest(&SHA256, secret.as_bytes());
    hash.as_ref().iter().take(INSTANCE_ID_BYTES).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_id_matches_the_specified_example() {
        assert_eq!(instance_id_of("abc"), "ba7816bf8f01cfea414140de5dae2223");
    }
}
