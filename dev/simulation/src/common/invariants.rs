//! Invariants checked on every commit.
//!
//! Each violation message starts with the name of the invariant.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use rsc_group_core::{
    Correction, Decision, Group, Hold, Loaded, RawFields, ShardSet, Termination, Transition,
    validate_transition,
};
use rsc_protocol::Timestamp;

use super::redis::Snapshot;

/// Checks the committed state and the transition from `before`.
#[must_use]
pub(crate) fn check_commit(before: &Group, decision: &Decision, now: Timestamp, lease: i64) -> Vec<String> {
    let after = &decision.group;
    let mut violations: Vec<String> = after.validate().iter().map(ToString::to_string).collect();
    violations.extend(validate_transition(before, after, now).iter().map(ToString::to_string));
    if after.clock_resets == before.clock_resets {
        drain_deadline_is_fixed(before, decision, &mut violations);
    }
    let now = engine_time(before, after, now);
    grace_period_suspends_expiry(before, after, now, lease, &mut violations);
    superseded_stays_fenced(before, decision, &mut violations);
    correction_ends_synchronised(before, decision, &mut violations);
    incarnation_starts_one_correction(after, &mut violations);
    divergent_shards_stay_on_hold(before, after, now, &mut violations);
    // Adopting a shard that the member already owns or reports does not count as a new grant.
    let is_new = |(shard, id): &(u32, String)| {
        let owned = before.members.get(id).is_some_and(|former| former.is_live() && former.owns(*shard));
        let reported = |member: &rsc_group_core::Member| {
            member.current.contains(*shard) || member.revoking.contains_key(shard)
        };
        !owned && !after.members.get(id).is_some_and(reported)
    };
    if in_grace_period(before.metadata_correction.as_ref(), now, lease)
        && new_grants(before, after).iter().any(is_new)
    {
        violations
            .push("no-grant-in-grace-period: shard granted in the first lease of a correction".to_owned());
    }
    violations
}

/// Returns the time at which a decision applied deadlines, given Redis time (protocol: "Clocks").
#[must_use]
pub(crate) fn engine_time(before: &Group, after: &Group, now: Timestamp) -> Timestamp {
    if after.clock_resets == before.clock_resets { now.max(before.updated_at) } else { now }
}

/// Checks that the stored fields load as the group that was decided.
#[must_use]
pub(crate) fn check_round_trip(
    decision: &Decision,
    fields: &RawFields,
    settings: &rsc_group_core::Settings,
) -> Option<String> {
    match rsc_group_core::load(&decision.group.key, fields, settings) {
        Ok(loaded) if loaded.group == decision.group => None,
        Ok(_) => Some("storage-round-trip: the loaded group differs from the committed one".to_owned()),
        Err(error) => Some(format!("storage-round-trip: failed to load the metadata: {error}")),
    }
}

/// Checks that an actor's cache equals the stored group if their versions are equal.
#[must_use]
pub(crate) fn check_cache(cached: &Loaded, stored: &Snapshot) -> Option<String> {
    (cached.store_version == stored.version && !stored.was_damaged && cached.group != stored.group)
        .then(|| "cache-matches-store: the cached group differs from the stored one".to_owned())
}

/// Returns the (shard, member) grants that are in `after` but not in `before`.
#[must_use]
pub(crate) fn new_grants(before: &Group, after: &Group) -> Vec<(u32, String)> {
    let mut grants = Vec::new();
    for (id, member) in after.live_members() {
        for (shard, grant) in &member.granted {
            let former = before.members.get(id).and_then(|former| former.granted.get(shard));
            if former.is_none_or(|former| former.metadata_version != grant.metadata_version) {
                grants.push((*shard, id.clone()));
            }
        }
    }
    grants
}

/// A new target assignment does not restart the rebalance timeout (protocol: "Shard handoff").
///
/// The release of a shard outside the member's target does, if the member has requested its timeout.
fn drain_deadline_is_fixed(before: &Group, decision: &Decision, violations: &mut Vec<String>) {
    let after = &decision.group;
    for (id, member) in after.live_members() {
        let same = before.members.get(id).filter(|former| {
            former.is_live() && former.join_metadata_version == member.join_metadata_version
        });
        if let Some(former) = same
            && let (Some(then), Some(now)) = (former.rebalance_deadline_at, member.rebalance_deadline_at)
            && then != now
            && !(member.requested_rebalance_timeout_ms.is_some()
                && has_released_outside_target(before, decision, id))
        {
            violations.push(format!("fixed-drain-deadline: the deadline of {id} moved from {then} to {now}"));
        }
    }
}

