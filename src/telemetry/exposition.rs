//! Writes the series of one scrape in the Prometheus text format.
//!
//! A `metrics` recorder needs more than a kilobyte per series, whereas this keeps only the text.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Serialize;

use super::catalog;

/// A series with one of these labels counts towards `telemetry.max-detail-series`.
const DETAIL_LABELS: [&str; 2] = ["member", "shard"];

/// Collects gauges.
#[derive(Default)]
pub(super) struct Exposition {
    /// The lines of each metric.
    families: RefCell<BTreeMap<&'static str, String>>,
    max_details: usize,
    /// The number of per-member and per-shard series so far, including those left out.
    details: Cell<usize>,
}

impl Exposition {
    /// Creates an exposition that keeps the first `max_details` per-member and per-shard series.
    pub(super) fn new(max_details: usize) -> Self {
        Exposition { max_details, ..Exposition::default() }
    }

    /// Returns an empty set of labels.
    pub(super) fn labels(&self) -> Labels<'_> {
        Labels { exposition: self, pairs: Vec::new(), is_detail: false }
    }

    /// Returns the number of series left out.
    pub(super) fn omitted(&self) -> usize {
        self.details.get().saturating_sub(self.max_details)
    }

    pub(super) fn render(self) -> String {
        let mut text = String::new();
        for (name, lines) in self.families.into_inner() {
            let help = catalog::per_scrape().find(|metric| metric.name == name).map(|metric| metric.help);
            let help = help.unwrap_or_default().replace('`', "");
            let _infallible = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{lines}");
        }
        text
    }
}

/// The labels of a series.
pub(super) struct Labels<'a> {
    exposition: &'a Exposition,
    /// `name="value"`, sorted by name.
    pairs: Vec<String>,
    is_detail: bool,
}

impl Labels<'_> {
    pub(super) fn with(&self, name: &'static str, value: &str) -> Self {
        let value = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let pair = format!("{name}=\"{value}\"");
        let mut pairs = self.pairs.clone();
        pairs.insert(self.pairs.partition_point(|other| *other < pair), pair);
        Labels { pairs, is_detail: self.is_detail || DETAIL_LABELS.contains(&name), ..*self }
    }

    /// Adds a label whose value is the JSON name of an enum variant.
    pub(super) fn with_variant(&self, name: &'static str, variant: impl Serialize) -> Self {
        self.with(name, serde_json::to_value(variant).unwrap_or_default().as_str().unwrap_or_default())
    }

    pub(super) fn set(&self, metric: &'static str, value: impl Into<f64>) {
        let Exposition { families, max_details, details } = self.exposition;
        if self.is_detail {
            details.set(details.get() + 1);
            if details.get() > *max_details {
                return;
            }
        }
        let labels = self.pairs.join(",");
        let value = value.into();
        let _infallible =
            writeln!(families.borrow_mut().entry(metric).or_default(), "{metric}{{{labels}}} {value}");
    }

    /// Sets one series per variant to its count in `values`, labelled with the variant's JSON name.
    pub(super) fn count_by<T: PartialEq + Serialize>(
        &self,
        metric: &'static str,
        label: &'static str,
        variants: &[T],
        values: impl IntoIterator<Item = T>,
    ) {
        let values: Vec<T> = values.into_iter().collect();
        for variant in variants {
            let count = values.iter().filter(|value| *value == variant).count();
            self.with_variant(label, variant).set(metric, count as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_every_backslash_in_label_values() {
        let exposition = Exposition::new(1);
        exposition.labels().with("member", r#"a\b\\c\"d"#).set("metric", 1.0);
        let text = exposition.render();
        assert!(text.contains(r#"metric{member="a\\b\\\\c\\\"d"} 1"#), "{text}");
    }
}
