//! Describes writes for the store to execute.

use std::borrow::Cow;
use std::collections::BTreeMap;

use rsc_protocol::{GroupKey, LAYOUT_VERSION, SCHEMA_VERSION, SNAPSHOT_LAYOUT_VERSION, Timestamp};
use serde::{Deserialize, Serialize};

use crate::codec::delta::{Delta, GROUP_FIELD, MEMBER_FIELD_PREFIX};
use crate::codec::{changelog};
use crate::codec::load::{LEASE_FIELD_PREFIX, Loaded};

/// Identifies one state of a group's hash.
///
/// All three fields must match, because revision numbers are reused after Redis loses writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreVersion {
    /// The `revision` field, which counts metadata changes.
    pub revision: u64,
    /// The `liveRevision` field, which counts all writes. Zero if absent.
    pub live_revision: u64,
    /// The field `writeId`, random per write; empty when absent.
    pub write_id: String,
}

/// The unvalidated fields of a group's hash.
pub type RawFields = BTreeMap<String, Vec<u8>>;

/// The extent of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// Replaces the snapshot and removes any delta.
    Full {
        /// The snapshot JSON.
        snapshot: String,
        /// The new store revision.
        revision: u64,
    },
    /// Extends the delta and keeps the snapshot.
    Partial {
        /// The JSON of the `group` field.
        group: String,
        /// `member:<memberId>` fields to set: member id and JSON.
        members: Vec<(String, String)>,
        /// The new store revision.
        revision: u64,
        /// This write's addition to the delta.
        delta: Delta,
    },
    /// Sets only lease fields and keeps the store revision.
    LeaseOnly,
}

/// One atomic update of a group's hash. Every write increments `liveRevision`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// How much is written.
    pub kind: WriteKind,
    /// `live:<memberId>` fields to set: member id and JSON.
    pub leases: Vec<(String, String)>,
    /// Members whose lease field is deleted.
    pub removed_leases: Vec<String>,
    /// Delta and changelog fields to delete.
    pub obsolete_fields: Vec<String>,
    /// The field `layoutVersion`.
    pub layout: u64,
    /// Whether the write gets a changelog entry.
    pub in_changelog: bool,
    /// The field `updatedAt`.
    pub updated_at: Timestamp,
    /// The JSON entry to append to the group history, if any.
    pub history: Option<String>,
}

/// A hash field's name and value.
pub type Field<'w> = (Cow<'w, str>, Cow<'w, str>);

impl Write {
    /// Creates a write on top of `before`, with no lease changes or history entry.
    #[must_use]
    pub fn new(kind: WriteKind, before: Option<&Loaded>, updated_at: Timestamp) -> Self {
        let delta = before.and_then(|before| before.delta.as_ref());
        let (has_delta, clears_delta) = match &kind {
            WriteKind::Full { .. } => (false, true),
            WriteKind::Partial { .. } => (true, false),
            WriteKind::LeaseOnly => (delta.is_some(), false),
        };
        Write {
            kind,
            leases: Vec::new(),
            removed_leases: Vec::new(),
            obsolete_fields: delta.filter(|_| clears_delta).into_iter().flat_map(Delta::fields).collect(),
            in_changelog: false,
            layout: if has_delta { LAYOUT_VERSION } else { SNAPSHOT_LAYOUT_VERSION },
            updated_at,
            history: None,
        }
    }

