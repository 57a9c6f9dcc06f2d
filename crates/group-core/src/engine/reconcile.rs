//! Reconciles each member with the target assignment (protocol: "Shard handoff").
//!
//! As in Kafka's KIP-848, a new group epoch yields a new target, and each member converges on it
//! through its own heartbeats. A shard is granted once its former owner has released it. Unlike in
//! Kafka, a member gets its new epoch and its free shards while it is still releasing others.
//! <https://cwiki.apache.org/confluence/display/KAFKA/KIP-848%3A+The+Next+Generation+of+the+Consumer+Rebalance+Protocol>

use std::collections::BTreeSet;

use rsc_protocol::{AssignedShard, ShardSet};

use super::correction::divergence;
use super::event::Transition;
use super::txn::GroupTxn;
use crate::assignor;
use crate::model::group::Group;
use crate::model::member::{Grant, Member, UnconfirmedGrants};

/// Returns whether `shard` is in the member's target and can safely be granted now.
pub(crate) fn is_grantable(txn: &GroupTxn<'_>, id: &str, shard: u32) -> bool {
    may_grant(txn)
        && txn.group.targets.get(id).is_some_and(|target| target.contains(shard))
        && (mutant!(HoldsSkipped) || !txn.group.is_on_hold(shard, txn.now))
        && !txn.is_owned_by_another(id, shard)
}

/// Like [`is_grantable`] for a response, and for a shard that is in a member's target but not its own yet.
///
/// Thousands of shards can be pending at once, so it scans neither the members nor the holds for each.
fn is_free(txn: &GroupTxn<'_>, shard: u32) -> bool {
    may_grant(txn) && (mutant!(HoldsSkipped) || !txn.awaits_hold(shard)) && !txn.awaits_release(shard)
}

fn may_grant(txn: &GroupTxn<'_>) -> bool {
    txn.context.may_grant
        && txn.context.replicas_in_sync
        && !txn.is_every_shard_on_hold()
        && !txn.group.is_correcting()
}

/// Recomputes the target assignment if it is outdated or invalid.
///
/// Besides changes in this transaction, this repairs targets left by another implementation.
pub(crate) fn update_target_assignment(txn: &mut GroupTxn<'_>) {
    let known_valid = txn.only_touched_members_changed() || (txn.is_idle() && !txn.metadata_changed);
    debug_assert!(!known_valid || txn.group.has_valid_targets(), "a previous decision left invalid targets");
    let is_outdated = txn.membership_changed || txn.backlog_changed || is_rebalance_due(txn);
    if is_outdated || !(known_valid || txn.group.has_valid_targets()) {
        compute_target_assignment(txn);
    }
}

/// Gives the members their share who have waited for the end of a correction.
pub(crate) fn resume_rebalance(txn: &mut GroupTxn<'_>) {
    if is_rebalance_due(txn) {
        compute_target_assignment(txn);
    }
}

fn is_rebalance_due(txn: &GroupTxn<'_>) -> bool {
    txn.group.assignment_epoch < txn.group.group_epoch && !is_near_failover(txn)
}

/// Returns whether Redis may be about to lose writes, or has just lost some. No shard is granted meanwhile.
fn is_near_failover(txn: &GroupTxn<'_>) -> bool {
    !txn.context.replicas_in_sync || txn.group.is_correcting()
}

