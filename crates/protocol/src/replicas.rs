//! A coordinator's reports to clients and operators about the replicas of Redis (protocol: "Replicas").

use serde::{Deserialize, Serialize};

/// A Redis master that has replicas, has lately had some, or has not replied yet.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicatedMaster {
    /// One of the master's cluster slots, which identifies it. Outside a cluster, it is 0.
    pub slot: u16,
    /// The number of its in-sync replicas.
    pub replicas: u32,
    /// Its `master_replid`. A master with another one has replaced it, so `replicas` does not apply.
    pub replication_id: String,
}

/// A Redis master whose writes go on, but do not wait for the replicas that it has or has had.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaWarning {
    /// The master's address, or its name at the sentinels.
    pub node: String,
    /// The risk, and its remedy.
    pub message: String,
}

impl ReplicaWarning {
    /// The master has no in-sync replica. `slow_replicas` are connected, but too far behind.
    #[must_use]
    pub fn no_replica(node: String, slow_replicas: &[String]) -> Self {
        let advice = match slow_replicas {
            [] => "restore its replicas".to_owned(),
            addresses => format!("repair {}, which is too slow", addresses.join(" and ")),
        };
        let message = format!("writes to {node} have no replica, so a failover can lose them; {advice}");
        ReplicaWarning { node, message }
    }

    /// The master has in-sync replicas, and `slow_replicas` that are too far behind.
    #[must_use]
    pub fn too_slow(node: String, slow_replicas: &[String]) -> Self {
        let addresses = slow_replicas.join(" and ");
        let message = format!(
            "writes to {node} do not wait for {addresses}, which is too slow; repair it before it is promoted"
        );
        ReplicaWarning { node, message }
    }

    /// The master does not run `command` for the coordinator.
    #[must_use]
    pub fn denied(node: String, command: &str) -> Self {
        let message = format!(
            "{node} does not allow {command}, so a failover can lose confirmed writes; allow it, or accept \
             that with redis.wait-replicas = 0"
        );
        ReplicaWarning { node, message }
    }
}
