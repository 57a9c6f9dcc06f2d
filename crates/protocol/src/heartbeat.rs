//! The heartbeat request, response and statuses (protocol: "Heartbeats").

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::deployment::DeploymentIdentity;
use crate::names::{MAX_NAME_BYTES, NameError, check_member_id};
use crate::ordering::KeyWatermark;
use crate::replicas::ReplicatedMaster;
use crate::time::Timestamp;
use crate::{Epoch, FencingToken, HeartbeatEpoch, MetadataVersion};

/// How long a client waits for the response to a heartbeat by default, beyond its `waitMs`.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of `requestId`, in characters.
pub const MAX_REQUEST_ID_CHARACTERS: usize = 128;
/// Maximum shard index. Other implementations store it in a signed 32-bit integer.
pub const MAX_SHARD_INDEX: u32 = i32::MAX as u32;
/// The largest value of a version, epoch or sequence: integers beyond 2⁵³ are not exact in every JSON
/// implementation.
pub const MAX_COUNTER: u64 = 1 << 53;

/// A member's full state, sent every interval (protocol: "Heartbeats").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeartbeatRequest {
    /// The protocol version the client speaks; this coordinator speaks 1.
    pub protocol_version: i64,
    /// Request ID of 1 to 128 characters, echoed in `responseTo`.
    pub request_id: String,
    /// The member's id, the same as in the path.
    pub member_id: String,
    /// Display name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_name: Option<String>,
    /// 0 to join or rejoin, −1 to leave, else the last epoch received.
    #[cfg_attr(feature = "openapi", schema(value_type = i64))]
    pub member_epoch: HeartbeatEpoch,
    /// The last metadata version received, or 0.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// The member's processing capacity.
    pub runtime_consumer_capacity: CapacityReport,
    /// Shards the member reads.
    pub owned_shards: Vec<ShardRef>,
    /// Shards the member is draining or has just released.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub revoking_shards: Vec<RevokingReport>,
    /// Read progress per shard. Diagnostic only.
    #[serde(default, deserialize_with = "crate::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub shard_progress: Vec<ShardProgress>,
    /// Random ID of this incarnation, chosen when the client process starts (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// The token received with `metadataVersion` (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_token: Option<String>,
    /// Increases with every request of an incarnation. Ignored without `instanceId` (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// Maximum time the coordinator may delay the response for long polling, in milliseconds
    /// (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// The last watermark received, or 0. Sending it declares that the member waits for the
    /// watermark (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watermark: Option<u64>,
    /// The hash of the key watermark that the member has, or empty if it has none. Sending it declares
    /// that the member uses held keys (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_watermark_hash: Option<String>,
    /// Milliseconds that the member needs to release a revoked shard. The response has the timeout
    /// that applies (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_timeout_ms: Option<u64>,
    /// Whether some coordinator holds the member's last will. No ownership rule reads it (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_will: Option<bool>,
    /// Whether the member leaves because the process that ran its handlers has ended. It changes only the
    /// recorded cause (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process_ended: Option<bool>,
}

impl HeartbeatRequest {
    /// Returns whether this is a leave or reports a release, which other members may be waiting for.
    #[must_use]
    pub fn frees_shards(&self) -> bool {
        self.member_epoch == HeartbeatEpoch::LEAVE
            || self.revoking_shards.iter().any(RevokingReport::is_finished)
    }
}

/// A member's processing capacity.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CapacityReport {
    /// Workers the member has, at least 1.
    pub runtime_max_concurrency: u32,
    /// Workers that are idle now.
    pub available_concurrency: u32,
}

/// A reference to a shard.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardRef {
    /// The zero-based shard index.
    pub shard_index: u32,
}

/// The progress of a shard revocation.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RevokingState {
    /// The member received the revocation; reads may still be running.
    Revoking,
    /// The member stopped reading and is finishing in-flight messages.
    Draining,
    /// Stopped, nothing in flight.
    Revoked,
}

/// A shard that a member is releasing.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RevokingReport {
    /// The shard.
    pub shard: ShardRef,
    /// The progress of the revocation.
    pub state: RevokingState,
    /// Messages delivered to the application and not yet acknowledged.
    pub in_flight: u64,
    /// When draining finished, by the member's clock. Diagnostic only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acked_at: Option<Timestamp>,
}

impl RevokingReport {
    /// Whether the shard is released: `REVOKED` with nothing in flight.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.state == RevokingState::Revoked && self.in_flight == 0
    }
}

