//! Membership changes during a migration (protocol: "Resizing").

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::RngExt;
use rsc_protocol::Status;
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{
    Consumer, ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, Member, MessageLedger, Producer,
    RedisServer, Refresh, ShardReader, Stream, heartbeat_until_stable, settle, wait_until,
};
use serde_json::json;

fn configure(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.lease(3_000, 3_000).short_routing_ttl()
}

#[tokio::test]
async fn member_churn_loses_no_messages() {
    let redis = RedisServer::start();
    let daemons = [configure(Daemon::redis(&redis)).start(), configure(Daemon::redis(&redis)).start()];
    let apis = daemons.each_ref().map(Daemon::api);
    let stream = Stream::create(&apis[0], "orders", 6, &["a", "b"]).await;
    let (balancer, ledger) = (LoadBalancer::new(&[&apis[0], &apis[1]]), MessageLedger::default());
    let reader = ShardReader::new(&redis, &ledger).await;
    let factories: Vec<ConsumerFactory> =
        stream.groups.iter().map(|group| ConsumerFactory::with_reader(group, &balancer, &reader)).collect();
    let mut consumers: Vec<Vec<Consumer>> = factories.iter().map(|factory| factory.start_many(3)).collect();
    let mut running = Vec::new();
    for (group, refresh) in stream.groups.iter().zip([Refresh::Early, Refresh::Late]) {
        let producer = Producer::new(&redis, group, &balancer, &ledger, refresh).await;
        running.push(producer.run(Duration::from_millis(10)));
    }
    let mut stopping = Vec::new();
    let mut rng = rand::rng();
    let targets = [(9, "KEEP", false), (2, "DELETE", false), (7, "KEEP", true), (5, "DELETE", false)];
    for (round, (target, retire, roll_back)) in targets.into_iter().enumerate() {
        // Keep the migration from finishing before it is rolled back.
        let extra = json!({"retire": retire, "deprecatedAfter": roll_back.then_some("2100-01-01T00:00:00Z")});
        let id = stream.scale_with(target, &extra).await.resharding_id;
        if roll_back {
            stream.roll_back(&id).await;
        }
        let mut change = 0;
        wait_until("the migration finishes", async || {
            // Periodically replace one member of each group.
            change += 1;
            if change % 10 == 1 && change < 30 {
                for (factory, consumers) in factories.iter().zip(&mut consumers) {
                    consumers.push(factory.start(&format!("n{round}-{change}")));
                    let removed = consumers.swap_remove(rng.random_range(0..consumers.len()));
                    stopping.push(match change % 20 {
                        1 => tokio::spawn(removed.crash()),
                        _ => tokio::spawn(removed.leave()),
                    });
                }
            }
            let rows = stream.migration(&id).await;
            rows.iter().all(|row| row.state.is_terminal())
        })
        .await;
    }
    for removed in stopping {
        removed.await.unwrap_or_default();
    }
    wait_until("enough messages are published", async || ledger.len() > 500).await;
    for producer in running {
        let stats = producer.stop().await;
        assert_eq!(stats.failed, 0, "{stats:?}");
    }
    stream.expect_settled_at(5).await;
    for ((factory, consumers), group) in factories.iter().zip(&consumers).zip(&stream.groups) {
        settle(&apis[1], group, consumers, 5).await;
        factory.journal.expect_no_overlap();
    }
    ledger.expect_all_read(&stream.groups).await;
}

/// Starts a scale-in that is blocked because a member has not released the empty shard 2.
async fn migration_blocked_by_owner(
    redis: &RedisServer,
    daemon: &Daemon,
    prefix: &str,
) -> (Stream, String, Vec<Member>) {
    let stream = Stream::create(&daemon.api(), prefix, 3, &["a"]).await;
    let mut members: Vec<Member> =
        ["m0", "m1", "m2"].iter().map(|id| Member::new(&daemon.api(), stream.group(), id)).collect();
    members.iter_mut().for_each(|member| member.drains_slowly = true);
    wait_until("each member owns one shard", async || {
        for member in &mut members {
            member.heartbeat().await;
            member.finish_drains();
        }
        members.iter().all(|member| member.owned.len() == 1 && member.draining.is_empty())
    })
    .await;
    let id = stream.scale_with(2, &json!({"retire": "DELETE"})).await.resharding_id;
    wait_until("a member drains the removed shard", async || {
        for member in &mut members {
            member.heartbeat().await;
        }
        members.iter().any(|member| member.draining.contains_key(&2))
    })
    .await;
    wait_until("the migration waits for the member", async || {
        for member in &mut members {
            member.heartbeat().await;
        }
        stream.migration(&id).await[0].waits_for == "shard 2 is drained but not yet released by members"
    })
    .await;
    assert!(stream.shard_keys(redis).await.contains(&2));
    (stream, id, members)
}

#[tokio::test]
async fn finishes_after_owner_of_removed_shard_terminates() {
    let redis = RedisServer::start();
    let daemon = configure(Daemon::redis(&redis)).start();
    let terminate_owner = async |exit: &str| {
        let (stream, id, mut members) = migration_blocked_by_owner(&redis, &daemon, exit).await;
        let at = members.iter().position(|member| member.draining.contains_key(&2)).unwrap_or_default();
        let mut owner = members.swap_remove(at);
        match exit {
            "leave" => assert_eq!(owner.leave().await.status, Status::Ok),
            // A new incarnation joins with the same member id.
            "replaced" => {
                let mut successor = Member::new(&daemon.api(), stream.group(), owner.id());
                successor.heartbeat().await;
                members.push(successor);
            }
            _ => {}
        }
        let mut responses = BTreeSet::new();
        wait_until(&format!("the migration finishes ({exit})"), async || {
            for member in &mut members {
                member.heartbeat().await;
                member.finish_drains();
            }
            if exit == "fenced" {
                responses.insert(owner.heartbeat().await.status.as_str());
            }
            stream.migration(&id).await[0].state == MigrationState::Deprecated
        })
        .await;
        assert_eq!(responses.contains(Status::FencedMemberEpoch.as_str()), exit == "fenced", "{responses:?}");
        stream.expect_settled_at(2).await;
        assert_eq!(stream.shard_keys(&redis).await, BTreeSet::from([0, 1]));
    };
    join_all(["crash", "leave", "fenced", "replaced"].map(&terminate_owner)).await;
}

