//! The metric that the crate's documentation lists.

use metrics::counter;

/// Counts an attempt to connect.
pub(crate) fn record_connect(succeeded: bool) {
    let outcome = if succeeded { "connected" } else { "failed" };
    counter!("rsc_redis_connect_total", "outcome" => outcome).increment(1);
}
