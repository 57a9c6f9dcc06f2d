//! One key keeps failing through resizes, a crash and handoffs, while all other keys finish.

use std::collections::BTreeMap;
use std::time::Instant;

use rsc_client::producer::{Message, Producer};
use rsc_protocol::hash::shard_of;
use rsc_testkit::{DaemonBuilder, wait_until};

use crate::delivery::harness::{Deployment, HandlerCall, Outcome, Servers};

/// The stream starts with the first count. No resize removes a shard that has the blocked key.
const SHARD_COUNTS: [u32; 4] = [2, 5, 8, 6];
const OTHER_KEYS: u32 = 30;
const MESSAGES_PER_KEY_AND_LAYOUT: u32 = 10;
const ARGUMENTS: [&str; 4] = ["--concurrency", "4", "--max-retry-delay", "300ms"];

fn timing(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon
        .lease(3_000, 10_000)
        .set("producer", "routing-cache-ttl", "600ms")
        .set("producer", "publish-margin", "300ms")
        .set("telemetry", "log-filter", "info")
}

/// Returns a key that each of the scale-outs moves to a new shard, which the scale-in keeps.
fn moving_key() -> String {
    let moves = |key: &String| {
        let shards = SHARD_COUNTS.map(|count| shard_of(key.as_bytes(), count).unwrap());
        (2..5).contains(&shards[1]) && shards[2] == 5
    };
    (0..).map(|number| format!("blocked-{number}")).find(moves).unwrap()
}

/// Publishes the messages of one layout for each key. Each key's sequence numbers start at 0.
async fn publish(producer: &Producer, keys: &[String], layout: u32) {
    let mut messages = Vec::new();
    for sequence in layout * MESSAGES_PER_KEY_AND_LAYOUT..(layout + 1) * MESSAGES_PER_KEY_AND_LAYOUT {
        messages
            .extend(keys.iter().map(|key| Message::new(key.clone()).field("sequence", sequence.to_string())));
    }
    for result in producer.publish_batch(messages).await {
        result.unwrap();
    }
}

/// Returns the number of keys whose message with this sequence number has been handled.
fn keys_that_reached(deployment: &Deployment, sequence: u32) -> usize {
    let mut keys = Vec::new();
    deployment.consumers.visit_sessions(|session| {
        let calls = session.calls.iter().filter(|call| call.outcome == Outcome::Handled);
        keys.extend(calls.filter(|call| call.sequence == sequence).map(|call| call.key));
    });
    keys.sort_unstable();
    keys.dedup();
    keys.len()
}

/// Checks that a key skipped no message, had one handler at a time, and that its token never fell.
fn check_key(mut calls: Vec<HandlerCall>) {
    calls.sort_by_key(|call| call.started_us);
    let mut next_sequence = 0;
    for call in &calls {
        // The crash may repeat earlier messages.
        assert!(call.sequence <= next_sequence, "{call:?} overtook message {next_sequence}");
        if call.outcome == Outcome::Handled {
            next_sequence = call.sequence + 1;
        }
    }
    for pair in calls.windows(2) {
        assert!(pair[0].ended_us() <= pair[1].started_us && pair[0].token <= pair[1].token, "{pair:?}");
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn other_keys_finish_on_a_cluster() {
        let redis = Servers::cluster();
        let blocked_key = moving_key();
        let mut keys: Vec<String> = (0..OTHER_KEYS).map(|key| key.to_string()).collect();
        keys.push(blocked_key.clone());
        let failing = [&ARGUMENTS[..], &["--fail-key", &blocked_key]].concat();
        let mut deployment = Deployment::start_on(redis, 1, SHARD_COUNTS[0], timing, &failing).await;
        deployment.consumers.start();
        deployment.consumers.start();

        let mut last_sequence = 0;
        for (layout, shard_count) in (0..).zip(SHARD_COUNTS) {
            let started = Instant::now();
            if layout > 0 {
                deployment.stream.scale(shard_count.into()).await;
            }
            publish(&deployment.producer().start().await.unwrap(), &keys, layout).await;
            if layout == 2 {
                deployment.consumers.kill(0).await;
                deployment.consumers.start();
            }
            last_sequence = (layout + 1) * MESSAGES_PER_KEY_AND_LAYOUT - 1;
            wait_until("the other keys have finished", async || {
                keys_that_reached(&deployment, last_sequence) == OTHER_KEYS as usize
            })
            .await;
            println!("{shard_count} shards: the other keys finished after {:?}", started.elapsed());
            deployment.stream.settle_at(shard_count).await;
        }

        // Deploy a handler that no longer fails.
        deployment.consumers.stop(0).await;
        deployment.consumers.stop(0).await;
        deployment.consumers.set_arguments(&[&ARGUMENTS[..], deployment.redis.flags()].concat());
        deployment.consumers.start();
        deployment.consumers.start();
        wait_until("all keys have finished", async || {
            keys_that_reached(&deployment, last_sequence) == keys.len()
        })
        .await;

        let mut calls_by_key: BTreeMap<u64, Vec<HandlerCall>> = BTreeMap::new();
        for history in deployment.consumers.end().await {
            assert_eq!(history.log_errors, [""; 0]);
            for call in history.sessions.into_iter().flat_map(|session| session.calls) {
                calls_by_key.entry(call.key).or_default().push(call);
            }
        }
        calls_by_key.into_values().for_each(check_key);
    }
}
