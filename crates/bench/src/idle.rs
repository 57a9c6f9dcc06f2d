//! Measures the cost of idle groups on a freshly started coordinator.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::Program;
use crate::deployment::{Deployment, Server};
use crate::process::{cpu, memory};
use crate::throughput::prepare;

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
    // Wait for the initial scan of the group index.
    sleep(MEASUREMENT_PERIOD / 2);
    let (before, commands) = (cpu(pid)?, deployment.stat("total_commands_processed")?);
    sleep(MEASUREMENT_PERIOD);
    let (after, later) = (cpu(pid)?, deployment.stat("total_commands_processed")?);
    let busy = (after - before).as_secs_f64() / MEASUREMENT_PERIOD.as_secs_f64() * 100.0;
    let each = memory(pid)?.saturating_sub(base_memory) as f64 / groups as f64 / 1_024.0;
    println!("| {groups} idle groups | |\n| --- | ---: |");
    println!("| startup time | {:.2} s |", ready.as_secs_f64());
    println!("| CPU, share of one core | {busy:.1} % |");
    // Exclude our own INFO command.
    println!(
        "| commands to Redis in {} s | {} |",
        MEASUREMENT_PERIOD.as_secs(),
        (later - commands).saturating_sub(1)
    );
    println!("| memory per group | {each:.1} KB |");
    Ok(())
}

fn pid(deployment: &Deployment) -> Option<u32> {
    deployment.server_pids().first().copied()
}
