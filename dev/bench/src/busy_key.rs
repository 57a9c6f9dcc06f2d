//! Checks that keys with a long backlog delay no other key, and keep their own rate.
//!
//! Separate streams get, one after the other, the other keys' traffic, the busy keys' backlog, and both.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rsc_client::Credentials;
use rsc_client::consumer::{self, BoxError, Consumer};
use rsc_client::producer::{self, Producer};
use serde_json::{Value, json};
use tokio::time::{interval, sleep};

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::messages::percentile;
use crate::throughput::prepare;
use crate::{Program, targets};

const GROUP: &str = "bench";
const SHARDS: u32 = 4;
const CONCURRENCY: u32 = 16;
const HANDLER_TIME: Duration = Duration::from_millis(5);
const BUSY_PREFIX: &str = "busy-";
const BACKLOGS: [Backlog; 2] =
    [Backlog { keys: 1, messages: 50_000 }, Backlog { keys: 20, messages: 100_000 }];
const PUBLISH_BATCH: usize = 1_000;
const OTHER_KEYS: u64 = 1_000;
/// The other keys get one message per interval.
const INTERVAL: Duration = Duration::from_millis(5);
/// The time from the consumer's start in which the other keys must start to flow. It is not measured.
const WARM_UP: Duration = Duration::from_secs(5);
const MEASURED: Duration = Duration::from_secs(10);
const MAX_ADDED_LATENCY: Duration = Duration::from_millis(20);
const MIN_RATIO: f64 = 0.9;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Messages in which some busy keys alternate.
#[derive(Clone, Copy)]
struct Backlog {
    keys: usize,
    messages: usize,
}

#[derive(Clone, Copy)]
struct Traffic {
    backlog: Option<Backlog>,
    has_other_keys: bool,
}

struct Measurement {
    /// The other keys' 99th percentile after the warm-up.
    tail_latency: Duration,
    /// Their longest wait, including the warm-up.
    longest_wait: Duration,
    /// The busy keys' messages per second.
    busy_rate: f64,
}

struct Recorder {
    origin: Instant,
    busy_handled: AtomicU64,
    /// When each message of the other keys was published and how long it waited, in microseconds.
    waits: Mutex<Vec<(u64, u64)>>,
}

pub(crate) fn run(program: &Program) -> Result<()> {
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let runtime = tokio::runtime::Runtime::new()?;
    let run =
        |backlog, has_other_keys| runtime.block_on(measure(&deployment, Traffic { backlog, has_other_keys }));
    let others = run(None, true)?;
    println!("| Busy keys | Other keys, p99 | Longest wait | Busy keys, alone | Beside the others |");
    println!("| ---: | ---: | ---: | ---: | ---: |");
    println!("| 0 | {:.1?} | {:.1?} | | |", others.tail_latency, others.longest_wait);
    for backlog in BACKLOGS {
        let busy = run(Some(backlog), false)?;
        let both = run(Some(backlog), true)?;
        println!(
            "| {} | {:.1?} | {:.1?} | {:.0}/s | {:.0}/s |",
            backlog.keys, both.tail_latency, both.longest_wait, busy.busy_rate, both.busy_rate
        );
        let beside = format!("beside {} busy keys", backlog.keys);
        targets::within(&format!("Longest wait {beside}"), both.longest_wait, WARM_UP);
        let max_latency = others.tail_latency + MAX_ADDED_LATENCY;
        targets::within(&format!("99th percentile {beside}"), both.tail_latency, max_latency);
        // If the busy keys can use every handler, they have to leave the others their messages' worth.
        let others_rate =
            if backlog.keys < CONCURRENCY as usize { 0.0 } else { 1.0 / INTERVAL.as_secs_f64() };
        let ratio = both.busy_rate / (busy.busy_rate - others_rate);
        targets::at_least(&format!("Rate of {} busy keys", backlog.keys), ratio, MIN_RATIO);
    }
    Ok(())
}

