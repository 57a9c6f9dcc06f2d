//! Scenarios of the moment in which a removed shard's key is deleted (protocol 6, *Finish*): a record that comes right
//! before it is seen, one that comes right after it is refused by `NOMKSTREAM`.

use std::collections::BTreeSet;

use crate::support::{
    AmbushProxy, Consumer, ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, MessageLedger, RedisServer,
    ShardReader, StepFaults, Stream,
};
use rsc_protocol::resharding::MigrationState;
use serde_json::json;

fn configure(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.lease(3_000, 6_000).short_routing_ttl()
}

/// A stream of three shards and a coordinator that speaks to Redis through a proxy.
async fn fixture() -> (RedisServer, Daemon, StepFaults, Stream, MessageLedger, Vec<Consumer>) {
    let redis = RedisServer::start();
    let mut creator = configure(Daemon::redis(&redis)).start();
    let mut stream = Stream::create(&creator.api(), "orders", 3, &["a", "b"]).await;
    creator.kill();
    let faults = StepFaults::new(&stream.groups);
    let proxy = AmbushProxy::start(redis.port(), &faults);
    let daemon = configure(Daemon::builder(&["--redis-url", &proxy.url()])).start();
    stream.connect_to(&daemon.api());
    let ledger = MessageLedger::default();
    let reader = ShardReader::new(&redis, &ledger).await;
    let balancer = LoadBalancer::new(&[&daemon.api()]);
    let factories = stream.groups.iter().map(|group| ConsumerFactory::with_reader(group, &balancer, &reader));
    let consumers = factories.map(|factory| factory.start("m")).collect();
    (redis, daemon, faults, stream, ledger, consumers)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_comes_after_the_proof_and_right_before_the_deletion_is_read() {
    let (redis, _daemon, faults, stream, ledger, _consumers) = fixture().await;
    // The last that is recorded before keys are deleted. Then the key is proven empty once more, and then deleted.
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
async fn a_record_that_comes_right_before_the_proof_at_the_end_is_read_and_the_key_kept() {
    let (redis, _daemon, faults, stream, ledger, _consumers) = fixture().await;
    // The last that is recorded before the end: nobody is assigned the shard any more.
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_comes_after_the_deletion_is_refused() {
    let (redis, _daemon, _faults, stream, ledger, _consumers) = fixture().await;
    let id = stream.scale_with(1, &json!({"retire": "DELETE"})).await.resharding_id;
    stream.wait_for(&id, MigrationState::Deprecated).await;
    for key in ["orders:1", "orders:2"] {
        let rejected: Option<String> = redis.command(&["XADD", key, "NOMKSTREAM", "*", "k", "v"]).await;
        assert_eq!(rejected, None);
    }
    let taken: Option<String> = redis.command(&["XADD", "orders:0", "NOMKSTREAM", "*", "k", "v"]).await;
    ledger.record_published(("orders:0".to_owned(), taken.unwrap()));
    ledger.expect_all_read(&stream.groups).await;
    assert_eq!(stream.shard_keys(&redis).await, BTreeSet::from([0]));
}
