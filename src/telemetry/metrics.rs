//! The process-wide Prometheus recorder.

use std::time::Duration;

use anyhow::Context;
use metrics::{counter, gauge};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use super::catalog::{self, Kind};

const DURATION_BUCKETS: &[f64] =
    &[0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const BATCH_SIZE_BUCKETS: &[f64] = &[0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0];

/// How often to fold histogram samples into buckets. Without this they pile up between scrapes.
pub(crate) const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Installs the global recorder and describes the metrics in the catalog.
///
/// # Errors
/// Fails if a recorder is already installed.
pub(crate) fn install() -> anyhow::Result<PrometheusHandle> {
    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), DURATION_BUCKETS)?
        .set_buckets_for_metric(Matcher::Full("rsc_txn_batch_commands".to_owned()), BATCH_SIZE_BUCKETS)?
        .install_recorder()
        .context("failed to install the metrics recorder")?;
    for metric in catalog::process() {
        metric.describe();
        // Export counters from zero, or PromQL's `increase` would miss the first increment.
        if matches!(metric.kind, Kind::Counter) && metric.labels.is_empty() {
            counter!(metric.name).absolute(0);
        }
    }
    gauge!("rsc_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    gauge!("rsc_terminating").set(0.0);
    Ok(handle)
}
