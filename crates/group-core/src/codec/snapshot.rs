//! The snapshot: a group's full JSON document, stored in the hash field `aggregate`.
//!
//! Decoding also accepts snapshots from other implementations of the protocol, which lack our
//! optional fields (protocol: "Redis storage").

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::admin::GroupState;
use rsc_protocol::controls::{Controls, MAX_GROUP_LEASE_MS};
use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::ordering::MAX_SHARD_COUNT;
use rsc_protocol::{
    ADOPTED_SCHEMA_VERSION, Epoch, FencingToken, GroupKey, MetadataVersion, SCHEMA_VERSION, ShardSet,
    StoreRevision, Timestamp, null_is_default,
};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use super::error::{LoadError, out_of_range};
use super::member::StoredMember;
use super::migration::{decode_migrations, encode_migrations};
use super::types::Checksum;
use super::write::WriteKind;
use crate::config::Settings;
use crate::model::group::{
    ASSUMED_ROUTING_CACHE_TTL_MS, Correction, CorrectionInitiator, Group, Hold, LongestLease, RoutingCap,
};
use crate::model::member::Grant;
use crate::model::member_map::{Members, Targets};
use crate::model::ordering::KeyOrder;
use crate::model::warning::Warning;
use crate::serde_util::unknown_is_none;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredGroup<'g> {
    stream_prefix: String,
    consumer_group: String,
    schema_version: u64,
    pub(crate) store_revision: StoreRevision,
    group_epoch: Epoch,
    metadata_version: MetadataVersion,
    #[serde(default, deserialize_with = "null_is_default")]
    metadata_token: String,
    assignment_epoch: Epoch,
    #[serde(default, deserialize_with = "derived")]
    state: GroupState,
    shard_count: u32,
    #[serde(default, deserialize_with = "null_is_default")]
    members: BTreeMap<String, StoredMember>,
    #[serde(default, deserialize_with = "null_is_default")]
    target_assignments: Cow<'g, Targets>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    holds: Vec<Hold>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    fencing_tokens: Vec<StoredToken>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grants_from: Option<Timestamp>,
    #[serde(default, deserialize_with = "unknown_is_none", skip_serializing_if = "Option::is_none")]
    longest_lease: Option<LongestLease>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "Controls::is_empty")]
    controls: Controls,
    /// Absent only in the snapshots of other implementations.
    #[serde(default)]
    ordering: Option<KeyOrder>,
    #[serde(default, deserialize_with = "unknown_is_none", skip_serializing_if = "Option::is_none")]
    clock_resets: Option<u32>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    provisioning_pending: bool,
    #[serde(default)]
    max_routing_cache_ttl_ms: Option<u64>,
    #[serde(default, deserialize_with = "unknown_is_none", skip_serializing_if = "Option::is_none")]
    routing_cap: Option<RoutingCap>,
    #[serde(default, deserialize_with = "null_is_default")]
    migrations: Map<String, Value>,
    #[serde(default)]
    active_resharding_id: Option<String>,
    #[serde(default, deserialize_with = "correction")]
    metadata_correction: Option<Correction>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    correction_initiators: Vec<CorrectionInitiator>,
    #[serde(default, deserialize_with = "unknown_is_none", skip_serializing_if = "Option::is_none")]
    correction_penalty_until: Option<Timestamp>,
    #[serde(default, deserialize_with = "unknown_is_none", skip_serializing_if = "Option::is_none")]
    consumer_warnings: Option<Vec<Warning>>,
    #[serde(default)]
    created_at: Option<Timestamp>,
    #[serde(default)]
    updated_at: Option<Timestamp>,
    /// Only present in the delta's `group` field.
    #[serde(default, deserialize_with = "unknown_is_none", skip_serializing_if = "Option::is_none")]
    pub(crate) checksum: Option<Checksum>,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredToken {
    shard_index: u32,
    token: FencingToken,
}

/// Ignores the stored group state, which is recomputed after loading.
fn derived<'de, D: Deserializer<'de>>(input: D) -> Result<GroupState, D::Error> {
    serde::de::IgnoredAny::deserialize(input).map(|_| GroupState::default())
}

/// Decodes a correction object, treating null fields as absent.
fn correction<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Correction>, D::Error> {
    let Some(mut fields) = Option::<Map<String, Value>>::deserialize(input)? else {
        return Ok(None);
    };
    fields.retain(|_, value| !value.is_null());
    serde_json::from_value(Value::Object(fields)).map(Some).map_err(serde::de::Error::custom)
}

/// Rejects targets that contain an out-of-range shard index.
pub(crate) fn check_targets<'t>(targets: impl Iterator<Item = &'t ShardSet>) -> Result<(), LoadError> {
    match targets.filter_map(ShardSet::last).max().filter(|shard| *shard >= MAX_SHARD_COUNT) {
        Some(shard) => Err(out_of_range("shardIndex", shard.into())),
        None => Ok(()),
    }
}

