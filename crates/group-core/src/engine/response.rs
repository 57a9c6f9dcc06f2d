//! Builds heartbeat responses (protocol: "Heartbeats").

use rsc_protocol::ordering::KeyWatermark;
use rsc_protocol::{
    Assignment, Epoch, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion, ShardRef,
    ShardSet, Status,
};

use super::txn::GroupTxn;
use super::{correction, reconcile};
use crate::config::{Settings, advertised_lease_ms};
use crate::model::group::Group;

/// Builds the response to an accepted heartbeat, issuing grants and the assignment epoch.
pub(crate) fn with_assignment(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> HeartbeatResponse {
    let id = request.member_id.as_str();
    let status = correction::status(txn, request);
    let assignment = if txn.group.is_correcting() {
        let reported = match status {
            Status::Ok => ShardSet::new(),
            _ => request.owned_shards.iter().map(|shard| shard.shard_index).collect(),
        };
        reconcile::retain_reported(txn, id, &reported)
    } else {
        reconcile::grant(txn, id)
    };
    let assignment_epoch = txn.group.assignment_epoch;
    let mut response = base_response(txn, request, status);
    response.reason = reason(status).to_owned();
    response.watermark = Some(txn.group.ordering.watermark);
    if let Some(by_key) = key_watermark_for(&txn.group, request, !assignment.assigned.is_empty()) {
        set_key_watermark(txn, request, by_key, &mut response);
    }
    let Some(member) = txn.member(id) else {
        return response;
    };
    response.rebalance_timeout_ms = member.rebalance_timeout_ms;
    if member.is_live() {
        response.assignment_lease_ms = advertised_lease_ms(member.lease.member_lease_ttl_ms);
    }
    if member.state.is_assignable()
        && member.lease.member_epoch != assignment_epoch
        && let Some(member) = txn.touch(id)
    {
        member.lease.member_epoch = assignment_epoch;
    }
    response.member_epoch = if request.member_epoch == HeartbeatEpoch::LEAVE {
        HeartbeatEpoch::LEAVE
    } else {
        txn.member(id).map_or(HeartbeatEpoch::JOIN, |member| member.lease.member_epoch.into())
    };
    response.assignment = Assignment {
        assigned_shards: assignment.assigned,
        pending_shards: shard_refs(&assignment.pending),
        revoking_shards: shard_refs(&assignment.revoking),
        metadata_version: response.metadata_version,
    };
    response
}

/// Returns the group's key watermark if the member uses it, which it cannot do without shards.
pub(crate) fn key_watermark_for<'g>(
    group: &'g Group,
    request: &HeartbeatRequest,
    has_shards: bool,
) -> Option<&'g KeyWatermark> {
    let is_used = has_shards && request.key_watermark_hash.is_some();
    group.ordering.key_watermark.as_ref().filter(|_| is_used)
}

/// Names the key watermark by its hash, and includes it unless the member has it.
///
/// Only the content tells whether it has, because versions repeat after lost writes.
fn set_key_watermark(
    txn: &GroupTxn<'_>,
    request: &HeartbeatRequest,
    by_key: &KeyWatermark,
    response: &mut HeartbeatResponse,
) {
    if mutant!(HeldKeysKnownByVersion)
        && request.metadata_version >= txn.group.metadata_version
        && request.key_watermark_hash.as_deref() != Some("")
    {
        response.key_watermark_hash.clone_from(&request.key_watermark_hash);
        return;
    }
    response.key_watermark_hash = Some(by_key.hash().to_owned());
    if request.key_watermark_hash != response.key_watermark_hash {
        response.key_watermark = Some(by_key.clone());
    }
}

fn reason(status: Status) -> &'static str {
    match status {
        Status::SyncMetadata => {
            "metadata correction: adopt this version, keep only the assigned shards and start no new ones"
        }
        Status::RevokePending => {
            "metadata correction: waiting for other members to synchronise; start no new shards"
        }
        _ => "",
    }
}

/// Builds a response without an assignment.
///
/// `RETRY` echoes the request's epoch and version. Other statuses carry member epoch 0, because a
/// superseded process must never learn its successor's epoch.
pub(crate) fn with_status(
    txn: &GroupTxn<'_>,
    request: &HeartbeatRequest,
    status: Status,
    reason: &str,
) -> HeartbeatResponse {
    let mut response = base_response(txn, request, status);
    reason.clone_into(&mut response.reason);
    if status == Status::Retry {
        echo(&mut response, request);
    }
    response
}

pub(crate) fn set_versions(txn: &GroupTxn<'_>, response: &mut HeartbeatResponse) {
    response.metadata_version = txn.group.metadata_version;
    response.assignment.metadata_version = txn.group.metadata_version;
    response.metadata_token.clone_from(&txn.group.metadata_token);
    response.group_epoch = txn.group.group_epoch;
    response.assignment_epoch = txn.group.assignment_epoch;
}

/// Builds a response for a missing or unavailable group. Group fields are zero or empty.
#[must_use]
pub fn response_without_group(
    request: &HeartbeatRequest,
    status: Status,
    reason: &str,
    settings: &Settings,
) -> HeartbeatResponse {
    let mut response = HeartbeatResponse {
        response_to: request.request_id.clone(),
        status,
        member_id: request.member_id.clone(),
        member_epoch: HeartbeatEpoch::JOIN,
        heartbeat_interval_ms: settings.heartbeat_interval_ms,
        rebalance_timeout_ms: settings.rebalance_timeout_ms,
        group_epoch: Epoch(0),
        assignment_epoch: Epoch(0),
        metadata_version: MetadataVersion(0),
        assignment: Assignment::default(),
        assignment_lease_ms: 0,
        metadata_token: String::new(),
        max_wait_ms: 0,
        watermark: None,
        key_watermark_hash: None,
        key_watermark: None,
        wait_replicas: 0,
        replicated_masters: Vec::new(),
        deployment: None,
        reason: reason.to_owned(),
    };
    if status == Status::Retry {
        echo(&mut response, request);
    }
    response
}

fn echo(response: &mut HeartbeatResponse, request: &HeartbeatRequest) {
    response.member_epoch = request.member_epoch;
    response.metadata_version = request.metadata_version;
    response.assignment.metadata_version = request.metadata_version;
    response.metadata_token = request.metadata_token.clone().unwrap_or_default();
}

fn base_response(txn: &GroupTxn<'_>, request: &HeartbeatRequest, status: Status) -> HeartbeatResponse {
    let mut response = response_without_group(request, status, "", &txn.context.settings);
    if status != Status::Retry {
        set_versions(txn, &mut response);
    }
    response.group_epoch = txn.group.group_epoch;
    response.assignment_epoch = txn.group.assignment_epoch;
    // Follow the lease that the member has: a long poll can end after the group's lease was raised.
    let member = txn.member(&request.member_id).filter(|member| member.is_live());
    let lease_ms = member.map(|member| member.lease.member_lease_ttl_ms).filter(|ms| *ms > 0);
    let timing = txn.defaults.with_lease(lease_ms.unwrap_or(txn.context.settings.member_lease_ttl_ms));
    response.heartbeat_interval_ms = timing.heartbeat_interval_ms;
    response.max_wait_ms = timing.max_wait_ms();
    response
}

fn shard_refs(shards: &ShardSet) -> Vec<ShardRef> {
    shards.iter().map(|shard_index| ShardRef { shard_index }).collect()
}
