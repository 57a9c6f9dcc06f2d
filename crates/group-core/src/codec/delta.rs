//! Partial writes for large groups (storage format 3, ADR 0007).
//!
//! Instead of rewriting the snapshot, a partial write stores the group-level fields in `group` and
//! each changed member in `member:<memberId>`. These fields form the *delta*, which a load applies
//! on top of the snapshot. A full write replaces the delta when it grows too large.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use rsc_protocol::ShardSet;
use rsc_protocol::StoreRevision;
use serde::{Deserialize, Serialize};

use super::error::{LoadError, parse_field};
use super::member::StoredMember;
use super::snapshot;
use super::snapshot::StoredGroup;
use super::types::{Delta, GROUP_FIELD, Loaded, MEMBER_FIELD_PREFIX, RawFields};
use super::write::WriteKind;
use crate::config::{PartialWrites, Settings};
use crate::model::group::Group;
use crate::model::member::{LeaseState, Member};
use crate::model::member_map::MemberIds;

/// This many shards take about as much space in a snapshot as one member without shards.
const SHARDS_PER_MEMBER_SIZE: usize = 6;

/// The value of `member:<memberId>`. An absent `member` marks a removal.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MemberField {
    store_revision: StoreRevision,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member: Option<StoredMember>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target_assignment: Option<ShardSet>,
}

/// A modified group, with hints that avoid comparing every member.
pub(crate) struct Modified<'g> {
    pub(crate) group: &'g Group,
    /// The members whose lease field is written.
    pub(crate) touched: &'g MemberIds,
    /// Whether the targets and all other members are known to be unchanged.
    pub(crate) only_touched: bool,
    pub(crate) has_new_tokens: bool,
}

/// Encodes a metadata change as a partial write if possible, otherwise as a full write.
pub(crate) fn encode_change(before: &Loaded, modified: &Modified<'_>, settings: PartialWrites) -> WriteKind {
    encode_delta(before, modified, settings).unwrap_or_else(|| snapshot::full_write(modified.group))
}

/// Returns whether a group's snapshot is large enough for partial writes.
pub(crate) fn is_large(group: &Group, settings: PartialWrites) -> bool {
    settings.from_members > 0 && size_in_members(group) >= settings.from_members
}

fn size_in_members(group: &Group) -> usize {
    // Only a shard that has been granted takes space, and each of those has a token.
    group.members.len() + group.fencing_tokens.len() / SHARDS_PER_MEMBER_SIZE
}

/// Encodes a change as a partial write. Returns `None` if a full write is needed or cheaper.
fn encode_delta(before: &Loaded, modified: &Modified<'_>, settings: PartialWrites) -> Option<WriteKind> {
    let group = modified.group;
    // The snapshot names the schema version, so an adopted group needs a full write.
    if !is_large(group, settings) || before.is_adopted {
        return None;
    }
    let empty = Delta::new(before.store_version.revision);
    let former = &before.group;
    let existing = before.delta.as_ref().unwrap_or(&empty);
    let changed = changed_members(former, modified);
    let mut delta = Delta { checksum: existing.checksum, ..Delta::default() };
    let mut fields = existing.members.len();
    for id in &changed {
        let revision = existing.members.get(*id).copied();
        fields += usize::from(revision.is_none());
        delta.checksum.replace(revision, group.store_revision);
        delta.members.insert((*id).clone(), group.store_revision);
    }
    // Tokens are never removed.
    if modified.has_new_tokens {
        let is_new = |shard: &&u32| former.fencing_tokens.get(*shard) != group.fencing_tokens.get(*shard);
        delta.tokens.extend(group.fencing_tokens.keys().filter(is_new));
    }
    let tokens: Vec<u32> = existing.tokens.union(&delta.tokens).copied().collect();
    let exceeds_threshold = |changed: usize, total: usize| changed.saturating_mul(settings.one_in) > total;
    // The more shards a member has, the more others its restart changes. But once half of the members
    // have changed, the delta would slow every load, and save less than half of a full write.
    if exceeds_threshold(fields, size_in_members(group).min(2 * group.members.len()))
        || exceeds_threshold(tokens.len(), group.fencing_tokens.len())
    {
        return None;
    }
    let members = changed.into_iter().map(|id| {
        let field = MemberField {
            store_revision: group.store_revision,
            member: group.members.get(id).map(|member| StoredMember::new(id, member)),
            target_assignment: group.targets.get(id).cloned(),
        };
        Some((id.clone(), serde_json::to_string(&field).ok()?))
    });
    Some(WriteKind::Partial {
        members: members.collect::<Option<_>>()?,
        group: snapshot::encode_group_field(group, &tokens, delta.checksum).ok()?,
        revision: group.store_revision,
        delta,
    })
}

