//! Checks how long healthy keys wait when shards with many parked messages get a new owner.
//!
//! A few keys always fail, and have a long backlog. Their consumer is replaced twice: once after it has
//! stopped, and once after `kill -9`. Then the stream is resized. The wait lasts from each request until the
//! consumer has handled new messages of every shard.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rsc_client::Credentials;
use rsc_client::consumer::{self, Consumer};
use rsc_client::producer::{self, Producer};
use rsc_protocol::diagnostics::MemberRow;
use rsc_testkit::wait_until_blocking;
use tokio::runtime::Runtime;

use crate::deployment::{Deployment, Server};
use crate::{Program, process, targets};

const GROUP: &str = "bench";
const STREAM: &str = "orders";
const BLOCKED_PREFIX: &str = "blocked-";
const BLOCKED_KEYS: usize = 10;
/// Enough to reach every shard.
const HEALTHY_KEYS: usize = 200;
const PUBLISH_BATCH: usize = 1_000;
const TARGET: Duration = Duration::from_secs(2);
const RESIZE_TARGET: Duration = Duration::from_secs(8);
/// The resize multiplies the number of shards by this.
const RESIZE_FACTOR: u8 = 4;
/// A consumer ends by itself after this time.
const CONSUMER_LIFETIME: Duration = Duration::from_secs(600);

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    program: Program,
    /// Number of parked messages.
    #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u32).range(1_000..=800_000))]
    messages: u32,
    /// Number of shards.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=16))]
    shards: u8,
    /// Payload sizes to run, in bytes.
    #[arg(long, value_delimiter = ',', default_value = "100,1000")]
    sizes: Vec<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Cause {
    Deploy,
    Crash,
}

/// A consumer process, which is killed on drop. It prints the keys that it has handled.
struct Owner(Child);

struct Setup<'a> {
    rsc: &'a Path,
    deployment: Deployment,
    coordinator: String,
    runtime: Runtime,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    println!("| Payload | Cause | Healthy keys wait | The old owner ends | Redis CPU | Redis sends |");
    println!("| ---: | --- | ---: | ---: | ---: | ---: |");
    for size in &options.sizes {
        measure(options, *size)?;
    }
    Ok(())
}

fn measure(options: &Options, size: usize) -> Result<()> {
    let setup = Setup::start(&options.program.rsc)?;
    setup.run_rsc(&["create", STREAM, GROUP, "--shards", &options.shards.to_string()])?;
    let producer = setup.start_producer()?;
    let blocked =
        (0..options.messages as usize).map(|index| format!("{BLOCKED_PREFIX}{}", index % BLOCKED_KEYS));
    setup.publish(&producer, &blocked.collect::<Vec<_>>(), size)?;
    let mut owner = setup.start_owner()?;
    setup.pass_healthy_keys(&producer, &mut owner, "first")?;

    let redis_pid = setup.deployment.redis.pid();
    for cause in [Cause::Deploy, Cause::Crash] {
        setup.wait_for_will();
        let cpu_before = process::cpu(redis_pid)?;
        let sent_before = setup.deployment.stat("total_net_output_bytes")?;
        let started = Instant::now();
        owner.end(cause)?;
        let ended_after = started.elapsed();
        owner = setup.start_owner()?;
        setup.pass_healthy_keys(&producer, &mut owner, &format!("{cause:?}"))?;
        let wait = started.elapsed();
        let cpu = process::cpu(redis_pid)?.saturating_sub(cpu_before);
        let megabytes = (setup.deployment.stat("total_net_output_bytes")? - sent_before) / 1_000_000;
        println!("| {size} B | {cause:?} | {wait:.2?} | {ended_after:.0?} | {cpu:.2?} | {megabytes} MB |");
        targets::within(&format!("{cause:?} with parked messages of {size} B"), wait, TARGET);
    }

    let started = Instant::now();
    setup.run_rsc(&["scale", STREAM, &(options.shards * RESIZE_FACTOR).to_string(), "--yes"])?;
    setup.pass_healthy_keys(&setup.start_producer()?, &mut owner, "resized")?;
    let wait = started.elapsed();
    println!("| {size} B | Resize | {wait:.2?} | | | |");
    targets::within(&format!("Resize with parked messages of {size} B"), wait, RESIZE_TARGET);
    Ok(())
}

