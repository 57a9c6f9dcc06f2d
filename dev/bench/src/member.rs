//! A minimal group member that builds heartbeats and applies responses.

use anyhow::{Result, bail};
use rsc_protocol::heartbeat::{CapacityReport, RevokingReport, RevokingState, ShardRef};
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion, Status};

#[derive(Debug)]
pub(crate) struct Member {
    /// The URL path for heartbeats.
    pub(crate) path: String,
    state: HeartbeatRequest,
    sequence: u64,
}

impl Member {
    pub(crate) fn new(stream: &str, name: &str) -> Self {
        let state = HeartbeatRequest {
            protocol_version: 1,
            request_id: String::new(),
            member_id: name.to_owned(),
            member_name: None,
            member_epoch: HeartbeatEpoch::JOIN,
            metadata_version: MetadataVersion(0),
            runtime_consumer_capacity: CapacityReport {
                runtime_max_concurrency: 4,
                available_concurrency: 4,
            },
            owned_shards: Vec::new(),
            revoking_shards: Vec::new(),
            shard_progress: Vec::new(),
            instance_id: Some(format!("8f14e45f-{name}")),
            metadata_token: None,
            sequence: None,
            wait_ms: None,
            has_will: None,
            process_ended: None,
            key_watermark_hash: None,
            watermark: None,
            rebalance_timeout_ms: None,
        };
        let path = format!("/coord/v1/streams/{stream}/groups/{stream}/members/{name}/heartbeat");
        Member { path, state, sequence: 0 }
    }

    /// Makes the next heartbeat a leave request.
    pub(crate) fn leave(&mut self) {
        self.state.member_epoch = HeartbeatEpoch::LEAVE;
        self.state.owned_shards.clear();
    }

    /// The next heartbeat as JSON.
    pub(crate) fn next(&mut self, changes: bool) -> Result<Vec<u8>> {
        Ok(serde_json::to_vec(self.request(changes))?)
    }

    /// Builds the next heartbeat.
    ///
    /// With `changes`, toggles one shard between owned and draining. This forces a metadata write
    /// without moving a shard.
    pub(crate) fn request(&mut self, changes: bool) -> &HeartbeatRequest {
        self.sequence += 1;
        self.state.sequence = Some(self.sequence);
        self.state.request_id = format!("{}-{}", self.state.member_id, self.sequence);
        if changes {
            match self.state.revoking_shards.pop() {
                Some(drained) => self.state.owned_shards.push(drained.shard),
                None => {
                    let draining = |shard| RevokingReport {
                        shard,
                        state: RevokingState::Draining,
                        in_flight: 1,
                        acked_at: None,
                    };
                    self.state.revoking_shards.extend(self.state.owned_shards.pop().map(draining));
                }
            }
        }
        &self.state
    }

    pub(crate) fn handle_response(&mut self, response: &HeartbeatResponse) -> Result<ResponseKind> {
        match response.status {
            Status::Ok => {}
            Status::Retry => return Ok(ResponseKind::Retry),
            // The lease expired under load, so rejoin like a real client.
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                self.state.member_epoch = HeartbeatEpoch::JOIN;
                self.state.owned_shards.clear();
                self.state.revoking_shards.clear();
                return Ok(ResponseKind::Changed);
            }
            other => bail!("{}: {} {}", self.path, other.as_str(), response.reason),
        }
        let draining = &self.state.revoking_shards;
        let assigned = response
            .assignment
            .assigned_shards
            .iter()
            .map(|shard| ShardRef { shard_index: shard.shard_index });
        let mut owned: Vec<ShardRef> =
            assigned.filter(|it| !draining.iter().any(|row| row.shard == *it)).collect();
        owned.sort_unstable();
        self.state.owned_shards.sort_unstable();
        let is_stable = owned == self.state.owned_shards
            && response.assignment.pending_shards.is_empty()
            && response.member_epoch == self.state.member_epoch;
        self.state.owned_shards = owned;
        self.state.member_epoch = response.member_epoch;
        self.state.metadata_version = response.metadata_version;
        self.state.metadata_token = Some(response.metadata_token.clone());
        Ok(if is_stable { ResponseKind::Unchanged } else { ResponseKind::Changed })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    Unchanged,
    /// The assignment changed or has pending shards.
    Changed,
    Retry,
}