    /// Returns the new store revision, or `None` for a lease-only write.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        match &self.kind {
            WriteKind::Full { revision, .. } | WriteKind::Partial { revision, .. } => Some(*revision),
            WriteKind::LeaseOnly => None,
        }
    }

    /// Returns the members removed or changed beyond their lease, or `None` for a full write.
    #[must_use]
    pub fn changed_members(&self) -> Option<impl Iterator<Item = &String> + Clone> {
        let members: &[(String, String)] = match &self.kind {
            WriteKind::Full { .. } => return None,
            WriteKind::Partial { members, .. } => members,
            WriteKind::LeaseOnly => &[],
        };
        Some(members.iter().map(|(id, _)| id))
    }

    /// Returns whether the write only sets leases, with no history entry or deletion.
    #[must_use]
    pub fn only_renews_leases(&self) -> bool {
        self.kind == WriteKind::LeaseOnly && self.history.is_none() && self.removed_fields().next().is_none()
    }

    /// Returns the group-level fields to set.
    #[must_use]
    pub fn group_fields(&self) -> Vec<Field<'_>> {
        let mut set: Vec<Field<'_>> = match &self.kind {
            WriteKind::Full { snapshot, .. } => vec![("aggregate".into(), snapshot.into())],
            WriteKind::Partial { group, .. } => vec![(GROUP_FIELD.into(), group.into())],
            WriteKind::LeaseOnly => Vec::new(),
        };
        if let Some(revision) = self.revision() {
            set.push(("revision".into(), revision.to_string().into()));
            set.push(("schemaVersion".into(), SCHEMA_VERSION.to_string().into()));
        }
        set.push(("layoutVersion".into(), self.layout.to_string().into()));
        set.push(("updatedAt".into(), self.updated_at.to_string().into()));
        set
    }

    /// Returns the per-member fields to set.
    pub fn member_fields(&self) -> impl Iterator<Item = Field<'_>> {
        let changed: &[(String, String)] = match &self.kind {
            WriteKind::Partial { members, .. } => members,
            WriteKind::Full { .. } | WriteKind::LeaseOnly => &[],
        };
        let changed = changed.iter().map(|member| (MEMBER_FIELD_PREFIX, member));
        let leases = self.leases.iter().map(|member| (LEASE_FIELD_PREFIX, member));
        changed.chain(leases).map(|(prefix, (id, json))| ([prefix, id].concat().into(), json.as_str().into()))
    }

    /// Applies the write to an in-memory hash at version `before`, like the commit script does.
    pub fn apply(&self, fields: &mut RawFields, before: &StoreVersion, write_id: &str) -> StoreVersion {
        let store_version = StoreVersion {
            revision: self.revision().unwrap_or(before.revision),
            live_revision: before.live_revision.saturating_add(1),
            write_id: write_id.to_owned(),
        };
        let version_fields = [
            ("writeId".into(), write_id.into()),
            ("liveRevision".into(), store_version.live_revision.to_string().into()),
        ];
        for (field, text) in self.group_fields().into_iter().chain(version_fields).chain(self.member_fields())
        {
            fields.insert(field.into_owned(), text.into_owned().into_bytes());
        }
        for field in self.removed_fields() {
            fields.remove(&field);
        }
        let entry = self.changelog_field(before, &store_version);
        fields.extend(entry.map(|(field, text)| (field, text.into_bytes())));
        store_version
    }

    /// Returns the changelog field to set, if any.
    #[must_use]
    pub fn changelog_field(&self, before: &StoreVersion, after: &StoreVersion) -> Option<(String, String)> {
        self.in_changelog.then(|| changelog::entry(self, before, after))
    }

    /// Returns the fields to delete after setting the others.
    pub fn removed_fields(&self) -> impl Iterator<Item = String> {
        let leases = self.removed_leases.iter().map(|id| format!("{LEASE_FIELD_PREFIX}{id}"));
        leases.chain(self.obsolete_fields.iter().cloned())
    }
}

/// The final counters of a deleted group. A new group with the same name starts above them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Tombstone {
    /// The stream prefix of the deleted group; empty when unknown.
    pub stream_prefix: String,
    /// The consumer group of the deleted group; empty when unknown.
    pub consumer_group: String,
    /// Its last group epoch.
    pub group_epoch: u64,
    /// Its last metadata version.
    pub metadata_version: u64,
    /// Its last store revision.
    pub store_revision: u64,
    /// Its last live revision.
    pub live_revision: u64,
    /// When it was deleted.
    pub deleted_at: Timestamp,
    /// When the last lease or hold ends. A recreated group grants nothing before then.
    pub reading_until: Timestamp,
}

impl Tombstone {
    /// How long a tombstone is kept, in milliseconds.
    pub const TTL_MS: u64 = 24 * 60 * 60 * 1000;

    /// Returns whether this is the tombstone of `group`, rather than of a group with a colliding
    /// key.
    #[must_use]
    pub fn belongs_to(&self, group: &GroupKey) -> bool {
        self.stream_prefix == group.stream_prefix() && self.consumer_group == group.consumer_group()
    }
}
