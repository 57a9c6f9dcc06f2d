//! Creating, deleting and restoring groups (protocol: "Group lifecycle").

use std::collections::BTreeMap;

use rsc_protocol::admin::GroupState;
use rsc_protocol::controls::Controls;
use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{GroupKey, MetadataVersion, Timestamp};

use super::command::Context;
use super::commit::finish;
use super::correction;
use super::error::CommandError;
use super::event::{Transition, history_entry};
use super::txn::GroupTxn;
use crate::codec::routing::encode_routing;
use crate::codec::snapshot::full_write;
use crate::codec::types::Loaded;
use crate::codec::version::StoreVersion;
use crate::codec::write::Write;
use crate::config::{Settings, millis};
use crate::model::controls::CURSOR_MOVE_WINDOW_MS;
use crate::model::group::{Group, LongestLease, RoutingCap};
use crate::model::member_map::Members;
use crate::model::migration::Migration;
use crate::model::ordering::KeyOrder;
use crate::model::tombstone::Tombstone;
pub use crate::model::tombstone::absent_group_version;

/// Tombstone times further in the future than this are treated as corrupt and clamped.
const MAX_TOMBSTONE_LEAD_MS: u64 = 3_600_000;

/// A created or restored group, and the write that stores it.
#[derive(Clone, Debug)]
pub struct Creation {
    /// The resulting state.
    pub group: Group,
    /// The change to persist.
    pub write: Write,
}

impl Creation {
    /// Gives a newly created group its own timing, a seek to its start position, its stream's layout,
    /// and its copy of the running migration.
    #[must_use]
    pub fn with(self, controls: Controls, ordering: KeyOrder, migration: Option<Migration>) -> Creation {
        let mut group = Group { controls, ordering, ..self.group };
        if let Some(migration) = migration {
            group.active_resharding_id = Some(migration.resharding_id.clone());
            group.migrations.insert(migration.resharding_id.clone(), migration);
        }
        if let Some(longest) = &mut group.longest_lease {
            longest.ttl_ms = group.controls.member_lease_ttl_ms.unwrap_or(longest.ttl_ms);
        }
        let routing = encode_routing(&group);
        let write = Write { kind: full_write(&group), routing, ..self.write };
        Creation { group, write }
    }
}

/// Creates an empty group, which rejects members until [`crate::Command::Provisioned`].
///
/// Its counters start above those in `tombstone`, so that clients of a deleted group with the same
/// name do not appear to be ahead.
#[must_use]
pub fn create(
    key: &GroupKey,
    shard_count: u32,
    now: Timestamp,
    metadata_token: &str,
    tombstone: Option<&Tombstone>,
    settings: &Settings,
) -> Creation {
    create_in_stream(key, shard_count, now, metadata_token, tombstone, settings, &[])
}

/// Like [`create`], for a stream that already has the groups `others`.
///
/// The new group may outlive them, so it also honours the routing leases that they allowed.
#[must_use]
pub fn create_in_stream(
    key: &GroupKey,
    shard_count: u32,
    now: Timestamp,
    metadata_token: &str,
    tombstone: Option<&Tombstone>,
    settings: &Settings,
    others: &[Group],
) -> Creation {
    let mut previous = tombstone.cloned().unwrap_or_default();
    // A corrupt tombstone must not produce a group that fails to load.
    for number in [
        &mut previous.group_epoch.0,
        &mut previous.metadata_version.0,
        &mut previous.store_revision.0,
        &mut previous.live_revision.0,
    ] {
        if *number > MAX_COUNTER / 2 {
            *number = 0;
        }
    }
    if tombstone.is_some() && !others.is_empty() {
        // Producers that name the deleted group have received such versions.
        previous.metadata_version = previous.metadata_version.max(absent_group_version(now));
    }
    let cache_ttl_ms = settings.routing_cache_ttl_ms;
    let longest_ttl_ms =
        others.iter().map(|other| other.max_routing_cache_ttl_ms).fold(cache_ttl_ms, u64::max);
    let latest = now.plus(millis(settings.member_lease_ttl_ms.max(MAX_TOMBSTONE_LEAD_MS)));
    let deleted_at = previous.deleted_at.min(latest);
    let reading_until = previous.reading_until.min(latest);
    let group = Group {
        key: key.clone(),
        store_revision: previous.store_revision + 1,
        group_epoch: previous.group_epoch + 1,
        assignment_epoch: previous.group_epoch + 1,
        metadata_version: previous.metadata_version + 1,
        metadata_token: metadata_token.to_owned(),
        state: GroupState::Empty,
        shard_count,
        members: Members::default(),
        targets: Default::default(),
        holds: Vec::new(),
        fencing_tokens: Default::default(),
        grants_from: (reading_until > now).then_some(reading_until),
        longest_lease: Some(LongestLease { ttl_ms: settings.member_lease_ttl_ms, since: now }),
        controls: Controls::default(),
        ordering: KeyOrder::starting_at(ShardLayout::initial(shard_count)),
        clock_resets: 0,
        provisioning_pending: true,
        max_routing_cache_ttl_ms: longest_ttl_ms,
        routing_cap: (cache_ttl_ms < longest_ttl_ms).then_some(RoutingCap { cache_ttl_ms, since: now }),
        migrations: BTreeMap::new(),
        foreign_migrations: serde_json::Map::new(),
        active_resharding_id: None,
        metadata_correction: None,
        correction_initiators: Vec::new(),
        correction_penalty_until: None,
        warnings: Vec::new(),
        created_at: now.max(deleted_at),
        updated_at: now.max(deleted_at),
        unknown: serde_json::Map::new(),
    };
    let created = Transition::GroupCreated { shard_count };
    let write = Write {
        history: Some(history_entry(&group, &[created])),
        routing: encode_routing(&group),
        ..Write::new(full_write(&group), None, group.updated_at)
    };
    Creation { group, write }
}

