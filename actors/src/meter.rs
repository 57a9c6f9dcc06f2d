//! The metrics that the crate's documentation lists, in one place.

use std::sync::LazyLock;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use rsc_core::{DecisionStats, Violation};
use rsc_protocol::Status;

use crate::inbox::{Reply, Response};
use crate::service_watch::GraceCause;

/// What every heartbeat or turn counts, looked up once: the recorder has to be there before the first one.
struct HotPathMetrics {
    queue_depth: Gauge,
    heartbeats_ok: Counter,
    txns_done: Counter,
    commits_applied: Counter,
    batch_commands: Histogram,
    txn_seconds: Histogram,
}

static HOT: LazyLock<HotPathMetrics> = LazyLock::new(|| HotPathMetrics {
    queue_depth: gauge!("rsc_actor_queue_depth"),
    heartbeats_ok: counter!("rsc_heartbeat_total", "status" => Status::Ok.as_str()),
    txns_done: counter!("rsc_turn_total", "outcome" => "done"),
    commits_applied: counter!("rsc_turn_commit_total", "outcome" => "applied"),
    batch_commands: histogram!("rsc_turn_batch_commands"),
    txn_seconds: histogram!("rsc_turn_seconds"),
});

fn count(n: usize) -> u64 {
    u64::try_from(n).unwrap_or(u64::MAX)
}

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float; a queue is far below 2^52")]
fn float(n: usize) -> f64 {
    n as f64
}

/// Requests have joined a queue.
pub(crate) fn enqueued(requests: usize) {
    HOT.queue_depth.increment(float(requests));
}

/// Requests have left a queue.
pub(crate) fn dequeued(requests: usize) {
    HOT.queue_depth.decrement(float(requests));
}

/// Answers are held back.
pub(crate) fn long_polls_started(heartbeats: usize) {
    gauge!("rsc_heartbeats_waiting").increment(float(heartbeats));
}

/// They no longer are.
pub(crate) fn long_polls_ended(heartbeats: usize) {
    gauge!("rsc_heartbeats_waiting").decrement(float(heartbeats));
}

/// A request was answered.
pub(crate) fn replied(reply: &Reply) {
    match reply {
        Ok(Response::Heartbeat(response)) if response.status == Status::Ok => HOT.heartbeats_ok.increment(1),
        Ok(Response::Heartbeat(response)) => {
            counter!("rsc_heartbeat_total", "status" => response.status.as_str()).increment(1);
        }
        Ok(_) => {}
        Err(error) => rejected(error.code.as_str()),
    }
}

/// A request was refused with an error code.
pub(crate) fn rejected(code: &'static str) {
    counter!("rsc_refused_total", "code" => code).increment(1);
}

/// A turn came to its end.
pub(crate) fn txn_finished(outcome: &'static str, batch: usize, elapsed: Duration) {
    match outcome {
        "done" => HOT.txns_done.increment(1),
        _ => counter!("rsc_turn_total", "outcome" => outcome).increment(1),
    }
    HOT.batch_commands.record(float(batch));
    HOT.txn_seconds.record(elapsed.as_secs_f64());
}

/// Too few replicas have a commit.
pub(crate) fn replica_shortfall() {
    counter!("rsc_replica_shortfall_total").increment(1);
}

/// How many groups have commits that too few replicas have.
pub(crate) fn unreplicated_groups(groups: usize) {
    gauge!("rsc_unreplicated_groups").set(float(groups));
}

/// One attempt to commit, by what became of it.
pub(crate) fn committed(outcome: &'static str) {
    match outcome {
        "applied" => HOT.commits_applied.increment(1),
        _ => counter!("rsc_turn_commit_total", "outcome" => outcome).increment(1),
    }
}

