//! Recovery after Redis loses writes (protocol: "Metadata correction").
//!
//! After a failover or restore, members may act on *divergent* state: versions, epochs and grants
//! that Redis no longer has. A correction suspends new grants, puts the shards those members claim
//! on hold, and waits until every live member has synchronised with the stored metadata.
//!
//! Its first lease period is the *grace period*. No member expires during it, because lease
//! renewals may be among the lost writes.

pub(crate) mod claims;

use rsc_protocol::heartbeat::{EPOCH_JOIN, EPOCH_LEAVE};
use rsc_protocol::{HeartbeatRequest, PROTOCOL_VERSION, Status, Timestamp};

use crate::engine::{Command, Outcome};
use crate::model::group::{Correction, CorrectionStarter, Group, HoldCause};
use crate::model::member::{Member};
use crate::config::{Settings, millis};
use crate::model::shard_set::{ShardSet};
use crate::engine::txn::{GroupTxn, Transition};
use crate::engine::{reconcile, holds, membership, ownership};

pub(crate) use crate::engine::correction::claims::{freeze_holds, hold_member_claims, hold_non_member_claims, is_free_target, lift_own_holds, own_holds};
use crate::engine::correction::claims::{is_own_correction_hold, pin_hold_ends};

/// An unknown member further ahead than this is assumed to belong to a different group.
const MAX_PLAUSIBLE_VERSION_LEAD: u64 = 1_000_000;

/// Returns whether the request carries a version, token or epoch that the stored metadata lacks.
pub(crate) fn evidence(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> Option<String> {
    let (version, reported) = (txn.stored_version, request.metadata_version);
    if reported > version && !planted!(HigherVersionIgnored) {
        return Some(format!("metadataVersion {reported} was reported but the record is at {version}"));
    }
    let member = txn.member(&request.member_id)?;
    if reported == version && !planted!(TokenIgnored) && !token_matches(request, &txn.stored_token) {
        return Some(format!("metadataVersion {version} was reported with another metadataToken"));
    }
    let epoch = u64::try_from(request.member_epoch).unwrap_or(0);
    (epoch > member.lease.member_epoch).then(|| {
        format!("memberEpoch {epoch} was reported but the record is at {}", member.lease.member_epoch)
    })
}

fn is_divergent(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    evidence(txn, request).is_some()
}

/// Compares metadata tokens. A missing token matches any other.
fn token_matches(request: &HeartbeatRequest, token: &str) -> bool {
    request.metadata_token.as_deref().is_none_or(|sent| sent.is_empty() || token.is_empty() || sent == token)
}

pub(crate) fn has_implausible_version(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    txn.member(&request.member_id).is_none()
        && request.metadata_version > txn.stored_version.saturating_add(MAX_PLAUSIBLE_VERSION_LEAD)
}

/// Starts or restarts a correction for a divergent request, if its sender is allowed to.
///
/// Each incarnation may do so once until it synchronises, so that a broken client cannot keep the
/// group in correction.
pub(crate) fn start_for_request(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    if !may_start(txn, request) {
        return;
    }
    txn.group.correction_starters.push(CorrectionStarter {
        member_id: request.member_id.clone(),
        instance_id: request.instance_id.clone(),
        started_at: txn.now,
    });
    start(txn, request.metadata_version);
}

fn may_start(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    let is_starter =
        txn.group.correction_starters.iter().any(|starter| {
            starter.member_id == request.member_id && starter.instance_id == request.instance_id
        });
    !has_implausible_version(txn, request)
        && (!is_starter || planted!(StartersForgotten))
        && !exceeds_start_limit(txn, request)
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
                && evidence(txn, request).is_some()
                && may_start(txn, request)
        }
        _ => false,
    })
}

/// Limits how many corrections unknown members and new incarnations start per retention period.
///
/// Otherwise a client that changes its id with every request could extend the grace period and grow
/// the metadata indefinitely. Accepted incarnations and the coordinator are not limited.
fn exceeds_start_limit(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    const MAX_STARTS_BY_UNKNOWN_MEMBERS: usize = 8;
    const MAX_STARTS_PER_MEMBER_ID: usize = 16;
    let starters = txn.group.correction_starters.iter();
    match txn.member(&request.member_id) {
        None => {
            let by_unknown = starters.filter(|starter| txn.member(&starter.member_id).is_none());
            by_unknown.count() >= MAX_STARTS_BY_UNKNOWN_MEMBERS
        }
        Some(member) => {
            let by_member = starters.filter(|starter| starter.member_id == request.member_id);
            member.instance_id != request.instance_id && by_member.count() >= MAX_STARTS_PER_MEMBER_ID
        }
    }
}

