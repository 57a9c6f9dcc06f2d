//! With `redis.wait-replicas`, unreplicated grants are withheld while current owners keep reading.

use rsc_protocol::Status;
use rsc_testkit::{
    Api, Daemon, DaemonBuilder, Member, RedisSentinel, SentinelSettings, heartbeat_until_stable, wait_until,
};

fn daemon(redis: &RedisSentinel) -> DaemonBuilder {
    let urls = redis.sentinel_urls().join(",");
    Daemon::builder(&["--redis-mode", "sentinel"])
        .set("redis", "urls", &urls)
        .set("redis", "sentinel-master", redis.name())
        .long_lease()
        .set("redis", "command-timeout", "900ms")
        .set("redis", "wait-replicas", "1")
}

async fn health(api: &Api) -> serde_json::Value {
    api.get("/coord/v1/monitoring/health").await.success()
}

#[tokio::test]
async fn withholds_unreplicated_grants() {
    let redis = RedisSentinel::start_with(SentinelSettings {
        replicas: 1,
        // Prevent a failover.
        down_after_ms: 60_000,
        ..Default::default()
    });
    let (one, other) = (daemon(&redis).start(), daemon(&redis).start());
    let group = one.api().create_stream("orders", 6).await;
    let mut members = vec![Member::new(&one.api(), &group, "a")];
    heartbeat_until_stable(&one.api(), &group, &mut members).await;
    assert_eq!(members[0].owned.len(), 6);
    assert_eq!(health(&one.api()).await["status"], "UP");

    redis.cut_replication();
    let mut newcomer = Member::new(&one.api(), &group, "b");
    assert_eq!(newcomer.heartbeat().await.status, Status::Ok);
    let mut old = members.remove(0);
    // On either coordinator, `a` releases three shards and keeps the rest, but `b` gets none.
    for api in [one.api(), other.api(), one.api(), other.api()] {
        old.connect_to(&api);
        newcomer.connect_to(&api);
        assert_eq!(old.heartbeat().await.status, Status::Ok);
        let response = newcomer.heartbeat().await;
        assert_eq!((response.status, newcomer.owned.len()), (Status::Ok, 0), "{response:?}");
    }
    assert_eq!((old.owned.len(), old.draining.len()), (3, 0));
    let response = newcomer.heartbeat().await;
    assert_eq!(response.assignment.pending_shards.len(), 3, "{response:?}");
    assert!(response.assignment.assigned_shards.is_empty(), "{response:?}");
    for api in [one.api(), other.api()] {
        let health = health(&api).await;
        assert_eq!(
            (&health["status"], &health["unreplicatedGroups"]),
            (&"DEGRADED".into(), &1.into()),
            "{health}"
        );
        assert!(health["reason"].as_str().unwrap().contains("redis.wait-replicas"), "{health}");
        assert!(api.metric("rsc_replica_shortfall_total").await > 0.0);
    }
    one.wait_for_log("commit is under-replicated").await;

    redis.resume(1);
    wait_until("the newcomer has its shards", async || {
        newcomer.heartbeat().await;
        newcomer.owned.len() == 3
    })
    .await;
    for (daemon, member) in [(&one, &mut old), (&other, &mut newcomer)] {
        member.connect_to(&daemon.api());
        assert_eq!(member.heartbeat().await.status, Status::Ok);
        wait_until("the coordinator sees that replication has recovered", async || {
            // Replication is checked only after a metadata change.
            let mut transient = Member::new(&daemon.api(), &group, "c");
            transient.heartbeat().await;
            transient.leave().await;
            health(&daemon.api()).await["unreplicatedGroups"] == 0
        })
        .await;
        assert_eq!(health(&daemon.api()).await["status"], "UP");
    }
}

#[tokio::test]
async fn dead_replica_does_not_delay_renewals() {
    let redis = RedisSentinel::start_with(SentinelSettings {
        replicas: 1,
        down_after_ms: 60_000,
        ..Default::default()
    });
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let mut members = Vec::new();
    for number in 0..24 {
        let group = api.create_stream(&format!("orders{number}"), 4).await;
        let mut one = vec![Member::new(&api, &group, "a")];
        heartbeat_until_stable(&api, &group, &mut one).await;
        members.append(&mut one);
    }
    redis.cut_replication();
    let joining: Vec<Member> = members.iter().map(|member| Member::new(&api, member.group(), "b")).collect();
    let all = members.into_iter().chain(joining);
    let tasks = all.map(|mut member| {
        tokio::spawn(async move {
            for _ in 0..4 {
                assert_eq!(member.heartbeat().await.status, Status::Ok);
            }
            (member.id().to_owned(), member.owned.len())
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        let (id, owned) = task.await.unwrap();
        assert_eq!(owned, if id == "a" { 2 } else { 0 });
    }
    // Reporting ownership in a join does not bypass the check.
    let group = rsc_protocol::GroupKey::new("orders0", "orders0").unwrap();
    let mut claims = rsc_testkit::join_request("c");
    claims.owned_shards = (0..4).map(|shard_index| rsc_protocol::ShardRef { shard_index }).collect();
    let response = api.heartbeat(&group, &claims).await;
    assert!(response.assignment.assigned_shards.is_empty(), "{response:?}");
    let body = serde_json::json!({"requestedBy": "test", "reason": "test", "force": true});
    for number in 0..24 {
        let group =
            rsc_protocol::GroupKey::new(format!("orders{number}"), format!("orders{number}")).unwrap();
        api.delete(&rsc_testkit::group_path(&group), &body).await.success();
    }
    assert_eq!(health(&api).await["unreplicatedGroups"], 0, "deleted groups are not counted");
}
