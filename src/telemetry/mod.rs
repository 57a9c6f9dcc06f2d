//! Logging, tracing and metrics.

mod catalog;
mod exposition;
pub(crate) mod group_metrics;
pub(crate) mod logging;
pub(crate) mod metrics;
pub(crate) mod traces;
