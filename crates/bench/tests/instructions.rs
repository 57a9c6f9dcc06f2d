//! Detects hot-path regressions by counting instructions with valgrind.
//!
//! Counts are stable to a fraction of a percent regardless of machine load. The expected values
//! apply to the test profile.
#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers may panic")]

use std::process::Command;

/// Iteration counts of two runs. Their difference excludes setup costs.
const SHORT_RUN: u64 = 20;
const LONG_RUN: u64 = 60;

/// Allowed deviation from the expected count, in either direction.
const TOLERATED_PERCENT: u64 = 15;

/// Counts only the engine. The fixture's own work includes dropping a group, and whether that code is
/// optimized in the test profile depends on which crate instantiates it.
const ENGINE_ONLY: &[&str] = &["--toggle-collect=rsc_core::engine::decide"];

fn instructions(work: &str, options: &[&str], times: u64) -> u64 {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .args(options)
        .arg(env!("CARGO_BIN_EXE_rsc-bench"))
        .args(["count", work, "--times", &times.to_string()])
        .output()
        .unwrap_or_else(|error| panic!("valgrind: {error}: scripts/install-tools installs it"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let collected = stderr.lines().find_map(|line| line.split_once("Collected : "));
    collected.unwrap_or_else(|| panic!("no count in {stderr}")).1.trim().parse().unwrap()
}

fn check(work: &str, options: &[&str], expected: u64) {
    let each = (instructions(work, options, LONG_RUN) - instructions(work, options, SHORT_RUN))
        / (LONG_RUN - SHORT_RUN);
    let (min, max) = (expected * (100 - TOLERATED_PERCENT) / 100, expected * (100 + TOLERATED_PERCENT) / 100);
    // The expected counts are specific to x86-64.
    if cfg!(target_arch = "x86_64") {
        assert!(each <= max, "{work} regressed from {expected} to {each} instructions");
        assert!(
            each >= min,
            "{work} improved from {expected} to {each} instructions; update the expected count"
        );
    }
}

#[test]
fn heartbeat_batch_stays_within_budget() {
    check("decision", ENGINE_ONLY, 2_660_000);
}

#[test]
fn metadata_change_stays_within_budget() {
    check("change", ENGINE_ONLY, 1_840_000);
}

#[test]
fn actor_transaction_stays_within_budget() {
    check("transaction", &[], 450_000);
}
