//! Helpers for running `rsc sidecar`, `rsc consume` and `rsc produce`.

use std::fs::{self, File};
use std::io::{PipeReader, PipeWriter, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rsc_testkit::{ChildGuard, Daemon, RedisServer, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::setup_with;

/// Redis and a coordinator with stream `orders` and group `g`.
pub(crate) struct Fixture {
    pub(crate) redis: RedisServer,
    pub(crate) daemon: Daemon,
    directory: tempfile::TempDir,
}

impl Fixture {
    pub(crate) async fn new(shards: u32) -> Self {
        Fixture::with_lease(shards, 60_000).await
    }

    pub(crate) async fn with_lease(shards: u32, lease_ms: u64) -> Self {
        let (redis, daemon, ..) =
            setup_with(shards, |daemon| daemon.lease(lease_ms, lease_ms.max(20_000))).await;
        Fixture { redis, daemon, directory: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn command(&self, subcommand: &str, arguments: &[&str]) -> Command {
        self.command_for(subcommand, "g", &self.daemon.url(), arguments)
    }

    pub(crate) fn command_for(
        &self,
        subcommand: &str,
        group: &str,
        coordinator: &str,
        arguments: &[&str],
    ) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        match subcommand {
            "sidecar" => command.args([subcommand, "--group", group]).env_remove("RSC_SIDECAR_SECRET"),
            _ => command.args([subcommand, "orders", group]),
        };
        command.args(["--coordinator", coordinator]);
        command.args(["--redis-url", &self.redis.url()]).args(arguments);
        if subcommand == "consume" {
            command.arg("--discard");
            // Most tests assert the order of all calls, or block the consumer with one of them.
            if !arguments.contains(&"--concurrency") {
                command.args(["--concurrency", "1"]);
            }
        }
        command.env_remove("RSC_TOKEN").env_remove("RSC_COORDINATOR_CA_FILE");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Starts `rsc consume`. Read its `--log` output with [`Self::log`].
    pub(crate) fn consume(&self, arguments: &[&str]) -> ChildGuard {
        spawn(self.command("consume", arguments).arg("--log").arg(self.path("log")))
    }

    /// Starts `rsc produce`. Read its `--log` output with [`Self::log`].
    pub(crate) fn produce(&self, arguments: &[&str]) -> ChildGuard {
        spawn(self.command("produce", arguments).arg("--log").arg(self.path("log")))
    }

    /// Parses the complete lines of the `--log` file.
    pub(crate) fn log(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.path("log")).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    pub(crate) fn events(&self, event: &str) -> Vec<Value> {
        self.log().into_iter().filter(|line| line["event"] == event).collect()
    }

    /// Starts a command whose standard error can be read with [`Self::stderr`] while it runs.
    pub(crate) fn spawn_observed(&self, mut command: Command) -> ChildGuard {
        spawn(command.stderr(File::create(self.path("stderr")).unwrap()))
    }

    pub(crate) fn stderr(&self) -> String {
        fs::read_to_string(self.path("stderr")).unwrap()
    }

    /// Returns the address that the observed process prints after `prefix`.
    pub(crate) async fn address(&self, prefix: &str) -> String {
        let find = || Some(self.stderr().split_once(prefix)?.1.split_once('\n')?.0.to_owned());
        wait_until("the process listens", async || find().is_some()).await;
        find().unwrap()
    }

    /// Waits until a response of the observed process's `--status-listen` contains `expected`.
    pub(crate) async fn wait_for_status(&self, path: &str, expected: &str) {
        rsc_client::install_crypto_provider();
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let url = format!("http://{}{path}", self.address("status on http://").await);
        wait_until(&format!("{path} contains {expected}"), async || {
            let Ok(response) = client.get(&url).send().await else { return false };
            response.text().await.unwrap().contains(expected)
        })
        .await;
    }

    pub(crate) async fn members(&self) -> Vec<serde_json::Value> {
        let path = "/coord/v1/monitoring/streams/orders/groups/g/members";
        self.daemon.api().get(path).await.success()["members"].as_array().unwrap().clone()
    }

    /// Waits for more heartbeats of this member than fit into a lease of 3 s.
    pub(crate) async fn assert_stays_active(&self, member: &str) {
        wait_until("the member is active", async || {
            self.members().await.iter().any(|row| row["memberId"] == member && row["state"] == "ACTIVE")
        })
        .await;
        let mut last = serde_json::Value::Null;
        for _ in 0..16 {
            wait_until("another heartbeat arrives", async || {
                let members = self.members().await;
                let Some(now) = members.iter().find(|known| known["memberId"] == member) else {
                    return false;
                };
                assert_eq!(now["state"], "ACTIVE", "{now}");
                std::mem::replace(&mut last, now["lastHeartbeatAt"].clone()) != now["lastHeartbeatAt"]
            })
            .await;
        }
    }
}

pub(crate) fn spawn(command: &mut Command) -> ChildGuard {
    ChildGuard::new(command.spawn().unwrap())
}

/// Waits for a process to exit, and returns its exit code and standard error.
pub(crate) async fn finish(process: ChildGuard) -> (Option<i32>, String) {
    let output = process.wait().await;
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Covers the 5 s stall timeout and leaving the group.
const MAX_STOP_TIME: Duration = Duration::from_secs(20);

pub(crate) const PAGE: usize = 4_096;

/// Creates a pipe with one page of free space.
#[cfg(target_os = "linux")]
pub(crate) fn nearly_full() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    let size = rustix::pipe::fcntl_getpipe_size(&writer).unwrap();
    writer.write_all(&vec![b'\n'; size - PAGE]).unwrap();
    (reader, writer)
}

/// Waits until the pipe has fewer than `left` bytes free.
#[cfg(target_os = "linux")]
pub(crate) async fn wait_until_nearly_full(reader: &PipeReader, left: u64) {
    let size = rustix::pipe::fcntl_getpipe_size(reader).unwrap() as u64;
    let is_full = async || rustix::io::ioctl_fionread(reader.as_fd()).unwrap() > size - left;
    wait_until("the pipe is full", is_full).await;
}

/// Sends one signal and returns the exit code and standard error.
pub(crate) async fn stop_with(mut running: ChildGuard, signal: Signal) -> (Option<i32>, String) {
    let started = Instant::now();
    running.signal(signal);
    let output = running.wait().await;
    assert!(started.elapsed() < MAX_STOP_TIME, "stopping took {:?}", started.elapsed());
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}
