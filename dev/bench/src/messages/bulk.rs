//! Compares the library and `rsc produce` with pipelined `XADD`, on messages with the same fields.

use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, stream};
use rsc_client::ConnectionSettings;
use rsc_client::producer::Message;
use rsc_protocol::envelope;
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;
use rsc_testkit::RedisServer;

use super::{KEYS, PUBLISH_BATCH, ROUNDS, Target, connect, percentile};
use crate::deployment::{Deployment, Server};
use crate::{Program, targets};

/// A JSON string of 100 bytes, as `rsc produce --count` generates it.
const VALUE: [u8; 100] = {
    let mut value = [b'x'; 100];
    value[0] = b'"';
    value[99] = b'"';
    value
};
/// As long as a time in Unix microseconds.
const SENT_AT: &str = "1800000000000000";
/// The lowest acceptable rate, as a part of the rate of pipelined `XADD`.
const MIN_RATIO: f64 = 0.35;
/// The lowest acceptable rate of `rsc produce --count`, as a part of the rate of `redis-benchmark`.
const MIN_COMMAND_RATIO: f64 = 0.6;

#[derive(Clone, Copy, PartialEq)]
enum Publisher {
    /// One pipeline of [`PUBLISH_BATCH`] commands at a time.
    Xadd,
    /// The same commands on one stream, in pipelines of 100.
    RedisBenchmark,
    /// Overlapping calls of `publish_batch`.
    Library {
        calls: usize,
        messages: u64,
    },
    Generated,
    StandardInput,
}

const PUBLISHERS: [(&str, Publisher); 6] = [
    ("Pipelined `XADD`", Publisher::Xadd),
    ("`redis-benchmark`", Publisher::RedisBenchmark),
    ("`publish_batch`, one call of 1,000", Publisher::Library { calls: 1, messages: 1_000 }),
    ("`publish_batch`, four calls of 5,000", Publisher::Library { calls: 4, messages: 5_000 }),
    ("`rsc produce --count`", Publisher::Generated),
    ("`rsc produce` from standard input", Publisher::StandardInput),
];

pub(crate) fn run(program: &Program, messages: u64) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    println!("| Shards | Publisher | Per second | Of `XADD` | Messages per script call |");
    println!("| ---: | --- | ---: | ---: | ---: |");
    for shards in [12, 256] {
        let (server, stream) = (RedisServer::start(), format!("bulk-{shards}"));
        let loops = vec![(server.url(), (0..shards).map(|shard| shard_key(&stream, shard)).collect())];
        let redis = ConnectionSettings::new(server.url());
        runtime.block_on(async {
            let target = Target::create(deployment.ports[0], stream, shards, redis, loops).await?;
            measure(&program.rsc, &server, &target, messages).await
        })?;
    }
    Ok(())
}

async fn measure(rsc: &Path, server: &RedisServer, target: &Target, messages: u64) -> Result<()> {
    let input = tempfile::NamedTempFile::new()?;
    write_input(input.as_file(), messages)?;
    let mut results = PUBLISHERS.map(|_| (Vec::new(), 0));
    for _ in 0..ROUNDS {
        for ((_, publisher), (rates, script_calls)) in PUBLISHERS.into_iter().zip(&mut results) {
            target.reset().await?;
            let (calls_before, started) = (server.call_count("evalsha"), Instant::now());
            match publisher {
                Publisher::Xadd => pipeline(server, target, messages).await?,
                Publisher::RedisBenchmark => redis_benchmark(server, target, messages)?,
                Publisher::Library { calls, messages: size } => {
                    library(target, calls, size, messages).await?
                }
                Publisher::Generated => {
                    let arguments = ["--count", &messages.to_string(), "--keys", &KEYS.to_string()];
                    produce(rsc, server, target, &arguments, Stdio::null())?;
                }
                Publisher::StandardInput => produce(rsc, server, target, &[], input.reopen()?.into())?,
            }
            rates.push((messages as f64 / started.elapsed().as_secs_f64()) as u64);
            *script_calls = server.call_count("evalsha") - calls_before;
        }
    }
    let baseline = percentile(results[0].0.clone(), 50).max(1);
    let benchmark_rate = percentile(results[1].0.clone(), 50).max(1);
    for ((name, publisher), (rates, script_calls)) in PUBLISHERS.into_iter().zip(results) {
        let (shards, rate) = (target.layout.shard_count, percentile(rates, 50));
        let per_call = messages.checked_div(script_calls).map(|count| count.to_string()).unwrap_or_default();
        println!("| {shards} | {name} | {rate} | {}% | {per_call} |", rate * 100 / baseline);
        targets::at_least(&format!("{name}, {shards} shards"), rate as f64 / baseline as f64, MIN_RATIO);
        if publisher == Publisher::Generated {
            let scenario = format!("{name} against `redis-benchmark`, {shards} shards");
            targets::at_least(&scenario, rate as f64 / benchmark_rate as f64, MIN_COMMAND_RATIO);
        }
    }
    Ok(())
}

