//! Tracks groups whose last commit reached fewer than `redis.wait-replicas` replicas.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rsc_core::{Command, LongPolls, Reply};
use rsc_protocol::heartbeat::{HeartbeatRequest, HeartbeatResponse, ShardRef};
use rsc_protocol::{GroupKey, Status};
use rsc_store::ReplicaShortfall;

use crate::handle::inbox::{Envelope, Request};
use crate::metrics;

/// The time of each under-replicated group's last commit.
#[derive(Debug, Default)]
pub(crate) struct ReplicationTracker(Mutex<BTreeMap<GroupKey, Instant>>);

impl ReplicationTracker {
    /// Tracks the replication result of a group's latest commit.
    pub(crate) fn track(&self, group: &GroupKey, shortfall: Option<ReplicaShortfall>) {
        let mut groups = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = match shortfall {
            Some(_) => groups.insert(group.clone(), Instant::now()).is_none(),
            None => groups.remove(group).is_some(),
        };
        metrics::unreplicated_groups(groups.len());
        match shortfall {
            Some(ReplicaShortfall { required: wanted, confirmed }) => {
                metrics::replica_shortfall();
                if changed {
                    tracing::warn!(%group, wanted, confirmed, "commit is under-replicated; withholding new grants");
                }
            }
            None if changed => tracing::info!(%group, "replicas caught up"),
            None => {}
        }
    }

    pub(crate) fn remove(&self, group: &GroupKey) {
        let mut groups = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if groups.remove(group).is_some() {
            metrics::unreplicated_groups(groups.len());
        }
    }

    /// Counts under-replicated groups. Entries older than `max_age` are dropped, since this
    /// instance may no longer serve them.
    pub(crate) fn count(&self, max_age: Duration) -> usize {
        let mut groups = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        groups.retain(|_, at| at.elapsed() <= max_age);
        metrics::unreplicated_groups(groups.len());
        groups.len()
    }
}

/// Whether an answer lets its member start a shard that it does not read, or go back to one.
pub(crate) fn some_start(requests: &[Envelope], replies: &[Reply]) -> bool {
    requests.iter().zip(replies).any(|(envelope, reply)| match (heartbeat(envelope), reply) {
        (Some(request), Reply::Heartbeat(response)) => !starts(request, response).is_empty(),
        _ => false,
    })
}

/// Moves what an answer would let its member start to what it waits for. What it reads already it goes on reading: the
/// answer extends its lease as always.
pub(crate) fn withhold(requests: &[Envelope], replies: &mut [Reply]) {
    for (envelope, reply) in requests.iter().zip(replies) {
        let (Some(request), Reply::Heartbeat(response)) = (heartbeat(envelope), reply) else { continue };
        withhold_starts(request, response);
    }
}

/// As [`some_start`], of heartbeats that wait no longer.
pub(crate) fn some_released_start(waiting: &LongPolls, released: &[HeartbeatResponse]) -> bool {
    let starts = |response: &HeartbeatResponse| {
        waiting.get(&response.member_id).is_some_and(|held| !starts(&held.request, response).is_empty())
    };
    released.iter().any(starts)
}

/// As [`withhold`], of heartbeats that wait no longer.
pub(crate) fn withhold_released(waiting: &LongPolls, released: &mut [HeartbeatResponse]) {
    for response in released {
        if let Some(held) = waiting.get(&response.member_id) {
            withhold_starts(&held.request, response);
        }
    }
}

fn withhold_starts(request: &HeartbeatRequest, response: &mut HeartbeatResponse) {
    let withheld = starts(request, response);
    if withheld.is_empty() {
        return;
    }
    let assignment = &mut response.assignment;
    assignment.assigned_shards.retain(|shard| !withheld.contains(&shard.shard_index));
    let pending = withheld.into_iter().map(|shard_index| ShardRef { shard_index });
    assignment.pending_shards.extend(pending);
    assignment.pending_shards.sort_by_key(|shard| shard.shard_index);
}

fn heartbeat(envelope: &Envelope) -> Option<&HeartbeatRequest> {
    match &envelope.request {
        Request::Command(Command::Heartbeat { request, .. }) => Some(request),
        _ => None,
    }
}

fn starts(request: &HeartbeatRequest, response: &HeartbeatResponse) -> Vec<u32> {
    if response.status != Status::Ok {
        return Vec::new();
    }
    // Who joins starts with nothing, whatever it says.
    let reads = |shard: u32| {
        request.member_epoch > 0 && request.owned_shards.iter().any(|owned| owned.shard_index == shard)
    };
    response
        .assignment
        .assigned_shards
        .iter()
        .map(|it| it.shard_index)
        .filter(|shard| !reads(*shard))
        .collect()
}
