//! Keeps the catalog, the instrumented code and `docs/reference/metrics.md` consistent.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::*;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

const HEADER: &str = "\
# Metrics

<!-- Generated from src/telemetry/catalog. To update: UPDATE_DOCS=1 cargo test --bin rsc catalog -->

Each coordinator serves Prometheus metrics at `GET /metrics`. They describe that instance, unless a
section says otherwise. Alerts and a Grafana dashboard are in [deploy/](../../deploy/README.md).
";

/// The Markdown that introduces each table, and the table's metrics.
const SECTIONS: &[(&str, &[Metric])] = &[
    ("## Server", SERVER),
    ("## Coordination", COORDINATION),
    (
        "## Groups\n\n\
         These series are read from Redis during a scrape, at most once per second, and also have the\n\
         labels `stream` and `group`. All instances report the same values, except for the queue depth,\n\
         so aggregate with `max without (instance)`. A deleted group has no series. The number of\n\
         series is [capped](../operations/monitoring.md#many-groups).",
        GROUPS,
    ),
    (
        "## Lag\n\n\
         Like the group series, but from each instance's latest [lag sample](../operations/lag.md).\n\
         While the sample is stale, only the first three are present.",
        LAG,
    ),
    (
        "## Members\n\n\
         Like the group series, but for each active member and with the additional label `member`.",
        MEMBERS,
    ),
    (
        "## Retention\n\n\
         From each instance's latest [retention pass](../operations/stream-data.md#trim-acknowledged-messages).\n\
         Only a group that holds back a shard has a series, even if it is deleted or unmanaged.",
        RETENTION,
    ),
    (
        "## Redis memory\n\n\
         From each instance's latest [memory check](../operations/lag.md#redis-memory). Absent if `INFO` is\n\
         denied.",
        MEMORY,
    ),
    ("## Data loss and faults", FAULTS),
    ("## Group actors", ACTORS),
    ("## Redis", STORE),
    (
        "## Client library\n\n\
         Applications that use the Rust client export these through their own `metrics` recorder.\n\
         The Python package adds them to [`prometheus_client`](../guides/python.md#export-metrics).\n\
         All of them also have the labels `stream` and `group`. A producer's `group` can be empty.\n\
         After a client has stopped, its lease, heartbeat, routing and command gauges are NaN, or absent in\n\
         Python.",
        CLIENT,
    ),
];

#[test]
fn metrics_page_is_current() {
    let mut page = HEADER.to_owned();
    for (heading, metrics) in SECTIONS {
        page +=
            &format!("\n{heading}\n\n| Name | Type | Labels | Description |\n| --- | --- | --- | --- |\n");
        for Metric { kind, name, labels, help } in *metrics {
            let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
            page += &format!("| `{name}` | {kind:?} | {} | {help} |\n", labels.join(", "));
        }
    }
    let path = Path::new(ROOT).join("docs/reference/metrics.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    assert!(
        fs::read_to_string(path).unwrap() == page,
        "docs/reference/metrics.md is stale; rerun with UPDATE_DOCS=1"
    );
}

#[test]
fn catalog_matches_emitted_metrics() {
    let mut emitted = BTreeSet::new();
    for package in [".", "actors", "crates/coordinator", "crates/store", "crates/redis", "crates/client"] {
        collect_names(&Path::new(ROOT).join(package).join("src"), &mut emitted);
    }
    // A tracing target, not a metric.
    emitted.remove(rsc_coordinator::TRACE_TARGET);
    let defined = SECTIONS.iter().flat_map(|(_, metrics)| *metrics);
    let defined: BTreeSet<_> = defined.map(|metric| metric.name.to_owned()).collect();
    let mismatched: Vec<_> = defined.symmetric_difference(&emitted).collect();
    assert!(mismatched.is_empty(), "defined or emitted, but not both: {mismatched:?}");
}

/// Collects the string literals of the form `"rsc_…"` in non-test code under `path`.
fn collect_names(path: &Path, names: &mut BTreeSet<String>) {
    if path.file_stem().unwrap().to_string_lossy().ends_with("tests") {
        return;
    }
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| collect_names(&entry.unwrap().path(), names));
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let source = fs::read_to_string(path).unwrap();
        let code = source.split("mod tests {").next().unwrap();
        let is_name = |text: &&str| {
            text.starts_with("rsc_") && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        };
        names.extend(code.split('"').filter(is_name).map(str::to_owned));
    }
}
