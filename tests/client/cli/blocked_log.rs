//! A blocked `--log` pipe pauses `rsc consume` and `rsc produce` but does not prevent shutdown.

use std::io::{PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::{add_messages, pending_entries};
use rsc_testkit::{ChildGuard, Daemon, RedisServer, Stream, wait_until};
use rustix::process::Signal;

/// Covers the 5 s stall timeout and leaving the group.
const MAX_STOP_TIME: Duration = Duration::from_secs(20);
pub(crate) const PAGE: usize = 4_096;

pub(crate) struct Fixture {
    pub(crate) redis: RedisServer,
    pub(crate) daemon: Daemon,
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        Fixture::sharded(1).await
    }

    pub(crate) async fn sharded(shards: u32) -> Self {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).lease(3_000, 20_000).start();
        Stream::create(&daemon.api(), "orders", shards, &["g"]).await;
        Fixture { redis, daemon }
    }

    fn start(&self, subcommand: &str, log: &Path, stdout: Stdio, arguments: &[&str]) -> ChildGuard {
        let log = ["--log", log.to_str().unwrap()];
        self.command(subcommand, stdout, Stdio::piped(), &[&log, arguments].concat())
    }

    pub(crate) fn command(
        &self,
        subcommand: &str,
        stdout: Stdio,
        stderr: Stdio,
        arguments: &[&str],
    ) -> ChildGuard {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command
            .args([subcommand, "orders", "g", "--coordinator", &self.daemon.url()])
            .args(["--redis-url", &self.redis.url()])
            .args(arguments)
            .env_remove("RSC_TOKEN")
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr);
        ChildGuard::new(command.spawn().unwrap())
    }

    async fn member(&self) -> serde_json::Value {
        self.members().await.into_iter().next().unwrap_or_default()
    }

    pub(crate) async fn members(&self) -> Vec<serde_json::Value> {
        let path = "/coord/v1/monitoring/streams/orders/groups/g/members";
        self.daemon.api().get(path).await.success()["members"].as_array().unwrap().clone()
    }

    /// Returns how many messages the group has acknowledged.
    async fn acknowledged(&self) -> usize {
        let read: Vec<redis::Value> = self.redis.command(&["XINFO", "GROUPS", "orders:0"]).await;
        let group: std::collections::HashMap<String, redis::Value> =
            redis::from_redis_value(read.into_iter().next().unwrap()).unwrap();
        let read: Option<usize> = redis::from_redis_value(group["entries-read"].clone()).unwrap();
        read.unwrap_or(0) - pending_entries(&self.redis, 0).await.len()
    }
}

/// Creates a pipe with one page of free space.
pub(crate) fn nearly_full() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    let size = rustix::pipe::fcntl_getpipe_size(&writer).unwrap();
    writer.write_all(&vec![b'\n'; size - PAGE]).unwrap();
    (reader, writer)
}

/// Waits until the pipe has no space for another line.
async fn wait_until_full(reader: &PipeReader) {
    wait_until_nearly_full(reader, 300).await;
}

/// Waits until the pipe has fewer than `left` bytes free.
pub(crate) async fn wait_until_nearly_full(reader: &PipeReader, left: u64) {
    let size = rustix::pipe::fcntl_getpipe_size(reader).unwrap() as u64;
    let is_full = async || rustix::io::ioctl_fionread(reader.as_fd()).unwrap() > size - left;
    wait_until("the pipe is full", is_full).await;
}

