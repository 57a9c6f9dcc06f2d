//! Redis restarts, hangs and network partitions. The coordinator must respond in time and recover
//! automatically.

use std::time::{Duration, Instant};

use reqwest::{Method, StatusCode};
use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, HeartbeatRequest, HeartbeatResponse, Status};
use rsc_testkit::{
    Api, ConsumerFactory, Daemon, LoadBalancer, Member, Proxy, RawConnection, RedisServer, Replay,
    group_path, heartbeat_until_stable, join_request, monitoring_path, monotonic_us, seed, settle,
    wait_until,
};
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::support::wait_for_heartbeats;

#[tokio::test(flavor = "multi_thread")]
async fn releases_mutex_that_survives_restart() {
    let redis = RedisServer::start_durable();
    let proxy = Proxy::start(redis.port());
    // The mutex TTL is two minutes, so the test cannot pass by waiting for it.
    let start = |url: &str| {
        let builder = Daemon::builder(&["--redis-url", url]).lease(300_000, 300_000);
        let builder = builder.set("redis", "command-timeout", "1s").set("redis", "connect-timeout", "1s");
        tokio::task::block_in_place(|| builder.set("coordination", "mutex-acquire-timeout", "1s").start())
    };
    let daemons = [start(&proxy.redis_url()), start(&redis.url())];
    let apis = daemons.each_ref().map(Daemon::api);
    let group = apis[0].create_stream("orders", 4).await;
    let mut members = [Member::new(&apis[0], &group, "m0"), Member::new(&apis[1], &group, "m1")];
    heartbeat_until_stable(&apis[0], &group, &mut members).await;

    // Kill Redis in the middle of a transaction.
    let mut commit = proxy.delay_next(&Keys::default().history(&group));
    let (api, target, request) = (apis[0].clone(), group.clone(), members[0].request());
    let interrupted = tokio::spawn(async move { api.try_heartbeat(&target, &request).await.status });
    commit.reached().await;
    redis.kill();
    commit.release();
    assert_eq!(interrupted.await.unwrap(), StatusCode::SERVICE_UNAVAILABLE);
    for _ in 0..20 {
        let rejected = apis[0].try_heartbeat(&group, &members[0].request()).await;
        assert_eq!(rejected.status, StatusCode::SERVICE_UNAVAILABLE);
    }
    tokio::task::block_in_place(|| redis.start_again());
    // Try the other coordinator first: the holder must release the mutex without receiving a
    // request.
    for (at, member) in members.iter_mut().enumerate().rev() {
        wait_until("a heartbeat succeeds", async || {
            let response = apis[at].try_heartbeat(&group, &member.request()).await;
            response.status == StatusCode::OK && response.parse::<HeartbeatResponse>().status == Status::Ok
        })
        .await;
    }
}

/// A third of this is twice the time that a commit and the following reload take to time out.
const LEASE: Duration = Duration::from_secs(20);
/// Shorter than the outage, so that the delayed commit is rejected.
const MUTEX_TTL: Duration = Duration::from_secs(3);
/// Concurrent requests, far more than the two HTTP workers.
const BURST: usize = 128;

mod exclusive {
    use super::*;

