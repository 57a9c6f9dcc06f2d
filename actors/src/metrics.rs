//! Records the crate's metrics.

use std::sync::LazyLock;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use rsc_group_core::{DecisionStats, Violation};
use rsc_protocol::Status;
use rsc_store::WriteOutcome;

use crate::error::Result;

/// Cached handles for per-request metrics. The recorder must be installed before first use.
struct HotPathMetrics {
    queue_depth: Gauge,
    long_polls: Gauge,
    heartbeats_ok: Counter,
    txns_done: Counter,
    commits_applied: Counter,
    batch_commands: Histogram,
    txn_seconds: Histogram,
}

static HOT: LazyLock<HotPathMetrics> = LazyLock::new(|| HotPathMetrics {
    queue_depth: gauge!("rsc_actor_queue_depth"),
    long_polls: gauge!("rsc_long_polls"),
    heartbeats_ok: counter!("rsc_heartbeat_total", "status" => Status::Ok.as_str()),
    txns_done: counter!("rsc_txn_total", "outcome" => "done"),
    commits_applied: counter!("rsc_txn_commit_total", "outcome" => "applied"),
    batch_commands: histogram!("rsc_txn_batch_commands"),
    txn_seconds: histogram!("rsc_txn_seconds"),
});

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float; a queue is far below 2^52")]
fn float(n: usize) -> f64 {
    n as f64
}

pub(crate) fn enqueued(requests: usize) {
    HOT.queue_depth.increment(float(requests));
}

pub(crate) fn dequeued(requests: usize) {
    HOT.queue_depth.decrement(float(requests));
}

pub(crate) fn long_polls_started(heartbeats: usize) {
    HOT.long_polls.increment(float(heartbeats));
}

pub(crate) fn long_polls_ended(heartbeats: usize) {
    HOT.long_polls.decrement(float(heartbeats));
}

pub(crate) fn heartbeat(status: Status) {
    match status {
        Status::Ok => HOT.heartbeats_ok.increment(1),
        _ => counter!("rsc_heartbeat_total", "status" => status.as_str()).increment(1),
    }
}

pub(crate) fn shed(kind: &'static str) {
    counter!("rsc_shed_total", "kind" => kind).increment(1);
}

pub(crate) fn rejected(code: &'static str) {
    counter!("rsc_request_errors_total", "code" => code).increment(1);
}

pub(crate) fn txn_finished(outcome: &'static str, batch: usize, elapsed: Duration) {
    match outcome {
        "done" => HOT.txns_done.increment(1),
        _ => counter!("rsc_txn_total", "outcome" => outcome).increment(1),
    }
    HOT.batch_commands.record(float(batch));
    HOT.txn_seconds.record(elapsed.as_secs_f64());
}

/// Counts a commit that too few replicas acknowledged.
pub(crate) fn replica_shortfall() {
    counter!("rsc_replica_shortfall_total").increment(1);
}

pub(crate) fn unreplicated_groups(groups: usize) {
    gauge!("rsc_unreplicated_groups").set(float(groups));
}

/// Counts a commit attempt by outcome.
pub(crate) fn committed(outcome: &WriteOutcome) {
    let outcome = match outcome {
        WriteOutcome::Applied(_) => return HOT.commits_applied.increment(1),
        WriteOutcome::Conflict(_) => "conflict",
        WriteOutcome::Unknown(_) => "unknown",
        WriteOutcome::NotApplied(_) => "not_applied",
    };
    counter!("rsc_txn_commit_total", "outcome" => outcome).increment(1);
}

/// Counts heartbeats which show that Redis has lost writes.
pub(crate) fn loss_detected(heartbeats: u64) {
    counter!("rsc_metadata_loss_detected_total").increment(heartbeats);
}

/// Counts the effects of a committed decision.
pub(crate) fn decided(counts: &DecisionStats) {
    for (name, number) in [
        ("rsc_progress_rows_dropped_total", counts.progress_rows_dropped),
        ("rsc_ownership_violation_total", counts.ownership_violations),
        ("rsc_rebalance_timeout_total", counts.rebalance_timeouts),
        ("rsc_eviction_total", counts.evictions),
        ("rsc_lease_expired_total", counts.leases_expired),
        ("rsc_will_executed_total", counts.wills_executed),
        ("rsc_false_will_total", u64::try_from(counts.false_wills.len()).unwrap_or(u64::MAX)),
        ("rsc_superseded_total", counts.superseded),
        ("rsc_grant_total", counts.grants),
        ("rsc_release_total", counts.releases),
        ("rsc_hold_lifted_total", counts.holds_lifted),
        ("rsc_correction_started_total", counts.corrections_started - counts.corrections_restarted),
        ("rsc_correction_restarted_total", counts.corrections_restarted),
    ] {
        if number > 0 {
            counter!(name).increment(number);
        }
    }
    let fenced = counts.ownership_violations + counts.rebalance_timeouts + counts.evictions;
    if fenced > 0 {
        counter!("rsc_fenced_total").increment(fenced);
    }
}

pub(crate) fn invariant_violated(violation: &Violation) {
    counter!("rsc_invariant_violation_total", "invariant" => violation.invariant).increment(1);
}

/// Counts an episode of Redis time being behind a group's last write.
pub(crate) fn redis_time_behind() {
    counter!("rsc_redis_time_behind_total").increment(1);
}

pub(crate) fn grace_period_started(cause: &'static str) {
    counter!("rsc_expiry_grace_period_total", "cause" => cause).increment(1);
}

pub(crate) fn version_regressed() {
    counter!("rsc_metadata_version_regression_total").increment(1);
}

/// Counts a metadata key found with a TTL.
pub(crate) fn ttl_found() {
    counter!("rsc_metadata_ttl_found_total").increment(1);
}

pub(crate) fn corrupt_load() {
    counter!("rsc_metadata_corrupt_total").increment(1);
}

pub(crate) fn missing_load() {
    counter!("rsc_metadata_missing_total").increment(1);
}

pub(crate) fn decide_panicked() {
    counter!("rsc_decide_panic_total").increment(1);
}

/// Counts a group actor or a job restarted after a panic.
pub(crate) fn restarted() {
    counter!("rsc_actor_restart_total").increment(1);
}

pub(crate) fn actors(number: usize) {
    gauge!("rsc_actor_groups").set(float(number));
}

pub(crate) fn terminating() {
    gauge!("rsc_terminating").set(1.0);
}

/// Counts an admin operation by its result.
pub fn admin_operation<T>(operation: &'static str, result: &Result<T>) {
    let outcome = match result {
        Ok(_) => "done",
        Err(error) if error.in_doubt().is_some() => "in_doubt",
        Err(_) => "failed",
    };
    lifecycle(operation, outcome);
}

/// Counts an admin operation by outcome.
pub fn lifecycle(operation: &'static str, outcome: &'static str) {
    counter!("rsc_lifecycle_total", "operation" => operation, "outcome" => outcome).increment(1);
}

pub(crate) fn provisioned(succeeded: bool) {
    let outcome = if succeeded { "done" } else { "failed" };
    counter!("rsc_provision_total", "outcome" => outcome).increment(1);
}

pub(crate) fn index_refreshed(succeeded: bool) {
    let outcome = if succeeded { "done" } else { "failed" };
    counter!("rsc_index_refresh_total", "outcome" => outcome).increment(1);
}

pub(crate) fn migration_step(step: &'static str) {
    counter!("rsc_migration_step_total", "step" => step).increment(1);
}
