//! The context of a running transaction, and the bookkeeping common to all its paths.

use std::time::Duration;

use rsc_group_core::{Settings, StoreVersion, mutant};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{StoreError, WriteOutcome};
use tokio::time::Instant;

use super::batch::{Batch, Committed, Proposal};
use crate::config::{MAX_CONFLICT_RETRIES, MAX_UNKNOWN_OUTCOME_RETRIES};
use crate::error::{Absence, TxnError};
use crate::group::env::Env;
use crate::group::grace::{GraceCause, Loss};
use crate::group::state::{ActorState, Replication};
use crate::handle::message::{Envelope, Replies};
use crate::metrics;
use crate::storage::trackers::write_errors::Scope;

pub(super) struct Txn<'a> {
    pub(super) env: Env<'a>,
    pub(super) group: &'a GroupKey,
    pub(super) state: &'a mut ActorState,
    pub(super) stats: TxnStats,
    /// When to stop waiting for the group mutex.
    pub(super) lock_deadline: Instant,
    started: Instant,
    /// The index of the arbiter that runs this transaction.
    worker: usize,
    /// The error of an earlier write in this transaction that may have been applied.
    unknown_write: Option<StoreError>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct TxnStats {
    pub(crate) batch_size: usize,
    pub(crate) conflicts: u64,
    pub(crate) unknown_outcomes: u64,
    pub(crate) committed_at: Option<Timestamp>,
    pub(crate) duration: Duration,
}

pub(crate) struct TxnReport {
    pub(crate) outcome: TxnOutcome,
    pub(crate) replies: Replies,
    pub(crate) stats: TxnStats,
}

pub(crate) enum TxnOutcome {
    /// The requests were processed, though some may have been rejected.
    Completed,
    Failed(TxnError),
    /// This transaction deleted the group.
    Deleted,
    /// The group did not exist.
    Absent(Absence),
    /// The engine panicked on this batch. The requests have not been replied to.
    RetryIndividually(Vec<Envelope>),
}

impl TxnOutcome {
    pub(super) fn label(&self) -> &'static str {
        match self {
            Self::Completed => "done",
            Self::Deleted => "deleted",
            Self::Failed(error) => error.label(),
            Self::Absent(reason) => TxnError::Absent(*reason).label(),
            Self::RetryIndividually(_) => TxnError::EnginePanicked.label(),
        }
    }
}

impl<'a> Txn<'a> {
    pub(super) fn start(env: Env<'a>, group: &'a GroupKey, worker: usize, state: &'a mut ActorState) -> Self {
        let started = env.host.now();
        state.grace.on_txn_started(started);
        let lock_deadline = started + env.settings.mutex_acquire_timeout;
        Self {
            env,
            group,
            state,
            stats: TxnStats::default(),
            lock_deadline,
            started,
            worker,
            unknown_write: None,
        }
    }

    pub(super) fn finish(self, outcome: TxnOutcome, replies: Replies) -> TxnReport {
        let stats = TxnStats { duration: self.now() - self.started, ..self.stats };
        if matches!(outcome, TxnOutcome::Completed | TxnOutcome::Deleted | TxnOutcome::Absent(_)) {
            self.state.grace.on_txn_finished();
        }
        metrics::txn_finished(outcome.label(), stats.batch_size, stats.duration);
        TxnReport { outcome, replies, stats }
    }

    /// Returns the local time.
    pub(super) fn now(&self) -> Instant {
        self.env.host.now()
    }

