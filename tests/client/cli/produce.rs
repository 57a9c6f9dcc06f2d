//! `rsc produce`.

use std::collections::HashSet;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use redis::streams::StreamRangeReply;
use rsc_protocol::hash::shard_of;
use rsc_testkit::wait_until;
use rustix::process::Signal;
use serde_json::Value;

use super::fixture::Fixture;

/// Runs the command to completion. Returns the exit code and standard error.
fn run(fixture: &Fixture, arguments: &[&str], input: &[u8]) -> (i32, String) {
    let mut running = fixture.produce(arguments);
    let mut stdin = running.stdin();
    // The process may exit without reading its input.
    let _ = stdin.write_all(input);
    drop(stdin);
    let output = running.output();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// Returns the stream key, ID, partition key, sequence and `field` of every message.
async fn stored_messages(fixture: &Fixture, field: &str) -> Vec<(String, String, String, u64, String)> {
    let mut found = Vec::new();
    for shard in 0..4 {
        let stream = format!("orders:{shard}");
        let range: StreamRangeReply = fixture.redis.command(&["XRANGE", &stream, "-", "+"]).await;
        found.extend(range.ids.iter().map(|entry| {
            assert!(entry.get::<u64>("sent_at").unwrap() > 1_700_000_000_000_000);
            let text = |name: &str| entry.get::<String>(name).unwrap();
            (stream.clone(), entry.id.clone(), text("key"), entry.get("sequence").unwrap(), text(field))
        }));
    }
    found
}

#[tokio::test]
async fn publishes_and_logs_generated_messages() {
    let fixture = Fixture::new(4).await;
    let arguments = ["--count", "250", "--keys", "7", "--size", "30", "--first-sequence", "1000"];
    let (code, stderr) = run(&fixture, &arguments, b"");
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("published 250 messages") && stderr.contains("0 failed"), "{stderr}");
    let messages = stored_messages(&fixture, "data").await;
    let sequences: HashSet<u64> = messages.iter().map(|message| message.3).collect();
    assert_eq!(sequences, (1_000..1_250).collect());
    assert_eq!(messages.iter().map(|message| &message.2).collect::<HashSet<_>>().len(), 7);
    let mut reported = HashSet::new();
    for line in fixture.log() {
        assert_eq!(line["event"], "published");
        assert!(line["atUs"].is_u64());
        let text = |name: &str| line[name].as_str().unwrap().to_owned();
        let shard = shard_of(text("key").as_bytes(), 4).unwrap();
        assert_eq!((line["shard"].as_u64(), text("stream")), (Some(shard.into()), format!("orders:{shard}")));
        reported.insert((
            text("stream"),
            text("id"),
            text("key"),
            line["sequence"].as_u64().unwrap(),
            format!("\"{}\"", "x".repeat(28)),
        ));
    }
    assert_eq!(reported, messages.into_iter().collect());
}