/// Returns the last time at which any consumer may still read a shard of `group`.
fn reading_until(group: &Group) -> Timestamp {
    let leases = group.live_members().map(|(_, member)| member.lease.member_lease_expires_at);
    let holds = group.holds.iter().map(|hold| group.hold_end(hold));
    leases.chain(holds).chain(group.grants_from).max().unwrap_or_default()
}

/// Checks that a group can be deleted and returns its tombstone.
///
/// # Errors
/// Fails during a metadata correction, because the tombstone would be older than what members have
/// seen. `force` overrides that if clients keep repeating the correction, so that they cannot prevent
/// the deletion. Without `force`, also fails if the group has live members or a running migration.
pub fn delete(
    group: &Group,
    store_version: &StoreVersion,
    now: Timestamp,
    force: bool,
) -> Result<Tombstone, CommandError> {
    if group.is_correcting() && !(force && correction::limits::is_repeated(group)) {
        return Err(CommandError::DeleteDuringCorrection { group: group.key.clone() });
    }
    if !force && let Some(id) = &group.active_resharding_id {
        return Err(CommandError::DeleteDuringMigration {
            group: group.key.clone(),
            resharding_id: id.clone(),
            can_roll_back: group.active_migration().is_some_and(Migration::can_roll_back),
        });
    }
    let count = group.live_members().count();
    if count > 0 && !force {
        return Err(CommandError::DeleteWithLiveMembers { group: group.key.clone(), count });
    }
    // A recreated group must also outwait the cursor moves of a seek.
    let moves_until = group.controls.seek.as_ref().map(|_| now.plus(millis(2 * CURSOR_MOVE_WINDOW_MS)));
    // During a correction, a client that Redis has forgotten may still be reading.
    let forgotten_until = match group.longest_lease {
        Some(longest) if group.is_correcting() => Some(now.plus(millis(longest.ttl_ms))),
        _ => None,
    };
    Ok(Tombstone {
        stream_prefix: group.key.stream_prefix().to_owned(),
        consumer_group: group.key.consumer_group().to_owned(),
        group_epoch: group.group_epoch,
        metadata_version: group.metadata_version,
        store_revision: group.store_revision,
        live_revision: store_version.live_revision,
        deleted_at: now.max(group.updated_at),
        reading_until: reading_until(group).max(moves_until.max(forgotten_until).unwrap_or_default()),
    })
}

/// Builds the write that restores a backup.
///
/// `observed_metadata_version` is the highest version known to have existed since the backup.
///
/// Restoring discards later writes, so the same write starts a metadata correction. Grants and
/// expiry are then suspended on every instance before any client reports. Members, targets, leases
/// and the metadata version stay as in the backup. A waiting seek is cancelled, because it may have
/// run since the backup.
#[must_use]
pub fn restore(loaded: Loaded, now: Timestamp, observed_metadata_version: MetadataVersion) -> Creation {
    let context = Context {
        now,
        // Unused: restoring runs no expiry, grants nothing and keeps the version.
        settings: Settings::default(),
        may_expire: false,
        may_grant: false,
        replicas_in_sync: false,
        metadata_token: String::new(),
        routing_ttl_age_ms: 0,
        idle_until: None,
    };
    let mut txn = GroupTxn::new(loaded.group.clone(), &context);
    txn.emit(Transition::Restored {});
    if let Some(seek) = txn.group.controls.seek.as_mut().filter(|seek| seek.moved_at.is_none()) {
        seek.cancelled = true;
        seek.moved_at = Some(now);
        txn.emit(Transition::ControlsChanged { message: "cancelled the seek".to_owned() });
    }
    correction::start_for_known_loss(&mut txn, observed_metadata_version);
    let decision = finish(txn, &loaded, Vec::new(), Vec::new());
    let history = history_entry(&decision.group, &decision.transitions);
    let write = Write {
        leases: decision.write.map(|write| write.leases).unwrap_or_default(),
        removed_leases: loaded
            .invalid_leases
            .iter()
            .filter(|id| !decision.group.is_live(id))
            .cloned()
            .collect(),
        history: Some(history),
        routing: encode_routing(&decision.group),
        ..Write::new(full_write(&decision.group), Some(&loaded), decision.group.updated_at)
    };
    Creation { group: decision.group, write }
}