/// Sends one signal and returns the exit code and standard error.
pub(crate) async fn end(mut running: ChildGuard, signal: Signal) -> (Option<i32>, String) {
    let started = Instant::now();
    running.signal(signal);
    let output = running.wait().await;
    assert!(started.elapsed() < MAX_STOP_TIME, "it took {:?}", started.elapsed());
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Reads the pipe to EOF and counts the lines for `event`.
fn lines(mut reader: PipeReader, event: &str) -> usize {
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    text.matches(&format!("\"event\":\"{event}\"")).count()
}

#[tokio::test]
async fn blocked_consumer_keeps_heartbeating_and_stops_on_signal() {
    for signal in [Signal::TERM, Signal::INT] {
        let fixture = Fixture::new().await;
        add_messages(&fixture.redis, 1, 0..1_000).await;
        let (reader, writer) = nearly_full();
        let running = fixture.start("consume", Path::new("-"), writer.into(), &["--member-id", "c"]);
        wait_until_full(&reader).await;
        wait_until("it is a member", async || fixture.member().await["state"] == "ACTIVE").await;
        // Heartbeats continue for longer than a lease.
        let mut last = fixture.member().await["lastHeartbeatAt"].clone();
        for _ in 0..16 {
            wait_until("another heartbeat has come", async || {
                let now = fixture.member().await;
                assert_eq!(now["state"], "ACTIVE", "{now}");
                std::mem::replace(&mut last, now["lastHeartbeatAt"].clone()) != now["lastHeartbeatAt"]
            })
            .await;
        }
        let (code, stderr) = end(running, signal).await;
        assert_eq!(code, Some(1), "{stderr}");
        assert!(stderr.contains("the reader stalled for 5 s during shutdown"), "{stderr}");
        assert!(stderr.contains("released 1 shard, abandoned 0"), "{stderr}");
        assert_eq!(fixture.member().await["state"], "EXPIRED", "it has left: {stderr}");
        // Every acknowledged message is in the log.
        let acknowledged = fixture.acknowledged().await;
        let handled = lines(reader, "handled");
        assert!(acknowledged > 0 && acknowledged <= handled, "{acknowledged} of {handled}");
    }
}

#[tokio::test]
async fn shutdown_waits_for_slow_reader() {
    let fixture = Fixture::new().await;
    add_messages(&fixture.redis, 1, 0..1_000).await;
    let (mut reader, writer) = nearly_full();
    let mut running = fixture.start("consume", Path::new("-"), writer.into(), &["--member-id", "c"]);
    wait_until_full(&reader).await;
    running.signal(Signal::TERM);
    let reading = std::thread::spawn(move || {
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        text
    });
    let output = running.wait().await;
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    let text = reading.join().unwrap();
    assert!(text.contains("\"event\":\"revoked\""), "{text}");
    assert_eq!(text.matches("\"event\":\"handled\"").count(), fixture.acknowledged().await);
}

#[tokio::test]
async fn blocked_producer_stops_on_signal() {
    for signal in [Signal::TERM, Signal::INT] {
        let fixture = Fixture::new().await;
        let (reader, mut writer) = nearly_full();
        writer.write_all(&[b'\n'; PAGE]).unwrap();
        let arguments = ["--count", "1000000", "--batch", "1"];
        let running = fixture.start("produce", Path::new("-"), writer.into(), &arguments);
        wait_until("the first message is published", async || {
            fixture.redis.command::<usize>(&["XLEN", "orders:0"]).await == 1
        })
        .await;
        let (code, stderr) = end(running, signal).await;
        assert_eq!(code, Some(1), "{stderr}");
        assert!(stderr.contains("the reader stalled for 5 s during shutdown"), "{stderr}");
        let length: usize = fixture.redis.command(&["XLEN", "orders:0"]).await;
        assert!(
            stderr.contains(&format!("published {} in", rsc_protocol::pluralize(length as u64, "message")))
                && stderr.contains("; 0 failed"),
            "{stderr}"
        );
        // At most the line that did not fit is missing.
        assert!(lines(reader, "published") + 1 >= length);
    }
}

#[tokio::test]
async fn signal_interrupts_opening_fifo() {
    let fixture = Fixture::new().await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("fifo");
    let made = Command::new("mkfifo").arg(&path).status().unwrap();
    assert!(made.success());
    for (subcommand, arguments, expected) in [("consume", &[][..], 0), ("produce", &["--count", "5"], 1)] {
        let mut running = fixture.start(subcommand, &path, Stdio::null(), arguments);
        // The writer thread is blocked opening the FIFO.
        wait_until("signals are caught", async || running.handles_signal(15)).await;
        assert!(!running.has_exited());
        let (code, stderr) = end(running, Signal::TERM).await;
        assert_eq!(code, Some(expected), "{stderr}");
    }
    assert_eq!(fixture.redis.command::<usize>(&["XLEN", "orders:0"]).await, 0);
}
