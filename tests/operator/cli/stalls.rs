//! Reports about groups served by another coordinator.

use rsc_testkit::{Daemon, Member, RedisServer, heartbeat_until_stable, monitoring_path, wait_until};
use serde_json::Value;

/// A standby knows the leases, but not whether the active instance is in a grace period.
#[tokio::test]
async fn standby_reports_accurate_expiry_time() {
    const LEASE_MS: i64 = 6_000;
    let redis = RedisServer::start();
    let start = || Daemon::redis(&redis).lease(6_000, 60_000).start();
    let (mut active, standby) = (start(), start());
    let api = active.api();
    let group = api.create_stream("orders", 2).await;
    let mut members = [Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let assignments =
        async || standby.api().get(&format!("{}/assignments", monitoring_path(&group))).await.success();
    let [mut a, b] = members;
    drop(b);
    let mut seen = Value::Null;
    wait_until("the standby reports b as silent", async || {
        a.heartbeat().await;
        seen = assignments().await;
        seen["problems"][0]["kind"] == "MEMBER_SILENT" && seen["servedByOtherInstance"] == true
    })
    .await;
    assert_eq!(seen.get("expirySuspendedUntil"), None, "{seen}");
    let instant = |value: &Value| serde_json::from_value::<rsc_protocol::Timestamp>(value.clone()).unwrap();
    let until = instant(&seen["problems"][0]["until"]);
    assert_eq!(until.since(instant(&seen["problems"][0]["since"])), LEASE_MS, "{seen}");
    let message = seen["problems"][0]["detail"].as_str().unwrap();
    assert!(message.contains("another coordinator serves the group"), "{message}");

    // The standby takes over, and announces the latest time at which it will expire the member.
    active.kill();
    wait_until("the standby reports a as silent", async || {
        seen = assignments().await;
        let mut problems = seen["problems"].as_array().unwrap().iter();
        // During a tick, the standby cannot tell another instance's write from its own.
        problems.any(|row| row["memberId"] == "a" && row["kind"] == "MEMBER_SILENT")
            && seen["servedByOtherInstance"] == true
    })
    .await;
    let reported =
        seen["problems"].as_array().unwrap().iter().find(|row| row["memberId"] == "a").unwrap().clone();
    assert!(
        reported["detail"].as_str().unwrap().contains("at the latest (another coordinator served"),
        "{reported}"
    );
    let mut terminated_at = Value::Null;
    wait_until("a expires", async || {
        let members = standby.api().get(&format!("{}/members", monitoring_path(&group))).await.success();
        terminated_at = members["members"][0]["terminatedAt"].clone();
        !terminated_at.is_null()
    })
    .await;
    let terminated_at = instant(&terminated_at);
    // It waits a lease and a poll interval after the last write that it saw, less clock jitter.
    let silent_for = terminated_at.since(instant(&reported["since"]));
    assert!(silent_for > LEASE_MS + LEASE_MS / 3 - 200, "expired after {silent_for} ms");
    // Allow for a late tick on a busy machine.
    let announced = instant(&reported["until"]);
    assert!(
        terminated_at.since(announced) < LEASE_MS / 3,
        "expired at {terminated_at}, announced {announced}"
    );
}
