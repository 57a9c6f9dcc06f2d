//! Records the client's metrics for `prometheus_client`.
//!
//! `metrics-exporter-prometheus` does not fit here. It queues histogram samples until a periodic task
//! sorts them into buckets, and it can only expire series by age. In this recorder, a series is a
//! fixed number of atomics, so it costs the same whether or not anything scrapes it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use metrics::atomics::AtomicU64;
use metrics::{
    Counter, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use parking_lot::Mutex;
use pyo3::prelude::*;
use rsc_client::HISTOGRAM_BUCKETS;

use crate::process::Process;

type Labels = Vec<(String, String)>;
/// The suffix of the metric's name, the labels and the value.
type Sample = (&'static str, Labels, f64);
/// The name and Prometheus type of a metric, and the samples of one of its series.
type Series = (String, &'static str, Vec<Sample>);

/// Starts recording. The extension has its own copy of `metrics`, so no other is affected.
pub(crate) fn install() {
    // A forked child inherits the recorder.
    let _ = metrics::set_global_recorder(ProcessRecorder);
}

/// Returns the current values of this process's series.
#[pyfunction]
pub(crate) fn read_metrics() -> Vec<Series> {
    Process::current().map(|process| process.metrics.read()).unwrap_or_default()
}

/// The series of one process. A forked child has its own, so it never waits for the parent's locks.
#[derive(Default)]
pub(crate) struct Registry {
    counters: Table<AtomicU64>,
    /// The bits of an `f64`.
    gauges: Table<AtomicU64>,
    histograms: Table<Buckets>,
}

impl Registry {
    /// Removes the series that describe clients which no longer exist.
    ///
    /// A stream's counters and histograms stay, because the next client continues them.
    fn remove_unused(&self) {
        self.gauges.remove_unused(|_| true);
        self.counters.remove_unused(|labels| labels.iter().any(|(name, _)| name == "member"));
    }

    fn read(&self) -> Vec<Series> {
        self.remove_unused();
        let mut series = self.counters.read("counter", |labels, count| {
            vec![("", labels.clone(), count.load(Ordering::Relaxed) as f64)]
        });
        series.extend(self.gauges.read("gauge", |labels, bits| vec![("", labels.clone(), load_f64(bits))]));
        series.extend(self.histograms.read("histogram", |labels, buckets| buckets.samples(labels)));
        series
    }
}

/// The series of one type, by name and labels. The client's handles share their values.
#[derive(Default)]
struct Table<T>(Mutex<BTreeMap<(String, Labels), Arc<T>>>);

impl<T: Default> Table<T> {
    fn get_or_create(&self, key: &Key) -> Arc<T> {
        let labels = key.labels().map(|label| (label.key().to_owned(), label.value().to_owned())).collect();
        Arc::clone(self.0.lock().entry((key.name().to_owned(), labels)).or_default())
    }

    /// Removes the series that have no handle and whose labels satisfy `is_removable`.
    fn remove_unused(&self, is_removable: impl Fn(&Labels) -> bool) {
        self.0.lock().retain(|(_, labels), value| Arc::strong_count(value) > 1 || !is_removable(labels));
    }

    fn read(&self, kind: &'static str, samples: impl Fn(&Labels, &T) -> Vec<Sample>) -> Vec<Series> {
        let table = self.0.lock();
        table.iter().map(|((name, labels), value)| (name.clone(), kind, samples(labels, value))).collect()
    }
}

#[derive(Default)]
struct Buckets {
    /// Not cumulative. The last element counts the values above all bounds.
    counts: [AtomicU64; HISTOGRAM_BUCKETS.len() + 1],
    /// The bits of an `f64`.
    sum: AtomicU64,
}

impl Buckets {
    fn samples(&self, labels: &Labels) -> Vec<Sample> {
        // Bounds are formatted as the CLI's exporter does, such as `1` and not `1.0`.
        let bounds = HISTOGRAM_BUCKETS.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        let mut samples = Vec::new();
        let mut total = 0;
        for (bound, count) in bounds.zip(&self.counts) {
            total += count.load(Ordering::Relaxed);
            let mut labels = labels.clone();
            labels.push(("le".to_owned(), bound));
            samples.push(("_bucket", labels, total as f64));
        }
        samples.push(("_count", labels.clone(), total as f64));
        samples.push(("_sum", labels.clone(), load_f64(&self.sum)));
        samples
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        let index = HISTOGRAM_BUCKETS.partition_point(|bound| *bound < value);
        self.counts[index].fetch_add(1, Ordering::Relaxed);
        GaugeFn::increment(&self.sum, value);
    }
}

fn load_f64(bits: &AtomicU64) -> f64 {
    f64::from_bits(bits.load(Ordering::Relaxed))
}

/// Passes each series to the registry of the current process.
struct ProcessRecorder;

/// Returns `None` for the metrics of shared crates, whose names belong to the coordinator.
fn registry_for(key: &Key) -> Option<&'static Registry> {
    Process::current().filter(|_| key.name().starts_with("rsc_client_")).map(|process| &process.metrics)
}

impl Recorder for ProcessRecorder {
    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let Some(registry) = registry_for(key) else { return Counter::noop() };
        Counter::from_arc(registry.counters.get_or_create(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        let Some(registry) = registry_for(key) else { return Gauge::noop() };
        Gauge::from_arc(registry.gauges.get_or_create(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let Some(registry) = registry_for(key) else { return Histogram::noop() };
        // Each client registers one histogram as it starts. Cleaning up here limits the memory of a
        // process that replaces its clients and is never scraped.
        registry.remove_unused();
        Histogram::from_arc(registry.histograms.get_or_create(key))
    }

    // The client describes no metrics.
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
}