    /// A hung Redis server looks the same to the coordinator: open connections, but no replies.
    #[tokio::test(flavor = "multi_thread")]
    async fn responds_in_time_during_network_partition() {
        let redis = RedisServer::start();
        let proxy = Proxy::start(redis.port());
        let url = proxy.redis_url();
        let daemon = tokio::task::block_in_place(|| {
            Daemon::builder(&["--redis-url", &url])
                .lease(20_000, 60_000)
                .set("server", "workers", "2")
                .set("redis", "command-timeout", "1500ms")
                .set("redis", "connect-timeout", "1500ms")
                .set("coordination", "mutex-ttl", "3s")
                .set("coordination", "mutex-acquire-timeout", "1500ms")
                .start()
        });
        let api = daemon.api();
        let group = api.create_stream("orders", 12).await;
        // Requests for an idle group need an extra lookup.
        api.create_stream("idle", 12).await;
        let mut members: Vec<Member> =
            (0..4).map(|at| Member::new(&api, &group, &format!("m{at}"))).collect();
        heartbeat_until_stable(&api, &group, &mut members).await;
        let before = api.group(&group).await;
        let owned: Vec<_> = members.iter().map(|member| member.owned.clone()).collect();

        // Start the outage with a commit and some reads in flight.
        let mut commit = proxy.delay_next(&Keys::default().history(&group));
        let reading = proxy.delay_next("XRANGE");
        let mut in_flight = JoinSet::new();
        in_flight.spawn(timed_request(api.clone(), 0, 0, join_request("late")));
        for at in 0..40 {
            in_flight.spawn(read_messages(api.clone(), at));
        }
        commit.reached().await;
        proxy.set_partitioned(true);
        let (stop, stopped) = watch::channel(false);
        let alive = tokio::spawn(probe_liveness(daemon.address().to_owned(), stopped));
        let outage_start = Instant::now();
        // The first wave uses open connections; later waves have to reconnect.
        for wave in 0..3 {
            let mut requests = std::mem::take(&mut in_flight);
            for at in 0..BURST {
                let target = at % members.len();
                requests.spawn(timed_request(api.clone(), wave, at, members[target].request()));
            }
            let ready = Instant::now();
            assert_eq!(api.get("/readyz").await.status, StatusCode::SERVICE_UNAVAILABLE);
            assert!(ready.elapsed() < LEASE / 3, "{:?}", ready.elapsed());
            let slowest = requests.join_all().await.into_iter().max().unwrap();
            eprintln!("wave {wave}: the slowest response took {slowest:?}");
            assert!(slowest < LEASE / 3, "{slowest:?}");
        }
        wait_until("the mutex expires", async || outage_start.elapsed() > MUTEX_TTL).await;
        let _ = stop.send(true);
        let probes = alive.await.unwrap();
        assert!(probes > 10, "{probes}");

        proxy.set_partitioned(false);
        // The delayed commit must be rejected.
        commit.release();
        reading.release();
        wait_until("the coordinator is ready", async || api.get("/readyz").await.status == StatusCode::OK)
            .await;
        for (member, owned) in members.iter_mut().zip(&owned) {
            wait_until("a heartbeat succeeds", async || {
                let request = member.request();
                let http = api.try_heartbeat(&group, &request).await;
                if http.status != StatusCode::OK {
                    return false;
                }
                let response = http.parse();
                member.apply(&response);
                response.status == Status::Ok
            })
            .await;
            assert_eq!(&member.owned, owned);
        }
        let after = api.group(&group).await;
        assert_eq!(
            (after.group_epoch, after.metadata_version),
            (before.group_epoch, before.metadata_version)
        );
        wait_until("streams can be created", async || {
            let body = json!({"requestedBy": "test"});
            api.post("/coord/v1/streams/afterwards", &body).await.status == StatusCode::CREATED
        })
        .await;
    }
}

/// Sends the request selected by `at`, asserts that it fails as retryable, and returns its latency.
async fn timed_request(api: Api, wave: usize, at: usize, heartbeat: HeartbeatRequest) -> Duration {
    let orders = GroupKey::new("orders", "orders").unwrap();
    let idle = GroupKey::new("idle", "idle").unwrap();
    let admin_body = json!({"requestedBy": "test", "reason": "test", "targetShardCount": 20});
    let get = |path: String| api.request(Method::GET, &path);
    let post = |path: String, body: &serde_json::Value| api.request(Method::POST, &path).json(body);
    let post_heartbeat = |group, request| {
        post(format!("{}/members/{}/heartbeat", group_path(group), heartbeat.member_id), request)
    };
    let body = serde_json::to_value(&heartbeat).unwrap();
    let request = match at % 16 {
        0..4 => post_heartbeat(&orders, &body),
        4 => post_heartbeat(&idle, &body),
        5 => get(group_path(&orders)),
        6 => get(format!("{}/producer-routing", group_path(&orders))),
        7 => get(format!("{}/members", monitoring_path(&orders))),
        8 => get(format!("{}/offsets", monitoring_path(&[orders, idle][at / 16 % 2]))),
        9 => get(format!("{}/shards/{}/messages", monitoring_path(&orders), at / 16 % 12)),
        10 => get(format!("{}/history?limit={}", monitoring_path(&orders), at / 16 + 1)),
        11 => get("/coord/v1/monitoring/groups".to_owned()),
        12 => post(format!("/coord/v1/streams/new-{wave}-{at}"), &json!({"requestedBy": "test"})),
        13 => post("/coord/v1/streams/orders/scale".to_owned(), &admin_body),
        14 => api.request(Method::DELETE, &group_path(&idle)).json(&admin_body),
        _ => get(format!("{}/assignments", monitoring_path(&orders))),
    };
    let sent_at = Instant::now();
    let response = api.send(request).await;
    let took = sent_at.elapsed();
    let json = response.json();
    let is_retry = response.status == StatusCode::OK && json["status"] == "RETRY";
    assert!(is_retry || response.status == StatusCode::SERVICE_UNAVAILABLE, "{} {json}", at % 16);
    took
}

