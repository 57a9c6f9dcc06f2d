//! Says on which masters a write waits for replicas (protocol: "Replicas").

use std::time::Duration;

use rsc_protocol::replicas::ReplicatedMaster;
use tokio::time::Instant;

/// The meaning of `redis.wait-replicas` for one process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReplicaPolicy {
    /// No write waits.
    #[default]
    Never,
    /// A coordinator asks every master for its replicas.
    Discovered {
        /// The least number of replicas that must confirm a write.
        minimum: u32,
    },
    /// A client asks only the masters that its coordinator has named, unless it has a minimum.
    Announced {
        /// The least number of replicas that must confirm a write.
        minimum: u32,
        /// The masters that have replicas.
        masters: Vec<ReplicatedMaster>,
        /// When the client asked for them.
        requested_at: Instant,
    },
}

impl ReplicaPolicy {
    /// Returns the policy of a coordinator whose `redis.wait-replicas` is `setting`.
    #[must_use]
    pub fn configured(setting: Option<u32>) -> Self {
        match setting {
            Some(0) => ReplicaPolicy::Never,
            _ => ReplicaPolicy::Discovered { minimum: setting.unwrap_or(0) },
        }
    }

    /// Returns the policy of a client that asked for these `waitReplicas` and `replicatedMasters` `age` ago.
    #[must_use]
    pub fn announced(minimum: u32, masters: &[ReplicatedMaster], age: Duration) -> Self {
        if minimum == 0 && masters.is_empty() {
            return ReplicaPolicy::Never;
        }
        let now = Instant::now();
        let requested_at = now.checked_sub(age).unwrap_or(now);
        ReplicaPolicy::Announced { minimum, masters: masters.to_vec(), requested_at }
    }

    /// Returns the least number of replicas that must confirm a write, however many are in sync.
    #[must_use]
    pub fn minimum(&self) -> u32 {
        match self {
            ReplicaPolicy::Never => 0,
            ReplicaPolicy::Discovered { minimum } | ReplicaPolicy::Announced { minimum, .. } => *minimum,
        }
    }
}

/// One master's entry in the slot map of this process.
pub(crate) trait Placement {
    fn owns(&self, slot: u16) -> bool;
    fn has_replicas(&self) -> bool;
}

/// The placement of a master that every announcement refers to.
pub(crate) struct OnlyMaster;

impl Placement for OnlyMaster {
    fn owns(&self, _slot: u16) -> bool {
        true
    }

    fn has_replicas(&self) -> bool {
        false
    }
}

/// The replicas that a write waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaWait<'a> {
    /// Which replicas must confirm it.
    pub policy: &'a ReplicaPolicy,
    /// How long after the call they may confirm it. This can exceed the deadline for the master's reply.
    ///
    /// While `INFO` lists fewer responsive replicas than the policy's minimum, the master may have been
    /// replaced. The write then gets only one `WAIT`, for a quarter of the time that the master has for its
    /// reply.
    pub timeout: Duration,
}

impl ReplicaWait<'static> {
    /// Waits for no replica.
    pub const NONE: Self = ReplicaWait { policy: &ReplicaPolicy::Never, timeout: Duration::ZERO };
}
