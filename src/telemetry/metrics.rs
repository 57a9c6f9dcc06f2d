//! The recorder behind every counter of this process, and what it is told about the process itself.

use std::time::Duration;

use anyhow::Context;
use metrics::{Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

/// Upper bounds of every histogram of seconds.
const SECONDS: &[f64] =
    &[0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Upper bounds of the histogram of commands in a turn.
const COMMANDS: &[f64] = &[0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0];

/// The page about metrics, which also describes them to Prometheus; a test keeps it and the code together.
const PAGE: &str = include_str!("../../docs/metrics.md");

/// A row of the page.
struct Row {
    name: &'static str,
    labels: &'static str,
    kind: &'static str,
    what: &'static str,
}

/// What the page says of metrics that are recorded; series of groups and members are made anew for each scrape.
fn rows() -> impl Iterator<Item = Row> {
    let tables = PAGE.split("\n## Groups\n").enumerate().flat_map(|(at, part)| {
        // After the chapters about groups and members the others go on.
        let part = if at == 0 { part } else { part.split_once("\n## Loss").map_or("", |(_, rest)| rest) };
        part.lines()
    });
    tables.filter_map(|line| {
        let mut cells = line.strip_prefix("| `rsc_")?.split(" | ");
        let name = &line["| `".len()..];
        let name = name.split('`').next()?;
        cells.next()?;
        let (labels, kind) = (cells.next()?.trim(), cells.next()?.trim());
        let what = line.rsplit_once(" | ")?.1.trim_end_matches(" |");
        Some(Row { name, labels, kind, what })
    })
}

/// How often recorded values are sorted into their buckets when nobody reads them.
pub(crate) const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Installs the recorder; once per process.
///
/// # Errors
/// When one is installed already.
pub(crate) fn install() -> anyhow::Result<PrometheusHandle> {
    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), SECONDS)
        .and_then(|builder| {
            builder.set_buckets_for_metric(Matcher::Full("rsc_txn_batch_commands".to_owned()), COMMANDS)
        })
        .and_then(PrometheusBuilder::install_recorder)
        .context("metrics cannot be recorded")?;
    for row in rows() {
        let what = row.what.replace('`', "");
        match row.kind {
            "counter" => {
                describe_counter!(row.name, what);
                // A series that begins with its first count hides that count from whoever watches for changes.
                if row.labels.is_empty() {
                    counter!(row.name).absolute(0);
                }
            }
            "histogram, s" => describe_histogram!(row.name, Unit::Seconds, what),
            "histogram" => describe_histogram!(row.name, what),
            _ => describe_gauge!(row.name, what),
        }
    }
    gauge!("rsc_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    // The coordinator raises it; a series that is always there is easier to watch.
    gauge!("rsc_terminating").set(0.0);
    Ok(handle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_read_row_by_row() {
        let rows: Vec<Row> = rows().collect();
        assert!(rows.len() > 40, "{}", rows.len());
        for row in &rows {
            assert!(
                !row.name.starts_with("rsc_group_") && !row.name.starts_with("rsc_member_"),
                "{}",
                row.name
            );
            assert!(
                ["counter", "gauge", "gauge, s", "histogram", "histogram, s"].contains(&row.kind),
                "{}: {}",
                row.name,
                row.kind
            );
            assert!(!row.what.is_empty() && !row.what.contains('|'), "{}", row.name);
        }
        let named = |name: &str| rows.iter().find(|row| row.name == name);
        assert_eq!(named("rsc_fenced_total").map(|row| (row.labels, row.kind)), Some(("", "counter")));
        assert_eq!(named("rsc_txn_total").map(|row| row.labels), Some("`outcome`"));
    }
}
