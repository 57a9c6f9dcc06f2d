//! A coordinator's reports to clients and operators about the replicas of Redis (protocol: "Replicas").

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A Redis master that has or has had replicas, or has not replied yet.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicatedMaster {
    /// One of the master's cluster slots, which identifies it. Outside a cluster, it is 0.
    pub slot: u16,
    /// The number of replicas that must confirm its writes.
    pub replicas: u32,
    /// Its `master_replid`. To a master with another one, the other fields do not apply.
    pub replication_id: String,
    /// Its `run_id`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub run_id: String,
    /// The whole seconds since it last replied to the coordinator.
    #[serde(default)]
    pub silent_seconds: u32,
    /// The addresses of the replicas that must confirm its writes, as far as it has listed them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    /// The addresses of the replicas that it lists, but that are too slow to be members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_replicas: Vec<String>,
}

/// A Redis master whose replicas protect its writes less than they should, or slow them down.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaWarning {
    /// The master's address, or its name at the sentinels.
    pub node: String,
    /// The risk, and its remedy.
    pub message: String,
}

/// The cause of a [`ReplicaWarning`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaRisk {
    /// The master has no in-sync replica.
    NoReplica {
        /// The replicas that are connected, but too far behind.
        slow_replicas: Vec<String>,
    },
    /// The master has in-sync replicas, and others that are too far behind.
    TooSlow {
        /// The addresses of the others.
        slow_replicas: Vec<String>,
    },
    /// A replica is not in sync, but the sentinels would promote it.
    Chosen {
        /// The replica's address.
        address: String,
    },
    /// A replica is in sync, but every write waits long for it.
    Distant {
        /// The replica's address.
        address: String,
        /// The least time that it has taken.
        delay: Duration,
    },
    /// The master reports no offsets, and `WAIT` does not count a replica that it lists.
    NeverConfirmed,
    /// The master is not the known one or its successor, and no witness has vouched for it yet.
    Unverified,
    /// The master has lately taken over without some confirmed writes.
    LostWrites,
    /// The master does not run a command for the coordinator.
    Denied {
        /// The command's name.
        command: &'static str,
    },
}

impl ReplicaRisk {
    /// Returns the warning for the master named `node`.
    #[must_use]
    pub fn warning(&self, node: String) -> ReplicaWarning {
        let message = match self {
            Self::NoReplica { slow_replicas } => {
                let advice = match &slow_replicas[..] {
                    [] => "restore its replicas".to_owned(),
                    addresses => format!("repair {}, which is too slow", addresses.join(" and ")),
                };
                format!("writes to {node} have no replica, so a failover can lose them; {advice}")
            }
            Self::TooSlow { slow_replicas } => format!(
                "writes to {node} do not wait for {}, which is too slow; repair or stop it, because \
                 promoting it would lose writes",
                slow_replicas.join(" and ")
            ),
            Self::Chosen { address } => format!(
                "writes to {node} wait for {address} although it is behind, because the sentinels would \
                 promote it; repair or stop it, or give another replica at least as good a replica-priority"
            ),
            Self::Distant { address, delay } => format!(
                "every write to {node} waits at least {} ms for {address}; if that is a distant copy or a tool \
                 that must never be promoted, attach it to a replica instead of the master",
                delay.as_millis()
            ),
            Self::NeverConfirmed => format!(
                "writes to {node} are unprotected, so a failover can lose them: it lists a replica without an \
                 offset, and WAIT does not confirm them; check its replication at your provider"
            ),
            Self::Unverified => format!(
                "writes to {node} wait for a few seconds, because it has restarted or is a former master, and \
                 another server may have replaced it"
            ),
            Self::LostWrites => format!(
                "{node} has lost confirmed writes in a failover or restart within the last hour, so its \
                 latest messages may be missing or repeated; see docs/operations/replicas.md#lost-writes"
            ),
            Self::Denied { command } => format!(
                "{node} does not allow {command}, so a failover can lose confirmed writes; allow it, or accept \
                 that with redis.wait-replicas = 0"
            ),
        };
        ReplicaWarning { node, message }
    }
}
