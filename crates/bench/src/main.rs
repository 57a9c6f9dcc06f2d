//! What a heartbeat costs. A load generator that speaks the protocol as members do, against the coordinator, against the wire alone (`wire`),
//! against the cheapest recording (`rsc-floor`) and against a coordinator with none of our ideas (`naive`), all in one run: a figure of another machine or day says little, their ratio
//! says more. What the figures mean: docs/performance.md.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "figures are what this is for")]

mod count;
mod growth;
mod http;
mod idle;
mod load;
mod member;
mod naive;
mod place;
mod process;
mod report;
mod shapes;
mod wire;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about, version)]
struct Arguments {
    #[command(subcommand)]
    what: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measures every shape and writes the table of ratios.
    Run(Run),
    /// What a member costs that joins a large group.
    Growth(Program),
    /// What groups cost that nobody works on.
    Idle {
        #[command(flatten)]
        program: Program,
        /// How many there are.
        #[arg(long, default_value_t = 10_000)]
        groups: usize,
    },
    /// Does one thing again and again, to be counted.
    Count {
        /// What.
        work: count::Workload,
        /// How often.
        #[arg(long, default_value_t = 100)]
        times: usize,
    },
    /// Serves heartbeats that are parsed and answered, nothing else. Started by `run`.
    Wire(ServerArgs),
    /// Serves heartbeats with one lock-load-write-release cycle each. Started by `run`.
    Naive {
        #[command(flatten)]
        served: ServerArgs,
        /// The Redis it records in.
        #[arg(long)]
        redis_port: u16,
        /// Members that each group has from the start.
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
    /// Another build of it, measured in turns with the first: what a change has brought.
    #[arg(long, conflicts_with = "brief")]
    pub(crate) baseline: Option<PathBuf>,
    /// Where report.md and report.json are written.
    #[arg(long, default_value = "target/bench")]
    pub(crate) out: PathBuf,
    /// How long each load lasts, 1 to 60 seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=60))]
    pub(crate) seconds: u64,
    /// Only these shapes, as in 1x1000; all without it.
    #[arg(long, value_delimiter = ',')]
    pub(crate) shapes: Vec<String>,
    /// Only the coordinator at saturation: for a profiler.
    #[arg(long)]
    pub(crate) brief: bool,
    /// With --brief: so many percent of the heartbeats change something.
    #[arg(long, default_value_t = 0, requires = "brief", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) changing: u8,
    /// With --brief: so many coordinators share the load.
    #[arg(long, default_value_t = 1, requires = "brief", value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(crate) coordinators: u8,
}

#[derive(clap::Args)]
pub(crate) struct ServerArgs {
    /// The port of 127.0.0.1 to listen on.
    #[arg(long)]
    pub(crate) port: u16,
    /// HTTP threads of the wire [default: as actix-web has it, one for each core]
    #[arg(long, env = "WIRE_WORKERS")]
    pub(crate) workers: Option<std::num::NonZeroUsize>,
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().what {
        Command::Run(run) => shapes::run(&run),
        Command::Growth(program) => growth::run(&program),
        Command::Idle { program, groups } => idle::run(&program, groups),
        Command::Count { work, times } => count::run(work, times),
        Command::Wire(args) => wire::serve(&args),
        Command::Naive { served: args, redis_port, members } => naive::serve(&args, redis_port, members),
    }
}
