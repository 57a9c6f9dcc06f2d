//! Measures the CPU time and Redis traffic of a member joining and leaving a large group.
//!
//! The cost of steady-state heartbeats during the rebalance is subtracted.

use anyhow::Result;

use crate::Program;
use crate::deployment::Server;
use crate::load::{self, LoadConnection};
use crate::member::Member;
use crate::process::total_cpu;
use crate::throughput::{Shape, Testbed};

const MEMBERS: usize = 1_000;
const SHARDS: usize = 10_000;
const TIMES: u32 = 40;

/// The cost of `rounds` rounds, in each of which every member sends one heartbeat.
#[derive(Clone, Copy)]
struct Cost {
    cpu_ms: f64,
    megabytes: f64,
    rounds: u32,
}

impl Cost {
    fn minus_steady_state(self, steady: Cost) -> Cost {
        let times = f64::from(self.rounds) / f64::from(steady.rounds);
        Cost {
            cpu_ms: self.cpu_ms - times * steady.cpu_ms,
            megabytes: self.megabytes - times * steady.megabytes,
            ..self
        }
    }
}

pub(crate) fn run(program: &Program) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let shape = Shape { groups: 1, members: MEMBERS };
        let mut testbed = Testbed::open(Server::Coordinators(&program.rsc, 1), shape, SHARDS).await?;
        let mut net_costs = [Vec::new(), Vec::new()];
        for number in 0..TIMES {
            let newcomer = Member::new("s0", &format!("newcomer{number}"));
            let path = newcomer.path.clone();
            let steady = settle(&mut testbed, None).await?;
            testbed.connections.push(
                LoadConnection::open(
                    testbed.deployment.ports[0],
                    Some(&testbed.authorization),
                    vec![newcomer],
                )
                .await?,
            );
            net_costs[0].push(settle(&mut testbed, None).await?.minus_steady_state(steady));
            let steady = settle(&mut testbed, None).await?;
            let leaver = testbed.connections.extract_if(.., |connection| connection.has_member(&path)).next();
            net_costs[1].push(settle(&mut testbed, leaver).await?.minus_steady_state(steady));
        }
        println!(
            "| {MEMBERS} members, {SHARDS} shards, mean of {TIMES} | CPU ms | max ms | MB to Redis | max MB |"
        );
        println!("| --- | ---: | ---: | ---: | ---: |");
        for (label, costs) in ["join", "leave"].iter().zip(net_costs) {
            let mean = |of: fn(&Cost) -> f64| costs.iter().map(of).sum::<f64>() / f64::from(TIMES);
            let max_ms = costs.iter().map(|cost| cost.cpu_ms).fold(0.0, f64::max);
            let max = costs.iter().map(|cost| cost.megabytes).fold(0.0, f64::max);
            println!(
                "| {label} | {:.1} | {max_ms:.0} | {:.2} | {max:.2} |",
                mean(|cost| cost.cpu_ms),
                mean(|cost| cost.megabytes)
            );
        }
        Ok(())
    })
}

async fn settle(testbed: &mut Testbed, leaver: Option<LoadConnection>) -> Result<Cost> {
    let mut pids = testbed.deployment.server_pids();
    pids.push(testbed.deployment.redis.pid());
    let (cpu, bytes) = (total_cpu(&pids)?, testbed.deployment.stat("total_net_input_bytes")?);
    if let Some(leaver) = leaver {
        leaver.leave().await?;
    }
    let (connections, rounds) = load::settle(std::mem::take(&mut testbed.connections)).await?;
    testbed.connections = connections;
    let sent = testbed.deployment.stat("total_net_input_bytes")? - bytes;
    Ok(Cost { cpu_ms: (total_cpu(&pids)? - cpu).as_secs_f64() * 1e3, megabytes: sent as f64 / 1e6, rounds })
}