/// Reads messages with a distinct query, to bypass caching, and returns the latency.
async fn read_messages(api: Api, at: usize) -> Duration {
    let orders = GroupKey::new("orders", "orders").unwrap();
    let path = format!("{}/shards/{}/messages?limit={}", monitoring_path(&orders), at % 12, at + 1);
    let sent_at = Instant::now();
    let response = api.get(&path).await;
    // The read may complete before the outage starts.
    assert!(response.status == StatusCode::OK || response.status == StatusCode::SERVICE_UNAVAILABLE);
    sent_at.elapsed()
}

/// Polls `/livez` on new connections until stopped. Returns the number of probes.
async fn probe_liveness(address: String, stopped: watch::Receiver<bool>) -> usize {
    let mut probes = 0;
    while !*stopped.borrow() {
        let sent_at = Instant::now();
        let response = RawConnection::open(&address).await.request("GET", "/livez", "").await;
        assert_eq!(response.status, 200);
        assert!(sent_at.elapsed() < LEASE / 3, "{:?}", sent_at.elapsed());
        probes += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    probes
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn repeated_restarts_move_no_shard() {
        const SHARDS: usize = 24;
        let redis = RedisServer::start_durable();
        let daemons = [(); 2].map(|()| {
            Daemon::redis(&redis).lease(6_000, 60_000).set("redis", "command-timeout", "600ms").start()
        });
        let apis = daemons.each_ref().map(Daemon::api);
        let [steady, churning] =
            [apis[0].create_stream("steady", 24).await, apis[0].create_stream("churning", 24).await];
        let balancer = LoadBalancer::seeded(&[&apis[0], &apis[1]], seed());
        let [mut factory, mut churn_factory] =
            [ConsumerFactory::new(&steady, &balancer), ConsumerFactory::new(&churning, &balancer)];
        (factory.interval, churn_factory.interval) = (Duration::from_millis(20), Duration::from_millis(20));
        let consumers = factory.start_many(6);
        let mut churn_consumers = churn_factory.start_many(4);
        settle(&apis[0], &steady, &consumers, SHARDS).await;
        let (before, moved_before) = (apis[0].group(&steady).await, factory.journal.len());

        let mut timings = Vec::new();
        for round in 0..6 {
            // Keep the second group rebalancing.
            churn_consumers.push(churn_factory.start(&format!("n{round}")));
            let leaves = tokio::spawn(churn_consumers.remove(0).leave());
            // With `appendfsync always`, even SIGKILL loses no acknowledged write.
            let signal = if round % 2 == 0 { Signal::TERM } else { Signal::KILL };
            tokio::task::block_in_place(|| redis.restart(signal));
            let back_us = monotonic_us();
            wait_for_heartbeats(&consumers).await;
            wait_for_heartbeats(&churn_consumers).await;
            leaves.await.unwrap();
            let failed_us = consumers
                .iter()
                .chain(&churn_consumers)
                .map(|consumer| consumer.stats().last_failure_us)
                .max();
            timings.push(Duration::from_micros(failed_us.unwrap().saturating_sub(back_us)));
        }
        eprintln!("recovery times: {timings:?}");
        // Use the median, to tolerate scheduling delays.
        timings.sort();
        assert!(timings[2] < Duration::from_secs(2), "{timings:?}");

        settle(&apis[1], &steady, &consumers, SHARDS).await;
        settle(&apis[1], &churning, &churn_consumers, SHARDS).await;
        let after = apis[1].group(&steady).await;
        assert_eq!(
            (after.group_epoch, after.metadata_version),
            (before.group_epoch, before.metadata_version)
        );
        let replay = Replay::from_history(&redis, &churning).await;
        assert_eq!((replay.count("MEMBER_JOINED"), replay.count("MEMBER_GONE LEFT")), (10, 6), "{replay:?}");
        assert!(replay.forced_removals().is_empty(), "{replay:?}");
        let mut rejected = 0;
        for consumer in consumers.into_iter().chain(churn_consumers) {
            let stats = consumer.crash().await;
            assert!(!stats.responses.contains_key("lease expired"), "{stats:?}");
            rejected += stats.responses.get("REDIS_UNAVAILABLE").copied().unwrap_or(0);
        }
        assert!(rejected > 6, "too few heartbeats hit an outage: {rejected}");
        assert_eq!(factory.journal.len() - moved_before, SHARDS, "each shard is read without interruption");
        factory.journal.expect_no_overlap();
        churn_factory.journal.expect_no_overlap();
    }
}