/// What a recorded decision did.
pub(crate) fn decided(counts: &DecisionStats) {
    for (name, number) in [
        ("rsc_evidence_of_loss_total", counts.evidence_of_loss),
        ("rsc_progress_rows_dropped_total", counts.progress_rows_dropped),
        ("rsc_ownership_violation_total", counts.ownership_violations),
        ("rsc_rebalance_timeout_total", counts.rebalance_timeouts),
        ("rsc_eviction_total", counts.evictions),
        ("rsc_lease_expired_total", counts.leases_expired),
        ("rsc_superseded_total", counts.superseded),
        ("rsc_grant_total", counts.grants),
        ("rsc_release_total", counts.releases),
        ("rsc_hold_lifted_total", counts.holds_lifted),
        ("rsc_correction_begun_total", counts.corrections_started - counts.corrections_restarted),
        ("rsc_correction_begun_anew_total", counts.corrections_restarted),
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

/// An invariant did not hold after a decision.
pub(crate) fn invariant_violated(violation: &Violation) {
    counter!("rsc_invariant_violation_total", "invariant" => violation.invariant).increment(1);
}

/// Redis time was found behind a record.
pub(crate) fn redis_time_behind() {
    counter!("rsc_redis_time_behind_total").increment(1);
}

/// This instance went out of service for a group.
pub(crate) fn grace_period_started(cause: GraceCause) {
    counter!("rsc_out_of_service_total", "cause" => cause.label()).increment(1);
    if cause == GraceCause::VersionRegressed {
        counter!("rsc_metadata_version_regression_total").increment(1);
    }
}

/// A metadata key had a TTL.
pub(crate) fn ttl_found() {
    counter!("rsc_metadata_ttl_found_total").increment(1);
}

/// A record could not be read.
pub(crate) fn corrupt_load() {
    counter!("rsc_metadata_corrupt_total").increment(1);
}

/// A metadata key was gone.
pub(crate) fn missing_load() {
    counter!("rsc_metadata_missing_total").increment(1);
}

/// The state machine panicked.
pub(crate) fn decide_panicked() {
    counter!("rsc_decide_panic_total").increment(1);
}

/// An actor crashed and a fresh one took over.
pub(crate) fn restarted() {
    counter!("rsc_actor_restart_total").increment(1);
}

/// The number of group actors.
pub(crate) fn actors(number: usize) {
    gauge!("rsc_actor_groups").set(float(number));
}

/// Terminating mode.
pub(crate) fn terminating() {
    gauge!("rsc_terminating").set(1.0);
}

/// How what was asked for counts that was refused.
pub(crate) fn error_outcome(error: &crate::refusal::CoordinatorError) -> &'static str {
    if error.in_doubt.is_some() { "in_doubt" } else { "refused" }
}

/// A group was created or deleted, or that failed.
pub(crate) fn lifecycle(operation: &'static str, outcome: &'static str) {
    counter!("rsc_lifecycle_total", "operation" => operation, "outcome" => outcome).increment(1);
}

/// Shards were provisioned, or could not be.
pub(crate) fn provisioned(groups: usize, succeeded: bool) {
    let outcome = if succeeded { "done" } else { "failed" };
    counter!("rsc_provision_total", "outcome" => outcome).increment(count(groups));
}

/// One pass of the supervisor over the index.
pub(crate) fn index_refreshed(succeeded: bool) {
    let outcome = if succeeded { "done" } else { "failed" };
    counter!("rsc_index_refresh_total", "outcome" => outcome).increment(1);
}

/// A step of a migration was recorded.
pub(crate) fn migration_step(step: &'static str) {
    counter!("rsc_migration_step_total", "step" => step).increment(1);
}

/// One pass over a stream with a migration.
pub(crate) fn migration_pass(outcome: &'static str) {
    counter!("rsc_migration_pass_total", "outcome" => outcome).increment(1);
}

/// An attempt to delete the key of a removed shard.
pub(crate) fn shard_deleted(deleted: bool) {
    let outcome = if deleted { "deleted" } else { "kept" };
    counter!("rsc_shard_delete_total", "outcome" => outcome).increment(1);
}

/// A monitoring read of streams has come back from the store, or never got there.
pub(crate) fn stream_read(query: &'static str, outcome: &'static str) {
    counter!("rsc_stream_read_total", "question" => query, "outcome" => outcome).increment(1);
}
