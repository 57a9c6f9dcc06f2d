//! Counts the Redis commands of one idle stream with one coordinator and one worker.
//!
//! Hosted plans charge for each command, and some also for those inside scripts.

use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use rsc_testkit::wait_until_blocking;

use crate::deployment::{Deployment, Server};
use crate::takeover::{output, spawn};
use crate::{Program, targets};

const FEW_SHARDS: u32 = 12;
const MANY_SHARDS: u32 = 256;
/// The time without messages before the measurement.
const SETTLING_TIME: Duration = Duration::from_secs(60);
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(120);
const MAX_TOP_LEVEL_PER_SECOND: f64 = 2.0;
const MAX_TOTAL_PER_SECOND: f64 = 10.0;
/// Two measurements differ by the periodic commands that fall just inside or outside them.
const TOLERANCE_PER_SECOND: f64 = 0.1;

struct Cost {
    top_level_per_second: f64,
    /// Includes the commands inside scripts.
    total_per_second: f64,
}

pub(crate) fn run(program: &Program) -> Result<()> {
    let (few, many) = scope(|threads| {
        let many = threads.spawn(|| measure(&program.rsc, MANY_SHARDS));
        (measure(&program.rsc, FEW_SHARDS), many.join())
    });
    let few = few?;
    let many = many.map_err(|_| anyhow!("the measurement has panicked"))??;

    println!("| Idle shards | Commands per second | With those inside scripts |\n| --- | ---: | ---: |");
    for (shards, cost) in [(FEW_SHARDS, &few), (MANY_SHARDS, &many)] {
        println!("| {shards} | {:.2} | {:.2} |", cost.top_level_per_second, cost.total_per_second);
    }
    let check = |scenario, value, target| targets::at_most(scenario, value, target, "per second");
    check("Commands of an idle stream", few.top_level_per_second, MAX_TOP_LEVEL_PER_SECOND);
    check("Commands of an idle stream, with scripts", few.total_per_second, MAX_TOTAL_PER_SECOND);
    let added = many.top_level_per_second - few.top_level_per_second;
    check("Commands added by more idle shards", added, TOLERANCE_PER_SECOND);
    Ok(())
}

fn measure(rsc: &Path, shards: u32) -> Result<Cost> {
    let deployment = Deployment::start(Server::Coordinators(rsc, 1))?;
    let command = |arguments: &[&str]| {
        let mut command = Command::new(rsc);
        command.args(arguments).env("RSC_USER", "bench").env("RSC_PASSWORD", "bench");
        command.env("RSC_REDIS_URL", deployment.redis.url());
        command.env("RSC_COORDINATOR", format!("http://127.0.0.1:{}", deployment.ports[0]));
        command
    };
    output(command(&["create", "orders", "bench", "--shards", &shards.to_string()]))?;
    let _worker = spawn(&mut command(&["consume", "orders", "bench", "--discard"]))?;
    output(command(&["produce", "orders", "--count", "1000"]))?;
    let is_waiting = || deployment.stat("blocked_clients").is_ok_and(|blocked| blocked > 0);
    wait_until_blocking("the worker waits for messages", || is_waiting().then_some(()));
    sleep(SETTLING_TIME);
    count_commands(&deployment)
}

/// `INFO` counts all commands, and only `MONITOR` tells which of them a script has run.
fn count_commands(deployment: &Deployment) -> Result<Cost> {
    let mut monitor = TcpStream::connect(("127.0.0.1", deployment.redis.port()))?;
    monitor.write_all(b"MONITOR\r\n")?;
    let mut lines = BufReader::new(monitor.try_clone()?).split(b'\n');
    lines.next().transpose()?;
    let counter = std::thread::spawn(move || {
        lines.map_while(Result::ok).filter(|line| is_from_script(&String::from_utf8_lossy(line))).count()
    });

    let before = deployment.stat("total_commands_processed")?;
    let started = Instant::now();
    sleep(MEASUREMENT_PERIOD);
    let total = (deployment.stat("total_commands_processed")? - before) as f64;
    let seconds = started.elapsed().as_secs_f64();
    monitor.shutdown(Shutdown::Both)?;
    let in_scripts = counter.join().map_err(|_| anyhow!("the monitor has panicked"))? as f64;
    Ok(Cost { top_level_per_second: (total - in_scripts) / seconds, total_per_second: total / seconds })
}

/// A line of `MONITOR` begins like `+1700000000.000000 [0 lua]`.
fn is_from_script(line: &str) -> bool {
    line.split(' ').nth(2) == Some("lua]")
}
