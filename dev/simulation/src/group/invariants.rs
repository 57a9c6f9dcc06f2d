//! Invariants checked on heartbeat responses and at the end of a run.
//!
//! Each violation message starts with the name of the invariant.

use rsc_group_core::{Decision, Group, Member, Reply, Termination, Transition};
use rsc_protocol::admin::GroupState;
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, Status, Timestamp};

use crate::common::consumer::Process;
use crate::common::invariants::engine_time;

/// Checks the response to a single heartbeat against the states before and after it.
#[must_use]
pub(crate) fn heartbeat(
    before: &Group,
    after: &Group,
    request: &HeartbeatRequest,
    reply: &Reply,
    now: Timestamp,
    has_lost: bool,
) -> Vec<String> {
    let Reply::Heartbeat(response) = reply else { return Vec::new() };
    let now = engine_time(before, after, now);
    let no_spurious_rejection =
        if has_lost { None } else { no_spurious_rejection(before, after, request, response) };
    no_spurious_rejection
        .into_iter()
        .chain(evidence_starts_correction(before, after, request, response, now))
        .chain(sync_is_not_repeated(before, after, request, response))
        .chain(omitted_shard_is_released(before, after, request, response))
        .chain(other_incarnation_is_fenced(before, request, response))
        .chain(stale_heartbeat_is_ignored(before, after, request, response, now))
        .chain(correction_keeps_owned_shard(before, after, request, response, now))
        .collect()
}

/// The newest heartbeat of the current incarnation is never fenced. A join is permanently rejected
/// only if the current incarnation has confirmed its own join (protocol: "Heartbeat processing").
fn no_spurious_rejection(
    before: &Group,
    after: &Group,
    request: &HeartbeatRequest,
    response: &HeartbeatResponse,
) -> Option<String> {
    let member = before.members.get(&request.member_id)?;
    let later = after.members.get(&request.member_id)?;
    match response.status {
        Status::FencedMemberEpoch | Status::UnknownMemberId => {
            let is_accepted = request.instance_id.is_some() && member.instance_id == request.instance_id;
            let is_newest = request.sequence > member.lease.sequence && request.sequence.is_some();
            // The sender has seen the stored join, so that join was not a delayed duplicate. The
            // upper bound excludes broken clients.
            let is_its_own = request.metadata_version >= member.join_metadata_version
                && request.metadata_version <= before.metadata_version;
            let untouched = later.is_live() && later.join_metadata_version == member.join_metadata_version;
            (member.is_live() && is_accepted && is_newest && is_its_own && untouched)
                .then(|| format!("no-spurious-fencing: {} {:?}", request.request_id, response.status))
        }
        Status::InvalidRequest
            if request.member_epoch == HeartbeatEpoch::JOIN && member.is_live() && !member.has_heartbeat =>
        {
            Some(format!(
                "no-spurious-rejection: {} was rejected although its successor is unconfirmed",
                request.request_id
            ))
        }
        _ => None,
    }
}

/// Returns the sender if the request is the newest one from an active member's current incarnation.
fn sender_if_newest<'g>(before: &'g Group, request: &HeartbeatRequest) -> Option<&'g Member> {
    before.members.get(&request.member_id).filter(|member| {
        member.is_live()
            && member.instance_id == request.instance_id
            && request.instance_id.is_some()
            && request.sequence > member.lease.sequence
    })
}

/// Whether the request shows that Redis lost writes (protocol: "Metadata correction").
fn is_evidence(before: &Group, request: &HeartbeatRequest, member: &Member) -> bool {
    let token = request.metadata_token.as_deref().filter(|token| !token.is_empty());
    let is_fork = request.metadata_version == before.metadata_version
        && token.is_some_and(|token| token != before.metadata_token);
    let epoch = request.member_epoch.to_epoch();
    request.metadata_version > before.metadata_version || is_fork || epoch > member.lease.member_epoch
}

/// Evidence of lost writes starts or restarts a correction, unless this incarnation has already
/// started one or the group's penalty is seven leases (protocol: "Metadata correction", "Progress").
fn evidence_starts_correction(
    before: &Group,
    after: &Group,
    request: &HeartbeatRequest,
    response: &HeartbeatResponse,
    now: Timestamp,
) -> Option<String> {
    let member = sender_if_newest(before, request)?;
    let is_initiator = before.correction_initiators.iter().any(|initiator| {
        initiator.member_id == request.member_id && initiator.instance_id == request.instance_id
    });
    let decayed_until = before.metadata_correction.as_ref().map_or(now, |correction| correction.requested_at);
    let is_penalised =
        before.correction_penalty_until.zip(before.longest_lease).is_some_and(|(until, lease)| {
            until >= decayed_until.plus(i64::try_from(7 * lease.ttl_ms).unwrap_or(i64::MAX))
        });
    let counts = !is_initiator
        && !is_penalised
        && response.status != Status::Retry
        && is_evidence(before, request, member);
    let name = |group: &Group| group.metadata_correction.as_ref().map(|correction| correction.requested_at);
    let starts = name(after).is_some() && name(after) != name(before);
    (counts && !starts)
        .then(|| format!("evidence-starts-correction: {} shows lost writes", request.request_id))
}

