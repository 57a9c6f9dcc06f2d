//! Delays heartbeat responses until the assignment changes (protocol: "Long polling").
//!
//! The heartbeat itself is applied immediately. Its response is built and persisted by the
//! transaction that completes the poll, so to the member it is just a slow response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rsc_protocol::ordering::KeyWatermark;
use rsc_protocol::{
    HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, ShardRef, ShardSet, Status, StoreRevision, Timestamp,
};

use super::command::Outcome;
use super::reconcile::MemberView;
use super::txn::GroupTxn;
use super::{membership, reconcile, response};
use crate::model::group::Group;
use crate::model::member_map::MemberIds;

/// An applied heartbeat whose response is delayed.
#[derive(Clone, Debug)]
pub struct ParkedHeartbeat {
    /// The request, without its progress rows and released shards, of which it can have any number.
    pub request: Arc<HeartbeatRequest>,
    /// Whether the wait has timed out.
    is_due: bool,
    /// The member's `last_heartbeat_at` when parked. Detects newer heartbeats.
    heartbeat_at: Timestamp,
    /// The member's view when parked.
    view: MemberView,
}

impl ParkedHeartbeat {
    /// Parks a heartbeat if it asks to wait and `response` requires no action from the member.
    ///
    /// `group` is the state that produced `response`. On `None`, send the response immediately.
    #[must_use]
    pub fn try_park(
        group: &Group,
        request: &HeartbeatRequest,
        response: &HeartbeatResponse,
    ) -> Option<ParkedHeartbeat> {
        if request.wait_ms.is_none_or(|wait| wait == 0)
            || request.member_epoch <= HeartbeatEpoch::JOIN
            || response.status != Status::Ok
        {
            return None;
        }
        let owned: ShardSet = request.owned_shards.iter().map(|shard| shard.shard_index).collect();
        let assigned: ShardSet =
            response.assignment.assigned_shards.iter().map(|shard| shard.shard_index).collect();
        if owned != assigned || has_outdated_watermark(request, group, &assigned) {
            return None;
        }
        let to_set = |shards: &[ShardRef]| shards.iter().map(|shard| shard.shard_index).collect();
        let view = MemberView {
            assigned,
            pending: to_set(&response.assignment.pending_shards),
            revoking: to_set(&response.assignment.revoking_shards),
        };
        let heartbeat_at = group.members.get(&request.member_id)?.lease.last_heartbeat_at;
        let draining = request.revoking_shards.iter().filter(|report| !report.is_finished());
        let request = HeartbeatRequest {
            shard_progress: Vec::new(),
            revoking_shards: draining.cloned().collect(),
            ..request.clone()
        };
        Some(ParkedHeartbeat { request: Arc::new(request), is_due: false, heartbeat_at, view })
    }
}

/// Returns whether the member waits for the watermark and has not received the current one, or the
/// current held keys.
fn has_outdated_watermark(request: &HeartbeatRequest, group: &Group, assigned: &ShardSet) -> bool {
    let by_key = response::key_watermark_for(group, request, !assigned.is_empty());
    let current_hash = by_key.map_or("", KeyWatermark::hash);
    request.watermark.is_some_and(|known| known != group.ordering.watermark)
        || request.key_watermark_hash.as_ref().is_some_and(|known| known != current_hash)
}

/// The parked heartbeats of one group, at most one per member.
#[derive(Clone, Debug, Default)]
pub struct LongPolls {
    parked: BTreeMap<String, ParkedHeartbeat>,
    /// Polls that are due or have pending shards, and so can complete without a metadata change.
    always_checked: BTreeSet<String>,
    /// The store revision at which all polls were last checked.
    revision: StoreRevision,
}

impl LongPolls {
    /// Parks a heartbeat and returns the member's previous one.
    pub fn insert(&mut self, parked: ParkedHeartbeat) -> Option<ParkedHeartbeat> {
        let id = &parked.request.member_id;
        if parked.view.pending.is_empty() {
            self.always_checked.remove(id);
        } else {
            self.always_checked.insert(id.clone());
        }
        self.parked.insert(id.clone(), parked)
    }

    /// Removes a member's parked heartbeat.
    pub fn remove(&mut self, member_id: &str) -> Option<ParkedHeartbeat> {
        self.always_checked.remove(member_id);
        self.parked.remove(member_id)
    }

