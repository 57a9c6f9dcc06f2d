//! Validates and decodes a group's Redis hash.

use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::keys::Keys;
use rsc_protocol::{
    ADOPTED_SCHEMA_VERSION, GroupKey, LATEST_STORAGE_FORMAT, LiveRevision, SCHEMA_VERSION,
    SNAPSHOT_STORAGE_FORMAT, StoreRevision, Timestamp,
};
use serde::Deserialize;
use serde_json::Value;

use super::delta;
use super::error::{LoadError, out_of_range, parse_field};
use super::routing::current_routing;
use super::snapshot::StoredGroup;
use super::types::{LEASE_FIELD_PREFIX, Loaded, RESTORE_ID_FIELD, RawFields};
use super::version::StoreVersion;
use crate::config::{Settings, millis};
use crate::model::group::Group;
use crate::model::member::LeaseState;

fn text<'a>(fields: &'a RawFields, field: &'static str) -> Result<Option<&'a str>, LoadError> {
    let Some(bytes) = fields.get(field) else {
        return Ok(None);
    };
    let text = std::str::from_utf8(bytes).map_err(|source| LoadError::NotUtf8 { field, source })?;
    Ok(Some(text))
}

fn number(fields: &RawFields, field: &'static str) -> Result<Option<u64>, LoadError> {
    let Some(text) = text(fields, field)? else {
        return Ok(None);
    };

    // The Lua scripts compare strings, so a non-canonical number would fail every commit.
    match text.parse::<u64>() {
        Ok(number) if number.to_string() == text => Ok(Some(number)),
        _ => Err(LoadError::NotANumber(field)),
    }
}

/// Reads the store version from a group's hash.
///
/// # Errors
/// Fails if `revision` is missing or a version field is malformed.
pub fn read_version(fields: &RawFields) -> Result<StoreVersion, LoadError> {
    Ok(StoreVersion {
        revision: number(fields, "revision")?
            .map(StoreRevision)
            .ok_or(LoadError::MissingField("revision"))?,
        live_revision: LiveRevision(number(fields, "liveRevision")?.unwrap_or(0)),
        write_id: text(fields, "writeId")?.unwrap_or_default().to_owned(),
    })
}

/// Decodes the hash stored for `group` (protocol: "Redis storage").
///
/// # Errors
/// Returns the first failed check. The caller must not overwrite the hash in that case.
pub fn load(group: &GroupKey, fields: &RawFields, settings: &Settings) -> Result<Loaded, LoadError> {
    // The store returns this field in place of a hash that exceeds its size limit.
    if let Some(bytes) = number(fields, "oversizedBytes")? {
        return Err(LoadError::Oversized { bytes });
    }
    let storage_format = number(fields, "layoutVersion")?.unwrap_or_default();
    let schema = text(fields, "schemaVersion")?.map(str::trim);
    if let Some(found) = schema {
        let version = found.parse().map_err(|_| LoadError::Schema { found: found.to_owned() })?;
        check_schema(version)?;
    }
    if storage_format > LATEST_STORAGE_FORMAT {
        return Err(LoadError::StorageFormat { found: storage_format });
    }
    let snapshot = text(fields, "aggregate")?.ok_or(LoadError::MissingField("aggregate"))?;
    // Check the schema first, because a newer one may not parse.
    let header: Header = parse_field("aggregate", snapshot.as_bytes())?;
    check_schema(header.schema_version)?;
    if let Some(found) = schema.filter(|found| *found != header.schema_version.to_string()) {
        return Err(LoadError::SchemaMismatch { field: found.to_owned(), snapshot: header.schema_version });
    }
    let is_adopted = header.schema_version == ADOPTED_SCHEMA_VERSION;
    check_group_key(group, &header)?;
    let store_version = read_version(fields)?;
    let stored: StoredGroup<'_> = parse_field("aggregate", snapshot.as_bytes())?;
    stored.check_bounds()?;
    if store_version.live_revision.0 > MAX_COUNTER {
        return Err(out_of_range("liveRevision", store_version.live_revision.0));
    }
    let mut group = stored.into_group(group.clone(), settings)?;
    let mut delta = None;
    if storage_format > SNAPSHOT_STORAGE_FORMAT {
        delta = Some(delta::apply_delta(&mut group, None, fields, settings)?);
    }
    if group.store_revision != store_version.revision {
        return Err(LoadError::RevisionMismatch {
            revision: store_version.revision,
            store_revision: group.store_revision,
        });
    }
    merge_updated_at(&mut group, fields)?;
    let mut invalid_leases = merge_leases(&mut group, fields, settings);
    let has_no_field = |id: &&String| !fields.contains_key(&format!("{LEASE_FIELD_PREFIX}{id}"));
    invalid_leases.extend(group.live_members().map(|(id, _)| id).filter(has_no_field).cloned());
    invalid_leases.sort_unstable();
    // `updatedAt` may be damaged too.
    let heartbeats = group.members.values().map(|member| member.lease.last_heartbeat_at);
    group.updated_at = heartbeats.fold(group.updated_at, Timestamp::max);
    // Earlier storage formats have no lease fields, so their snapshot has the current leases.
    if storage_format >= SNAPSHOT_STORAGE_FORMAT && !mutant!(MissingLeaseExpires) {
        assume_longest_leases(&mut group, &invalid_leases, settings);
    }
    merge_acknowledgements(&mut group);
    let has_current_routing = current_routing(fields, Some(snapshot.len() as u64)).is_some();
    let unrouted_snapshot_len = (!has_current_routing).then_some(snapshot.len());
    let restore_id = fields.get(RESTORE_ID_FIELD).cloned();
    Ok(Loaded { group, store_version, invalid_leases, delta, unrouted_snapshot_len, is_adopted, restore_id })
}

