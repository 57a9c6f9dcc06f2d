//! Formats the results of a chaos run.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use super::checker::{Exemption, Verdict};
use super::log::Observations;
use super::plan::{CLIENTS, DOWN_AFTER, HEARTBEAT, LEASE, MUTEX_TTL, Plan, SHARDS};
use super::recovery::Recovery;
use super::world::{DAEMONS, World};
use crate::faults::{Fault, FaultLog, Injection};
use crate::history::Loss;

pub(crate) struct Outcome<'o> {
    pub(crate) plan: &'o Plan,
    pub(crate) elapsed: Duration,
    pub(crate) world: &'o World,
    pub(crate) fault_log: &'o FaultLog,
    pub(crate) failovers: usize,
    pub(crate) recovery: &'o Recovery,
    pub(crate) observations: &'o Observations,
    pub(crate) verdict: &'o Verdict,
    pub(crate) clock_drift_us: u64,
}

/// The report as Markdown.
pub(crate) fn write(outcome: &Outcome<'_>) -> String {
    let mut text = String::new();
    head(&mut text, outcome);
    safety(&mut text, outcome);
    recovery(&mut text, outcome);
    responses(&mut text, outcome);
    text
}

fn head(text: &mut String, outcome: &Outcome<'_>) {
    let Outcome { plan, elapsed, fault_log, verdict, .. } = outcome;
    let verdict = if verdict.violations.is_empty() { "no violations" } else { "**VIOLATIONS**, see below" };
    let _ = write!(
        text,
        "# Chaos, seed {}\n\n\
         {DAEMONS} coordinators, 1 master, 2 replicas, 3 sentinels, {CLIENTS} clients, {SHARDS} shards; lease {LEASE:?}, heartbeat \
         {HEARTBEAT:?}, mutex TTL {MUTEX_TTL:?}, sentinel down-after {DOWN_AFTER:?}, wait-replicas {}. {:.0} s. Found: \
         {verdict}.\n\n\
         | | |\n| --- | --- |\n\
         | processes killed | {} |\n| processes paused | {} |\n| clients killed | {} |\n| failovers | {} |\n",
        plan.seed,
        plan.wait_replicas.map_or_else(|| "not set".to_owned(), |minimum| minimum.to_string()),
        elapsed.as_secs_f64(),
        fault_log.kills,
        fault_log.pauses,
        fault_log.client_kills,
        outcome.failovers,
    );
}

fn safety(text: &mut String, outcome: &Outcome<'_>) {
    let Outcome { verdict, observations, world, clock_drift_us, .. } = outcome;
    let history = &verdict.history;
    let with_loss = history.terms.iter().filter(|term| term.lost > 0).count();
    let detected: Vec<u64> = verdict.lost.iter().filter_map(|lost| lost.detected_after_us).collect();
    let undetectable =
        verdict.lost.iter().filter(|lost| lost.detected_after_us.is_none() && lost.undetectable).count();
    let undetected = verdict.lost.len() - detected.len() - undetectable;
    let lost_grants: usize = verdict.lost.iter().map(|lost| lost.ack.grants).sum();
    let by_old_master = verdict.lost.iter().filter(|lost| lost.loss == Loss::ByReplacedMaster).count();
    let restarts = history.corrections.iter().filter(|correction| correction.is_restart).count();
    let reread = |exemption: Option<Exemption>| {
        let found: Vec<u64> =
            verdict.overlaps.iter().filter(|d| d.exemption == exemption).map(|d| d.overlap_us).collect();
        format!(
            "{:.3} s in {} cases, longest {:.3} s",
            seconds(found.iter().sum()),
            found.len(),
            seconds(found.iter().copied().max().unwrap_or(0))
        )
    };
    let _ = write!(
        text,
        "| metadata writes | {}, lost {} at {with_loss} of {} failovers |\n\
         | transitions acknowledged to clients | {}, with {} grants |\n\
         | of these lost by failover | {}, with {lost_grants} grants ({by_old_master} written to a master that had been replaced) |\n\
         | lost and detected | {}, {} after the new master's first write |\n\
         | lost, and no client could report it | {undetectable} |\n\
         | **lost and undetected** | **{undetected}** |\n\
         | metadata corrections | {} started, {restarts} restarted, lasted {} |\n\
         | read intervals | {} |\n\
         | **unexpected overlaps** | **{}** |\n\
         | overlaps from a grant before the loss was detected | {} |\n\
         | overlaps from a grant by a replaced master | {} |\n\
         | writes that the monitor missed | {} |\n\
         | clocks drifted apart by | {clock_drift_us} µs |\n\n",
        history.writes,
        history.lost_writes,
        outcome.failovers,
        verdict.acknowledged,
        verdict.grants,
        verdict.lost.len(),
        detected.len(),
        spread(&detected),
        history.corrections.len() - restarts,
        spread(&history.correction_durations_us),
        observations.intervals.len(),
        reread(None),
        reread(Some(Exemption::GrantedBeforeDetection)),
        reread(Some(Exemption::SplitBrain)),
        history.unseen,
    );
    if !verdict.violations.is_empty() {
        let _ = write!(text, "## Violations\n\n");
        for violation in &verdict.violations {
            let _ = writeln!(text, "- {violation}");
        }
        text.push('\n');
    }
    let fatal_log_lines = world.fatal_log_lines.lock().unwrap();
    if !fatal_log_lines.is_empty() {
        let _ = write!(text, "## Fatal coordinator errors\n\n```\n{}\n```\n\n", fatal_log_lines.join("\n"));
    }
}

