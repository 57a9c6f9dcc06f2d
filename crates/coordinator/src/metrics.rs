//! Records the crate's metrics.

use metrics::{counter, gauge};
pub(crate) use rsc_actors::metrics::{admin_operation, lifecycle};

pub(crate) fn will_registered() {
    gauge!("rsc_wills").increment(1.0);
}

pub(crate) fn will_ended() {
    gauge!("rsc_wills").decrement(1.0);
}

pub(crate) fn trimmed(messages: u64) {
    counter!("rsc_trimmed_messages_total").increment(messages);
}

pub(crate) fn migration_pass(outcome: &'static str) {
    counter!("rsc_migration_pass_total", "outcome" => outcome).increment(1);
}

/// Counts an attempt to delete a removed shard's key.
pub(crate) fn shard_deleted(deleted: bool) {
    let outcome = if deleted { "deleted" } else { "kept" };
    counter!("rsc_shard_delete_total", "outcome" => outcome).increment(1);
}

pub(crate) fn stream_read(query: &'static str, outcome: &'static str) {
    counter!("rsc_stream_read_total", "query" => query, "outcome" => outcome).increment(1);
}

pub(crate) fn missing_replicas(node: &str, count: u32) {
    gauge!("rsc_redis_missing_replicas", "node" => node.to_owned()).set(count);
}
