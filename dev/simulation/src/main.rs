//! Command line for running seeds, replaying a seed, and mutation testing.
#![expect(clippy::print_stdout, reason = "a command line tool")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::{Args, Parser, Subcommand, ValueEnum};
use rsc_simulation::common::plan::FaultMix;
use rsc_simulation::group::plan::{ClientMix, Mutant, Plan};
use rsc_simulation::group::report::{Summary, table};
use rsc_simulation::group::run::run;
use rsc_simulation::stream::plan::{StreamMutant, StreamPlan};
use rsc_simulation::stream::report::{StreamSummary, stream_table};
use rsc_simulation::stream::run::run_stream;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
#[command(about = "Deterministic simulation of the coordinator protocol.")]
struct Cli {
    #[command(subcommand)]
    command: Sub,
}

#[derive(Subcommand)]
enum Sub {
    /// Run many seeds.
    Run(Run),
    /// Replay one seed and print its trace.
    Replay(Replay),
    /// Enable each mutant in turn and count the seeds needed to catch it.
    Faults(Faults),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum World {
    /// One group with changing membership.
    Group,
    /// One stream with several groups, whose shard count changes.
    Stream,
}

#[derive(Args)]
struct Run {
    /// The world to simulate.
    #[arg(long, value_enum, default_value = "group")]
    world: World,
    /// Half-open seed range, e.g. 0..1000.
    #[arg(long, value_parser = seeds)]
    seeds: (u64, u64),
    #[arg(long, value_enum, default_value = "all")]
    mix: ClientMix,
    #[arg(long, value_enum, default_value = "all")]
    faults: FaultMix,
    /// File in which to save progress and from which to resume.
    #[arg(long)]
    resume: Option<PathBuf>,
    /// Time limit in seconds.
    #[arg(long)]
    seconds: Option<u64>,
}

#[derive(Args)]
struct Replay {
    /// The world to simulate.
    #[arg(long, value_enum, default_value = "group")]
    world: World,
    #[arg(long)]
    seed: u64,
    #[arg(long, value_enum, default_value = "all")]
    mix: ClientMix,
    #[arg(long, value_enum, default_value = "all")]
    faults: FaultMix,
    /// The mutant to enable.
    #[arg(long)]
    fault: Option<String>,
}

#[derive(Args)]
struct Faults {
    /// The world to simulate.
    #[arg(long, value_enum, default_value = "group")]
    world: World,
    /// Maximum number of seeds per mutant.
    #[arg(long, default_value_t = 20_000)]
    at_most: u64,
    /// Test only these mutants.
    #[arg(long)]
    only: Vec<String>,
    #[arg(long, value_enum, default_value = "all")]
    faults: FaultMix,
}

fn seeds(text: &str) -> Result<(u64, u64), String> {
    let (from, to) = text.split_once("..").ok_or("expected FROM..TO")?;
    let number = |text: &str| text.replace('_', "").parse::<u64>().map_err(|error| error.to_string());
    Ok((number(from)?, number(to)?))
}

/// The saved state of a resumable run.
#[derive(Default, Serialize, Deserialize)]
struct Progress {
    next: u64,
    seconds: f64,
    summaries: BTreeMap<String, Summary>,
    stream_summaries: BTreeMap<String, StreamSummary>,
    violations: Vec<String>,
}

fn name(value: impl clap::ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().command {
        Sub::Run(arguments) => run_many(&arguments),
        Sub::Replay(arguments) => replay(&arguments),
        Sub::Faults(arguments) => find_mutants(&arguments),
    }
}

/// Spreads the seeds over the fault mixes if `all` was requested.
fn faults_of(seed: u64, faults: FaultMix) -> FaultMix {
    match (faults, seed % 8) {
        (FaultMix::All, 0) => FaultMix::None,
        (FaultMix::All, 1) => FaultMix::Network,
        (FaultMix::All, 2) => FaultMix::Crash,
        (FaultMix::All, 3 | 4) => FaultMix::Rollback,
        (faults, _) => faults,
    }
}

/// Spreads the seeds over the client mixes if `all` was requested.
fn mix_of(seed: u64, mix: ClientMix) -> ClientMix {
    match (mix, seed / 8 % 3) {
        (ClientMix::All, 0) => ClientMix::Modern,
        (ClientMix::All, 1) => ClientMix::Old,
        (ClientMix::All, _) => ClientMix::Mixed,
        (mix, _) => mix,
    }
}

fn save(path: &Path, progress: &Progress) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(progress)?;
    let new = path.with_extension("new");
    std::fs::write(&new, text).with_context(|| format!("cannot write {}", new.display()))?;
    std::fs::rename(&new, path).with_context(|| format!("cannot write {}", path.display()))
}

