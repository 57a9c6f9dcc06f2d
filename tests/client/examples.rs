//! Runs the client library's examples.
//!
//! Cargo builds them together with the tests of the workspace. With a target option such as `--test
//! client` it does not, and these tests run the examples of an earlier build.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rsc_testkit::{ChildGuard, Daemon, RedisServer, wait_until};
use rustix::process::Signal;
use tempfile::NamedTempFile;

use crate::support::{read_count, setup, wait_until_acked};

const SHARDS: u32 = 4;
/// The number of messages that `produce` publishes.
const MESSAGES: usize = 110;

/// A stream with the messages of the `produce` example.
struct Fixture {
    daemon: Daemon,
    redis: RedisServer,
}

/// A running example.
struct Example {
    child: ChildGuard,
    stdout: NamedTempFile,
}

impl Fixture {
    async fn new() -> Self {
        let (redis, daemon, ..) = setup(SHARDS).await;
        let fixture = Fixture { daemon, redis };
        let stdout = fixture.start_with("produce", &["orders"]).wait().await;
        assert_eq!(stdout.matches(" orders:").count(), 100, "{stdout}");
        assert!(stdout.contains("10 published in a batch"), "{stdout}");
        fixture
    }

    fn start(&self, name: &str) -> Example {
        self.start_with(name, &["orders", "g"])
    }

    fn start_with(&self, name: &str, arguments: &[&str]) -> Example {
        let program = Path::new(env!("CARGO_BIN_EXE_rsc")).with_file_name("examples").join(name);
        assert!(
            program.exists(),
            "{} does not exist\nhint: run the tests with `--workspace` and without `--test` or `--tests`",
            program.display()
        );
        let stdout = NamedTempFile::new().unwrap();
        let mut command = Command::new(program);
        command.args(arguments);
        command.envs([("RSC_COORDINATOR", self.daemon.url()), ("RSC_REDIS_URL", self.redis.url())]);
        command.stdin(Stdio::null()).stdout(stdout.reopen().unwrap());
        Example { child: ChildGuard::new(command.spawn().unwrap()), stdout }
    }

    /// Runs a consumer until it has acknowledged every message, interrupts it and returns its output.
    async fn consume_all(&self, name: &str) -> String {
        let mut example = self.start(name);
        wait_until("all messages are read", async || {
            assert!(!example.child.has_exited(), "{name} has exited");
            self.is_read().await
        })
        .await;
        wait_until_acked(&self.redis, SHARDS).await;
        example.child.signal(Signal::INT);
        example.wait().await
    }

    async fn is_read(&self) -> bool {
        for shard in 0..SHARDS {
            let length: usize = self.redis.command(&["XLEN", &format!("orders:{shard}")]).await;
            if read_count(&self.redis, shard).await < length {
                return false;
            }
        }
        true
    }
}

impl Example {
    /// Waits for the example to succeed, and returns its output.
    async fn wait(self) -> String {
        let status = self.child.wait().await.status;
        let stdout = fs::read_to_string(self.stdout.path()).unwrap();
        assert!(status.success(), "{status}: {stdout}");
        stdout
    }
}

/// Returns the rest of each line that starts with `prefix`.
fn lines_after<'a>(stdout: &'a str, prefix: &str) -> Vec<&'a str> {
    stdout.lines().filter_map(|line| line.strip_prefix(prefix)).collect()
}

#[tokio::test]
async fn consume_prints_messages_and_releases_its_shards() {
    let stdout = Fixture::new().await.consume_all("consume").await;
    assert_eq!(lines_after(&stdout, "orders:").len(), MESSAGES, "{stdout}");
    assert_eq!(lines_after(&stdout, "+ orders:").len(), 4, "{stdout}");
    assert_eq!(lines_after(&stdout, "- orders:").len(), 4, "{stdout}");
    assert!(stdout.contains("abandoned []"), "{stdout}");
}

#[tokio::test]
async fn batches_handles_several_messages_per_call() {
    let stdout = Fixture::new().await.consume_all("batches").await;
    let batches = lines_after(&stdout, "inserted ");
    let sizes: Vec<usize> = batches.iter().map(|rows| rows.split(',').count()).collect();
    assert_eq!(sizes.iter().sum::<usize>(), MESSAGES, "{stdout}");
    assert!((2..=25).contains(sizes.iter().max().unwrap()), "{stdout}");
}

#[tokio::test]
async fn pull_acknowledges_every_message() {
    let stdout = Fixture::new().await.consume_all("pull").await;
    assert_eq!(lines_after(&stdout, "pulled ").len(), MESSAGES, "{stdout}");
}

#[tokio::test]
async fn dead_letters_moves_two_orders_aside() {
    let fixture = Fixture::new().await;
    let stdout = fixture.consume_all("dead_letters").await;
    assert_eq!(lines_after(&stdout, "order 13, attempt "), ["1"], "{stdout}");
    assert_eq!(lines_after(&stdout, "order 42, attempt "), ["1", "2", "3"], "{stdout}");

    let letters: Vec<(String, HashMap<String, String>)> =
        fixture.redis.command(&["XRANGE", "orders:g:dlq", "-", "+"]).await;
    let errors: Vec<&str> = letters.iter().map(|(_, fields)| fields["rsc-error"].as_str()).collect();
    assert_eq!(errors, ["the customer does not exist"]);
}

#[tokio::test]
async fn rate_limit_spaces_the_messages_of_a_key() {
    let fixture = Fixture::new().await;
    let started = Instant::now();
    let stdout = fixture.consume_all("rate_limit").await;
    let elapsed = started.elapsed();

    let published = (7..100).step_by(10).chain(0..10);
    let expected: Vec<String> = published.map(|number: u32| number.to_string()).collect();
    assert_eq!(lines_after(&stdout, "customer-7: order "), expected, "{stdout}");
    // The key's 20 messages are 100 ms apart.
    assert!(elapsed >= Duration::from_millis(1_900), "{elapsed:?}");
}

#[tokio::test]
async fn fencing_rejects_only_the_former_owners_write() {
    let fixture = Fixture::new().await;
    let stdout = fixture.start("fencing").wait().await;
    let lines: Vec<&str> = stdout.lines().collect();
    let (late, earlier) = lines.split_last().unwrap();
    assert!(late.starts_with("rejected "), "{stdout}");
    assert!(earlier.iter().all(|line| line.starts_with("accepted ")), "{stdout}");
}
