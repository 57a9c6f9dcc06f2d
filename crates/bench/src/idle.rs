//! What groups cost that nobody works on: a coordinator starts that finds them in Redis, and is left alone.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::Program;
use crate::place::{Deployment, Server};
use crate::process::{cpu, memory};
use crate::shapes::prepare;

/// How long the coordinator is left alone.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(20);

pub(crate) fn run(program: &Program, groups: usize) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    sleep(MEASUREMENT_PERIOD / 10);
    let base_memory = pid(&deployment).map(memory).transpose()?.unwrap_or_default();
    runtime.block_on(prepare(deployment.ports[0], groups, 4))?;
    deployment.stop_coordinator()?;
    let started = Instant::now();
    deployment.start_coordinator(&program.rsc)?;
    let ready = started.elapsed();
    let Some(pid) = pid(&deployment) else { return Ok(()) };
    // The first look at the index.
    sleep(MEASUREMENT_PERIOD / 2);
    let (before, commands) = (cpu(pid)?, deployment.stat("total_commands_processed")?);
    sleep(MEASUREMENT_PERIOD);
    let (after, later) = (cpu(pid)?, deployment.stat("total_commands_processed")?);
    let busy = (after - before).as_secs_f64() / MEASUREMENT_PERIOD.as_secs_f64() * 100.0;
    let each = memory(pid)?.saturating_sub(base_memory) as f64 / groups as f64 / 1_024.0;
    println!("| {groups} groups that nobody works on | |\n| --- | ---: |");
    println!("| from the start until it listens | {:.2} s |", ready.as_secs_f64());
    println!("| of a core | {busy:.1} % |");
    // The one that asked is among them.
    println!(
        "| commands to Redis in {} s | {} |",
        MEASUREMENT_PERIOD.as_secs(),
        (later - commands).saturating_sub(1)
    );
    println!("| memory of each | {each:.1} KB |");
    Ok(())
}

/// The coordinator's; Redis is the first.
fn pid(deployment: &Deployment) -> Option<u32> {
    deployment.pids().get(1).copied()
}
