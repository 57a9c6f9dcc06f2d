//! Checks that consumers which join after a resize share the backlog from before it.
//!
//! Two streams get the same backlog and the same consumers, one after the other. The second is resized
//! before half of the consumers join.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rsc_client::Credentials;
use rsc_client::consumer::{BoxError, Consumer};
use rsc_client::producer::{self, Producer};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::throughput::prepare;
use crate::{Program, targets};

const GROUP: &str = "bench";
const SHARDS_BEFORE: u32 = 4;
const SHARDS_AFTER: u32 = 8;
const BACKLOG: u64 = 3_000;
const KEYS: u64 = 1_000;
/// Each consumer runs one handler at a time, so the rate shows how many of them have work.
const HANDLER_TIME: Duration = Duration::from_millis(50);
/// The time for a rebalance or a resize to take effect. It is not measured.
const SETTLE: Duration = Duration::from_secs(3);
/// No shard runs out of messages within this time.
const MEASURED: Duration = Duration::from_secs(15);
const MIN_RATIO: f64 = 0.9;

pub(crate) fn run(program: &Program) -> Result<()> {
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let runtime = tokio::runtime::Runtime::new()?;
    let baseline = runtime.block_on(measure(&deployment, false))?;
    let resized = runtime.block_on(measure(&deployment, true))?;
    let ratio = resized / baseline;
    println!(
        "| | {SHARDS_BEFORE} shards | Resized to {SHARDS_AFTER} | Ratio |\n| --- | ---: | ---: | ---: |"
    );
    println!("| Two consumers added to two | {baseline:.0}/s | {resized:.0}/s | {ratio:.2} |");
    targets::at_least("Rate of consumers added after a resize", ratio, MIN_RATIO);
    Ok(())
}

/// Returns the messages per second that the group handles after the consumers were added.
async fn measure(deployment: &Deployment, is_resized: bool) -> Result<f64> {
    let port = *deployment.ports.first().context("no coordinator is running")?;
    let coordinator = format!("http://127.0.0.1:{port}");
    let redis = deployment.redis.url();
    let stream = if is_resized { "resized" } else { "baseline" };
    let authorization = prepare(port, 0, 0).await?;
    let post = async |path: String, body: Value| {
        let mut admin = Connection::open(port, Some(&authorization)).await?;
        admin.post::<Value>(&path, serde_json::to_vec(&body)?).await
    };
    let creation =
        json!({"initialShardCount": SHARDS_BEFORE, "consumerGroups": [GROUP], "requestedBy": "bench"});
    post(format!("/coord/v1/streams/{stream}"), creation).await?;

    let credentials = || Credentials::basic("bench", "bench");
    let producer = Producer::builder().coordinator(&coordinator).credentials(credentials());
    let producer = producer.redis(&redis).stream(stream).start().await?;
    let message = |number: u64| producer::Message::new((number % KEYS).to_string()).field("amount", "12");
    for result in producer.publish_batch((0..BACKLOG).map(message).collect()).await {
        result?;
    }

    let handled = Arc::new(AtomicU64::new(0));
    let start_consumer = async |name: &str| {
        let handled = Arc::clone(&handled);
        Consumer::builder()
            .coordinator(&coordinator)
            .credentials(credentials())
            .redis(&redis)
            .stream(stream)
            .group(GROUP)
            .member_id(name)
            .concurrency(1)
            .start(move |_message| handle(Arc::clone(&handled)))
            .await
    };
    let mut consumers = vec![start_consumer("first").await?, start_consumer("second").await?];
    sleep(SETTLE).await;
    if is_resized {
        let resize = json!({"targetShardCount": SHARDS_AFTER, "requestedBy": "bench", "reason": "bench"});
        post(format!("/coord/v1/streams/{stream}/scale"), resize).await?;
    }
    sleep(SETTLE).await;
    consumers.push(start_consumer("third").await?);
    consumers.push(start_consumer("fourth").await?);
    sleep(SETTLE).await;

    let started = Instant::now();
    let handled_before = handled.load(Ordering::Relaxed);
    sleep(MEASURED).await;
    let rate = (handled.load(Ordering::Relaxed) - handled_before) as f64 / started.elapsed().as_secs_f64();
    for consumer in consumers {
        consumer.stop().await;
    }
    Ok(rate)
}

async fn handle(handled: Arc<AtomicU64>) -> Result<(), BoxError> {
    sleep(HANDLER_TIME).await;
    handled.fetch_add(1, Ordering::Relaxed);
    Ok(())
}
