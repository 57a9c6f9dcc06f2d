//! Checks that a handoff with `handoff_wait` makes no key wait for another key's long job.
//!
//! A few keys start a long job while the others have steady traffic. Then a second consumer joins.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rsc_client::Credentials;
use rsc_client::consumer::{BoxError, Consumer, Message};
use rsc_client::producer::{self, Producer};
use serde_json::{Value, json};
use tokio::time::{interval, sleep};

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::throughput::prepare;
use crate::{Program, targets};

const GROUP: &str = "bench";
const SHARDS: u32 = 12;
const KEYS: u64 = 50;
const JOBS: u64 = 8;
const JOB_TIME: Duration = Duration::from_secs(20);
/// The time from the start of the jobs until the second consumer joins.
const JOIN_AFTER: Duration = Duration::from_secs(4);
/// Each of the other keys gets one message per interval.
const INTERVAL: Duration = Duration::from_millis(50);
const CONCURRENCY: u32 = 16;
const TIMEOUT: Duration = Duration::from_secs(60);

struct Case {
    name: &'static str,
    handoff_wait: Option<Duration>,
    /// The longest that another key may wait.
    target: Option<Duration>,
}

const CASES: [Case; 3] = [
    Case { name: "0", handoff_wait: Some(Duration::ZERO), target: Some(Duration::from_millis(300)) },
    Case { name: "1s", handoff_wait: Some(Duration::from_secs(1)), target: Some(Duration::from_secs(2)) },
    Case { name: "unset", handoff_wait: None, target: None },
];

/// The measurements of both consumers' handlers.
struct Observed {
    /// The origin of the publishing times in the messages.
    origin: Instant,
    jobs_started: AtomicU64,
    handled: AtomicU64,
    longest_wait_us: AtomicU64,
}

pub(crate) fn run(program: &Program) -> Result<()> {
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let runtime = tokio::runtime::Runtime::new()?;
    println!("| `handoff_wait` | Longest wait of the other keys | Target |\n| --- | ---: | ---: |");
    for case in &CASES {
        let longest_wait = runtime.block_on(measure(&deployment, case))?;
        let target = case.target.map(|target| format!("{} s", target.as_secs_f64())).unwrap_or_default();
        println!("| {} | {:.2} s | {target} |", case.name, longest_wait.as_secs_f64());
        if let Some(target) = case.target {
            targets::within(
                &format!("Longest wait with a `handoff_wait` of {}", case.name),
                longest_wait,
                target,
            );
        }
        let has_waited_for_a_job = longest_wait > (JOB_TIME - JOIN_AFTER) / 2;
        ensure!(case.handoff_wait.is_some() || has_waited_for_a_job, "no shard with a job has moved");
    }
    Ok(())
}

/// Returns the longest time from publishing a short message to its handler.
async fn measure(deployment: &Deployment, case: &Case) -> Result<Duration> {
    let port = *deployment.ports.first().context("no coordinator is running")?;
    let coordinator = format!("http://127.0.0.1:{port}");
    let redis = deployment.redis.url();
    let stream = format!("handoff-{}", case.name);
    let authorization = prepare(port, 0, 0).await?;
    let creation = json!({"initialShardCount": SHARDS, "consumerGroups": [GROUP], "requestedBy": "bench"});
    let mut admin = Connection::open(port, Some(&authorization)).await?;
    admin.post::<Value>(&format!("/coord/v1/streams/{stream}"), serde_json::to_vec(&creation)?).await?;

    let credentials = || Credentials::basic("bench", "bench");
    let producer = Producer::builder().coordinator(&coordinator).credentials(credentials());
    let producer = producer.redis(&redis).stream(&stream).start().await?;
    let observed = Arc::new(Observed {
        origin: Instant::now(),
        jobs_started: AtomicU64::new(0),
        handled: AtomicU64::new(0),
        longest_wait_us: AtomicU64::new(0),
    });
    let start_consumer = async |name: &str| {
        let builder = Consumer::builder().coordinator(&coordinator).credentials(credentials());
        let mut builder =
            builder.redis(&redis).stream(&stream).group(GROUP).member_id(name).concurrency(CONCURRENCY);
        if let Some(handoff_wait) = case.handoff_wait {
            builder = builder.handoff_wait(handoff_wait);
        }
        let observed = Arc::clone(&observed);
        builder.start(move |message| handle(Arc::clone(&observed), message)).await
    };

    let first = start_consumer("first").await?;
    for key in 0..JOBS {
        producer.publish_fields(key.to_string(), [("job", "true")]).await?;
    }
    wait_for_count(&observed.jobs_started, JOBS).await.context("the jobs did not start")?;
    let joining = async {
        sleep(JOIN_AFTER).await;
        start_consumer("second").await
    };
    let (second, published) = tokio::join!(joining, publish_during_jobs(&producer, observed.origin));
    let second = second?;
    wait_for_count(&observed.handled, JOBS + published?).await.context("messages were not handled")?;
    ensure!(!second.owned_shards().is_empty(), "the second consumer has no shard");
    tokio::join!(first.stop(), second.stop());
    ensure!(observed.jobs_started.load(Ordering::Relaxed) == JOBS, "a job ran twice");
    Ok(Duration::from_micros(observed.longest_wait_us.load(Ordering::Relaxed)))
}

/// Publishes to the keys without a job until after the jobs have ended. Returns the number of messages.
async fn publish_during_jobs(producer: &Producer, origin: Instant) -> Result<u64> {
    let ends_at = Instant::now() + JOB_TIME + Duration::from_secs(1);
    let mut ticks = interval(INTERVAL);
    let mut published = 0;
    while Instant::now() < ends_at {
        ticks.tick().await;
        let now_us = origin.elapsed().as_micros().to_string();
        let message = |key: u64| producer::Message::new(key.to_string()).field("publishedUs", &now_us);
        for result in producer.publish_batch((JOBS..KEYS).map(message).collect()).await {
            result?;
            published += 1;
        }
    }
    Ok(published)
}

async fn handle(observed: Arc<Observed>, message: Message) -> Result<(), BoxError> {
    if message.field("job").is_some() {
        observed.jobs_started.fetch_add(1, Ordering::Relaxed);
        sleep(JOB_TIME).await;
    } else {
        let published_at = Duration::from_micros(message.json("publishedUs")?);
        let wait = observed.origin.elapsed().saturating_sub(published_at);
        observed.longest_wait_us.fetch_max(u64::try_from(wait.as_micros())?, Ordering::Relaxed);
    }
    observed.handled.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

async fn wait_for_count(counter: &AtomicU64, expected: u64) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while counter.load(Ordering::Relaxed) < expected {
        ensure!(Instant::now() < deadline, "timed out");
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
