//! Who a message comes from, and what joining and leaving do (protocol 4.1 rules 2 to 8).

use rsc_protocol::admin::MemberState;
use rsc_protocol::heartbeat::{EPOCH_JOIN, EPOCH_LEAVE};
use rsc_protocol::{ErrorCode, HeartbeatRequest, Status, pluralize};

use crate::decide::Outcome;
use crate::group::HoldCause;
use crate::member::{LeaseState, Member, Superseded, Termination};
use crate::settings::millis;
use crate::shards::ShardSet;
use crate::turn::{GroupTxn, Transition};
use crate::warnings::{self, WarningKind};
use crate::{correction, holds, ownership};

/// Superseded incarnations that are always remembered; younger ones than a lease are kept beyond that, up
/// to `SUPERSEDED_AT_MOST`.
const MIN_SUPERSEDED_KEPT: usize = 8;
const MAX_SUPERSEDED_KEPT: usize = 64;

/// Rule 2, order: a message of the accepted incarnation that is older than what was applied from it changes
/// nothing; the same one again gets the same answer.
pub(crate) fn check_sequence(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Option<Outcome> {
    let member = txn.member(&request.member_id)?;
    let sequence = request.sequence?;
    if request.instance_id.is_none() || request.instance_id != member.instance_id {
        return None;
    }
    let applied = member.lease.sequence?;
    if sequence < applied && !planted!(LateMessageApplied) {
        return Some(Outcome::retry(format!("sequence {sequence} is late: {applied} is already applied")));
    }
    if sequence > applied || planted!(LateMessageApplied) {
        return None;
    }
    if member.is_live() {
        // The answer extends the member's lease from when it sent this copy, so the record must follow.
        renew_lease(txn, &request.member_id);
        return Some(Outcome::Assignment);
    }
    if request.member_epoch == EPOCH_LEAVE && member.has_left() {
        return Some(Outcome::Assignment);
    }
    Some(Outcome::fenced("the membership that this message belonged to is over: rejoin with epoch 0"))
}

/// Rule 3a: who is not the accepted incarnation never touches it, unless it joins.
pub(crate) fn check_incarnation(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Option<Outcome> {
    let member = txn.member(&request.member_id)?;
    if request.member_epoch == EPOCH_JOIN || member.instance_id == request.instance_id {
        return None;
    }
    if (planted!(AnyIncarnationLeaves) && request.member_epoch == EPOCH_LEAVE)
        || (planted!(ZombieSynchronised) && correction::is_active(txn))
    {
        return None;
    }
    let epoch = u64::try_from(request.member_epoch).unwrap_or(0);
    // After a rollback epochs repeat: a former incarnation may speak with the present one's by chance.
    let was_superseded =
        member.superseded.iter().any(|former| Some(&former.instance_id) == request.instance_id.as_ref());
    let adopts = member.is_live()
        && member.instance_id.is_none()
        && epoch == member.lease.member_epoch
        && epoch > 0
        && !was_superseded;
    if !adopts {
        return Some(Outcome::fenced(
            "another incarnation of this member has been accepted: rejoin with epoch 0",
        ));
    }
    if let Some(member) = txn.change(&request.member_id) {
        member.instance_id.clone_from(&request.instance_id);
    }
    None
}

/// Rule 4: an unknown member joins with epoch 0; what it reports to own is ignored.
pub(crate) fn handle_unknown(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    if request.member_epoch != EPOCH_JOIN {
        return Outcome::Status(
            Status::UnknownMemberId,
            "no such member is on record: join with epoch 0".to_owned(),
        );
    }
    if let Some(rejection) = check_member_limit(txn) {
        return rejection;
    }
    admit(txn, request);
    txn.emit(Transition::MemberJoined { member_id: request.member_id.clone() });
    Outcome::Assignment
}

/// Rule 5: an expired or fenced member.
pub(crate) fn handle_terminated(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let left = txn.member(&request.member_id).is_some_and(Member::has_left);
    match request.member_epoch {
        EPOCH_JOIN => {
            if let Some(rejection) = check_member_limit(txn) {
                return rejection;
            }
            admit(txn, request);
            txn.emit(Transition::MemberRejoined { member_id: request.member_id.clone() });
            Outcome::Assignment
        }
        EPOCH_LEAVE if left => Outcome::Assignment,
        _ => {
            let cause = txn.member(&request.member_id).and_then(|member| member.termination);
            Outcome::fenced(format!("{}: stop reading; rejoin with epoch 0", termination_reason(cause)))
        }
    }
}

fn termination_reason(cause: Option<Termination>) -> &'static str {
    match cause {
        Some(Termination::Left) => "the member has left",
        Some(Termination::LeaseExpired) => "the member's lease was over before this heartbeat came",
        Some(Termination::RebalanceTimeout) => {
            "the member was fenced, because it did not give its shards back in time"
        }
        Some(Termination::NotSynchronised) => {
            "the member was fenced, because it did not come back to redis's metadata in time"
        }
        Some(Termination::OwnershipViolation) => {
            "the member was fenced, because it reported shards that it could not have"
        }
        Some(Termination::Evicted) => "an operator evicted the member",
        None => "the member is no longer live",
    }
}

/// Rule 6: epoch 0 from a live member.
pub(crate) fn handle_live_member_join(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let id = &request.member_id;
    let Some(member) = txn.member(id) else {
        return Outcome::retry("the member has just gone");
    };
    if let Some(instance) = &request.instance_id
        && member.superseded.iter().any(|former| former.instance_id == *instance)
        && !planted!(SupersededJoinWins)
    {
        if (!member.has_heartbeat || correction::is_active(txn))
            && !planted!(RejectedBeforeSuccessorHeartbeat)
        {
            return Outcome::retry("this incarnation was superseded, and its successor is yet to be heard");
        }
        let reason = format!("memberId {id} is used by two running processes: give each its own");
        warnings::report(txn, WarningKind::DuplicateId, request);
        return Outcome::Status(Status::InvalidRequest, reason);
    }
    let same_instance = request.instance_id.is_some() && request.instance_id == member.instance_id;
    let same_request = request.instance_id.is_none()
        && member.instance_id.is_none()
        && (request.request_id == member.join_request_id || planted!(AnyJoinIsDuplicate));
    let leaving = member.state == MemberState::Leaving;
    if !leaving && !member.reported_ownership && (same_instance || same_request) {
        return handle_duplicate_join(txn, request);
    }
    // The first sequence ever seen from an incarnation that sent none before proves nothing about order.
    let newer = match (request.sequence, member.lease.sequence) {
        (Some(sequence), Some(applied)) => sequence > applied,
        _ => false,
    };
    if same_instance && newer {
        admit(txn, request);
        txn.emit(Transition::MemberRestarted { member_id: id.clone() });
        return Outcome::Assignment;
    }
    let late_copy_of_instance =
        same_instance && member.has_heartbeat && request.metadata_version < member.join_metadata_version;
    if late_copy_of_instance || same_request {
        return Outcome::retry("a late copy of a join that has been answered and used since");
    }
    supersede(txn, request);
    Outcome::Assignment
}

/// The same join again: the same answer, no epoch moves, *granted* does not shrink. The answer extends the
/// lease of whoever sent it, so the record follows.
fn handle_duplicate_join(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    if !planted!(DuplicateJoinSkipsRenewal) {
        renew_lease(txn, &request.member_id);
    }
    if let Some(member) = txn.touch(&request.member_id) {
        member.lease.sequence = member.lease.sequence.max(effective_sequence(request));
    }
    correction::acknowledge(txn, &request.member_id);
    Outcome::Assignment
}

/// A restart, or a second process with the same id: the newcomer takes the place, everything the former
/// incarnation held goes on hold until its lease would have run out (protocol 4.3).
fn supersede(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let held = txn.member(&request.member_id).map(Member::ownership).unwrap_or_default();
    holds::set(txn, &request.member_id, &held, HoldCause::Superseded, None);
    txn.stats.superseded += 1;
    // A client without `instanceId` whose joins go unanswered supersedes itself.
    if request.instance_id.is_some()
        || txn.member(&request.member_id).is_some_and(|former| former.has_heartbeat)
    {
        warnings::report(txn, WarningKind::DuplicateId, request);
    }
    admit(txn, request);
    txn.emit(Transition::MemberSuperseded { member_id: request.member_id.clone(), held: held.to_string() });
}

fn check_member_limit(txn: &GroupTxn<'_>) -> Option<Outcome> {
    let limit = txn.context.settings.max_members_per_group;
    (txn.group.live_members().count() >= limit).then(|| {
        let message = format!(
            "group {} has {}, the most that coordination.max-members-per-group allows",
            txn.group.key,
            pluralize(u64::try_from(limit).unwrap_or(u64::MAX), "live member")
        );
        Outcome::Rejected(ErrorCode::GroupMaxSizeReached, message)
    })
}

fn effective_sequence(request: &HeartbeatRequest) -> Option<u64> {
    request.instance_id.as_ref().and(request.sequence)
}

/// Makes the sender of `request` the accepted incarnation, with a new epoch and nothing held.
fn admit(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    correction::freeze_holds(txn, &request.member_id);
    warnings::clear_zombie_warning(txn, request);
    let epoch = txn.change_membership();
    let (now, settings) = (txn.now, &txn.context.settings);
    let (ttl, join_metadata_version) = (settings.member_lease_ttl_ms, txn.group.metadata_version);
    let mut former = txn.member(&request.member_id).cloned();
    if let Some(former) = &mut former {
        txn.returning.insert(request.member_id.clone(), std::mem::take(&mut former.former_target));
    }
    let mut superseded = former.as_ref().map(|member| member.superseded.clone()).unwrap_or_default();
    if let Some(instance_id) = former.as_ref().and_then(|member| member.instance_id.clone()) {
        superseded.push(Superseded { instance_id, superseded_at: now });
    }
    superseded.retain(|one| Some(&one.instance_id) != request.instance_id.as_ref());
    prune_superseded(&mut superseded, txn);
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
        current: ShardSet::new(),
        granted: std::collections::BTreeMap::new(),
        revoking: std::collections::BTreeMap::new(),
        rebalance_timeout_ms: settings.rebalance_timeout_ms.max(ttl),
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
    // Who starts with nothing has nothing to correct (protocol 5).
    correction::acknowledge(txn, &request.member_id);
}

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

pub(crate) fn busy_workers(request: &HeartbeatRequest) -> u32 {
    let capacity = request.runtime_consumer_capacity;
    capacity.runtime_max_concurrency.saturating_sub(capacity.available_concurrency)
}

/// Extends the member's lease from now; a lease end never moves backwards (protocol 2).
pub(crate) fn renew_lease(txn: &mut GroupTxn<'_>, id: &str) {
    let (now, ttl) = (txn.now, txn.context.settings.member_lease_ttl_ms);
    if let Some(member) = txn.touch(id) {
        member.lease.last_heartbeat_at = now;
        member.lease.member_lease_ttl_ms = ttl;
        let end = now.plus(millis(ttl));
        member.lease.member_lease_expires_at = member.lease.member_lease_expires_at.max(end);
    }
}

/// Records what every applied message of the accepted incarnation says about itself.
pub(crate) fn record_heartbeat(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    renew_lease(txn, &request.member_id);
    let had_heartbeat = txn.member(&request.member_id).is_some_and(|member| member.has_heartbeat);
    if let Some(member) = txn.touch(&request.member_id) {
        member.has_heartbeat = true;
        let lease = &mut member.lease;
        lease.sequence = lease.sequence.max(effective_sequence(request));
        lease.metadata_version = request.metadata_version;
        lease.runtime_max_concurrency = request.runtime_consumer_capacity.runtime_max_concurrency;
        lease.active_consumer_workers = busy_workers(request);
    }
    txn.metadata_changed |= !had_heartbeat;
}

/// Rule 7: the accepted incarnation leaves; its shards stay its own until it reports them released.
pub(crate) fn leave(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let id = &request.member_id;
    let Some(member) = txn.member(id) else {
        return Outcome::retry("the member has just gone");
    };
    // Without a sequence only the version tells a former incarnation's last words from this one's.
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
    if correction::is_active(txn) {
        // What it reports beyond its holding is held until it is seen without it; there is nothing else to
        // correct in a leaver.
        let claims = ownership::claims(request);
        correction::hold_member_claims(txn, request, &claims);
        correction::lift_own_holds(txn, id, &claims);
        correction::acknowledge(txn, id);
    }
    finish_leave_if_released(txn, id);
    Outcome::Assignment
}

/// A leaving member that holds nothing any more has left.
pub(crate) fn finish_leave_if_released(txn: &mut GroupTxn<'_>, id: &str) {
    let done = txn.member(id).is_some_and(|m| m.state == MemberState::Leaving && m.owns_nothing());
    if done {
        terminate(txn, id, MemberState::Expired, Termination::Left);
    }
}

/// Ends a membership: the member holds nothing from now on. Holds, where they are due, are set before.
pub(crate) fn terminate(txn: &mut GroupTxn<'_>, id: &str, state: MemberState, cause: Termination) {
    let held = txn.member(id).map(Member::ownership).unwrap_or_default();
    correction::freeze_holds(txn, id);
    let epoch = txn.change_membership();
    let (now, target) = (txn.now, txn.group.target(id));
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

/// Rule 8: epochs from the confirmed one up to the current one are the member's own; answers with the newer
/// ones were lost.
pub(crate) fn check_epoch(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Option<Outcome> {
    let member = txn.member(&request.member_id)?;
    let epoch = u64::try_from(request.member_epoch).unwrap_or(0);
    let lowest = if planted!(OnlyTheNewestEpoch) {
        member.lease.member_epoch
    } else if planted!(AnyLowerEpoch) {
        0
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
    if epoch > member.lease.member_epoch && !correction::is_active(txn) {
        return Some(Outcome::fenced("memberEpoch was never handed out: rejoin with epoch 0"));
    }
    if epoch > member.lease.confirmed_member_epoch
        && epoch <= member.lease.member_epoch
        && let Some(member) = txn.touch(&request.member_id)
    {
        member.lease.confirmed_member_epoch = epoch;
    }
    None
}