impl StoredGroup<'_> {
    pub(crate) fn belongs_to(&self, key: &GroupKey) -> bool {
        self.stream_prefix == key.stream_prefix() && self.consumer_group == key.consumer_group()
    }

    /// Returns the shards that have a fencing token.
    pub(crate) fn token_shards(&self) -> BTreeSet<u32> {
        self.fencing_tokens.iter().map(|row| row.shard_index).collect()
    }

    /// Rejects numbers large enough to overflow or exhaust memory later.
    pub(crate) fn check_bounds(&self) -> Result<(), LoadError> {
        if self.shard_count > MAX_SHARD_COUNT {
            return Err(out_of_range("shardCount", self.shard_count.into()));
        }
        check_targets(self.target_assignments.values())?;
        if let Some(lease_ms) = self.controls.member_lease_ttl_ms
            && !(1..=MAX_GROUP_LEASE_MS).contains(&lease_ms)
        {
            return Err(out_of_range("memberLeaseTtlMs", lease_ms));
        }
        if let Some(ordering) = self.ordering.as_ref().filter(|ordering| !ordering.is_valid()) {
            return Err(out_of_range("ordering", ordering.layout.epoch));
        }
        let counters = [
            ("storeRevision", self.store_revision.0),
            ("groupEpoch", self.group_epoch.0),
            ("assignmentEpoch", self.assignment_epoch.0),
            ("metadataVersion", self.metadata_version.0),
        ];
        let member_epochs = self.members.values().map(|member| ("memberEpoch", member.member_epoch.0));
        let tokens = self.fencing_tokens.iter().map(|row| ("fencingToken", row.token.0));
        match counters.into_iter().chain(member_epochs).chain(tokens).find(|(_, value)| *value > MAX_COUNTER)
        {
            Some((field, found)) => Err(out_of_range(field, found)),
            None => Ok(()),
        }
    }

    pub(crate) fn into_group(self, key: GroupKey, settings: &Settings) -> Result<Group, LoadError> {
        let updated_at = self.updated_at.unwrap_or_default();
        let was_resized = !self.migrations.is_empty() || self.active_resharding_id.is_some();
        let is_adopted = self.ordering.is_none();
        if is_adopted && self.schema_version != ADOPTED_SCHEMA_VERSION {
            return Err(LoadError::MissingField("ordering"));
        }
        let mut group = Group {
            key,
            store_revision: self.store_revision,
            // The assignment epoch never exceeds the group epoch.
            group_epoch: self.group_epoch.max(self.assignment_epoch),
            assignment_epoch: self.assignment_epoch,
            metadata_version: self.metadata_version,
            metadata_token: self.metadata_token,
            state: self.state,
            shard_count: self.shard_count,
            members: Members::default(),
            targets: self.target_assignments.into_owned(),
            holds: self.holds,
            fencing_tokens: self.fencing_tokens.into_iter().map(|row| (row.shard_index, row.token)).collect(),
            grants_from: self.grants_from,
            longest_lease: self.longest_lease,
            controls: self.controls,
            ordering: self.ordering.unwrap_or_else(|| KeyOrder::adopted(self.shard_count, was_resized)),
            clock_resets: self.clock_resets.unwrap_or(0),
            provisioning_pending: self.provisioning_pending,
            max_routing_cache_ttl_ms: self.max_routing_cache_ttl_ms.unwrap_or(ASSUMED_ROUTING_CACHE_TTL_MS),
            routing_cap: self.routing_cap,
            migrations: BTreeMap::new(),
            foreign_migrations: serde_json::Map::new(),
            active_resharding_id: self.active_resharding_id,
            metadata_correction: self.metadata_correction,
            correction_initiators: self.correction_initiators,
            correction_penalty_until: self.correction_penalty_until,
            warnings: self.consumer_warnings.unwrap_or_default(),
            created_at: self.created_at.unwrap_or(updated_at),
            updated_at,
            unknown: self.unknown,
        };
        decode_migrations(&mut group, self.migrations, MAX_SHARD_COUNT)?;
        if is_adopted {
            adopt_rollback(&mut group);
        }
        let mut without_grants = Vec::new();
        for (id, stored) in self.members {
            stored.check(&id)?;
            if stored.granted_assignment.is_none() && stored.state.is_live() {
                without_grants.push(id.clone());
            }
            group.members.insert(id, stored.into_member(&group, settings));
        }
        assume_grants(&mut group, &without_grants);
        // Other implementations may leave shards on terminated members and omit rebalance
        // deadlines. Missing deadlines count from `updated_at`, so that every load yields the same
        // value.
        for member in group.members.values_mut().filter(|member| !member.is_live()) {
            member.clear_ownership();
        }
        group.update_rebalance_deadlines(updated_at, false);
        // A correction without a start time cannot have started after the last write.
        if let Some(correction) = &mut group.metadata_correction
            && correction.requested_at == Timestamp::default()
        {
            correction.requested_at = updated_at;
        }
        group.state = group.derived_state();
        Ok(group)
    }
}

