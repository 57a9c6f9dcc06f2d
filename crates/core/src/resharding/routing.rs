//! Derives a stream's producer routing from all of its groups (protocol: "Producer routing").

use std::cmp::Reverse;

use rsc_protocol::routing::ProducerRouting;

use crate::model::group::Group;

/// Returns the stream's routing, or `None` if none of `groups` has been provisioned.
///
/// Any group can be deleted while a routing lease is valid, so each must wait long enough on its
/// own. A group's wait starts when it changes its count. The routing therefore has the newest count
/// of any group, and the shortest TTL that any of them allows.
#[must_use]
pub fn stream_routing(groups: &[Group], cache_ttl_ms: u64) -> Option<ProducerRouting> {
    let cache_ttl_ms = groups.iter().map(Group::routing_cap_ms).fold(cache_ttl_ms, u64::min);
    let provisioned = groups.iter().filter(|group| !group.provisioning_pending);
    // Without a migration the oldest group wins, as it does in a repair.
    let newest = provisioned.max_by_key(|group| {
        // Activation times cannot be compared, because the groups may be on different servers.
        let activated = group.migrations.values().filter(|migration| migration.activated_at.is_some());
        let last_change = activated.map(|it| (it.created_at, &it.resharding_id, it.count_restored)).max();
        (last_change, Reverse((group.created_at, &group.key)))
    })?;
    Some(newest.routing(cache_ttl_ms))
}
