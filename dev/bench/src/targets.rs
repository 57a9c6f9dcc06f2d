//! Reports the speed and memory targets that a benchmark misses.
//!
//! A figure depends on the machine, so a missed target is not an error. Each is printed as a line
//! that `scripts/bench` moves to its closing table. Only a wrong result fails a benchmark.

use std::time::Duration;

fn report_miss(scenario: &str, result: &str, target: &str) {
    println!("missed target: {scenario} | {result} | {target}");
}

/// Reports `ratio`, such as 0.85 of a plain loop's rate, if it is below `target`.
pub(crate) fn at_least(scenario: &str, ratio: f64, target: f64) {
    if ratio < target {
        report_miss(scenario, &format!("{:.1}%", ratio * 100.0), &format!("at least {:.0}%", target * 100.0));
    }
}

/// Reports `value` if it is above `target`. Both are in `unit`.
pub(crate) fn at_most(scenario: &str, value: f64, target: f64, unit: &str) {
    if value > target {
        report_miss(scenario, &format!("{value:.1} {unit}"), &format!("at most {target} {unit}"));
    }
}

/// Reports `time` if it is longer than `target`.
pub(crate) fn within(scenario: &str, time: Duration, target: Duration) {
    if time > target {
        report_miss(scenario, &format!("{time:.1?}"), &format!("at most {target:.1?}"));
    }
}
