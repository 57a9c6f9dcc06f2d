//! Waiting heartbeats (protocol 4.5): recorded at once, answered when their member's view changes.
//!
//! What is held back is only the answer. It is computed like every other one, from the state of the turn that lets it go,
//! and recorded with it; to its member it is an answer that was long on its way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rsc_protocol::{HeartbeatRequest, HeartbeatResponse, Status, Timestamp};

use crate::decide::Answer;
use crate::group::Group;
use crate::handover::{self, View};
use crate::members::Ids;
use crate::settings::Settings;
use crate::shards::ShardSet;
use crate::turn::Turn;
use crate::{correction, membership, view};

/// A recorded heartbeat whose answer is held back.
#[derive(Clone, Debug)]
pub struct Held {
    /// What was asked, without the progress that is recorded.
    pub request: Arc<HeartbeatRequest>,
    /// Its time is over: the next turn answers it whatever the view is.
    is_due: bool,
    /// The member's last heartbeat was this one as long as it is of this instant.
    recorded_at: Timestamp,
    /// The view that it would have been answered with.
    shown: View,
}

impl Held {
    /// Takes an answer that may be held back: the request asks for it, and the answer tells its member nothing that it
    /// would have to act upon. `None`: it must leave at once. `group` is the state it was computed from.
    #[must_use]
    pub fn of(group: &Group, request: &HeartbeatRequest, response: &HeartbeatResponse) -> Option<Held> {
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
        let of_refs = |shards: &[rsc_protocol::ShardRef]| shards.iter().map(|it| it.shard_index).collect();
        let shown = View {
            assigned,
            pending: of_refs(&response.assignment.pending_shards),
            revoking: of_refs(&response.assignment.revoking_shards),
        };
        let recorded_at = group.members.get(&request.member_id)?.live.last_heartbeat_at;
        let request = HeartbeatRequest { shard_progress: Vec::new(), ..request.clone() };
        Some(Held { request: Arc::new(request), is_due: false, recorded_at, shown })
    }
}

/// The heartbeats of one group that wait, one per member.
#[derive(Clone, Debug, Default)]
pub struct Waiting {
    held: BTreeMap<String, Held>,
    /// Those that are looked at in every turn: whose time is over, and who wait for shards.
    restless: BTreeSet<String>,
    /// The store revision that they were last compared with.
    revision: u64,
}

impl Waiting {
    /// Holds an answer back; the one that was held for the same member comes back.
    pub fn insert(&mut self, held: Held) -> Option<Held> {
        let id = &held.request.member_id;
        match held.shown.pending.is_empty() {
            true => self.restless.remove(id),
            false => self.restless.insert(id.clone()),
        };
        self.held.insert(id.clone(), held)
    }

    /// Lets one go.
    pub fn remove(&mut self, member_id: &str) -> Option<Held> {
        self.restless.remove(member_id);
        self.held.remove(member_id)
    }

    /// The one of a member.
    #[must_use]
    pub fn get(&self, member_id: &str) -> Option<&Held> {
        self.held.get(member_id)
    }

    /// The time of a member's one is over: the next turn answers it whatever the view is.
    pub fn mark_due(&mut self, member_id: &str) {
        if let Some(held) = self.held.get_mut(member_id) {
            held.is_due = true;
            self.restless.insert(member_id.to_owned());
        }
    }

    /// Whose time is over.
    pub fn due(&self) -> impl Iterator<Item = &str> {
        self.held.iter().filter(|(_, held)| held.is_due).map(|(id, _)| id.as_str())
    }

    /// How many wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.held.len()
    }

    /// Whether none does.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// All have been compared with this state.
    pub fn compared_with(&mut self, group: &Group) {
        self.revision = group.store_revision;
    }
}

/// The longest `waitMs` that is honoured: a heartbeat interval and a third of the lease at most (protocol 4.5).
#[must_use]
pub fn longest_wait_ms(settings: &Settings) -> u64 {
    settings.heartbeat_interval_ms.min(settings.member_lease_ttl_ms / 3)
}

/// Answers those whose time is over or whose view has changed. `renewed` are the members of which this turn has applied a
/// newer heartbeat.
pub(crate) fn answer(turn: &mut Turn<'_>, waiting: &Waiting, renewed: &Ids<&str>) -> Vec<HeartbeatResponse> {
    let may_differ = turn.structural || turn.group.store_revision != waiting.revision;
    let concerned: Vec<&Held> = if may_differ {
        waiting.held.values().collect()
    } else {
        // Without a change of the aggregate only time can change a view: a shard that a member waits for is free. So what a steady
        // heartbeat costs does not grow with the number of those who wait.
        let restless = waiting.restless.iter().map(String::as_str);
        let concerned: BTreeSet<&str> = restless.chain(renewed.iter().copied()).collect();
        concerned.into_iter().filter_map(|id| waiting.held.get(id)).collect()
    };
    let is_renewed = |held: &Held| renewed.contains(&held.request.member_id.as_str());
    concerned.into_iter().filter_map(|held| look(turn, held, is_renewed(held))).collect()
}

fn look(turn: &mut Turn<'_>, held: &Held, is_renewed: bool) -> Option<HeartbeatResponse> {
    let request = held.request.as_ref();
    let id = request.member_id.as_str();
    let say = |turn: &Turn<'_>, status, reason: &str| Some(view::status(turn, request, status, reason));
    let Some(member) = turn.member(id) else {
        return say(turn, Status::UnknownMemberId, "no such member is on record: join with epoch 0");
    };
    if member.instance_id != request.instance_id {
        let reason = "another incarnation of this member has been accepted: rejoin with epoch 0";
        return say(turn, Status::FencedMemberEpoch, reason);
    }
    const RENEWED: &str = "a newer heartbeat of this member ended the waiting";
    if is_renewed {
        return say(turn, Status::Retry, RENEWED);
    }
    if !member.is_live() {
        let Answer::Status(status, reason) = membership::terminal(turn, request) else { return None };
        return say(turn, status, &reason);
    }
    // Another instance has applied a newer one, or redis has lost this one.
    if member.live.last_heartbeat_at != held.recorded_at {
        return say(turn, Status::Retry, RENEWED);
    }
    // What a round makes of a member it makes of its next report, which must speak from now.
    if correction::is_on(turn) {
        return say(turn, Status::Retry, "redis lost writes: say again what you own");
    }
    if !held.is_due && handover::view(turn, id) == held.shown {
        return None;
    }
    Some(view::of_member(turn, request))
}