/// Returns those of `members` among whom the shards are divided now.
///
/// A shard that is revoked for a new member would have no owner until it can be granted, which after a failover
/// takes over a lease. The members that have no target yet therefore wait, while any other has a shard to lose.
fn sharing_members<'m>(txn: &GroupTxn<'_>, members: &[&'m str]) -> Vec<&'m str> {
    let has_target = |id: &&str| txn.group.targets.get(*id).is_some_and(|target| !target.is_empty());
    let owns_shards =
        |id: &str| txn.member(id).is_some_and(|member| member.iter_ownership().next().is_some());
    let incumbents = || members.iter().copied().filter(has_target);
    if is_near_failover(txn) && incumbents().any(owns_shards) {
        incumbents().collect()
    } else {
        members.to_vec()
    }
}

/// Returns each `n` for which the shards `0..n` must be balanced too, because the others wait for them.
///
/// Every resize and every seek leaves the watermark behind for a moment, and a scale-in keeps its
/// empty shards until producers have followed. That alone is no reason to move a shard.
fn tiers(txn: &GroupTxn<'_>, members: &[&str]) -> BTreeSet<u32> {
    let group = &txn.group;
    let has_same_members = group.targets.keys().eq(members);
    // Removed shards retire together, unless some group has a backlog in them.
    let is_retiring = group.active_migration().is_some_and(|migration| !migration.retired.is_empty());
    let has_backlog = txn.backlog_changed || group.ordering.has_backlog() || is_retiring;
    if has_same_members && !has_backlog { BTreeSet::new() } else { group.ordering.workable_shard_counts() }
}

fn compute_target_assignment(txn: &mut GroupTxn<'_>) {
    let group = &txn.group;
    let members: Vec<&str> = group
        .members
        .iter()
        .filter(|(_, member)| member.state.is_assignable())
        .map(|(id, _)| id.as_str())
        .collect();
    let sharing = sharing_members(txn, &members);
    let mut targets = assignor::assign_for_group(
        group,
        &txn.returning,
        &group.targets,
        &sharing,
        group.assignable_shards(),
        &tiers(txn, &members),
    );
    let is_postponed = sharing.len() < members.len();
    for waiting in members.iter().filter(|id| is_postponed && sharing.binary_search(id).is_err()) {
        targets.insert((*waiting).to_owned(), ShardSet::new());
    }
    let members = members.len();
    if !txn.membership_changed && targets != group.targets {
        txn.change_membership();
    }
    if targets != txn.group.targets {
        let moved = targets
            .iter()
            .map(|(id, target)| match txn.group.targets.get(id) {
                Some(before) => target.minus(before).len(),
                None => target.len(),
            })
            .sum();
        txn.bump_version();
        txn.emit(Transition::TargetChanged { moved, members });
        txn.group.targets = targets;
    }
    if txn.group.assignment_epoch != txn.group.group_epoch {
        txn.bump_version();
        txn.group.assignment_epoch = txn.group.group_epoch;
    }
    if is_postponed {
        // The difference tells every coordinator that a rebalance is still to come.
        txn.bump_version();
        txn.group.group_epoch += 1;
    }
}

/// The shards a member may read, is waiting for, and must release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberView {
    pub(crate) assigned: ShardSet,
    pub(crate) pending: ShardSet,
    pub(crate) revoking: ShardSet,
}

/// A [`MemberView`] as a response carries it, with the fencing tokens of the assigned shards.
pub(crate) struct MemberAssignment {
    pub(crate) assigned: Vec<AssignedShard>,
    pub(crate) pending: ShardSet,
    pub(crate) revoking: ShardSet,
}

/// Returns the member's view and the new grants it requires, without changing state.
fn plan_view(txn: &GroupTxn<'_>, id: &str) -> (MemberView, ShardSet) {
    let Some(member) = txn.member(id) else {
        return (MemberView::default(), ShardSet::new());
    };
    let target = txn.group.target(id);
    let revoking = member.iter_ownership().filter(|shard| !target.contains(*shard)).collect();
    let mut assigned = ShardSet::new();
    let mut pending = ShardSet::new();
    let mut granted = ShardSet::new();
    for shard in target.iter() {
        let grant = member.granted.get(&shard);
        let is_reading = member.current.contains(shard) && grant.is_none();
        // A revoked grant must be reissued: the member's release may still be in transit.
        let (allowed, needs_grant) = match grant {
            Some(grant) if !grant.revoked || mutant!(RevokedGrantKeepsVersion) => (true, false),
            Some(_) => {
                let may = txn.context.may_grant && txn.context.replicas_in_sync;
                (may && !txn.group.is_on_hold(shard, txn.now), true)
            }
            None if is_reading || member.owns(shard) => (true, true),
            None => (is_free(txn, shard), true),
        };
        if !allowed {
            pending.insert(shard);
            continue;
        }
        assigned.insert(shard);
        if needs_grant {
            granted.insert(shard);
        }
    }
    (MemberView { assigned, pending, revoking }, granted)
}

/// Returns the view a response would contain now.
pub(crate) fn view(txn: &GroupTxn<'_>, id: &str) -> MemberView {
    plan_view(txn, id).0
}

/// Grants the member its free target shards and revokes the rest.
///
/// Call this only when building a response that the member will act on.
pub(crate) fn grant(txn: &mut GroupTxn<'_>, id: &str) -> MemberAssignment {
    let (MemberView { assigned, pending, revoking }, granted) = plan_view(txn, id);
    if !granted.is_empty() {
        record_grants(txn, id, &granted);
    }
    mark_revoked(txn, id, &assigned);
    MemberAssignment { assigned: with_tokens(&txn.group, &assigned), pending, revoking }
}

