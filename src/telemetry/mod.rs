//! Logging, tracing and metrics.

mod catalog;
mod exposition;
pub(crate) mod group_metrics;
pub(crate) mod log_writer;
pub(crate) mod logging;
pub(crate) mod metrics;
pub(crate) mod panic;
pub(crate) mod traces;
