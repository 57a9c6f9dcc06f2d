//! The checks on one heartbeat, in the prescribed order (protocol: "Heartbeat processing").
//!
//! A heartbeat's *ownership report* lists the shards that the sender reads or is still draining.
//! A request is *divergent* if it reflects writes that Redis has lost; see [`correction`].

use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, PROTOCOL_VERSION, Status};

use super::command::Outcome;
use super::correction::divergence;
use super::txn::GroupTxn;
use super::{anomalies, correction, holds, membership, ownership};
use crate::model::warning::WarningKind;

/// Applies a heartbeat to the group. Its response is built after the whole batch has run.
pub(crate) fn handle(txn: &mut GroupTxn<'_>, path_member_id: &str, request: &HeartbeatRequest) -> Outcome {
    let outcome = check_and_apply(txn, path_member_id, request);
    if matches!(outcome, Outcome::Status(Status::FencedMemberEpoch | Status::UnknownMemberId, _)) {
        anomalies::report(txn, WarningKind::Zombie, request);
    }
    outcome
}

fn check_and_apply(txn: &mut GroupTxn<'_>, path_member_id: &str, request: &HeartbeatRequest) -> Outcome {
    let id = request.member_id.as_str();
    if request.protocol_version != PROTOCOL_VERSION {
        let reason = format!(
            "protocolVersion {} is not supported; expected {PROTOCOL_VERSION}",
            request.protocol_version
        );
        return Outcome::Status(Status::UnsupportedProtocol, reason);
    }
    if path_member_id != id {
        return Outcome::Status(Status::InvalidRequest, "memberId in path and body differ".to_owned());
    }
    if request.member_epoch < HeartbeatEpoch::LEAVE {
        let reason = format!("invalid memberEpoch {}: send 0 to join or -1 to leave", request.member_epoch);
        return Outcome::Status(Status::InvalidRequest, reason);
    }
    if txn.group.provisioning_pending {
        return Outcome::retry("the group's streams are still being created");
    }
    holds::lift_if_stopped(txn, request);
    if let Some(outcome) = membership::check_sequence(txn, request) {
        return outcome;
    }
    // Any sender can reveal lost writes, but its identity still determines the response.
    if correction::is_divergent(txn, request) {
        txn.stats.evidence_of_loss += 1;
        correction::start_for_request(txn, request);
    }
    if txn.member(id).is_none() {
        divergence::hold_non_member_shards(txn, request);
        return membership::handle_unknown(txn, request);
    }
    if let Some(outcome) = membership::check_incarnation(txn, request) {
        divergence::hold_non_member_shards(txn, request);
        return outcome;
    }
    if txn.member(id).is_some_and(|member| !member.is_live()) {
        divergence::hold_non_member_shards(txn, request);
        return membership::handle_terminated(txn, request);
    }
    if request.member_epoch == HeartbeatEpoch::JOIN {
        let outcome = membership::handle_live_member_join(txn, request);
        if matches!(outcome, Outcome::Assignment) {
            anomalies::report(txn, WarningKind::KeepsJoining, request);
        }
        return outcome;
    }
    if request.member_epoch == HeartbeatEpoch::LEAVE {
        return membership::leave(txn, request);
    }
    if let Some(outcome) = membership::check_epoch(txn, request) {
        return outcome;
    }
    correction::clear_initiator(txn, request);
    if txn.group.is_correcting() {
        return correction::handle_report(txn, request);
    }
    ownership::check_and_accept(txn, request)
}
