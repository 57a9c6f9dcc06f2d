//! `rsc doctor` with failed cluster nodes and sentinels.

use rsc_protocol::keys::Keys;
use rsc_testkit::{DoctorReport, RedisCluster, RedisSentinel, Tool, wait_until};

fn in_cluster(urls: &[String]) -> Tool {
    Tool::at_all(urls).set("redis", "mode", "cluster").set("redis", "command-timeout", "1s")
}

/// Polls the doctor, because the other nodes take time to detect a failure.
async fn wait_until_reported_down(tool: &Tool, port: u16) -> DoctorReport {
    let mut last = None;
    wait_until("the dead server is reported", async || {
        let report = tool.doctor().await;
        let is_target = |subject: &str| subject.ends_with(&format!(":{port}"));
        let is_reported = report
            .findings
            .iter()
            .any(|finding| finding.id == "nodes" && finding.level == "error" && is_target(&finding.subject));
        last = Some(report);
        is_reported
    })
    .await;
    last.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_replaced_cluster_master() {
    let cluster = RedisCluster::start();
    let slot = cluster.slot_of(&Keys::default().groups());
    let dead = cluster.master_of_slot(slot);
    let seeds: Vec<String> =
        cluster.indices().filter(|node| *node != dead).map(|node| cluster.node(node).url()).collect();
    cluster.kill(dead);
    cluster.wait_for_failover(slot, dead);
    let report = wait_until_reported_down(&in_cluster(&seeds), cluster.node(dead).port()).await;
    assert_eq!(report.level("writes"), None, "the remaining nodes accept writes: {report:#?}");
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn key_checks_are_unknown_when_cluster_is_down() {
    let cluster = RedisCluster::start();
    let masters = cluster.masters();
    let [alive, dead @ ..] = &masters[..] else { panic!("expected three masters") };
    // Kill the replicas first to prevent a failover.
    let replicas: Vec<usize> = dead.iter().map(|master| cluster.replica_of(*master)).collect();
    for node in replicas.iter().chain(dead) {
        cluster.kill(*node);
    }
    let tool = in_cluster(&[cluster.node(*alive).url()]).set("redis", "command-timeout", "500ms");
    wait_until("the cluster is down", async || {
        cluster.command::<String>(*alive, &["CLUSTER", "INFO"]).contains("cluster_state:fail")
    })
    .await;
    let report = tool.doctor().await;
    for id in ["index", "records", "mutexes", "shards"] {
        let levels: Vec<&str> = report
            .findings
            .iter()
            .filter(|finding| finding.id == id)
            .map(|finding| finding.level.as_str())
            .collect();
        assert!(!levels.is_empty() && levels.iter().all(|level| *level == "unknown"), "{id}: {report:#?}");
    }
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_dead_servers_and_sentinels() {
    let redis = RedisSentinel::start();
    let tool = Tool::at_all(&redis.sentinel_urls()).set("redis", "mode", "sentinel");
    let tool = tool.set("redis", "sentinel-master", redis.name()).set("redis", "command-timeout", "1s");
    assert_eq!(tool.doctor().await.level("sentinels"), Some("ok"));

    let replica = redis.replicas()[0];
    redis.kill(replica);
    wait_until_reported_down(&tool, redis.server(replica).port()).await;
    let master = redis.master();
    redis.kill(master);
    redis.wait_for_promotion(master);
    let report = wait_until_reported_down(&tool, redis.server(master).port()).await;
    report.expect("nodes", "error", &redis.server(replica).port().to_string());

    let (alive, dead) = (redis.sentinel(0), [redis.sentinel(1), redis.sentinel(2)]);
    for sentinel in dead {
        sentinel.kill();
    }
    wait_until("the last sentinel loses its quorum", async || {
        let report = tool.doctor().await;
        for sentinel in dead {
            report.expect("sentinels", "error", &format!(":{}", sentinel.port()));
        }
        let is_target = |subject: &str| subject.ends_with(&format!(":{}", alive.port()));
        report.findings.iter().any(|finding| {
            finding.id == "sentinels" && is_target(&finding.subject) && finding.message.contains("NOQUORUM")
        })
    })
    .await;
    drop(redis);
}
