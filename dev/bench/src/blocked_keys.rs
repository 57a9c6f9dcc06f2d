//! Checks that a few blocked keys leave the other keys their rate, before and after a resize.
//!
//! The same messages go through two streams, one after the other. The second stream also gets messages
//! whose keys always fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rsc_client::Credentials;
use rsc_client::consumer::{self, Consumer};
use rsc_client::producer::{self, Producer};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::throughput::prepare;
use crate::{Program, targets};

const GROUP: &str = "bench";
const SHARDS_BEFORE: u32 = 12;
const SHARDS_AFTER: u32 = 16;
const HANDLER_TIME: Duration = Duration::from_millis(20);
const CONCURRENCY: u32 = 64;
const BLOCKED_PREFIX: &str = "blocked-";
const BLOCKED_KEYS: u64 = 10;
const OTHER_KEYS: u64 = 5_000;
/// The number of messages of other keys in one measurement. They take about six seconds.
const MESSAGES: u64 = 18_000;
/// One message of a blocked key follows this many others, which gives those keys 10% of the traffic.
const OTHERS_PER_BLOCKED: u64 = 9;
const PUBLISH_BATCH: u64 = 900;
const MIN_RATIO: f64 = 0.9;
const TIMEOUT: Duration = Duration::from_secs(30);

/// The messages per second of the keys that are not blocked.
struct Rates {
    before_resize: f64,
    after_resize: f64,
    /// The time from the resize request until a message of the new layout was handled.
    resumed_after: Duration,
}

/// The producer of one stream, and the progress of its consumer.
struct Load {
    producer: Producer,
    has_blocked_keys: bool,
    /// Both counts leave out the blocked keys.
    published: u64,
    handled: Arc<AtomicU64>,
}

pub(crate) fn run(program: &Program) -> Result<()> {
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let runtime = tokio::runtime::Runtime::new()?;
    let baseline = runtime.block_on(measure(&deployment, false))?;
    let blocked = runtime.block_on(measure(&deployment, true))?;
    println!("| Other keys | No key blocked | {BLOCKED_KEYS} keys blocked | Ratio |");
    println!("| --- | ---: | ---: | ---: |");
    for (name, baseline, blocked) in [
        ("Before the resize", baseline.before_resize, blocked.before_resize),
        ("After the resize", baseline.after_resize, blocked.after_resize),
    ] {
        let ratio = blocked / baseline;
        println!("| {name} | {baseline:.0}/s | {blocked:.0}/s | {ratio:.2} |");
        targets::at_least(&format!("Rate beside blocked keys: {name}"), ratio, MIN_RATIO);
    }
    println!("| Wait at the resize | {:.1?} | {:.1?} | |", baseline.resumed_after, blocked.resumed_after);
    Ok(())
}

async fn measure(deployment: &Deployment, has_blocked_keys: bool) -> Result<Rates> {
    let port = *deployment.ports.first().context("no coordinator is running")?;
    let coordinator = format!("http://127.0.0.1:{port}");
    let redis = deployment.redis.url();
    let stream = if has_blocked_keys { "blocked" } else { "baseline" };
    let authorization = prepare(port, 0, 0).await?;
    let post = async |path: String, body: Value| {
        let mut admin = Connection::open(port, Some(&authorization)).await?;
        admin.post::<Value>(&path, serde_json::to_vec(&body)?).await
    };
    let creation =
        json!({"initialShardCount": SHARDS_BEFORE, "consumerGroups": [GROUP], "requestedBy": "bench"});
    post(format!("/coord/v1/streams/{stream}"), creation).await?;

    let producer =
        Producer::builder().coordinator(&coordinator).credentials(Credentials::basic("bench", "bench"));
    let producer = producer.redis(&redis).stream(stream).start().await?;
    let mut load = Load { producer, has_blocked_keys, published: 0, handled: Arc::default() };
    let handled = Arc::clone(&load.handled);
    let consumer = Consumer::builder()
        .coordinator(&coordinator)
        .credentials(Credentials::basic("bench", "bench"))
        .redis(&redis)
        .stream(stream)
        .group(GROUP)
        .concurrency(CONCURRENCY)
        .start(move |message| handle(message, Arc::clone(&handled)))
        .await?;
    let before_resize = load.measure_rate().await?;

    let requested_at = Instant::now();
    let resize = json!({"targetShardCount": SHARDS_AFTER, "requestedBy": "bench", "reason": "bench"});
    post(format!("/coord/v1/streams/{stream}/scale"), resize).await?;
    // The producer learns of the resize when a shard rejects a message.
    while load.producer.health().shard_count != Some(SHARDS_AFTER) {
        ensure!(requested_at.elapsed() < TIMEOUT, "the producer did not adopt the new shard count");
        load.publish(1).await?;
        sleep(HANDLER_TIME).await;
    }
    load.publish(1).await?;
    load.wait_for(load.published).await?;
    let resumed_after = requested_at.elapsed();

    let after_resize = load.measure_rate().await?;
    consumer.stop().await;
    Ok(Rates { before_resize, after_resize, resumed_after })
}

async fn handle(message: consumer::Message, handled: Arc<AtomicU64>) -> Result<(), &'static str> {
    sleep(HANDLER_TIME).await;
    if message.key().is_some_and(|key| key.starts_with(BLOCKED_PREFIX.as_bytes())) {
        return Err("the key is blocked");
    }
    handled.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

impl Load {
    /// Publishes a backlog, and returns the rate at which the consumer works through it.
    async fn measure_rate(&mut self) -> Result<f64> {
        for _ in 0..MESSAGES / PUBLISH_BATCH {
            self.publish(PUBLISH_BATCH).await?;
        }
        // Leave out the end, when some shards are already empty.
        let last = self.published - MESSAGES / 10;
        let first = self.wait_for(self.published - MESSAGES + 1).await?;
        ensure!(first + MESSAGES / 4 <= last, "publishing was too slow to build up a backlog");
        let started = Instant::now();
        let last = self.wait_for(last).await?;
        let rate = (last - first) as f64 / started.elapsed().as_secs_f64();
        self.wait_for(self.published).await?;
        Ok(rate)
    }

    /// Publishes `count` messages of other keys, and the blocked keys' share in between.
    async fn publish(&mut self, count: u64) -> Result<()> {
        let message = |key: String| producer::Message::new(key).field("amount", "12");
        let mut messages = Vec::new();
        for number in self.published..self.published + count {
            messages.push(message((number % OTHER_KEYS).to_string()));
            if self.has_blocked_keys && number.is_multiple_of(OTHERS_PER_BLOCKED) {
                let key = number / OTHERS_PER_BLOCKED % BLOCKED_KEYS;
                messages.push(message(format!("{BLOCKED_PREFIX}{key}")));
            }
        }
        for result in self.producer.publish_batch(messages).await {
            result?;
        }
        self.published += count;
        Ok(())
    }

    /// Waits until at least `count` messages have been handled, and returns their number.
    async fn wait_for(&self, count: u64) -> Result<u64> {
        let started = Instant::now();
        loop {
            let handled = self.handled.load(Ordering::Relaxed);
            if handled >= count {
                return Ok(handled);
            }
            ensure!(started.elapsed() < TIMEOUT, "only {handled} of {count} messages were handled");
            sleep(Duration::from_millis(2)).await;
        }
    }
}
