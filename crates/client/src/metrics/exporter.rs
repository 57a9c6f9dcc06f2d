//! A Prometheus exporter that does not depend on the application's version of the `metrics` crate.

use std::sync::OnceLock;
use std::time::Duration;
use std::{io, thread};

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use thiserror::Error;

use crate::HISTOGRAM_BUCKETS;

/// How often to fold histogram samples into buckets. Without this they pile up between scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// It is chosen once, because a client keeps the handles of its series.
static DESTINATION: OnceLock<Destination> = OnceLock::new();

enum Destination {
    GlobalRecorder,
    Exporter(PrometheusRecorder),
}

/// Why [`Exporter::install`] has failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum InstallError {
    /// A consumer or producer has started earlier, so the exporter would lack its metrics.
    #[error("the metrics exporter must be installed before the first consumer or producer starts")]
    ClientStarted,
    /// The exporter could not be set up, as when the process can start no further thread.
    #[error("failed to set up the metrics exporter")]
    Setup(#[source] io::Error),
}

/// Renders the metrics of all consumers and producers of this process for Prometheus.
///
/// It is not the global recorder of the `metrics` crate, so the application can have its own. That one then
/// gets no metrics of the client, and both texts can share a page.
///
/// ```
/// let exporter = rsc_client::metrics::Exporter::install()?;
/// let page = exporter.render();
/// # Ok::<(), rsc_client::metrics::InstallError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Exporter(PrometheusHandle);

impl Exporter {
    /// Starts to record, or returns the exporter that already does. It needs no runtime.
    ///
    /// # Errors
    /// Fails if a consumer or producer has started before the first call.
    pub fn install() -> Result<Exporter, InstallError> {
        Ok(Exporter(installed_recorder()?.handle()))
    }

    /// Like [`install`](Self::install), and also becomes the global recorder of the `metrics` crate.
    ///
    /// The `rsc` command needs that, because it has series besides the client's, such as those of the relay.
    ///
    /// # Errors
    /// Also fails if there is a global recorder.
    #[doc(hidden)]
    pub fn install_globally() -> Result<Exporter, InstallError> {
        let recorder = installed_recorder()?;
        metrics::set_global_recorder(recorder)
            .map_err(|error| InstallError::Setup(io::Error::other(error.to_string())))?;
        Ok(Exporter(recorder.handle()))
    }

    /// Returns the current values in Prometheus's text format.
    #[must_use]
    pub fn render(&self) -> String {
        self.0.render()
    }
}

fn installed_recorder() -> Result<&'static PrometheusRecorder, InstallError> {
    let destination = match DESTINATION.get() {
        Some(destination) => destination,
        None => {
            let recorder = start_recorder().map_err(InstallError::Setup)?;
            DESTINATION.get_or_init(|| Destination::Exporter(recorder))
        }
    };
    match destination {
        Destination::Exporter(recorder) => Ok(recorder),
        Destination::GlobalRecorder => Err(InstallError::ClientStarted),
    }
}

fn start_recorder() -> io::Result<PrometheusRecorder> {
    let builder = PrometheusBuilder::new().set_buckets(HISTOGRAM_BUCKETS).map_err(io::Error::other)?;
    let recorder = builder.build_recorder();
    let handle = recorder.handle();
    // A task would end with its runtime, which the exporter can outlive.
    thread::Builder::new().name("rsc-metrics".to_owned()).spawn(move || {
        loop {
            thread::sleep(UPKEEP_INTERVAL);
            handle.run_upkeep();
        }
    })?;
    Ok(recorder)
}

/// Runs `series`, which creates the handle of a series, with the recorder that the client's metrics go to.
pub(crate) fn register<T>(series: impl FnOnce() -> T) -> T {
    match DESTINATION.get_or_init(|| Destination::GlobalRecorder) {
        Destination::GlobalRecorder => series(),
        Destination::Exporter(recorder) => metrics::with_local_recorder(recorder, series),
    }
}
