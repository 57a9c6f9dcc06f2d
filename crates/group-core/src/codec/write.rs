//! Describes writes for the store to execute.

use rsc_protocol::{
    LATEST_STORAGE_FORMAT, SCHEMA_VERSION, SNAPSHOT_STORAGE_FORMAT, StoreRevision, Timestamp,
};

use super::routing::{ROUTING_FIELD, SNAPSHOT_LEN_FIELD};
use super::types::{Delta, Field, GROUP_FIELD, LEASE_FIELD_PREFIX, Loaded, MEMBER_FIELD_PREFIX, RawFields};
use super::version::StoreVersion;
use crate::model::group::Group;

/// The extent of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// Replaces the snapshot and removes any delta.
    Full {
        /// The snapshot JSON.
        snapshot: String,
        /// The new store revision.
        revision: StoreRevision,
    },
    /// Extends the delta and keeps the snapshot.
    Partial {
        /// The JSON of the `group` field.
        group: String,
        /// `member:<memberId>` fields to set: member id and JSON.
        members: Vec<(String, String)>,
        /// The new store revision.
        revision: StoreRevision,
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
    /// `live:<memberId>` fields to set: member id and JSON, sorted by id.
    pub leases: Vec<(String, String)>,
    /// Members whose lease field is deleted.
    pub removed_leases: Vec<String>,
    /// Delta and changelog fields to delete.
    pub obsolete_fields: Vec<String>,
    /// The storage format, for the field `layoutVersion`.
    pub storage_format: u64,
    /// Whether the write gets a changelog entry.
    pub in_changelog: bool,
    /// The field `updatedAt`.
    pub updated_at: Timestamp,
    /// The JSON entry to append to the group history, if any.
    pub history: Option<String>,
    /// The field `routing`. Set by every write that changes the store revision.
    pub routing: Option<String>,
    /// The field `aggregateBytes`, if it changes. Written only with `routing`.
    pub snapshot_len: Option<usize>,
}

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
        let obsolete_fields = match delta {
            Some(delta) if clears_delta => delta.fields().collect(),
            _ => Vec::new(),
        };
        let snapshot_len = match &kind {
            WriteKind::Full { snapshot, .. } => Some(snapshot.len()),
            _ => before.and_then(|before| before.unrouted_snapshot_len),
        };
        Write {
            kind,
            snapshot_len,
            leases: Vec::new(),
            removed_leases: Vec::new(),
            obsolete_fields,
            in_changelog: false,
            storage_format: if has_delta { LATEST_STORAGE_FORMAT } else { SNAPSHOT_STORAGE_FORMAT },
            updated_at,
            history: None,
            routing: None,
        }
    }

    /// Returns the new store revision, or `None` for a lease-only write.
    #[must_use]
    pub fn revision(&self) -> Option<StoreRevision> {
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
        if let Some(routing) = &self.routing {
            set.push((ROUTING_FIELD.into(), routing.into()));
            set.extend(self.snapshot_len.map(|len| (SNAPSHOT_LEN_FIELD.into(), len.to_string().into())));
        }
        set.push(("layoutVersion".into(), self.storage_format.to_string().into()));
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
            live_revision: before.live_revision + 1,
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

    /// Returns the fields to delete after setting the others.
    pub fn removed_fields(&self) -> impl Iterator<Item = String> {
        let leases = self.removed_leases.iter().map(|id| format!("{LEASE_FIELD_PREFIX}{id}"));
        leases.chain(self.obsolete_fields.iter().cloned())
    }
}

impl Loaded {
    /// Updates this value after committing `write`, and returns the previous group.
    pub fn apply_commit(
        &mut self,
        group: Group,
        store_version: StoreVersion,
        write: Option<&Write>,
    ) -> Group {
        if let Some(write) = write {
            if write.routing.is_some() {
                self.unrouted_snapshot_len = None;
            }
            // The lease fields that were just written are valid again.
            self.invalid_leases.retain(|id| write.leases.binary_search_by_key(&id, |(id, _)| id).is_err());
        }
        match write.map(|write| &write.kind) {
            None | Some(WriteKind::LeaseOnly) => {}
            Some(WriteKind::Full { .. }) => {
                self.invalid_leases = Vec::new();
                self.delta = None;
                self.is_adopted = false;
            }
            Some(WriteKind::Partial { delta, .. }) => {
                self.invalid_leases = Vec::new();
                self.delta.get_or_insert_default().add(delta);
            }
        }
        self.store_version = store_version;
        std::mem::replace(&mut self.group, group)
    }
}
