//! A blocked standard error drops log lines but never blocks the process.

use std::io::{BufRead, BufReader, PipeReader, Read, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use rsc_testkit::{Api, ChildGuard, RedisServer, join_request, wait_until};
use rustix::process::Signal;

use super::fixture::{Fixture, PAGE, nearly_full, spawn, stop_with, wait_until_nearly_full};
use crate::support::add_with_distinct_keys;

/// Less free space than this shows that the process has started logging to the pipe.
const LINE: u64 = 3_500;

#[tokio::test]
async fn consumer_runs_with_blocked_stderr() {
    let fixture = Fixture::with_lease(2, 3_000).await;
    let (reader, writer) = nearly_full();
    let arguments = ["--member-id", "a", "--log-filter", "trace", "--max-retry-delay", "100ms"];
    let process = spawn(fixture.command("consume", &arguments).stderr(writer));
    wait_until_nearly_full(&reader, LINE).await;
    fixture.assert_stays_active("a").await;
    let arguments = ["--member-id", "b", "--max-retry-delay", "100ms"];
    let _other = spawn(fixture.command("consume", &arguments).stderr(Stdio::null()));
    let api = fixture.daemon.api();
    let assignments = "/coord/v1/monitoring/streams/orders/groups/g/assignments";
    wait_until("a shard was handed over", async || {
        let current = api.get(assignments).await.success()["currentAssignments"].to_string();
        current.contains("\"a\"") && current.contains("\"b\"")
    })
    .await;
    let (code, _) = stop_with(process, Signal::TERM).await;
    assert_eq!(code, Some(0));
    assert!(!text(reader).contains("handled 0 messages"), "the pipe was full");
}

#[tokio::test]
async fn producer_runs_with_blocked_stderr() {
    let fixture = Fixture::with_lease(1, 3_000).await;
    let (_reader, mut writer) = nearly_full();
    writer.write_all(&[b'\n'; PAGE]).unwrap();
    let arguments = ["--log-filter", "trace", "--count", "1000", "--batch", "1"];
    let mut process = spawn(fixture.command("produce", &arguments).stderr(writer));
    wait_until("the process has exited", async || process.has_exited()).await;
    assert_eq!(process.output().status.code(), Some(0));
    assert_eq!(fixture.redis.command::<usize>(&["XLEN", "orders:0"]).await, 1_000);
}

/// Returns the listen address from the startup log.
fn wait_until_it_listens(lines: &mut BufReader<PipeReader>) -> String {
    for _ in 0..100_000 {
        let mut line = String::new();
        assert!(lines.read_line(&mut line).unwrap() > 0, "the process has exited");
        if let Some((_, rest)) = line.split_once("listening addr=") {
            return rest.split(' ').next().unwrap().to_owned();
        }
    }
    panic!("there is no ready line");
}

/// Reads the pipe to EOF with a delay between reads.
fn read_slowly(mut reader: PipeReader) -> String {
    let (mut text, mut some) = (Vec::new(), vec![0; 8 * 1024]);
    loop {
        let length = reader.read(&mut some).unwrap();
        if length == 0 {
            return String::from_utf8(text).unwrap();
        }
        text.extend(&some[..length]);
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Reads the pipe to EOF.
fn text(mut reader: PipeReader) -> String {
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    text
}

mod long {
    use super::*;

    #[tokio::test]
    async fn coordinator_runs_with_blocked_stderr() {
        let redis = RedisServer::start();
        let (reader, writer) = std::io::pipe().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command
            .args(["serve", "--insecure", "--listen", "127.0.0.1:0", "--redis-url", &redis.url()])
            .env("RSC_REDIS__ALLOW_DATA_LOSS", "true")
            .env("RSC_TELEMETRY__LOG_FILTER", "trace")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(writer);
        let process = ChildGuard::new(command.spawn().unwrap());
        drop(command);
        let mut lines = BufReader::new(reader);
        let address = wait_until_it_listens(&mut lines);
        let api = Api::new(&address);
        let group = api.create_stream("orders", 2).await;
        // Overflow the log queue. That is a fixed amount of work, so it has no time limit.
        let mut heartbeats = 0;
        while api.metric("rsc_log_lines_lost_total").await < 1.0 {
            assert!(heartbeats < 40_000, "no dropped line was counted");
            for _ in 0..200 {
                api.heartbeat(&group, &join_request("m")).await;
            }
            heartbeats += 200;
        }
        let (code, _) = stop_with(process, Signal::TERM).await;
        assert_eq!(code, Some(0));
        drop(lines);
    }

    #[tokio::test]
    async fn flushes_all_lines_to_slow_reader() {
        const MESSAGES: usize = 2_000;
        let fixture = Fixture::with_lease(1, 3_000).await;
        add_with_distinct_keys(&fixture.redis, 0..MESSAGES as u64).await;
        let (reader, writer) = std::io::pipe().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let arguments = ["--fail-every", "1", "--retry-delay", "10m", "--max-retry-delay", "10m"];
        // Only the debug level has a line for every failure.
        let filter = ["--log-filter", "info,rsc_client::consumer::failure_log=debug"];
        let mut slow =
            spawn(fixture.command("consume", &arguments).args(filter).arg("--log").arg(&log).stderr(writer));
        wait_until("every message was handled", async || {
            let reported = std::fs::read_to_string(&log).unwrap_or_default();
            reported.matches("\"event\":\"failed\"").count() == MESSAGES
        })
        .await;
        // The lines still queued at exit exceed the pipe's capacity.
        slow.signal(Signal::TERM);
        let reading = std::thread::spawn(move || read_slowly(reader));
        let output = slow.wait().await;
        assert_eq!(output.status.code(), Some(0));
        let stderr = reading.join().unwrap();
        assert_eq!(stderr.matches("handler failed; message will be retried").count(), MESSAGES);
        assert!(stderr.ends_with("handled 0 messages; released 1 shard, abandoned 0\n"), "{stderr}");
    }
}
