//! What a member costs that joins a large group, and one that leaves it: processor time and bytes that Redis is sent, until everybody has what
//! is theirs. The heartbeats that are sent meanwhile in any case are subtracted.

use anyhow::Result;

use crate::Program;
use crate::load::{self, Line};
use crate::member::Member;
use crate::place::Server;
use crate::process::cpu_of_all;
use crate::shapes::{Scene, Shape};

const MEMBERS: usize = 1_000;
const SHARDS: usize = 10_000;
const TIMES: u32 = 40;

/// Processor time in milliseconds and megabytes sent, for so many rounds.
#[derive(Clone, Copy)]
struct Cost {
    cpu_ms: f64,
    megabytes: f64,
    rounds: u32,
}

impl Cost {
    /// Without what as many rounds cost that bring no news.
    fn beyond(self, steady: Cost) -> Cost {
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
        let mut scene =
            Scene::with_shards(Server::Coordinators(&program.rsc, 1), shape, SHARDS, None).await?;
        let mut beyond = [Vec::new(), Vec::new()];
        for number in 0..TIMES {
            let newcomer = Member::new("s0", &format!("newcomer{number}"));
            let path = newcomer.path.clone();
            // A round without news is what the heartbeats themselves cost.
            let steady = settle(&mut scene, None).await?;
            scene.lines.push(
                Line::open(scene.place.ports[0], scene.authorization.as_deref(), vec![newcomer]).await?,
            );
            beyond[0].push(settle(&mut scene, None).await?.beyond(steady));
            let steady = settle(&mut scene, None).await?;
            let leaver = scene.lines.extract_if(.., |line| line.carries(&path)).next();
            beyond[1].push(settle(&mut scene, leaver).await?.beyond(steady));
        }
        println!(
            "| {MEMBERS} members, {SHARDS} shards, mean of {TIMES} | processor ms | most ms | MB to Redis | most MB |"
        );
        println!("| --- | ---: | ---: | ---: | ---: |");
        for (what, costs) in ["one more joins", "it leaves"].iter().zip(beyond) {
            let mean = |of: fn(&Cost) -> f64| costs.iter().map(of).sum::<f64>() / f64::from(TIMES);
            let most_ms = costs.iter().map(|cost| cost.cpu_ms).fold(0.0, f64::max);
            let most = costs.iter().map(|cost| cost.megabytes).fold(0.0, f64::max);
            println!(
                "| {what} | {:.1} | {most_ms:.0} | {:.2} | {most:.2} |",
                mean(|cost| cost.cpu_ms),
                mean(|cost| cost.megabytes)
            );
        }
        Ok(())
    })
}

async fn settle(scene: &mut Scene, leaver: Option<Line>) -> Result<Cost> {
    let pids = scene.place.pids();
    let (cpu, bytes) = (cpu_of_all(&pids)?, scene.place.stat("total_net_input_bytes")?);
    if let Some(leaver) = leaver {
        leaver.leave().await?;
    }
    let (lines, rounds) = load::settle(std::mem::take(&mut scene.lines)).await?;
    scene.lines = lines;
    let sent = scene.place.stat("total_net_input_bytes")? - bytes;
    Ok(Cost { cpu_ms: (cpu_of_all(&pids)? - cpu).as_secs_f64() * 1e3, megabytes: sent as f64 / 1e6, rounds })
}