/// A member synchronises once per correction, unless it shows another loss (protocol: "Metadata
/// correction").
fn sync_is_not_repeated(
    before: &Group,
    after: &Group,
    request: &HeartbeatRequest,
    response: &HeartbeatResponse,
) -> Option<String> {
    let member = sender_if_newest(before, request)?;
    let correction = before.metadata_correction.as_ref()?.requested_at;
    let same_correction =
        after.metadata_correction.as_ref().is_some_and(|later| later.requested_at == correction);
    let undone = same_correction
        && member.lease.synchronised_in_correction == Some(correction)
        && !is_evidence(before, request, member)
        && response.status == Status::SyncMetadata;
    undone.then(|| format!("sync-once: {} must synchronise again", request.request_id))
}

/// A synchronised member releases the shards that it no longer reports (protocol: "Metadata
/// correction").
fn omitted_shard_is_released(
    before: &Group,
    after: &Group,
    request: &HeartbeatRequest,
    response: &HeartbeatResponse,
) -> Option<String> {
    let member = sender_if_newest(before, request)?;
    let correction = before.metadata_correction.as_ref()?.requested_at;
    let later = after.members.get(&request.member_id)?;
    let counts = member.lease.synchronised_in_correction == Some(correction)
        && after.metadata_correction.as_ref().is_some_and(|later| later.requested_at == correction)
        && response.status == Status::RevokePending
        && !is_evidence(before, request, member);
    let named = |shard: u32| {
        request.owned_shards.iter().any(|one| one.shard_index == shard)
            || request.revoking_shards.iter().any(|one| one.shard.shard_index == shard && !one.is_finished())
    };
    let is_older = |shard: u32| {
        member.granted.get(&shard).is_none_or(|grant| grant.metadata_version <= request.metadata_version)
    };
    let kept =
        member.ownership().iter().find(|shard| !named(*shard) && is_older(*shard) && later.owns(*shard))?;
    counts.then(|| format!("omitted-shard-is-released: {} still owns shard {kept}", request.request_id))
}

/// A non-join heartbeat from any incarnation but the current one is rejected.
fn other_incarnation_is_fenced(
    before: &Group,
    request: &HeartbeatRequest,
    response: &HeartbeatResponse,
) -> Option<String> {
    let member = before.members.get(&request.member_id).filter(|member| member.is_live())?;
    let is_other_incarnation = member.instance_id.is_some()
        && member.instance_id != request.instance_id
        && request.member_epoch != HeartbeatEpoch::JOIN;
    let is_accepted = matches!(response.status, Status::Ok | Status::SyncMetadata | Status::RevokePending);
    (is_other_incarnation && is_accepted)
        .then(|| format!("other-incarnation-is-fenced: {} {:?}", request.request_id, response.status))
}

/// An out-of-order heartbeat gets `RETRY` and lifts no hold (protocol: "Heartbeat processing").
fn stale_heartbeat_is_ignored(
    before: &Group,
    after: &Group,
    request: &HeartbeatRequest,
    response: &HeartbeatResponse,
    now: Timestamp,
) -> Option<String> {
    let instance = request.instance_id.as_ref()?;
    let sequence = request.sequence?;
    let member = before.members.get(&request.member_id);
    let is_late = member.is_some_and(|member| {
        member.is_live()
            && member.instance_id.as_ref() == Some(instance)
            && member.lease.sequence.is_some_and(|applied| sequence < applied)
    });
    if is_late && response.status != Status::Retry {
        return Some(format!("stale-heartbeat-is-ignored: {} {:?}", request.request_id, response.status));
    }
    let lifted = before.holds.iter().find(|hold| {
        hold.member_id == request.member_id
            && hold.instance_id.as_ref() == Some(instance)
            && hold.sequence.is_none_or(|applied| sequence <= applied)
            && before.hold_end(hold) > now
            && !after
                .holds
                .iter()
                .any(|later| later.shard_index == hold.shard_index && later.cause == hold.cause)
    })?;
    Some(format!("stale-heartbeat-is-ignored: {} lifts {lifted:?}", request.request_id))
}

