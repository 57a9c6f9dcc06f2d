//! The marker left by a deleted group (protocol: "Group lifecycle").

use rsc_protocol::{Epoch, GroupKey, LiveRevision, MetadataVersion, StoreRevision, Timestamp};
use serde::{Deserialize, Serialize};

/// The final counters of a deleted group. A new group with the same name starts above them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Tombstone {
    /// The stream prefix of the deleted group; empty when unknown.
    pub stream_prefix: String,
    /// The consumer group of the deleted group; empty when unknown.
    pub consumer_group: String,
    /// Its last group epoch.
    pub group_epoch: Epoch,
    /// Its last metadata version.
    pub metadata_version: MetadataVersion,
    /// Its last store revision.
    pub store_revision: StoreRevision,
    /// Its last live revision.
    pub live_revision: LiveRevision,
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

/// Returns the `metadataVersion` of routing requested through a group that does not exist.
///
/// Older producers ignore a version below the one they have cached. The Unix time in milliseconds
/// exceeds every version of the deleted group, and keeps increasing when other groups are deleted.
#[must_use]
pub fn absent_group_version(now: Timestamp) -> MetadataVersion {
    MetadataVersion(u64::try_from(now.as_millis()).unwrap_or(0))
}