/// Starts a correction, or resets the age, acknowledgements and hold setters of the active one.
pub(crate) fn start(txn: &mut GroupTxn<'_>, observed: u64) {
    if planted!(SecondLossIgnored) && is_active(txn) {
        return;
    }
    let (now, version) = (txn.now, txn.group.metadata_version);
    let running = txn.group.metadata_correction.take();
    let again = running.is_some();
    // The start time identifies the correction, so a restart needs a different one.
    let requested_at = running.as_ref().map_or(now, |correction| now.max(correction.requested_at.plus(1)));
    let observed =
        running.as_ref().map_or(0, |correction| correction.observed_metadata_version).max(observed);
    txn.group.metadata_correction = Some(Correction {
        target_metadata_version: version,
        observed_metadata_version: observed.max(version),
        requested_at,
        updated_at: now,
        acknowledged_members: Vec::new(),
        hold_setters: Vec::new(),
    });
    txn.metadata_changed = true;
    txn.stats.corrections_started += 1;
    txn.stats.corrections_restarted += u64::from(again);
    txn.emit(Transition::CorrectionBegun { observed_metadata_version: observed.max(version), again });
}

pub(crate) fn is_active(txn: &GroupTxn<'_>) -> bool {
    txn.group.metadata_correction.is_some()
}

pub(crate) fn in_grace_period(txn: &GroupTxn<'_>) -> bool {
    let settings = &txn.context.settings;
    txn.group
        .metadata_correction
        .as_ref()
        .is_some_and(|correction| grace_period_end(settings, correction) > txn.now)
}

fn grace_period_end(settings: &Settings, correction: &Correction) -> Timestamp {
    correction.requested_at.plus(millis(settings.member_lease_ttl_ms))
}

/// How long a correction waits for this member.
fn sync_timeout_ms(member: &Member) -> i64 {
    millis(member.rebalance_timeout_ms.max(member.lease.member_lease_ttl_ms))
}

fn correction_id(txn: &GroupTxn<'_>) -> Option<Timestamp> {
    txn.group.metadata_correction.as_ref().map(|correction| correction.requested_at)
}

fn has_synchronised(member: &Member, correction: &Correction) -> bool {
    member.lease.synchronised_at_round == Some(correction.requested_at)
}

