//! What is handed to the store and comes back from it: plain text and numbers, no IO (protocol 2).

use std::borrow::Cow;
use std::collections::BTreeMap;

use rsc_protocol::{GroupKey, LAYOUT_VERSION, SCHEMA_VERSION, SNAPSHOT_LAYOUT_VERSION, Timestamp};
use serde::{Deserialize, Serialize};

use crate::partial::{Delta, GROUP_FIELD, MEMBER_FIELD_PREFIX};
use crate::recent;
use crate::record::{LEASE_FIELD_PREFIX, Loaded};

/// Identifies one written state of a group's hash. A remembered state is still the stored one only if all
/// three match: after a rollback the same revision can come back with another content (protocol 2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreVersion {
    /// The field `revision`: structural writes so far.
    pub revision: u64,
    /// The field `liveRevision`; 0 when absent. Never goes back.
    pub live_revision: u64,
    /// The field `writeId`, random per write; empty when absent.
    pub write_id: String,
}

/// The fields of a group's hash as they came from the store, before anything is believed.
pub type RawFields = BTreeMap<String, Vec<u8>>;

/// How much of the record a commit writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// The whole aggregate; `revision` becomes this number.
    Full {
        /// The aggregate as JSON.
        snapshot: String,
        /// `storeRevision` of that aggregate: the expected revision + 1.
        revision: u64,
    },
    /// What has changed of a large group; `aggregate` stays as it is, `revision` becomes this number.
    Partial {
        /// The group as JSON, but for its members.
        group: String,
        /// `member:<memberId>` fields to set: member id and JSON.
        members: Vec<(String, String)>,
        /// `storeRevision` of what is written: the expected revision + 1.
        revision: u64,
        /// What this adds to what lies over the aggregate.
        delta: Delta,
    },
    /// Members' live fields only; `aggregate` and `revision` stay as they are.
    LeaseOnly,
}

/// One commit: everything the script needs besides token and expected stamp. `liveRevision` grows by 1 with
/// either kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// How much is written.
    pub kind: WriteKind,
    /// `live:<memberId>` fields to set: member id and JSON.
    pub leases: Vec<(String, String)>,
    /// Member ids whose live field is removed.
    pub removed_leases: Vec<String>,
    /// Fields that lay over the aggregate before it was written.
    pub obsolete_fields: Vec<String>,
    /// The field `layoutVersion`.
    pub layout: u64,
    /// Whether the write is remembered among the last ones ([`crate::recent`]).
    pub in_changelog: bool,
    /// The field `updatedAt`.
    pub updated_at: Timestamp,
    /// A compact JSON entry for `P:G:history`, if the transition is observable.
    pub history: Option<String>,
}

/// A field of the hash and its text.
pub type Field<'w> = (Cow<'w, str>, Cow<'w, str>);

impl Write {
    /// A write over `before` that changes no member, and has no live fields to set or remove.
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

    /// `storeRevision` of what is written; `None` with a lease-only write.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        match &self.kind {
            WriteKind::Full { revision, .. } | WriteKind::Partial { revision, .. } => Some(*revision),
            WriteKind::LeaseOnly => None,
        }
    }

    /// The members of which more than the live field is written, those that are gone included; `None`: all of them.
    #[must_use]
    pub fn changed_members(&self) -> Option<impl Iterator<Item = &String> + Clone> {
        let members: &[(String, String)] = match &self.kind {
            WriteKind::Full { .. } => return None,
            WriteKind::Partial { members, .. } => members,
            WriteKind::LeaseOnly => &[],
        };
        Some(members.iter().map(|(id, _)| id))
    }

    /// Whether nothing but leases is written: nothing to be told, and no field to remove.
    #[must_use]
    pub fn only_renews_leases(&self) -> bool {
        self.kind == WriteKind::LeaseOnly && self.history.is_none() && self.removed_fields().next().is_none()
    }

    /// What is set of the group itself.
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

    /// What is set of its members.
    pub fn member_fields(&self) -> impl Iterator<Item = Field<'_>> {
        let changed: &[(String, String)] = match &self.kind {
            WriteKind::Partial { members, .. } => members,
            WriteKind::Full { .. } | WriteKind::LeaseOnly => &[],
        };
        let changed = changed.iter().map(|member| (MEMBER_FIELD_PREFIX, member));
        let leases = self.leases.iter().map(|member| (LEASE_FIELD_PREFIX, member));
        changed.chain(leases).map(|(prefix, (id, json))| ([prefix, id].concat().into(), json.as_str().into()))
    }

    /// Does to `fields`, whose stamp is `before`, what a store does with this write. For models of one.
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

    /// The field by which who remembers an older state finds what was written since; `None` in small groups.
    #[must_use]
    pub fn changelog_field(&self, before: &StoreVersion, after: &StoreVersion) -> Option<(String, String)> {
        self.in_changelog.then(|| recent::entry(self, before, after))
    }

    /// What is removed after that.
    pub fn removed_fields(&self) -> impl Iterator<Item = String> {
        let leases = self.removed_leases.iter().map(|id| format!("{LEASE_FIELD_PREFIX}{id}"));
        leases.chain(self.obsolete_fields.iter().cloned())
    }
}

/// What a deleted group had reached, kept one day so that a group created again starts above it
/// (protocol 3).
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
    /// Until when a member of the deleted group may still be reading; a group created again grants nothing
    /// before.
    pub reading_until: Timestamp,
}

impl Tombstone {
    /// How long a tombstone is kept, in milliseconds: one day (protocol 2).
    pub const TTL_MS: u64 = 24 * 60 * 60 * 1000;

    /// Whether this tombstone is of `group` (and not of the pair that collides with it).
    #[must_use]
    pub fn belongs_to(&self, group: &GroupKey) -> bool {
        self.stream_prefix == group.stream_prefix() && self.consumer_group == group.consumer_group()
    }
}