#[tokio::test]
async fn reads_messages_from_stdin() {
    let fixture = Fixture::new(4).await;
    let json = r#"{"id": 18446744073709551617, "price": 1.10}"#;
    let input = format!("one\tfirst\ttab\r\ntwo\t\none\t{json}\ntwo\t12");
    let (code, stderr) = run(&fixture, &[], input.as_bytes());
    assert_eq!(code, 0, "{stderr}");
    let mut messages: Vec<_> = stored_messages(&fixture, "data")
        .await
        .into_iter()
        .map(|(.., key, sequence, value)| (sequence, key, value))
        .collect();
    messages.sort();
    let expected = [(0, "one", r#""first\ttab""#), (1, "two", r#""""#), (2, "one", json), (3, "two", "12")];
    assert_eq!(messages, expected.map(|(sequence, key, value)| (sequence, key.to_owned(), value.to_owned())));
    // An invalid line stops the command. Earlier lines are published.
    let (code, stderr) = run(&fixture, &[], b"three\tx\nfour\nfive\ty\n");
    assert_eq!(code, 1);
    assert!(stderr.contains("line 2: no tab") && stderr.contains("published 1 message in"), "{stderr}");
    assert!(stderr.contains("the remaining input was not published"), "{stderr}");
    assert_eq!(stored_messages(&fixture, "data").await.len(), 5);
    let (code, stderr) = run(&fixture, &[], b"\"six\"\t\"x\"\n");
    assert!(code == 1 && stderr.contains("line 1: the key is in quotes"), "{stderr}");
    let (code, stderr) = run(&fixture, &[], b"six\t{amount: 12}\n");
    assert!(code == 1 && stderr.contains("line 1: the value starts with {"), "{stderr}");
    // With its other fields, a message has 39 bytes more than its key and value.
    let input = format!("a\t{}\n\nb\t1\nc\t{}\nd\t1\n", "1".repeat(10), "1".repeat(11));
    let (code, stderr) = run(&fixture, &["--max-message-size", "50"], input.as_bytes());
    assert!(code == 1 && stderr.contains("line 4: the message has 51 bytes"), "{stderr}");
    assert!(stderr.contains("lines 1 to 3 were published"), "{stderr}");
    assert_eq!(stored_messages(&fixture, "data").await.len(), 7);
    // The error quotes only an excerpt of a long line.
    let (code, stderr) = run(&fixture, &[], &[b'x'; 100_000]);
    assert_eq!(code, 1);
    assert!(stderr.contains("(100000 bytes)") && stderr.len() < 2_000, "{} bytes", stderr.len());
}

#[tokio::test]
async fn logs_binary_keys_as_base64() {
    let fixture = Fixture::new(4).await;
    let (code, stderr) = run(&fixture, &[], b"\xff\x00\xfekey\tvalue\nplain\tvalue\n");
    assert_eq!(code, 0, "{stderr}");
    let reported = |lines: &[Value]| {
        let mut keys: Vec<(Value, Value)> =
            lines.iter().map(|line| (line["key"].clone(), line["keyBase64"].clone())).collect();
        keys.sort_by_key(|(key, _)| key.is_null());
        keys
    };
    let expected = [(Value::from("plain"), Value::Null), (Value::Null, Value::from("/wD+a2V5"))];
    assert_eq!(reported(&fixture.log()), expected);
    assert!(fixture.consume(&["--count", "2"]).wait().await.status.success());
    let handled = fixture.events("handled");
    assert_eq!(reported(&handled), expected);
}

#[tokio::test]
async fn logs_failures_and_exits_1() {
    let fixture = Fixture::new(1).await;
    // Only eight more IDs exist.
    fixture.redis.exec(&["XSETID", "orders:0", &format!("{}-{}", u64::MAX, u64::MAX - 8)]);
    let (code, stderr) = run(&fixture, &["--count", "20"], b"");
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("published 8 messages") && stderr.contains("12 failed, of which 0"), "{stderr}");
    assert!(stderr.contains("last possible ID"), "{stderr}");
    let failed: Vec<Value> = fixture.log().into_iter().filter(|line| line["event"] == "failed").collect();
    assert_eq!(failed.len(), 12);
    assert!(failed.iter().all(|line| line["mayBePublished"] == false && line["id"].is_null()));
    assert!(failed.iter().all(|line| line["error"].as_str().unwrap().contains("last possible ID")));
}

#[tokio::test]
async fn limits_rate_and_stops_on_signal() {
    for signal in [Signal::TERM, Signal::INT] {
        let fixture = Fixture::new(4).await;
        let started = std::time::Instant::now();
        let mut running = fixture.produce(&["--count", "1000000", "--rate", "100/s"]);
        wait_until("the producer publishes", async || fixture.log().len() >= 50).await;
        let elapsed = started.elapsed().as_secs_f64();
        assert!(elapsed > 0.4, "50 messages in {elapsed} s");
        running.signal(signal);
        let output = running.output();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "--count was not reached: {stderr}");
        let published = fixture.log().len();
        assert!(stderr.contains(&format!("published {published} messages")), "{stderr}");
        assert!(stderr.contains("interrupted before reaching --count"), "{stderr}");
        assert_eq!(stored_messages(&fixture, "data").await.len(), published);
        #[expect(clippy::cast_precision_loss, reason = "the count is small")]
        let max = started.elapsed().as_secs_f64() * 100.0 + 2.0 - published as f64;
        assert!(max >= 0.0, "{published} messages are too many");
    }
    // A signal while waiting for input.
    let fixture = Fixture::new(4).await;
    let mut running = fixture.produce(&[]);
    let mut stdin = running.stdin();
    stdin.write_all(b"key\tvalue\n").unwrap();
    wait_until("the producer publishes", async || fixture.log().len() == 1).await;
    running.signal(Signal::TERM);
    assert_eq!(running.output().status.code(), Some(0), "everything that was read is published");
    drop(stdin);
    // A signal with buffered input.
    let fixture = Fixture::new(4).await;
    let mut running = fixture.produce(&["--rate", "1/s"]);
    let mut stdin = running.stdin();
    stdin.write_all(&b"key\tvalue\n".repeat(1_000)).unwrap();
    wait_until("the producer publishes", async || !fixture.log().is_empty()).await;
    running.signal(Signal::TERM);
    let output = running.output();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("interrupted with buffered input unpublished"), "{stderr}");
    drop(stdin);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
async fn second_signal_aborts_batch() {
    let fixture = Fixture::new(4).await;
    let arguments =
        ["--count", "1000000", "--rate", "100/s", "--publish-timeout", "10m", "--command-timeout", "10m"];
    let mut command = fixture.command("produce", &arguments);
    command.args(["--log-filter", "rsc=info", "--log"]).arg(fixture.path("log"));
    let mut running = fixture.spawn_observed(command);
    wait_until("the producer publishes", async || fixture.log().len() >= 10).await;
    let ports = fixture.redis.client_ports("rsc-produce").await;
    fixture.redis.pause();
    wait_until("a batch is in flight", async || {
        ports.iter().any(|port| fixture.redis.has_unread_bytes(*port))
    })
    .await;
    running.signal(Signal::TERM);
    wait_until("the signal is received", async || {
        fixture.stderr().contains("shutting down after the messages in flight")
    })
    .await;
    assert!(!running.has_exited(), "the first signal waits for the batch");
    // Signals in quick succession count as one, so keep sending.
    wait_until("the process exits", async || {
        running.signal(Signal::INT);
        running.has_exited()
    })
    .await;
    let output = running.wait().await;
    fixture.redis.resume();
    let stderr = fixture.stderr();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.contains("aborted by a second signal") && stderr.contains("may have been published"),
        "{stderr}"
    );
}