/// Returns the response status for an accepted heartbeat.
///
/// Joins and leaves get `OK` even during a correction, but with no shards assigned.
pub(crate) fn status(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> Status {
    let (Some(correction), Some(member)) =
        (&txn.group.metadata_correction, txn.member(&request.member_id).filter(|member| member.is_live()))
    else {
        return Status::Ok;
    };
    match request.member_epoch {
        EPOCH_JOIN | EPOCH_LEAVE => Status::Ok,
        _ if has_synchronised(member, correction) && !is_divergent(txn, request) => Status::RevokePending,
        _ => Status::SyncMetadata,
    }
}

/// Records that the member has synchronised.
pub(crate) fn acknowledge(txn: &mut GroupTxn<'_>, id: &str) {
    let Some(started_at) = correction_id(txn) else { return };
    if let Some(member) = txn.touch(id) {
        member.lease.synchronised_at_round = Some(started_at);
    }
}

/// Allows an incarnation to start corrections again once it sends a synchronised report.
///
/// A join does not qualify: a broken client could then loop through fence, rejoin and correction.
pub(crate) fn clear_starter(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let is_the_starter = |starter: &CorrectionStarter| {
        starter.member_id == request.member_id && starter.instance_id == request.instance_id
    };
    if txn.group.correction_starters.iter().any(is_the_starter)
        && txn.member(&request.member_id).is_some_and(|member| is_in_sync(txn, request, member))
    {
        txn.group.correction_starters.retain(|starter| !is_the_starter(starter));
        txn.metadata_changed = true;
    }
}

/// Returns whether a report is based on the stored metadata.
///
/// Its epoch must have been issued, and its version must be the current one or the one last sent to
/// the member in this correction.
fn is_in_sync(txn: &GroupTxn<'_>, request: &HeartbeatRequest, member: &Member) -> bool {
    let epoch = u64::try_from(request.member_epoch).unwrap_or(0);
    if epoch > member.lease.member_epoch {
        return false;
    }
    let current = request.metadata_version == txn.stored_version && token_matches(request, &txn.stored_token);
    let matches_last_response = member.lease.answered_at_round == correction_id(txn)
        && member.lease.answered_version == Some(request.metadata_version)
        && token_matches(request, member.lease.answered_token.as_deref().unwrap_or_default());
    current || (matches_last_response && !planted!(AcknowledgementsVoid))
}

/// Handles a heartbeat from the accepted incarnation of a live member during a correction.
pub(crate) fn handle_report(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let id = &request.member_id;
    let (Some(member), Some(correction)) = (txn.member(id), &txn.group.metadata_correction) else {
        return Outcome::retry("the metadata correction has just ended");
    };
    let already_synchronised = has_synchronised(member, correction) && !planted!(AcknowledgementsVoid);
    if is_divergent(txn, request) || (!already_synchronised && !is_in_sync(txn, request, member)) {
        accept_unsynchronised_report(txn, request);
        return Outcome::Assignment;
    }
    acknowledge(txn, id);
    ownership::check_and_accept(txn, request)
}

/// Renews the lease and accounts for the shards that an unsynchronised report claims.
///
/// Free shards in the member's target are adopted: holding them would keep the correction open
/// forever. Other claimed shards that the member does not own are put on hold. Nothing is released.
fn accept_unsynchronised_report(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let id = &request.member_id;
    let claims = ownership::claims(request);
    // Omitting a shard stops extending its hold, but only a synchronised report lifts it.
    pin_hold_ends(txn, |hold| hold.member_id == *id && !claims.contains(hold.shard_index));
    membership::record_heartbeat(txn, request);
    let owned: ShardSet = request.owned_shards.iter().map(|shard| shard.shard_index).collect();
    let adopted: ShardSet = owned
        .iter()
        .filter(|shard| {
            txn.member(id).is_some_and(|member| !member.owns(*shard))
                && is_free_target(txn, id, *shard)
                && !planted!(OwnTargetHeld)
        })
        .collect();
    if !adopted.is_empty()
        && let Some(member) = txn.change(id)
    {
        member.current.extend(adopted.iter());
        member.reported_ownership = true;
    }
    hold_member_claims(txn, request, &claims);
}

/// Ends the correction once the grace period is over and every live member has synchronised.
///
/// The correction's holds, and revocations started by the end of the grace period, must have ended
/// too.
pub(crate) fn finish_if_complete(txn: &mut GroupTxn<'_>) {
    let Some(correction) = &txn.group.metadata_correction else {
        return;
    };
    let grace_period_end = grace_period_end(&txn.context.settings, correction);
    if (grace_period_end > txn.now && !planted!(NoGracePeriod)) || !txn.context.may_grant {
        return;
    }
    let all_synchronised = txn.group.live_members().all(|(_, member)| has_synchronised(member, correction));
    let held = txn
        .group
        .holds
        .iter()
        .any(|hold| hold.cause == HoldCause::LostFuture && txn.group.is_hold_active(hold, txn.now));
    let all_synchronised = all_synchronised || planted!(CorrectionEndsUnsynchronised);
    if !all_synchronised || held || has_pending_grace_period_revocation(txn, grace_period_end) {
        return;
    }
    txn.group.metadata_correction = None;
    txn.metadata_changed = true;
    txn.emit(Transition::CorrectionEnded {});
}

fn has_pending_grace_period_revocation(txn: &GroupTxn<'_>, grace_period_end: Timestamp) -> bool {
    txn.group.live_members().any(|(id, member)| {
        let started_in_grace_period = member
            .rebalance_deadline_at
            .is_some_and(|at| at.plus(-sync_timeout_ms(member)) <= grace_period_end);
        started_in_grace_period && reconcile::owns_beyond_target(member, txn.group.targets.get(id))
    })
}

/// Returns members that stayed unsynchronised, or kept divergent claims, past their timeout.
pub(crate) fn stuck_members(txn: &GroupTxn<'_>) -> Vec<String> {
    let now = txn.now;
    let correction = txn.group.metadata_correction.as_ref();
    let is_stuck = |id: &str, member: &Member| {
        let not_synchronised = correction.is_some_and(|correction| {
            !has_synchronised(member, correction)
                && now.since(correction.requested_at) >= sync_timeout_ms(member)
        });
        let claims_for_too_long = txn.group.holds.iter().any(|hold| {
            is_own_correction_hold(txn, hold, id)
                && member.lease.lost_claims.contains(hold.shard_index)
                && now.since(hold.since) >= sync_timeout_ms(member)
        });
        not_synchronised || claims_for_too_long
    };
    txn.group.live_members().filter(|(id, member)| is_stuck(id, member)).map(|(id, _)| id.clone()).collect()
}

/// Returns the deadlines of the active correction: the grace period and the members' timeouts.
///
/// The end of the grace period is omitted once a later write exists; whatever still keeps the
/// correction open then has its own deadline.
pub(crate) fn deadlines(group: &Group, settings: &Settings) -> Vec<Timestamp> {
    let Some(correction) = &group.metadata_correction else {
        return Vec::new();
    };
    let grace_period_end = grace_period_end(settings, correction);
    let unsynchronised = group.live_members().filter(|(_, member)| !has_synchronised(member, correction));
    let claimed = group.holds.iter().filter_map(|hold| {
        let member = group.lease_followed_by(hold)?;
        Some(hold.since.plus(sync_timeout_ms(member)))
    });
    Some(grace_period_end)
        .filter(|end| *end > group.updated_at)
        .into_iter()
        .chain(unsynchronised.map(|(_, member)| correction.requested_at.plus(sync_timeout_ms(member))))
        .chain(claimed)
        .collect()
}

/// Returns when a starter entry expires, or `None` if it is only removed with its member.
///
/// The accepted incarnation's entry does not expire, or a broken client could start one correction
/// per retention period.
pub(crate) fn starter_expires_at(
    group: &Group,
    starter: &CorrectionStarter,
    settings: &Settings,
) -> Option<Timestamp> {
    let on_record = group.members.get(&starter.member_id);
    let is_its_member = on_record.is_some_and(|member| member.instance_id == starter.instance_id);
    (!is_its_member).then(|| starter.started_at.plus(millis(settings.stale_member_retention_ms)))
}

pub(crate) fn prune_starters(txn: &mut GroupTxn<'_>) {
    let (settings, now) = (&txn.context.settings, txn.now);
    let keep: Vec<bool> = txn
        .group
        .correction_starters
        .iter()
        .map(|starter| starter_expires_at(&txn.group, starter, settings).is_none_or(|at| at > now))
        .collect();
    txn.metadata_changed |= keep.contains(&false);
    let mut keep = keep.into_iter();
    txn.group.correction_starters.retain(|_| keep.next().unwrap_or(true));
}

/// Copies the members' acknowledgements into the correction's `acknowledgedMembers` list.
pub(crate) fn update_acknowledged_members(txn: &mut GroupTxn<'_>) {
    let Some(correction) = &txn.group.metadata_correction else {
        return;
    };
    let acknowledged: Vec<String> = txn
        .group
        .live_members()
        .filter(|(_, member)| has_synchronised(member, correction))
        .map(|(id, _)| id.clone())
        .collect();
    if let Some(correction) = &mut txn.group.metadata_correction {
        correction.acknowledged_members = acknowledged;
    }
}

/// Stores the version and token sent to a member, for [`is_in_sync`].
pub(crate) fn record_response(txn: &mut GroupTxn<'_>, id: &str) {
    let (version, token) = (txn.group.metadata_version, txn.group.metadata_token.clone());
    let started_at = correction_id(txn);
    if let Some(member) = txn.touch(id) {
        member.lease.answered_at_round = started_at;
        member.lease.answered_version = Some(version);
        member.lease.answered_token = Some(token);
    }
}

/// Fences members that timed out during a correction and puts their shards on hold.
pub(crate) fn fence_stuck(txn: &mut GroupTxn<'_>) {
    use rsc_protocol::admin::MemberState;
    for id in stuck_members(txn) {
        let held = txn.member(&id).map(Member::ownership).unwrap_or_default();
        holds::set(txn, &id, &held, HoldCause::RebalanceTimeout, None);
        membership::terminate(txn, &id, MemberState::Fenced, crate::model::member::Termination::NotSynchronised);
        txn.stats.rebalance_timeouts += 1;
    }
}