/// Returns the members whose change is not covered by writing their lease field.
fn changed_members<'g>(former: &'g Group, modified: &Modified<'g>) -> BTreeSet<&'g String> {
    let Modified { group, touched, only_touched, .. } = *modified;
    if only_touched {
        let both = |id| former.members.get(id).zip(group.members.get(id));
        return touched
            .iter()
            .filter(|id| !both(*id).is_some_and(|(one, other)| differs_only_in_lease(one, other)))
            .collect();
    }
    let members = differing(&former.members, &group.members, |id, one, other| {
        if touched.contains(id) { differs_only_in_lease(one, other) } else { one == other }
    });
    let targets = differing(&former.targets, &group.targets, |_, one, other| one == other);
    members.into_iter().chain(targets).collect()
}

/// Returns the keys that were added, removed or changed. Both maps must be sorted.
fn differing<'m, K: Ord + 'm, V: 'm, M: IntoIterator<Item = (&'m K, &'m V)>>(
    before: M,
    current: M,
    is_same: impl Fn(&K, &V, &V) -> bool,
) -> Vec<&'m K> {
    let mut before = before.into_iter().peekable();
    let mut current = current.into_iter().peekable();
    let mut found = Vec::new();
    loop {
        let order = match (before.peek(), current.peek()) {
            (None, None) => return found,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((one, _)), Some((other, _))) => one.cmp(other),
        };
        let one = if order.is_le() { before.next() } else { None };
        let other = if order.is_ge() { current.next() } else { None };
        match (one, other) {
            (Some((key, one)), Some((_, other))) if is_same(key, one, other) => {}
            (one, other) => found.extend(one.or(other).map(|(key, _)| key)),
        }
    }
}

/// Returns whether writing the lease field is enough to turn `before` into `after`.
///
/// Loading merges lease fields by maximum, so they cannot express a decrease.
fn differs_only_in_lease(before: &Member, after: &Member) -> bool {
    let Member {
        member_name,
        state,
        instance_id,
        superseded,
        join_request_id,
        join_metadata_version,
        has_heartbeat,
        reported_ownership,
        keeps_order,
        has_will,
        current,
        granted,
        revoking,
        rebalance_timeout_ms,
        requested_rebalance_timeout_ms,
        rebalance_deadline_at,
        unconfirmed,
        terminated_at,
        termination,
        former_target,
        lease,
        unknown,
    } = before;
    let merged_by_maximum = |lease: &LeaseState| {
        [
            lease.member_epoch.0,
            lease.confirmed_member_epoch.0,
            lease.sequence.unwrap_or(0),
            u64::try_from(lease.last_heartbeat_at.as_millis()).unwrap_or(0),
            u64::try_from(lease.member_lease_expires_at.as_millis()).unwrap_or(0),
        ]
    };
    let mut pairs = merged_by_maximum(lease).into_iter().zip(merged_by_maximum(&after.lease));
    let nothing_decreases = pairs.all(|(before, after)| before <= after);
    nothing_decreases
        && *join_metadata_version == after.join_metadata_version
        && *state == after.state
        && *current == after.current
        && *granted == after.granted
        && *revoking == after.revoking
        && *rebalance_deadline_at == after.rebalance_deadline_at
        && *unconfirmed == after.unconfirmed
        && *instance_id == after.instance_id
        && *has_heartbeat == after.has_heartbeat
        && *reported_ownership == after.reported_ownership
        && *keeps_order == after.keeps_order
        && *has_will == after.has_will
        && *rebalance_timeout_ms == after.rebalance_timeout_ms
        && *requested_rebalance_timeout_ms == after.requested_rebalance_timeout_ms
        && *terminated_at == after.terminated_at
        && *termination == after.termination
        && *former_target == after.former_target
        && *member_name == after.member_name
        && *join_request_id == after.join_request_id
        && *superseded == after.superseded
        && *unknown == after.unknown
}

