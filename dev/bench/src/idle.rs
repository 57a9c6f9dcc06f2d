//! Measures the cost of idle groups, and the time to report a stall.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rsc_protocol::lag::{GroupLag, LagList};
use rsc_protocol::problems::Problem;

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::process::{cpu, memory};
use crate::throughput::prepare;
use crate::{Program, targets};

/// The time in which every idle stream is checked once.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(20);
const MAX_COMMANDS_PER_SECOND: f64 = 6_000.0;
const MAX_STALL_DELAY: Duration = Duration::from_secs(60);
/// Idle streams are checked in turn, so stalls start in several of them.
const STALLED_GROUPS: usize = 20;
const START_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) fn run(program: &Program, groups: usize) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    sleep(MEASUREMENT_PERIOD / 10);
    let base_memory = memory(pid(&deployment)?)?;
    let authorization = runtime.block_on(prepare(deployment.ports[0], groups, 4))?;
    deployment.stop_coordinator()?;
    let started = Instant::now();
    deployment.start_coordinator(&program.rsc)?;
    let ready = started.elapsed();
    let pid = pid(&deployment)?;
    let names: Vec<String> = (0..groups)
        .step_by(groups.div_ceil(STALLED_GROUPS).max(1))
        .map(|group| format!("s{group}"))
        .collect();
    let port = deployment.ports[0];

    runtime.block_on(wait_until_sampled(port, &authorization, groups))?;
    let before = cpu(pid)?;
    let commands = commands_per_second(&deployment)?;
    let busy = (cpu(pid)? - before).as_secs_f64() / MEASUREMENT_PERIOD.as_secs_f64() * 100.0;
    let each = memory(pid)?.saturating_sub(base_memory) as f64 / groups as f64 / 1_024.0;

    let stalled_at = Instant::now();
    for name in &names {
        deployment.redis.exec(&["XADD", &format!("{name}:0"), "*", "a", "b"]);
    }
    runtime.block_on(wait_until_degraded(port, &authorization, &names))?;
    let delay = stalled_at.elapsed();

    println!("| {groups} idle groups | |\n| --- | ---: |");
    println!("| startup time | {:.2} s |", ready.as_secs_f64());
    println!("| CPU, share of one core | {busy:.1} % |");
    println!("| memory per group | {each:.1} KB |");
    println!("| Redis commands per second | {commands:.0} |");
    println!("| time until a stall is reported | {:.0} s |", delay.as_secs_f64());
    targets::at_most("Redis commands for idle groups", commands, MAX_COMMANDS_PER_SECOND, "per second");
    targets::within("Report of a stall among idle groups", delay, MAX_STALL_DELAY);
    Ok(())
}

fn pid(deployment: &Deployment) -> Result<u32> {
    deployment.server_pids().first().copied().context("no coordinator is running")
}

fn commands_per_second(deployment: &Deployment) -> Result<f64> {
    let before = deployment.stat("total_commands_processed")?;
    let started = Instant::now();
    sleep(MEASUREMENT_PERIOD);
    Ok((deployment.stat("total_commands_processed")? - before) as f64 / started.elapsed().as_secs_f64())
}

/// Waits until a coordinator has found and sampled all groups.
async fn wait_until_sampled(port: u16, authorization: &str, groups: usize) -> Result<()> {
    let mut connection = Connection::open(port, Some(authorization)).await?;
    let started = Instant::now();
    // The sampler takes the streams in the order of their names.
    let last = (0..groups).map(|group| format!("s{group}")).max().unwrap_or_default();
    loop {
        let list: LagList =
            serde_json::from_slice(connection.get("/coord/v1/monitoring/lag?limit=1", None).await?.body())?;
        if list.group_count == groups && sample(&mut connection, &last).await?.total.is_some() {
            // Groups that were found late get their first sample in the next round.
            tokio::time::sleep(MEASUREMENT_PERIOD / 2).await;
            return Ok(());
        }
        ensure!(started.elapsed() < START_TIMEOUT, "the groups were not sampled");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn wait_until_degraded(port: u16, authorization: &str, names: &[String]) -> Result<()> {
    let mut connection = Connection::open(port, Some(authorization)).await?;
    let started = Instant::now();
    for name in names {
        while !sample(&mut connection, name).await?.problems.iter().any(Problem::is_error) {
            ensure!(started.elapsed() < MAX_STALL_DELAY * 2, "the stall of {name} was not reported");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn sample(connection: &mut Connection, name: &str) -> Result<GroupLag> {
    let path = format!("/coord/v1/monitoring/streams/{name}/groups/{name}/lag");
    Ok(serde_json::from_slice(connection.get(&path, None).await?.body())?)
}
