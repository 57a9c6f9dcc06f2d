//! What is handed to the store and comes back from it: plain text and numbers, no IO (protocol 2).

use std::borrow::Cow;
use std::collections::BTreeMap;

use rsc_protocol::{GroupKey, LAYOUT_VERSION, SCHEMA_VERSION, Timestamp, WHOLE_LAYOUT_VERSION};
use serde::{Deserialize, Serialize};

use crate::partial::{GROUP_FIELD, MEMBER_FIELD_PREFIX, Overlay};
use crate::recent;
use crate::record::{LIVE_FIELD_PREFIX, Loaded};

/// Identifies one written state of a group's hash. A remembered state is still the stored one only if all
/// three match: after a rollback the same revision can come back with another content (protocol 2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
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
    Structural {
        /// The aggregate as JSON.
        aggregate: String,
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
        overlay: Overlay,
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
    pub live: Vec<(String, String)>,
    /// Member ids whose live field is removed.
    pub removed_live: Vec<String>,
    /// Fields that lay over the aggregate before it was written.
    pub removed_overlay: Vec<String>,
    /// The field `layoutVersion`.
    pub layout: u64,
    /// Whether the write is remembered among the last ones ([`crate::recent`]).
    pub is_remembered: bool,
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
    pub fn of(kind: WriteKind, before: Option<&Loaded>, updated_at: Timestamp) -> Self {
        let overlay = before.and_then(|before| before.overlay.as_ref());
        let (lies_over, is_gone) = match &kind {
            WriteKind::Structural { .. } => (false, true),
            WriteKind::Partial { .. } => (true, false),
            WriteKind::LeaseOnly => (overlay.is_some(), false),
        };
        Write {
            kind,
            live: Vec::new(),
            removed_live: Vec::new(),
            removed_overlay: overlay.filter(|_| is_gone).into_iter().flat_map(Overlay::fields).collect(),
            is_remembered: false,
            layout: if lies_over { LAYOUT_VERSION } else { WHOLE_LAYOUT_VERSION },
            updated_at,
            history: None,
        }
    }

    /// `storeRevision` of what is written; `None` with a lease-only write.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        match &self.kind {
            WriteKind::Structural { revision, .. } | WriteKind::Partial { revision, .. } => Some(*revision),
            WriteKind::LeaseOnly => None,
        }
    }

    /// The members of which more than the live field is written, those that are gone included; `None`: all of them.
    #[must_use]
    pub fn changed_members(&self) -> Option<impl Iterator<Item = &String> + Clone> {
        let members: &[(String, String)] = match &self.kind {
            WriteKind::Structural { .. } => return None,
            WriteKind::Partial { members, .. } => members,
            WriteKind::LeaseOnly => &[],
        };
        Some(members.iter().map(|(id, _)| id))
    }

    /// Whether nothing but leases is written: nothing to be told, and no field to remove.
    #[must_use]
    pub fn renews_leases(&self) -> bool {
        self.kind == WriteKind::LeaseOnly && self.history.is_none() && self.removed_fields().next().is_none()
    }

    /// What is set of the group itself.
    #[must_use]
    pub fn group_fields(&self) -> Vec<Field<'_>> {
        let mut set: Vec<Field<'_>> = match &self.kind {
            WriteKind::Structural { aggregate, .. } => vec![("aggregate".into(), aggregate.into())],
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
            WriteKind::Structural { .. } | WriteKind::LeaseOnly => &[],
        };
        let changed = changed.iter().map(|member| (MEMBER_FIELD_PREFIX, member));
        let live = self.live.iter().map(|member| (LIVE_FIELD_PREFIX, member));
        changed.chain(live).map(|(prefix, (id, json))| ([prefix, id].concat().into(), json.as_str().into()))
    }

    /// Does to `fields`, whose stamp is `before`, what a store does with this write. For models of one.
    pub fn apply(&self, fields: &mut RawFields, before: &Stamp, write_id: &str) -> Stamp {
        let stamp = Stamp {
            revision: self.revision().unwrap_or(before.revision),
            live_revision: before.live_revision.saturating_add(1),
            write_id: write_id.to_owned(),
        };
        let of_the_store = [
            ("writeId".into(), write_id.into()),
            ("liveRevision".into(), stamp.live_revision.to_string().into()),
        ];
        for (field, text) in self.group_fields().into_iter().chain(of_the_store).chain(self.member_fields()) {
            fields.insert(field.into_owned(), text.into_owned().into_bytes());
        }
        for field in self.removed_fields() {
            fields.remove(&field);
        }
        let recent = self.recent_field(before, &stamp);
        fields.extend(recent.map(|(field, text)| (field, text.into_bytes())));
        stamp
    }

    /// The field by which who remembers an older state finds what was written since; `None` in small groups.
    #[must_use]
    pub fn recent_field(&self, before: &Stamp, after: &Stamp) -> Option<(String, String)> {
        self.is_remembered.then(|| recent::entry(self, before, after))
    }

    /// What is removed after that.
    pub fn removed_fields(&self) -> impl Iterator<Item = String> {
        let live = self.removed_live.iter().map(|id| format!("{LIVE_FIELD_PREFIX}{id}"));
        live.chain(self.removed_overlay.iter().cloned())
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
    pub fn is_of(&self, group: &GroupKey) -> bool {
        self.stream_prefix == group.stream_prefix() && self.consumer_group == group.consumer_group()
    }
}