/// Replaces [`grant`] during a correction, which follows a loss of writes in Redis. The member keeps
/// only the target shards that it owns and has reported.
pub(crate) fn retain_reported(txn: &mut GroupTxn<'_>, id: &str, reported: &ShardSet) -> MemberAssignment {
    let target = txn.group.target(id);
    let owned = txn.member(id).map(Member::ownership).unwrap_or_default();
    let assigned: ShardSet =
        target.iter().filter(|shard| owned.contains(*shard) && reported.contains(*shard)).collect();
    // A shard owned without a grant needs one, or a delayed report would release it. If another
    // incarnation has a hold on the shard, the grant waits; the hold protects the shard meanwhile.
    let is_adopted = |shard: &u32| txn.member(id).is_some_and(|member| !member.granted.contains_key(shard));
    let adopted: ShardSet = assigned.iter().filter(is_adopted).collect();
    if !adopted.is_empty() && !txn.is_every_shard_on_hold() {
        divergence::lift_own_holds_on(txn, id, &adopted);
        let grantable: ShardSet =
            adopted.iter().filter(|shard| !txn.group.is_on_hold(*shard, txn.now)).collect();
        if !grantable.is_empty() {
            record_grants(txn, id, &grantable);
        }
    }
    mark_revoked(txn, id, &assigned);
    let pending = target.minus(&assigned);
    let revoking = owned.minus(&target);
    MemberAssignment { assigned: with_tokens(&txn.group, &assigned), pending, revoking }
}

/// Marks grants missing from `assigned` as revoked. They stay owned until the member releases them.
fn mark_revoked(txn: &mut GroupTxn<'_>, id: &str, assigned: &ShardSet) {
    let is_new = |member: &Member| {
        member.granted.iter().any(|(shard, grant)| !assigned.contains(*shard) && !grant.revoked)
    };
    if txn.member(id).is_some_and(is_new)
        && let Some(member) = txn.change(id)
    {
        if mutant!(ResponseOverwritesGranted) {
            member.granted.retain(|shard, _| assigned.contains(*shard));
        }
        for (shard, grant) in &mut member.granted {
            grant.revoked |= !assigned.contains(*shard);
        }
    }
}

fn with_tokens(group: &Group, shards: &ShardSet) -> Vec<AssignedShard> {
    let token = |shard_index| group.fencing_tokens.get(&shard_index).copied();
    shards
        .iter()
        .map(|shard_index| AssignedShard { shard_index, fencing_token: token(shard_index) })
        .collect()
}

fn record_grants(txn: &mut GroupTxn<'_>, id: &str, shards: &ShardSet) {
    txn.bump_version();
    let metadata_version = txn.group.metadata_version;
    let token = txn.next_fencing_token();
    txn.group.fencing_tokens.extend(shards.iter().map(|shard| (shard, token)));
    if let Some(member) = txn.change(id) {
        let grant = Grant { metadata_version, revoked: false };
        member.granted.extend(shards.iter().map(|shard| (shard, grant)));
    }
    txn.stats.grants += u64::try_from(shards.len()).unwrap_or(u64::MAX);
    txn.emit(Transition::Granted { member_id: id.to_owned(), shards: shards.to_string() });
}

/// Updates rebalance deadlines and unconfirmed grants after a metadata change.
pub(crate) fn update_members(txn: &mut GroupTxn<'_>) {
    track_unconfirmed_grants(txn);
    if txn.only_touched_members_changed() {
        for id in &txn.touched {
            if let Some(member) = txn.group.members.get_mut(id) {
                member.update_rebalance_deadline(txn.group.targets.get(id), txn.now, false);
            }
        }
    } else {
        let restart = mutant!(TargetResetsRebalanceDeadline) && txn.membership_changed;
        txn.group.update_rebalance_deadlines(txn.now, restart);
        txn.group.clear_confirmed_grants();
    }
}

/// Tracks since when each member has had grants that it does not report.
fn track_unconfirmed_grants(txn: &mut GroupTxn<'_>) {
    let now = txn.now;
    let targets = &txn.group.targets;
    let track = |id: &String, member: &mut Member| {
        let is_unconfirmed =
            targets.get(id).is_some_and(|target| member.iter_unconfirmed(target).next().is_some());
        member.unconfirmed = is_unconfirmed
            .then(|| member.unconfirmed.unwrap_or(UnconfirmedGrants { since: now, logged: false }));
    };
    if txn.membership_changed {
        for (id, member) in txn.group.members.iter_mut() {
            track(id, member);
        }
        return;
    }
    for id in &txn.touched {
        if let Some(member) = txn.group.members.get_mut(id) {
            track(id, member);
        }
    }
}
