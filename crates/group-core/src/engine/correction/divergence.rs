//! Holds on shards that clients report on the basis of lost writes.

use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, ShardSet, Timestamp};

use super::has_implausible_version;
use crate::engine::event::Transition;
use crate::engine::ownership;
use crate::engine::txn::GroupTxn;
use crate::model::group::{CorrectionParty, Hold, HoldCause};
use crate::model::member::Member;

/// Limits correction holds to this many plus four per shard, so that false reports cannot grow the
/// metadata indefinitely. No shard is granted during the grace period in any case.
const MAX_EXTRA_HOLDS: usize = 4_096;

/// Holds the shards of a divergent unknown, terminated or superseded sender for the grace period.
///
/// The sender's lease predates the loss and is not renewed, so it ends within that period.
pub(crate) fn hold_non_member_shards(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    let Some(correction) = &txn.group.metadata_correction else { return };
    let until = txn.group.grace_period_end(correction, &txn.context.settings);
    let is_ahead = request.metadata_version > txn.stored_version && !has_implausible_version(txn, request);
    if is_ahead && until > txn.now && request.member_epoch != HeartbeatEpoch::JOIN {
        set_holds(txn, request, &ownership::reported_shards(request), until, false);
    }
}

/// Sets the sender's holds, at most once per correction. See [`Hold::follows_lease`].
fn set_holds(
    txn: &mut GroupTxn<'_>,
    request: &HeartbeatRequest,
    shards: &ShardSet,
    until: Timestamp,
    follows_lease: bool,
) {
    let party =
        CorrectionParty { member_id: request.member_id.clone(), instance_id: request.instance_id.clone() };
    let now = txn.now;
    let Some(correction) = &txn.group.metadata_correction else {
        return;
    };
    if shards.is_empty() || correction.parties_with_holds.contains(&party) {
        return;
    }
    // The party's entry in `parties_with_holds` takes the space of one hold.
    let Some(room) = txn.group.hold_capacity(&party.member_id, party.instance_id.as_deref()).checked_sub(1)
    else {
        return;
    };
    if let Some(correction) = &mut txn.group.metadata_correction {
        correction.parties_with_holds.push(party);
        correction.updated_at = now;
    }
    let sequence = request.instance_id.as_ref().and(request.sequence);
    // After a restart of the correction, extend existing holds instead of duplicating them.
    let mut found = ShardSet::new();
    for hold in &mut txn.group.holds {
        if hold.cause == HoldCause::LostWrites
            && hold.follows_lease == follows_lease
            && hold.member_id == request.member_id
            && hold.instance_id == request.instance_id
            && shards.contains(hold.shard_index)
        {
            hold.until = hold.until.max(until);
            hold.sequence = hold.sequence.max(sequence);
            found.insert(hold.shard_index);
        }
    }
    let existing = txn.group.holds.iter().filter(|hold| hold.cause == HoldCause::LostWrites).count();
    let capacity = (4 * txn.group.read_set().len() + MAX_EXTRA_HOLDS).saturating_sub(existing);
    for shard_index in shards.minus(&found).iter().take(capacity.min(room)) {
        txn.group.holds.push(Hold {
            shard_index,
            member_id: request.member_id.clone(),
            instance_id: request.instance_id.clone(),
            sequence,
            cause: HoldCause::LostWrites,
            until,
            since: now,
            follows_lease,
        });
    }
    txn.metadata_changed = true;
    txn.emit(Transition::Held { member_id: request.member_id.clone(), shards: shards.to_string() });
}

/// Returns whether `shard` is in the member's target and neither owned by nor on hold for another.
pub(crate) fn is_free_target(txn: &GroupTxn<'_>, id: &str, shard: u32) -> bool {
    let is_on_hold_for_another = || {
        txn.group.holds.iter().any(|hold| {
            hold.shard_index == shard
                && txn.group.is_hold_active(hold, txn.now)
                && !is_own_correction_hold(txn, hold, id)
        })
    };
    txn.group.targets.get(id).is_some_and(|target| target.contains(shard))
        && !txn.is_owned_by_another(id, shard)
        && !txn.is_every_shard_on_hold()
        && !is_on_hold_for_another()
}

/// Returns whether `hold` is a correction hold of the accepted incarnation of the live member `id`.
pub(crate) fn is_own_correction_hold(txn: &GroupTxn<'_>, hold: &Hold, id: &str) -> bool {
    hold.follows_lease && hold.member_id == id && txn.member(id).is_some_and(Member::is_live)
}

/// Returns the shards on which the member's accepted incarnation has correction holds.
pub(crate) fn own_holds(txn: &GroupTxn<'_>, id: &str) -> ShardSet {
    let own = txn.group.holds.iter().filter(|hold| is_own_correction_hold(txn, hold, id));
    own.map(|hold| hold.shard_index).collect()
}

/// Holds shards that a live member reports but does not own. The holds follow its lease.
pub(crate) fn hold_member_shards(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest, reported: &ShardSet) {
    let id = &request.member_id;
    let Some(member) = txn.member(id) else { return };
    let lost = reported.minus(&member.ownership());
    let until = member.lease.member_lease_expires_at;
    set_holds(txn, request, &lost, until, true);
    store_divergent_shards(txn, id, &lost);
}

/// Stores which of the member's correction holds it still reports.
///
/// Shards without a hold are left out, so that the limit on holds also applies here.
pub(crate) fn store_divergent_shards(txn: &mut GroupTxn<'_>, id: &str, reported: &ShardSet) {
    let held: ShardSet = own_holds(txn, id).iter().filter(|shard| reported.contains(*shard)).collect();
    if txn.member(id).is_some_and(|member| member.lease.divergent_shards != held)
        && let Some(member) = txn.touch(id)
    {
        member.lease.divergent_shards = held;
    }
}

/// Lifts the member's correction holds on `shards`.
pub(crate) fn lift_own_holds_on(txn: &mut GroupTxn<'_>, id: &str, shards: &ShardSet) {
    let held: ShardSet = txn.group.holds.iter().map(|hold| hold.shard_index).collect();
    lift_own_holds(txn, id, &held.minus(shards));
}

/// Lifts the member's correction holds, except those on `still_reported`.
pub(crate) fn lift_own_holds(txn: &mut GroupTxn<'_>, id: &str, still_reported: &ShardSet) {
    let kept =
        txn.group.holds.iter().filter(|hold| {
            !is_own_correction_hold(txn, hold, id) || still_reported.contains(hold.shard_index)
        });
    if kept.clone().count() < txn.group.holds.len() {
        txn.group.holds = kept.cloned().collect();
        txn.metadata_changed = true;
    }
}

/// Detaches holds from the member's lease, so that a later incarnation cannot extend or lift them.
pub(crate) fn freeze_holds(txn: &mut GroupTxn<'_>, id: &str) {
    pin_hold_ends(txn, |hold| hold.member_id == id);
    for hold in &mut txn.group.holds {
        if hold.member_id == id && hold.follows_lease {
            hold.follows_lease = false;
            txn.metadata_changed = true;
        }
    }
}

/// Stores the current end of each matching hold in its `until` field.
pub(crate) fn pin_hold_ends(txn: &mut GroupTxn<'_>, filter: impl Fn(&Hold) -> bool) {
    let ends: Vec<Timestamp> = txn.group.holds.iter().map(|hold| txn.group.hold_end(hold)).collect();
    for (hold, end) in txn.group.holds.iter_mut().zip(ends) {
        if filter(hold) && hold.until != end {
            hold.until = end;
            txn.metadata_changed = true;
        }
    }
}