#[tokio::test]
async fn exits_2_on_invalid_arguments() {
    let fixture = Fixture::new(4).await;
    for wrong in [
        &["--rate", "fast"][..],
        &["--keys", "0", "--count", "1"],
        &["--batch", "0"],
        &["--size", "1"],
        &["--size", "18446744073709551615", "--count", "1"],
        &["--size", "536870913", "--count", "1"],
        &["--redis-url", "http://x", "--count", "1"],
    ] {
        let (code, stderr) = run(&fixture, wrong, b"");
        assert_eq!(code, 2, "{wrong:?}: {stderr}");
    }
    for (wrong, expected) in [
        (&["--redis-url", "http://x"][..], "--redis-url: not a redis URL"),
        (&["--redis-mode", "cluster"], "set --redis-mode to standalone"),
        (&["--redis-username", "u", "--redis-password", "p"], "check --redis-username and --redis-password"),
    ] {
        let (code, stderr) = run(&fixture, &[wrong, &["--count", "1"]].concat(), b"");
        assert_eq!(code, 2, "{wrong:?}: {stderr}");
        assert!(stderr.contains(expected) && !stderr.contains("redis.m"), "{wrong:?}: {stderr}");
    }
    let (code, stderr) = run(&fixture, &["--max-message-size", "50", "--count", "1"], b"");
    assert_eq!(code, 1, "an oversized message is no usage error: {stderr}");
    let help = run(&fixture, &["--help"], b"");
    assert_eq!(help.0, 0);
}

#[tokio::test]
async fn rejects_overlong_line_with_bounded_memory() {
    let fixture = Fixture::new(4).await;
    let mut running = fixture.produce(&[]);
    let mut stdin = running.stdin();
    let id = running.id();
    let writing = std::thread::spawn(move || {
        let _ = stdin.write_all(b"one\tfirst\ntwo\t");
        let megabyte = vec![b'x'; 1 << 20];
        (0..1_000).take_while(|_| stdin.write_all(&megabyte).is_ok()).count()
    });
    let mut max = 0;
    wait_until("the producer has exited", async || {
        max = max.max(resident_kb(id));
        running.has_exited()
    })
    .await;
    let output = running.output();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.contains("line 2: longer than 64 MiB") && stderr.contains("published 1 message in"),
        "{stderr}"
    );
    let written = writing.join().unwrap();
    assert!((64..70).contains(&written), "{written} MiB were taken");
    assert!(max < 400_000, "{max} KiB");
}

/// Returns a process's `VmRSS`, or 0 if it has exited.
fn resident_kb(id: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok()).unwrap_or(0)
}

#[tokio::test]
async fn bounds_input_buffer_by_size() {
    let fixture = Fixture::new(4).await;
    // Only the first message is published during the test.
    let mut running = fixture.produce(&["--rate", "0.001/s"]);
    let mut stdin = running.stdin();
    let written = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&written);
    let writing = std::thread::spawn(move || {
        let line = [b"k\t".as_slice(), &vec![b'x'; 1 << 20], b"\n"].concat();
        for _ in 0..300 {
            if stdin.write_all(&line).is_err() {
                return;
            }
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    let mut seen = (0, Instant::now());
    wait_until("the process stops reading", async || {
        let now = written.load(Ordering::Relaxed);
        if now != seen.0 {
            seen = (now, Instant::now());
        }
        now > 0 && seen.1.elapsed() > Duration::from_secs(2)
    })
    .await;
    assert!((60..80).contains(&seen.0), "{} MiB were prefetched", seen.0);
    running.signal(Signal::TERM);
    let output = running.wait().await;
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stderr));
    writing.join().unwrap();
}

mod long {
    use super::*;

    /// The lines are longer than `PIPE_BUF`.
    #[tokio::test]
    async fn concurrent_log_appends_do_not_interleave() {
        let fixture = Fixture::new(4).await;
        let key = "k".repeat(6_000);
        let input = format!("{key}\tx\n").repeat(2_000);
        let mut both = Vec::new();
        for _ in 0..2 {
            let mut running = fixture.produce(&["--batch", "50"]);
            let (mut stdin, input) = (running.stdin(), input.clone());
            both.push((running, std::thread::spawn(move || stdin.write_all(input.as_bytes()))));
        }
        for (running, writing) in both {
            let output = running.wait().await;
            assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
            writing.join().unwrap().unwrap();
        }
        // `log` parses every line as JSON.
        assert_eq!(fixture.log().len(), 4_000);
    }
}
