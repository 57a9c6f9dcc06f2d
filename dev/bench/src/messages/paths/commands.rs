//! Does the work of each path with a command of `rsc`.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rsc_testkit::ChildGuard;
use rustix::process::Signal;

use super::application::Application;
use super::{Case, Run, STREAM, Work};
use crate::messages::GROUP;
use crate::messages::drain::drain_rate;
use crate::process;

/// Runs the command from its start to its exit, and returns its CPU time.
pub(super) async fn run(run: &Run, rsc: &Path) -> Result<Duration> {
    let Case { work, size, messages } = run.case;
    let mut command = Command::new(rsc);
    command.env("RSC_COORDINATOR", &run.target.coordinator).env("RSC_REDIS_URL", run.deployment.redis.url());
    command.env("RSC_USER", "bench").env("RSC_PASSWORD", "bench");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let before = process::cpu_of_exited_children()?;
    match work {
        Work::Consume => drain(run, command.args(["consume", STREAM, GROUP, "--discard"])).await?,
        Work::Batches => {
            drain(run, command.args(["consume", STREAM, GROUP, "--discard", "--batch-per-key", "100"]))
                .await?;
        }
        Work::Forward => {
            let application = Application::start().await?;
            let forward = format!("{STREAM}=http://{}/messages", application.address);
            drain(run, command.args(["sidecar", "--group", GROUP, "--forward", &forward])).await?;
            let requests = application.requests();
            ensure!(requests == messages, "the application has received {requests} of {messages} messages");
        }
        Work::Tail => {
            let lines = count_lines(command.args(["tail", STREAM, "--since", "earliest"]))?;
            ensure!(lines == messages, "rsc tail has printed {lines} of {messages} messages");
        }
        Work::Redrive => finish(command.args(["dlq", "redrive", STREAM, GROUP, "--all"]))?,
        Work::Publish => {
            let load = ["--count", &messages.to_string(), "--size", &size.to_string()];
            finish(command.args(["produce", STREAM]).args(load))?;
        }
    }
    Ok(process::cpu_of_exited_children()?.saturating_sub(before))
}

/// Runs a consumer until it has acknowledged all messages.
async fn drain(run: &Run, command: &mut Command) -> Result<()> {
    let mut consumer = ChildGuard::new(command.spawn()?);
    drain_rate(&run.deployment.redis, &run.shard_keys, run.case.messages).await?;
    consumer.signal(Signal::TERM);
    ensure!(consumer.wait().await.status.success(), "{command:?} failed");
    Ok(())
}

fn finish(command: &mut Command) -> Result<()> {
    ensure!(command.status()?.success(), "{command:?} failed");
    Ok(())
}

fn count_lines(command: &mut Command) -> Result<u64> {
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let mut output = BufReader::with_capacity(64 << 10, child.stdout.take().context("no standard output")?);
    let child = ChildGuard::new(child);
    let mut lines = 0;
    while output.skip_until(b'\n')? > 0 {
        lines += 1;
    }
    ensure!(child.output().status.success(), "{command:?} failed");
    Ok(lines)
}
