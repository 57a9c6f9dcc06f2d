//! Measures publishing and consuming where round trips set the pace: Redis is some milliseconds away, has a
//! replica, and syncs each write to disk.
//!
//! A *trip* is one plain `XADD` and its `WAIT`, which no client can beat.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use rsc_client::ConnectionSettings;
use rsc_testkit::SlowLink;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::drain::{Case, Drain, shard_keys};
use super::{KEYS, Recorder, Target, connect, percentile};
use crate::deployment::Deployment;
use crate::{Program, targets};

const SHARDS: u32 = 12;
/// A time is the median of this many.
const SAMPLES: u64 = 300;
/// The callers that make up the traffic beside a measured publish.
const OTHER_CALLERS: u64 = 8;
const MANY_CALLERS: u64 = 64;
const MANY_CALLERS_TIME: Duration = Duration::from_secs(3);

const MAX_TRIPS_PER_PUBLISH: f64 = 2.0;
const MIN_PUBLISHES_PER_ROUND: f64 = 28.0;
const MAX_TRIPS_TO_HANDLER: f64 = 3.5;

/// The round trips from a client to Redis, and from Redis to its replica.
#[derive(Clone, Copy)]
struct Setup {
    to_redis: Duration,
    to_replica: Duration,
    has_targets: bool,
}

const SETUPS: [Setup; 2] = [
    Setup {
        to_redis: Duration::from_millis(1),
        to_replica: Duration::from_micros(1_500),
        has_targets: false,
    },
    Setup { to_redis: Duration::from_millis(5), to_replica: Duration::from_millis(2), has_targets: true },
];

/// A backlog, and the lowest acceptable rate as a multiple of 0.11.0's.
struct Backlog {
    name: &'static str,
    shards: u32,
    keys: u64,
    messages: u64,
    min_gain: f64,
}

const BACKLOGS: [Backlog; 3] = [
    Backlog { name: "one shard", shards: 1, keys: KEYS, messages: 40_000, min_gain: 5.0 },
    Backlog { name: "12 shards", shards: SHARDS, keys: KEYS, messages: 150_000, min_gain: 2.0 },
    Backlog { name: "one key", shards: SHARDS, keys: 1, messages: 60_000, min_gain: 3.0 },
];

/// Redis, as the clients of one setup see it.
struct Network {
    setup: Setup,
    deployment: Deployment,
    url: String,
    /// A drain's rate is the median of this many runs, in which the builds take turns.
    rounds: u8,
}

pub(crate) fn run(program: &Program, baseline: Option<&Path>, rounds: u8) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    for setup in SETUPS {
        let deployment = Deployment::start_durable(&program.rsc, setup.to_replica)?;
        let link = SlowLink::with_round_trip(&deployment.redis, setup.to_redis);
        let network =
            Network { setup, deployment, rounds, url: format!("redis://127.0.0.1:{}", link.port()) };
        println!("Redis {:?} away, and its replica {:?} further:\n", setup.to_redis, setup.to_replica);
        println!("| Work | Result | Baseline |\n| --- | ---: | ---: |");
        runtime.block_on(network.measure_publishes())?;
        for (number, backlog) in BACKLOGS.iter().enumerate() {
            runtime.block_on(network.measure_drain(
                &format!("drain-{number}"),
                backlog,
                &program.rsc,
                baseline,
            ))?;
        }
        println!();
    }
    Ok(())
}

impl Network {
    async fn create_stream(&self, stream: &str, shards: u32) -> Result<Target> {
        let loops = vec![(self.deployment.redis.url(), shard_keys(stream, shards))];
        let redis = ConnectionSettings::new(self.url.clone());
        Target::create(self.deployment.ports[0], stream.to_owned(), shards, redis, loops).await
    }

    async fn measure_publishes(&self) -> Result<()> {
        let target = self.create_stream("live", SHARDS).await?;
        let trip_us = self.trip_us().await? as f64;
        println!("| One trip | {:.1} ms | |", trip_us / 1_000.0);

        let traffic = Traffic::start(&target, OTHER_CALLERS);
        let publish_trips =
            percentile(publish_times_us(&target, &Recorder::new()).await?, 50) as f64 / trip_us;
        traffic.stop().await;
        println!("| One publish, beside other traffic | {publish_trips:.1} trips | |");

        let rounds_before = self.deployment.redis.call_count("wait");
        let traffic = Traffic::start(&target, MANY_CALLERS);
        sleep(MANY_CALLERS_TIME).await;
        let published = traffic.stop().await as f64;
        let per_round = published / (self.deployment.redis.call_count("wait") - rounds_before) as f64;
        let rate = published / MANY_CALLERS_TIME.as_secs_f64();
        println!(
            "| {MANY_CALLERS} callers that await each publish | {per_round:.0} a round, {rate:.0} a second | |"
        );

        let handler_trips = time_to_handler_us(&target).await? as f64 / trip_us;
        println!("| From publish to handler, under traffic | {handler_trips:.1} trips | |");

        if self.setup.has_targets {
            targets::at_most("One publish over a network", publish_trips, MAX_TRIPS_PER_PUBLISH, "trips");
            targets::at_least("Publishes a round, of the target", per_round / MIN_PUBLISHES_PER_ROUND, 1.0);
            targets::at_most(
                "From publish to handler over a network",
                handler_trips,
                MAX_TRIPS_TO_HANDLER,
                "trips",
            );
        }
        Ok(())
    }

