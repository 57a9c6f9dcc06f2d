//! Identity checks, joins and leaves (protocol: "Heartbeat processing").
//!
//! As with Kafka's static membership (KIP-345), a new process that joins under a member's ID fences
//! the former one. The names are swapped: our member ID lasts, and our instance ID is per process.
//! <https://cwiki.apache.org/confluence/display/KAFKA/KIP-345%3A+Introduce+static+membership+protocol+to+reduce+consumer+rebalances>
//!
//! The `check_*` functions return `Some` to end the processing of a heartbeat with that outcome.

use std::collections::BTreeMap;

use rsc_protocol::admin::MemberState;
use rsc_protocol::{Epoch, HeartbeatEpoch, HeartbeatRequest, ShardSet, Status};

use super::command::{Outcome, Reply};
use super::correction::divergence;
use super::error::CommandError;
use super::event::Transition;
use super::txn::GroupTxn;
use super::{anomalies, correction, holds, longest_lease, ownership, will};
use crate::config::millis;
use crate::model::group::HoldCause;
use crate::model::member::{LeaseState, Member, Superseded, Termination};
use crate::model::size::{self, MAX_SUPERSEDED_BYTES};
use crate::model::warning::WarningKind;

/// Superseded incarnations beyond this count are kept for one lease, up to the maximum below.
const MIN_SUPERSEDED_KEPT: usize = 8;
const MAX_SUPERSEDED_KEPT: usize = 64;

