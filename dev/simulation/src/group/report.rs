//! Statistics over many runs of the single-group simulation.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::{Deserialize, Serialize};

use super::run::Outcome;
use crate::common::actor::TxnCounts;

/// Totals for the runs with one client mix and fault mix.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Runs without a violation.
    pub runs: u64,
    /// Total simulated time.
    pub simulated_ms: i64,
    /// Transaction counts.
    pub txns: TxnCounts,
    /// Number of times Redis lost writes.
    pub losses: u64,
    /// Number of times two consumers read one shard in a case that the specification allows.
    pub allowed_overlaps: u64,
    /// The longest time to converge.
    pub max_convergence_ms: i64,
}

impl Summary {
    /// Adds a run.
    pub fn add(&mut self, outcome: &Outcome) {
        self.runs += 1;
        self.simulated_ms += outcome.simulated_ms;
        self.txns.add(outcome.txns);
        self.losses += u64::try_from(outcome.losses).unwrap_or(0);
        self.allowed_overlaps += outcome.allowed_overlaps;
        self.max_convergence_ms = self.max_convergence_ms.max(outcome.convergence_ms);
    }
}

/// Formats a Markdown table with one row per client mix and fault mix.
#[must_use]
pub fn table(summaries: &BTreeMap<String, Summary>) -> String {
    let mut text = String::from(
        "| clients | faults | runs | simulated hours | transactions | on the fast path | write losses | \
         allowed overlaps | max convergence, s |\n\
         | --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n",
    );
    for (kind, sum) in summaries {
        let (mix, faults) = kind.split_once('/').unwrap_or((kind, ""));
        let _ = writeln!(
            text,
            "| {mix} | {faults} | {} | {} | {} | {} | {} | {} | {}.{} |",
            sum.runs,
            sum.simulated_ms / 3_600_000,
            sum.txns.total,
            sum.txns.fast_path,
            sum.losses,
            sum.allowed_overlaps,
            sum.max_convergence_ms / 1_000,
            sum.max_convergence_ms % 1_000 / 100,
        );
    }
    text
}
