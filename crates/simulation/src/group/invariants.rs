//! Invariants checked on every commit and heartbeat response.
//!
//! Each violation message starts with the name of the invariant.

use rsc_core::group::Correction;
use rsc_core::member::Termination;
use rsc_core::validate::validate_transition;
use rsc_core::{Decision, DecisionStats, Group, RawFields, Reply, Transition};
use rsc_core::{Hold, Member};
use rsc_protocol::admin::GroupState;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse, Status, Timestamp};

use crate::common::consumer::Process;

/// A rollback or key loss in Redis.
#[derive(Clone, Debug)]
pub(crate) struct WriteLoss {
    pub(crate) at: i64,
    /// When a metadata correction next started or restarted.
    pub(crate) detected_at: Option<i64>,
}

/// A forward jump of Redis time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockJump {
    pub(crate) at: i64,
    /// Size of the jump in milliseconds.
    pub(crate) by: i64,
}

/// A committed grant.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    pub(crate) shard: u32,
    pub(crate) member: String,
    pub(crate) at: i64,
    /// The granting instance could not have detected a recent clock jump.
    pub(crate) missed_clock_jump: bool,
}

/// Two processes reading one shard in a case that the specification allows.
#[derive(Clone, Debug)]
pub(crate) struct AllowedOverlap {
    pub(crate) shard: u32,
    /// The process indexes.
    pub(crate) pair: (usize, usize),
    pub(crate) since: i64,
    /// The time by which the overlap must end.
    pub(crate) until: i64,
}

/// Checks the committed state and the transition from `before`.
#[must_use]
pub(crate) fn commit(before: &Group, decision: &Decision, now: Timestamp, lease: i64) -> Vec<String> {
    let after = &decision.group;
    let mut violations: Vec<String> = after.validate().iter().map(ToString::to_string).collect();
    violations.extend(validate_transition(before, after, now).iter().map(ToString::to_string));
    drain_deadline_is_fixed(before, after, &mut violations);
    grace_period_suspends_expiry(before, after, now, lease, &mut violations);
    superseded_stays_fenced(before, decision, &mut violations);
    correction_ends_synchronised(before, decision, &mut violations);
    claims_stay_on_hold(before, after, now.max(before.updated_at), &mut violations);
    let now = now.max(before.updated_at);
    // Adopting a shard that the member already owns or reports does not count as a new grant.
    let is_new = |(shard, id): &(u32, String)| {
        let owned = before.members.get(id).is_some_and(|former| former.is_live() && former.owns(*shard));
        let claims = |member: &rsc_core::Member| {
            member.current.contains(*shard) || member.revoking.contains_key(shard)
        };
        !owned && !after.members.get(id).is_some_and(claims)
    };
    if in_grace_period(before.metadata_correction.as_ref(), now, lease)
        && new_grants(before, after).iter().any(is_new)
    {
        violations
            .push("no-grant-in-grace-period: shard granted in the first lease of a correction".to_owned());
    }
    violations
}

/// Returns the (shard, member) grants that are in `after` but not in `before`.
#[must_use]
pub(crate) fn new_grants(before: &Group, after: &Group) -> Vec<(u32, String)> {
    let mut grants = Vec::new();
    for (id, member) in after.live_members() {
        for (shard, grant) in &member.granted {
            let former = before.members.get(id).and_then(|former| former.granted.get(shard));
            if former.is_none_or(|former| former.metadata_version != grant.metadata_version) {
                grants.push((*shard, id.clone()));
            }
        }
    }
    grants
}

/// A new target assignment does not restart the rebalance timeout (protocol: "Shard handoff").
fn drain_deadline_is_fixed(before: &Group, after: &Group, violations: &mut Vec<String>) {
    for (id, member) in after.live_members() {
        let same = before.members.get(id).filter(|former| {
            former.is_live() && former.join_metadata_version == member.join_metadata_version
        });
        if let Some(former) = same
            && let (Some(then), Some(now)) = (former.rebalance_deadline_at, member.rebalance_deadline_at)
            && then != now
        {
            violations.push(format!("fixed-drain-deadline: the deadline of {id} moved from {then} to {now}"));
        }
    }
}

fn in_grace_period(correction: Option<&Correction>, now: Timestamp, lease: i64) -> bool {
    correction.is_some_and(|correction| correction.requested_at.plus(lease) > now)
}

/// A correction lasts at least one lease, during which no member expires (protocol: "Metadata
/// correction").
fn grace_period_suspends_expiry(
    before: &Group,
    after: &Group,
    now: Timestamp,
    lease: i64,
    violations: &mut Vec<String>,
) {
    let now = now.max(before.updated_at);
    if !in_grace_period(before.metadata_correction.as_ref(), now, lease) {
        return;
    }
    if after.metadata_correction.is_none() {
        violations.push("correction-lasts-one-lease: a correction ended early".to_owned());
    }
    for (id, _) in before.live_members() {
        let expired = after
            .members
            .get(id)
            .is_none_or(|later| later.termination == Some(Termination::LeaseExpired) && !later.is_live());
        if expired {
            violations
                .push(format!("no-expiry-in-grace-period: {id} expired in the first lease of a correction"));
        }
    }
}