    async fn trip_us(&self) -> Result<u64> {
        let mut connection = connect(&self.url).await?;
        let mut trip = redis::pipe();
        trip.xadd("trips", "*", &[("value", "1")]).cmd("WAIT").arg(1).arg(0);
        let mut times_us = Vec::new();
        for _ in 0..SAMPLES {
            let started = Instant::now();
            trip.exec_async(&mut connection).await?;
            times_us.push(u64::try_from(started.elapsed().as_micros())?);
        }
        Ok(percentile(times_us, 50))
    }

    async fn measure_drain(
        &self,
        stream: &str,
        backlog: &Backlog,
        rsc: &Path,
        baseline: Option<&Path>,
    ) -> Result<()> {
        let target = self.create_stream(stream, backlog.shards).await?;
        let drain = Drain::new(&self.deployment.redis, target);
        let case = Case::empty_handler(backlog.keys, backlog.messages);
        let mut rates = Vec::new();
        let mut baseline_rates = Vec::new();
        for _ in 0..self.rounds {
            rates.push(drain.command_rate(case, rsc).await?);
            if let Some(baseline) = baseline {
                baseline_rates.push(drain.command_rate(case, baseline).await?);
            }
        }
        let rate = percentile(rates, 50);
        let mut comparison = String::new();
        if baseline.is_some() {
            let baseline_rate = percentile(baseline_rates, 50);
            let gain = rate as f64 / baseline_rate as f64;
            comparison = format!("{gain:.1} times {baseline_rate}");
            if self.setup.has_targets {
                targets::at_least(
                    &format!("A drain of {} over a network", backlog.name),
                    gain,
                    backlog.min_gain,
                );
            }
        }
        println!("| A drain of {} | {rate} a second | {comparison} |", backlog.name);
        Ok(())
    }
}

/// Publishes messages that carry the time, one after the other, and returns how long each has taken.
async fn publish_times_us(target: &Target, recorder: &Recorder) -> Result<Vec<u64>> {
    let mut times_us = Vec::new();
    for number in 0..SAMPLES {
        // Publishes begin at every point of a round.
        sleep(Duration::from_millis(number % 10)).await;
        let sent_at_us = recorder.now_us();
        target.producer.publish_fields(number.to_string(), [("sent", sent_at_us.to_string())]).await?;
        times_us.push(recorder.now_us() - sent_at_us);
    }
    Ok(times_us)
}

/// Returns the median time from a publish to its handler, beside other traffic.
async fn time_to_handler_us(target: &Target) -> Result<u64> {
    target.reset().await?;
    let recorder = Recorder::new();
    let reader = target.start(false, &recorder).await?;
    // Start once every shard is being read.
    target.publish(KEYS).await?;
    recorder.wait_for(KEYS).await?;
    let traffic = Traffic::start(target, OTHER_CALLERS);
    publish_times_us(target, &recorder).await?;
    let others = traffic.stop().await;
    recorder.wait_for(KEYS + SAMPLES + others).await?;
    target.finish(reader).await?;
    Ok(percentile(recorder.latencies_us(), 50))
}

/// Callers that each await one publish after the other.
struct Traffic {
    callers: JoinSet<()>,
    stop: tokio::sync::watch::Sender<bool>,
    published: Arc<AtomicU64>,
}

impl Traffic {
    fn start(target: &Target, count: u64) -> Self {
        let stop = tokio::sync::watch::Sender::new(false);
        let published = Arc::new(AtomicU64::new(0));
        let mut callers = JoinSet::new();
        for first in 0..count {
            let producer = target.producer.clone();
            let is_stopped = stop.subscribe();
            let published = Arc::clone(&published);
            callers.spawn(async move {
                for number in (first..).step_by(count as usize).take_while(|_| !*is_stopped.borrow()) {
                    let result = producer.publish_fields((number % KEYS).to_string(), [("value", "1")]).await;
                    published.fetch_add(u64::from(result.is_ok()), Ordering::Relaxed);
                }
            });
        }
        Traffic { callers, stop, published }
    }

    /// Returns the number of messages that were published.
    async fn stop(self) -> u64 {
        self.stop.send_replace(true);
        self.callers.join_all().await;
        self.published.load(Ordering::Relaxed)
    }
}
