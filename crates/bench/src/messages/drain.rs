//! Measures `rsc consume --discard` on a backlog, against a plain `XREADGROUP` and `XACK` loop and
//! optionally against another build.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use redis::streams::{StreamInfoGroupsReply, StreamInfoStreamReply};
use rsc_client::ConnectionSettings;
use rsc_protocol::keys::shard_key;
use rsc_testkit::{ChildGuard, RedisServer};

use super::publishing::publish_batches;
use super::{GROUP, KEYS, Recorder, TIMEOUT, Target, connect, percentile};
use crate::deployment::{Deployment, Server};
use crate::{Program, targets};

const STREAM: &str = "drain";
const SHARDS: u32 = 12;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Three keys per shard, each of which has a long backlog.
const FEW_KEYS: u64 = 36;
/// The rate with an empty handler is the median of this many alternating runs.
const ROUNDS: usize = 5;
const SLOW_HANDLER: Duration = Duration::from_millis(20);
const SLOW_CONCURRENCY: u32 = 16;
/// Enough for the few keys to become busy early in the run.
const SLOW_MESSAGES: u64 = 8_000;
/// The lowest acceptable rate with an empty handler, as a part of the plain loop's.
const MIN_RATIO: f64 = 0.7;

/// A backlog and the handler that drains it.
#[derive(Clone, Copy)]
struct Case {
    keys: u64,
    messages: u64,
    handler_time: Duration,
    concurrency: u32,
    rounds: usize,
}

/// The stream that the contenders drain.
struct Drain<'a> {
    server: &'a RedisServer,
    target: Target,
    shard_keys: Vec<String>,
}

pub(crate) fn run(program: &Program, baseline: Option<&Path>, messages: u64) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let server = RedisServer::start();
    let shard_keys: Vec<String> = (0..SHARDS).map(|shard| shard_key(STREAM, shard)).collect();
    let loops = vec![(server.url(), shard_keys.clone())];
    let redis = ConnectionSettings::new(server.url());
    let target =
        runtime.block_on(Target::create(deployment.ports[0], STREAM.to_owned(), SHARDS, redis, loops))?;
    let drain = Drain { server: &server, target, shard_keys };

    println!("| Handler | Keys | `rsc consume`, per second | Plain loop | Baseline |");
    println!("| --- | ---: | ---: | ---: | ---: |");
    for keys in [KEYS, FEW_KEYS] {
        let empty = Case { keys, messages, handler_time: Duration::ZERO, concurrency: 1, rounds: ROUNDS };
        let slow = Case {
            keys,
            messages: SLOW_MESSAGES,
            handler_time: SLOW_HANDLER,
            concurrency: SLOW_CONCURRENCY,
            rounds: 1,
        };
        for case in [empty, slow] {
            println!("{}", runtime.block_on(drain.row(case, &program.rsc, baseline))?);
        }
    }
    Ok(())
}

impl Drain<'_> {
    /// Returns the table row of a case. The contenders take turns, so that noise affects all alike.
    async fn row(&self, case: Case, rsc: &Path, baseline: Option<&Path>) -> Result<String> {
        let mut rates = Vec::new();
        let mut plain_rates = Vec::new();
        let mut baseline_rates = Vec::new();
        for _ in 0..case.rounds {
            rates.push(self.command_rate(case, rsc).await?);
            if let Some(baseline) = baseline {
                baseline_rates.push(self.command_rate(case, baseline).await?);
            }
            if case.handler_time.is_zero() {
                plain_rates.push(self.plain_rate(case).await?);
            }
        }
        let rate = percentile(rates, 50);
        if case.handler_time.is_zero() {
            let ratio = rate as f64 / percentile(plain_rates.clone(), 50) as f64;
            targets::at_least(&format!("`rsc consume` on a backlog of {} keys", case.keys), ratio, MIN_RATIO);
        }
        let compare = |other_rates: Vec<u64>| match percentile(other_rates, 50) {
            0 => String::new(),
            other => format!("{}% of {other}", rate * 100 / other),
        };
        let Case { handler_time, keys, .. } = case;
        Ok(format!(
            "| {handler_time:?} | {keys} | {rate} | {} | {} |",
            compare(plain_rates),
            compare(baseline_rates)
        ))
    }

    async fn publish(&self, case: Case) -> Result<()> {
        self.target.reset().await?;
        publish_batches(&self.target.producer, case.messages, case.keys).await
    }

    async fn plain_rate(&self, case: Case) -> Result<u64> {
        self.publish(case).await?;
        let reader = self.target.start(true, &Recorder::new()).await?;
        let rate = drain_rate(self.server, &self.shard_keys, case.messages).await?;
        self.target.finish(reader).await?;
        Ok(rate)
    }

    /// Runs `rsc consume`, which leaves the group after the case's messages.
    async fn command_rate(&self, case: Case, rsc: &Path) -> Result<u64> {
        self.publish(case).await?;
        let mut command = Command::new(rsc);
        command.args(["consume", STREAM, GROUP, "--discard", "--count", &case.messages.to_string()]);
        command.args(["--handler-delay", &format!("{}ms", case.handler_time.as_millis())]);
        command.args(["--concurrency", &case.concurrency.to_string()]);
        command.args(["--coordinator", &self.target.coordinator, "--redis-url", &self.server.url()]);
        command.args(["--user", "bench"]).env("RSC_PASSWORD", "bench");
        let consumer = ChildGuard::new(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        let rate = drain_rate(self.server, &self.shard_keys, case.messages).await?;
        ensure!(consumer.wait().await.status.success(), "rsc consume failed");
        Ok(rate)
    }
}

/// Returns messages per second from the first read to the last acknowledgement, as Redis shows them.
async fn drain_rate(server: &RedisServer, keys: &[String], messages: u64) -> Result<u64> {
    let mut connection = connect(&server.url()).await?;
    let mut read_streams = redis::pipe();
    let mut read_groups = redis::pipe();
    for key in keys {
        read_streams.xinfo_stream(key);
        read_groups.xinfo_groups(key);
    }
    let streams: Vec<StreamInfoStreamReply> = read_streams.query_async(&mut connection).await?;
    let deadline = Instant::now() + TIMEOUT;
    let mut started = None;
    loop {
        ensure!(Instant::now() < deadline, "timed out draining {messages} messages");
        let replies: Vec<StreamInfoGroupsReply> = read_groups.query_async(&mut connection).await?;
        let mut is_drained = true;
        for (stream, reply) in streams.iter().zip(&replies) {
            let group = reply.groups.first().context("a shard has no consumer group")?;
            if group.last_delivered_id != "0-0" {
                started.get_or_insert_with(Instant::now);
            }
            is_drained &= group.last_delivered_id == stream.last_generated_id && group.pending == 0;
        }
        if let Some(started) = started.filter(|_| is_drained) {
            return Ok((messages as f64 / started.elapsed().as_secs_f64()) as u64);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