/// A member's read progress on a shard. Diagnostic only.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardProgress {
    /// The shard.
    pub shard: ShardRef,
    /// Its stream key.
    pub stream_key: String,
    /// The last message delivered to the application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_delivered_id: Option<String>,
    /// The last message acknowledged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_acked_id: Option<String>,
    /// Messages delivered and not yet acknowledged.
    pub pending_count: u64,
    /// When the member measured this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub updated_at: Option<Timestamp>,
}

/// A validation failure in a well-formed heartbeat, reported as HTTP 400.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum HeartbeatError {
    /// `requestId` is empty or too long.
    #[error("requestId has {characters} characters: 1 to {MAX_REQUEST_ID_CHARACTERS} are allowed")]
    RequestId {
        /// Its length in characters.
        characters: usize,
    },
    /// A name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A shard appears twice. The coordinator drops one entry of a shard that is in both lists before
    /// it validates a request.
    #[error("shard {0} appears more than once in ownedShards or in revokingShards")]
    DuplicateShard(u32),
    /// A shard index exceeds [`MAX_SHARD_INDEX`].
    #[error("shardIndex {0} is out of range: at most {MAX_SHARD_INDEX}")]
    ShardIndex(u32),
    /// `runtimeMaxConcurrency` is 0.
    #[error("runtimeConsumerCapacity.runtimeMaxConcurrency is 0: must be at least 1")]
    Capacity,
    /// A counter exceeds [`MAX_COUNTER`].
    #[error("{field} is out of range: at most 2^53")]
    Counter {
        /// The JSON name of the field.
        field: &'static str,
    },
    /// An optional string is too long.
    #[error("{field} has {bytes} bytes: at most {max} are allowed")]
    TextTooLong {
        /// The JSON name of the field.
        field: &'static str,
        /// Its length in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// An optional identifier was sent empty.
    #[error("{field} is empty: omit it or set a value")]
    TextEmpty {
        /// The JSON name of the field.
        field: &'static str,
    },
}

impl HeartbeatRequest {
    /// Validates the constraints that the types do not enforce (protocol: "Heartbeats").
    ///
    /// # Errors
    /// Returns the first violated constraint.
    pub fn check(&self) -> Result<(), HeartbeatError> {
        let characters = self.request_id.chars().count();
        if !(1..=MAX_REQUEST_ID_CHARACTERS).contains(&characters) {
            return Err(HeartbeatError::RequestId { characters });
        }
        check_member_id(&self.member_id)?;
        if self.runtime_consumer_capacity.runtime_max_concurrency == 0 {
            return Err(HeartbeatError::Capacity);
        }
        self.check_texts()?;
        self.check_counters()?;
        self.check_shards()
    }

    fn check_texts(&self) -> Result<(), HeartbeatError> {
        let texts = [
            ("memberName", self.member_name.as_deref(), false),
            ("instanceId", self.instance_id.as_deref(), true),
            ("metadataToken", self.metadata_token.as_deref(), false),
            ("keyWatermarkHash", self.key_watermark_hash.as_deref(), false),
        ];
        for (field, text, must_not_be_empty) in texts {
            let Some(text) = text else { continue };
            if text.len() > MAX_NAME_BYTES {
                return Err(HeartbeatError::TextTooLong { field, bytes: text.len(), max: MAX_NAME_BYTES });
            }
            if must_not_be_empty && text.is_empty() {
                return Err(HeartbeatError::TextEmpty { field });
            }
        }
        for row in &self.shard_progress {
            let texts = [
                ("shardProgress.streamKey", Some(&row.stream_key)),
                ("shardProgress.lastDeliveredId", row.last_delivered_id.as_ref()),
                ("shardProgress.lastAckedId", row.last_acked_id.as_ref()),
            ];
            for (field, text) in texts {
                let bytes = text.map_or(0, String::len);
                let max = MAX_NAME_BYTES * 2;
                if bytes > max {
                    return Err(HeartbeatError::TextTooLong { field, bytes, max });
                }
            }
        }
        Ok(())
    }

    fn check_counters(&self) -> Result<(), HeartbeatError> {
        let counters = [
            ("memberEpoch", self.member_epoch.0.unsigned_abs()),
            ("metadataVersion", self.metadata_version.0),
            ("sequence", self.sequence.unwrap_or(0)),
            ("waitMs", self.wait_ms.unwrap_or(0)),
        ];
        match counters.into_iter().find(|(_, value)| *value > MAX_COUNTER) {
            Some((field, _)) => Err(HeartbeatError::Counter { field }),
            None => Ok(()),
        }
    }

    fn check_shards(&self) -> Result<(), HeartbeatError> {
        let mut indexes: Vec<u32> = self
            .owned_shards
            .iter()
            .map(|shard| shard.shard_index)
            .chain(self.revoking_shards.iter().map(|report| report.shard.shard_index))
            .collect();
        indexes.sort_unstable();
        if let Some(&index) = indexes.last().filter(|index| **index > MAX_SHARD_INDEX) {
            return Err(HeartbeatError::ShardIndex(index));
        }
        match indexes.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(HeartbeatError::DuplicateShard(pair[0])),
            None => Ok(()),
        }
    }
}

