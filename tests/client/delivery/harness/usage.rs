//! Samples memory and file descriptors during a run, and detects leaks.

use std::time::Duration;

use super::coordinators::Counters;
use super::deployment::Deployment;
use super::process::{descriptors, rss_kb};

/// The maximum number of rows in the table, in addition to the first.
const ROWS: usize = 10;
/// A value may exceed its early maximum by a quarter, plus these amounts.
const SLACK_KB: u64 = 3_000;
const SLACK_DESCRIPTORS: u64 = 6;

/// The resources of one process, or the highest values among several.
#[derive(Clone, Copy)]
struct Usage {
    name: &'static str,
    memory_kb: u64,
    descriptors: u64,
    leaks: Leaks,
}

/// The leaks that a process can reveal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leaks {
    /// It is replaced too often.
    None,
    /// It also stores the history of the run.
    Descriptors,
    All,
}

struct Sample {
    elapsed: Duration,
    counters: Counters,
    stored: u64,
    redis_kb: u64,
    processes: Vec<Usage>,
}

/// The samples of a run, oldest first.
#[derive(Default)]
pub(crate) struct Timeline(Vec<Sample>);

impl Timeline {
    /// Takes a sample. All processes must be running.
    pub(crate) async fn sample(&mut self, deployment: &mut Deployment, elapsed: Duration) {
        let usage = |name, pids: &[u32], leaks| Usage {
            name,
            memory_kb: pids.iter().copied().map(rss_kb).max().unwrap(),
            descriptors: pids.iter().copied().map(descriptors).max().unwrap(),
            leaks,
        };
        let (survivor, others) = deployment.coordinators.pids();
        let mut processes = Vec::from_iter(survivor.map(|pid| usage("coordinator", &[pid], Leaks::All)));
        processes.push(usage("restarted coordinators", &others, Leaks::None));
        let (survivors, others) = deployment.consumers.pids();
        processes.extend(survivors.into_iter().map(|(kind, pid)| usage(kind, &[pid], Leaks::All)));
        processes.push(usage("restarted consumers", &others, Leaks::None));
        processes.push(usage("producers and test", &[std::process::id()], Leaks::Descriptors));
        self.0.push(Sample {
            elapsed,
            counters: deployment.coordinators.counters().await,
            stored: deployment.shards.stored().await,
            redis_kb: deployment.redis.statistic("used_memory") / 1_000,
            processes,
        });
    }

    /// Returns the coordinators' counters as of the last sample.
    pub(crate) fn counters(&self) -> Counters {
        self.0.last().map(|sample| sample.counters).unwrap_or_default()
    }

    /// Describes each resource that has clearly grown.
    pub(crate) fn leaks(&self) -> Vec<String> {
        let mut leaks = Vec::new();
        let mut check = |name: &str, unit: &str, slack: u64, value: &dyn Fn(&Sample) -> u64| {
            if let Some((early, late)) = growth(&self.0.iter().map(value).collect::<Vec<_>>(), slack) {
                leaks.push(format!("{name} grew from {early} to {late} {unit}"));
            }
        };
        check("Redis", "kB", SLACK_KB, &|sample| sample.redis_kb);
        for (index, Usage { name, leaks, .. }) in self.0[0].processes.iter().enumerate() {
            if *leaks == Leaks::All {
                check(name, "kB", SLACK_KB, &|sample| sample.processes[index].memory_kb);
            }
            if *leaks != Leaks::None {
                check(name, "descriptors", SLACK_DESCRIPTORS, &|sample| sample.processes[index].descriptors);
            }
        }
        leaks
    }

    /// Renders evenly spaced samples as Markdown.
    pub(super) fn text(&self) -> String {
        let mb = |kb: u64| format!("{}.{}", kb / 1_000, kb % 1_000 / 100);
        let names: Vec<&str> = self.0[0].processes.iter().map(|usage| usage.name).collect();
        let mut text = format!(
            "Processes show resident MB / open descriptors; restarted ones show the highest values. Redis \
             shows `used_memory` of all nodes.\n\n\
             | seconds | {} | Redis MB | messages stored | trimmed |\n|{}\n",
            names.join(" | "),
            " ---: |".repeat(names.len() + 4)
        );
        let mut indices: Vec<usize> = (0..=ROWS).map(|row| row * (self.0.len() - 1) / ROWS).collect();
        indices.dedup();
        for index in indices {
            let Sample { elapsed, counters, stored, redis_kb, processes } = &self.0[index];
            let cell = |usage: &Usage| format!("{} / {}", mb(usage.memory_kb), usage.descriptors);
            let cells = processes.iter().map(cell).collect::<Vec<_>>().join(" | ");
            let (seconds, redis, trimmed) = (elapsed.as_secs(), mb(*redis_kb), counters.trimmed);
            text += &format!("| {seconds} | {cells} | {redis} | {stored} | {trimmed} |\n");
        }
        text
    }
}

/// Returns the maximum of the first third and the median of the last fifth, if the median is clearly
/// higher. Comparing these two ignores the warm-up and short peaks.
fn growth(values: &[u64], slack: u64) -> Option<(u64, u64)> {
    let early = *values[..values.len().div_ceil(3)].iter().max()?;
    let mut last = values[values.len() * 4 / 5..].to_vec();
    last.sort_unstable();
    let late = last[last.len() / 2];
    (late > early + early / 4 + slack).then_some((early, late))
}

#[test]
fn steady_growth_is_a_leak_but_warm_up_and_peaks_are_not() {
    let series = |value: fn(u64) -> u64| growth(&(0..30).map(value).collect::<Vec<_>>(), 6);
    assert_eq!(series(|at| 20 + at), Some((29, 47)));
    assert_eq!(series(|at| 20 + at.min(8) * 10), None);
    assert_eq!(series(|at| if at >= 28 { 200 } else { 20 }), None);
}
