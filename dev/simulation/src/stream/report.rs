//! Statistics over many runs of the resize simulation.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::{Deserialize, Serialize};

use super::run::{Counters, StreamOutcome};

/// Totals for the runs with one fault mix.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StreamSummary {
    /// Runs without a violation.
    pub runs: u64,
    /// Total simulated time.
    pub simulated_ms: i64,
    /// Event counts.
    pub counts: Counters,
    /// The longest time to converge.
    pub max_convergence_ms: i64,
}

impl StreamSummary {
    /// Adds a run.
    pub fn add(&mut self, outcome: &StreamOutcome) {
        self.runs += 1;
        self.simulated_ms += outcome.simulated_ms;
        self.counts.add(&outcome.counts);
        self.max_convergence_ms = self.max_convergence_ms.max(outcome.convergence_ms);
    }
}

/// Formats a Markdown table with one row per fault mix.
#[must_use]
pub fn stream_table(summaries: &BTreeMap<String, StreamSummary>) -> String {
    let mut text = String::from(
        "| faults | runs | simulated hours | transactions | on the fast path | migrations | rolled back | \
         keys deleted | messages | checked for key order | key statuses checked | \
         write losses | unread after lost activation | max convergence, s |\n\
         | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n",
    );
    for (faults, sum) in summaries {
        let counts = &sum.counts;
        let _ = writeln!(
            text,
            "| {faults} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {}.{} |",
            sum.runs,
            sum.simulated_ms / 3_600_000,
            counts.txns.total,
            counts.txns.fast_path,
            counts.scales,
            counts.rolled_back,
            counts.deletions,
            counts.published,
            counts.order_checked,
            counts.statuses_checked,
            counts.losses,
            counts.stranded,
            sum.max_convergence_ms / 1_000,
            sum.max_convergence_ms % 1_000 / 100,
        );
    }
    text
}
