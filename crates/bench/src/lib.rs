//! Heartbeat responses shared by the baseline servers.

use rsc_protocol::heartbeat::{AssignedShard, Assignment};
use rsc_protocol::{
    Epoch, FencingToken, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion, Status,
};

/// Assigns the shards the member reports owning, or shard 0 if it reports none.
#[must_use]
pub fn echo(request: &HeartbeatRequest) -> HeartbeatResponse {
    let owned = request.owned_shards.iter().map(|shard| shard.shard_index);
    assignment_response(request, owned.chain(request.owned_shards.is_empty().then_some(0)))
}

/// Builds a response of typical size that assigns `owned`.
pub fn assignment_response(
    request: &HeartbeatRequest,
    owned: impl Iterator<Item = u32>,
) -> HeartbeatResponse {
    let assigned =
        owned.map(|shard_index| AssignedShard { shard_index, fencing_token: Some(FencingToken(1_234)) });
    HeartbeatResponse {
        response_to: request.request_id.clone(),
        status: Status::Ok,
        member_id: request.member_id.clone(),
        member_epoch: HeartbeatEpoch(7),
        heartbeat_interval_ms: 3_000,
        rebalance_timeout_ms: 60_000,
        group_epoch: Epoch(7),
        assignment_epoch: Epoch(7),
        metadata_version: MetadataVersion(1_234),
        assignment: Assignment {
            assigned_shards: assigned.collect(),
            pending_shards: Vec::new(),
            revoking_shards: Vec::new(),
            metadata_version: MetadataVersion(1_234),
        },
        assignment_lease_ms: 13_500,
        metadata_token: "0123456789abcdef".to_owned(),
        max_wait_ms: 3_000,
        key_watermark: None,
        watermark: None,
        reason: String::new(),
    }
}
