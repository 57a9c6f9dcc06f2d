//! Validates and applies the shards that a heartbeat reports (protocol: "Heartbeat processing").

use std::collections::BTreeMap;

use rsc_protocol::admin::MemberState;
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{HeartbeatRequest, ShardProgress, ShardSet};

use super::command::Outcome;
use super::correction::divergence;
use super::event::Transition;
use super::txn::GroupTxn;
use super::{anomalies, holds, membership, reconcile};
use crate::model::group::HoldCause;
use crate::model::member::{Grant, Member, Revoking, Termination};
use crate::model::warning::WarningKind;

/// The ownership report in a heartbeat.
struct Report {
    owned: ShardSet,
    /// Revoked shards with unfinished work.
    draining: BTreeMap<u32, Revoking>,
}

/// Returns the shards that a request reports as owned or still draining.
pub(crate) fn reported_shards(request: &HeartbeatRequest) -> ShardSet {
    Report::from_request(request).shards().collect()
}

impl Report {
    fn from_request(request: &HeartbeatRequest) -> Self {
        Report {
            owned: request.owned_shards.iter().map(|shard| shard.shard_index).collect(),
            draining: request
                .revoking_shards
                .iter()
                .filter(|report| !report.is_finished() && !mutant!(DrainingCountsAsReleased))
                .map(|report| {
                    let revoking = Revoking { state: report.state, in_flight: report.in_flight };
                    (report.shard.shard_index, revoking)
                })
                .collect(),
        }
    }

    fn shards(&self) -> impl Iterator<Item = u32> + '_ {
        self.owned.iter().chain(self.draining.keys().copied())
    }

    fn contains(&self, shard: u32) -> bool {
        self.owned.contains(shard) || self.draining.contains_key(&shard)
    }
}

/// Accepts the report, or fences the member if it reports shards that it may not read.
///
/// The caller has checked the sender's identity and epoch.
pub(crate) fn check_and_accept(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) -> Outcome {
    let mut report = Report::from_request(request);
    let illegal = illegal_shards(txn, request, &report);
    if !illegal.is_empty() {
        return fence_for_illegal_report(txn, request, &report, &illegal);
    }
    membership::record_heartbeat(txn, request);
    if let Some(member) = txn.member(&request.member_id)
        && member.state == MemberState::Starting
        && let Some(member) = txn.change(&request.member_id)
    {
        member.state = MemberState::Active;
    }
    filter_divergent_shards(txn, request, &mut report);
    accept(txn, request, report);
    membership::finish_leave_if_released(txn, request);
    Outcome::Assignment
}

/// Accepts a leave's report, ignoring unowned shards so that a delayed copy cannot regain them.
pub(crate) fn accept_leave_report(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let Some(member) = txn.member(&request.member_id) else {
        return;
    };
    let mut report = Report::from_request(request);
    if !mutant!(LeaveReportUnfiltered) {
        report.owned = report.owned.iter().filter(|shard| member.owns(*shard)).collect();
        report.draining.retain(|shard, _| member.owns(*shard));
    }
    membership::record_heartbeat(txn, request);
    accept(txn, request, report);
}

/// Returns reported shards that the member neither owns nor could be granted now.
fn illegal_shards(txn: &GroupTxn<'_>, request: &HeartbeatRequest, report: &Report) -> ShardSet {
    let id = &request.member_id;
    let Some(member) = txn.member(id) else {
        return ShardSet::new();
    };
    let correcting = txn.group.is_correcting();
    let own_holds = if correcting { divergence::own_holds(txn, id) } else { ShardSet::new() };
    report
        .shards()
        .filter(|shard| {
            let allowed_by_correction =
                correcting && (own_holds.contains(*shard) || divergence::is_free_target(txn, id, *shard));
            !member.owns(*shard) && !allowed_by_correction && !reconcile::is_grantable(txn, id, *shard)
        })
        .collect()
}

/// During a correction, removes shards that are neither owned nor free targets from the report.
///
/// Those shards stay on hold. Holds on shards that are no longer reported are lifted.
fn filter_divergent_shards(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest, report: &mut Report) {
    if !txn.group.is_correcting() {
        return;
    }
    let id = &request.member_id;
    let reported: ShardSet = report.shards().collect();
    let allowed: ShardSet = reported
        .iter()
        .filter(|shard| {
            txn.member(id).is_some_and(|member| member.owns(*shard))
                || divergence::is_free_target(txn, id, *shard)
        })
        .collect();
    if !mutant!(HeldShardsAccepted) {
        report.owned = report.owned.iter().filter(|shard| allowed.contains(*shard)).collect();
        report.draining.retain(|shard, _| allowed.contains(*shard));
    }
    let lost = reported.minus(&allowed);
    divergence::lift_own_holds(txn, id, &lost);
    divergence::store_divergent_shards(txn, id, &lost);
}

