//! Checks that the status of any key takes at most 50 ms while 5,000 keys are failing.
//!
//! It asks once for every failing key, and checks each answer. One of the keys has a long backlog.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rsc_client::Credentials;
use rsc_client::consumer::Consumer;
use rsc_client::producer::{Message, Producer};
use rsc_protocol::key_operations::KeyStatus;
use rsc_protocol::pending::KeyState;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::throughput::prepare;
use crate::{Program, targets};

const STREAM: &str = "webhooks";
const SHARDS: u32 = 12;
/// The further messages of the first key.
const BACKLOG: u64 = 3_000;
const PUBLISH_BATCH: usize = 1_000;
const RETRY_DELAY: Duration = Duration::from_secs(3_600);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
const TARGET: Duration = Duration::from_millis(50);

pub(crate) fn run(program: &Program, keys: u64) -> Result<()> {
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let mut times = tokio::runtime::Runtime::new()?.block_on(measure(&deployment, keys))?;
    times.sort_unstable();
    let slowest = *times.last().context("no key was asked for")?;
    println!("| The status of each of {keys} failing keys in {SHARDS} shards | Time |\n| --- | ---: |");
    println!("| Median | {:.1?} |", times[times.len() / 2]);
    println!("| 99th percentile | {:.1?} |", times[times.len() * 99 / 100]);
    println!("| Slowest (limit: {TARGET:?}) | {slowest:.1?} |");
    targets::at_most("Key status", slowest.as_secs_f64() * 1e3, TARGET.as_secs_f64() * 1e3, "ms");
    Ok(())
}

/// Returns the time that the status of each key has taken.
async fn measure(deployment: &Deployment, keys: u64) -> Result<Vec<Duration>> {
    let port = *deployment.ports.first().context("no coordinator is running")?;
    let coordinator = format!("http://127.0.0.1:{port}");
    let authorization = prepare(port, 0, 0).await?;
    let mut admin = Connection::open(port, Some(&authorization)).await?;
    let creation = json!({"initialShardCount": SHARDS, "requestedBy": "bench"});
    admin.post::<Value>(&format!("/coord/v1/streams/{STREAM}"), serde_json::to_vec(&creation)?).await?;

    let producer =
        Producer::builder().coordinator(&coordinator).credentials(Credentials::basic("bench", "bench"));
    let producer = producer.redis(deployment.redis.url()).stream(STREAM).start().await?;
    let numbers: Vec<u64> = (0..keys).chain((0..BACKLOG).map(|_| 0)).collect();
    for batch in numbers.chunks(PUBLISH_BATCH) {
        let message = |number: &u64| Message::new(format!("customer-{number}")).field("event", "paid");
        for result in producer.publish_batch(batch.iter().map(message).collect::<Vec<_>>()).await {
            result?;
        }
    }
    let consumer = Consumer::builder()
        .coordinator(&coordinator)
        .credentials(Credentials::basic("bench", "bench"))
        .redis(deployment.redis.url())
        .stream(STREAM)
        .group(STREAM)
        .concurrency(64)
        .retry_delay(RETRY_DELAY)
        .max_retry_delay(RETRY_DELAY)
        .start(|_| std::future::ready(Err::<(), _>("the endpoint answered with 503 Service Unavailable")))
        .await?;

    // The first connection may have been idle for too long.
    let mut admin = Connection::open(port, Some(&authorization)).await?;
    let listing_since = Instant::now();
    let mut times = Vec::new();
    for number in 0..keys {
        let path =
            format!("/coord/v1/monitoring/streams/{STREAM}/groups/{STREAM}/pending?key=customer-{number}");
        let expected = (KeyState::Failing, Some(if number == 0 { BACKLOG + 1 } else { 1 }));
        loop {
            let started = Instant::now();
            let status: KeyStatus = serde_json::from_slice(admin.get(&path, None).await?.body())?;
            if (status.state, status.waiting) == expected {
                times.push(started.elapsed());
                break;
            }
            ensure!(listing_since.elapsed() < LIST_TIMEOUT, "a failing key has the status {status:?}");
            sleep(Duration::from_millis(100)).await;
        }
    }
    consumer.stop().await;
    Ok(times)
}
