//! Waiting heartbeats (protocol 4.5): recorded at once, answered when their member's view changes.
//!
//! What is held back is only the answer. It is computed like every other one, from the state of the turn that lets it go,
//! and recorded with it; to its member it is an answer that was long on its way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rsc_protocol::{HeartbeatRequest, HeartbeatResponse, Status, Timestamp};

use crate::decide::Outcome;
use crate::group::Group;
use crate::handover::{self, MemberView};
use crate::members::MemberIds;
use crate::settings::Settings;
use crate::shards::ShardSet;
use crate::turn::GroupTxn;
use crate::{correction, membership, view};

/// A recorded heartbeat whose answer is held back.
#[derive(Clone, Debug)]
pub struct ParkedHeartbeat {
    /// What was asked, without the progress that is recorded.
    pub request: Arc<HeartbeatRequest>,
    /// Its time is over: the next turn answers it whatever the view is.
    is_due: bool,
    /// The member's last heartbeat was this one as long as it is of this instant.
    recorded_at: Timestamp,
    /// The view that it would have been answered with.
    view: MemberView,
}

impl ParkedHeartbeat {
    /// Takes an answer that may be held back: the request asks for it, and the answer tells its member nothing that it
    /// would have to act upon. `None`: it must leave at once. `group` is the state it was computed from.
    #[must_use]
    pub fn try_park(
        group: &Group,
        request: &HeartbeatRequest,
        response: &HeartbeatResponse,
    ) -> Option<ParkedHeartbeat> {
        if request.wait_ms.is_none_or(|wait| wait == 0)
            || request.member_epoch <= 0
            || response.status != Status::Ok
        {
            return None;
        }
        let owned: ShardSet = request.owned_shards.iter().map(|shard| shard.shard_index).collect();
        let assigned: ShardSet =
            response.assignment.assigned_shards.iter().map(|shard| shard.shard_index).collect();
        if owned != assigned {
            return None;
        }
        let to_set = |shards: &[rsc_protocol::ShardRef]| shards.iter().map(|it| it.shard_index).collect();
        let view = MemberView {
            assigned,
            pending: to_set(&response.assignment.pending_shards),
            revoking: to_set(&response.assignment.revoking_shards),
        };
        let recorded_at = group.members.get(&request.member_id)?.lease.last_heartbeat_at;
        let request = HeartbeatRequest { shard_progress: Vec::new(), ..request.clone() };
        Some(ParkedHeartbeat { request: Arc::new(request), is_due: false, recorded_at, view })
    }
}

/// The heartbeats of one group that wait, one per member.
#[derive(Clone, Debug, Default)]
pub struct LongPolls {
    parked: BTreeMap<String, ParkedHeartbeat>,
    /// Those that are looked at in every turn: whose time is over, and who wait for shards.
    always_checked: BTreeSet<String>,
    /// The store revision that they were last compared with.
    revision: u64,
}

impl LongPolls {
    /// Holds an answer back; the one that was held for the same member comes back.
    pub fn insert(&mut self, parked: ParkedHeartbeat) -> Option<ParkedHeartbeat> {
        let id = &parked.request.member_id;
        match parked.view.pending.is_empty() {
            true => self.always_checked.remove(id),
            false => self.always_checked.insert(id.clone()),
        };
        self.parked.insert(id.clone(), parked)
    }

    /// Lets one go.
    pub fn remove(&mut self, member_id: &str) -> Option<ParkedHeartbeat> {
        self.always_checked.remove(member_id);
        self.parked.remove(member_id)
    }

    /// The one of a member.
    #[must_use]
    pub fn get(&self, member_id: &str) -> Option<&ParkedHeartbeat> {
        self.parked.get(member_id)
    }

    /// The time of a member's one is over: the next turn answers it whatever the view is.
    pub fn mark_due(&mut self, member_id: &str) {
        if let Some(parked) = self.parked.get_mut(member_id) {
            parked.is_due = true;
            self.always_checked.insert(member_id.to_owned());
        }
    }

    /// Whose time is over.
    pub fn due(&self) -> impl Iterator<Item = &str> {
        self.parked.iter().filter(|(_, parked)| parked.is_due).map(|(id, _)| id.as_str())
    }

    /// How many wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.parked.len()
    }

    /// Whether none does.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parked.is_empty()
    }

    /// All have been compared with this state.
    pub fn mark_checked(&mut self, group: &Group) {
        self.revision = group.store_revision;
    }
}

/// The longest `waitMs` that is honoured: a heartbeat interval and a third of the lease at most (protocol 4.5).
#[must_use]
pub fn max_wait_ms(settings: &Settings) -> u64 {
    settings.heartbeat_interval_ms.min(settings.member_lease_ttl_ms / 3)
}

/// Answers those whose time is over or whose view has changed. `renewed` are the members of which this turn has applied a
/// newer heartbeat.
pub(crate) fn complete_ready(
    txn: &mut GroupTxn<'_>,
    long_polls: &LongPolls,
    renewed: &MemberIds<&str>,
) -> Vec<HeartbeatResponse> {
    let may_differ = txn.metadata_changed || txn.group.store_revision != long_polls.revision;
    let candidates: Vec<&ParkedHeartbeat> = if may_differ {
        long_polls.parked.values().collect()
    } else {
        // Without a change of the aggregate only time can change a view: a shard that a member waits for is free. So what a steady
        // heartbeat costs does not grow with the number of those who wait.
        let always_checked = long_polls.always_checked.iter().map(String::as_str);
        let candidates: BTreeSet<&str> = always_checked.chain(renewed.iter().copied()).collect();
        candidates.into_iter().filter_map(|id| long_polls.parked.get(id)).collect()
    };
    let is_renewed = |parked: &ParkedHeartbeat| renewed.contains(&parked.request.member_id.as_str());
    candidates.into_iter().filter_map(|parked| try_complete(txn, parked, is_renewed(parked))).collect()
}

fn try_complete(
    txn: &mut GroupTxn<'_>,
    parked: &ParkedHeartbeat,
    is_renewed: bool,
) -> Option<HeartbeatResponse> {
    let request = parked.request.as_ref();
    let id = request.member_id.as_str();
    let respond =
        |txn: &GroupTxn<'_>, status, reason: &str| Some(view::with_status(txn, request, status, reason));
    let Some(member) = txn.member(id) else {
        return respond(txn, Status::UnknownMemberId, "no such member is on record: join with epoch 0");
    };
    if member.instance_id != request.instance_id {
        let reason = "another incarnation of this member has been accepted: rejoin with epoch 0";
        return respond(txn, Status::FencedMemberEpoch, reason);
    }
    const RENEWED: &str = "a newer heartbeat of this member ended the waiting";
    if is_renewed {
        return respond(txn, Status::Retry, RENEWED);
    }
    if !member.is_live() {
        let Outcome::Status(status, reason) = membership::handle_terminated(txn, request) else {
            return None;
        };
        return respond(txn, status, &reason);
    }
    // Another instance has applied a newer one, or redis has lost this one.
    if member.lease.last_heartbeat_at != parked.recorded_at {
        return respond(txn, Status::Retry, RENEWED);
    }
    // What a round makes of a member it makes of its next report, which must speak from now.
    if correction::is_active(txn) {
        return respond(txn, Status::Retry, "redis lost writes: say again what you own");
    }
    if !parked.is_due && handover::view(txn, id) == parked.view {
        return None;
    }
    Some(view::with_assignment(txn, request))
}