/// Accepts the current schema, and that of other implementations.
fn check_schema(version: u64) -> Result<(), LoadError> {
    match version {
        SCHEMA_VERSION | ADOPTED_SCHEMA_VERSION => Ok(()),
        _ => Err(LoadError::Schema { found: version.to_string() }),
    }
}

/// Applies the hash's `updatedAt`, which lease-only writes advance without touching the snapshot.
pub(crate) fn merge_updated_at(group: &mut Group, fields: &RawFields) -> Result<(), LoadError> {
    if let Some(updated_at) = text(fields, "updatedAt")?
        && let Ok(updated_at) = serde_json::from_value::<Timestamp>(Value::String(updated_at.to_owned()))
    {
        group.updated_at = group.updated_at.max(updated_at);
    }
    Ok(())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    stream_prefix: String,
    consumer_group: String,
    schema_version: u64,
}

/// Checks that the stored metadata belongs to `group`.
fn check_group_key(group: &GroupKey, header: &Header) -> Result<(), LoadError> {
    let stream_prefix = header.stream_prefix.clone();
    let consumer_group = header.consumer_group.clone();
    if stream_prefix == group.stream_prefix() && consumer_group == group.consumer_group() {
        return Ok(());
    }
    let keys = Keys::default();
    match GroupKey::new(stream_prefix.as_str(), consumer_group.as_str()) {
        Ok(other) if keys.metadata(&other) == keys.metadata(group) => {
            Err(LoadError::Collision { stream_prefix, consumer_group })
        }
        _ => Err(LoadError::Foreign { stream_prefix, consumer_group }),
    }
}

/// Merges lease fields into their members and returns the ids of unusable fields.
///
/// The later expiry and higher epochs win. A field from an earlier incarnation contributes only its
/// expiry.
pub(crate) fn merge_leases(group: &mut Group, fields: &RawFields, settings: &Settings) -> Vec<String> {
    // Generous, because other implementations do not record their lease in the group.
    let max_lease =
        millis(group.longest_lease_ms(settings).saturating_add(settings.stale_member_retention_ms));
    let updated_at = group.updated_at;
    let is_intact = |lease: &LeaseState| {
        let heartbeat = lease.last_heartbeat_at;
        let expiry = lease.member_lease_expires_at;
        // Invalid epochs would make the next snapshot unreadable, or mask later lease writes.
        lease.confirmed_member_epoch <= lease.member_epoch
            && lease.member_epoch.0 <= MAX_COUNTER
            && heartbeat > Timestamp::MIN
            && (heartbeat..=heartbeat.max(updated_at).plus(max_lease)).contains(&expiry)
    };
    let mut invalid = Vec::new();
    for (field, value) in fields {
        let Some(member_id) = field.strip_prefix(LEASE_FIELD_PREFIX) else {
            continue;
        };
        let lease = serde_json::from_slice::<LeaseState>(value).ok().filter(is_intact);
        match (group.members.get_mut(member_id), lease) {
            (Some(member), Some(lease)) => merge_lease(&mut member.lease, lease),
            _ => invalid.push(member_id.to_owned()),
        }
    }
    invalid
}

/// Assumes the worst for live members whose lease field is lost: the last write renewed their
/// lease, and they still report every shard for which they have a correction hold.
fn assume_longest_leases(group: &mut Group, ids: &[String], settings: &Settings) {
    let end = group.updated_at.plus(millis(group.longest_lease_ms(settings)));
    for id in ids {
        let Some(member) = group.members.get_mut(id).filter(|member| member.is_live()) else { continue };
        member.lease.member_lease_expires_at = member.lease.member_lease_expires_at.max(end);
        let own_holds = group.holds.iter().filter(|hold| hold.follows_lease && hold.member_id == *id);
        member.lease.divergent_shards = own_holds.map(|hold| hold.shard_index).collect();
    }
}

/// Applies the correction's acknowledgement list, since other implementations write no lease
/// fields.
fn merge_acknowledgements(group: &mut Group) {
    let Some(correction) = &group.metadata_correction else { return };
    for id in &correction.acknowledged_members {
        if let Some(member) = group.members.get_mut(id) {
            member.lease.synchronised_in_correction = Some(correction.requested_at);
        }
    }
}

/// Merges the lease field `found` into the lease state that the snapshot or delta has `stored`.
fn merge_lease(stored: &mut LeaseState, found: LeaseState) {
    let lease = stored.member_lease_expires_at.max(found.member_lease_expires_at);
    if found.member_epoch < stored.confirmed_member_epoch {
        // An earlier incarnation wrote the field.
        stored.member_lease_expires_at = lease;
        return;
    }
    let member_epoch = stored.member_epoch.max(found.member_epoch);
    let confirmed = stored.confirmed_member_epoch.max(found.confirmed_member_epoch);
    let sequence = stored.sequence.max(found.sequence);
    if found.last_heartbeat_at >= stored.last_heartbeat_at {
        *stored = found;
    }
    stored.member_lease_expires_at = lease;
    stored.member_epoch = member_epoch;
    stored.confirmed_member_epoch = confirmed;
    stored.sequence = sequence;
}