    /// Returns a member's parked heartbeat.
    #[must_use]
    pub fn get(&self, member_id: &str) -> Option<&ParkedHeartbeat> {
        self.parked.get(member_id)
    }

    /// Marks a poll as timed out, so that the next decision completes it.
    pub fn mark_due(&mut self, member_id: &str) {
        if let Some(parked) = self.parked.get_mut(member_id) {
            parked.is_due = true;
            self.always_checked.insert(member_id.to_owned());
        }
    }

    /// Returns the members whose polls have timed out.
    pub fn due(&self) -> impl Iterator<Item = &str> {
        self.parked.iter().filter(|(_, parked)| parked.is_due).map(|(id, _)| id.as_str())
    }

    /// Returns whether no heartbeat is parked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parked.is_empty()
    }

    /// Notes that all polls have been checked against `group`.
    pub fn mark_checked(&mut self, group: &Group) {
        self.revision = group.store_revision;
    }
}

/// Completes polls that are due or whose view changed. `renewed` members sent a newer heartbeat.
pub(crate) fn complete_ready(
    txn: &mut GroupTxn<'_>,
    before: &Group,
    long_polls: &LongPolls,
    renewed: &MemberIds<&str>,
) -> Vec<HeartbeatResponse> {
    let has_unchecked_writes = before.store_revision != long_polls.revision;
    let candidates: Vec<&ParkedHeartbeat> = if has_unchecked_writes || may_affect_all(txn, before) {
        long_polls.parked.values().collect()
    } else {
        // For a member that has not changed, only a pending shard can become free. Skipping the other
        // polls keeps the cost of a heartbeat or a handoff independent of their number.
        let always_checked = long_polls.always_checked.iter().map(String::as_str);
        let changed = txn.touched.iter().map(String::as_str).chain(renewed.iter().copied());
        let candidates: BTreeSet<&str> = always_checked.chain(changed).collect();
        candidates.into_iter().filter_map(|id| long_polls.parked.get(id)).collect()
    };
    txn.stats.long_polls_checked = candidates.len();
    let is_renewed = |parked: &ParkedHeartbeat| renewed.contains(&parked.request.member_id.as_str());
    candidates.into_iter().filter_map(|parked| try_complete(txn, parked, is_renewed(parked))).collect()
}

/// Returns whether the transaction may end the polls of members that it has not touched.
fn may_affect_all(txn: &GroupTxn<'_>, before: &Group) -> bool {
    let is_limited_to_touched = || {
        txn.only_touched_members_changed()
            && !before.is_correcting()
            && !txn.group.is_correcting()
            && txn.group.ordering == before.ordering
    };
    txn.metadata_changed && !is_limited_to_touched()
}

/// Returns the response to a parked heartbeat, or `None` if it keeps waiting.
fn try_complete(
    txn: &mut GroupTxn<'_>,
    parked: &ParkedHeartbeat,
    is_renewed: bool,
) -> Option<HeartbeatResponse> {
    let request = parked.request.as_ref();
    let id = request.member_id.as_str();
    let respond =
        |txn: &GroupTxn<'_>, status, reason: &str| Some(response::with_status(txn, request, status, reason));
    let Some(member) = txn.member(id) else {
        return respond(txn, Status::UnknownMemberId, "unknown member: join with epoch 0");
    };
    if member.instance_id != request.instance_id {
        let reason = "another incarnation of this member has been accepted: rejoin with epoch 0";
        return respond(txn, Status::FencedMemberEpoch, reason);
    }
    const RENEWED: &str = "superseded by a newer heartbeat from this member";
    if is_renewed {
        return respond(txn, Status::Retry, RENEWED);
    }
    if !member.is_live() {
        let Outcome::Status(status, reason) = membership::handle_terminated(txn, request) else {
            return None;
        };
        return respond(txn, status, &reason);
    }
    // Another instance applied a newer heartbeat, or Redis lost this one.
    if member.lease.last_heartbeat_at != parked.heartbeat_at {
        return respond(txn, Status::Retry, RENEWED);
    }
    // A correction needs a fresh report.
    if txn.group.is_correcting() {
        return respond(txn, Status::Retry, "metadata correction: send a new heartbeat");
    }
    if !parked.is_due
        && reconcile::view(txn, id) == parked.view
        && !has_outdated_watermark(request, &txn.group, &parked.view.assigned)
    {
        return None;
    }
    Some(response::with_assignment(txn, request))
}