    pub(super) fn timing(&self) -> &'a Settings {
        &self.env.settings.timing
    }

    /// Returns `Ok` if a failed attempt should be retried, or else the transaction's final error.
    pub(super) fn prepare_retry(&mut self, error: TxnError) -> Result<(), TxnError> {
        let retry = match &error {
            TxnError::Conflict => {
                self.stats.conflicts += 1;
                self.stats.conflicts <= MAX_CONFLICT_RETRIES
            }
            TxnError::OutcomeUnknown(error) => {
                tracing::warn!(group = %self.group, %error, "write outcome unknown; reloading");
                self.unknown_write = Some(error.clone());
                // Waiting for the lost reply may have used up the acquire timeout.
                self.lock_deadline = self.now() + self.env.settings.mutex_acquire_timeout;
                self.stats.unknown_outcomes += 1;
                self.stats.unknown_outcomes <= MAX_UNKNOWN_OUTCOME_RETRIES
            }
            _ => false,
        };
        if retry {
            return Ok(());
        }
        // After a write with an unknown outcome, the error must not imply that nothing was written.
        Err(match (error, self.unknown_write.take()) {
            (TxnError::Store(error), Some(_)) | (TxnError::LockTimeout | TxnError::Conflict, Some(error)) => {
                TxnError::OutcomeUnknown(error)
            }
            (error, _) => error,
        })
    }

    /// Ends the transaction with `error`, dropping the group's state if it does not exist.
    pub(super) fn fail(&mut self, error: TxnError) -> TxnOutcome {
        let TxnError::Absent(reason) = error else { return TxnOutcome::Failed(error) };
        self.state.forget_group();
        self.env.trackers.replication.remove(self.group);
        TxnOutcome::Absent(reason)
    }

    /// Updates the cache and the write error tracker after a write, and returns the new version.
    pub(super) fn check_write(&mut self, outcome: WriteOutcome) -> Result<StoreVersion, TxnError> {
        match outcome {
            WriteOutcome::Applied(version) => {
                self.env.trackers.write_errors.clear(self.group);
                Ok(version)
            }
            WriteOutcome::Conflict(conflict) => {
                tracing::debug!(group = %self.group, ?conflict, "write conflict");
                self.state.cache.invalidate();
                Err(TxnError::Conflict)
            }
            WriteOutcome::Unknown(error) => {
                self.state.cache.invalidate();
                Err(TxnError::OutcomeUnknown(error))
            }
            WriteOutcome::NotApplied(error) => {
                tracing::debug!(group = %self.group, %error, "write not applied");
                self.track_write_error(&error);
                Err(TxnError::Store(error))
            }
        }
    }

    /// Handles the outcome of committing `proposal` at Redis time `now`.
    ///
    /// If the outcome is unknown, keeps the proposal in `batch` for the next attempt to verify.
    pub(super) fn check_commit(
        &mut self,
        outcome: WriteOutcome,
        proposal: Proposal,
        batch: &mut Batch<'_>,
        now: Timestamp,
    ) -> Result<Committed, TxnError> {
        metrics::committed(&outcome);
        match self.check_write(outcome) {
            Ok(version) => {
                self.on_committed(&version, now);
                Ok(Committed::new(proposal.decision, Some(version)))
            }
            Err(TxnError::OutcomeUnknown(_)) if mutant!(TimeoutTreatedAsCommitted) => {
                Ok(Committed::new(proposal.decision, None))
            }
            Err(error @ TxnError::OutcomeUnknown(_)) => {
                batch.unconfirmed = Some(Box::new(proposal));
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn on_committed(&mut self, version: &StoreVersion, now: Timestamp) {
        self.state.grace.on_committed(self.now(), version);
        self.stats.committed_at = Some(now);
    }

    pub(super) fn track_write_error(&self, error: &StoreError) {
        self.env.trackers.write_errors.track(Scope::Group(self.group.clone()), error);
    }

    /// Checks a successful round trip for pauses, outages, clock jumps and lost writes.
    ///
    /// `now` is the Redis time that it returned. The cache must already reflect its result.
    pub(super) fn observe_round_trip(&mut self, sent: Instant, received: Instant, now: Timestamp) {
        // Query the watchdog after the reply, to include a pause during the round trip.
        let lease = self.state.lease(self.env.settings);
        let pause = self.env.host.last_pause(self.worker, lease);
        let ActorState { cache, clock, grace, lost_version, .. } = &mut *self.state;
        let group = cache.valid().map(|loaded| &loaded.group);
        clock.update(now, received, group);
        grace.set_lease(lease);
        let causes = [
            grace.on_process_pause(pause),
            grace.on_store_reply(received),
            grace.on_redis_time(sent, received, now, group),
            cache.version().and_then(|version| grace.on_loaded(received, version)),
            group.and_then(|group| grace.on_clock_resets(received, group.clock_resets)),
        ];
        let has_regressed = causes.iter().any(|cause| matches!(cause, Some(GraceCause::VersionRegressed(_))));
        if let Some(group) = group {
            let lease_ms = group.longest_lease_ms(&self.env.settings.timing);
            grace.on_longest_lease(lease_ms, has_regressed || lost_version.is_some());
        }
        if has_regressed {
            *lost_version =
                (*lost_version).max(cache.valid_mut().map(|cached| cached.highest_version_seen()));
        }
        let is_restored =
            cache.valid_mut().is_some_and(|cached| std::mem::take(&mut cached.is_newly_restored));
        for cause in causes.into_iter().flatten() {
            // A backup is older than the metadata that it replaces, although Redis has lost nothing.
            let is_explained = is_restored && matches!(cause, GraceCause::VersionRegressed(_));
            self.report_grace_period(if is_explained { GraceCause::KeyRestored } else { cause });
        }
    }

    pub(super) fn report_grace_period(&self, grace_cause: GraceCause) {
        let group = self.group;
        let cause = grace_cause.label();
        let grace_period_ms = self.state.grace.longest_lease_ms();
        metrics::grace_period_started(cause);
        let is_data_at_risk = match grace_cause {
            // Any failover can lose renewals. Only without replicas to wait for does that suggest that
            // acknowledged messages were lost with them.
            GraceCause::VersionRegressed(Loss::Renewals) => !self.env.store.is_replicated(group),
            // It can also lose a change that the replicas have not confirmed.
            GraceCause::VersionRegressed(Loss::Changes) => self.state.replication != Replication::Lagging,
            _ => false,
        };
        if is_data_at_risk {
            metrics::version_regressed();
            self.env.trackers.lost_writes.record();
            tracing::error!(%group, cause, grace_period_ms, "Redis lost writes; suspending member expiry");
        } else {
            tracing::warn!(%group, cause, grace_period_ms, "suspending member expiry");
        }
    }
}
