//! Recovery after Redis loses writes (protocol: "Metadata correction").
//!
//! After a failover or restore, members may act on *divergent* state: versions, epochs and grants
//! that Redis no longer has. A correction suspends new grants, puts the shards those members report
//! on hold, and waits until every live member has synchronised with the stored metadata.
//!
//! Its first lease period is the *grace period*. No member expires during it, because lease
//! renewals may be among the lost writes.

pub(crate) mod divergence;
pub(crate) mod limits;

use rsc_protocol::admin::MemberState;
use rsc_protocol::{
    HeartbeatEpoch, HeartbeatRequest, MetadataVersion, PROTOCOL_VERSION, ShardSet, Status, Timestamp,
};

use super::command::{Command, Outcome};
use super::event::Transition;
use super::txn::GroupTxn;
use super::{holds, membership, ownership};
use crate::engine::correction::divergence::{
    hold_member_shards, is_free_target, is_own_correction_hold, pin_hold_ends,
};
use crate::model::group::{Correction, CorrectionInitiator, HoldCause};
use crate::model::member::{Member, Termination};
use crate::model::tombstone::absent_group_version;

/// An unknown member further ahead than this is assumed to belong to a different group.
const MAX_PLAUSIBLE_VERSION_LEAD: u64 = 1_000_000;

/// Returns whether the request carries a version, token or epoch that the stored metadata lacks.
pub(crate) fn is_divergent(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    if request.metadata_version > txn.stored_version && !mutant!(HigherVersionIgnored) {
        return true;
    }
    let Some(member) = txn.member(&request.member_id) else { return false };
    let token_differs =
        request.metadata_version == txn.stored_version && !token_matches(request, &txn.stored_token);
    let epoch = request.member_epoch.to_epoch();
    (token_differs && !mutant!(TokenIgnored)) || epoch > member.lease.member_epoch
}

/// Compares metadata tokens. A missing token matches any other.
fn token_matches(request: &HeartbeatRequest, token: &str) -> bool {
    request.metadata_token.as_deref().is_none_or(|sent| sent.is_empty() || token.is_empty() || sent == token)
}

/// Returns whether the sender is unknown and too far ahead for lost writes to explain its version.
pub(crate) fn has_implausible_version(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    let version = request.metadata_version;
    // Redis may have lost the group's recreation, which can start at the time in milliseconds.
    let recreated = absent_group_version(txn.group.created_at)
        ..=absent_group_version(txn.now) + MAX_PLAUSIBLE_VERSION_LEAD;
    txn.member(&request.member_id).is_none()
        && version > txn.stored_version + MAX_PLAUSIBLE_VERSION_LEAD
        && !recreated.contains(&version)
}

/// Starts or restarts a correction for a divergent request, if its sender is allowed to.
///
/// Each incarnation may do so once until it synchronises, so that a broken client cannot keep the
/// group in correction.
pub(crate) fn start_for_request(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    if !may_start(txn, request) {
        return;
    }
    txn.group.correction_initiators.push(CorrectionInitiator {
        member_id: request.member_id.clone(),
        instance_id: request.instance_id.clone(),
        started_at: txn.now,
    });
    limits::charge_start(txn);
    start(txn, request.metadata_version);
}

fn may_start(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    let is_initiator = txn.group.correction_initiators.iter().any(|initiator| {
        initiator.member_id == request.member_id && initiator.instance_id == request.instance_id
    });
    !has_implausible_version(txn, request)
        && (!is_initiator || mutant!(InitiatorsForgotten))
        && limits::allow_start(txn, request)
}

/// Returns whether one of `commands` will start or restart a correction.
///
/// Expiry runs before the commands and must be skipped in that case.
pub(crate) fn will_start(txn: &GroupTxn<'_>, commands: &[Command]) -> bool {
    commands.iter().any(|command| match command {
        Command::LostWrites { .. } => true,
        Command::Heartbeat { path_member_id, request } => {
            *path_member_id == request.member_id
                && request.protocol_version == PROTOCOL_VERSION
                && is_divergent(txn, request)
                && may_start(txn, request)
        }
        _ => false,
    })
}

/// Starts or restarts a correction for a loss that the coordinator or an operator has established.
pub(crate) fn start_for_known_loss(txn: &mut GroupTxn<'_>, observed: MetadataVersion) {
    txn.group.correction_penalty_until = None;
    start(txn, observed);
}

