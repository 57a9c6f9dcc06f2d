//! Field names and types shared by the encoders and decoders.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::StoreRevision;
use serde::{Deserialize, Serialize};

use super::version::StoreVersion;
use crate::model::group::Group;

/// The delta field that contains everything except members and targets.
pub(crate) const GROUP_FIELD: &str = "group";

/// The prefix of the delta's per-member fields.
pub(crate) const MEMBER_FIELD_PREFIX: &str = "member:";

/// The prefix of the per-member lease fields.
pub const LEASE_FIELD_PREFIX: &str = "live:";

/// The unvalidated fields of a group's hash.
pub type RawFields = BTreeMap<String, Vec<u8>>;

/// A hash field's name and value.
pub type Field<'w> = (Cow<'w, str>, Cow<'w, str>);

/// A hash field with a random ID for each restore from a backup. Coordinators never change it.
pub const RESTORE_ID_FIELD: &str = "restoreId";

/// A decoded group, with the storage details needed to write its next change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// The group, including its delta and leases.
    pub group: Group,
    /// The version to compare against in the next commit.
    pub store_version: StoreVersion,
    /// Ids of lease fields that are missing, damaged or have no member. The next write restores
    /// those of live members, and the next metadata change deletes the others.
    pub invalid_leases: Vec<String>,
    /// The changes stored on top of the snapshot, if any.
    pub delta: Option<Delta>,
    /// The snapshot's length in bytes, if the `routing` field is unusable. The next write sets it.
    pub unrouted_snapshot_len: Option<usize>,
    /// Whether the hash is still as another implementation wrote it.
    pub is_adopted: bool,
    /// The field [`RESTORE_ID_FIELD`], if the group was ever restored from a backup.
    pub restore_id: Option<Vec<u8>>,
}

impl Loaded {
    /// Wraps a group that is stored without a delta.
    #[must_use]
    pub fn from_snapshot(group: Group, store_version: StoreVersion) -> Self {
        Loaded {
            group,
            store_version,
            invalid_leases: Vec::new(),
            delta: None,
            unrouted_snapshot_len: None,
            is_adopted: false,
            restore_id: None,
        }
    }
}

/// An index of the changes since the last snapshot, or of one partial write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delta {
    pub(super) checksum: Checksum,
    /// The revision at which each `member:<memberId>` was written.
    pub(super) members: BTreeMap<String, StoreRevision>,
    /// The shards with new fencing tokens.
    pub(super) tokens: BTreeSet<u32>,
}

impl Delta {
    pub(super) fn new(aggregate_revision: StoreRevision) -> Self {
        Delta { checksum: Checksum { aggregate_revision, member_revisions: 0 }, ..Delta::default() }
    }

    pub(crate) fn add(&mut self, written: &Delta) {
        self.checksum = written.checksum;
        self.members.extend(written.members.clone());
        self.tokens.extend(&written.tokens);
    }

    /// Returns the names of the delta's hash fields.
    pub(crate) fn fields(&self) -> impl Iterator<Item = String> + '_ {
        let members = self.members.keys().map(|id| format!("{MEMBER_FIELD_PREFIX}{id}"));
        std::iter::once(GROUP_FIELD.to_owned()).chain(members)
    }
}

/// Stored in the `group` field to detect a delta whose fields do not belong together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Checksum {
    /// The store revision of the underlying snapshot.
    pub(super) aggregate_revision: StoreRevision,
    /// The sum of all member fields' revisions. Detects missing, stale and extra fields.
    pub(super) member_revisions: u64,
}

impl Checksum {
    pub(super) fn replace(&mut self, former: Option<StoreRevision>, revision: StoreRevision) {
        self.member_revisions =
            self.member_revisions.wrapping_sub(former.unwrap_or_default().0).wrapping_add(revision.0);
    }
}