async fn measure(deployment: &Deployment, traffic: Traffic) -> Result<Measurement> {
    let port = *deployment.ports.first().context("no coordinator is running")?;
    let coordinator = format!("http://127.0.0.1:{port}");
    let redis = deployment.redis.url();
    let busy_keys = traffic.backlog.map_or(0, |backlog| backlog.keys);
    let stream = format!("busy-{busy_keys}-{}", if traffic.has_other_keys { "mixed" } else { "alone" });
    let mut admin = Connection::open(port, Some(&prepare(port, 0, 0).await?)).await?;
    let creation = json!({"initialShardCount": SHARDS, "consumerGroups": [GROUP], "requestedBy": "bench"});
    admin.post::<Value>(&format!("/coord/v1/streams/{stream}"), serde_json::to_vec(&creation)?).await?;

    let credentials = || Credentials::basic("bench", "bench");
    let producer = Producer::builder().coordinator(&coordinator).credentials(credentials());
    let producer = producer.redis(&redis).stream(&stream).start().await?;
    if let Some(backlog) = traffic.backlog {
        publish_backlog(&producer, backlog).await?;
    }
    let recorder =
        Arc::new(Recorder { origin: Instant::now(), busy_handled: 0.into(), waits: Mutex::default() });
    let shared = Arc::clone(&recorder);
    let consumer = Consumer::builder()
        .coordinator(&coordinator)
        .credentials(credentials())
        .redis(&redis)
        .stream(&stream)
        .group(GROUP)
        .concurrency(CONCURRENCY)
        .start(move |message| Arc::clone(&shared).handle(message))
        .await?;

    let mut published = 0;
    let mut busy_handled = Vec::new();
    for until in [WARM_UP, WARM_UP + MEASURED] {
        let mut ticks = interval(INTERVAL);
        while recorder.origin.elapsed() < until {
            ticks.tick().await;
            if traffic.has_other_keys {
                let key = (published % OTHER_KEYS).to_string();
                producer.publish_fields(key, [("sent", recorder.now_us().to_string())]).await?;
                published += 1;
            }
        }
        busy_handled.push(recorder.busy_handled.load(Ordering::Relaxed));
    }
    let waits = recorder.wait_for_others(published).await?;
    consumer.stop().await;

    let measured = waits.iter().filter(|(sent_us, _)| u128::from(*sent_us) >= WARM_UP.as_micros());
    Ok(Measurement {
        tail_latency: Duration::from_micros(percentile(measured.map(|(_, wait_us)| *wait_us).collect(), 99)),
        longest_wait: Duration::from_micros(waits.iter().map(|(_, wait_us)| *wait_us).max().unwrap_or(0)),
        busy_rate: (busy_handled[1] - busy_handled[0]) as f64 / MEASURED.as_secs_f64(),
    })
}

async fn publish_backlog(producer: &Producer, backlog: Backlog) -> Result<()> {
    let message = |index: usize| {
        producer::Message::new(format!("{BUSY_PREFIX}{}", index % backlog.keys)).field("amount", "12")
    };
    for _ in 0..backlog.messages / PUBLISH_BATCH {
        let messages = (0..PUBLISH_BATCH).map(message);
        for result in producer.publish_batch(messages.collect()).await {
            result?;
        }
    }
    Ok(())
}

impl Recorder {
    fn now_us(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    async fn handle(self: Arc<Self>, message: consumer::Message) -> Result<(), BoxError> {
        if message.key().is_some_and(|key| key.starts_with(BUSY_PREFIX.as_bytes())) {
            self.busy_handled.fetch_add(1, Ordering::Relaxed);
        } else if let Ok(mut waits) = self.waits.lock() {
            let sent_us = message.json("sent")?;
            waits.push((sent_us, self.now_us().saturating_sub(sent_us)));
        }
        sleep(HANDLER_TIME).await;
        Ok(())
    }

    /// Waits until `count` messages of the other keys have been handled, and returns their waits.
    async fn wait_for_others(&self, count: u64) -> Result<Vec<(u64, u64)>> {
        let started = Instant::now();
        loop {
            let waits = self.waits.lock().map(|waits| waits.clone()).unwrap_or_default();
            if waits.len() as u64 >= count {
                return Ok(waits);
            }
            ensure!(started.elapsed() < TIMEOUT, "only {} of {count} messages were handled", waits.len());
            sleep(INTERVAL).await;
        }
    }
}
