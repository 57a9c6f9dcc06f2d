//! The part of a group's metadata that determines producer routing (protocol: "Producer routing").

use std::time::Duration;

use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{GroupKey, MetadataVersion, StoreRevision, Timestamp};
use serde::{Deserialize, Serialize};

use super::group::Group;

/// The longest time for which an instance may issue routing without reading a newly created group.
pub const MAX_INDEX_AGE: Duration = Duration::from_secs(30);

/// The values of one group that a routing request needs. Their size does not depend on the members.
///
/// Fields without a description equal those of [`Group`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "the fields are copies of those in `Group`")]
pub struct RoutingState {
    pub stream_prefix: String,
    pub consumer_group: String,
    pub store_revision: StoreRevision,
    pub metadata_version: MetadataVersion,
    pub metadata_token: String,
    pub shard_count: u32,
    /// See [`KeyOrder::layout`](crate::KeyOrder::layout).
    pub layout: ShardLayout,
    /// See [`KeyOrder::fenced`](crate::KeyOrder::fenced).
    pub fenced: bool,
    /// See [`Group::routing_cap_ms`].
    pub routing_cap_ms: u64,
    pub provisioning_pending: bool,
    pub active_resharding_id: Option<String>,
    /// Whether the running migration is being rolled back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rolling_back: bool,
    /// The creation time and ID of the newest activated migration, and whether a rollback has
    /// restored the old count.
    pub last_change: Option<(Timestamp, String, bool)>,
    pub created_at: Timestamp,
}

impl RoutingState {
    /// Returns whether this is the state of `group`, and not of another group with the same key.
    #[must_use]
    pub fn belongs_to(&self, group: &GroupKey) -> bool {
        self.stream_prefix == group.stream_prefix() && self.consumer_group == group.consumer_group()
    }
}

impl Group {
    /// Extracts the state that determines producer routing.
    #[must_use]
    pub fn routing_state(&self) -> RoutingState {
        // Activation times cannot be compared, because the groups may be on different servers.
        let activated = self.migrations.values().filter(|migration| migration.activated_at.is_some());
        let last_change = activated
            .map(|migration| (migration.created_at, &migration.resharding_id, migration.count_restored))
            .max();
        RoutingState {
            stream_prefix: self.key.stream_prefix().to_owned(),
            consumer_group: self.key.consumer_group().to_owned(),
            store_revision: self.store_revision,
            metadata_version: self.metadata_version,
            metadata_token: self.metadata_token.clone(),
            shard_count: self.shard_count,
            layout: self.ordering.layout,
            fenced: self.ordering.fenced,
            routing_cap_ms: self.routing_cap_ms(),
            provisioning_pending: self.provisioning_pending,
            active_resharding_id: self.active_resharding_id.clone(),
            is_rolling_back: self.active_migration().is_some_and(|migration| migration.state.is_rollback()),
            last_change: last_change.map(|(at, id, restored)| (at, id.clone(), restored)),
            created_at: self.created_at,
        }
    }
}