fn run_many(arguments: &Run) -> anyhow::Result<()> {
    let (from, to) = arguments.seeds;
    let mut progress = Progress { next: from, ..Progress::default() };
    if let Some(path) = &arguments.resume
        && path.exists()
    {
        let text = std::fs::read_to_string(path)?;
        progress = serde_json::from_str(&text)
            .with_context(|| format!("invalid progress file {}", path.display()))?;
        println!("resuming from seed {}", progress.next);
    }
    let started = Instant::now();
    let before = progress.seconds;
    let limit = arguments.seconds.map_or(Duration::MAX, Duration::from_secs);
    let mut saved = Instant::now();
    let first = progress.next;
    while progress.next < to && started.elapsed() < limit && progress.violations.len() < 20 {
        let seed = progress.next;
        let mix = mix_of(seed, arguments.mix);
        let faults = faults_of(seed, arguments.faults);
        let (violation, replay_hint) = match arguments.world {
            World::Group => {
                let outcome = run(Plan { seed, mix, faults, mutant: None }, false);
                if outcome.violation.is_none() {
                    let kind = format!("{}/{}", name(mix), name(faults));
                    progress.summaries.entry(kind).or_default().add(&outcome);
                }
                (outcome.violation, format!("--seed {seed} --mix {} --faults {}", name(mix), name(faults)))
            }
            World::Stream => {
                let outcome = run_stream(StreamPlan::new(seed, faults), false);
                if outcome.violation.is_none() {
                    progress.stream_summaries.entry(name(faults)).or_default().add(&outcome);
                }
                (outcome.violation, format!("--world stream --seed {seed} --faults {}", name(faults)))
            }
        };
        progress.next += 1;
        progress.seconds = before + started.elapsed().as_secs_f64();
        if let Some(message) = violation {
            let replay_hint = format!("cargo run -p rsc-simulation -- replay {replay_hint}");
            println!("seed {seed}: {message}\n  {replay_hint}");
            progress.violations.push(format!("{message}; {replay_hint}"));
        }
        if let Some(path) = &arguments.resume
            && saved.elapsed() > Duration::from_secs(5)
        {
            save(path, &progress)?;
            saved = Instant::now();
        }
    }
    if let Some(path) = &arguments.resume {
        save(path, &progress)?;
    }
    let runs = progress.next - first;
    let took = started.elapsed().as_secs_f64();
    #[expect(clippy::cast_precision_loss, reason = "display only")]
    let rate = runs as f64 / took.max(0.001);
    let summaries = match arguments.world {
        World::Group => table(&progress.summaries),
        World::Stream => stream_table(&progress.stream_summaries),
    };
    println!("{runs} runs in {took:.1} s: {rate:.0} runs/s\n\n{summaries}");
    if progress.violations.is_empty() {
        return Ok(());
    }
    bail!("{} violations", progress.violations.len())
}

fn replay(arguments: &Replay) -> anyhow::Result<()> {
    let no_such = |name: &String| format!("this world has no mutant named {name}");
    let seed = arguments.seed;
    let faults = arguments.faults;
    let (violation, trace) = match arguments.world {
        World::Group => {
            let mutant = arguments.fault.as_ref();
            let mutant = mutant.map(|name| Mutant::named(name).with_context(|| no_such(name))).transpose()?;
            let outcome = run(Plan { seed, mix: arguments.mix, faults, mutant }, true);
            (outcome.violation, outcome.trace)
        }
        World::Stream => {
            let mutant = arguments.fault.as_ref();
            let mutant =
                mutant.map(|name| StreamMutant::named(name).with_context(|| no_such(name))).transpose()?;
            let outcome = run_stream(StreamPlan { mutant, ..StreamPlan::new(seed, faults) }, true);
            (outcome.violation, outcome.trace)
        }
    };
    for line in &trace {
        println!("{line}");
    }
    match violation {
        None => Ok(()),
        Some(message) => bail!("{message}"),
    }
}

/// The first run that caught a mutant.
struct Detection {
    seed: u64,
    /// The run's client and fault mixes.
    kind: String,
    invariant: String,
}

/// Runs up to `at_most` seeds until one fails. `run_seed` returns a run's violation and its kind.
fn find(at_most: u64, run_seed: impl Fn(u64) -> (Option<String>, String)) -> Option<Detection> {
    (0..at_most).find_map(|seed| {
        let (violation, kind) = run_seed(seed);
        // A violation's message starts with the name of its invariant.
        let invariant = violation?.split(':').next().unwrap_or_default().to_owned();
        Some(Detection { seed, kind, invariant })
    })
}

fn find_mutants(arguments: &Faults) -> anyhow::Result<()> {
    println!("| mutant | seeds until caught | clients, faults | invariant |\n| --- | ---: | --- | --- |");
    let of_group = |mutant: Mutant| {
        find(arguments.at_most, |seed| {
            let mix = mix_of(seed, ClientMix::All);
            let faults = faults_of(seed, arguments.faults);
            let outcome = run(Plan { seed, mix, faults, mutant: Some(mutant) }, false);
            (outcome.violation, format!("{}, {}", name(mix), name(faults)))
        })
    };
    let of_stream = |mutant: StreamMutant| {
        find(arguments.at_most, |seed| {
            let faults = faults_of(seed, arguments.faults);
            let outcome =
                run_stream(StreamPlan { mutant: Some(mutant), ..StreamPlan::new(seed, faults) }, false);
            (outcome.violation, name(faults))
        })
    };
    let is_wanted = |name: &String| arguments.only.is_empty() || arguments.only.contains(name);
    let mut missed = Vec::new();
    let mut report = |mutant: String, found: Option<Detection>| match found {
        Some(Detection { seed, kind, invariant }) => {
            println!("| {mutant} | {} | {kind} | {invariant} |", seed + 1)
        }
        None => {
            println!("| {mutant} | not in {} | | |", arguments.at_most);
            missed.push(mutant);
        }
    };
    match arguments.world {
        World::Group => Mutant::all()
            .into_iter()
            .filter(|mutant| is_wanted(&mutant.name()))
            .for_each(|mutant| report(mutant.name(), of_group(mutant))),
        World::Stream => StreamMutant::all()
            .into_iter()
            .filter(|mutant| is_wanted(&mutant.name()))
            .for_each(|mutant| report(mutant.name(), of_stream(mutant))),
    }
    if missed.is_empty() { Ok(()) } else { bail!("not caught: {}", missed.join(", ")) }
}