/// Gives a group that has already restored the old count the layout that the stream's other groups
/// get when they do so.
fn adopt_rollback(group: &mut Group) {
    if let Some(migration) = group.active_migration()
        && migration.count_restored
        && migration.from_shard_count == group.shard_count
    {
        group.ordering.layout = migration.layouts.rollback;
        group.ordering.fenced = false;
    }
}

/// Reconstructs grants for members stored without `grantedAssignment`.
///
/// The writer may have granted any target shard that no other member owns, so all of those count as
/// granted at the snapshot's version.
fn assume_grants(group: &mut Group, members: &[String]) {
    for id in members {
        let owned_by_others: ShardSet = group
            .live_members()
            .filter(|(other, _)| *other != id)
            .flat_map(|(_, other)| other.ownership().iter().collect::<Vec<_>>())
            .collect();
        let assumed = group.target(id).minus(&owned_by_others);
        let version = group.metadata_version;
        if let Some(member) = group.members.get_mut(id) {
            let grant = Grant { metadata_version: version, revoked: false };
            let current = member.current.clone();
            member.granted.extend(assumed.iter().chain(current.iter()).map(|shard| (shard, grant)));
        }
    }
}

/// Encodes a group as snapshot JSON.
///
/// # Errors
/// Propagates `serde_json` errors; no `Group` value causes one.
pub fn encode_snapshot(group: &Group) -> Result<String, serde_json::Error> {
    let members = group.members.iter().map(|(id, member)| (id.clone(), StoredMember::new(id, member)));
    serde_json::to_string(&StoredGroup {
        members: members.collect(),
        target_assignments: Cow::Borrowed(&group.targets),
        ..group_level_fields(group, BTreeMap::from_iter(&group.fencing_tokens).into_iter())
    })
}

/// Builds a write of the full snapshot at the group's store revision.
#[expect(clippy::expect_used, reason = "a group contains only strings, numbers and string-keyed maps")]
pub(crate) fn full_write(group: &Group) -> WriteKind {
    let snapshot = encode_snapshot(group).expect("a group is always representable as JSON");
    WriteKind::Full { snapshot, revision: group.store_revision }
}

/// Encodes the delta's `group` field: no members or targets, and only the listed fencing tokens.
pub(crate) fn encode_group_field(
    group: &Group,
    tokens: &[u32],
    checksum: Checksum,
) -> Result<String, serde_json::Error> {
    let stored = group_level_fields(
        group,
        tokens.iter().filter_map(|shard| group.fencing_tokens.get_key_value(shard)),
    );
    serde_json::to_string(&StoredGroup { checksum: Some(checksum), ..stored })
}

fn group_level_fields<'g>(
    group: &'g Group,
    tokens: impl Iterator<Item = (&'g u32, &'g FencingToken)>,
) -> StoredGroup<'g> {
    StoredGroup {
        stream_prefix: group.key.stream_prefix().to_owned(),
        consumer_group: group.key.consumer_group().to_owned(),
        schema_version: SCHEMA_VERSION,
        store_revision: group.store_revision,
        group_epoch: group.group_epoch,
        metadata_version: group.metadata_version,
        metadata_token: group.metadata_token.clone(),
        assignment_epoch: group.assignment_epoch,
        state: group.state,
        shard_count: group.shard_count,
        members: BTreeMap::new(),
        target_assignments: Cow::default(),
        holds: group.holds.clone(),
        fencing_tokens: tokens
            .map(|(shard_index, token)| StoredToken { shard_index: *shard_index, token: *token })
            .collect(),
        grants_from: group.grants_from,
        longest_lease: group.longest_lease,
        controls: group.controls.clone(),
        ordering: Some(group.ordering.clone()),
        clock_resets: (group.clock_resets > 0).then_some(group.clock_resets),
        provisioning_pending: group.provisioning_pending,
        max_routing_cache_ttl_ms: Some(group.max_routing_cache_ttl_ms),
        routing_cap: group.routing_cap,
        migrations: encode_migrations(group),
        active_resharding_id: group.active_resharding_id.clone(),
        metadata_correction: group.metadata_correction.clone(),
        correction_initiators: group.correction_initiators.clone(),
        correction_penalty_until: group.correction_penalty_until,
        consumer_warnings: (!group.warnings.is_empty()).then(|| group.warnings.clone()),
        created_at: Some(group.created_at),
        updated_at: Some(group.updated_at),
        checksum: None,
        unknown: group.unknown.clone(),
    }
}
