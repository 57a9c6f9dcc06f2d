//! Common checks on a group and its members.

use std::collections::BTreeSet;
use std::time::Duration;

use rsc_protocol::{GroupKey, HeartbeatResponse};
use rsc_testkit::{Api, Consumer, Member, RedisServer, heartbeat_until_stable, wait_until};
use serde_json::json;

pub(crate) fn assigned(response: &HeartbeatResponse) -> BTreeSet<u32> {
    response.assignment.assigned_shards.iter().map(|shard| shard.shard_index).collect()
}

/// Waits until each consumer has received several more `OK` responses.
pub(crate) async fn wait_for_heartbeats(consumers: &[Consumer]) {
    let before: Vec<u64> = consumers.iter().map(|consumer| consumer.response_count("OK")).collect();
    for (consumer, before) in consumers.iter().zip(before) {
        wait_until("heartbeats succeed", async || consumer.response_count("OK") > before + 5).await;
    }
}

/// Heartbeats until the metadata correction ends, then asserts that every shard has one owner.
pub(crate) async fn expect_recovery(
    redis: &RedisServer,
    api: &Api,
    group: &GroupKey,
    members: &mut [Member],
) {
    wait_until("the correction ends", async || {
        heartbeat_until_stable(api, group, members).await;
        redis.snapshot(group).await.unwrap()["metadataCorrection"].is_null()
    })
    .await;
    heartbeat_until_stable(api, group, members).await;
    let view = api.checked_assignments(group).await;
    assert_eq!(view["holds"], json!([]), "{view}");
    let owned: usize = members.iter().map(|member| member.owned.len()).sum();
    assert_eq!(view["shardCount"], owned, "{view}");
}

/// The lease of [`create_with_own_lease`].
pub(crate) const OWN_LEASE: Duration = Duration::from_secs(5);

/// Creates stream `orders` with a group whose leases a test can wait for.
///
/// Unlike a short lease for the whole coordinator, this needs no short Redis or mutex timeouts.
pub(crate) async fn create_with_own_lease(api: &Api, shards: u32) -> GroupKey {
    let body = json!({
        "initialShardCount": shards,
        "memberLeaseTtlMs": OWN_LEASE.as_millis(),
        "rebalanceTimeoutMs": 600_000,
        "requestedBy": "test",
    });
    api.post("/coord/v1/streams/orders", &body).await.success();
    GroupKey::new("orders", "orders").unwrap()
}
