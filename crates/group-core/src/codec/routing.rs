//! The `routing` field, which lets a routing request skip the snapshot.

use rsc_protocol::{LATEST_STORAGE_FORMAT, SCHEMA_VERSION};

use super::types::RawFields;
use crate::model::group::Group;
use crate::model::routing::RoutingState;

pub(super) const ROUTING_FIELD: &str = "routing";
pub(super) const SNAPSHOT_LEN_FIELD: &str = "aggregateBytes";

/// The hash fields that [`load_routing`] needs.
pub const ROUTING_FIELDS: [&str; 5] =
    [ROUTING_FIELD, SNAPSHOT_LEN_FIELD, "revision", "schemaVersion", "layoutVersion"];

pub(crate) fn encode_routing(group: &Group) -> Option<String> {
    serde_json::to_string(&group.routing_state()).ok()
}

/// Decodes the `routing` field. `snapshot_len` is the length of `aggregate` in bytes.
///
/// Returns `None` if the field is absent or outdated, or if the hash looks damaged or unsupported.
/// The caller must then [`load`](crate::load) the group.
#[must_use]
pub fn load_routing(fields: &RawFields, snapshot_len: u64) -> Option<RoutingState> {
    let is_supported = number(fields, "schemaVersion") == Some(SCHEMA_VERSION)
        && number(fields, "layoutVersion").is_some_and(|format| format <= LATEST_STORAGE_FORMAT);
    current_routing(fields, Some(snapshot_len)).filter(|_| is_supported)
}

/// Decodes the `routing` field if it describes the stored revision and snapshot.
pub(super) fn current_routing(fields: &RawFields, snapshot_len: Option<u64>) -> Option<RoutingState> {
    let state: RoutingState = serde_json::from_slice(fields.get(ROUTING_FIELD)?).ok()?;
    let is_current = number(fields, "revision")? == state.store_revision.0
        && snapshot_len.is_none_or(|len| number(fields, SNAPSHOT_LEN_FIELD) == Some(len));
    is_current.then_some(state)
}

fn number(fields: &RawFields, field: &str) -> Option<u64> {
    std::str::from_utf8(fields.get(field)?).ok()?.parse().ok()
}
