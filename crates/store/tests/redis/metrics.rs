//! Store and connection metrics.

use crate::support::stores::{HISTORY, METADATA, store};
use crate::support::{create_group, expect_applied, full_write, group, lease_write, lock_and_load, token};
use metrics_exporter_prometheus::PrometheusBuilder;
use rsc_group_core::Tombstone;
use rsc_store::MetadataStore;
use rsc_testkit::{RedisServer, free_port};

#[tokio::test]
async fn records_store_metrics() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let rendered = recorder.handle();
    metrics::set_global_recorder(recorder).unwrap();
    work().await;
    let text = rendered.render();
    for line in [
        "rsc_store_lock_total{outcome=\"unchanged\"} 2",
        "rsc_store_lock_total{outcome=\"missing\"} 1",
        "rsc_store_lock_total{outcome=\"busy\"} 1",
        "rsc_store_lock_total{outcome=\"unavailable\"} 1",
        "rsc_store_commit_total{operation=\"create\",outcome=\"applied\"} 1",
        "rsc_store_commit_total{operation=\"create\",outcome=\"conflict_exists\"} 1",
        "rsc_store_commit_total{operation=\"full\",outcome=\"applied\"} 1",
        "rsc_store_commit_total{operation=\"lease_only\",outcome=\"applied\"} 1",
        "rsc_store_commit_total{operation=\"lease_only\",outcome=\"conflict_mutex_lost\"} 1",
        "rsc_store_commit_total{operation=\"delete\",outcome=\"not_applied\"} 1",
        "rsc_store_ttl_removed_total 1",
        "rsc_store_history_failed_total 1",
        "rsc_redis_connect_total{outcome=\"connected\"} 1",
        "rsc_redis_connect_total{outcome=\"failed\"} 1",
        "rsc_store_script_resent_total{command=\"commit\"} 1",
        "rsc_store_command_seconds_count{command=\"lock_and_load\"} 5",
        "rsc_store_command_seconds_count{command=\"commit\"} 3",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
    }
}

async fn work() {
    let server = RedisServer::start();
    let store_up = store(server.url());
    let group = group("orders");
    let version = create_group(&store_up, &group).await;
    let _exists = store_up.create(&group, &token(), None, &full_write("{}", 1)).await;

    let (holder, _) = lock_and_load(&store_up, &group, Some(&version)).await;
    store_up.lock_and_load(&group, &token(), None, None).await.unwrap();
    server.exec(&["PEXPIRE", METADATA, "600000"]);
    server.exec(&["SET", HISTORY, "no stream"]);
    server.exec(&["SCRIPT", "FLUSH"]);
    let mut write = full_write("{}", 2);
    write.history = Some("{}".into());
    let version = expect_applied(store_up.commit(&group, &holder, &version, &write).await);

    let (holder, _) = lock_and_load(&store_up, &group, Some(&version)).await;
    let write = lease_write(&[("m", "{}")]);
    let version = expect_applied(store_up.commit(&group, &holder, &version, &write).await);
    let _lost = store_up.commit(&group, &holder, &version, &write).await;
    lock_and_load(&store_up, &crate::support::group("parcels"), None).await;

    let store_down = store(format!("redis://127.0.0.1:{}", free_port()));
    store_down.lock_and_load(&group, &token(), None, None).await.unwrap_err();
    // Fails during the reconnect backoff, without another connect attempt.
    let _down = store_down.delete(&group, &token(), None, &Tombstone::default()).await;
}
