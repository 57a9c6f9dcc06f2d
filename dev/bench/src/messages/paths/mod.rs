//! Measures the CPU time that a message takes on each path through `rsc`, against plain Redis commands.
//!
//! Every run has a new Redis and coordinator, and counts their CPU time together with the client's.

mod application;
mod commands;
mod plain;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use redis::AsyncCommands;
use redis::aio::MultiplexedConnection;
use rsc_client::ConnectionSettings;
use rsc_client::producer::Message;
use rsc_protocol::GroupKey;
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::keys::{dead_letter_key, shard_key};

use super::{GROUP, Target, connect};
use crate::deployment::{Deployment, Server};
use crate::{Program, process, targets};

const STREAM: &str = "paths";
const SHARDS: u32 = 12;
const KEYS: u64 = 1_000;
/// The highest acceptable CPU time on a path with a target, in percent of the baseline's.
const MAX_PERCENT_OF_BASELINE: f64 = 50.0;

/// The path that the messages take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Work {
    /// `rsc consume`, with one message for each call of its handler.
    Consume,
    /// `rsc consume`, with a batch handler.
    Batches,
    /// `rsc sidecar` posts them to an application.
    Forward,
    /// `rsc tail` prints them.
    Tail,
    /// `rsc dlq redrive` returns them to the stream.
    Redrive,
    /// `rsc produce` publishes them.
    Publish,
}

#[derive(Clone, Copy)]
struct Case {
    work: Work,
    /// The bytes of the field `data`.
    size: usize,
    messages: u64,
}

impl Work {
    fn cases(self) -> Vec<Case> {
        let loads: &[(usize, u64)] = match self {
            Work::Publish => &[(1_000, 100_000), (100_000, 2_000), (1_000_000, 200)],
            _ => &[(100, 50_000), (100_000, 1_000)],
        };
        loads.iter().map(|&(size, messages)| Case { work: self, size, messages }).collect()
    }
}

impl Case {
    /// Returns how many messages the plain client sends or asks for at a time.
    fn batch_size(self) -> usize {
        ((4 << 20) / self.size).clamp(1, 500)
    }

    /// Returns a JSON document of about `size` bytes.
    fn document(self) -> String {
        let item = r#"{"sku":"A-1042","quantity":3,"note":"gift wrap"}"#;
        let items = vec![item; self.size / (item.len() + 1)];
        format!("[{}]", items.join(","))
    }
}

/// The CPU time for one message, in microseconds.
#[derive(Clone, Copy)]
struct Cost {
    total: f64,
    /// The part of `total` that Redis uses.
    redis: f64,
}

/// The servers of one run.
struct Run {
    case: Case,
    deployment: Deployment,
    target: Target,
    connection: MultiplexedConnection,
    shard_keys: Vec<String>,
    dead_letter_key: String,
}

pub(crate) fn run(program: &Program, baseline: Option<&Path>, only: &[Work], rounds: u8) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    println!(
        "| Path | Bytes | Plain, µs | rsc, µs | In Redis | Times plain | Baseline, µs | Of the baseline |"
    );
    println!("| --- |{}", " ---: |".repeat(7));
    let selected = if only.is_empty() { Work::value_variants() } else { only };
    for case in selected.iter().flat_map(|work| work.cases()) {
        println!("{}", runtime.block_on(row(case, &program.rsc, baseline, rounds))?);
    }
    Ok(())
}

/// Returns the table row of a case. The contenders take turns, so that noise affects all alike.
async fn row(case: Case, rsc: &Path, baseline: Option<&Path>, rounds: u8) -> Result<String> {
    let mut plain_costs = Vec::new();
    let mut costs = Vec::new();
    let mut baseline_costs = Vec::new();
    for _ in 0..rounds {
        plain_costs.push(Run::start(case, rsc).await?.measure(plain::run).await?);
        costs.push(command_cost(case, rsc).await?);
        if let Some(baseline) = baseline {
            baseline_costs.push(command_cost(case, baseline).await?);
        }
    }
    let Case { work, size, .. } = case;
    let plain = median(plain_costs).total;
    let Cost { total, redis } = median(costs);
    let comparison = if baseline.is_some() {
        let before = median(baseline_costs).total;
        let percent = total / before * 100.0;
        if !matches!(work, Work::Consume | Work::Batches) {
            let scenario = format!("CPU time of {work:?} with {size} bytes");
            targets::at_most(&scenario, percent, MAX_PERCENT_OF_BASELINE, "% of the baseline");
        }
        format!("{before:.1} | {percent:.0}%")
    } else {
        " | ".to_owned()
    };
    let ratio = total / plain;
    Ok(format!("| {work:?} | {size} | {plain:.1} | {total:.1} | {redis:.1} | {ratio:.1} | {comparison} |"))
}

