//! Measures `rsc consume --discard` on a backlog, against a plain `XREADGROUP` and `XACK` loop, the library, and
//! optionally another build.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use redis::AsyncCommands;
use redis::streams::{StreamInfoGroupsReply, StreamInfoStreamReply};
use rsc_client::ConnectionSettings;
use rsc_protocol::keys::shard_key;
use rsc_testkit::{ChildGuard, RedisServer};

use super::publishing::publish_batches;
use super::{GROUP, KEYS, Recorder, TIMEOUT, Target, connect, percentile};
use crate::deployment::{Deployment, Server};
use crate::{Program, targets};

const FEW_SHARDS: u32 = 12;
const MANY_SHARDS: u32 = 256;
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
const MIN_RATIO: f64 = 0.75;
/// The lowest acceptable rate of the library, as a part of the command's.
const MIN_LIBRARY_RATIO: f64 = 0.9;

/// A backlog and the handler that drains it.
#[derive(Clone, Copy)]
pub(super) struct Case {
    keys: u64,
    messages: u64,
    handler_time: Duration,
    concurrency: u32,
    rounds: usize,
}

impl Case {
    pub(super) fn empty_handler(keys: u64, messages: u64) -> Self {
        Case { keys, messages, handler_time: Duration::ZERO, concurrency: 1, rounds: ROUNDS }
    }

    fn slow_handler(keys: u64) -> Self {
        Case {
            keys,
            messages: SLOW_MESSAGES,
            handler_time: SLOW_HANDLER,
            concurrency: SLOW_CONCURRENCY,
            rounds: 1,
        }
    }
}

/// The stream that the contenders drain.
pub(super) struct Drain<'a> {
    server: &'a RedisServer,
    target: Target,
    shard_keys: Vec<String>,
}

pub(crate) fn run(program: &Program, baseline: Option<&Path>, messages: u64) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let server = RedisServer::start();
    let with_few_shards = vec![
        Case::empty_handler(KEYS, messages),
        Case::slow_handler(KEYS),
        Case::empty_handler(FEW_KEYS, messages),
        Case::slow_handler(FEW_KEYS),
    ];
    let with_many_shards = vec![Case::empty_handler(KEYS, messages)];

    println!("| Handler | Shards | Keys | `rsc consume`, per second | Plain loop | Library | Baseline |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: |");
    for (shards, cases) in [(FEW_SHARDS, with_few_shards), (MANY_SHARDS, with_many_shards)] {
        let stream = format!("drain-{shards}");
        let loops = vec![(server.url(), shard_keys(&stream, shards))];
        let redis = ConnectionSettings::new(server.url());
        let target = runtime.block_on(Target::create(deployment.ports[0], stream, shards, redis, loops))?;
        let drain = Drain::new(&server, target);
        for case in cases {
            println!("{}", runtime.block_on(drain.row(case, &program.rsc, baseline))?);
        }
    }
    Ok(())
}

impl<'a> Drain<'a> {
    pub(super) fn new(server: &'a RedisServer, target: Target) -> Self {
        Drain { server, shard_keys: shard_keys(&target.stream, target.layout.shard_count), target }
    }

    /// Returns the table row of a case. The contenders take turns, so that noise affects all alike.
    async fn row(&self, case: Case, rsc: &Path, baseline: Option<&Path>) -> Result<String> {
        let mut rates = Vec::new();
        let mut plain_rates = Vec::new();
        let mut library_rates = Vec::new();
        let mut baseline_rates = Vec::new();
        for _ in 0..case.rounds {
            rates.push(self.command_rate(case, rsc).await?);
            if let Some(baseline) = baseline {
                baseline_rates.push(self.command_rate(case, baseline).await?);
            }
            if case.handler_time.is_zero() {
                for (rates, is_plain) in [(&mut plain_rates, true), (&mut library_rates, false)] {
                    rates.push(self.reader_rate(case, is_plain).await?);
                }
            }
        }
        let [rate, plain_rate, library_rate, baseline_rate] =
            [rates, plain_rates, library_rates, baseline_rates].map(|rates| percentile(rates, 50));
        let Case { handler_time, keys, .. } = case;
        let shards = self.shard_keys.len();
        if handler_time.is_zero() {
            let backlog = format!("a backlog of {keys} keys in {shards} shards");
            targets::at_least(
                &format!("`rsc consume` on {backlog}"),
                rate as f64 / plain_rate as f64,
                MIN_RATIO,
            );
            let library_ratio = library_rate as f64 / rate as f64;
            targets::at_least(&format!("The library on {backlog}"), library_ratio, MIN_LIBRARY_RATIO);
        }
        let compare = |other_rate: u64| match other_rate {
            0 => String::new(),
            other => format!("{}% of {other}", rate * 100 / other),
        };
        let comparisons = [plain_rate, library_rate, baseline_rate].map(compare).join(" | ");
        Ok(format!("| {handler_time:?} | {shards} | {keys} | {rate} | {comparisons} |"))
    }

