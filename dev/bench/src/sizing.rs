//! Measures the resources used at the default heartbeat interval, for capacity planning.
//!
//! Each member has its own connection and long polls, as real clients do. Few heartbeats share a
//! commit at this rate, so each costs more than under the saturating load of [`crate::throughput`].

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::deployment::Server;
use crate::load::Pace;
use crate::process::peak_memory;
use crate::throughput::{Shape, Testbed};

const INTERVAL: Duration = Duration::from_secs(3);
const DURATION: Duration = Duration::from_secs(15);
/// The case whose members also have wills. The largest cases would need too many descriptors.
const WITH_WILLS: &str = "one, with wills";

/// Prints the sizing table. Measures only `shapes`, unless that is empty.
pub(crate) fn run(rsc: &Path, shapes: &[String]) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let one = ("one coordinator", Server::Coordinators(rsc, 1));
    let waiting = ("one, with a replica", Server::Replicated(rsc, Duration::ZERO));
    let mut cases = vec![
        (100, 10, one),
        (1_000, 10, one),
        (10, 1_000, one),
        (1_000, 3, one),
        (1_000, 3, (WITH_WILLS, Server::Coordinators(rsc, 1))),
        (1_000, 3, ("two, group affinity", Server::Coordinators(rsc, 2))),
        (1_000, 3, ("two, round robin", Server::RoundRobin(rsc, 2))),
        (100, 10, waiting),
        (1_000, 10, waiting),
        (10, 1_000, waiting),
    ];
    cases.retain(|&(groups, members, _)| {
        shapes.is_empty() || shapes.contains(&Shape { groups, members }.to_string())
    });
    ensure!(!cases.is_empty(), "no case has the shape {}", shapes.join(" or "));
    println!("CPU in cores and in microseconds per heartbeat; peak memory.\n");
    println!("| groups x members | deployment | coordinators | Redis | coordinator MiB | Redis MiB |");
    println!("| --- | --- | ---: | ---: | ---: | ---: |");
    for (groups, members, (name, server)) in cases {
        let shape = Shape { groups, members };
        let rate = (groups * members) as f64 / INTERVAL.as_secs_f64();
        let (measurement, deployment, _wills) = runtime.block_on(async {
            let mut testbed = Testbed::open(server, shape, members).await?;
            let mut wills = Vec::new();
            for shared in std::mem::take(&mut testbed.connections) {
                if name == WITH_WILLS {
                    wills.extend(shared.leave_wills().await?);
                }
                testbed.connections.extend(shared.into_long_polls(INTERVAL).await?);
            }
            let measurement = testbed.send(DURATION, Pace::PerSecond(rate), 0.0).await?;
            anyhow::Ok((measurement, testbed.deployment, wills))
        })?;
        let cpu = |micros: f64| format!("{:.2}, {micros:.0} µs", micros * rate / 1e6);
        let coordinator = measurement.coordinator_us;
        let redis = measurement.redis_us;
        let memory: u64 = deployment.server_pids().into_iter().map(peak_memory).sum::<Result<_>>()?;
        let [memory, redis_memory] = [memory, deployment.stat("used_memory_peak")?].map(|bytes| bytes >> 20);
        println!("| {shape} | {name} | {} | {} | {memory} | {redis_memory} |", cpu(coordinator), cpu(redis));
    }
    Ok(())
}