/// Applies the delta in `fields` to `group`. `before` is the part already applied, if any.
pub(crate) fn apply_delta(
    group: &mut Group,
    before: Option<Delta>,
    fields: &RawFields,
    settings: &Settings,
) -> Result<Delta, LoadError> {
    let json = fields.get(GROUP_FIELD).ok_or(LoadError::MissingField(GROUP_FIELD))?;
    let mut stored: StoredGroup<'_> = parse_field(GROUP_FIELD, json)?;
    stored.check_bounds()?;
    if !stored.belongs_to(&group.key) {
        return Err(LoadError::ForeignDelta);
    }
    let checksum = stored.checksum.take();
    let mut delta = before.unwrap_or_else(|| Delta::new(group.store_revision));
    delta.tokens = stored.token_shards();
    let current = stored.into_group(group.key.clone(), settings)?;
    let mut former = std::mem::replace(group, current);
    group.members = former.members;
    group.targets = former.targets;
    former.fencing_tokens.extend(group.fencing_tokens.drain());
    group.fencing_tokens = former.fencing_tokens;
    let mut changes = Vec::new();
    let mut targets = Vec::new();
    for (field, value) in fields.range(MEMBER_FIELD_PREFIX.to_owned()..) {
        let Some(id) = field.strip_prefix(MEMBER_FIELD_PREFIX) else { break };
        let found: MemberField = parse_field(field, value)?;
        // The snapshot is newer than this field.
        if found.store_revision <= delta.checksum.aggregate_revision {
            continue;
        }
        let revision = delta.members.insert(id.to_owned(), found.store_revision);
        delta.checksum.replace(revision, found.store_revision);
        if mutant!(DeltaIgnored) && group.members.contains_key(id) {
            continue;
        }
        targets.push((id.to_owned(), found.target_assignment));
        if let Some(member) = &found.member {
            member.check(id)?;
        }
        changes.push((id.to_owned(), found.member.map(|member| member.into_member(group, settings))));
    }
    group.members.apply(changes);
    group.targets.apply(targets);
    if checksum != Some(delta.checksum) {
        return Err(LoadError::DeltaChecksum);
    }
    snapshot::check_targets(group.targets.values())?;
    group.state = group.derived_state();
    Ok(delta)
}

/// Updates `former`, an older copy of `cached.group`, without cloning every member.
///
/// `renewed` lists the members whose lease fields were written in between. Returns `None` if there
/// was a full write.
#[must_use]
pub fn catch_up<'w>(
    mut former: Group,
    cached: &'w Loaded,
    renewed: impl Iterator<Item = &'w String>,
) -> Option<Group> {
    let current = &cached.group;
    for id in renewed {
        if let Some(outdated) = former.members.get_mut(id)
            && let Some(member) = current.members.get(id)
        {
            outdated.lease.clone_from(&member.lease);
        }
    }
    if former.store_revision == current.store_revision {
        former.updated_at = current.updated_at;
        return Some(former);
    }
    let delta = cached.delta.as_ref()?;
    if delta.checksum.aggregate_revision > former.store_revision {
        // The snapshot is newer than `former`, so the delta does not list every change.
        return None;
    }
    let Group { mut members, mut targets, mut fencing_tokens, store_revision, .. } = former;
    let written = delta.members.iter().filter(|(_, revision)| **revision > store_revision);
    members.apply(written.clone().map(|(id, _)| (id.clone(), current.members.get(id).cloned())));
    targets.apply(written.map(|(id, _)| (id.clone(), current.targets.get(id).cloned())));
    fencing_tokens
        .extend(delta.tokens.iter().filter_map(|shard| current.fencing_tokens.get_key_value(shard)));
    Some(Group {
        members,
        targets,
        fencing_tokens,
        key: current.key.clone(),
        store_revision: current.store_revision,
        group_epoch: current.group_epoch,
        assignment_epoch: current.assignment_epoch,
        metadata_version: current.metadata_version,
        metadata_token: current.metadata_token.clone(),
        state: current.state,
        shard_count: current.shard_count,
        holds: current.holds.clone(),
        grants_from: current.grants_from,
        longest_lease: current.longest_lease,
        controls: current.controls.clone(),
        ordering: current.ordering.clone(),
        clock_resets: current.clock_resets,
        provisioning_pending: current.provisioning_pending,
        max_routing_cache_ttl_ms: current.max_routing_cache_ttl_ms,
        routing_cap: current.routing_cap,
        migrations: current.migrations.clone(),
        foreign_migrations: current.foreign_migrations.clone(),
        active_resharding_id: current.active_resharding_id.clone(),
        metadata_correction: current.metadata_correction.clone(),
        correction_initiators: current.correction_initiators.clone(),
        correction_penalty_until: current.correction_penalty_until,
        warnings: current.warnings.clone(),
        created_at: current.created_at,
        updated_at: current.updated_at,
        unknown: current.unknown.clone(),
    })
}