    async fn publish(&self, case: Case) -> Result<()> {
        self.target.reset().await?;
        publish_batches(&self.target.producer, case.messages, case.keys).await
    }

    /// Runs the plain loop or the library in this process.
    async fn reader_rate(&self, case: Case, is_plain: bool) -> Result<u64> {
        self.publish(case).await?;
        let reader = self.target.start(is_plain, &Recorder::new()).await?;
        let rate = drain_rate(self.server, &self.shard_keys, case.messages).await?;
        self.target.finish(reader).await?;
        Ok(rate)
    }

    /// Runs `rsc consume`, which leaves the group after the case's messages.
    pub(super) async fn command_rate(&self, case: Case, rsc: &Path) -> Result<u64> {
        self.publish(case).await?;
        let mut command = Command::new(rsc);
        command.args([
            "consume",
            &self.target.stream,
            GROUP,
            "--discard",
            "--count",
            &case.messages.to_string(),
        ]);
        command.args(["--handler-delay", &format!("{}ms", case.handler_time.as_millis())]);
        command.args(["--concurrency", &case.concurrency.to_string()]);
        command.args(["--coordinator", &self.target.coordinator, "--redis-url", &self.target.redis.urls[0]]);
        command.args(["--user", "bench"]).env("RSC_PASSWORD", "bench");
        let consumer = ChildGuard::new(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        let rate = drain_rate(self.server, &self.shard_keys, case.messages).await?;
        ensure!(consumer.wait().await.status.success(), "rsc consume failed");
        Ok(rate)
    }
}

pub(super) fn shard_keys(stream: &str, shards: u32) -> Vec<String> {
    (0..shards).map(|shard| shard_key(stream, shard)).collect()
}

/// Returns messages per second from the first read to the last acknowledgement, as Redis shows them.
pub(super) async fn drain_rate(server: &RedisServer, keys: &[String], messages: u64) -> Result<u64> {
    let mut connection = connect(&server.url()).await?;
    let mut read_streams = redis::pipe();
    let mut read_groups = redis::pipe();
    for key in keys {
        read_streams.xinfo_stream(key);
        read_groups.xinfo_groups(key);
    }
    let deadline = Instant::now() + TIMEOUT;
    let started = loop {
        let asked_at = Instant::now();
        ensure!(asked_at < deadline, "timed out waiting for the first read");
        let replies: Vec<StreamInfoGroupsReply> = read_groups.query_async(&mut connection).await?;
        if replies.iter().flat_map(|reply| &reply.groups).any(|group| group.last_delivered_id != "0-0") {
            break asked_at;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let streams: Vec<StreamInfoStreamReply> = read_streams.query_async(&mut connection).await?;
    let mut undrained: Vec<_> = keys.iter().zip(streams).collect();
    loop {
        ensure!(Instant::now() < deadline, "timed out draining {messages} messages");
        // Asking about every shard each time would take Redis's time from the reader.
        while let Some((key, stream)) = undrained.last() {
            let reply: StreamInfoGroupsReply = connection.xinfo_groups(key).await?;
            let group = reply.groups.first().context("a shard has no consumer group")?;
            if group.last_delivered_id != stream.last_generated_id || group.pending > 0 {
                break;
            }
            undrained.pop();
        }
        if undrained.is_empty() {
            return Ok((messages as f64 / started.elapsed().as_secs_f64()) as u64);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
