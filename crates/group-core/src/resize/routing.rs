//! Derives a stream's producer routing from all of its groups (protocol: "Producer routing").

use std::cmp::Reverse;

use rsc_protocol::GroupKey;
use rsc_protocol::routing::ProducerRouting;

use crate::model::routing::RoutingState;

/// Returns the stream's routing, or `None` if none of `groups` has been provisioned.
///
/// Any group can be deleted while a routing lease is valid, so each must wait long enough on its
/// own. A group's wait starts when it changes its count. The routing therefore has the newest count
/// of any group, and the shortest TTL that any of them allows.
#[must_use]
pub fn stream_routing(groups: &[RoutingState], cache_ttl_ms: u64) -> Option<ProducerRouting> {
    let cache_ttl_ms = groups.iter().map(|group| group.routing_cap_ms).fold(cache_ttl_ms, u64::min);
    let provisioned = groups.iter().filter(|group| !group.provisioning_pending);
    // Without a migration the oldest group wins, as it does in a repair.
    let state = provisioned
        .max_by_key(|group| (&group.last_change, Reverse((group.created_at, &group.consumer_group))))?;
    let key = GroupKey::new(&state.stream_prefix, &state.consumer_group).ok()?;
    let version = state.metadata_version;
    let token = &state.metadata_token;
    let routing = ProducerRouting::new(&key, state.shard_count, version, token, cache_ttl_ms);
    Some(ProducerRouting { layout: state.layout, fenced: state.fenced, ..routing })
}