async fn command_cost(case: Case, rsc: &Path) -> Result<Cost> {
    Run::start(case, rsc).await?.measure(async |run| commands::run(run, rsc).await).await
}

fn median(mut costs: Vec<Cost>) -> Cost {
    costs.sort_by(|one, other| one.total.total_cmp(&other.total));
    costs[costs.len() / 2]
}

fn key(number: u64) -> String {
    format!("key-{}", number % KEYS)
}

impl Run {
    /// Starts the servers, and stores the messages that the case begins with.
    async fn start(case: Case, rsc: &Path) -> Result<Self> {
        let deployment = Deployment::start(Server::Coordinators(rsc, 1))?;
        let url = deployment.redis.url();
        let redis = ConnectionSettings::new(url.clone());
        let target =
            Target::create(deployment.ports[0], STREAM.to_owned(), SHARDS, redis, Vec::new()).await?;
        let run = Run {
            case,
            deployment,
            target,
            connection: connect(&url).await?,
            shard_keys: (0..SHARDS).map(|shard| shard_key(STREAM, shard)).collect(),
            dead_letter_key: dead_letter_key(&GroupKey::new(STREAM, GROUP)?),
        };
        let document = case.document();
        let numbers: Vec<u64> = (0..case.messages).collect();
        for batch in numbers.chunks(case.batch_size()) {
            match case.work {
                Work::Publish => {}
                Work::Redrive => run.add_dead_letters(batch, &document).await?,
                _ => run.publish(batch, &document).await?,
            }
        }
        run.target.producer.close().await;
        Ok(run)
    }

    async fn publish(&self, numbers: &[u64], document: &str) -> Result<()> {
        let message = |number: &u64| Message::new(key(*number)).field(envelope::DATA, document);
        let outcomes = self.target.producer.publish_batch(numbers.iter().map(message).collect()).await;
        Ok(outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))?)
    }

    async fn add_dead_letters(&self, numbers: &[u64], document: &str) -> Result<()> {
        let mut pipeline = redis::pipe();
        for number in numbers {
            let fields = [
                (dead_letter::STREAM, self.shard_keys[0].as_str()),
                (dead_letter::ID, &format!("1800000000000-{number}")),
                (dead_letter::DELIVERIES, "3"),
                (dead_letter::GROUP, GROUP),
                (dead_letter::ERROR, "HTTP 500"),
                (envelope::KEY, &key(*number)),
                (envelope::DATA, document),
            ];
            pipeline.xadd(&self.dead_letter_key, "*", &fields);
        }
        Ok(pipeline.exec_async(&mut self.connection.clone()).await?)
    }

    /// Runs `client`, which returns its own CPU time.
    async fn measure(self, client: impl AsyncFnOnce(&Run) -> Result<Duration>) -> Result<Cost> {
        let redis_pid = self.deployment.redis.pid();
        let coordinators = self.deployment.server_pids();
        let redis_before = process::cpu(redis_pid)?;
        let coordinator_before = process::total_cpu(&coordinators)?;
        let client_time = client(&self).await?;
        let redis_time = process::cpu(redis_pid)?.saturating_sub(redis_before);
        let coordinator_time = process::total_cpu(&coordinators)?.saturating_sub(coordinator_before);
        self.check_lengths().await?;
        let per_message = |time: Duration| time.as_secs_f64() * 1e6 / self.case.messages as f64;
        Ok(Cost {
            total: per_message(client_time + coordinator_time + redis_time),
            redis: per_message(redis_time),
        })
    }

    /// Checks that every message is in the stream once, and is no dead letter.
    async fn check_lengths(&self) -> Result<()> {
        let mut connection = self.connection.clone();
        let mut stored = 0;
        for key in &self.shard_keys {
            stored += connection.xlen::<_, u64>(key).await?;
        }
        let dead_letters: u64 = connection.xlen(&self.dead_letter_key).await?;
        let Case { work, messages, .. } = self.case;
        ensure!(
            stored == messages && dead_letters == 0,
            "{work:?} has left {stored} of {messages} messages, and {dead_letters} dead letters"
        );
        Ok(())
    }
}
