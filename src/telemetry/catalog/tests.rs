//! Keeps the catalog, the instrumented code and `docs/reference/metrics.md` consistent.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::*;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Emitted by the client library through the application's recorder; only documented here.
const CLIENT: &[Metric] = define! {
    Gauge rsc_client_command_missing(role, member)
        "1 while a `consumer` or `producer` does nothing because Redis denies or lacks a required \
         command. A producer has no `member`.";
    Gauge rsc_client_lease_remaining_seconds(member)
        "Time the member may keep reading without another heartbeat response.";
    Gauge rsc_client_heartbeat_age_seconds(member)
        "Time since the last accepted heartbeat was sent.";
    Gauge rsc_client_shards(member, state) "Shards by state: `owned`, `draining`.";
    Counter rsc_client_heartbeat_failures_total(member) "Heartbeats that failed or were rejected.";
    Counter rsc_client_messages_read_total() "New messages read.";
    Counter rsc_client_read_failures_total() "Failed reads.";
    Counter rsc_client_late_reads_total()
        "Times messages were reclaimed after a former owner's late read or a lost reply.";
    Counter rsc_client_messages_claimed_total(from)
        "Pending messages claimed from `others` or `self`.";
    Counter rsc_client_redeliveries_total() "Deliveries of messages that had been delivered before.";
    Gauge rsc_client_retrying_seconds(member)
        "Time since the first failure of the message that has blocked its key the longest.";
    Gauge rsc_client_buffered_bytes(member)
        "Memory used by messages that are read ahead or being processed.";
    Gauge rsc_client_parked_messages(member)
        "Messages that wait in Redis for their turn, mostly behind a blocked key.";
    Counter rsc_client_messages_handled_total(outcome)
        "Handler results: `done`, `failed`, `panicked`, `undecodable`, `timed_out`, `cancelled`.";
    Histogram rsc_client_handler_seconds() "Duration of a handler call.";
    Counter rsc_client_acks_expired_total()
        "Handled messages whose acknowledgement was skipped or confirmed late because the lease \
         expired.";
    Counter rsc_client_dead_letters_total() "Messages dead-lettered.";
    Counter rsc_client_messages_deleted_total()
        "Pending messages deleted from the stream before they were handled.";
    Counter rsc_client_producer_published_total() "Messages accepted by Redis.";
    Counter rsc_client_producer_without_receipt_total()
        "Messages published without a receipt, whose outcome a lost reply would have left unknown.";
    Counter rsc_client_producer_lost_replies_total()
        "Batches whose reply was lost, so that the producer had to ask for their receipt.";
    Counter rsc_client_producer_failed_total(reason)
        "Failed publishes: `routing_expired`, `routing_rejected`, `no_shards`, `stale_route`, \
         `out_of_memory`, `too_large`, `invalid_data`, `no_fields`, `reserved_field`, `rejected`, \
         `unavailable`, `earlier_failed`, `closed`, `unknown` (may have succeeded).";
    Histogram rsc_client_producer_publish_seconds()
        "Latency of a successful publish. Each message of a batch reports the batch's latency.";
    Counter rsc_client_producer_refresh_total(outcome) "Routing requests: `done`, `failed`.";
    Gauge rsc_client_producer_routing_age_seconds() "Time since the current routing was requested.";
    Gauge rsc_client_producer_routing_valid_seconds()
        "Time until the routing expires and publishing fails.";
};

/// Emitted by `rsc relay`; only documented here.
const RELAY: &[Metric] = define! {
    Gauge rsc_relay_oldest_row_age_seconds()
        "How long the oldest row has waited in the outbox, or since it is due, whatever its stream. 0 \
         without such rows, and NaN while the tables cannot be read.";
    Counter rsc_relay_database_errors_total() "Failed statements and connection attempts.";
    Counter rsc_relay_resent_events_total(stream)
        "Events that Redis has lost, and that the relay has put back into the outbox to send them again.";
};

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
        "## Redis memory and durability\n\n\
         From each instance's latest [memory check](../runbooks/redis-full.md). Absent if `INFO` is\n\
         denied.",
        MEMORY,
    ),
    ("## Data loss and faults", FAULTS),
    ("## Group actors", ACTORS),
    ("## Redis", STORE),
    (
        "## Client library\n\n\
         The Rust client renders these with its [exporter](../guides/rust.md#export-metrics).\n\
         The Python package adds them to [`prometheus_client`](../guides/python.md#export-metrics).\n\
         All of them also have the labels `stream` and `group`. A producer's `group` can be empty.\n\
         After a client has stopped, its lease, heartbeat, routing and command gauges are NaN, or absent in\n\
         Python.",
        CLIENT,
    ),
    (
        "## Relay\n\n\
         [`rsc relay`](../operations/relay.md) serves these at its `--status-listen` address, with the\n\
         producer's metrics above.",
        RELAY,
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
    for package in
        [".", "actors", "crates/coordinator", "crates/store", "crates/redis", "crates/client", "crates/relay"]
    {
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