/// A correction lets a member keep a reported shard that is in its target and has no other owner or
/// hold (protocol: "Metadata correction").
fn correction_keeps_owned_shard(
    before: &Group,
    after: &Group,
    request: &HeartbeatRequest,
    response: &HeartbeatResponse,
    now: Timestamp,
) -> Option<String> {
    if response.status != Status::SyncMetadata {
        return None;
    }
    let id = &request.member_id;
    let target = after.target(id);
    let former = before.target(id);
    let taken = request.owned_shards.iter().map(|shard| shard.shard_index).find(|shard| {
        let owned = before.live_members().any(|(other, member)| other != id && member.owns(*shard));
        let named = response.assignment.assigned_shards.iter().any(|one| one.shard_index == *shard);
        target.contains(*shard)
            && former.contains(*shard)
            && !owned
            && !before.is_on_hold(*shard, now)
            && !named
    })?;
    Some(format!("correction-keeps-owned-shard: {} loses shard {taken}", request.request_id))
}

/// An actor that detected lost writes expires no member for one lease (protocol: "Heartbeat
/// processing").
#[must_use]
pub(crate) fn no_expiry(decision: &Decision) -> Option<String> {
    decision.transitions.iter().find_map(|transition| match transition {
        Transition::MemberGone { member_id, cause: Termination::LeaseExpired, .. } => {
            Some(format!("no-expiry-after-loss: {member_id} expired"))
        }
        _ => None,
    })
}

/// A write's timestamps precede Redis time at the start of its transaction by at most a hundredth
/// of a lease. Otherwise a stored lease could end before the member stops reading (ADR 0003).
#[must_use]
pub(crate) fn uses_redis_time(used: Timestamp, txn_started: Timestamp, lease: i64) -> Option<String> {
    let behind = txn_started.since(used);
    (behind > lease / 100).then(|| format!("uses-redis-time: a write is {behind} ms behind Redis time"))
}

/// Whether the group is stable, has no correction, no process is about to join or leave, and each
/// shard is read only by its target member.
#[must_use]
pub(crate) fn has_converged(group: &Group, processes: &[Process], at: i64) -> bool {
    if group.state != GroupState::Stable || group.metadata_correction.is_some() {
        return false;
    }
    // The group can be stable without a fenced process, which rejoins at its next heartbeat.
    let is_settled = |process: &Process| {
        !process.is_leaving && group.members.get(process.member).is_some_and(Member::is_live)
    };
    if !processes.iter().filter(|process| !process.is_stopped()).all(is_settled) {
        return false;
    }
    let mut readers: Vec<(u32, &str)> = Vec::new();
    for process in processes {
        readers.extend(process.active_shards(at).into_iter().map(|(shard, _)| (shard, process.member)));
    }
    readers.sort_unstable();
    let wanted: Vec<(u32, &str)> = group
        .read_set()
        .iter()
        .filter_map(|shard| {
            let (id, _) = group.targets.iter().find(|(_, target)| target.contains(shard))?;
            Some((shard, id.as_str()))
        })
        .collect();
    readers == wanted && wanted.len() == group.read_set().len()
}

#[cfg(test)]
mod tests {
    use rsc_group_core::{Command, Context, Loaded, StoreVersion, decide, lifecycle};
    use rsc_protocol::GroupKey;

    use super::*;
    use crate::common::consumer::{ClientKind, Effect};
    use crate::common::legacy_client::ClientMutants;
    use crate::common::plan::Timing;
    use crate::common::rng::Rng;

    #[test]
    fn has_not_converged_while_a_fenced_process_runs() {
        let timing = Timing::random(&mut Rng::new(0));
        let key = GroupKey::new("orders", "billing").unwrap();
        let now = Timestamp::default();
        let mut group = lifecycle::create(&key, 2, now, "token", None, &timing.core).group;
        let context = Context {
            now,
            settings: timing.core.clone(),
            may_expire: true,
            may_grant: true,
            replicas_in_sync: true,
            metadata_token: "token".to_owned(),
            routing_ttl_age_ms: 0,
            idle_until: None,
        };
        let mut apply = |command| {
            let loaded = Loaded::from_snapshot(group.clone(), StoreVersion::default());
            let decision = decide(&loaded, &[command], &context);
            group = decision.group;
            decision.replies
        };
        apply(Command::Provisioned);

        // `b` joins and is evicted before it is granted anything, and before it hears of either.
        let start = |id| Process::new(id, ClientKind::Full, 0, 0, 0, 0, &timing, ClientMutants::default());
        let mut processes = [start("a"), start("b")];
        for process in &mut processes {
            let mut effects = process.on_timer(0);
            while let Some(effect) = effects.pop() {
                let Effect::Send(mut request) = effect else { continue };
                request.wait_ms = None;
                let path_member_id = process.member.to_owned();
                let replies = apply(Command::Heartbeat { path_member_id, request: request.into() });
                if let ("a", [Reply::Heartbeat(response)]) = (process.member, &replies[..]) {
                    effects.extend(process.on_response(0, &response.response_to, Some(response)));
                }
            }
        }
        apply(Command::Evict { member_id: "b".to_owned() });

        assert!(!has_converged(&group, &processes, 0));
        processes[1].alive = false;
        assert!(has_converged(&group, &processes, 0), "{group:#?}");
    }
}
