//! What time alone does (protocol 4.1 rule 1).

use std::collections::BTreeSet;

use rsc_protocol::Timestamp;
use rsc_protocol::admin::MemberState;
use rsc_protocol::resharding::MigrationState;

use crate::group::{Group, HoldCause, RoutingCap};
use crate::member::{Member, Termination};
use crate::settings::millis;
use crate::turn::{GroupTxn, Transition};
use crate::{correction, holds, membership, warnings};

/// Terminal members that a record remembers at most, whatever the retention.
const MAX_TERMINATED_MEMBERS: usize = 1_000;

/// What the history calls it when a migration waits anew for producers, because Redis time jumped.
const RESTART_WAIT_STEP: &str = "wait-anew";

/// Expires live members whose lease is over, fences stuck drainers, prunes old terminal members, unless this
/// instance has been out of service; keeps the recorded routing lease true (protocol 7).
///
/// `loss_is_known`: this very turn will begin a correction round.
pub(crate) fn run(txn: &mut GroupTxn<'_>, correction_pending: bool) {
    // A young round is the sign of a loss that took lease renewals with it (protocol 4.1.1).
    let in_grace_period = correction::in_grace_period(txn) && !planted!(ExpiryDuringGracePeriod);
    // Time that runs backwards expires nobody (protocol 2): the record's last instant, which stands in for it, may
    // lie hours after the last word of everybody.
    let runs_backwards = txn.context.now < txn.now;
    let enforce_timeouts =
        txn.context.may_expire && !in_grace_period && !correction_pending && !runs_backwards;
    debug_assert!(!txn.is_idle() || no_deadline_passed(txn), "somebody is due before the group's quiet ends");
    if enforce_timeouts && !txn.is_idle() {
        expire(txn);
        fence_stuck_drainers(txn);
        correction::fence_stuck(txn);
        prune(txn);
    }
    holds::remove_expired(txn);
    warnings::remove_expired(txn);
    if txn.group.grants_from.is_some_and(|from| txn.now >= from) {
        txn.group.grants_from = None;
        txn.metadata_changed = true;
    }
    correction::prune_starters(txn);
    correction::finish_if_complete(txn);
    if !txn.context.may_grant {
        restart_routing_lease_waits(txn);
    }
    update_routing_lease(txn);
}

/// Whether time alone has nothing to do with any member: what a quiet group is spared.
fn no_deadline_passed(txn: &GroupTxn<'_>) -> bool {
    let deadline = txn.group.next_deadline(&txn.context.settings);
    deadline.is_none_or(|deadline| txn.now < deadline) && !has_excess_terminated_members(&txn.group)
}

/// Whether the next turn has to forget some of those that are gone.
pub(crate) fn has_excess_terminated_members(group: &Group) -> bool {
    group.members.values().filter(|member| !member.is_live()).count() > MAX_TERMINATED_MEMBERS
}

fn members_where(txn: &GroupTxn<'_>, due: impl Fn(&Member) -> bool) -> Vec<String> {
    txn.group.members.iter().filter(|(_, member)| due(member)).map(|(id, _)| id.clone()).collect()
}

/// A leaver that falls silent expires too: it must not block its shards until the rebalance timeout.
fn expire(txn: &mut GroupTxn<'_>) {
    let now = txn.now;
    for id in members_where(txn, |member| member.is_live() && member.lease.member_lease_expires_at <= now) {
        membership::terminate(txn, &id, MemberState::Expired, Termination::LeaseExpired);
        txn.stats.leases_expired += 1;
    }
}

/// Protocol 4.2: who drains for too long is fenced, and **all** it holds goes on hold until its lease would
/// have run out: it may still be reading the shards it was entitled to.
fn fence_stuck_drainers(txn: &mut GroupTxn<'_>) {
    let now = txn.now;
    let stuck = members_where(txn, |member| {
        member.is_live() && member.rebalance_deadline_at.is_some_and(|at| at <= now)
    });
    for id in stuck {
        let mut held = txn.member(&id).map(Member::ownership).unwrap_or_default();
        if planted!(HoldOnlyRevokedShards) {
            held = held.minus(&txn.group.target(&id));
        }
        holds::set(txn, &id, &held, HoldCause::RebalanceTimeout, None);
        membership::terminate(txn, &id, MemberState::Fenced, Termination::RebalanceTimeout);
        txn.stats.rebalance_timeouts += 1;
        warnings::report_rebalance_timeout(txn, &id);
    }
}

