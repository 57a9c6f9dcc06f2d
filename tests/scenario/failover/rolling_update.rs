//! Replacing a coordinator while it serves heartbeats (protocol: "Shutdown").

use std::assert_matches;
use std::time::Duration;

use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, HeartbeatResponse, Status};
use rsc_testkit::{
    Api, ConsumerFactory, Daemon, LoadBalancer, Member, Observer, Proxy, RedisServer, heartbeat_until_stable,
    seed, settle, wait_until,
};
use tokio::task::JoinSet;

use crate::support::wait_for_heartbeats;

const TERMINATING: &str = "COORDINATOR_TERMINATING";

/// Heartbeats to `old` until it reports that it is terminating, then to `new`. Returns the number
/// of responses from each.
async fn heartbeat_through_update(
    mut member: Member,
    old: Api,
    new: Api,
    group: GroupKey,
) -> (Member, [usize; 2]) {
    let mut responses = [0, 0];
    let mut terminating = false;
    while responses[1] < 20 {
        let api = if terminating { &new } else { &old };
        let request = member.request();
        let http = api.try_heartbeat(&group, &request).await;
        responses[usize::from(terminating)] += 1;
        if http.status == 200 {
            let response: HeartbeatResponse = http.parse();
            assert_matches!(response.status, Status::Ok | Status::Retry);
            member.apply(&response);
        } else {
            assert_eq!((http.status.as_u16(), &http.json()["errorCode"]), (503, &TERMINATING.into()));
            assert!(!terminating, "the new coordinator is terminating");
            terminating = true;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    (member, responses)
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_drops_no_request_and_leaves_no_mutex() {
    let redis = RedisServer::start();
    // The drain delay gives every member time to switch.
    let start = || Daemon::redis(&redis).long_lease().set("server", "shutdown-drain-delay", "1500ms").start();
    let mut old = start();
    let groups = [old.api().create_stream("orders", 8).await, old.api().create_stream("parcels", 8).await];
    let mut members = Vec::new();
    for group in &groups {
        let mut of_group: Vec<Member> =
            (0..4).map(|index| Member::new(&old.api(), group, &format!("m{index}"))).collect();
        heartbeat_until_stable(&old.api(), group, &mut of_group).await;
        members.extend(of_group.into_iter().map(|member| (member, group.clone())));
    }
    let new = start();
    let mut running = JoinSet::new();
    for (member, group) in members {
        running.spawn(heartbeat_through_update(member, old.api(), new.api(), group));
    }
    // Also join during the update.
    for group in &groups {
        let late = Member::new(&old.api(), group, "late");
        running.spawn(heartbeat_through_update(late, old.api(), new.api(), group.clone()));
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    let instance = old.ready_field("instance_id").unwrap();
    old.terminate();
    assert_eq!(old.wait_for_exit().code(), Some(0), "{}", old.log());
    // The new coordinator may hold a mutex, but the old one must not.
    for group in &groups {
        let holder: Option<String> = redis.command(&["GET", &Keys::default().mutex(group)]).await;
        assert!(!holder.as_ref().is_some_and(|holder| holder.starts_with(&instance)), "{holder:?}");
    }
    let ended = running.join_all().await;
    for (member, responses) in &ended {
        assert!(responses[0] > 0 && responses[1] > 0, "{}: {responses:?}", member.id());
    }
    wait_until("no mutex is held", async || {
        let mutexes: Vec<String> = redis.command(&["KEYS", "*mutex"]).await;
        mutexes.is_empty()
    })
    .await;
    for group in &groups {
        let mut of_group = Vec::new();
        for (member, _) in ended.iter().filter(|(member, _)| member.group() == group) {
            let mut member = member.clone();
            member.connect_to(&new.api());
            of_group.push(member);
        }
        heartbeat_until_stable(&new.api(), group, &mut of_group).await;
    }
}

async fn wait_for_expiry_enabled(api: &Api, group: &GroupKey) {
    wait_until("expiry is enabled", async || api.expiry_enabled(group).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_update_moves_no_shard() {
    const SHARDS: usize = 24;
    let redis = RedisServer::start();
    let port = redis.port();
    let proxies = [Proxy::start(port), Proxy::start(port), Proxy::start(port)];
    let start = |proxy: &Proxy| {
        let builder = Daemon::builder(&["--redis-url", &proxy.redis_url()]).lease(4_000, 40_000);
        tokio::task::block_in_place(|| builder.set("server", "shutdown-drain-delay", "500ms").start())
    };
    let mut running = start(&proxies[0]);
    let group = running.api().create_stream("orders", 24).await;
    let balancer = LoadBalancer::seeded(&[&running.api()], seed());
    let mut factory = ConsumerFactory::new(&group, &balancer);
    factory.interval = Duration::from_millis(50);
    factory.request_timeout = Duration::from_secs(2);
    let consumers = factory.start_many(6);
    settle(&running.api(), &group, &consumers, SHARDS).await;
    let moved_before = factory.journal.len();
    let before = running.api().group(&group).await;
    let targets = redis.snapshot(&group).await.unwrap()["targetAssignments"].clone();
    let observer = Observer::start(&redis, &group).await;
    wait_for_expiry_enabled(&running.api(), &group).await;

    let mut never_sent = None;
    for (is_killed, proxy) in [false, true].into_iter().zip(&proxies[1..]) {
        let next = start(proxy);
        balancer.set_backends(&[&running.api(), &next.api()]);
        wait_for_heartbeats(&consumers).await;
        if is_killed {
            // Kill it during a transaction, which leaves its mutex behind.
            let mut commit = proxies[1].delay_next(&Keys::default().history(&group));
            commit.reached().await;
            running.kill();
            never_sent = Some(commit);
        } else {
            running.terminate();
            let old = running.api();
            wait_until("the old coordinator is unready or has exited", async || {
                let ready = old.try_send(old.request(reqwest::Method::GET, "/readyz")).await;
                ready.map_or(true, |response| response.status == 503)
            })
            .await;
        }
        // A real load balancer also reacts with a delay.
        wait_for_heartbeats(&consumers).await;
        balancer.set_backends(&[&next.api()]);
        if !is_killed {
            assert_eq!(running.wait_for_exit().code(), Some(0), "{}", running.log());
        }
        running = next;
        wait_for_heartbeats(&consumers).await;
        wait_for_expiry_enabled(&running.api(), &group).await;
        wait_for_heartbeats(&consumers).await;
    }

    drop(never_sent);
    settle(&running.api(), &group, &consumers, SHARDS).await;
    let after = running.api().group(&group).await;
    assert_eq!((after.group_epoch, after.metadata_version), (before.group_epoch, before.metadata_version));
    assert_eq!(redis.snapshot(&group).await.unwrap()["targetAssignments"], targets);
    let observed = observer.stop().await;
    assert_eq!(observed.replay.counts.len(), 0, "{observed:?}");
    let expected = ["OK", "RETRY", TERMINATING, "none"];
    for consumer in consumers {
        // Crash rather than leave, which would move shards.
        let stats = consumer.crash().await;
        assert!(stats.responses.keys().all(|response| expected.contains(&response.as_str())), "{stats:?}");
    }
    factory.journal.expect_no_overlap();
    // Each shard was read without interruption.
    assert_eq!(factory.journal.len() - moved_before, SHARDS);
}