impl<'a> Setup<'a> {
    fn start(rsc: &'a Path) -> Result<Self> {
        let deployment = Deployment::start(Server::Coordinators(rsc, 1))?;
        let port = deployment.ports.first().context("no coordinator is running")?;
        let coordinator = format!("http://127.0.0.1:{port}");
        Ok(Setup { rsc, deployment, coordinator, runtime: Runtime::new()? })
    }

    fn run_rsc(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = Command::new(self.rsc);
        command.args(arguments).env("RSC_USER", "bench").env("RSC_PASSWORD", "bench");
        let output =
            command.env("RSC_COORDINATOR", &self.coordinator).output().context("failed to start rsc")?;
        ensure!(output.status.success(), "rsc failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
    }

    fn start_producer(&self) -> Result<Producer> {
        let builder = Producer::builder().coordinator(&self.coordinator).credentials(credentials());
        Ok(self.runtime.block_on(builder.redis(self.deployment.redis.url()).stream(STREAM).start())?)
    }

    fn start_owner(&self) -> Result<Owner> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["parking-consumer", &self.coordinator, &self.deployment.redis.url()]);
        Ok(Owner(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
    }

    fn wait_for_will(&self) {
        wait_until_blocking("the consumer has a will", || {
            let described = self.run_rsc(&["describe", STREAM, GROUP, "--output", "json"]).ok()?;
            let mut described: serde_json::Value = serde_json::from_slice(&described).ok()?;
            let members: Vec<MemberRow> = serde_json::from_value(described["members"].take()).ok()?;
            members.iter().any(|member| member.state.is_live() && member.has_will).then_some(())
        });
    }

    fn publish(&self, producer: &Producer, keys: &[String], size: usize) -> Result<()> {
        let payload = "x".repeat(size);
        for keys in keys.chunks(PUBLISH_BATCH) {
            let messages =
                keys.iter().map(|key| producer::Message::new(key.clone()).field("payload", payload.clone()));
            for result in self.runtime.block_on(producer.publish_batch(messages.collect())) {
                result?;
            }
        }
        Ok(())
    }

    /// Publishes one message each for new keys that begin with `prefix`, and waits until all are handled.
    fn pass_healthy_keys(&self, producer: &Producer, owner: &mut Owner, prefix: &str) -> Result<()> {
        let keys: Vec<String> = (0..HEALTHY_KEYS).map(|index| format!("{prefix}-{index}")).collect();
        self.publish(producer, &keys, 0)?;
        let mut waiting = BTreeSet::from_iter(keys);
        for key in BufReader::new(owner.0.stdout.as_mut().context("the consumer has no output")?).lines() {
            waiting.remove(&key?);
            if waiting.is_empty() {
                return Ok(());
            }
        }
        bail!("the consumer has ended before it handled {} messages", waiting.len())
    }
}

impl Owner {
    fn end(&mut self, cause: Cause) -> Result<()> {
        match cause {
            Cause::Deploy => drop(self.0.stdin.take()),
            Cause::Crash => self.0.kill()?,
        }
        self.0.wait()?;
        Ok(())
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // It may already have ended.
        let _ended = self.end(Cause::Crash);
    }
}

fn credentials() -> Credentials {
    Credentials::basic("bench", "bench")
}

/// Runs the consumer of an [`Owner`] until its standard input ends.
pub(crate) fn consume(coordinator: &str, redis: &str) -> Result<()> {
    let runtime = Runtime::new()?;
    let builder = Consumer::builder().coordinator(coordinator).credentials(credentials()).redis(redis);
    let consumer = runtime.block_on(builder.stream(STREAM).group(GROUP).concurrency(16).start(handle))?;
    let input_end = runtime.spawn_blocking(|| std::io::stdin().read(&mut [0]));
    runtime.block_on(async {
        let _ended = tokio::time::timeout(CONSUMER_LIFETIME, input_end).await;
        consumer.stop().await;
    });
    runtime.shutdown_background();
    Ok(())
}

fn handle(message: consumer::Message) -> std::future::Ready<Result<(), &'static str>> {
    let key = String::from_utf8_lossy(message.key().unwrap_or_default());
    if key.starts_with(BLOCKED_PREFIX) {
        return std::future::ready(Err("the key is blocked"));
    }
    println!("{key}");
    std::future::ready(Ok(()))
}