/// A correction ends only after every active member has synchronised (protocol: "Metadata
/// correction").
fn correction_ends_synchronised(before: &Group, decision: &Decision, violations: &mut Vec<String>) {
    let Some(correction) = &before.metadata_correction else { return };
    if decision.group.metadata_correction.is_some() || decision.stats.corrections_started > 0 {
        return;
    }
    for (id, member) in decision.group.live_members() {
        let joined_since = before.members.get(id).is_none_or(|former| {
            !former.is_live() || former.join_metadata_version != member.join_metadata_version
        });
        if !joined_since && member.lease.synchronised_at_round != Some(correction.requested_at) {
            violations.push(format!("correction-ends-synchronised: {id} has not synchronised"));
        }
    }
}

/// A superseded incarnation never replaces its active successor.
fn superseded_stays_fenced(before: &Group, decision: &Decision, violations: &mut Vec<String>) {
    let after = &decision.group;
    let was_terminated = |id: &str| {
        let is_termination = |transition: &Transition| matches!(transition, Transition::MemberGone { member_id, .. } if member_id == id);
        decision.transitions.iter().any(is_termination)
    };
    for (id, member) in before.live_members().filter(|(id, _)| !was_terminated(id)) {
        let Some(later) = after.members.get(id).filter(|later| later.is_live()) else { continue };
        let back =
            member.superseded.iter().any(|former| Some(&former.instance_id) == later.instance_id.as_ref());
        if back && later.instance_id != member.instance_id {
            violations.push(format!("superseded-stays-fenced: {id} is {:?} again", later.instance_id));
        }
    }
}

/// Checks that the stored fields load as the group that was decided.
#[must_use]
pub(crate) fn stored(
    decision: &Decision,
    fields: &RawFields,
    settings: &rsc_core::Settings,
) -> Option<String> {
    match rsc_core::load(&decision.group.key, fields, settings) {
        Ok(loaded) if loaded.group == decision.group => None,
        Ok(_) => Some("storage-round-trip: the loaded group differs from the committed one".to_owned()),
        Err(error) => Some(format!("storage-round-trip: failed to load the metadata: {error}")),
    }
}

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
    let no_spurious_rejection =
        if has_lost { None } else { no_spurious_rejection(before, after, request, response) };
    no_spurious_rejection
        .into_iter()
        .chain(evidence_starts_correction(before, after, request, response))
        .chain(sync_is_not_repeated(before, after, request, response))
        .chain(omitted_shard_is_released(before, after, request, response))
        .chain(other_incarnation_is_fenced(before, request, response))
        .chain(stale_heartbeat_is_ignored(before, after, request, response, now.max(before.updated_at)))
        .chain(correction_keeps_owned_shard(before, after, request, response, now.max(before.updated_at)))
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
        Status::InvalidRequest if request.member_epoch == 0 && member.is_live() && !member.has_heartbeat => {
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
    let epoch = u64::try_from(request.member_epoch).unwrap_or(0);
    request.metadata_version > before.metadata_version || is_fork || epoch > member.lease.member_epoch
}

/// Evidence of lost writes starts or restarts a correction, unless this incarnation has already
/// started one (protocol: "Metadata correction").
fn evidence_starts_correction(
    before: &Group,
    after: &Group,
    request: &HeartbeatRequest,
    response: &HeartbeatResponse,
) -> Option<String> {
    let member = sender_if_newest(before, request)?;
    let is_starter = before
        .correction_starters
        .iter()
        .any(|starter| starter.member_id == request.member_id && starter.instance_id == request.instance_id);
    let counts = !is_starter && response.status != Status::Retry && is_evidence(before, request, member);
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
        && member.lease.synchronised_at_round == Some(correction)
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
    let counts = member.lease.synchronised_at_round == Some(correction)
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
        && request.member_epoch != 0;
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
    let (instance, sequence) = (request.instance_id.as_ref()?, request.sequence?);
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

/// While a member reports a shard whose grant was lost, the hold covers the member's lease
/// (protocol: "Holds").
fn claims_stay_on_hold(before: &Group, after: &Group, now: Timestamp, violations: &mut Vec<String>) {
    for (id, member) in after.live_members() {
        for shard in member.lease.lost_claims.iter() {
            let mine = |hold: &&Hold| hold.shard_index == shard && hold.member_id == *id && hold.moves;
            let covers = |hold: &Hold| after.hold_end(hold) >= member.lease.member_lease_expires_at;
            let was = before.holds.iter().any(|hold| mine(&hold) && before.hold_end(hold) > now);
            if was && after.holds.iter().filter(mine).any(|hold| !covers(hold)) {
                violations.push(format!("claims-stay-on-hold: {id} still reports shard {shard}"));
            }
        }
    }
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
    let (target, former) = (after.target(id), before.target(id));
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

/// Returns (shard, process, process, neither is draining) for each shard in use by two processes.
#[must_use]
pub(crate) fn overlaps(processes: &[Process], at: i64) -> Vec<(u32, usize, usize, bool)> {
    let mut readers: Vec<(u32, usize, bool)> = Vec::new();
    let mut overlaps = Vec::new();
    for (index, process) in processes.iter().enumerate() {
        for (shard, reading) in process.active_shards(at) {
            for (other_shard, other, other_reading) in &readers {
                if *other_shard == shard {
                    overlaps.push((shard, *other, index, reading && *other_reading));
                }
            }
            readers.push((shard, index, reading));
        }
    }
    overlaps
}

/// Whether the group is stable, has no correction, and each shard is read only by its target
/// member.
#[must_use]
pub(crate) fn has_converged(group: &Group, processes: &[Process], at: i64) -> bool {
    if group.state != GroupState::Stable || group.metadata_correction.is_some() {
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

#[must_use]
pub(crate) fn starts_correction(counts: &DecisionStats) -> bool {
    counts.corrections_started > 0
}