#[tokio::test]
async fn scales_stream_without_members() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let stream = Stream::create(&daemon.api(), "orders", 2, &["a", "b"]).await;
    for (target, retire) in [(0, "DELETE"), (3, "KEEP")] {
        let id = stream.scale_with(target, &json!({"retire": retire})).await.resharding_id;
        stream.wait_for(&id, MigrationState::Deprecated).await;
        let count = u32::try_from(target).unwrap_or_default();
        stream.expect_settled_at(count).await;
        assert_eq!(stream.shard_keys(&redis).await, (0..count).collect());
    }
    // Members that join later read from the first message.
    let ledger = MessageLedger::default();
    let balancer = LoadBalancer::new(&[&daemon.api()]);
    let mut producer = Producer::new(&redis, stream.group(), &balancer, &ledger, Refresh::Late).await;
    for number in 0..30 {
        assert!(producer.publish(&format!("key{number}")).await.is_ok());
    }
    let reader = ShardReader::new(&redis, &ledger).await;
    let factories = stream.groups.iter().map(|group| ConsumerFactory::with_reader(group, &balancer, &reader));
    let consumers: Vec<Consumer> = factories.map(|factory| factory.start("late")).collect();
    ledger.expect_all_read(&stream.groups).await;
    drop(consumers);
}

mod paired {
    use super::*;

    #[tokio::test]
    async fn heartbeats_continue_while_scaling_to_1000_shards() {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).lease(20_000, 40_000).short_routing_ttl().start();
        let stream = Stream::create(&daemon.api(), "orders", 12, &["a"]).await;
        let balancer = LoadBalancer::new(&[&daemon.api()]);
        let mut factory = ConsumerFactory::new(stream.group(), &balancer);
        factory.interval = Duration::from_millis(300);
        let consumers = factory.start_many(20);
        settle(&daemon.api(), stream.group(), &consumers, 12).await;
        let mut timings = Vec::new();
        for (target, retire) in [(1_000, "KEEP"), (12, "DELETE")] {
            let sent_at = Instant::now();
            let id = stream.scale_with(target, &json!({"retire": retire})).await.resharding_id;
            let accepted = sent_at.elapsed();
            stream.wait_for(&id, MigrationState::Deprecated).await;
            let ended = sent_at.elapsed();
            settle(&daemon.api(), stream.group(), &consumers, usize::try_from(target).unwrap_or_default())
                .await;
            timings.push(format!(
                "to {target}: accepted after {accepted:?}, finished after {ended:?}, settled after {:?}",
                sent_at.elapsed()
            ));
        }
        let mut slowest = Duration::ZERO;
        let mut responses = 0;
        for consumer in consumers {
            let id = consumer.id().to_owned();
            let stats = consumer.leave().await;
            slowest = slowest.max(stats.slowest);
            responses += stats.responses.values().sum::<u64>();
            // `RETRY` is acceptable under load; errors and fencing are not.
            let others: Vec<&String> =
                stats.responses.keys().filter(|name| !matches!(name.as_str(), "OK" | "RETRY")).collect();
            assert!(others.is_empty(), "{id}: {:?}", stats.responses);
        }
        factory.journal.expect_no_overlap();
        eprintln!("{timings:#?}, the slowest of {responses} heartbeats took {slowest:?}");
        assert_eq!(stream.shard_keys(&redis).await, (0..12).collect());
        daemon.api().checked_assignments(stream.group()).await;
    }
}

#[tokio::test]
async fn assigns_draining_shards_to_new_member() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let stream = Stream::create(&daemon.api(), "orders", 4, &["a"]).await;
    for shard in [2, 3] {
        redis.command::<String>(&["XADD", &stream.key(shard), "*", "k", "v"]).await;
    }
    let mut members = vec![Member::new(&daemon.api(), stream.group(), "m0")];
    heartbeat_until_stable(&daemon.api(), stream.group(), &mut members).await;
    let id = stream.scale(2).await;
    stream.wait_for(&id, MigrationState::Draining).await;
    members.push(Member::new(&daemon.api(), stream.group(), "m1"));
    heartbeat_until_stable(&daemon.api(), stream.group(), &mut members).await;
    assert!(
        members.iter().all(|member| member.owned.len() == 2),
        "draining shards are balanced like the others"
    );
    for member in &members {
        let owners = stream.migration(&id).await[0].drain.clone();
        for row in owners.iter().filter(|row| member.owned.contains(&row.shard_index)) {
            assert_eq!(row.owner.as_deref(), Some(member.id()));
        }
    }
    for shard in [2, 3] {
        redis.command::<u64>(&["XTRIM", &stream.key(shard), "MAXLEN", "0"]).await;
    }
    wait_until("the migration finishes", async || {
        heartbeat_until_stable(&daemon.api(), stream.group(), &mut members).await;
        stream.migration(&id).await[0].state == MigrationState::Deprecated
    })
    .await;
    assert!(members.iter().all(|member| member.owned.len() == 1));
}
