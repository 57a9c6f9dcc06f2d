//! Measures what waiting for the in-sync replicas costs, against a master that has none.

use std::time::{Duration, Instant};

use anyhow::Result;
use rsc_client::ConnectionSettings;
use rsc_protocol::keys::shard_key;

use super::drain::drain_rate;
use super::{KEYS, Recorder, Target, percentile};
use crate::Program;
use crate::deployment::{Deployment, Server};

const SHARDS: u32 = 12;
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(80);
/// Each figure is the median of this many runs, in which the setups take turns.
const ROUNDS: usize = 5;
/// The time of a single publish is the median of this many.
const SINGLE_PUBLISHES: u64 = 21;

/// A master with or without a replica, and the results of its runs.
struct Setup {
    name: &'static str,
    deployment: Deployment,
    target: Target,
    publish_rates: Vec<u64>,
    drain_rates: Vec<u64>,
}

pub(crate) fn run(program: &Program, messages: u64) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let mut setups = Vec::new();
    for (name, server) in [
        ("None", Server::Coordinators(&program.rsc, 1)),
        ("On loopback", Server::Replicated(&program.rsc, Duration::ZERO)),
        ("80 ms away", Server::Replicated(&program.rsc, DISTANT_ROUND_TRIP)),
    ] {
        setups.push(runtime.block_on(Setup::new(name, Deployment::start(server)?))?);
    }
    for _ in 0..ROUNDS {
        for setup in &mut setups {
            runtime.block_on(setup.publish_and_drain(messages))?;
        }
    }
    println!("| Replica | Published per second | Drained per second | One publish |");
    println!("| --- | ---: | ---: | ---: |");
    let compare = |rates: &[u64], without_replica: &[u64]| {
        let rate = percentile(rates.to_vec(), 50);
        format!("{rate} ({}%)", rate * 100 / percentile(without_replica.to_vec(), 50).max(1))
    };
    for setup in &setups {
        let published = compare(&setup.publish_rates, &setups[0].publish_rates);
        let drained = compare(&setup.drain_rates, &setups[0].drain_rates);
        let single = runtime.block_on(setup.time_of_one_publish())?;
        println!("| {} | {published} | {drained} | {single:.2?} |", setup.name);
    }
    Ok(())
}

impl Setup {
    async fn new(name: &'static str, deployment: Deployment) -> Result<Self> {
        let url = deployment.redis.url();
        let loops = vec![(url.clone(), shard_keys())];
        let redis = ConnectionSettings::new(url);
        let target = Target::create(deployment.ports[0], "replicas".to_owned(), SHARDS, redis, loops).await?;
        Ok(Setup { name, deployment, target, publish_rates: Vec::new(), drain_rates: Vec::new() })
    }

    async fn publish_and_drain(&mut self, messages: u64) -> Result<()> {
        let started = Instant::now();
        self.target.publish(messages).await?;
        self.publish_rates.push((messages as f64 / started.elapsed().as_secs_f64()) as u64);
        let reader = self.target.start(false, &Recorder::new()).await?;
        self.drain_rates.push(drain_rate(&self.deployment.redis, &shard_keys(), messages).await?);
        self.target.finish(reader).await
    }

    async fn time_of_one_publish(&self) -> Result<Duration> {
        let mut times_us = Vec::new();
        for number in 0..SINGLE_PUBLISHES {
            let started = Instant::now();
            self.target.producer.publish_fields((number % KEYS).to_string(), [("number", "1")]).await?;
            times_us.push(u64::try_from(started.elapsed().as_micros())?);
        }
        Ok(Duration::from_micros(percentile(times_us, 50)))
    }
}

fn shard_keys() -> Vec<String> {
    (0..SHARDS).map(|shard| shard_key("replicas", shard)).collect()
}
