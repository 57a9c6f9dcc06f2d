//! The JSON form of a member, shared by snapshots and deltas.

use rsc_protocol::admin::MemberState;
use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::{Epoch, MetadataVersion, RevokingState, ShardRef, ShardSet, Timestamp, null_is_default};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::{LoadError, out_of_range};
use crate::config::{Settings, millis};
use crate::model::group::Group;
use crate::model::member::{Grant, LeaseState, Member, Revoking, Superseded, Termination, UnconfirmedGrants};
use crate::serde_util::unknown_is_none;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredMember {
    #[serde(default)]
    member_id: String,
    #[serde(default)]
    member_name: Option<String>,
    pub(crate) state: MemberState,
    pub(crate) member_epoch: Epoch,
    #[serde(default)]
    confirmed_member_epoch: Option<Epoch>,
    #[serde(default)]
    metadata_version: Option<MetadataVersion>,
    #[serde(default)]
    runtime_max_concurrency: Option<u32>,
    #[serde(default)]
    active_consumer_workers: Option<u32>,
    #[serde(default, deserialize_with = "null_is_default")]
    current_assignment: ShardSet,
    #[serde(default)]
    pub(crate) granted_assignment: Option<Vec<StoredGrant>>,
    #[serde(default, deserialize_with = "null_is_default")]
    revoking: Vec<StoredRevoking>,
    #[serde(default)]
    last_heartbeat_at: Option<Timestamp>,
    #[serde(default)]
    member_lease_expires_at: Option<Timestamp>,
    #[serde(default)]
    member_lease_ttl_ms: Option<u64>,
    #[serde(default)]
    rebalance_timeout_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    requested_rebalance_timeout_ms: Option<u64>,
    #[serde(default)]
    rebalance_deadline_at: Option<Timestamp>,
    #[serde(default, deserialize_with = "null_is_default")]
    shard_progress: Vec<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    instance_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sequence: Option<u64>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    superseded: Vec<Superseded>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    join_request_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    join_metadata_version: Option<MetadataVersion>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    has_heartbeat: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reported_ownership: Option<bool>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    keeps_order: bool,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    has_will: bool,
    #[serde(default, deserialize_with = "unknown_is_none", skip_serializing_if = "Option::is_none")]
    unconfirmed_grants: Option<UnconfirmedGrants>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    terminated_at: Option<Timestamp>,
    #[serde(default, deserialize_with = "unknown_is_none", skip_serializing_if = "Option::is_none")]
    termination: Option<Termination>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "ShardSet::is_empty")]
    former_target: ShardSet,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredGrant {
    shard_index: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    metadata_version: Option<MetadataVersion>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    revoked: bool,
}

/// Other implementations may write `shardIndex` instead of `shard`, and may omit the state.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredRevoking {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shard: Option<ShardRef>,
    #[serde(default, skip_serializing)]
    shard_index: Option<u32>,
    #[serde(default = "revoking_state")]
    state: RevokingState,
    #[serde(default)]
    in_flight: u64,
}

fn revoking_state() -> RevokingState {
    RevokingState::Revoking
}

impl StoredMember {
    /// Checks that the member's id matches its key and that its epoch is in range.
    pub(crate) fn check(&self, id: &str) -> Result<(), LoadError> {
        if !self.member_id.is_empty() && self.member_id != id {
            return Err(LoadError::MemberIdMismatch {
                key: id.to_owned(),
                member_id: self.member_id.clone(),
            });
        }
        if self.member_epoch.0 > MAX_COUNTER {
            return Err(out_of_range("memberEpoch", self.member_epoch.0));
        }
        Ok(())
    }

