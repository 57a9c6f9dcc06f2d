//! Benchmarks of the coordinator and the client library. See `docs/internals/performance.md`.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "prints benchmark results")]

mod added_consumers;
mod blocked_keys;
mod busy_key;
mod deployment;
mod growth;
mod handoff;
mod http;
mod idle;
mod idle_stream;
mod isolation;
mod key_search;
mod key_status;
mod load;
mod member;
mod messages;
mod parked_takeover;
mod process;
mod reads;
mod sidecar;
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
        /// Where sizing.svg is written.
        #[arg(long, default_value = "target/bench")]
        out: PathBuf,
        /// Shapes to run, as GROUPSxMEMBERS, e.g. 1000x10 [default: all]
        #[arg(long, value_delimiter = ',')]
        shapes: Vec<String>,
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
    /// Count the Redis commands of an idle stream with one coordinator and one worker.
    IdleStream(Program),
    /// Measure what a message costs Redis beside an idle stream of 256 shards in the same process.
    IdleNeighbor(Program),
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
    /// Check how long messages wait after their consumer is killed.
    Takeover(Program),
    /// Check how long healthy keys wait when shards with many parked messages get a new owner.
    ParkedTakeover(parked_takeover::Options),
    /// The consumer process that `parked-takeover` starts.
    #[command(hide = true)]
    ParkingConsumer { coordinator: String, redis: String },
    /// Check that consumers which join after a resize share the backlog from before it.
    AddedConsumers(Program),
    /// Check that blocked keys leave the other keys their rate, before and after a resize.
    BlockedKeys(Program),
    /// Check that keys with a long backlog delay no other key, and keep their own rate.
    BusyKey(Program),
    /// Check that a handoff with `handoff_wait` makes no key wait for the long job of another.
    Handoff(Program),
    /// Check that finding an old key takes at most twice the time of a plain XRANGE over its shards.
    KeySearch {
        #[command(flatten)]
        program: Program,
        /// Number of messages in the stream.
        #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u64).range(10_000..=10_000_000))]
        messages: u64,
    },
    /// Check that the status of any key takes at most 50 ms while many keys are failing.
    KeyStatus {
        #[command(flatten)]
        program: Program,
        /// Number of failing keys.
        #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(1..=50_000))]
        keys: u64,
    },
    /// Check the rate of the sidecar and the Node package, and the takeover after a crash. Needs wrk.
    Sidecar {
        #[command(flatten)]
        program: Program,
        /// Number of messages for the empty handler.
        #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(10_000..=1_000_000))]
        messages: u64,
    },
    /// Compare the consumer and the producer with plain Redis loops.
    Messages {
        #[command(flatten)]
        program: Program,
        /// Number of messages per run.
        #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
        messages: u64,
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
    /// Check that `redis.wait-replicas = 1` keeps 80% of the publish rate with Sentinel, and 60% of the others.
    Replicas {
        #[command(flatten)]
        program: Program,
        /// Number of messages per run.
        #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(10_000..=10_000_000))]
        messages: u64,
    },
    /// Compare the library's producer and `rsc produce` with pipelined XADD.
    Publish {
        #[command(flatten)]
        program: Program,
        /// Number of messages per run.
        #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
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
        Command::Sizing { program, out, shapes } => sizing::run(&program.rsc, &out, &shapes),
        Command::Growth(program) => growth::run(&program),
        Command::Idle { program, groups } => idle::run(&program, groups),
        Command::IdleStream(program) => idle_stream::run(&program),
        Command::IdleNeighbor(program) => messages::idle_neighbor::run(&program),
        Command::Reads { program, groups } => reads::run(&program, groups),
        Command::Isolation { program, seconds } => isolation::run(&program, Duration::from_secs(seconds)),
        Command::Takeover(program) => takeover::run(&program),
        Command::ParkedTakeover(options) => parked_takeover::run(&options),
        Command::ParkingConsumer { coordinator, redis } => parked_takeover::consume(&coordinator, &redis),
        Command::AddedConsumers(program) => added_consumers::run(&program),
        Command::BlockedKeys(program) => blocked_keys::run(&program),
        Command::BusyKey(program) => busy_key::run(&program),
        Command::Handoff(program) => handoff::run(&program),
        Command::KeySearch { program, messages } => key_search::run(&program, messages),
        Command::KeyStatus { program, keys } => key_status::run(&program, keys),
        Command::Sidecar { program, messages } => sidecar::run(&program, messages),
        Command::Messages { program, messages } => messages::run(&program, messages),
        Command::Drain { program, baseline, messages } => {
            messages::drain::run(&program, baseline.as_deref(), messages)
        }
        Command::Replicas { program, messages } => messages::replicas::run(&program, messages),
        Command::Publish { program, messages } => messages::bulk::run(&program, messages),
    }
}
