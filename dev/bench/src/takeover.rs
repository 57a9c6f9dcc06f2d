//! Checks how long messages wait after their consumer is killed.
//!
//! Two `rsc consume` processes with default settings share 200 messages a second. A message's wait is
//! the time from its ID to the start of its handler.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use rsc_protocol::admin::MemberState;
use rsc_protocol::diagnostics::MemberRow;
use rsc_protocol::monitoring::EntryId;
use rsc_testkit::{ChildGuard, wait_until_blocking};
use serde::Deserialize;

use crate::deployment::{Deployment, Server};
use crate::{Program, targets};

const SHARDS: usize = 4;
const KILLS: usize = 5;
const LIMIT_WITH_ONE: Duration = Duration::from_millis(300);
const LIMIT_WITH_TWO: Duration = Duration::from_secs(1);

/// The coordinators that the consumers know.
#[derive(Clone, Copy)]
enum Addresses {
    All,
    /// Each consumer has another one, as can happen behind a Kubernetes Service.
    OneEach,
}

/// A line of `--log`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Event {
    at_us: u64,
    event: String,
    shard: u32,
    id: Option<EntryId>,
}

pub(crate) fn run(program: &Program) -> Result<()> {
    let rsc = &program.rsc;
    let plain = |count| Deployment::start(Server::Coordinators(rsc, count));
    println!(
        "| Coordinators | Longest wait after kill -9, median of {KILLS} | Worst |\n| --- | ---: | ---: |"
    );
    let check = |name: &str, deployment: Deployment, addresses, limit| {
        let waits = measure(rsc, &deployment, addresses)?;
        let worst = waits[KILLS - 1];
        println!("| {name} | {} ms | {} ms |", waits[KILLS / 2].as_millis(), worst.as_millis());
        targets::within(&format!("Takeover, by coordinators: {name}"), worst, limit);
        anyhow::Ok(())
    };
    check("One", plain(1)?, Addresses::All, LIMIT_WITH_ONE)?;
    check("Two", plain(2)?, Addresses::All, LIMIT_WITH_TWO)?;
    check("Two, with TLS", Deployment::start_with_tls(rsc, 2)?, Addresses::All, LIMIT_WITH_TWO)?;
    check(
        "Two, with TLS, one per consumer",
        Deployment::start_with_tls(rsc, 2)?,
        Addresses::OneEach,
        LIMIT_WITH_TWO,
    )?;
    Ok(())
}

/// Returns the longest wait after each kill, in ascending order.
fn measure(rsc: &Path, deployment: &Deployment, addresses: Addresses) -> Result<Vec<Duration>> {
    let scheme = if deployment.certificate.is_some() { "https" } else { "http" };
    let urls: Vec<String> =
        deployment.ports.iter().map(|port| format!("{scheme}://localhost:{port}")).collect();
    let command = |number: usize, arguments: &[&str]| {
        let mut command = Command::new(rsc);
        command.args(arguments).env("RSC_USER", "bench").env("RSC_PASSWORD", "bench");
        command.env("RSC_REDIS_URL", deployment.redis.url());
        command.envs(deployment.certificate.iter().map(|path| ("RSC_COORDINATOR_CA_FILE", path)));
        match addresses {
            Addresses::All => command.env("RSC_COORDINATOR", urls.join(",")),
            Addresses::OneEach => command.env("RSC_COORDINATOR", &urls[number]),
        };
        command
    };
    output(command(0, &["create", "orders", "bench", "--shards", &SHARDS.to_string()]))?;
    let directory = tempfile::tempdir()?;
    let log = directory.path().join("log");
    let consume = ["consume", "orders", "bench", "--discard"];
    let _survivor = spawn(command(0, &consume).arg("--log").arg(&log))?;
    let _producer = spawn(&mut command(0, &["produce", "orders", "--count", "1000000", "--rate", "200/s"]))?;

    let mut waits = Vec::new();
    for _ in 0..KILLS {
        let victim = spawn(&mut command(1, &consume))?;
        wait_until_blocking("both consumers have shards and a will", || {
            std::thread::sleep(Duration::from_millis(500));
            let described = output(command(0, &["describe", "orders", "bench", "--output", "json"])).ok()?;
            let mut described: serde_json::Value = serde_json::from_slice(&described).ok()?;
            let members: Vec<MemberRow> = serde_json::from_value(described["members"].take()).ok()?;
            let live = members.iter().filter(|member| member.state.is_live());
            (live.filter(|member| is_settled(member)).count() == 2).then_some(())
        });
        let killed_at = SystemTime::now().duration_since(UNIX_EPOCH)?;
        drop(victim);
        waits.push(wait_until_blocking("the survivor handles every shard", || {
            std::thread::sleep(Duration::from_millis(500));
            longest_wait(&log, killed_at)
        }));
    }
    waits.sort();
    Ok(waits)
}

fn is_settled(member: &MemberRow) -> bool {
    member.state == MemberState::Active && member.has_will && member.current_shards.len() == SHARDS / 2
}

/// Returns the longest wait of the messages handled after `since`, once they cover every shard.
fn longest_wait(log: &Path, since: Duration) -> Option<Duration> {
    let text = fs::read_to_string(log).ok()?;
    let mut shards = BTreeSet::new();
    let mut longest = Duration::ZERO;
    for event in text.lines().filter_map(|line| serde_json::from_str::<Event>(line).ok()) {
        let at = Duration::from_micros(event.at_us);
        if let Some(id) = event.id.filter(|_| event.event == "delivered" && at >= since) {
            shards.insert(event.shard);
            longest = longest.max(at.saturating_sub(Duration::from_millis(id.milliseconds)));
        }
    }
    (shards.len() == SHARDS).then_some(longest)
}

/// Starts a process that gets SIGKILL on drop.
pub(crate) fn spawn(command: &mut Command) -> Result<ChildGuard> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    Ok(ChildGuard::new(child.context("failed to start rsc")?))
}

pub(crate) fn output(mut command: Command) -> Result<Vec<u8>> {
    let output = command.output().context("failed to start rsc")?;
    ensure!(output.status.success(), "rsc failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}
