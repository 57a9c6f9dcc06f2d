//! Confirmed calls wait for replicas, even if they write nothing themselves.

use std::assert_matches;
use std::time::Duration;

use rsc_group_core::ShardSet;
use rsc_store::{MetadataStore, ProvisionError, RedisSettings, RedisStore, StreamAdmin, confirmed};
use rsc_testkit::RedisServer;

use crate::support::stores::settings;
use crate::support::{create_group, group};

#[tokio::test]
async fn reads_and_repeated_writes_wait_for_replicas() {
    let server = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]);
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &server.port().to_string()]);
    server.write_replicated(&["SET", "synchronized", "1"], 1);
    let command_timeout = Duration::from_secs(4);
    let settings = RedisSettings { wait_replicas: Some(1), command_timeout, ..settings(server.url()) };
    let store = RedisStore::new(&settings).unwrap();
    let group = group("orders");
    let shards = ShardSet::from(0..3);
    confirmed(store.read(&group)).await.unwrap();

    // The replica stays connected, and has everything that the waiting connection wrote.
    replica.pause();
    create_group(&store, &group).await;
    store.provision("orders", "billing", &shards).await.unwrap();
    let error = confirmed(store.read(&group)).await.unwrap_err();
    assert!(error.replication_error().is_some(), "{error}");
    let repeated = confirmed(store.provision("orders", "billing", &shards)).await;
    assert_matches!(&repeated, Err(ProvisionError::Store(error)) if error.replication_error().is_some());

    replica.resume();
    confirmed(store.provision("orders", "billing", &shards)).await.unwrap();
    server.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    confirmed(store.read(&group)).await.unwrap();
    assert_eq!(server.query::<Vec<String>>(&["KEYS", "*:marker"]), [""; 0]);
}
