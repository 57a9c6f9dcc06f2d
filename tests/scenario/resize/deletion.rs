//! Messages that race with the retirement of a removed shard are still read (protocol:
//! "Resizing").

use std::collections::BTreeSet;

use crate::support::StepFaults;
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{
    Consumer, ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, MessageLedger, Proxy, RedisServer,
    ShardReader, Stream,
};
use serde_json::json;

fn configure(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.lease(10_000, 20_000).short_routing_ttl()
}

/// Creates a stream with three shards and a coordinator behind a fault proxy.
async fn fixture() -> (RedisServer, (Daemon, Proxy), StepFaults, Stream, MessageLedger, Vec<Consumer>) {
    let redis = RedisServer::start();
    let mut creator = configure(Daemon::redis(&redis)).start();
    let mut stream = Stream::create(&creator.api(), "orders", 3, &["a", "b"]).await;
    creator.kill();
    let faults = StepFaults::new(&stream.groups);
    let proxy = faults.proxy(&redis, Default::default());
    let daemon = configure(Daemon::builder(&["--redis-url", &proxy.redis_url()])).start();
    stream.connect_to(&daemon.api());
    let ledger = MessageLedger::default();
    let reader = ShardReader::new(&redis, &ledger).await;
    let balancer = LoadBalancer::new(&[&daemon.api()]);
    let factories = stream.groups.iter().map(|group| ConsumerFactory::with_reader(group, &balancer, &reader));
    let consumers = factories.map(|factory| factory.start("m")).collect();
    (redis, (daemon, proxy), faults, stream, ledger, consumers)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_message_added_just_before_deletion() {
    let (redis, _daemon, faults, stream, ledger, _consumers) = fixture().await;
    // After `begin-delete`, the key is checked once more and then deleted. Inject between the two.
    faults.inject_message(&stream.groups[1], "begin-delete", "orders:2", 1);
    let id = stream.scale_with(1, &json!({"retire": "DELETE"})).await.resharding_id;
    stream.wait_for(&id, MigrationState::Deprecated).await;
    let late = ("orders:2".to_owned(), faults.injected_id().unwrap());
    for group in &stream.groups {
        assert!(ledger.has_read(group, &late), "{group} has not read {late:?}");
    }
    assert_eq!(stream.shard_keys(&redis).await, BTreeSet::from([0]));
    stream.expect_settled_at(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_message_added_just_before_final_drain_check() {
    let (redis, _daemon, faults, stream, ledger, _consumers) = fixture().await;
    // After `retire`, the shard has no owner.
    faults.inject_message(&stream.groups[1], "retire", "orders:2", 0);
    let id = stream.scale_with(1, &json!({"retire": "KEEP"})).await.resharding_id;
    stream.wait_for(&id, MigrationState::Deprecated).await;
    let late = ("orders:2".to_owned(), faults.injected_id().unwrap());
    for group in &stream.groups {
        assert!(ledger.has_read(group, &late), "{group} has not read {late:?}");
    }
    assert_eq!(stream.shard_keys(&redis).await, BTreeSet::from([0, 1, 2]));
    stream.expect_settled_at(1).await;
}
