//! What the hot path costs must not creep up: its instructions are counted by valgrind, and compared with what they were. The same code takes
//! the same number within a few thousandths, however busy the machine is. These are numbers of the test profile; a release build takes fewer.
#![allow(clippy::unwrap_used, clippy::panic, reason = "the helpers of a test fail like the test")]

use std::process::Command;

/// Runs between which the difference is taken: what happens once is in both.
const SHORT_RUN: u64 = 20;
const LONG_RUN: u64 = 60;

/// More than this part above the number is a finding; so much below, and the number is to be lowered.
const TOLERATED_PERCENT: u64 = 15;

/// Instructions of a whole run.
fn instructions(work: &str, times: u64) -> u64 {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(env!("CARGO_BIN_EXE_rsc-bench"))
        .args(["count", work, "--times", &times.to_string()])
        .output()
        .unwrap_or_else(|error| panic!("valgrind: {error}: scripts/need-test-tools installs it"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let collected = stderr.lines().find_map(|line| line.split_once("Collected : "));
    collected.unwrap_or_else(|| panic!("no count in {stderr}")).1.trim().parse().unwrap()
}

fn check(work: &str, expected: u64) {
    let each = (instructions(work, LONG_RUN) - instructions(work, SHORT_RUN)) / (LONG_RUN - SHORT_RUN);
    let (min, max) = (expected * (100 - TOLERATED_PERCENT) / 100, expected * (100 + TOLERATED_PERCENT) / 100);
    // Another processor has other instructions.
    if cfg!(target_arch = "x86_64") {
        assert!(
            each <= max,
            "{work} takes {each} instructions, and took {expected}: what has made it dearer?"
        );
        assert!(
            each >= min,
            "{work} takes {each} instructions, and took {expected}: write the new number down"
        );
    }
}

#[test]
fn a_decision_on_fifty_heartbeats() {
    check("decision", 3_770_000);
}

#[test]
fn a_change_in_a_large_group() {
    check("change", 2_650_000);
}

#[test]
fn a_turn_with_one_heartbeat() {
    check("turn", 380_000);
}
