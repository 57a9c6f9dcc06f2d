//! Responses of the instance-wide monitoring endpoints (protocol: "HTTP API").

use serde::{Deserialize, Serialize};

use crate::ErrorCode;
use crate::admin::GroupResponse;
use crate::lag::Rate;
use crate::memory::MemoryProblem;
use crate::open_enum::open_enum;

/// The response of `/monitoring/health`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Health {
    /// Overall status.
    pub status: HealthStatus,
    /// Why the status is not `UP`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Identifies this coordinator process.
    pub instance_id: String,
    /// The software version.
    pub version: String,
    /// Milliseconds since the server started.
    pub uptime_ms: u64,
    /// Status of the metadata store.
    pub store: StoreHealth,
    /// Number of indexed groups that have metadata; `null` while the store is unavailable.
    pub group_count: Option<usize>,
    /// Groups that reject heartbeats until an operator repairs them.
    pub unhealthy_groups: Vec<UnhealthyGroup>,
    /// The first 100 groups whose lag sample is stale or shows an error, with those problems.
    #[serde(default)]
    pub degraded_groups: Vec<crate::problems::GroupProblems>,
    /// The warnings in the lag samples of the 100 worst groups. They do not affect `status`.
    #[serde(default)]
    pub group_warnings: Vec<crate::problems::GroupProblems>,
    /// The number of groups that have no lag sample yet, so that `status` says nothing about their messages.
    #[serde(default)]
    pub unsampled_groups: usize,
    /// The Redis nodes that are full, are filling up, may evict messages or have no limit, in that order.
    /// Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub memory_problems: Vec<MemoryProblem>,
    /// A warning for each Redis master that would lose messages in a crash or a restart, and one for ten
    /// minutes after this instance has found lost metadata. They do not affect `status`. Absent if there
    /// are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub persistence_problems: Vec<crate::problems::Problem>,
    /// A warning that this deployment's Redis users can reach another deployment in database 0. It does not
    /// affect `status`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation_problem: Option<crate::problems::Problem>,
    /// Metadata keys that are in the index but do not exist.
    pub missing: Vec<String>,
    /// Groups on this instance whose grants are withheld until the replicas of Redis have
    /// acknowledged them.
    pub unreplicated_groups: usize,
}

open_enum! {
    /// Overall status of an instance.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum HealthStatus {
        /// The store is available and every group is healthy.
        Up,
        /// The store is unavailable or nearly full, a group needs repair, or its messages do not flow.
        Degraded,
        /// This instance is shutting down.
        Terminating,
    }
}

/// Status of the metadata store.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoreHealth {
    /// Where group metadata is kept.
    #[cfg_attr(feature = "openapi", schema(value_type = StoreType))]
    pub kind: String,
    /// Whether the store responds.
    pub reachable: bool,
    /// Why the store rejects all writes, if it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_error: Option<String>,
    /// Set while Redis is at `maxmemory`. Consumers can read and acknowledge, but nothing can be added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub out_of_memory: Option<String>,
    /// The masters whose streams wait for replicas. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replica_shortfalls: Vec<ReplicaShortfall>,
    /// The masters whose writes go on without replicas that they have or have had. Absent if there are none.
    /// They do not affect `status`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replica_warnings: Vec<crate::replicas::ReplicaWarning>,
}

/// Where group metadata is kept.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreType {
    /// In Redis, shared by all instances.
    Redis,
    /// In one process, for demos and tests. It has no messages, and nothing is persisted.
    Memory,
}

impl StoreType {
    /// Returns the wire name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            StoreType::Redis => "redis",
            StoreType::Memory => "memory",
        }
    }
}

/// A Redis master whose writes too few replicas confirm in time.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaShortfall {
    /// The master's address, or its name at the sentinels.
    pub node: String,
    /// The value of `redis.wait-replicas`, or the number of in-sync replicas if that is higher.
    pub required: u32,
    /// The value of `redis.wait-replicas`, or 0 if it is unset.
    pub configured: u32,
    /// The number of replicas that confirmed a probe in time.
    pub confirmed: u32,
    /// The addresses of the connected replicas that did not, as the master lists them.
    pub slow_replicas: Vec<String>,
}

