//! Member churn with heartbeats spread across coordinators. No transition may be lost, duplicated
//! or overwritten.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rsc_testkit::{
    Api, Consumer, ConsumerFactory, Daemon, LoadBalancer, Observer, RedisServer, seed, settle,
};

const SHARDS: u32 = 30;
const MEMBERS: usize = 12;
const EXITS: usize = 24;

#[tokio::test]
async fn churn_converges_across_three_coordinators() {
    let mut rng = StdRng::seed_from_u64(seed());
    let redis = RedisServer::start();
    let daemons: Vec<Daemon> = (0..3).map(|_| Daemon::redis(&redis).lease(3_000, 6_000).start()).collect();
    let apis: Vec<Api> = daemons.iter().map(Daemon::api).collect();
    let group = apis[0].create_stream("orders", SHARDS).await;
    let balancer = LoadBalancer::seeded(&apis.iter().collect::<Vec<_>>(), rng.random());
    let observer = Observer::start(&redis, &group).await;
    let mut factory = ConsumerFactory::new(&group, &balancer);
    factory.versions = Some(observer.versions());
    let mut consumers = factory.start_many(MEMBERS);
    settle(&apis[0], &group, &consumers, SHARDS as usize).await;

    let (mut stopping, mut started) = (Vec::new(), MEMBERS);
    let mut start_another = |consumers: &mut Vec<Consumer>| {
        consumers.push(factory.start(&format!("m{started}")));
        started += 1;
    };
    for exit in (0..3).cycle().take(EXITS) {
        let removed = consumers.swap_remove(rng.random_range(0..consumers.len()));
        let id = removed.id().to_owned();
        match exit {
            0 => stopping.push(tokio::spawn(removed.leave())),
            1 => stopping.push(tokio::spawn(removed.crash())),
            // Crash and restart with the same member id.
            _ => {
                removed.crash().await;
                consumers.push(factory.start(&id));
            }
        }
        if consumers.len() < MEMBERS && rng.random_bool(0.7) || consumers.len() < MEMBERS / 2 {
            start_another(&mut consumers);
        }
        for api in &apis {
            api.checked_assignments(&group).await;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(20..250))).await;
    }
    for removed in stopping {
        removed.await.unwrap();
    }
    while consumers.len() < MEMBERS {
        start_another(&mut consumers);
    }
    for api in &apis {
        settle(api, &group, &consumers, SHARDS as usize).await;
        let actor = api.actor_status(&group).await;
        assert!(
            actor["transactions"].as_u64().is_some_and(|count| count > 50),
            "every coordinator serves heartbeats: {actor}"
        );
    }
    for consumer in consumers {
        consumer.leave().await;
    }
    let observed = observer.stop().await;
    assert!(observed.changes > 50, "{observed:?}");
    for exit in ["MEMBER_GONE LEFT", "MEMBER_GONE LEASE_EXPIRED", "MEMBER_SUPERSEDED", "RELEASED"] {
        assert!(observed.replay.count(exit) > 0, "{exit}: {observed:?}");
    }
    factory.journal.expect_no_overlap();
}
