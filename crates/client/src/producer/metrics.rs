//! Producer metrics, documented in `docs/reference/metrics.md`.

use metrics::{Counter, Gauge, Histogram};

use super::error::PublishError;
use crate::metrics::{counter, gauge, histogram};

/// Metric handles, cached to avoid a registry lookup per message.
pub(super) struct Metrics {
    labels: [(&'static str, String); 2],
    pub(super) published: Counter,
    pub(super) without_receipt: Counter,
    pub(super) lost_replies: Counter,
    pub(super) seconds: Histogram,
    pub(super) age: Gauge,
    pub(super) valid_for: Gauge,
    pub(super) command_missing: Gauge,
    refreshed: Counter,
    refresh_failed: Counter,
}

impl Metrics {
    pub(super) fn new(stream: &str, group: Option<&str>) -> Self {
        let labels = [("stream", stream.to_owned()), ("group", group.unwrap_or_default().to_owned())];
        let refresh = |outcome: &'static str| {
            let [stream, group] = labels.clone();
            counter!("rsc_client_producer_refresh_total", &[stream, group, ("outcome", outcome.to_owned())])
        };
        // Export these from zero, or PromQL's `rate` would miss the first failures.
        for reason in PublishError::REASONS {
            failures(&labels, reason).increment(0);
        }
        let [stream, group] = labels.clone();
        let role_labels = [stream, group, ("role", "producer".to_owned())];
        Metrics {
            published: counter!("rsc_client_producer_published_total", &labels),
            without_receipt: counter!("rsc_client_producer_without_receipt_total", &labels),
            lost_replies: counter!("rsc_client_producer_lost_replies_total", &labels),
            seconds: histogram!("rsc_client_producer_publish_seconds", &labels),
            age: gauge!("rsc_client_producer_routing_age_seconds", &labels),
            valid_for: gauge!("rsc_client_producer_routing_valid_seconds", &labels),
            command_missing: gauge!("rsc_client_command_missing", &role_labels),
            refreshed: refresh("done"),
            refresh_failed: refresh("failed"),
            labels,
        }
    }

    pub(super) fn failed(&self, error: &PublishError) {
        debug_assert!(PublishError::REASONS.contains(&error.reason()));
        failures(&self.labels, error.reason()).increment(1);
    }

    /// Sets the gauges to NaN, because a recorder cannot remove a series, and their last values
    /// could fire an alert until the process ends.
    pub(super) fn closed(&self) {
        self.age.set(f64::NAN);
        self.valid_for.set(f64::NAN);
        self.command_missing.set(f64::NAN);
    }

    pub(super) fn refreshed(&self, succeeded: bool) {
        if succeeded { &self.refreshed } else { &self.refresh_failed }.increment(1);
    }
}

fn failures(labels: &[(&'static str, String); 2], reason: &str) -> Counter {
    let [stream, group] = labels.clone();
    let labels = [stream, group, ("reason", reason.to_owned())];
    counter!("rsc_client_producer_failed_total", &labels)
}