/// Describes a write that too few replicas have confirmed. The arguments are as in [`ReplicaShortfall`].
#[must_use]
pub fn describe_shortfall(
    required: u32,
    configured: u32,
    confirmed: u32,
    slow_replicas: &[String],
) -> String {
    let slow = match slow_replicas {
        [] => String::new(),
        [address] => format!("replica {address} is slow, so "),
        addresses => format!("replicas {} are slow, so ", addresses.join(", ")),
    };
    let rule = if required > configured {
        "a failover can promote any in-sync replica".to_owned()
    } else {
        format!("redis.wait-replicas is {configured}")
    };
    let required = crate::pluralize(required, "replica");
    format!("{slow}{confirmed} of {required} confirmed a write in time ({rule})")
}

/// A group that rejects heartbeats.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UnhealthyGroup {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// The error code that heartbeats receive.
    pub error_code: Option<ErrorCode>,
    /// Human-readable cause.
    pub message: Option<String>,
}

open_enum! {
    /// The state of a group's actor on one instance.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum ActorState {
        /// The instance has not started an actor for the group.
        #[default]
        NotRunning,
        /// The actor waits for requests.
        Idle,
        /// The actor runs a transaction.
        InTransaction,
        /// The actor cannot serve the group.
        Unhealthy,
    }
}

/// Versions and limits supported by this coordinator.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Compatibility {
    /// The software version.
    pub version: String,
    /// Accepted values of a heartbeat's `protocolVersion`.
    pub protocol_versions: Vec<i64>,
    /// The highest supported `schemaVersion` of group metadata.
    pub schema_version: u64,
    /// The highest supported `layoutVersion` of group metadata.
    pub layout_version: u64,
    /// Hash by which producers choose a shard.
    pub hash: String,
    /// Whether heartbeats support long polling.
    pub long_polling: bool,
    /// Shard count for create requests that omit it.
    pub default_shard_count: u32,
    /// Maximum shard count of a stream.
    pub max_shard_count: u32,
}

/// The groups in the group index, or one page of them.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupList {
    /// Groups sorted by name. Those that cannot be served have `healthy: false`.
    pub groups: Vec<GroupResponse>,
    /// Index entries whose metadata key does not exist.
    pub missing: Vec<String>,
    /// The problems of Redis nodes, as in health, but without keys. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub memory_problems: Vec<MemoryProblem>,
    /// Pass as `after` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The groups that `top` has left out. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted: Option<OmittedGroups>,
}

/// Totals of the groups that a list leaves out, from their latest lag samples.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OmittedGroups {
    /// The number of groups.
    pub count: usize,
    /// The number of groups whose worst problem is an error.
    pub with_errors: usize,
    /// The number of groups whose worst problem is a warning.
    pub with_warnings: usize,
    /// The number of groups that have no sample yet.
    pub unsampled: usize,
    /// The sum of their lags.
    pub lag: u64,
    /// Whether `lag` is a lower bound.
    pub lag_is_at_least: bool,
    /// The sum of their dead letters.
    pub dead_letters: u64,
    /// Messages published per second to the streams of which no group is listed.
    #[cfg_attr(feature = "openapi", schema(value_type = f64))]
    pub publish_rate: Rate,
    /// Messages acknowledged per second.
    #[cfg_attr(feature = "openapi", schema(value_type = f64))]
    pub ack_rate: Rate,
    /// Dead letters added per second.
    #[cfg_attr(feature = "openapi", schema(value_type = f64))]
    pub dead_letter_rate: Rate,
}

impl GroupList {
    /// Sorts the groups by stream and name, and the missing entries by key.
    pub fn sort(&mut self) {
        self.groups.sort_by(|one, other| {
            (&one.stream_prefix, &one.consumer_group).cmp(&(&other.stream_prefix, &other.consumer_group))
        });
        self.missing.sort();
    }
}