    /// Decodes the member, deriving the fields that other implementations do not store.
    pub(crate) fn into_member(self, group: &Group, settings: &Settings) -> Member {
        let ttl = self.member_lease_ttl_ms.unwrap_or(settings.member_lease_ttl_ms);
        let last_heartbeat_at = self.last_heartbeat_at.unwrap_or(group.updated_at);
        let lease = self.member_lease_expires_at.unwrap_or_else(|| last_heartbeat_at.plus(millis(ttl)));
        let progress = self.shard_progress.into_iter().filter_map(|row| serde_json::from_value(row).ok());
        let granted = self.granted_assignment.unwrap_or_default().into_iter().map(|row| {
            let metadata_version = row.metadata_version.unwrap_or(group.metadata_version);
            (row.shard_index, Grant { metadata_version, revoked: row.revoked })
        });
        let revoking =
            self.revoking.into_iter().filter(|row| row.state != RevokingState::Revoked || row.in_flight > 0);
        let has_heartbeat = self.has_heartbeat.unwrap_or(self.state != MemberState::Starting);
        let terminated_at = self.terminated_at.or((!self.state.is_live()).then_some(lease));
        Member {
            member_name: self.member_name,
            state: self.state,
            instance_id: self.instance_id,
            superseded: self.superseded,
            join_request_id: self.join_request_id.unwrap_or_default(),
            join_metadata_version: self.join_metadata_version.unwrap_or_default(),
            has_heartbeat,
            reported_ownership: self.reported_ownership.unwrap_or(has_heartbeat),
            keeps_order: self.keeps_order,
            has_will: self.has_will,
            granted: granted.collect(),
            revoking: revoking
                .filter_map(|row| {
                    let shard = row.shard.map(|shard| shard.shard_index).or(row.shard_index)?;
                    Some((shard, Revoking { state: row.state, in_flight: row.in_flight }))
                })
                .collect(),
            current: self.current_assignment,
            rebalance_timeout_ms: self.rebalance_timeout_ms.unwrap_or(settings.rebalance_timeout_ms),
            requested_rebalance_timeout_ms: self.requested_rebalance_timeout_ms,
            rebalance_deadline_at: self.rebalance_deadline_at,
            unconfirmed: self.unconfirmed_grants,
            terminated_at,
            termination: self.termination,
            former_target: self.former_target,
            lease: LeaseState {
                last_heartbeat_at,
                member_lease_expires_at: lease,
                member_lease_ttl_ms: ttl,
                sequence: self.sequence,
                metadata_version: self.metadata_version.unwrap_or_default(),
                runtime_max_concurrency: self.runtime_max_concurrency.unwrap_or(0),
                active_consumer_workers: self.active_consumer_workers.unwrap_or(0),
                shard_progress: progress.collect(),
                member_epoch: self.member_epoch,
                confirmed_member_epoch: self
                    .confirmed_member_epoch
                    .unwrap_or(self.member_epoch)
                    .min(self.member_epoch),
                ..LeaseState::default()
            },
            unknown: self.unknown,
        }
    }

    pub(crate) fn new(id: &str, member: &Member) -> Self {
        let lease = &member.lease;
        StoredMember {
            member_id: id.to_owned(),
            member_name: member.member_name.clone(),
            state: member.state,
            member_epoch: lease.member_epoch,
            confirmed_member_epoch: Some(lease.confirmed_member_epoch),
            metadata_version: Some(lease.metadata_version),
            runtime_max_concurrency: Some(lease.runtime_max_concurrency),
            active_consumer_workers: Some(lease.active_consumer_workers),
            current_assignment: member.current.clone(),
            granted_assignment: Some(
                member
                    .granted
                    .iter()
                    .map(|(shard, grant)| StoredGrant {
                        shard_index: *shard,
                        metadata_version: Some(grant.metadata_version),
                        revoked: grant.revoked,
                    })
                    .collect(),
            ),
            revoking: member
                .revoking
                .iter()
                .map(|(shard, revoking)| StoredRevoking {
                    shard: Some(ShardRef { shard_index: *shard }),
                    shard_index: None,
                    state: revoking.state,
                    in_flight: revoking.in_flight,
                })
                .collect(),
            last_heartbeat_at: Some(lease.last_heartbeat_at),
            member_lease_expires_at: Some(lease.member_lease_expires_at),
            member_lease_ttl_ms: Some(lease.member_lease_ttl_ms),
            rebalance_timeout_ms: Some(member.rebalance_timeout_ms),
            requested_rebalance_timeout_ms: member.requested_rebalance_timeout_ms,
            rebalance_deadline_at: member.rebalance_deadline_at,
            shard_progress: lease
                .shard_progress
                .iter()
                .filter_map(|row| serde_json::to_value(row).ok())
                .collect(),
            instance_id: member.instance_id.clone(),
            sequence: lease.sequence,
            superseded: member.superseded.clone(),
            join_request_id: Some(member.join_request_id.clone()),
            join_metadata_version: Some(member.join_metadata_version),
            has_heartbeat: Some(member.has_heartbeat),
            reported_ownership: Some(member.reported_ownership),
            keeps_order: member.keeps_order,
            has_will: member.has_will,
            unconfirmed_grants: member.unconfirmed,
            terminated_at: member.terminated_at,
            termination: member.termination,
            former_target: member.former_target.clone(),
            unknown: member.unknown.clone(),
        }
    }
}
