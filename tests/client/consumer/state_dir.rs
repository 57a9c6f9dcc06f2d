//! How long a consumer keeps its identity file. `cli::restart` has the tests that kill processes.

use std::path::Path;
use std::sync::atomic::Ordering;

use rsc_client::consumer::{BoxError, Consumer};
use rsc_testkit::{Daemon, wait_until};
use serde_json::Value;

use crate::support::{
    EventLog, Release, ThreadBlocker, add_message, consumer_builder, recording_handler, setup,
};

fn is_locked(directory: &Path) -> bool {
    let file = std::fs::read_dir(directory).unwrap().next().unwrap().unwrap().path();
    std::fs::File::open(file).unwrap().try_lock().is_err()
}

async fn instance_id(daemon: &Daemon) -> Value {
    let members = daemon.api().get("/coord/v1/monitoring/streams/orders/groups/g/members").await.success();
    members["members"][0]["instanceId"].clone()
}

async fn wait_for_shards(consumer: &Consumer, count: usize) {
    wait_until("the consumer has its shards", async || consumer.owned_shards().len() == count).await;
}

#[tokio::test]
async fn thread_that_outlives_its_consumer_keeps_the_shard() {
    let (redis, daemon, _, log) = setup(1).await;
    let directory = tempfile::tempdir().unwrap();
    let builder = |log| consumer_builder(&daemon, &redis, log, "m").state_dir(directory.path());
    let blocker = ThreadBlocker::default();
    let _release = Release(blocker.clone());
    let shared = blocker.clone();
    let handler = move |_| {
        let blocker = shared.clone();
        async move { tokio::task::spawn_blocking(move || blocker.block()).await.map_err(BoxError::from) }
    };
    let first = builder(&log).start(handler).await.unwrap();
    add_message(&redis, 0, 0).await;
    wait_until("the thread runs", async || blocker.blocked.load(Ordering::Relaxed) == 1).await;
    let first_instance = instance_id(&daemon).await;
    drop(first);
    wait_until("the shard is lost", async || log.shard_events() == ["+0", "!0"]).await;

    let later = EventLog::default();
    let second = builder(&later).start(recording_handler(&later)).await.unwrap();
    wait_until("it has joined", async || second.health().await.member.since_heartbeat.is_some()).await;
    assert_ne!(instance_id(&daemon).await, first_instance);
    assert!(second.owned_shards().is_empty());
}

#[tokio::test]
async fn identity_survives_suspension_and_is_unlocked_after_leaving() {
    let (redis, daemon, stream, log) = setup(1).await;
    let directory = tempfile::tempdir().unwrap();
    let builder = consumer_builder(&daemon, &redis, &log, "m").state_dir(directory.path());
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    wait_for_shards(&consumer, 1).await;
    let stored = instance_id(&daemon).await;
    assert!(stored.is_string());

    consumer.suspend("test");
    wait_until("it has left", async || daemon.api().group(stream.group()).await.live_members == 0).await;
    assert!(is_locked(directory.path()));
    consumer.resume();
    wait_for_shards(&consumer, 1).await;
    assert_eq!(instance_id(&daemon).await, stored);

    consumer.stop().await;
    wait_until("the file is unlocked", async || !is_locked(directory.path())).await;
}
