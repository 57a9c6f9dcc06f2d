//! Benchmarks of the coordinator and the client library. See `docs/internals/performance.md`.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "prints benchmark results")]

mod deployment;
mod fleet;
mod http;
mod isolation;
mod load;
mod member;
mod messages;
mod overload;
mod process;
mod sizing;
mod takeover;
mod targets;
mod throughput;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

/// The allocator that the client's guide recommends.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about, version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure the maximum heartbeat rate, and the latency at half of it.
    Run(Run),
    /// Measure CPU and memory at the default heartbeat interval. Needs `ulimit -n` above 10,000.
    Sizing {
        #[command(flatten)]
        program: Program,
        /// Another build of rsc, which takes turns with the measured one.
        #[arg(long)]
        baseline: Option<PathBuf>,
        /// Shapes to run, as GROUPSxMEMBERS, e.g. 1000x10 [default: all]
        #[arg(long, value_delimiter = ',')]
        shapes: Vec<String>,
    },
    /// Check that an overloaded coordinator keeps its members. Needs `ulimit -n` above 6,000.
    Overload {
        #[command(flatten)]
        program: Program,
        /// Cases to run [default: all]
        #[arg(long, value_delimiter = ',')]
        cases: Vec<overload::Case>,
        /// The rsc binary of the real consumers, such as an earlier release [default: that of --rsc]
        #[arg(long)]
        consumer: Option<PathBuf>,
        /// Duration of each overload, 15 to 600 seconds.
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(15..=600))]
        seconds: u64,
    },
    /// Check that abusive callers cost a healthy group no lease, and that memory stays low.
    Isolation {
        #[command(flatten)]
        program: Program,
        /// Duration of the abuse, 2 to 120 seconds.
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(2..=120))]
        seconds: u64,
    },
    /// Check how long messages wait after their consumer is killed.
    Takeover(Program),
    /// Compare the consumer and the producer with plain Redis loops.
    Messages {
        #[command(flatten)]
        program: Program,
        /// Number of messages per run.
        #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
        messages: u64,
    },
    /// Measure what waiting for a near and for a distant replica costs a producer and a consumer.
    Replicas {
        #[command(flatten)]
        program: Program,
        /// Number of messages per run.
        #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(10_000..=10_000_000))]
        messages: u64,
    },
    /// Measure publishing and consuming with a Redis that is milliseconds away, has a replica and syncs to disk.
    Network {
        #[command(flatten)]
        program: Program,
        /// The rsc binary of 0.11.0, whose drains take turns with the measured ones.
        #[arg(long)]
        baseline: Option<PathBuf>,
        /// Number of runs of each drain, of which the median counts.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
    },
    /// Measure the CPU time per message of the sidecar and the commands, against plain Redis.
    Paths {
        #[command(flatten)]
        program: Program,
        /// Another build of rsc, which takes turns with the measured one.
        #[arg(long)]
        baseline: Option<PathBuf>,
        /// Paths to run [default: all]
        #[arg(long, value_delimiter = ',')]
        only: Vec<messages::paths::Work>,
        /// Number of runs, of which the median counts.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
    },
    /// Compare `rsc consume --discard` with a plain Redis loop and another version, on a backlog.
    Drain {
        #[command(flatten)]
        program: Program,
        /// Another build of rsc, whose consumer takes turns with the measured one.
        #[arg(long)]
        baseline: Option<PathBuf>,
        /// Number of messages per run.
        #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u64).range(10_000..=10_000_000))]
        messages: u64,
    },
}

#[derive(clap::Args)]
pub(crate) struct Program {
    /// The coordinator to measure, an optimized build.
    #[arg(long, default_value_os_t = sibling_rsc())]
    pub(crate) rsc: PathBuf,
}

/// Returns the path of the `rsc` that was built with the same profile as this program.
fn sibling_rsc() -> PathBuf {
    std::env::current_exe().unwrap_or_default().with_file_name("rsc")
}

#[derive(clap::Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) program: Program,
    /// Duration of each load, 1 to 60 seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=60))]
    pub(crate) seconds: u64,
    /// Shapes to run, as GROUPSxMEMBERS, e.g. 1x1000 [default: all]
    #[arg(long, value_delimiter = ',')]
    pub(crate) shapes: Vec<String>,
    /// Percentage of heartbeats that change metadata.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) changing: u8,
    /// Number of coordinators that share the load.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(crate) coordinators: u8,
    /// Spread each group over the coordinators instead of using group affinity.
    #[arg(long)]
    pub(crate) round_robin: bool,
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().command {
        Command::Run(run) => throughput::run(&run),
        Command::Sizing { program, baseline, shapes } => {
            sizing::run(&program.rsc, baseline.as_deref(), &shapes)
        }
        Command::Overload { program, cases, consumer, seconds } => {
            let consumer = consumer.as_ref().unwrap_or(&program.rsc);
            overload::run(&program.rsc, consumer, &cases, Duration::from_secs(seconds))
        }
        Command::Isolation { program, seconds } => isolation::run(&program, Duration::from_secs(seconds)),
        Command::Takeover(program) => takeover::run(&program),
        Command::Messages { program, messages } => messages::run(&program, messages),
        Command::Replicas { program, messages } => messages::replicas::run(&program, messages),
        Command::Network { program, baseline, rounds } => {
            messages::network::run(&program, baseline.as_deref(), rounds)
        }
        Command::Paths { program, baseline, only, rounds } => {
            messages::paths::run(&program, baseline.as_deref(), &only, rounds)
        }
        Command::Drain { program, baseline, messages } => {
            messages::drain::run(&program, baseline.as_deref(), messages)
        }
    }
}