/// The status of a heartbeat response (protocol: "Heartbeats").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Status {
    /// Apply the assignment; the only status that lets a member start a shard.
    Ok,
    /// Change nothing, try again; the lease is not extended.
    Retry,
    /// Adopt the version and epochs, keep only shards that are both owned and assigned, and start
    /// none.
    SyncMetadata,
    /// Like `SYNC_METADATA`, but the member's version is correct: keep draining and start no
    /// shards.
    RevokePending,
    /// Stop all shards and join again with epoch 0.
    UnknownMemberId,
    /// Stop everything and rejoin with epoch 0.
    FencedMemberEpoch,
    /// Fatal: the coordinator does not support this protocol version.
    UnsupportedProtocol,
    /// Fatal: the request is invalid.
    InvalidRequest,
}

impl Status {
    /// Returns the wire name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Status::Ok => "OK",
            Status::Retry => "RETRY",
            Status::SyncMetadata => "SYNC_METADATA",
            Status::RevokePending => "REVOKE_PENDING",
            Status::UnknownMemberId => "UNKNOWN_MEMBER_ID",
            Status::FencedMemberEpoch => "FENCED_MEMBER_EPOCH",
            Status::UnsupportedProtocol => "UNSUPPORTED_PROTOCOL",
            Status::InvalidRequest => "INVALID_REQUEST",
        }
    }
}

/// One shard that a member may read.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AssignedShard {
    /// The shard.
    pub shard_index: u32,
    /// Increases with every grant of the shard. Downstream systems can use it to reject a former
    /// owner's writes (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<FencingToken>,
}

/// A member's view of its assignment.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Assignment {
    /// Shards the member may read now.
    pub assigned_shards: Vec<AssignedShard>,
    /// Shards the member will receive once their previous owner releases them.
    pub pending_shards: Vec<ShardRef>,
    /// Shards the member has yet to release (extension).
    #[serde(default)]
    pub revoking_shards: Vec<ShardRef>,
    /// Equal to the response's `metadataVersion`.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
}

/// The response to a heartbeat. Only some extensions are ever absent (protocol: "Heartbeats").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeartbeatResponse {
    /// The `requestId` of the request.
    pub response_to: String,
    /// The action the member must take.
    pub status: Status,
    /// The member.
    pub member_id: String,
    /// The epoch to send next.
    #[cfg_attr(feature = "openapi", schema(value_type = i64))]
    pub member_epoch: HeartbeatEpoch,
    /// Milliseconds between heartbeats.
    pub heartbeat_interval_ms: u64,
    /// Milliseconds a member has to release revoked shards.
    pub rebalance_timeout_ms: u64,
    /// The group's epoch.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub group_epoch: Epoch,
    /// The group epoch for which the target was computed.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub assignment_epoch: Epoch,
    /// The group's metadata version.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// The member's assignment.
    pub assignment: Assignment,
    /// Milliseconds the member may keep reading, measured from when it sent the request
    /// (extension).
    #[serde(default)]
    pub assignment_lease_ms: u64,
    /// Distinguishes equal metadata versions after Redis lost writes (extension).
    #[serde(default)]
    pub metadata_token: String,
    /// The maximum `waitMs`; 0 if long polling is unsupported (extension).
    #[serde(default)]
    pub max_wait_ms: u64,
    /// The highest `rsc-epoch` that the member may process. Absent if there is no limit, or if the
    /// status does not renew the lease (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watermark: Option<u64>,
    /// The hash of the key watermark that applies with `watermark`. Absent if none does (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_watermark_hash: Option<String>,
    /// That key watermark. Absent if the request had the same hash (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::key_watermark::EncodedKeyWatermark>))]
    pub key_watermark: Option<KeyWatermark>,
    /// The least number of replicas that must confirm the member's writes. Absent if 0 (extension).
    #[serde(default, skip_serializing_if = "crate::routing::is_zero")]
    pub wait_replicas: u32,
    /// The masters whose in-sync replicas must confirm the member's writes. Absent if there are none
    /// (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicated_masters: Vec<ReplicatedMaster>,
    /// The Redis database that the member must use. Absent if the coordinator has none (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<DeploymentIdentity>,
    /// Human-readable explanation of the status; empty for `OK` (extension).
    #[serde(default)]
    pub reason: String,
}

#[cfg(test)]
#[path = "heartbeat_tests.rs"]
mod tests;