/// One commit can change the target before or after the release, so either target counts.
fn has_released_outside_target(before: &Group, decision: &Decision, id: &str) -> bool {
    // The ownership does not show the release of a shard that the same commit grants back.
    let mut released = ShardSet::new();
    for transition in &decision.transitions {
        if let Transition::Released { member_id, shards } = transition
            && member_id == id
        {
            released.extend(shards.split(',').filter_map(parse_shard_range).flatten());
        }
    }
    [before, &decision.group].into_iter().any(|group| !released.minus(&group.target(id)).is_empty())
}

/// Parses `0-3` or `7`.
fn parse_shard_range(text: &str) -> Option<RangeInclusive<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

fn in_grace_period(correction: Option<&Correction>, now: Timestamp, lease: i64) -> bool {
    correction.is_some_and(|correction| correction.requested_at.plus(lease) > now)
}

/// A correction lasts at least one lease, during which no member expires (protocol: "Metadata
/// correction").
fn grace_period_suspends_expiry(
    before: &Group,
    after: &Group,
    now: Timestamp,
    lease: i64,
    violations: &mut Vec<String>,
) {
    if !in_grace_period(before.metadata_correction.as_ref(), now, lease) {
        return;
    }
    if after.metadata_correction.is_none() {
        violations.push("correction-lasts-one-lease: a correction ended early".to_owned());
    }
    for (id, _) in before.live_members() {
        let expired = after
            .members
            .get(id)
            .is_none_or(|later| later.termination == Some(Termination::LeaseExpired) && !later.is_live());
        if expired {
            violations
                .push(format!("no-expiry-in-grace-period: {id} expired in the first lease of a correction"));
        }
    }
}

/// A correction ends only after every active member has synchronised (protocol: "Metadata
/// correction").
fn correction_ends_synchronised(before: &Group, decision: &Decision, violations: &mut Vec<String>) {
    let Some(correction) = &before.metadata_correction else { return };
    if decision.group.metadata_correction.is_some() || decision.stats.corrections_started > 0 {
        return;
    }
    for (id, member) in decision.group.live_members() {
        let joined_since = before.members.get(id).is_none_or(|former| {
            !former.is_live() || former.join_metadata_version != member.join_metadata_version
        });
        if !joined_since && member.lease.synchronised_in_correction != Some(correction.requested_at) {
            violations.push(format!("correction-ends-synchronised: {id} has not synchronised"));
        }
    }
}

/// An incarnation starts no second correction until it has synchronised (protocol: "Progress").
fn incarnation_starts_one_correction(group: &Group, violations: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for initiator in &group.correction_initiators {
        if !seen.insert((&initiator.member_id, &initiator.instance_id)) {
            violations
                .push(format!("one-correction-per-incarnation: {} started another", initiator.member_id));
        }
    }
}

/// A superseded incarnation never replaces its active successor.
fn superseded_stays_fenced(before: &Group, decision: &Decision, violations: &mut Vec<String>) {
    let after = &decision.group;
    let was_terminated = |id: &str| {
        let is_termination = |transition: &Transition| matches!(transition, Transition::MemberGone { member_id, .. } if member_id == id);
        decision.transitions.iter().any(is_termination)
    };
    for (id, member) in before.live_members().filter(|(id, _)| !was_terminated(id)) {
        let Some(later) = after.members.get(id).filter(|later| later.is_live()) else { continue };
        let back =
            member.superseded.iter().any(|former| Some(&former.instance_id) == later.instance_id.as_ref());
        if back && later.instance_id != member.instance_id {
            violations.push(format!("superseded-stays-fenced: {id} is {:?} again", later.instance_id));
        }
    }
}

/// While a member reports a shard whose grant was lost, the hold covers the member's lease
/// (protocol: "Shard holds").
fn divergent_shards_stay_on_hold(
    before: &Group,
    after: &Group,
    now: Timestamp,
    violations: &mut Vec<String>,
) {
    for (id, member) in after.live_members() {
        for shard in member.lease.divergent_shards.iter() {
            let mine =
                |hold: &&Hold| hold.shard_index == shard && hold.member_id == *id && hold.follows_lease;
            let covers = |hold: &Hold| after.hold_end(hold) >= member.lease.member_lease_expires_at;
            let was = before.holds.iter().any(|hold| mine(&hold) && before.hold_end(hold) > now);
            if was && after.holds.iter().filter(mine).any(|hold| !covers(hold)) {
                violations.push(format!("divergent-shards-stay-on-hold: {id} still reports shard {shard}"));
            }
        }
    }
}
