//! A blocked `--log` pipe pauses `rsc consume` and `rsc produce` but does not prevent shutdown.

use std::io::{PipeReader, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use rsc_testkit::{ChildGuard, wait_until};
use rustix::process::Signal;

use super::fixture::{Fixture, PAGE, nearly_full, spawn, stop_with, wait_until_nearly_full};
use crate::support::{add_messages, pending_entries, read_count};

fn start(fixture: &Fixture, subcommand: &str, log: &Path, stdout: Stdio, arguments: &[&str]) -> ChildGuard {
    spawn(fixture.command(subcommand, arguments).arg("--log").arg(log).stdout(stdout))
}

/// Returns how many messages the group has acknowledged.
async fn acknowledged(fixture: &Fixture) -> usize {
    read_count(&fixture.redis, 0).await - pending_entries(&fixture.redis, 0).await.len()
}

/// Waits until the pipe has no space for another line.
async fn wait_until_full(reader: &PipeReader) {
    wait_until_nearly_full(reader, 300).await;
}

/// Reads the pipe to EOF and counts the lines for `event`.
fn lines(mut reader: PipeReader, event: &str) -> usize {
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    text.matches(&format!("\"event\":\"{event}\"")).count()
}

#[tokio::test]
async fn blocked_consumer_keeps_heartbeating_and_stops_on_signal() {
    let fixture = Fixture::with_lease(1, 3_000).await;
    add_messages(&fixture.redis, 1, 0..1_000).await;
    let (reader, writer) = nearly_full();
    let running = start(&fixture, "consume", Path::new("-"), writer.into(), &["--member-id", "c"]);
    wait_until_full(&reader).await;
    fixture.assert_stays_active("c").await;
    let (code, stderr) = stop_with(running, Signal::TERM).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("the reader stalled for 5 s during shutdown"), "{stderr}");
    assert!(stderr.contains("released 1 shard, abandoned 0"), "{stderr}");
    assert_eq!(fixture.members().await[0]["state"], "EXPIRED", "the process has left: {stderr}");
    // Every acknowledged message is in the log.
    let acknowledged = acknowledged(&fixture).await;
    let handled = lines(reader, "handled");
    assert!(acknowledged > 0 && acknowledged <= handled, "{acknowledged} of {handled}");
}

#[tokio::test]
async fn shutdown_waits_for_slow_reader() {
    let fixture = Fixture::with_lease(1, 3_000).await;
    add_messages(&fixture.redis, 1, 0..1_000).await;
    let (mut reader, writer) = nearly_full();
    let mut running = start(&fixture, "consume", Path::new("-"), writer.into(), &["--member-id", "c"]);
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
    assert_eq!(text.matches("\"event\":\"handled\"").count(), acknowledged(&fixture).await);
}

#[tokio::test]
async fn blocked_producer_stops_on_signal() {
    let fixture = Fixture::with_lease(1, 3_000).await;
    let (reader, mut writer) = nearly_full();
    writer.write_all(&[b'\n'; PAGE]).unwrap();
    let arguments = ["--count", "1000000", "--batch", "1"];
    let running = start(&fixture, "produce", Path::new("-"), writer.into(), &arguments);
    wait_until("the first message is published", async || {
        fixture.redis.command::<usize>(&["XLEN", "orders:0"]).await == 1
    })
    .await;
    let (code, stderr) = stop_with(running, Signal::INT).await;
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

#[tokio::test]
async fn signal_interrupts_opening_fifo() {
    let fixture = Fixture::with_lease(1, 3_000).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("fifo");
    let made = Command::new("mkfifo").arg(&path).status().unwrap();
    assert!(made.success());
    for (subcommand, arguments, expected) in [("consume", &[][..], 0), ("produce", &["--count", "5"], 1)] {
        let mut running = start(&fixture, subcommand, &path, Stdio::null(), arguments);
        // The writer thread is blocked opening the FIFO.
        wait_until("signals are caught", async || running.handles_signal(15)).await;
        assert!(!running.has_exited());
        let (code, stderr) = stop_with(running, Signal::TERM).await;
        assert_eq!(code, Some(expected), "{stderr}");
    }
    assert_eq!(fixture.redis.command::<usize>(&["XLEN", "orders:0"]).await, 0);
}
