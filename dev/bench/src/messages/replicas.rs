//! Compares the client library's rates with `redis.wait-replicas` 1 and 0, on the same servers.

use std::time::Instant;

use anyhow::Result;
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_protocol::keys::shard_key;
use rsc_testkit::{RedisSentinel, RedisServer, SentinelSettings};

use super::{ROUNDS, Target, percentile};
use crate::deployment::{Deployment, Server};
use crate::{Program, targets};

const SHARDS: u32 = 12;
/// The lowest acceptable rate with `wait-replicas = 1`, as a part of the rate with 0.
const MIN_RATIO: f64 = 0.6;
/// The same for publishing with Sentinel, which waits for every in-sync replica.
const MIN_SENTINEL_PUBLISH_RATIO: f64 = 0.8;

/// The servers that carry the messages.
struct Servers<'a> {
    name: &'static str,
    master: &'a RedisServer,
    replicas: usize,
    settings: ConnectionSettings,
    min_publish_ratio: f64,
}

/// One setting of `redis.wait-replicas`, and its rates in messages per second.
struct Variant {
    target: Target,
    publish_rates: Vec<u64>,
    consume_rates: Vec<u64>,
    _deployment: Deployment,
}

pub(crate) fn run(program: &Program, messages: u64) -> Result<()> {
    println!("| Redis | Operation | Per second with 0 | With 1 | Ratio | Target |");
    println!("| --- | --- | ---: | ---: | ---: | ---: |");
    compare_on_single(program, messages)?;
    compare_on_sentinel(program, messages)
}

fn compare_on_single(program: &Program, messages: u64) -> Result<()> {
    let master = RedisServer::start();
    let _replica = master.start_replica();
    let servers = Servers {
        name: "One replica",
        master: &master,
        replicas: 1,
        settings: ConnectionSettings::new(master.url()),
        min_publish_ratio: MIN_RATIO,
    };
    compare(program, &servers, messages)
}

fn compare_on_sentinel(program: &Program, messages: u64) -> Result<()> {
    // The load must not cause a failover.
    let options = SentinelSettings { replicas: 2, down_after_ms: 60_000, password: None };
    let replicas = options.replicas;
    let redis = RedisSentinel::start_with(options);
    let mode = RedisMode::Sentinel { master: redis.name().to_owned() };
    let servers = Servers {
        name: "Sentinel, two replicas",
        master: redis.server(redis.master()),
        replicas,
        settings: ConnectionSettings { mode, urls: redis.sentinel_urls(), ..ConnectionSettings::new("") },
        min_publish_ratio: MIN_SENTINEL_PUBLISH_RATIO,
    };
    compare(program, &servers, messages)
}

/// Prints the rows of `servers`.
fn compare(program: &Program, servers: &Servers<'_>, messages: u64) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut plain = Variant::start(program, servers, 0).await?;
        let mut waiting = Variant::start(program, servers, 1).await?;
        for _ in 0..ROUNDS {
            plain.measure(servers, messages).await?;
            waiting.measure(servers, messages).await?;
        }
        for (operation, plain_rates, waiting_rates, target) in [
            ("Publish", plain.publish_rates, waiting.publish_rates, servers.min_publish_ratio),
            ("Consume", plain.consume_rates, waiting.consume_rates, MIN_RATIO),
        ] {
            let plain_rate = percentile(plain_rates, 50).max(1);
            let waiting_rate = percentile(waiting_rates, 50);
            let ratio = waiting_rate as f64 / plain_rate as f64;
            let name = servers.name;
            println!("| {name} | {operation} | {plain_rate} | {waiting_rate} | {ratio:.2} | {target} |");
            targets::at_least(&format!("{operation} with `wait-replicas`: {name}"), ratio, target);
        }
        Ok(())
    })
}

impl Variant {
    async fn start(program: &Program, servers: &Servers<'_>, wait_replicas: u32) -> Result<Self> {
        let deployment = Deployment::start(Server::Replicated(&program.rsc, wait_replicas))?;
        let stream = format!("wait-{wait_replicas}");
        let keys = (0..SHARDS).map(|shard| shard_key(&stream, shard)).collect();
        let redis = servers.settings.clone();
        let target =
            Target::create(deployment.ports[0], stream, SHARDS, redis, vec![(servers.master.url(), keys)])
                .await?;
        Ok(Variant { target, publish_rates: Vec::new(), consume_rates: Vec::new(), _deployment: deployment })
    }

    async fn measure(&mut self, servers: &Servers<'_>, messages: u64) -> Result<()> {
        self.target.reset().await?;
        // The replicas may still be applying the previous run.
        servers.master.write_replicated(&["INCR", "marker"], servers.replicas);
        let started = Instant::now();
        self.target.publish(messages).await?;
        self.publish_rates.push((messages as f64 / started.elapsed().as_secs_f64()) as u64);

        self.target.reset().await?;
        self.consume_rates.push(self.target.throughput(false, true, messages).await?);
        Ok(())
    }
}
