//! Limits the corrections that clients can start (protocol: "Progress").
//!
//! A correction suspends grants, and a client's evidence cannot be verified. Each start therefore
//! adds to the group's *penalty*: twice the time for which it suspends grants. The penalty decays
//! in real time while no correction runs, and evidence is ignored while it is too high.

use rsc_protocol::HeartbeatRequest;

use crate::config::millis;
use crate::engine::txn::GroupTxn;
use crate::model::group::Group;
use crate::model::size::{MAX_INITIATOR_BYTES, party_bytes};

const PENALTY_PER_SUSPENDED_MS: i64 = 2;
/// The penalty, in leases, at which a member's evidence is ignored.
const MEMBER_PENALTY_LIMIT: i64 = 7;
/// The limit for other senders. It is lower, so that they cannot use up the members' allowance.
const NON_MEMBER_PENALTY_LIMIT: i64 = 3;

/// These limit the size of `correction_initiators`, whose entries last for the retention period.
const MAX_STARTS_BY_UNKNOWN_MEMBERS: usize = 8;
const MAX_STARTS_PER_MEMBER_ID: usize = 16;

/// Returns whether the limits allow the sender to start or restart a correction.
pub(super) fn allow_start(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    let penalty_is_below = |leases: i64| penalty(txn) < txn.longest_lease().saturating_mul(leases);
    let initiators = txn.group.correction_initiators.iter();
    let sizes = initiators
        .clone()
        .map(|initiator| party_bytes(&initiator.member_id, initiator.instance_id.as_deref()));
    if sizes.sum::<usize>() >= MAX_INITIATOR_BYTES {
        return false;
    }
    match txn.member(&request.member_id) {
        Some(member) if member.instance_id == request.instance_id => penalty_is_below(MEMBER_PENALTY_LIMIT),
        Some(_) => {
            let by_member = initiators.filter(|initiator| initiator.member_id == request.member_id);
            penalty_is_below(NON_MEMBER_PENALTY_LIMIT) && by_member.count() < MAX_STARTS_PER_MEMBER_ID
        }
        None => {
            let by_unknown = initiators.filter(|initiator| txn.member(&initiator.member_id).is_none());
            penalty_is_below(NON_MEMBER_PENALTY_LIMIT) && by_unknown.count() < MAX_STARTS_BY_UNKNOWN_MEMBERS
        }
    }
}

/// Adds the cost of starting a correction now, or of restarting the active one.
pub(super) fn charge_start(txn: &mut GroupTxn<'_>) {
    // A restart costs at most as much as a start, even if the clock has jumped in between.
    let lease = txn.longest_lease();
    let suspended =
        txn.group.correction_started_at().map_or(lease, |since| txn.now.since(since).clamp(0, lease));
    set_penalty(txn, penalty(txn).saturating_add(suspended.saturating_mul(PENALTY_PER_SUSPENDED_MS)));
}

/// Lets the penalty decay from now on. Must be called just before the active correction ends.
pub(super) fn resume_decay(txn: &mut GroupTxn<'_>) {
    set_penalty(txn, penalty(txn));
}

/// Returns whether clients have restarted the active correction, or started it soon after another.
pub(crate) fn is_repeated(group: &Group) -> bool {
    let lease = millis(group.longest_lease.map_or(0, |longest| longest.ttl_ms));
    let times = group.correction_penalty_until.zip(group.correction_started_at());
    times.is_some_and(|(until, started_at)| {
        until.since(started_at) > lease.saturating_mul(PENALTY_PER_SUSPENDED_MS)
    })
}

/// Returns the penalty in milliseconds. During a correction it keeps the value of the last start.
fn penalty(txn: &GroupTxn<'_>) -> i64 {
    let at = txn.group.correction_started_at().unwrap_or(txn.now);
    txn.group.correction_penalty_until.map_or(0, |until| until.since(at).max(0))
}

fn set_penalty(txn: &mut GroupTxn<'_>, penalty: i64) {
    txn.group.correction_penalty_until = (penalty > 0).then(|| txn.now.plus(penalty));
}
