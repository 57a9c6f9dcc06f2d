//! Heartbeat benchmarks.
//!
//! One run sends the same load to the coordinator and to three baselines: HTTP-only, persist-only
//! and a naive coordinator. Ratios to the baselines depend less on the machine than absolute
//! numbers do. See `docs/internals/performance.md`.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "prints benchmark results")]

mod count;
mod deployment;
mod growth;
mod http;
mod http_only;
mod idle;
mod isolation;
mod load;
mod member;
mod messages;
mod naive;
mod process;
mod reads;
mod report;
mod sizing;
mod throughput;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about, version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Compare the coordinator with the baselines and write a report.
    Run(Run),
    /// Measure CPU and memory at the default heartbeat interval. Needs `ulimit -n` above 10,000.
    Sizing {
        #[command(flatten)]
        program: Program,
        /// Where sizing.svg is written.
        #[arg(long, default_value = "target/bench")]
        out: PathBuf,
    },
    /// Measure a member joining and leaving a large group.
    Growth(Program),
    /// Measure the cost of idle groups.
    Idle {
        #[command(flatten)]
        program: Program,
        /// Number of groups.
        #[arg(long, default_value_t = 10_000)]
        groups: usize,
    },
    /// Check that monitoring many groups keeps heartbeats fast and memory low.
    Reads {
        #[command(flatten)]
        program: Program,
        /// Number of groups.
        #[arg(long, default_value_t = 10_000)]
        groups: usize,
    },
    /// Check that abusive callers cost a healthy group no lease, and that memory stays low.
    Isolation {
        #[command(flatten)]
        program: Program,
        /// Duration of the abuse, 2 to 120 seconds.
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(2..=120))]
        seconds: u64,
    },
    /// Compare the consumer and the producer with plain Redis loops.
    Messages {
        #[command(flatten)]
        program: Program,
        /// Number of messages per run.
        #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
        messages: u64,
    },
    /// Repeat a workload, for instruction counting.
    Count {
        /// The workload.
        work: count::Workload,
        /// Number of iterations.
        #[arg(long, default_value_t = 100)]
        times: usize,
    },
    /// Serve the HTTP-only baseline. Started by `run`.
    HttpOnly(ServerArgs),
    /// Serve the naive baseline. Started by `run`.
    Naive {
        #[command(flatten)]
        args: ServerArgs,
        /// The Redis port.
        #[arg(long)]
        redis_port: u16,
        /// Initial members per group.
        #[arg(long)]
        members: u32,
    },
}

#[derive(clap::Args)]
pub(crate) struct Program {
    /// The coordinator to measure, a release build.
    #[arg(long, default_value = "target/release/rsc")]
    pub(crate) rsc: PathBuf,
}

#[derive(clap::Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) program: Program,
    /// A second coordinator build to compare with.
    #[arg(long, conflicts_with = "brief")]
    pub(crate) baseline: Option<PathBuf>,
    /// Where report.md and report.json are written.
    #[arg(long, default_value = "target/bench")]
    pub(crate) out: PathBuf,
    /// Duration of each load, 1 to 60 seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=60))]
    pub(crate) seconds: u64,
    /// Shapes to run, as GROUPSxMEMBERS, e.g. 1x1000 [default: all]
    #[arg(long, value_delimiter = ',')]
    pub(crate) shapes: Vec<String>,
    /// Run only the coordinator at saturation, for profiling.
    #[arg(long)]
    pub(crate) brief: bool,
    /// With --brief: percentage of heartbeats that change metadata.
    #[arg(long, default_value_t = 0, requires = "brief", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) changing: u8,
    /// With --brief: number of coordinators that share the load.
    #[arg(long, default_value_t = 1, requires = "brief", value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(crate) coordinators: u8,
    /// With --brief: spread each group over the coordinators instead of using group affinity.
    #[arg(long, requires = "brief")]
    pub(crate) round_robin: bool,
}

#[derive(clap::Args)]
pub(crate) struct ServerArgs {
    /// The loopback port to listen on.
    #[arg(long)]
    pub(crate) port: u16,
    /// Worker threads of the HTTP-only baseline [default: one per core]
    #[arg(long, env = "HTTP_ONLY_WORKERS")]
    pub(crate) workers: Option<std::num::NonZeroUsize>,
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().command {
        Command::Run(run) => throughput::run(&run),
        Command::Sizing { program, out } => sizing::run(&program.rsc, &out),
        Command::Growth(program) => growth::run(&program),
        Command::Idle { program, groups } => idle::run(&program, groups),
        Command::Reads { program, groups } => reads::run(&program, groups),
        Command::Isolation { program, seconds } => isolation::run(&program, Duration::from_secs(seconds)),
        Command::Messages { program, messages } => messages::run(&program, messages),
        Command::Count { work, times } => count::run(work, times),
        Command::HttpOnly(args) => http_only::serve(&args),
        Command::Naive { args, redis_port, members } => naive::serve(&args, redis_port, members),
    }
}