fn key(number: u64) -> String {
    format!("key-{}", number % KEYS)
}

fn write_input(file: &std::fs::File, messages: u64) -> Result<()> {
    let (mut file, value) = (BufWriter::new(file), std::str::from_utf8(&VALUE)?);
    for number in 0..messages {
        writeln!(file, "{}\t{value}", key(number))?;
    }
    Ok(file.flush()?)
}

async fn pipeline(server: &RedisServer, target: &Target, messages: u64) -> Result<()> {
    let mut connection = connect(&server.url()).await?;
    let shard_keys = &target.loops[0].1;
    for first in (0..messages).step_by(PUBLISH_BATCH as usize) {
        let mut pipeline = redis::pipe();
        for number in first..messages.min(first + PUBLISH_BATCH) {
            let key = key(number);
            let shard = shard_of(key.as_bytes(), target.layout.shard_count).context("no shards")?;
            pipeline.cmd("XADD").arg(&shard_keys[shard as usize]).arg("NOMKSTREAM").arg("*");
            pipeline.arg(("key", &key, "sequence", number, "sent_at", SENT_AT));
            pipeline.arg((envelope::DATA, &VALUE[..], envelope::KEY, &key));
        }
        pipeline.query_async::<Vec<String>>(&mut connection).await?;
    }
    Ok(())
}

fn redis_benchmark(server: &RedisServer, target: &Target, messages: u64) -> Result<()> {
    let key = key(KEYS - 1);
    let mut command = Command::new("redis-benchmark");
    command.args(["-p", &server.port().to_string(), "-n", &messages.to_string(), "-P", "100", "-q"]);
    command.args(["XADD", &shard_key(&target.stream, 0), "NOMKSTREAM", "*"]);
    command.args(["key", &key, "sequence", &messages.to_string(), "sent_at", SENT_AT]);
    command.args([envelope::DATA, std::str::from_utf8(&VALUE)?, envelope::KEY, &key]);
    let output = command.output().context("failed to start redis-benchmark")?;
    ensure!(output.status.success(), "redis-benchmark failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

async fn library(target: &Target, calls: usize, size: u64, messages: u64) -> Result<()> {
    let message = |number: u64| {
        let key = key(number);
        let message = Message::new(&key).field("key", &key).field("sequence", number.to_string());
        message.field("sent_at", SENT_AT).field(envelope::DATA, VALUE)
    };
    let call = |first: u64| {
        target.producer.publish_batch((first..messages.min(first + size)).map(message).collect())
    };
    let mut outcomes = stream::iter((0..messages).step_by(size as usize)).map(call).buffered(calls);
    while let Some(outcomes) = outcomes.next().await {
        outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))?;
    }
    Ok(())
}

/// Runs the command to its end, so the measured time includes its startup.
fn produce(
    rsc: &Path,
    server: &RedisServer,
    target: &Target,
    arguments: &[&str],
    input: Stdio,
) -> Result<()> {
    let mut command = Command::new(rsc);
    command.args(["produce", &target.stream, "--coordinator", &target.coordinator]);
    command.args(["--redis-url", &server.url(), "--user", "bench"]).env("RSC_PASSWORD", "bench");
    let output = command.args(arguments).stdin(input).output()?;
    ensure!(output.status.success(), "rsc produce failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
