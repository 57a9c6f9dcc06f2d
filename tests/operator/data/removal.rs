//! `rsc delete --from-redis`, and the reports about a group that holds back retention.

use rsc_protocol::resize::MigrationState;
use rsc_testkit::{Member, Tool, wait_until};

use super::Fixture;

impl Fixture {
    fn has_group(&self, key: &str, name: &str) -> bool {
        let groups: redis::Value = self.redis.query(&["XINFO", "GROUPS", key]);
        format!("{groups:?}").contains(&format!("\"{name}\""))
    }

    async fn reports_overdue_retention(&self) -> bool {
        let metrics = String::from_utf8(self.daemon.api().get("/metrics").await.body).unwrap();
        metrics.contains(r#"rsc_retention_overdue_seconds{group="billing",stream="orders"}"#)
    }
}

#[tokio::test]
async fn a_leftover_group_is_reported_and_removed_from_a_full_redis() {
    let fixture = Fixture::new().await;
    fixture.fill("orders:0", 5);
    fixture.exec("XGROUP SETID orders:0 mail $");
    fixture.expect("retention orders --window 1h --reason r", 0, &[]).await;
    let remedy = "rsc delete orders billing --from-redis --reason TEXT";
    fixture.expect("delete orders billing --reason r", 0, &["retention trims nothing", remedy]).await;
    fixture.expect("delete orders billing --reason r", 3, &["--from-redis"]).await;

    wait_until("the metric appears", async || fixture.reports_overdue_retention().await).await;
    wait_until("the list names the group", async || fixture.rsc("streams").await.stderr.contains(remedy))
        .await;
    fixture.expect("retention orders", 0, &["\"billing\" holds back shard 0", remedy]).await;
    Tool::on(&fixture.redis).doctor().await.expect("retention", "warning", "billing");

    let remove = "delete orders billing --from-redis --reason r";
    let plan = ["would be removed from shards 0-1", "gives up 5 "];
    fixture.expect(&format!("{remove} --dry-run"), 0, &plan).await;
    assert!(fixture.has_group("orders:0", "billing"));
    fixture.exec("CONFIG SET maxmemory 1");
    fixture.expect(remove, 0, &["was removed from shards 0-1"]).await;
    wait_until("the shard is trimmed", async || fixture.length("orders:0") == 0).await;
    wait_until("the metric goes", async || !fixture.reports_overdue_retention().await).await;
    assert!(fixture.has_group("orders:1", "mail"));
    fixture.expect(remove, 3, &["GROUP_NOT_FOUND"]).await;
}

#[tokio::test]
async fn removing_the_group_that_blocks_a_scale_in_ends_it() {
    let fixture = Fixture::new().await;
    fixture.fill("orders:1", 3);
    fixture.exec("XGROUP SETID orders:1 billing $");
    let id = fixture.stream.scale(1).await;
    fixture.stream.wait_for(&id, MigrationState::Draining).await;
    fixture.expect("delete orders mail --force --reason r --dry-run", 0, &["running resize waits"]).await;
    fixture.expect("delete orders mail --from-redis --force --reason r", 0, &["3 ", "in shard 1"]).await;
    let path = format!("/coord/v1/streams/orders/groups/billing/migrations/{id}");
    let state = async || fixture.daemon.api().get(&path).await.success()["state"].clone();
    wait_until("the resize completes", async || state().await == "DEPRECATED").await;
    assert!(!fixture.has_group("orders:0", "mail") && !fixture.has_group("orders:1", "mail"));

    // The shard has now been removed, and its key kept.
    fixture.expect("delete orders billing --from-redis --reason r", 0, &["shards 0-1"]).await;
    assert!(!fixture.has_group("orders:1", "billing"));
    assert_eq!(fixture.length("orders:1"), 3);
}

#[tokio::test]
async fn a_rejected_removal_changes_nothing() {
    let fixture = Fixture::new().await;
    Member::new(&fixture.daemon.api(), fixture.stream.group(), "m").heartbeat().await;
    fixture.expect("delete orders billing --from-redis --reason r", 4, &["GROUP_HAS_ACTIVE_MEMBERS"]).await;
    assert!(fixture.has_group("orders:0", "billing"));

    fixture.exec("XGROUP CREATE orders:1 foreign 0");
    fixture.exec("XGROUP CREATECONSUMER orders:1 foreign c");
    fixture.expect("delete orders foreign --from-redis --reason r", 4, &["another application"]).await;
    fixture.expect("delete orders foreign --from-redis --force --reason r", 0, &["from shard 1"]).await;

    fixture.exec("ACL SETUSER default -xgroup");
    fixture
        .expect("delete orders mail --from-redis --reason r", 5, &["XGROUP DESTROY", "REDIS_COMMAND_DENIED"])
        .await;
    fixture.expect("settings orders mail", 0, &[]).await;
}

#[tokio::test]
async fn doctor_does_not_take_a_group_with_corrupt_metadata_for_unmanaged() {
    let mut fixture = Fixture::new().await;
    fixture.fill("orders:0", 5);
    fixture.exec("XGROUP SETID orders:0 mail $");
    fixture.expect("retention orders --window 1h --reason r", 0, &[]).await;
    fixture.daemon.terminate();
    fixture.daemon.wait_for_exit();
    fixture.exec("SET redis-stream:coord:{orders:billing}:metadata corrupt");
    let report = Tool::on(&fixture.redis).doctor().await;
    assert_eq!(report.level("metadata.type"), Some("error"), "{report:#?}");
    assert_eq!(report.level("retention"), None, "{report:#?}");
}
