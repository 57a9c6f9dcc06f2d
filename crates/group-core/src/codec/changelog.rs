//! A ring of a large group's recent writes, which lets other instances fetch only changed fields.
//!
//! Each write sets `write:<liveRevision % 32>`. Its lines are the write's id, the previous write's
//! id, and the names of the changed fields. A full write or a missing entry breaks the chain and
//! forces a full load.

use std::collections::BTreeSet;

use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::{LATEST_STORAGE_FORMAT, LiveRevision, SCHEMA_VERSION};

use super::types::{GROUP_FIELD, LEASE_FIELD_PREFIX, Loaded, MEMBER_FIELD_PREFIX, RawFields};
use super::version::StoreVersion;
use super::write::{Write, WriteKind};
use super::{delta, load};
use crate::config::Settings;

/// The number of writes in the changelog.
pub const CHANGELOG_LEN: u64 = 32;
/// A longer entry is left out, which costs other instances one full load.
const MAX_ENTRY_BYTES: usize = 128 << 10;
/// Fields that are fetched with every change. The store's lock script has the same list.
const ALWAYS_FETCHED: [&str; 6] =
    ["revision", "liveRevision", "writeId", "schemaVersion", "layoutVersion", "updatedAt"];

/// The hash fields that changed since a cached version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The current values of changed fields.
    pub fields: RawFields,
    /// The names of deleted fields.
    pub removed: Vec<String>,
}

fn slot(live_revision: LiveRevision) -> String {
    format!("write:{}", live_revision.0 % CHANGELOG_LEN)
}

/// Returns whether `fields` contains a changelog entry.
#[must_use]
pub fn has_changelog(fields: &RawFields) -> bool {
    fields.keys().any(|name| name.starts_with("write:"))
}

/// Returns the names of all changelog fields.
pub fn changelog_fields() -> impl Iterator<Item = String> {
    (0..CHANGELOG_LEN).map(LiveRevision).map(slot)
}

/// Encodes the changelog entry for a write from version `before` to `after`.
fn entry(write: &Write, before: &StoreVersion, after: &StoreVersion) -> (String, String) {
    let mut text = after.write_id.clone();
    let members: &[(String, String)] = match &write.kind {
        WriteKind::Full { .. } => return (slot(after.live_revision), text),
        WriteKind::Partial { members, .. } => members,
        WriteKind::LeaseOnly => &[],
    };
    text.push('\n');
    text.push_str(&before.write_id);
    let mut add = |prefix: &str, name: &str| {
        text.push('\n');
        text.push_str(prefix);
        text.push_str(name);
    };
    if write.revision().is_some() {
        add(GROUP_FIELD, "");
    }
    for (id, _) in members {
        add(MEMBER_FIELD_PREFIX, id);
        add(LEASE_FIELD_PREFIX, id);
    }
    for id in write.leases.iter().map(|(id, _)| id).chain(&write.removed_leases) {
        add(LEASE_FIELD_PREFIX, id);
    }
    let names = members.len() * 2 + write.leases.len() + write.removed_leases.len();
    let lines = 2 + usize::from(write.revision().is_some()) + names;
    // A member id from another implementation can contain a newline.
    if text.split('\n').count() != lines || text.len() > MAX_ENTRY_BYTES {
        // Break the chain.
        text.clone_from(&after.write_id);
    }
    (slot(after.live_revision), text)
}

/// Returns the changes since `cached`, or `None` if the changelog does not cover them.
///
/// This mirrors the store's lock script.
#[must_use]
pub fn changes_since(fields: &RawFields, cached: &StoreVersion) -> Option<Changes> {
    let now = load::read_version(fields).ok()?;
    let writes = now.live_revision.0.checked_sub(cached.live_revision.0)?;
    if writes == 0 || writes > CHANGELOG_LEN {
        return None;
    }
    let mut names: BTreeSet<&str> = ALWAYS_FETCHED.into();
    let mut write_id = cached.write_id.as_str();
    for live_revision in (1..=writes).map(|step| cached.live_revision + step) {
        let mut lines = std::str::from_utf8(fields.get(&slot(live_revision))?).ok()?.split('\n');
        let entry_write_id = lines.next()?;
        let previous_write_id = lines.next()?;
        if previous_write_id != write_id {
            return None;
        }
        names.extend(lines);
        write_id = entry_write_id;
    }
    if write_id != now.write_id {
        return None;
    }
    let mut changes = Changes::default();
    for name in names {
        match fields.get(name) {
            Some(value) => {
                changes.fields.insert(name.to_owned(), value.clone());
            }
            None => changes.removed.push(name.to_owned()),
        }
    }
    Some(changes)
}

impl Write {
    /// Returns the changelog field to set, if any.
    #[must_use]
    pub fn changelog_field(&self, before: &StoreVersion, after: &StoreVersion) -> Option<(String, String)> {
        self.in_changelog.then(|| entry(self, before, after))
    }
}

impl Loaded {
    /// Applies other instances' writes, with the same result as a full load.
    ///
    /// Returns the affected member ids. On `None`, `self` may be partly updated and must be
    /// discarded.
    pub fn apply_changes(&mut self, changes: &Changes, settings: &Settings) -> Option<Vec<String>> {
        let Changes { fields, removed } = changes;
        let number_up_to = |name: &str, max: u64| {
            let text = std::str::from_utf8(fields.get(name)?).ok()?;
            text.parse::<u64>().ok().filter(|number| *number <= max)
        };
        let store_version = load::read_version(fields).ok()?;
        // Leave unsupported or damaged values to a full load, which reports them.
        if self.is_adopted || number_up_to("schemaVersion", SCHEMA_VERSION)? != SCHEMA_VERSION {
            return None;
        }
        number_up_to("layoutVersion", LATEST_STORAGE_FORMAT)?;
        number_up_to("liveRevision", MAX_COUNTER)?;
        // Correction acknowledgements also depend on fields outside the changed members.
        if self.group.is_correcting() {
            return None;
        }
        if fields.contains_key(GROUP_FIELD) {
            let delta = self.delta.take();
            self.delta = Some(delta::apply_delta(&mut self.group, delta, fields, settings).ok()?);
        }
        if self.group.store_revision != store_version.revision || self.group.is_correcting() {
            return None;
        }
        load::merge_updated_at(&mut self.group, fields).ok()?;
        let lease_member_id = |name: &String| name.strip_prefix(LEASE_FIELD_PREFIX).map(str::to_owned);
        let ids: Vec<String> = fields.keys().chain(removed).filter_map(lease_member_id).collect();
        let is_member_lease = |name: &String| {
            lease_member_id(name).is_some_and(|id| {
                self.group.members.contains_key(&id)
                    && !fields.contains_key(&format!("{MEMBER_FIELD_PREFIX}{id}"))
            })
        };
        // A member has lost its lease field without being changed itself.
        if removed.iter().any(is_member_lease) {
            return None;
        }
        let invalid = load::merge_leases(&mut self.group, fields, settings);
        // A full load replaces the lease data that a live member has lost.
        let mut without_lease = removed.iter().filter_map(lease_member_id).chain(invalid.clone());
        if without_lease.any(|id| self.group.is_live(&id)) {
            return None;
        }
        self.invalid_leases.retain(|id| !ids.contains(id));
        self.invalid_leases.extend(invalid);
        self.invalid_leases.sort_unstable();
        self.store_version = store_version;
        // The instance that wrote these changes also set the `routing` field, so it needs no repair.
        self.unrouted_snapshot_len = None;
        Some(ids)
    }
}
