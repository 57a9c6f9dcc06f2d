//! Compares the client library's rates with `redis.wait-replicas` 1 and 0, on the same servers.

use std::time::Instant;

use anyhow::{Result, ensure};
use rsc_client::ConnectionSettings;
use rsc_protocol::keys::shard_key;
use rsc_testkit::RedisServer;

use super::{ROUNDS, Target, percentile};
use crate::Program;
use crate::deployment::Deployment;

const SHARDS: u32 = 12;
/// The lowest acceptable rate with `wait-replicas = 1`, in percent of the rate with 0.
const TARGET_PERCENT: u64 = 60;

/// One setting of `redis.wait-replicas`, and its rates in messages per second.
struct Variant {
    target: Target,
    publish_rates: Vec<u64>,
    consume_rates: Vec<u64>,
    _deployment: Deployment,
    _replica: RedisServer,
}

pub(crate) fn run(program: &Program, messages: u64) -> Result<()> {
    let server = RedisServer::start();
    let _replica = server.start_replica();
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut plain = Variant::start(program, &server, 0).await?;
        let mut waiting = Variant::start(program, &server, 1).await?;
        for _ in 0..ROUNDS {
            plain.measure(&server, messages).await?;
            waiting.measure(&server, messages).await?;
        }
        println!("| Operation | Per second with 0 | With 1 | Ratio |\n| --- | ---: | ---: | ---: |");
        let publish = print_row("Publish", plain.publish_rates, waiting.publish_rates);
        let consume = print_row("Consume", plain.consume_rates, waiting.consume_rates);
        ensure!(publish.min(consume) >= TARGET_PERCENT, "a ratio is below {TARGET_PERCENT}%");
        Ok(())
    })
}

/// Prints the median rates, and returns their ratio in percent.
fn print_row(operation: &str, plain_rates: Vec<u64>, waiting_rates: Vec<u64>) -> u64 {
    let plain = percentile(plain_rates, 50).max(1);
    let waiting = percentile(waiting_rates, 50);
    let percent = waiting * 100 / plain;
    println!("| {operation} | {plain} | {waiting} | {percent}% |");
    percent
}

impl Variant {
    async fn start(program: &Program, server: &RedisServer, wait_replicas: u32) -> Result<Self> {
        let (deployment, replica) = Deployment::start_replicated(&program.rsc, wait_replicas)?;
        let stream = format!("wait-{wait_replicas}");
        let keys = (0..SHARDS).map(|shard| shard_key(&stream, shard)).collect();
        let redis = ConnectionSettings::new(server.url());
        let target =
            Target::create(deployment.ports[0], stream, SHARDS, redis, vec![(server.url(), keys)]).await?;
        Ok(Variant {
            target,
            publish_rates: Vec::new(),
            consume_rates: Vec::new(),
            _deployment: deployment,
            _replica: replica,
        })
    }

    async fn measure(&mut self, server: &RedisServer, messages: u64) -> Result<()> {
        self.target.reset().await?;
        // The replica may still be applying the previous run.
        server.write_replicated(&["INCR", "marker"], 1);
        let started = Instant::now();
        self.target.publish(messages).await?;
        self.publish_rates.push((messages as f64 / started.elapsed().as_secs_f64()) as u64);

        self.target.reset().await?;
        self.consume_rates.push(self.target.throughput(false, true, messages).await?);
        Ok(())
    }
}