fn prune(txn: &mut GroupTxn<'_>) {
    let retention = millis(txn.context.settings.stale_member_retention_ms);
    let now = txn.now;
    let stale = members_where(txn, |member| {
        !member.is_live() && member.terminated_at.is_none_or(|at| now.since(at) >= retention)
    });
    let stale = stale.into_iter().chain(excess_terminated_members(txn)).collect::<BTreeSet<_>>();
    txn.group.members.retain(|id, _| !stale.contains(id));
    for id in stale {
        txn.group.correction_starters.retain(|starter| starter.member_id != id);
        txn.touched.shift_remove(&id);
        txn.removed.push(id);
        txn.metadata_changed = true;
    }
}

/// The oldest terminal members beyond what a record remembers: clients that come and go under ever new names
/// must not fill it within the retention.
fn excess_terminated_members(txn: &GroupTxn<'_>) -> Vec<String> {
    let mut terminal: Vec<_> = txn
        .group
        .members
        .iter()
        .filter(|(_, member)| !member.is_live())
        .map(|(id, member)| (member.terminated_at, id))
        .collect();
    let excess = terminal.len().saturating_sub(MAX_TERMINATED_MEMBERS);
    terminal.sort_unstable();
    terminal.into_iter().take(excess).map(|(_, id)| id.clone()).collect()
}

/// Redis time jumped, and the instants from which producers' leases are counted have lost their meaning: a count that was
/// handed out before may be in use for a whole lease from now on. What waits for that waits anew (protocol 2, 6, 7).
fn restart_routing_lease_waits(txn: &mut GroupTxn<'_>) {
    let now = txn.now;
    // A jump is seen by every turn of one lease; not each of them has to write.
    let tolerated = millis(txn.context.settings.member_lease_ttl_ms / 4);
    let is_before_the_jump = |since: Timestamp| now.since(since) > tolerated;
    if let Some(cap) = txn.group.routing_cap.as_mut().filter(|cap| is_before_the_jump(cap.since)) {
        cap.since = now;
        txn.metadata_changed = true;
    }
    let shard_count = txn.group.shard_count;
    let running = txn.group.active_resharding_id.as_ref().and_then(|id| txn.group.migrations.get_mut(id));
    // Once shards are being drained the wait is over; on the way back it begins with the former count.
    let waiting = running
        .filter(|it| matches!(it.state, MigrationState::Active | MigrationState::RollingBack))
        .filter(|it| it.activated_at.is_some_and(is_before_the_jump));
    let Some(migration) = waiting else { return };
    migration.activated_at = Some(now);
    let (resharding_id, state) = (migration.resharding_id.clone(), migration.state);
    txn.emit(Transition::MigrationStep { resharding_id, step: RESTART_WAIT_STEP, state, shard_count });
    txn.bump_version();
}

/// Raises the recorded routing lease before a longer one is handed out, and lowers it only once the longest one that may
/// be out has run out (protocol 7). Another instance may hand out more than this one does and say nothing of it, so
/// lowering takes two steps: first the record forbids longer leases, which everybody obeys who reads it; and when the
/// last one that was handed out before has run out, it forgets them.
fn update_routing_lease(txn: &mut GroupTxn<'_>) {
    let (configured, now) = (txn.context.settings.routing_cache_ttl_ms, txn.now);
    let (cap, longest) = (txn.group.routing_cap_ms(), txn.group.max_routing_cache_ttl_ms);
    // Who raised it last may still be there: then it would be raised again at once.
    let cap_age = txn.group.routing_cap.map(|cap| now.since(cap.since));
    let may_lower =
        txn.context.routing_ttl_age_ms > longest && cap_age.is_none_or(|age| age > millis(longest));
    if configured > cap {
        txn.group.max_routing_cache_ttl_ms = longest.max(configured);
        txn.group.routing_cap = Some(RoutingCap { cache_ttl_ms: configured, since: now });
    } else if txn.group.longer_routing_leases_end().is_some_and(|end| end <= now) {
        txn.group.max_routing_cache_ttl_ms = cap;
    } else if configured < cap && may_lower {
        txn.group.routing_cap = Some(RoutingCap { cache_ttl_ms: configured, since: now });
    } else {
        return;
    }
    txn.metadata_changed = true;
}
