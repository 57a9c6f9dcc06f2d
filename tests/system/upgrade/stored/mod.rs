//! The data that any release has stored opens in this one (`docs/operations/upgrading.md`).
//!
//! Each folder of `releases` has a Redis snapshot and a backup of the same state, which that release's
//! `rsc` has written. `scripts/upgrade-snapshot` adds a folder, and says what each stream is for. The
//! files never change, so a test that fails here has found data that users can no longer open.
//!
//! No test opens a receipt, because only the process that has written one ever reads it.

mod backup;
mod metadata;
mod snapshot;
mod tokens;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rsc_testkit::{Cli, Daemon, RedisServer, ShiftedClock};
use serde_json::{Value, json};
use tempfile::TempDir;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// Returns the folder of each release. A test's output names the one that it has reached.
fn releases() -> impl Iterator<Item = PathBuf> {
    let folders = fs::read_dir("tests/system/upgrade/stored/releases").unwrap();
    let releases: Vec<PathBuf> = folders.map(|folder| folder.unwrap().path()).collect();
    assert!(releases.len() >= 2, "{releases:?}");
    releases.into_iter().inspect(|release| println!("opening {}", release.display()))
}

/// Starts a Redis with a copy of a release's snapshot, in the returned directory.
fn load_snapshot(release: &Path) -> (RedisServer, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    fs::copy(release.join("dump.rdb"), directory.path().join("dump.rdb")).unwrap();
    (RedisServer::start_with(&["--dir", directory.path().to_str().unwrap()]), directory)
}

/// Returns a clock at two minutes into 2020, shortly after each release has written its files.
fn clock_after_writing() -> ShiftedClock {
    let now_secs = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    ShiftedClock::with_offset_secs(1_577_836_920 - now_secs)
}

/// Starts a coordinator of the deployment that has written the data, and a command line for it.
fn start_coordinator(redis: &RedisServer) -> (Daemon, Cli) {
    let builder = Daemon::redis(redis).long_lease().short_routing_ttl();
    let daemon = builder.set("store", "deployment-id", "snapshot").set("audit", "sink", "redis").start();
    let cli = Cli::for_daemon(&daemon).env("RSC_REDIS_URL", &redis.url());
    (daemon, cli)
}

/// Runs a command that must succeed, and returns its JSON output.
async fn run(cli: &Cli, arguments: &str) -> Value {
    let arguments: Vec<&str> = arguments.split(' ').chain(["--output", "json"]).collect();
    cli.run(&arguments).await.expect_success().json()
}

/// Checks that a coordinator shows each kind of retention, and a group's history from its start.
async fn check_retention_and_history(cli: &Cli) {
    for (stream, window_ms, is_default) in
        [("clicks", Some(DAY_MS), true), ("orders", Some(DAY_MS), false), ("archive", None, false)]
    {
        let retention = run(cli, &format!("retention {stream}")).await;
        assert_eq!(retention["windowMs"], json!(window_ms), "{stream}");
        assert_eq!(retention["isDefault"] == true, is_default, "{stream}");
    }

    let events = cli.run(&["events", "orders", "mail"]).await.expect_success().stdout;
    for event in ["created", "mail-1", "paused", "DRAINING"] {
        assert!(events.contains(event), "{event} is missing: {events}");
    }
}
