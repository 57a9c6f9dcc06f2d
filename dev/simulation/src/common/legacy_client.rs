//! A client without protocol extensions: no `revokingShards`, `instanceId`, `sequence` or
//! `metadataToken`.
//!
//! It replaces its shard set on `OK` and intersects it on `SYNC_METADATA` and `REVOKE_PENDING`. It
//! stops revoked shards immediately.

use std::collections::BTreeSet;

use rsc_protocol::{
    CapacityReport, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion, ShardRef, Status,
};

use super::plan::Timing;

/// Client rules that a mutant disables.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClientMutants {
    pub(crate) lease_from_receipt: bool,
    pub(crate) ignores_lease_end: bool,
}

/// Times are microseconds on the client's own clock.
#[derive(Debug)]
pub(crate) struct LegacyClient {
    member_id: String,
    name: String,
    requests: u64,
    epoch: HeartbeatEpoch,
    version: MetadataVersion,
    reading: BTreeSet<u32>,
    lease_until: Option<i64>,
    in_flight: Option<(String, i64)>,
    due_at: i64,
    leaving: bool,
    ended: bool,
    heartbeat: i64,
    timeout: i64,
    lease: i64,
    mutants: ClientMutants,
}

impl LegacyClient {
    /// `name` must be unique per process; it prefixes the request IDs.
    #[must_use]
    pub(crate) fn new(member_id: &str, name: String, timing: &Timing, mutants: ClientMutants) -> Self {
        LegacyClient {
            member_id: member_id.to_owned(),
            name,
            requests: 0,
            epoch: HeartbeatEpoch::JOIN,
            version: MetadataVersion(0),
            reading: BTreeSet::new(),
            lease_until: None,
            in_flight: None,
            due_at: 0,
            leaving: false,
            ended: false,
            heartbeat: timing.heartbeat * 1_000,
            timeout: timing.request_timeout * 1_000,
            lease: timing.lease * 1_000,
            mutants,
        }
    }

    /// Returns the shards that the client reads at `now`.
    pub(crate) fn reads(&self, now: i64) -> impl Iterator<Item = u32> + '_ {
        let runs = self.lease_until.is_some_and(|until| now < until) || self.mutants.ignores_lease_end;
        self.reading.iter().copied().filter(move |_| runs && !self.ended)
    }

    #[must_use]
    pub(crate) fn has_ended(&self) -> bool {
        self.ended
    }

    #[must_use]
    pub(crate) fn wakes_at(&self) -> Option<i64> {
        if self.ended {
            return None;
        }
        let next = self.in_flight.as_ref().map_or(self.due_at, |(_, sent)| sent + self.timeout);
        let lease_end = self.lease_until.filter(|_| !self.mutants.ignores_lease_end);
        Some(lease_end.map_or(next, |until| next.min(until)))
    }

    fn check_lease(&mut self, now: i64) {
        if self.lease_until.is_some_and(|until| now >= until) && !self.mutants.ignores_lease_end {
            self.reset(now);
        }
    }

    fn reset(&mut self, now: i64) {
        self.reading.clear();
        self.lease_until = None;
        self.in_flight = None;
        self.epoch = HeartbeatEpoch::JOIN;
        self.due_at = now;
        self.ended |= self.leaving;
    }

    /// Returns the next request, if one is due.
    pub(crate) fn on_timer(&mut self, now: i64) -> Option<HeartbeatRequest> {
        if self.ended {
            return None;
        }
        self.check_lease(now);
        if self.in_flight.as_ref().is_some_and(|(_, sent)| now >= sent + self.timeout) {
            self.in_flight = None;
            self.due_at = now;
        }
        if self.ended || self.in_flight.is_some() || now < self.due_at {
            return None;
        }
        self.requests += 1;
        let request_id = format!("{}-{}", self.name, self.requests);
        self.in_flight = Some((request_id.clone(), now));
        Some(HeartbeatRequest {
            protocol_version: 1,
            request_id,
            member_id: self.member_id.clone(),
            member_name: None,
            member_epoch: if self.leaving { HeartbeatEpoch::LEAVE } else { self.epoch },
            metadata_version: self.version,
            runtime_consumer_capacity: CapacityReport {
                runtime_max_concurrency: 1,
                available_concurrency: 1,
            },
            owned_shards: self.reading.iter().map(|shard| ShardRef { shard_index: *shard }).collect(),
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
        })
    }

    /// Stops reading and sends epoch −1 next.
    pub(crate) fn leave(&mut self, now: i64) {
        self.check_lease(now);
        // Without `instanceId`, a leave sent before the join succeeds could remove another process
        // with the same member ID.
        if self.epoch == HeartbeatEpoch::JOIN {
            self.ended = true;
            return;
        }
        self.leaving = true;
        self.reading.clear();
        self.due_at = self.due_at.min(now);
    }

    pub(crate) fn on_failure(&mut self, now: i64, request_id: &str) {
        if self.in_flight.as_ref().is_some_and(|(id, _)| id == request_id) {
            self.in_flight = None;
            self.due_at = now + self.heartbeat / 4;
        }
    }

    pub(crate) fn on_response(&mut self, now: i64, response: &HeartbeatResponse) {
        self.check_lease(now);
        let matches_response = |(id, _): &mut (String, i64)| *id == response.response_to;
        let Some((_, sent_at)) = self.in_flight.take_if(matches_response) else { return };
        let assigned: BTreeSet<u32> =
            response.assignment.assigned_shards.iter().map(|shard| shard.shard_index).collect();
        match response.status {
            Status::Ok if self.leaving => {
                self.reading.clear();
                self.ended = response.member_epoch == HeartbeatEpoch::LEAVE;
                self.due_at = now;
            }
            Status::Ok => {
                self.adopt(now, sent_at, response);
                self.reading = assigned;
            }
            Status::SyncMetadata | Status::RevokePending => {
                self.adopt(now, sent_at, response);
                self.reading.retain(|shard| assigned.contains(shard));
            }
            Status::Retry => self.due_at = now + self.heartbeat / 4,
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                self.version = response.metadata_version;
                let was_a_join = self.epoch == HeartbeatEpoch::JOIN;
                self.reset(now);
                if was_a_join {
                    self.due_at = now + self.heartbeat;
                }
            }
            Status::UnsupportedProtocol | Status::InvalidRequest => {
                self.reset(now);
                self.ended = true;
            }
        }
    }

    fn adopt(&mut self, now: i64, sent_at: i64, response: &HeartbeatResponse) {
        let from = if self.mutants.lease_from_receipt { now } else { sent_at };
        self.lease_until = self.lease_until.max(Some(from + self.lease));
        self.version = response.metadata_version;
        self.epoch = response.member_epoch;
        self.due_at = now.max(sent_at + self.heartbeat);
    }
}