/// Rejects out-of-order requests, and responds to duplicates without applying them again.
pub(crate) fn check_sequence(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Option<Outcome> {
    let member = txn.member(&request.member_id)?;
    let sequence = request.sequence?;
    if request.instance_id.is_none() || request.instance_id != member.instance_id {
        return None;
    }
    let applied = member.lease.sequence?;
    if sequence < applied && !mutant!(LateMessageApplied) {
        return Some(Outcome::retry(format!("sequence {sequence} is stale: {applied} was already applied")));
    }
    if sequence > applied || mutant!(LateMessageApplied) {
        return None;
    }
    if member.is_live() {
        // A leave can only release shards, so applying it twice is harmless.
        if request.member_epoch == HeartbeatEpoch::LEAVE {
            return None;
        }
        // The response extends the client's lease, so the stored lease must be extended too.
        renew_lease(txn, &request.member_id);
        return Some(Outcome::Assignment);
    }
    if request.member_epoch == HeartbeatEpoch::LEAVE && has_left(member, request) {
        return Some(Outcome::Assignment);
    }
    Some(Outcome::fenced("the membership has ended: rejoin with epoch 0"))
}

/// Fences non-join requests from any incarnation but the accepted one.
///
/// A member stored without an instance id adopts the first one sent with its current epoch.
pub(crate) fn check_incarnation(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Option<Outcome> {
    let member = txn.member(&request.member_id)?;
    if request.member_epoch == HeartbeatEpoch::JOIN || member.instance_id == request.instance_id {
        return None;
    }
    if (mutant!(AnyIncarnationLeaves) && request.member_epoch == HeartbeatEpoch::LEAVE)
        || (mutant!(ZombieSynchronised) && txn.group.is_correcting())
    {
        return None;
    }
    let epoch = request.member_epoch.to_epoch();
    // Epochs repeat after lost writes, so a superseded incarnation may match by chance.
    let was_superseded =
        member.superseded.iter().any(|former| Some(&former.instance_id) == request.instance_id.as_ref());
    let adopts = member.is_live()
        && member.instance_id.is_none()
        && epoch == member.lease.member_epoch
        && epoch > Epoch(0)
        && !was_superseded;
    if !adopts {
        return Some(Outcome::fenced(
            "another incarnation of this member has been accepted: rejoin with epoch 0",
        ));
    }
    if let Some(rejection) = reserve_bytes(txn, 0, request.instance_id.as_deref().map_or(0, size::text_bytes))
    {
        return Some(rejection);
    }
    if let Some(member) = txn.change(&request.member_id) {
        member.instance_id.clone_from(&request.instance_id);
    }
    None
}

/// Admits an unknown member if it is joining. Shards reported in a join are ignored.
pub(crate) fn handle_unknown(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    if request.member_epoch != HeartbeatEpoch::JOIN {
        return Outcome::Status(Status::UnknownMemberId, "unknown member: join with epoch 0".to_owned());
    }
    if let Some(rejection) = check_member_limit(txn).or_else(|| reserve_join(txn, request)) {
        return rejection;
    }
    admit(txn, request);
    txn.emit(Transition::MemberJoined { member_id: request.member_id.clone() });
    Outcome::Assignment
}

/// Handles a request from an expired or fenced member.
pub(crate) fn handle_terminated(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let left = txn.member(&request.member_id).is_some_and(|member| has_left(member, request));
    match request.member_epoch {
        HeartbeatEpoch::JOIN => {
            if let Some(rejection) = check_member_limit(txn).or_else(|| reserve_join(txn, request)) {
                return rejection;
            }
            will::check_rejoin(txn, request);
            admit(txn, request);
            txn.emit(Transition::MemberRejoined { member_id: request.member_id.clone() });
            Outcome::Assignment
        }
        HeartbeatEpoch::LEAVE if left => Outcome::Assignment,
        _ => {
            let cause = txn.member(&request.member_id).and_then(|member| member.termination);
            Outcome::fenced(format!("{}: stop reading; rejoin with epoch 0", termination_reason(cause)))
        }
    }
}

fn termination_reason(cause: Option<Termination>) -> &'static str {
    match cause {
        Some(Termination::Left) => "the member has left",
        Some(Termination::LeaseExpired) => "the member's lease expired",
        Some(Termination::ProcessEnded) => "the member's process was reported to have ended",
        Some(Termination::RebalanceTimeout) => "the member was fenced for not releasing its shards in time",
        Some(Termination::NotSynchronised) => {
            "the member was fenced for not synchronising its metadata in time"
        }
        Some(Termination::OwnershipViolation) => "the member was fenced for reporting shards it does not own",
        Some(Termination::Evicted) => "an operator evicted the member",
        Some(Termination::Other(_)) | None => "the member is no longer live",
    }
}

/// Classifies a join for a live member as a duplicate, a restart or a new incarnation.
pub(crate) fn handle_live_member_join(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let id = &request.member_id;
    let Some(member) = txn.member(id) else {
        return Outcome::retry("the member was just removed");
    };
    if let Some(instance) = &request.instance_id
        && member.superseded.iter().any(|former| former.instance_id == *instance)
        && !mutant!(SupersededJoinWins)
    {
        if (!member.has_heartbeat || txn.group.is_correcting()) && !mutant!(RejectedBeforeSuccessorHeartbeat)
        {
            return Outcome::retry(
                "this incarnation was superseded; waiting for its successor's first heartbeat",
            );
        }
        let reason = format!("memberId {id} is used by two running processes: give each its own");
        anomalies::report(txn, WarningKind::DuplicateId, request);
        return Outcome::Status(Status::InvalidRequest, reason);
    }
    let same_instance = request.instance_id.is_some() && request.instance_id == member.instance_id;
    let same_request = request.instance_id.is_none()
        && member.instance_id.is_none()
        && (request.request_id == member.join_request_id || mutant!(AnyJoinIsDuplicate));
    let leaving = member.state == MemberState::Leaving;
    let may_repeat = !leaving && !member.reported_ownership;
    if may_repeat && (same_instance || same_request) {
        return handle_duplicate_join(txn, request);
    }
    // Ordering requires a sequence on both requests.
    let is_newer = request.sequence.zip(member.lease.sequence).is_some_and(|(sent, applied)| sent > applied);
    let is_restart = same_instance && is_newer;
    let late_copy_of_instance =
        same_instance && member.has_heartbeat && request.metadata_version < member.join_metadata_version;
    if !is_restart && (late_copy_of_instance || same_request) {
        return Outcome::retry("delayed duplicate of an earlier join");
    }
    if let Some(rejection) = reserve_join(txn, request) {
        return rejection;
    }
    if is_restart {
        admit(txn, request);
        txn.emit(Transition::MemberRestarted { member_id: id.clone() });
    } else {
        supersede(txn, request);
    }
    Outcome::Assignment
}

/// Responds to a repeated join without changing epochs or grants.
///
/// The response extends the client's lease, so the stored lease is renewed too.
fn handle_duplicate_join(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    if !mutant!(DuplicateJoinSkipsRenewal) {
        renew_lease(txn, &request.member_id);
    }
    if let Some(member) = txn.touch(&request.member_id) {
        member.lease.sequence = member.lease.sequence.max(effective_sequence(request));
    }
    correction::acknowledge(txn, &request.member_id);
    Outcome::Assignment
}

/// Replaces the accepted incarnation. It may still be running, so its shards go on hold.
fn supersede(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let held = txn.member(&request.member_id).map(Member::ownership).unwrap_or_default();
    holds::set(txn, &request.member_id, &held, HoldCause::Superseded, None);
    txn.stats.superseded += 1;
    // Not an anomaly: a client without `instanceId` supersedes itself when join responses are lost.
    if request.instance_id.is_some()
        || txn.member(&request.member_id).is_some_and(|former| former.has_heartbeat)
    {
        anomalies::report(txn, WarningKind::DuplicateId, request);
    }
    admit(txn, request);
    txn.emit(Transition::MemberSuperseded { member_id: request.member_id.clone(), held: held.to_string() });
}

fn check_member_limit(txn: &GroupTxn<'_>) -> Option<Outcome> {
    let limit = txn.context.settings.max_members_per_group;
    (txn.group.live_members().count() >= limit).then(|| {
        Outcome::Ready(Reply::Rejected(CommandError::GroupFull { group: txn.group.key.clone(), limit }))
    })
}

/// Reserves the space for a join, which replaces the live member with the same ID.
fn reserve_join(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Option<Outcome> {
    let id = &request.member_id;
    let replaced = txn.member(id).filter(|member| member.is_live());
    let freed = replaced.map_or(0, |member| size::member_bytes(id, member));
    let texts = [request.member_name.as_ref(), request.instance_id.as_ref(), Some(&request.request_id)];
    reserve_bytes(txn, freed, size::identity_bytes(id, texts))
}

/// Counts growth in the size of the live members, or rejects it beyond the limit.
fn reserve_bytes(txn: &mut GroupTxn<'_>, freed: usize, needed: usize) -> Option<Outcome> {
    if needed <= freed {
        return None;
    }
    let limit = size::max_live_member_bytes(&txn.context.settings);
    let total = txn.live_size().members.saturating_sub(freed) + needed;
    if total > limit {
        let error = CommandError::MembersTooLarge { group: txn.group.key.clone(), limit };
        return Some(Outcome::Ready(Reply::Rejected(error)));
    }
    txn.live_size().members = total;
    None
}

/// Returns the request's sequence, which only has a meaning together with an `instanceId`.
fn effective_sequence(request: &HeartbeatRequest) -> Option<u64> {
    request.instance_id.as_ref().and(request.sequence)
}

/// Makes the sender the accepted incarnation, with a new epoch and no shards.
fn admit(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    divergence::freeze_holds(txn, &request.member_id);
    anomalies::clear_zombie_warning(txn, request);
    let mut former = txn.member(&request.member_id).cloned();
    let has_target = former.as_ref().is_some_and(|member| member.state.is_assignable());
    let epoch = if has_target { txn.next_epoch_with_same_targets() } else { txn.change_membership() };
    let now = txn.now;
    let settings = &txn.context.settings;
    let ttl = issue_lease(txn, request.instance_id.is_some());
    let join_metadata_version = txn.group.metadata_version;
    if let Some(former) = &mut former {
        txn.returning.insert(request.member_id.clone(), std::mem::take(&mut former.former_target));
    }
    let mut superseded = former.as_ref().map(|member| member.superseded.clone()).unwrap_or_default();
    if let Some(instance_id) = former.as_ref().and_then(|member| member.instance_id.clone()) {
        superseded.push(Superseded { instance_id, superseded_at: now });
    }
    superseded.retain(|one| Some(&one.instance_id) != request.instance_id.as_ref());
    prune_superseded(&mut superseded, txn);
    fit_superseded(&mut superseded, former.as_ref(), txn);
    let same_instance = request.instance_id.is_some()
        && former.as_ref().is_some_and(|member| member.instance_id == request.instance_id);
    let sequence_before = former.as_ref().filter(|_| same_instance).and_then(|member| member.lease.sequence);
    let lease_before = former.as_ref().map(|member| member.lease.member_lease_expires_at).unwrap_or_default();
    let member = Member {
        member_name: request.member_name.clone(),
        state: MemberState::Starting,
        instance_id: request.instance_id.clone(),
        superseded,
        join_request_id: request.request_id.clone(),
        join_metadata_version,
        has_heartbeat: false,
        reported_ownership: false,
        keeps_order: request.watermark.is_some(),
        has_will: request.has_will == Some(true),
        current: ShardSet::new(),
        granted: BTreeMap::new(),
        revoking: BTreeMap::new(),
        rebalance_timeout_ms: settings.rebalance_timeout_ms.max(ttl),
        requested_rebalance_timeout_ms: None,
        rebalance_deadline_at: None,
        unconfirmed: None,
        terminated_at: None,
        termination: None,
        former_target: ShardSet::new(),
        lease: LeaseState {
            last_heartbeat_at: now,
            member_lease_expires_at: now.plus(millis(ttl)).max(lease_before),
            member_lease_ttl_ms: ttl,
            sequence: sequence_before.max(effective_sequence(request)),
            metadata_version: request.metadata_version,
            runtime_max_concurrency: request.runtime_consumer_capacity.runtime_max_concurrency,
            active_consumer_workers: busy_workers(request),
            shard_progress: Vec::new(),
            member_epoch: epoch,
            confirmed_member_epoch: epoch,
            ..LeaseState::default()
        },
        unknown: former.map(|member| member.unknown).unwrap_or_default(),
    };
    txn.group.members.insert(request.member_id.clone(), member);
    txn.touched.insert(request.member_id.clone());
    record_requested_timeout(txn, request);
    // A member without shards is trivially synchronised.
    correction::acknowledge(txn, &request.member_id);
}

/// Drops a member's oldest incarnations, down to the limits on their number.
fn prune_superseded(superseded: &mut Vec<Superseded>, txn: &GroupTxn<'_>) {
    let lease = millis(txn.context.settings.member_lease_ttl_ms);
    while superseded.len() > MIN_SUPERSEDED_KEPT {
        let oldest_is_recent = superseded.first().is_some_and(|one| txn.now.since(one.superseded_at) < lease);
        if oldest_is_recent && superseded.len() <= MAX_SUPERSEDED_KEPT {
            break;
        }
        superseded.remove(0);
    }
}

/// Drops a member's oldest incarnations while those of the whole group exceed their limit.
fn fit_superseded(superseded: &mut Vec<Superseded>, former: Option<&Member>, txn: &mut GroupTxn<'_>) {
    let replaced = former.filter(|member| member.is_live());
    let freed = replaced.map_or(0, |member| size::superseded_bytes(&member.superseded));
    if size::superseded_bytes(superseded) <= freed {
        return;
    }
    let others = txn.live_size().superseded.saturating_sub(freed);
    while !superseded.is_empty() && others + size::superseded_bytes(superseded) > MAX_SUPERSEDED_BYTES {
        superseded.remove(0);
    }
    txn.live_size().superseded = others + size::superseded_bytes(superseded);
}

pub(crate) fn busy_workers(request: &HeartbeatRequest) -> u32 {
    let capacity = request.runtime_consumer_capacity;
    capacity.runtime_max_concurrency.saturating_sub(capacity.available_concurrency)
}

/// Returns the duration of a lease, in milliseconds (protocol: "Group timing").
///
/// A client without an `instanceId` may ignore `assignmentLeaseMs` and keep reading for the
/// coordinator's lease, so it never gets a shorter one.
fn lease_ms_for(txn: &GroupTxn<'_>, has_instance_id: bool) -> u64 {
    let own = txn.context.settings.member_lease_ttl_ms;
    if has_instance_id { own } else { own.max(txn.defaults.member_lease_ttl_ms) }
}

/// Returns the duration of a new lease in milliseconds, and records it if it is the group's longest.
fn issue_lease(txn: &mut GroupTxn<'_>, has_instance_id: bool) -> u64 {
    let ttl = lease_ms_for(txn, has_instance_id);
    if ttl > txn.context.settings.member_lease_ttl_ms {
        longest_lease::raise(txn, ttl);
    }
    ttl
}

/// Renews the member's lease, never shortening it.
pub(crate) fn renew_lease(txn: &mut GroupTxn<'_>, id: &str) {
    let Some(member) = txn.member(id) else { return };
    let ttl = issue_lease(txn, member.instance_id.is_some());
    let now = txn.now;
    if let Some(member) = txn.touch(id) {
        member.lease.last_heartbeat_at = now;
        member.lease.member_lease_ttl_ms = ttl;
        let end = now.plus(millis(ttl));
        member.lease.member_lease_expires_at = member.lease.member_lease_expires_at.max(end);
    }
}

/// Stores the rebalance timeout that the member requests. A running deadline stays as it is.
fn record_requested_timeout(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let Some(requested_ms) = request.rebalance_timeout_ms else { return };
    let requested_ms = Some(requested_ms.min(txn.defaults.max_rebalance_timeout_ms));
    let stored_ms = txn.member(&request.member_id).and_then(|member| member.requested_rebalance_timeout_ms);
    if stored_ms == requested_ms {
        return;
    }
    let settings = txn.defaults.with_controls(&txn.group.controls);
    let timeout_ms = settings.member_rebalance_timeout_ms(&txn.group.controls, requested_ms);
    let lease_ms = lease_ms_for(txn, request.instance_id.is_some());
    if let Some(member) = txn.change(&request.member_id) {
        member.requested_rebalance_timeout_ms = requested_ms;
        member.rebalance_timeout_ms = timeout_ms.max(lease_ms);
    }
}

/// Renews the lease and stores the request's sequence, version, capacity and rebalance timeout.
pub(crate) fn record_heartbeat(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    renew_lease(txn, &request.member_id);
    record_requested_timeout(txn, request);
    let keeps_order = request.watermark.is_some();
    let has_will = request.has_will == Some(true);
    let is_unchanged = txn.member(&request.member_id).is_some_and(|member| {
        member.has_heartbeat && member.keeps_order == keeps_order && member.has_will == has_will
    });
    if let Some(member) = txn.touch(&request.member_id) {
        member.has_heartbeat = true;
        member.keeps_order = keeps_order;
        member.has_will = has_will;
        let lease = &mut member.lease;
        lease.sequence = lease.sequence.max(effective_sequence(request));
        lease.metadata_version = request.metadata_version;
        lease.runtime_max_concurrency = request.runtime_consumer_capacity.runtime_max_concurrency;
        lease.active_consumer_workers = busy_workers(request);
    }
    txn.metadata_changed |= !is_unchanged;
}

/// Starts or continues a leave. The member owns its shards until it reports them released.
pub(crate) fn leave(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let id = &request.member_id;
    let Some(member) = txn.member(id) else {
        return Outcome::retry("the member was just removed");
    };
    // Without a sequence, only the version identifies a delayed leave from an earlier incarnation.
    if effective_sequence(request).is_none() && request.metadata_version < member.join_metadata_version {
        return Outcome::fenced("this leave is older than the member's last join");
    }
    if member.state != MemberState::Leaving {
        txn.change_membership();
        let target = txn.group.target(id);
        if let Some(member) = txn.change(id) {
            member.state = MemberState::Leaving;
            member.former_target = target;
        }
        txn.emit(Transition::MemberLeaving { member_id: id.clone() });
    }
    ownership::accept_leave_report(txn, request);
    if txn.group.is_correcting() {
        // A leaving member needs no synchronisation beyond holds on its divergent shards.
        let reported = ownership::reported_shards(request);
        divergence::hold_member_shards(txn, request, &reported);
        divergence::lift_own_holds(txn, id, &reported);
        correction::acknowledge(txn, id);
    }
    finish_leave_if_released(txn, request);
    Outcome::Assignment
}

/// Returns the cause to record if `request` completes a leave.
///
/// A library's child process outlives a killed application, and leaves in its place.
fn cause_of_leave(request: &HeartbeatRequest) -> Termination {
    if request.process_ended == Some(true) { Termination::ProcessEnded } else { Termination::Left }
}

/// Returns whether the membership has ended by a leave, which `request` may have completed or may repeat.
pub(crate) fn has_left(member: &Member, request: &HeartbeatRequest) -> bool {
    member.has_left() || member.termination == Some(cause_of_leave(request))
}

pub(crate) fn finish_leave_if_released(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let id = &request.member_id;
    let done =
        txn.member(id).is_some_and(|member| member.state == MemberState::Leaving && member.owns_nothing());
    if done {
        terminate(txn, id, MemberState::Expired, cause_of_leave(request));
    }
}

/// Ends a membership and frees its shards. The caller must set any holds first.
pub(crate) fn terminate(txn: &mut GroupTxn<'_>, id: &str, state: MemberState, cause: Termination) {
    let held = txn.member(id).map(Member::ownership).unwrap_or_default();
    divergence::freeze_holds(txn, id);
    let epoch = txn.change_membership();
    let now = txn.now;
    let target = txn.group.target(id);
    if let Some(member) = txn.change(id) {
        if member.state != MemberState::Leaving {
            member.former_target = target;
        }
        member.clear_ownership();
        member.state = state;
        member.terminated_at = Some(now);
        member.termination = Some(cause);
        if state == MemberState::Fenced {
            member.lease.member_epoch = epoch;
            member.lease.confirmed_member_epoch = epoch;
        }
    }
    txn.emit(Transition::MemberGone { member_id: id.to_owned(), cause, held: held.to_string() });
}

/// Accepts any epoch from the last confirmed to the last issued, since responses can be lost.
pub(crate) fn check_epoch(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Option<Outcome> {
    let member = txn.member(&request.member_id)?;
    let epoch = request.member_epoch.to_epoch();
    let lowest = if mutant!(OnlyTheNewestEpoch) {
        member.lease.member_epoch
    } else if mutant!(AnyLowerEpoch) {
        Epoch(0)
    } else {
        member.lease.confirmed_member_epoch
    };
    if epoch < lowest {
        let reason = format!(
            "memberEpoch {epoch} is stale: {} has been confirmed; rejoin with epoch 0",
            member.lease.confirmed_member_epoch
        );
        return Some(Outcome::fenced(reason));
    }
    if epoch > member.lease.member_epoch && !txn.group.is_correcting() {
        return Some(Outcome::fenced("memberEpoch was never issued: rejoin with epoch 0"));
    }
    if epoch > member.lease.confirmed_member_epoch
        && epoch <= member.lease.member_epoch
        && let Some(member) = txn.touch(&request.member_id)
    {
        member.lease.confirmed_member_epoch = epoch;
    }
    None
}