/// Writes a table row with the count and percentiles of `times`.
fn row(text: &mut String, name: &str, mut times: Vec<u64>) {
    times.sort_unstable();
    if let (Some(min), Some(max)) = (times.first(), times.last()) {
        let at = |share: usize| seconds(times[(times.len() * share / 100).min(times.len() - 1)]);
        let (min, max, count) = (seconds(*min), seconds(*max), times.len());
        let _ = writeln!(
            text,
            "| {name} | {count} | {min:.2} s | {:.2} s | {:.2} s | {max:.2} s |",
            at(50),
            at(99)
        );
    }
}

fn recovery(text: &mut String, outcome: &Outcome<'_>) {
    let Outcome { recovery, fault_log, .. } = outcome;
    let mut alone: BTreeMap<Fault, Vec<u64>> = BTreeMap::new();
    let mut all = Vec::new();
    for (index, injection) in fault_log.injections.iter().enumerate() {
        let Some(healthy_us) = recovery.after(injection.effective_us) else { continue };
        let time_us = healthy_us - injection.at_us;
        all.push(time_us);
        let is_other = |(other, next): (usize, &Injection)| {
            other != index && (injection.at_us..healthy_us).contains(&next.at_us)
        };
        if recovery.was_healthy(injection.at_us) && !fault_log.injections.iter().enumerate().any(is_other) {
            alone.entry(injection.fault).or_default().push(time_us);
        }
    }
    let _ = write!(
        text,
        "## Recovery\n\n\
         Time from a fault until the group is `STABLE`, no correction is running, and each shard has \
         one connected reader. The rows per fault count only isolated faults. The group was \
         healthy for {:.1} % of the time.\n\n\
         | fault | times | min | median | p99 | max |\n| --- | --: | --: | --: | --: | --: |\n",
        recovery.healthy_ratio() * 100.0
    );
    for (fault, times) in alone {
        row(text, &format!("{fault:?}"), times);
    }
    row(text, "**all, including overlapping faults**", all);
    text.push('\n');
}

fn responses(text: &mut String, outcome: &Outcome<'_>) {
    let table = |text: &mut String, title: &str, rows: &BTreeMap<String, u64>| {
        let _ = write!(text, "## {title}\n\n| | |\n| --- | --: |\n");
        for (name, count) in rows {
            let _ = writeln!(text, "| {name} | {count} |");
        }
        text.push('\n');
    };
    table(text, "Heartbeat responses", &outcome.observations.responses);
    table(text, "Coordinator warnings and errors", &outcome.world.warnings.lock().unwrap());
}

#[expect(clippy::cast_precision_loss, reason = "microseconds of an hour fit")]
fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

fn spread(times: &[u64]) -> String {
    let mut times = times.to_vec();
    times.sort_unstable();
    match (times.first(), times.get(times.len() / 2), times.last()) {
        (Some(min), Some(median), Some(max)) => {
            format!("{:.2} to {:.2} s, median {:.2} s", seconds(*min), seconds(*max), seconds(*median))
        }
        _ => "–".to_owned(),
    }
}
