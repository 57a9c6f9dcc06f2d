//! Limits the corrections that clients can start (protocol: "Progress").
//!
//! A correction suspends grants, and a client's evidence cannot be verified. Each start therefore
//! adds to a *debt*: twice the time for which it suspends grants. The debt is repaid in real time
//! while no correction runs, and evidence is ignored while it is too high.

use rsc_protocol::HeartbeatRequest;

use crate::config::millis;
use crate::engine::txn::GroupTxn;
use crate::model::group::Group;
use crate::model::size::{MAX_STARTER_BYTES, party_bytes};

const DEBT_PER_SUSPENDED_MS: i64 = 2;
/// The debt, in leases, at which a member's evidence is ignored.
const MEMBER_DEBT_LIMIT: i64 = 7;
/// The limit for other senders. It is lower, so that they cannot use up the members' allowance.
const NON_MEMBER_DEBT_LIMIT: i64 = 3;

/// These limit the size of `correction_starters`, whose entries last for the retention period.
const MAX_STARTS_BY_UNKNOWN_MEMBERS: usize = 8;
const MAX_STARTS_PER_MEMBER_ID: usize = 16;

/// Returns whether the limits allow the sender to start or restart a correction.
pub(super) fn allow_start(txn: &GroupTxn<'_>, request: &HeartbeatRequest) -> bool {
    let debt_is_below = |leases: i64| debt(txn) < txn.longest_lease().saturating_mul(leases);
    let starters = txn.group.correction_starters.iter();
    let sizes =
        starters.clone().map(|starter| party_bytes(&starter.member_id, starter.instance_id.as_deref()));
    if sizes.sum::<usize>() >= MAX_STARTER_BYTES {
        return false;
    }
    match txn.member(&request.member_id) {
        Some(member) if member.instance_id == request.instance_id => debt_is_below(MEMBER_DEBT_LIMIT),
        Some(_) => {
            let by_member = starters.filter(|starter| starter.member_id == request.member_id);
            debt_is_below(NON_MEMBER_DEBT_LIMIT) && by_member.count() < MAX_STARTS_PER_MEMBER_ID
        }
        None => {
            let by_unknown = starters.filter(|starter| txn.member(&starter.member_id).is_none());
            debt_is_below(NON_MEMBER_DEBT_LIMIT) && by_unknown.count() < MAX_STARTS_BY_UNKNOWN_MEMBERS
        }
    }
}

/// Adds the cost of starting a correction now, or of restarting the active one.
pub(super) fn charge_start(txn: &mut GroupTxn<'_>) {
    // A restart costs at most as much as a start, even if the clock has jumped in between.
    let lease = txn.longest_lease();
    let suspended =
        txn.group.correction_started_at().map_or(lease, |since| txn.now.since(since).clamp(0, lease));
    set_debt(txn, debt(txn).saturating_add(suspended.saturating_mul(DEBT_PER_SUSPENDED_MS)));
}

/// Must be called just before the active correction ends.
pub(super) fn resume_repayment(txn: &mut GroupTxn<'_>) {
    set_debt(txn, debt(txn));
}

/// Returns whether clients have restarted the active correction, or started it soon after another.
pub(crate) fn is_repeated(group: &Group) -> bool {
    let lease = millis(group.longest_lease.map_or(0, |longest| longest.ttl_ms));
    let times = group.correction_debt_until.zip(group.correction_started_at());
    times.is_some_and(|(until, started_at)| {
        until.since(started_at) > lease.saturating_mul(DEBT_PER_SUSPENDED_MS)
    })
}

/// Returns the debt in milliseconds. During a correction it keeps the value of the last start.
fn debt(txn: &GroupTxn<'_>) -> i64 {
    let at = txn.group.correction_started_at().unwrap_or(txn.now);
    txn.group.correction_debt_until.map_or(0, |until| until.since(at).max(0))
}

fn set_debt(txn: &mut GroupTxn<'_>, debt: i64) {
    txn.group.correction_debt_until = (debt > 0).then(|| txn.now.plus(debt));
}
