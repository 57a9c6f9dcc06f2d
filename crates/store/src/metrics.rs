//! Metrics and tracing spans shared by both stores.

use std::sync::LazyLock;
use std::time::Duration;

use metrics::{Counter, Histogram, counter, histogram};
use rsc_group_core::WriteKind;

use crate::api::types::{Conflict, LockResult, RenewOutcome, StoreError, WriteOutcome};

/// The `operation` label of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Full,
    Partial,
    LeaseOnly,
    Create,
    Delete,
}

impl Operation {
    pub(crate) fn of(kind: &WriteKind) -> Self {
        match kind {
            WriteKind::Full { .. } => Operation::Full,
            WriteKind::Partial { .. } => Operation::Partial,
            WriteKind::LeaseOnly => Operation::LeaseOnly,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Operation::Full => "full",
            Operation::Partial => "partial",
            Operation::LeaseOnly => "lease_only",
            Operation::Create => "create",
            Operation::Delete => "delete",
        }
    }
}

/// Creates the span for a Redis command. Outside a trace, as in background work, it has none.
pub(crate) fn span(command: &'static str, key: &str) -> tracing::Span {
    if tracing::Span::current().is_none() {
        return tracing::Span::none();
    }
    tracing::trace_span!(
        target: crate::TRACE_TARGET,
        "redis",
        otel.kind = "client",
        otel.name = command,
        db.system.name = "redis",
        db.operation.name = command,
        rsc.key = key,
    )
}

pub(crate) fn record_lock(result: &Result<LockResult, StoreError>) {
    let outcome = match result {
        Ok(LockResult::Busy { .. }) => "busy",
        Ok(LockResult::Unchanged { .. }) => "unchanged",
        Ok(LockResult::Changed { .. }) => "changed",
        Ok(LockResult::Loaded { .. }) => "loaded",
        Ok(LockResult::Missing { .. }) => "missing",
        Ok(LockResult::WrongType { .. }) => "wrong_type",
        Err(StoreError::Unavailable(_)) => "unavailable",
        Err(StoreError::Rejected(_) | StoreError::WrongType(_) | StoreError::Misconfigured(_)) => "rejected",
        Err(StoreError::Unexpected(_) | StoreError::Unreadable(_)) => "unexpected",
    };
    counter!("rsc_store_lock_total", "outcome" => outcome).increment(1);
}

pub(crate) fn record_write(operation: Operation, outcome: &WriteOutcome) {
    let outcome = match outcome {
        WriteOutcome::Applied(_) => "applied",
        WriteOutcome::Conflict(Conflict::VersionMismatch) => "conflict_moved",
        WriteOutcome::Conflict(Conflict::MutexLost) => "conflict_mutex_lost",
        WriteOutcome::Conflict(Conflict::Missing) => "conflict_missing",
        WriteOutcome::Conflict(Conflict::WrongType) => "conflict_wrong_type",
        WriteOutcome::Conflict(Conflict::Exists) => "conflict_exists",
        WriteOutcome::Conflict(Conflict::TombstoneMismatch) => "conflict_tombstone_moved",
        WriteOutcome::Unknown(_) => "unknown",
        WriteOutcome::NotApplied(_) => "not_applied",
    };
    counter!("rsc_store_commit_total", "operation" => operation.label(), "outcome" => outcome).increment(1);
}

/// Counts a fast-path renewal. A declined one is counted again when it is retried under the mutex.
pub(crate) fn record_fast_path(outcome: &RenewOutcome) {
    static APPLIED: LazyLock<Counter> = LazyLock::new(
        || counter!("rsc_store_commit_total", "operation" => "renew_leases", "outcome" => "applied"),
    );
    let outcome = match outcome {
        RenewOutcome::Applied { .. } => return APPLIED.increment(1),
        RenewOutcome::Declined => "declined",
        RenewOutcome::Unknown(_) => "unknown",
        RenewOutcome::NotApplied(_) => "not_applied",
    };
    counter!("rsc_store_commit_total", "operation" => "renew_leases", "outcome" => outcome).increment(1);
}

/// Counts a TTL that a commit removed from a metadata key.
pub(crate) fn ttl_removed() {
    counter!("rsc_store_ttl_removed_total").increment(1);
}

/// Counts a history entry that could not be written.
pub(crate) fn history_failed() {
    counter!("rsc_store_history_failed_total").increment(1);
}

/// Counts a script call that was sent again with the script's text.
pub(crate) fn script_resent(command: &'static str) {
    counter!("rsc_store_script_resent_total", "command" => command).increment(1);
}

/// Records a command's latency. The fast path's histogram is cached because most heartbeats use it.
pub(crate) fn record_latency(script: &'static str, elapsed: Duration) {
    static FAST_PATH: LazyLock<Histogram> =
        LazyLock::new(|| histogram!("rsc_store_command_seconds", "command" => "renew_leases"));
    match script {
        "renew_leases" => FAST_PATH.record(elapsed),
        _ => histogram!("rsc_store_command_seconds", "command" => script).record(elapsed),
    }
}