/// Starts a correction, or resets the age, acknowledgements and hold limits of the active one.
fn start(txn: &mut GroupTxn<'_>, observed: MetadataVersion) {
    txn.metadata_changed = true;
    if mutant!(SecondLossIgnored) && txn.group.is_correcting() {
        return;
    }
    let now = txn.now;
    let version = txn.group.metadata_version;
    let running = txn.group.metadata_correction.take();
    let again = running.is_some();
    // The start time identifies the correction, so a restart needs a different one.
    let requested_at = running.as_ref().map_or(now, |correction| now.max(correction.requested_at.plus(1)));
    let observed = running
        .as_ref()
        .map_or(MetadataVersion(0), |correction| correction.observed_metadata_version)
        .max(observed);
    txn.group.metadata_correction = Some(Correction {
        target_metadata_version: version,
        observed_metadata_version: observed.max(version),
        requested_at,
        updated_at: now,
        acknowledged_members: Vec::new(),
        parties_with_holds: Vec::new(),
    });
    txn.stats.corrections_started += 1;
    txn.stats.corrections_restarted += u64::from(again);
    txn.emit(Transition::CorrectionBegun { observed_metadata_version: observed.max(version), again });
}

/// Returns the response status for an accepted heartbeat.
///
/// Joins and leaves get `OK` even during a correction, but with no shards assigned.
pub(crate) fn status(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> Status {
    let Some(correction) = &txn.group.metadata_correction else { return Status::Ok };
    let Some(member) = txn.member(&request.member_id).filter(|member| member.is_live()) else {
        return Status::Ok;
    };
    match request.member_epoch {
        HeartbeatEpoch::JOIN | HeartbeatEpoch::LEAVE => Status::Ok,
        _ if member.has_synchronised(correction) && !is_divergent(txn, request) => Status::RevokePending,
        _ => Status::SyncMetadata,
    }
}

/// Records that the member has synchronised.
pub(crate) fn acknowledge(txn: &mut GroupTxn<'_>, id: &str) {
    let Some(started_at) = txn.group.correction_started_at() else { return };
    if let Some(member) = txn.touch(id) {
        member.lease.synchronised_in_correction = Some(started_at);
    }
}

/// Allows an incarnation to start corrections again once it sends a synchronised report.
///
/// A join does not qualify: a broken client could then loop through fence, rejoin and correction.
pub(crate) fn clear_initiator(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let is_sender = |initiator: &CorrectionInitiator| {
        initiator.member_id == request.member_id && initiator.instance_id == request.instance_id
    };
    if txn.group.correction_initiators.iter().any(is_sender)
        && txn.member(&request.member_id).is_some_and(|member| is_in_sync(txn, request, member))
    {
        txn.group.correction_initiators.retain(|initiator| !is_sender(initiator));
        txn.metadata_changed = true;
    }
}

/// Returns whether a report is based on the stored metadata.
///
/// Its epoch must have been issued, and its version must be the current one or the one last sent to
/// the member in this correction.
fn is_in_sync(txn: &GroupTxn<'_>, request: &HeartbeatRequest, member: &Member) -> bool {
    let epoch = request.member_epoch.to_epoch();
    if epoch > member.lease.member_epoch {
        return false;
    }
    let current = request.metadata_version == txn.stored_version && token_matches(request, &txn.stored_token);
    let matches_last_response = member.lease.sent_in_correction == txn.group.correction_started_at()
        && member.lease.sent_version == Some(request.metadata_version)
        && token_matches(request, member.lease.sent_token.as_deref().unwrap_or_default());
    current || (matches_last_response && !mutant!(AcknowledgementsVoid))
}

/// Handles a heartbeat from the accepted incarnation of a live member during a correction.
pub(crate) fn handle_report(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let id = &request.member_id;
    let (Some(member), Some(correction)) = (txn.member(id), &txn.group.metadata_correction) else {
        return Outcome::retry("the metadata correction has just ended");
    };
    let already_synchronised = member.has_synchronised(correction) && !mutant!(AcknowledgementsVoid);
    if is_divergent(txn, request) || (!already_synchronised && !is_in_sync(txn, request, member)) {
        accept_unsynchronised_report(txn, request);
        return Outcome::Assignment;
    }
    acknowledge(txn, id);
    ownership::check_and_accept(txn, request)
}

/// Renews the lease and accounts for the shards in an unsynchronised ownership report.
///
/// Free shards in the member's target are adopted: holding them would keep the correction open
/// forever. Other reported shards that the member does not own are put on hold. Nothing is released.
fn accept_unsynchronised_report(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let id = &request.member_id;
    let reported = ownership::reported_shards(request);
    // Omitting a shard stops extending its hold, but only a synchronised report lifts it.
    pin_hold_ends(txn, |hold| hold.member_id == *id && !reported.contains(hold.shard_index));
    membership::record_heartbeat(txn, request);
    let owned: ShardSet = request.owned_shards.iter().map(|shard| shard.shard_index).collect();
    let adopted: ShardSet = owned
        .iter()
        .filter(|shard| {
            txn.member(id).is_some_and(|member| !member.owns(*shard))
                && is_free_target(txn, id, *shard)
                && !mutant!(OwnTargetHeld)
        })
        .collect();
    if !adopted.is_empty()
        && let Some(member) = txn.change(id)
    {
        member.current.extend(adopted.iter());
        member.reported_ownership = true;
    }
    hold_member_shards(txn, request, &reported);
}

/// Ends the correction once the grace period is over and every live member has synchronised.
///
/// Correction holds and revocations that started by the end of the grace period must have ended
/// too. Later ones block only their own shards.
pub(crate) fn finish_if_complete(txn: &mut GroupTxn<'_>) {
    let Some(correction) = &txn.group.metadata_correction else {
        return;
    };
    let grace_period_end = txn.group.grace_period_end(correction, &txn.context.settings);
    if (grace_period_end > txn.now && !mutant!(NoGracePeriod)) || !txn.context.may_grant {
        return;
    }
    let all_synchronised = txn.group.live_members().all(|(_, member)| member.has_synchronised(correction));
    let held = txn.group.holds.iter().any(|hold| {
        hold.cause == HoldCause::LostWrites
            && hold.since <= grace_period_end
            && txn.group.is_hold_active(hold, txn.now)
    });
    let all_synchronised = all_synchronised || mutant!(CorrectionEndsUnsynchronised);
    if !all_synchronised || held || has_pending_grace_period_revocation(txn, grace_period_end) {
        return;
    }
    limits::resume_decay(txn);
    txn.group.metadata_correction = None;
    txn.metadata_changed = true;
    txn.emit(Transition::CorrectionEnded {});
}

/// Returns whether a member has yet to release shards that were revoked by `grace_period_end`.
fn has_pending_grace_period_revocation(txn: &GroupTxn<'_>, grace_period_end: Timestamp) -> bool {
    txn.group.live_members().any(|(id, member)| {
        let started_in_grace_period =
            member.rebalance_deadline_at.is_some_and(|at| at.plus(-member.timeout_ms()) <= grace_period_end);
        started_in_grace_period && member.owns_beyond_target(txn.group.targets.get(id))
    })
}

/// Returns members that stayed unsynchronised, or kept divergent shards, past their timeout.
pub(crate) fn stuck_members(txn: &GroupTxn<'_>) -> Vec<String> {
    let now = txn.now;
    let correction = txn.group.metadata_correction.as_ref();
    let is_stuck = |id: &str, member: &Member| {
        let not_synchronised = correction.is_some_and(|correction| {
            !member.has_synchronised(correction) && now.since(correction.requested_at) >= member.timeout_ms()
        });
        let diverges_for_too_long = txn.group.holds.iter().any(|hold| {
            is_own_correction_hold(txn, hold, id)
                && member.lease.divergent_shards.contains(hold.shard_index)
                && now.since(hold.since) >= member.timeout_ms()
        });
        not_synchronised || diverges_for_too_long
    };
    txn.group.live_members().filter(|(id, member)| is_stuck(id, member)).map(|(id, _)| id.clone()).collect()
}

/// Removes the initiator records that have expired.
pub(crate) fn prune_initiators(txn: &mut GroupTxn<'_>) {
    let kept = txn.group.correction_initiators.iter().filter(|initiator| {
        let expires_at = txn.group.initiator_expires_at(initiator, &txn.context.settings);
        expires_at.is_none_or(|at| at > txn.now)
    });
    if kept.clone().count() < txn.group.correction_initiators.len() {
        txn.group.correction_initiators = kept.cloned().collect();
        txn.metadata_changed = true;
    }
}

/// Copies the members' acknowledgements into the correction's `acknowledgedMembers` list.
pub(crate) fn update_acknowledged_members(txn: &mut GroupTxn<'_>) {
    let Some(correction) = &txn.group.metadata_correction else {
        return;
    };
    let acknowledged: Vec<String> = txn
        .group
        .live_members()
        .filter(|(_, member)| member.has_synchronised(correction))
        .map(|(id, _)| id.clone())
        .collect();
    if let Some(correction) = &mut txn.group.metadata_correction {
        correction.acknowledged_members = acknowledged;
    }
}

/// Stores the version and token sent to a member, for [`is_in_sync`].
pub(crate) fn record_response(txn: &mut GroupTxn<'_>, id: &str) {
    let version = txn.group.metadata_version;
    let token = txn.group.metadata_token.clone();
    let started_at = txn.group.correction_started_at();
    if let Some(member) = txn.touch(id) {
        member.lease.sent_in_correction = started_at;
        member.lease.sent_version = Some(version);
        member.lease.sent_token = Some(token);
    }
}

/// Fences members that timed out during a correction and puts their shards on hold.
pub(crate) fn fence_stuck(txn: &mut GroupTxn<'_>) {
    for id in stuck_members(txn) {
        let held = txn.member(&id).map(Member::ownership).unwrap_or_default();
        holds::set(txn, &id, &held, HoldCause::RebalanceTimeout, None);
        membership::terminate(txn, &id, MemberState::Fenced, Termination::NotSynchronised);
        txn.stats.rebalance_timeouts += 1;
    }
}
