//! The client side of the heartbeat protocol, without I/O (protocol: "Client requirements").

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::{
    CapacityReport, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion, RevokingReport,
    RevokingState, ShardRef, Status,
};

/// Builds a member's first heartbeat, without any optional field.
pub fn join_request(member_id: &str) -> HeartbeatRequest {
    HeartbeatRequest {
        protocol_version: rsc_protocol::PROTOCOL_VERSION,
        request_id: uuid::Uuid::new_v4().to_string(),
        member_id: member_id.to_owned(),
        member_name: None,
        member_epoch: HeartbeatEpoch::JOIN,
        metadata_version: MetadataVersion(0),
        runtime_consumer_capacity: CapacityReport { runtime_max_concurrency: 4, available_concurrency: 4 },
        owned_shards: Vec::new(),
        revoking_shards: Vec::new(),
        shard_progress: Vec::new(),
        instance_id: None,
        metadata_token: None,
        sequence: None,
        wait_ms: None,
        has_will: None,
        process_ended: None,
        key_watermark_hash: None,
        watermark: None,
        rebalance_timeout_ms: None,
    }
}

/// A member's local state. Send [`Self::request`] and pass the response to [`Self::apply`].
#[derive(Clone, Debug, Default)]
pub struct MemberState {
    /// The member id.
    pub id: String,
    /// The incarnation. `None` simulates a client that sends no `instanceId` or `sequence`.
    pub instance_id: Option<String>,
    /// The member epoch to report.
    pub epoch: HeartbeatEpoch,
    /// The last metadata version received.
    pub metadata_version: MetadataVersion,
    /// The last metadata token received.
    pub metadata_token: Option<String>,
    /// The sequence number of the last request.
    pub sequence: u64,
    /// Shards being read.
    pub owned: BTreeSet<u32>,
    /// Revoked shards whose release the coordinator has not confirmed.
    pub draining: BTreeMap<u32, RevokingState>,
    /// Keeps revoked shards `DRAINING` until [`Self::finish_drains`], instead of releasing them.
    pub drains_slowly: bool,
    /// Shards reported as released in the last request.
    released: Vec<u32>,
}

impl MemberState {
    /// Creates a member that has not joined yet.
    pub fn new(id: &str) -> Self {
        MemberState {
            id: id.to_owned(),
            instance_id: Some(uuid::Uuid::new_v4().to_string()),
            ..Self::default()
        }
    }

    /// Builds the next heartbeat, with a new request id and sequence number.
    pub fn request(&mut self) -> HeartbeatRequest {
        self.sequence += 1;
        let report = |(&shard_index, &state): (&u32, &RevokingState)| RevokingReport {
            shard: ShardRef { shard_index },
            state,
            in_flight: u64::from(state != RevokingState::Revoked),
            acked_at: None,
        };
        let released = self.draining.iter().filter(|(_, state)| **state == RevokingState::Revoked);
        self.released = released.map(|(&shard, _)| shard).collect();
        HeartbeatRequest {
            member_epoch: self.epoch,
            metadata_version: self.metadata_version,
            metadata_token: self.metadata_token.clone(),
            owned_shards: self.owned.iter().map(|&shard_index| ShardRef { shard_index }).collect(),
            revoking_shards: self.draining.iter().map(report).collect(),
            sequence: self.instance_id.as_ref().map(|_| self.sequence),
            instance_id: self.instance_id.clone(),
            ..join_request(&self.id)
        }
    }

    /// Applies the response to the last request and returns the newly assigned shards.
    pub fn apply(&mut self, response: &HeartbeatResponse) -> BTreeSet<u32> {
        let assigned: BTreeSet<u32> =
            response.assignment.assigned_shards.iter().map(|shard| shard.shard_index).collect();
        match response.status {
            Status::Ok => {
                self.draining.retain(|shard, _| !self.released.contains(shard) && !assigned.contains(shard));
                self.sync(response, &assigned);
                let added = &assigned - &self.owned;
                self.owned = assigned;
                return added;
            }
            Status::SyncMetadata | Status::RevokePending => self.sync(response, &assigned),
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                self.reset();
                self.metadata_version = response.metadata_version;
                self.metadata_token = Some(response.metadata_token.clone());
            }
            Status::Retry => {}
            Status::UnsupportedProtocol | Status::InvalidRequest => {
                panic!("heartbeat of {} was rejected: {}", self.id, response.reason)
            }
        }
        BTreeSet::new()
    }

    /// Adopts the response's epoch and version, and revokes the shards that are not `assigned`.
    fn sync(&mut self, response: &HeartbeatResponse, assigned: &BTreeSet<u32>) {
        self.epoch = response.member_epoch;
        self.metadata_version = response.metadata_version;
        self.metadata_token = Some(response.metadata_token.clone());
        let state = if self.drains_slowly { RevokingState::Draining } else { RevokingState::Revoked };
        self.draining.extend(self.owned.difference(assigned).map(|&shard| (shard, state)));
        self.owned.retain(|shard| assigned.contains(shard));
    }

    /// Marks every draining shard as `REVOKED`.
    pub fn finish_drains(&mut self) {
        self.draining.values_mut().for_each(|state| *state = RevokingState::Revoked);
    }

    /// Releases the owned shards and makes the next request a leave.
    pub fn start_leaving(&mut self) {
        self.draining.extend(self.owned.iter().map(|&shard| (shard, RevokingState::Revoked)));
        self.owned.clear();
        self.epoch = HeartbeatEpoch::LEAVE;
    }

    /// Drops all shards and makes the next request a join.
    pub fn reset(&mut self) {
        self.owned.clear();
        self.draining.clear();
        self.epoch = HeartbeatEpoch::JOIN;
    }

    /// Returns the shards that are owned or still have work in flight.
    pub(super) fn active_shards(&self) -> BTreeSet<u32> {
        let in_flight = self.draining.iter().filter(|(_, state)| **state != RevokingState::Revoked);
        self.owned.iter().chain(in_flight.map(|(shard, _)| shard)).copied().collect()
    }
}