fn fence_for_illegal_report(
    txn: &mut GroupTxn<'_>,
    request: &HeartbeatRequest,
    report: &Report,
    illegal: &ShardSet,
) -> Outcome {
    let id = &request.member_id;
    let read_set = txn.group.read_set();
    let mut suspect = txn.member(id).map(Member::ownership).unwrap_or_default();
    suspect.extend(report.shards().filter(|shard| read_set.contains(*shard)));
    let sequence = request.instance_id.as_ref().and(request.sequence);
    holds::set(txn, id, &suspect, HoldCause::OwnershipViolation, sequence);
    if let Some(member) = txn.touch(id) {
        member.lease.sequence = member.lease.sequence.max(sequence);
    }
    membership::terminate(txn, id, MemberState::Fenced, Termination::OwnershipViolation);
    txn.stats.ownership_violations += 1;
    anomalies::report(txn, WarningKind::FencedAgain, request);
    Outcome::fenced(format!(
        "reported {} without a grant: stop reading and rejoin with epoch 0",
        illegal.describe()
    ))
}

/// Stores the report and releases the shards it omits.
///
/// Grants newer than the report's version are kept, because the member has not seen them yet.
fn accept(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest, report: Report) {
    let id = &request.member_id;
    let (progress, dropped) = progress_rows(txn.group.key.stream_prefix(), request, &report);
    txn.stats.progress_rows_dropped += dropped;
    let Some(member) = txn.member(id) else { return };
    let stays = |shard: u32, grant: &Grant| {
        let is_newer =
            grant.metadata_version > request.metadata_version && !mutant!(OldReportReleasesNewGrant);
        report.contains(shard) || is_newer
    };
    let reports_ownership = !report.owned.is_empty() || !report.draining.is_empty();
    let differs = member.current != report.owned
        || member.revoking != report.draining
        || member.granted.iter().any(|(shard, grant)| !stays(*shard, grant))
        || (reports_ownership && !member.reported_ownership);
    let member = if differs { txn.change(id) } else { txn.touch(id) };
    let Some(member) = member else { return };
    member.lease.shard_progress = progress;
    if !differs {
        return;
    }
    let owned_before = member.ownership();
    member.granted.retain(|shard, grant| stays(*shard, grant));
    // A changed report is progress, so restart the tracking of unconfirmed grants.
    if member.current != report.owned {
        member.unconfirmed = None;
    }
    member.reported_ownership |= reports_ownership;
    member.current = report.owned;
    member.revoking = report.draining;
    let released = owned_before.minus(&member.ownership());
    if !released.is_empty() {
        if let Some(unconfirmed) = &mut member.unconfirmed {
            // The history shows only the first release of grants that the member never confirms.
            let was_logged = unconfirmed.logged;
            unconfirmed.logged = true;
            if was_logged {
                txn.still_unconfirmed.insert(id.clone());
            }
        }
        txn.bump_version();
        txn.stats.releases += u64::try_from(released.len()).unwrap_or(u64::MAX);
        txn.emit(Transition::Released { member_id: id.clone(), shards: released.to_string() });
        restart_rebalance_timeout(txn, id, &released);
    }
}

/// Restarts the timeout of a member that has requested one, if it has `released` a revoked shard.
///
/// The request covers one handler. A shard that was revoked later than the released one can have a
/// handler that also started later.
fn restart_rebalance_timeout(txn: &mut GroupTxn<'_>, id: &str, released: &ShardSet) {
    let target = txn.group.target(id);
    let now = txn.now;
    if let Some(member) = txn.touch(id)
        && member.requested_rebalance_timeout_ms.is_some()
        && !released.minus(&target).is_empty()
    {
        member.update_rebalance_deadline(Some(&target), now, true);
    }
}

/// Returns one progress row per shard of the accepted `report`, and the number of rows dropped.
///
/// No text of the client is stored as it is, so that a row has a fixed maximum size.
fn progress_rows(prefix: &str, request: &HeartbeatRequest, report: &Report) -> (Vec<ShardProgress>, u64) {
    let valid_id = |text: Option<&str>| Some(text?.parse::<EntryId>().ok()?.to_string());
    let mut seen = ShardSet::new();
    let rows: Vec<_> = request
        .shard_progress
        .iter()
        .filter(|row| report.contains(row.shard.shard_index) && seen.insert(row.shard.shard_index))
        .map(|row| ShardProgress {
            stream_key: shard_key(prefix, row.shard.shard_index),
            last_delivered_id: valid_id(row.last_delivered_id.as_deref()),
            last_acked_id: valid_id(row.last_acked_id.as_deref()),
            ..*row
        })
        .collect();
    let dropped = request.shard_progress.len() - rows.len();
    (rows, u64::try_from(dropped).unwrap_or(u64::MAX))
}
